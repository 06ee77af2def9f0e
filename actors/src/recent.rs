//! A queue of the newest writes, for readers that are a little behind: watchers, followers, and later pages of a list.
//!
//! Its memory follows the rate of writes. With a limit for bytes alone, the smallest cluster would reach that limit after some
//! hours, with items that no reader needs. Readers that are further behind read the log.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How much older than the newest item the others may be: long enough for a client to connect again, or to read a list.
const MAX_AGE: Duration = Duration::from_secs(30);
/// Bytes that stay at any age.
const MIN_BYTES: usize = 256 << 10;

/// Items in the order in which they were added, of at most `MAX_BYTES`.
#[derive(Debug)]
pub(crate) struct Recent<T, const MAX_BYTES: usize> {
    entries: VecDeque<Entry<T>>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry<T> {
    item: T,
    bytes: usize,
    added: Instant,
}

impl<T, const MAX_BYTES: usize> Default for Recent<T, MAX_BYTES> {
    fn default() -> Self {
        Self { entries: VecDeque::new(), bytes: 0 }
    }
}

impl<T, const MAX_BYTES: usize> Recent<T, MAX_BYTES> {
    /// Adds an item that takes so many bytes. Passes the items beyond the limits to `evict`, oldest first.
    pub(crate) fn push(&mut self, item: T, bytes: usize, now: Instant, mut evict: impl FnMut(T)) {
        self.bytes += bytes;
        self.entries.push_back(Entry { item, bytes, added: now });
        while let Some(oldest) = self.entries.pop_front_if(|oldest| {
            self.bytes > MAX_BYTES || self.bytes > MIN_BYTES && now - oldest.added > MAX_AGE
        }) {
            self.bytes -= oldest.bytes;
            evict(oldest.item);
        }
    }

    /// The items after those at the front that `is_older`, which a binary search finds.
    pub(crate) fn after(&self, is_older: impl Fn(&T) -> bool) -> impl ExactSizeIterator<Item = &T> {
        let skipped = self.entries.partition_point(|entry| is_older(&entry.item));
        self.entries.range(skipped..).map(|entry| &entry.item)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The items that are left of 100, which were added at this interval.
    fn kept(bytes: usize, interval: Duration) -> Vec<u32> {
        let mut recent = Recent::<u32, { 5 * MIN_BYTES }>::default();
        let (start, mut evicted) = (Instant::now(), Vec::new());
        for item in 0..100 {
            recent.push(item, bytes, start + item * interval, |oldest| evicted.push(oldest));
        }
        let kept: Vec<_> = recent.after(|_| false).copied().collect();
        assert!(evicted.iter().chain(&kept).copied().eq(0..100));
        assert_eq!(recent.bytes(), kept.len() * bytes);
        kept
    }

    #[test]
    fn keeps_less_if_writes_are_rare() {
        assert_eq!(kept(MIN_BYTES, Duration::ZERO), [95, 96, 97, 98, 99]);
        assert_eq!(kept(MIN_BYTES, MAX_AGE / 2), [97, 98, 99]);
        assert_eq!(kept(MIN_BYTES / 2, MAX_AGE * 2), [98, 99]);
    }
}
