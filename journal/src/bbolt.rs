//! The file format of bbolt, etcd's database: a writer that needs no seeking, and a reader.
//!
//! A file consists of pages. Pages 0 and 1 have the same content, the meta data; the valid one with the higher transaction
//! ID counts. Buckets are B+ trees of leaf and branch pages. The root tree contains the root page of each bucket.
//! Numbers are little-endian.
//!
//! | bytes | header of a page |
//! |---|---|
//! | 8 | number of the page |
//! | 2 + 2 | kind of page; number of elements |
//! | 4 | number of further pages that continue this one |
//!
//! The headers of all elements follow, and then their keys and values. The format is that of `page.go` and `meta.go` in
//! bbolt 1.4 (`internal/common`).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Error, ErrorKind, Write};
use std::os::unix::fs::FileExt as _;

/// Bytes of a page in files that we write. bbolt takes the page size of the machine.
const PAGE: usize = 4096;
/// The most bytes of a leaf with several pairs. In leaves of one page, values of 1 KiB would leave a fifth of the file unused.
/// bbolt splits a leaf when it changes it.
const LEAF_BYTES: usize = 8 * PAGE;
/// bbolt panics when it deletes from the only child of a branch (`rebalance` in `node.go`), although its check accepts the file.
const MIN_CHILDREN: usize = 2;
/// Bytes of the header of a page, and of the header of an element.
const HEADER: usize = 16;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Bytes of the meta data before their checksum.
const META: usize = 56;

/// Kinds of pages.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META_PAGE: u16 = 4;
const FREELIST: u16 = 16;

/// Marks an element of the root tree as a bucket.
const BUCKET: u32 = 1;

/// What the first pages tell about the others. A writer cannot know it before it has written the file once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// The length of the file, bytes.
    #[must_use]
    pub fn length(self) -> u64 {
        self.pages * PAGE as u64
    }
}

/// Writes a file from its first to its last byte. Keeps only the unfinished pages in memory, one for each level of the
/// tree.
pub(crate) struct Writer<W> {
    output: W,
    /// The number of the next page.
    next: u64,
    /// The unfinished pages of the current tree: a leaf, the branch above it, and so on.
    levels: Vec<Page>,
    buckets: Vec<(&'static str, u64)>,
}

impl<W: Write> Writer<W> {
    /// Begins a file. The layout is that of an earlier run with the same content, or the default if the output is not
    /// used.
    pub(crate) fn new(mut output: W, layout: Layout) -> io::Result<Self> {
        let freelist = 2;
        for transaction in 0..2_u64 {
            let mut meta = Vec::with_capacity(PAGE);
            meta.extend(header(transaction, META_PAGE, 0, 0));
            for number in [MAGIC, VERSION, PAGE as u32, 0] {
                meta.extend(number.to_le_bytes());
            }
            let sequence = 0;
            for number in [layout.root, sequence, freelist, layout.pages, transaction] {
                meta.extend(number.to_le_bytes());
            }
            meta.extend(fnv_1a(&meta[HEADER..]).to_le_bytes());
            meta.resize(PAGE, 0);
            output.write_all(&meta)?;
        }
        let mut writer = Self { output, next: freelist, levels: Vec::new(), buckets: Vec::new() };
        writer.write_page(FREELIST, &Page::default())?;
        Ok(writer)
    }

    /// Adds a pair to the current bucket. Keys must be in ascending order and not empty.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.put_parts(key, &[value])
    }

    /// The same for a value that consists of these parts.
    pub(crate) fn put_parts(&mut self, key: &[u8], value: &[&[u8]]) -> io::Result<()> {
        let value_size = value.iter().map(|part| part.len() as u32).sum();
        self.add(0, Element::Pair { flags: 0, value_size }, key, value)
    }

    /// Ends the current bucket. Buckets must be in ascending order of their names.
    pub(crate) fn end_bucket(&mut self, name: &'static str) -> io::Result<()> {
        let root = self.end_tree()?;
        self.buckets.push((name, root));
        Ok(())
    }

    /// Ends the file.
    pub(crate) fn finish(mut self) -> io::Result<Layout> {
        for (name, root) in std::mem::take(&mut self.buckets) {
            let sequence = 0_u64;
            let value = [root.to_le_bytes(), sequence.to_le_bytes()].concat();
            let bucket = Element::Pair { flags: BUCKET, value_size: value.len() as u32 };
            self.add(0, bucket, name.as_bytes(), &[&value])?;
        }
        let root = self.end_tree()?;
        self.output.flush()?;
        Ok(Layout { root, pages: self.next })
    }

