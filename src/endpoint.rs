//! The running server of `taffrail import --from-endpoint`, as the source of an import.
//!
//! etcd sends a snapshot with its history, leases and users, which is read like a file. kine and k8s-dqlite have no snapshots, so
//! their keys are read at one revision, with the requests that kube-apiserver sends: these servers understand few others.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use journal::import::Options;
use journal::{EventSink, Omissions, OpenError, Source, SourceState, new_lease};
use model::{Event, LeaseId, Position, Revision, Version};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::mvccpb::KeyValue;
use tonic::{Code, Status};

use crate::client::{Channel, Client};
use crate::config::ClientFlags;

/// The most keys in a response, as in requests of kube-apiserver.
const MAX_PAGE_KEYS: usize = 10_000;
/// The number of keys in a part of a range.
const PART_KEYS: usize = 2_000;
/// The intended size of a response, bytes.
const PAGE_BYTES: usize = 16 << 20;
/// The ranges of all ASCII keys. Old releases of kine know only the first, which has all keys of Kubernetes.
const RANGES: [(&str, &str); 3] = [("/", "0"), ("\x01", "/"), ("0", "\x7f")];
/// The key of kube-apiserver for compactions. kine and k8s-dqlite have keys of their own that begin with it.
const COMPACT_KEY: &[u8] = b"compact_rev_key";

/// A running server.
pub(crate) struct Endpoint<'a> {
    /// The URL, for messages.
    url: PathBuf,
    options: &'a Options<'a>,
    client: Client,
    /// The newest revision that was read.
    read: Cell<i64>,
}

impl<'a> Endpoint<'a> {
    /// Connects to the server, and authenticates the user.
    pub(crate) fn connect(url: &str, flags: &ClientFlags, options: &'a Options<'a>) -> Result<Self> {
        let client = Client::connect(url, flags)?;
        let endpoint = Self { url: url.into(), options, client, read: Cell::new(0) };
        endpoint.revision().map_err(|status| endpoint.error(&status))?;
        Ok(endpoint)
    }

    /// The newest revision of the server.
    fn revision(&self) -> Result<i64, Status> {
        let request = pb::RangeRequest { key: Bytes::from_static(COMPACT_KEY), ..Default::default() };
        let response = self.client.block_on(self.kv().range(request))?;
        Ok(response.into_inner().header.unwrap_or_default().revision)
    }

    /// The number of revisions that the server has created since they were read.
    pub(crate) fn missed_revisions(&self) -> Result<i64> {
        let newest = self.revision().map_err(|status| self.error(&status))?;
        Ok(newest - self.read.get())
    }

    fn kv(&self) -> KvClient<Channel> {
        self.client.service(KvClient::with_origin).max_decoding_message_size(usize::MAX)
    }

    fn error(&self, status: &Status) -> OpenError {
        OpenError::Io { path: self.url.clone(), source: status.message().into() }
    }

    async fn save_snapshot(&self, to: &Path) -> Result<(), Status> {
        let mut client = self.client.service(MaintenanceClient::with_origin);
        let mut parts = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
        let mut file = None;
        while let Some(part) = parts.message().await? {
            if file.is_none() {
                file = Some(File::create(to)?);
            }
            file.iter_mut().try_for_each(|file| file.write_all(&part.blob))?;
        }
        Ok(())
    }

    /// Reads the newest version of each key. They arrive in the order of their names, and the log needs that of their
    /// revisions, so the values wait in a file.
    async fn read_keys(&self, scratch: &Path, sink: EventSink<'_>) -> Result<SourceState, Status> {
        let (mut kv, mut revision, mut limit) = (self.kv(), 0, 500);
        let mut values = BufWriter::new(tempfile::tempfile_in(scratch)?);
        let (mut pairs, mut read, mut end) = (Vec::new(), 0, 0);
        let mut keep = |pair: KeyValue| {
            values.write_all(&pair.value)?;
            let value = end..end + pair.value.len();
            end = value.end;
            // Not a part of the response, which would stay in memory.
            pairs.push((
                KeyValue { key: Bytes::copy_from_slice(&pair.key), value: Bytes::new(), ..pair },
                value,
            ));
            io::Result::Ok(())
        };
        let mut parts = Vec::new();
        for (first, range_end) in RANGES {
            let range = [first, range_end].map(|key| Bytes::from_static(key.as_bytes()));
            let mut bounds = vec![range[0].clone()];
            bounds.extend(split(&mut kv, &range, &mut revision).await?);
            bounds.push(range[1].clone());
            parts.extend(bounds.windows(2).map(|part| [part[0].clone(), part[1].clone()]));
        }
        for [mut key, range_end] in parts {
            loop {
                let range_end = range_end.clone();
                let request = pb::RangeRequest { key, range_end, limit, revision, ..Default::default() };
                let response = kv.range(request).await?.into_inner();
                if revision == 0 {
                    revision = response.header.unwrap_or_default().revision;
                }
                let count = response.kvs.len();
                read += count;
                let bytes: usize = response.kvs.iter().map(|pair| pair.value.len()).sum();
                limit = (count * PAGE_BYTES / bytes.max(1)).clamp(100, MAX_PAGE_KEYS) as i64;
                let last = response.kvs.last().map(|pair| pair.key.clone()).filter(|_| response.more);
                for pair in response.kvs {
                    if !pair.key.starts_with(COMPACT_KEY) {
                        keep(pair)?;
                    }
                }
                let Some(last) = last else { break };
                key = [&last[..], b"\0"].concat().into();
            }
        }
        let request =
            pb::RangeRequest { key: Bytes::from_static(COMPACT_KEY), revision, ..Default::default() };
        let compacted = kv.range(request).await?.into_inner().kvs;
        // The key of kube-apiserver has a version.
        compacted.into_iter().filter(|pair| pair.version > 0).try_for_each(&mut keep)?;
        let all = Bytes::from_static(b"\0");
        let request = pb::RangeRequest {
            key: all.clone(),
            range_end: all,
            revision,
            count_only: true,
            ..Default::default()
        };
        // Old releases of kine return no count, or an error.
        let count = kv.range(request).await.map_or(0, |response| response.into_inner().count);
        if count > read as i64 {
            return Err(Status::internal(format!("it has {count} keys, of which only {read} could be read")));
        }

        pairs.sort_by_key(|(pair, _)| pair.mod_revision);
        let leases = self.read_leases(pairs.iter().map(|(pair, _)| pair.lease)).await?;
        let values = values.into_inner().map_err(io::IntoInnerError::into_error)?;
        for (position, (pair, value)) in (1..).zip(pairs) {
            let mut bytes = vec![0; value.len()];
            values.read_exact_at(&mut bytes, value.start as u64)?;
            sink(Event { version: version(&pair, Position(position)), key: pair.key, value: bytes.into() })?;
        }
        self.read.set(revision);
        // A watcher that continues from the revision of a delete would miss it, so that revision is compacted, too.
        let revision = Revision(revision + 1);
        Ok(SourceState {
            compact_revision: revision,
            newest_revision: revision,
            leases,
            alarms: Vec::new(),
            auth: Arc::default(),
            omissions: Omissions::default(),
        })
    }

