//! Memory, disk usage and start of one server, and the speed of the disk itself.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::sample::{Metric, Sample};
use crate::arguments::LoadArguments;
use crate::measure::{Memory, mebibytes, process};
use crate::nodes::Program;
use crate::scenario::{fill_and_list, fill_with_stalled_watchers};
use crate::servers::Servers;

/// etcd has no value cache.
const SMALL_VALUE_CACHE: &str = "--value-cache-bytes=67108864";

/// Time for a server to release memory and disk space before they are measured.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Watchers that do not read their events, each on its own connection.
const STALLED_WATCHERS: usize = 20;

/// Keys that are written while the watchers stall.
const STALLED_KEYS: usize = 2000;

/// Revisions of each of these keys: 100 MB of events for each watcher.
const STALLED_REVISIONS: usize = 50;

/// Number of bare writes that are timed.
const BARE_WRITES: u64 = 200;

/// Large writes are fewer, to write no more than this many bytes in total ...
const MAX_BARE_BYTES: u64 = 64 << 20;

/// ... but at least this many writes.
const MIN_BARE_WRITES: u64 = 20;

/// Memory and disk usage with this many keys of 1 KiB, and the start on them.
pub(super) fn measure_store(program: &Program, workspace: &Path, keys: usize) -> Result<Sample> {
    let (mut server, memory) = filled_server(program, &[], workspace, keys)?;
    // Before the restart: a server may shrink or grow its files when it opens them.
    let disk = disk_usage(server.cluster.folder(0)).context("cannot read the data directory")?;
    let sample = restart(&mut server)?;
    drop(server);
    // Values in memory make reads faster. A second server shows how much memory is needed without
    // most of them.
    let small = match program.name.as_str() {
        "taffrail" => filled_server(program, &[SMALL_VALUE_CACHE], workspace, keys)?.1,
        _ => memory,
    };
    Ok(sample
        .with(Metric::Memory, mebibytes(memory.rss))
        .with(Metric::Anonymous, mebibytes(memory.anonymous))
        .with(Metric::AnonymousSmall, mebibytes(small.anonymous))
        .with(Metric::Disk, mebibytes(disk)))
}

/// A server with this many keys, and its memory after all of them were listed.
pub(super) fn filled_server(
    program: &Program,
    flags: &[&str],
    workspace: &Path,
    keys: usize,
) -> Result<(Servers, Memory)> {
    let server = Servers::start(program, 1, flags, workspace)?;
    let load = LoadArguments { keys, clients: 1, ..LoadArguments::default() };
    fill_and_list(&server.dialer(), &server.endpoint(0), &load)?;
    thread::sleep(SETTLE_TIME);
    let memory = process(server.pids()[0])?.memory;
    Ok((server, memory))
}

/// Restarts the server after SIGKILL. Its files are in the page cache, so this measures its own work and not the
/// disk.
pub(super) fn restart(server: &mut Servers) -> Result<Sample> {
    let time = server.restart()?;
    let cpu = process(server.pids()[0])?.cpu;
    Ok(Sample::default()
        .with(Metric::Start, time.as_secs_f64() * 1000.0)
        .with(Metric::StartCpu, cpu.as_secs_f64() * 1000.0))
}

/// Bytes of the disk blocks of all files below a folder.
pub(crate) fn disk_usage(folder: &Path) -> io::Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        total += match entry.file_type()?.is_dir() {
            true => disk_usage(&entry.path())?,
            // `st_blocks` counts units of 512 bytes, whatever the block size of the file system.
            false => entry.metadata()?.blocks() * 512,
        };
    }
    Ok(total)
}

/// Memory per watcher that does not read its events: the same writes are measured with and without
/// watchers.
pub(super) fn measure_stalled_watchers(program: &Program, workspace: &Path) -> Result<Sample> {
    let peak = |watchers| {
        let server = Servers::start(program, 1, &[], workspace)?;
        let load = LoadArguments {
            keys: STALLED_KEYS,
            revisions: STALLED_REVISIONS,
            clients: 1,
            ..LoadArguments::default()
        };
        let peak = || Ok(process(server.pids()[0])?.memory.peak);
        let peak = fill_with_stalled_watchers(&server.endpoint(0), &load, watchers, peak)
            .context("stalled watchers block writes or lose their watch")?;
        anyhow::Ok(mebibytes(peak))
    };
    let without = peak(0)?;
    let with = peak(STALLED_WATCHERS)?;
    Ok(Sample::default().with(Metric::PeakGrowth, (with - without) / STALLED_WATCHERS as f64))
}