    /// Adds an element to the page of a level. Writes the page first if it is full.
    fn add(&mut self, level: usize, element: Element, key: &[u8], value: &[&[u8]]) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Page::default());
        }
        let (kind, min_elements, max_size) =
            if level == 0 { (LEAF, 1, LEAF_BYTES) } else { (BRANCH, MIN_CHILDREN, PAGE) };
        let mut page = std::mem::take(&mut self.levels[level]);
        let size = HEADER + key.len() + value.iter().map(|part| part.len()).sum::<usize>();
        if page.elements.len() >= min_elements && page.size() + size > max_size {
            let number = self.write_page(kind, &page)?;
            self.add(level + 1, Element::Child(number), page.first_key(), &[])?;
            // Keeps the memory for the next page.
            page.elements.clear();
            page.data.clear();
        }
        page.push(element, key, value);
        self.levels[level] = page;
        Ok(())
    }

    /// Writes the unfinished pages, and returns the number of the last one, the root.
    fn end_tree(&mut self) -> io::Result<u64> {
        let mut levels = std::mem::take(&mut self.levels).into_iter();
        let mut child = levels.next().unwrap_or_default();
        let mut number = self.write_page(LEAF, &child)?;
        for mut branch in levels {
            // Also if the branch is full, because a new one would have only this child.
            branch.push(Element::Child(number), child.first_key(), &[]);
            number = self.write_page(BRANCH, &branch)?;
            child = branch;
        }
        Ok(number)
    }

    fn write_page(&mut self, kind: u16, page: &Page) -> io::Result<u64> {
        let (number, size) = (self.next, page.size());
        let pages = size.div_ceil(PAGE);
        let mut bytes = Vec::with_capacity(size - page.data.len());
        bytes.extend(header(number, kind, page.elements.len() as u16, pages as u32 - 1));
        for (index, (element, data, key_size)) in page.elements.iter().enumerate() {
            // Counted from the header of the element.
            let position = ((page.elements.len() - index) * HEADER) as u32 + data;
            match element {
                Element::Pair { flags, value_size } => {
                    [*flags, position, *key_size, *value_size]
                        .iter()
                        .for_each(|number| bytes.extend(number.to_le_bytes()));
                }
                Element::Child(child) => {
                    bytes.extend(position.to_le_bytes());
                    bytes.extend(key_size.to_le_bytes());
                    bytes.extend(child.to_le_bytes());
                }
            }
        }
        self.next += pages as u64;
        self.output.write_all(&bytes)?;
        self.output.write_all(&page.data)?;
        self.output.write_all(&[0; PAGE][..pages * PAGE - size])?;
        Ok(number)
    }
}

/// An unfinished page.
#[derive(Default)]
struct Page {
    /// Each element with the place and the length of its key in `data`.
    elements: Vec<(Element, u32, u32)>,
    data: Vec<u8>,
}

enum Element {
    Pair {
        flags: u32,
        value_size: u32,
    },
    /// A page of the level below.
    Child(u64),
}

impl Page {
    fn push(&mut self, element: Element, key: &[u8], value: &[&[u8]]) {
        self.elements.push((element, self.data.len() as u32, key.len() as u32));
        self.data.extend_from_slice(key);
        value.iter().for_each(|part| self.data.extend_from_slice(part));
    }

    fn size(&self) -> usize {
        HEADER + self.elements.len() * HEADER + self.data.len()
    }

    fn first_key(&self) -> &[u8] {
        self.elements.first().map_or(&[], |(_, _, length)| &self.data[..*length as usize])
    }
}

fn header(number: u64, kind: u16, elements: u16, further_pages: u32) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[..8].copy_from_slice(&number.to_le_bytes());
    header[8..10].copy_from_slice(&kind.to_le_bytes());
    header[10..12].copy_from_slice(&elements.to_le_bytes());
    header[12..].copy_from_slice(&further_pages.to_le_bytes());
    header
}

/// The checksum of the meta data: 64-bit FNV-1a.
fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Reads a file that no process writes.
#[derive(Debug)]
pub(crate) struct Database {
    file: File,
    page_size: u64,
    layout: Layout,
    /// Whether to skip damaged pages. A damaged page is an error otherwise.
    pub(crate) skips_damage: bool,
    /// The damage that was skipped.
    pub(crate) skipped: RefCell<BTreeSet<String>>,
}

/// Receives pairs.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<()>;