    /// Reads the leases of the server and those of its keys.
    async fn read_leases(&self, of_keys: impl Iterator<Item = i64>) -> Result<Vec<model::Lease>, Status> {
        let mut client = self.client.service(LeaseClient::with_origin);
        let mut ids: std::collections::BTreeSet<_> = of_keys.filter(|id| *id > 0).collect();
        match client.lease_leases(pb::LeaseLeasesRequest {}).await {
            Ok(listed) => ids.extend(listed.into_inner().leases.iter().map(|lease| lease.id)),
            Err(status) if is_unsupported(&status) => {}
            Err(status) => return Err(status),
        }
        let mut leases = Vec::new();
        for id in ids {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let ttl = match client.lease_time_to_live(request).await {
                // The lease has just ended, and so will its keys.
                Ok(lease) => lease.into_inner().granted_ttl.max(1),
                // The lease of a key is its TTL in kine and k8s-dqlite.
                Err(status) if is_unsupported(&status) => id,
                Err(status) => return Err(status),
            };
            leases.push(new_lease(LeaseId(id), ttl));
        }
        Ok(leases)
    }
}

impl Source for Endpoint<'_> {
    fn path(&self) -> &Path {
        &self.url
    }

    fn read(&self, scratch: &Path, sink: EventSink<'_>) -> Result<SourceState, OpenError> {
        let snapshot = scratch.join("snapshot.db");
        match self.client.block_on(self.save_snapshot(&snapshot)) {
            Ok(()) => {
                let found = journal::import::find(&[snapshot], self.options)?;
                let state = found.source.read(scratch, sink)?;
                self.read.set(state.newest_revision.0);
                Ok(state)
            }
            Err(status) if is_unsupported(&status) => {
                let read = self.client.block_on(self.read_keys(scratch, sink));
                read.map_err(|status| self.error(&status))
            }
            Err(status) => Err(self.error(&status)),
        }
    }
}

/// Returns the keys that divide a range into parts of [`PART_KEYS`] keys. kine looks at all keys of a range for each response, which takes
/// minutes for 500,000 of them. None for its releases before 0.16, which know only the range of a directory.
async fn split(
    kv: &mut KvClient<Channel>,
    [key, range_end]: &[Bytes; 2],
    revision: &mut i64,
) -> Result<Vec<Bytes>, Status> {
    let (key, range_end) = (key.clone(), range_end.clone());
    let request =
        pb::RangeRequest { key, range_end, keys_only: true, revision: *revision, ..Default::default() };
    let response = match kv.range(request.clone()).await {
        Err(status) if is_unsupported(&status) => return Ok(Vec::new()),
        response => response?.into_inner(),
    };
    *revision = response.header.unwrap_or_default().revision;
    let bounds = response.kvs.iter().step_by(PART_KEYS).skip(1);
    let bounds: Vec<_> = bounds.map(|pair| Bytes::copy_from_slice(&pair.key)).collect();
    let Some(first) = bounds.first() else { return Ok(bounds) };
    let part =
        pb::RangeRequest { range_end: first.clone(), revision: *revision, count_only: true, ..request };
    let counted = kv.range(part).await?.into_inner().count;
    Ok(if counted == PART_KEYS as i64 { bounds } else { Vec::new() })
}

/// Whether a server does not have a method. kine and k8s-dqlite return a text such as "snapshot is not supported".
fn is_unsupported(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        || status.code() == Code::Unknown && status.message().ends_with("supported")
}

/// The version of a pair. Releases of kine have no versions, and k8s-dqlite has none at all.
fn version(pair: &KeyValue, position: Position) -> Version {
    // The first revision of etcd is the empty store.
    let mod_revision = pair.mod_revision.max(2);
    let create_revision = if pair.create_revision > 0 { pair.create_revision.max(2) } else { mod_revision };
    Version {
        position,
        create_revision: Revision(create_revision),
        mod_revision: Revision(mod_revision),
        version: if pair.version > 0 { pair.version } else { 1 + i64::from(create_revision < mod_revision) },
        lease: LeaseId(pair.lease.max(0)),
    }
}

#[cfg(test)]
mod tests;
