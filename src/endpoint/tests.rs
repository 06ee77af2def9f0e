//! Imports from releases of kine, which answer requests differently.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use proto::etcdserverpb::kv_server::{Kv, KvServer};
use tokio::net::TcpListener;
use tokio_stream::Empty;
use tonic::{Request, Response};

use super::*;

/// The revision of the server.
const REVISION: i64 = 30_000;

/// A server with the ranges of kine.
#[derive(Clone)]
struct Kine {
    keys: Arc<BTreeSet<String>>,
    /// Releases before 0.14 reject `keys_only`.
    has_keys_only: bool,
    /// Releases before 0.16 take a range for the directory that ends with it.
    has_ranges: bool,
    /// The most keys that a request for values has searched.
    searched: Arc<AtomicUsize>,
}

impl Kine {
    fn new(has_keys_only: bool, has_ranges: bool) -> Self {
        let keys = (0..7_000).map(|number| format!("/registry/{number:05}"));
        let keys = keys.chain(["other".to_owned()].into_iter().filter(|_| has_ranges)).collect();
        Self { keys: Arc::new(keys), has_keys_only, has_ranges, searched: Arc::default() }
    }

    fn find(&self, request: &pb::RangeRequest) -> Vec<&String> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let (start, mut end) = (text(&request.key), request.range_end.to_vec());
        if end.is_empty() {
            return self.keys.get(&start).into_iter().collect();
        }
        if self.has_ranges {
            return match &*end {
                b"\0" => self.keys.iter().collect(),
                _ => self.keys.range(start..text(&end)).collect(),
            };
        }
        *end.last_mut().unwrap() = end.last().unwrap().wrapping_sub(1);
        let mut directory = String::from_utf8_lossy(&end).into_owned();
        if !directory.ends_with('/') {
            directory.push('/');
        }
        self.keys.iter().filter(|key| key.starts_with(&directory) && **key >= start).collect()
    }

    /// Serves one connection on another thread, and returns the URL.
    fn start(&self) -> String {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let service = TowerToHyperService::new(KvServer::new(self.clone()));
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let (stream, _) = TcpListener::from_std(listener).unwrap().accept().await.unwrap();
                let server = http2::Builder::new(TokioExecutor::new());
                // The client closes the connection.
                drop(server.serve_connection(TokioIo::new(stream), service).await);
            });
        });
        url
    }
}

#[tonic::async_trait]
impl Kv for Kine {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let request = request.into_inner();
        if request.keys_only && !self.has_keys_only {
            return Err(Status::unknown("keysOnly is not supported"));
        }
        let mut found = self.find(&request);
        let count = found.len() as i64;
        if request.count_only {
            found.clear();
        } else if !request.keys_only {
            self.searched.fetch_max(found.len(), Relaxed);
        }
        if request.limit > 0 {
            found.truncate(usize::try_from(request.limit).unwrap());
        }
        let pair = |key: &&String| KeyValue {
            key: Bytes::from((*key).clone()),
            // In the order of the keys.
            mod_revision: key.get(10..).map_or(REVISION, |number| 2 + number.parse::<i64>().unwrap()),
            value: if request.keys_only { Bytes::new() } else { Bytes::from((*key).clone()) },
            ..KeyValue::default()
        };
        Ok(Response::new(pb::RangeResponse {
            header: Some(pb::ResponseHeader { revision: REVISION, ..Default::default() }),
            more: !request.count_only && (found.len() as i64) < count,
            kvs: found.iter().map(pair).collect(),
            count,
        }))
    }

    type RangeStreamStream = Empty<Result<pb::RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn put(&self, _: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

#[test]
fn reads_all_keys_of_each_release_of_kine() {
    for (has_keys_only, has_ranges) in [(false, false), (true, false), (true, true)] {
        let kine = Kine::new(has_keys_only, has_ranges);
        let flags = ClientFlags::default();
        let options = Options { salvage: false, without_auth: false, parse_request: &|_| None };
        let endpoint = Endpoint::connect(&kine.start(), &flags, &options).unwrap();
        let mut read = Vec::new();
        let scratch = tempfile::tempdir().unwrap();
        let state = endpoint.read(scratch.path(), &mut |event| {
            assert_eq!(event.key, event.value);
            read.push(String::from_utf8(event.key.to_vec()).unwrap());
            Ok(())
        });
        assert_eq!(state.unwrap().newest_revision, Revision(REVISION + 1));
        assert!(read.iter().eq(&*kine.keys), "read {} of {} keys", read.len(), kine.keys.len());
        // kine needs time for every key of a range, not only for those in the response.
        assert_eq!(kine.searched.load(Relaxed) <= PART_KEYS, has_ranges);
    }
}