impl Database {
    /// Opens a file; none if it is not one of bbolt.
    ///
    /// # Errors
    /// Here and below, [`ErrorKind::InvalidData`] names the damaged page.
    pub(crate) fn open(file: File) -> io::Result<Option<Self>> {
        let length = file.metadata()?.len();
        // The second one follows after a page, whose size only the first one tells.
        let places = [0].into_iter().chain((9..=16).map(|bits| 1 << bits));
        let read = |at| {
            let mut page = [0; HEADER + META + 8];
            file.read_exact_at(&mut page, at).ok().map(|()| page[HEADER..].to_vec())
        };
        let metas: Vec<_> = places.map_while(read).filter(|meta| u32_at(meta, 0) == MAGIC).collect();
        if metas.is_empty() {
            return Ok(None);
        }
        let valid = metas.iter().filter(|meta| u64_at(meta, META) == fnv_1a(&meta[..META]));
        let newest = valid.max_by_key(|meta| u64_at(meta, 48));
        let newest = newest.ok_or_else(|| invalid("both meta pages are damaged"))?;
        let (version, page_size) = (u32_at(newest, 4), u64::from(u32_at(newest, 8)));
        if version != VERSION {
            return Err(invalid(format!("format {version} is unknown")));
        }
        let layout = Layout { root: u64_at(newest, 16), pages: u64_at(newest, 40) };
        match layout.pages.checked_mul(page_size).filter(|_| page_size >= 512) {
            Some(needed) if needed <= length => {
                Ok(Some(Self { file, page_size, layout, skips_damage: false, skipped: RefCell::default() }))
            }
            _ => Err(invalid(format!("the file was cut: it has {length} bytes"))),
        }
    }

    /// Passes every pair of a bucket to `visit`, by key. Returns whether there is such a bucket.
    pub(crate) fn for_each(&self, bucket: &str, visit: Visit<'_>) -> io::Result<bool> {
        let mut found = None;
        self.walk(self.read_page(self.layout.root)?, &mut |key, value| {
            if key == bucket.as_bytes() {
                found = Some(value.to_vec());
            }
            Ok(())
        })?;
        let Some(value) = found else { return Ok(false) };
        let root = match value.split_at_checked(HEADER).map(|(header, page)| (u64_at(header, 0), page)) {
            // A small bucket is stored in place of the number of its root.
            Some((0, page)) if page.len() >= HEADER => page.to_vec(),
            Some((root @ 1.., _)) => self.read_page(root)?,
            _ => return Err(self.damaged(self.layout.root, &format!("the bucket {bucket} has no root"))),
        };
        self.walk(root, visit)?;
        Ok(true)
    }