/// Adds the time that the disk needs to write and sync as many bytes as the server wrote per fsync:
/// the minimum latency of a durable write. Returns the sample unchanged if bytes or fsyncs are not
/// known.
pub(super) fn with_bare_write(sample: Sample, folder: &Path) -> Result<Sample> {
    let usage = sample.report.as_ref().map(|report| &report.usage);
    let written = usage.and_then(|usage| usage.server.as_ref()?.write_bytes);
    let fsyncs = usage.and_then(|usage| usage.fsyncs);
    let Some(bytes) = bytes_per_fsync(written, fsyncs) else {
        return Ok(sample);
    };
    let bare_write = median_bare_write(folder, bytes)?.as_secs_f64() * 1e6;
    let over_bare_write = sample.figures[&Metric::P50] / bare_write;
    let sample = sample.with(Metric::SyncBytes, bytes as f64).with(Metric::BareWrite, bare_write);
    Ok(sample.with(Metric::OverBareWrite, over_bare_write))
}

/// `None` if one figure is unknown or zero.
fn bytes_per_fsync(written: Option<u64>, fsyncs: Option<u64>) -> Option<u64> {
    written?.checked_div(fsyncs?).filter(|bytes| *bytes > 0)
}

/// The median of [`time_bare_writes`] in a temporary file.
fn median_bare_write(folder: &Path, bytes: u64) -> Result<Duration> {
    let times = tempfile::tempfile_in(folder).and_then(|file| time_bare_writes(&file, bytes));
    let mut times = times.with_context(|| format!("cannot write in {}", folder.display()))?;
    times.sort();
    Ok(times[times.len() / 2])
}

/// Overwrites a file whose blocks are already allocated, so that a sync writes only data: the
/// cheapest durable write.
fn time_bare_writes(file: &File, bytes: u64) -> io::Result<Vec<Duration>> {
    let writes = (MAX_BARE_BYTES / bytes).clamp(MIN_BARE_WRITES, BARE_WRITES);
    let block = |byte| vec![byte; usize::try_from(bytes).unwrap_or(usize::MAX)];
    let (before, after) = (block(0x5a), block(0xa5));
    for number in 0..writes {
        file.write_all_at(&before, number * bytes)?;
    }
    // Also syncs the length of the file and its allocated blocks, which are not measured.
    file.sync_all()?;
    let write = |number| {
        let begun = Instant::now();
        file.write_all_at(&after, number * bytes)?;
        file.sync_data()?;
        Ok(begun.elapsed())
    };
    (0..writes).map(write).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_usage_counts_allocated_blocks() {
        let folder = tempfile::tempdir().expect("a folder");
        let deeper = folder.path().join("deeper");
        fs::create_dir(&deeper).expect("a folder");
        fs::write(deeper.join("file"), vec![7; 100_000]).expect("a file");
        File::create(folder.path().join("sparse"))
            .and_then(|file| file.set_len(1 << 30))
            .expect("a sparse file");
        let used = disk_usage(folder.path()).expect("the folder can be read");
        assert!((100_000..1 << 20).contains(&used), "{used}");
    }

    #[test]
    fn computes_bytes_per_fsync_if_both_are_known() {
        assert_eq!(bytes_per_fsync(Some(10_000), Some(4)), Some(2500));
        // A tmpfs writes nothing to storage, and some servers do not report fsyncs.
        assert_eq!(bytes_per_fsync(Some(0), Some(4)), None);
        assert_eq!(bytes_per_fsync(Some(10_000), Some(0)), None);
        assert_eq!(bytes_per_fsync(None, Some(4)), None);
        assert_eq!(bytes_per_fsync(Some(10_000), None), None);
    }

    #[test]
    fn times_bare_writes_and_removes_the_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("file");
        let times = time_bare_writes(&File::create(&path).expect("a file"), 1000).expect("times");
        assert_eq!(times.len() as u64, BARE_WRITES);
        assert_eq!(fs::read(&path).expect("the file"), vec![0xa5; 200_000]);
        fs::remove_file(&path).expect("removed");
        assert!(median_bare_write(folder.path(), 5000).expect("a time") > Duration::ZERO);
        assert_eq!(fs::read_dir(folder.path()).expect("the folder").count(), 0);
    }
}