    /// Visits the pairs below a page.
    fn walk(&self, root: Vec<u8>, visit: Visit<'_>) -> io::Result<()> {
        // Pages that refer to each other in a circle would never end.
        let mut pages_left = self.layout.pages;
        let mut last_key = Vec::new();
        // The pages from the root to the current one, with the next element of each.
        let mut path = vec![(root, 0)];
        while let Some((page, next)) = path.last_mut() {
            let elements = usize::from(u16_at(page, 10));
            if *next == elements {
                path.pop();
                continue;
            }
            *next += 1;
            match self.read_element(page, *next, &mut last_key, visit) {
                Ok(None) => {}
                Ok(Some(child)) => {
                    pages_left = pages_left.checked_sub(1).ok_or_else(|| invalid("pages form a circle"))?;
                    path.push((child, 0));
                }
                Err(error) if self.skips_damage && error.kind() == ErrorKind::InvalidData => {
                    self.skipped.borrow_mut().insert(error.to_string());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Visits the element with this number, counted from one. Returns the page below it, if it is in a branch.
    fn read_element(
        &self,
        page: &[u8],
        number: usize,
        last_key: &mut Vec<u8>,
        visit: Visit<'_>,
    ) -> io::Result<Option<Vec<u8>>> {
        let damaged = |reason: &str| self.damaged(u64_at(page, 0), reason);
        let at = HEADER * number;
        let header = page.get(at..at + HEADER).ok_or_else(|| damaged("it has no room for its elements"))?;
        match u16_at(page, 8) {
            BRANCH => self.read_page(u64_at(header, 8)).map(Some),
            LEAF => {
                let [position, key_size, value_size] = [4, 8, 12].map(|field| u32_at(header, field) as usize);
                let data = page.get(at + position..).and_then(|data| data.get(..key_size + value_size));
                let (key, value) = data.ok_or_else(|| damaged("an element exceeds it"))?.split_at(key_size);
                if key <= &last_key[..] && !last_key.is_empty() {
                    return Err(damaged("its keys are not in order"));
                }
                last_key.clear();
                last_key.extend_from_slice(key);
                visit(key, value)?;
                Ok(None)
            }
            _ => Err(damaged("it is neither a branch nor a leaf")),
        }
    }

    fn damaged(&self, page: u64, reason: &str) -> Error {
        let offset = page.saturating_mul(self.page_size);
        invalid(format!("page {page} at byte {offset}: {reason}"))
    }

    /// Reads a page with those that continue it.
    fn read_page(&self, number: u64) -> io::Result<Vec<u8>> {
        let damaged = |reason: &str| self.damaged(number, reason);
        let mut page = vec![0; self.page_size as usize];
        if number >= self.layout.pages {
            return Err(damaged("it is beyond the end"));
        }
        self.file.read_exact_at(&mut page, number * self.page_size)?;
        let further = u64::from(u32_at(&page, 12));
        if u64_at(&page, 0) != number || number + further >= self.layout.pages {
            return Err(damaged("its header is damaged"));
        }
        let read = page.len();
        page.resize((self.page_size * (further + 1)) as usize, 0);
        self.file.read_exact_at(&mut page[read..], number * self.page_size + read as u64)?;
        Ok(page)
    }
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidData, reason.into())
}

/// The number at this place; the caller has checked the length.
fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    bytes[at..].first_chunk().map_or(0, |bytes| u16::from_le_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file with two buckets, the second one of this number of pairs.
    fn written(pairs: u32) -> Vec<u8> {
        let write = |layout, output: &mut Vec<u8>| {
            let mut file = Writer::new(output, layout)?;
            file.end_bucket("a")?;
            for number in 0..pairs {
                file.put(&number.to_be_bytes(), &value(number))?;
            }
            file.end_bucket("b")?;
            file.finish()
        };
        let layout = write(Layout::default(), &mut Vec::new()).unwrap();
        let mut file = Vec::new();
        assert_eq!(write(layout, &mut file).unwrap(), layout);
        assert_eq!(file.len() as u64, layout.length());
        file
    }

    /// Most values are small, and some need several pages.
    fn value(number: u32) -> Vec<u8> {
        vec![number as u8; if number % 100 == 7 { 9000 } else { number as usize % 300 }]
    }

    fn read(file: &[u8]) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut copy = tempfile::tempfile()?;
        copy.write_all(file)?;
        let database = Database::open(copy)?.ok_or_else(|| invalid("another format"))?;
        let mut pairs = Vec::new();
        let has_empty = database.for_each("a", &mut |_, _| Err(invalid("the bucket is empty")))?;
        let has_pairs = database.for_each("b", &mut |key, value| {
            pairs.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        let has_other = database.for_each("c", &mut |_, _| Ok(()))?;
        if [has_empty, has_pairs, has_other] == [true, true, false] {
            Ok(pairs)
        } else {
            Err(invalid("buckets"))
        }
    }

    #[test]
    fn reads_what_it_writes() {
        for pairs in [0_u32, 1, 20, 200, 30_000] {
            let expected: Vec<_> = (0..pairs).map(|at| (at.to_be_bytes().to_vec(), value(at))).collect();
            assert!(read(&written(pairs)).unwrap() == expected, "{pairs}");
        }
    }

    /// The offsets of the pages with a header, after those of the meta data.
    fn headers(file: &[u8]) -> impl Iterator<Item = usize> {
        let next =
            |at: &usize| Some(at + PAGE * (1 + u32_at(file, at + 12) as usize)).filter(|at| *at < file.len());
        std::iter::successors(Some(2 * PAGE), next)
    }

    #[test]
    fn every_branch_has_several_children() {
        // A page has room for three of the shorter keys, so these trees have up to four levels.
        for (key_size, pairs) in (2..40).flat_map(|pairs| [(PAGE / 4, pairs), (PAGE, pairs)]) {
            let mut file = Vec::new();
            let mut writer = Writer::new(&mut file, Layout::default()).unwrap();
            (0..pairs).try_for_each(|key| writer.put(&vec![key; key_size], &[0; LEAF_BYTES])).unwrap();
            writer.end_bucket("a").unwrap();
            let branches = headers(&file).filter(|at| u16_at(&file, at + 8) == BRANCH);
            let fewest = branches.map(|at| u16_at(&file, at + 10)).min();
            assert!(fewest >= Some(2), "{pairs} keys of {key_size} bytes");
        }
    }

    #[test]
    fn damaged_headers_are_errors() {
        let file = written(4000);
        let is_found = |at: usize| {
            let mut damaged = file.clone();
            damaged[at] ^= 0xff;
            read(&damaged).is_err()
        };
        // The headers of all pages and of their first elements. Some bytes are not in use.
        let found = headers(&file).flat_map(|at| at..at + 32).filter(|at| is_found(*at)).count();
        assert!(found > headers(&file).count() * 16, "{found}");
    }
}
