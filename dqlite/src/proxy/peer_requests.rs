//! The requests that a node accepts from other machines.
//!
//! A node executes every request that reaches its socket: any SQL, a dump of all data, new members. Its own process
//! needs all of that, other members only a few. [`PeerStream`] passes those, and fails at the first other request. After
//! [`Request::Connect`] the connection belongs to Raft, and all bytes pass.
//!
//! | members send | for |
//! |---|---|
//! | leader, client, cluster, describe | finding the leader, and the roles of members |
//! | add, assign, remove, transfer | changes of the members, which only the leader can make |
//! | open, prepare, query | reading the leader's database, with the queries in [`PeerRequests`] |
//! | connect | Raft |

use std::collections::HashSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use crate::wire::{HANDSHAKE, HEADER_LENGTH, Header, Request};

/// Maximum length of a request from another machine, bytes. The longest are queries with a few hundred parameters.
const MAX_LENGTH: u64 = 64 << 10;
/// Maximum length of the address of a member, bytes: a host name of 253 characters with its port.
const MAX_ADDRESS: usize = 260;

/// What other members may read from the database. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PeerRequests {
    database: Arc<str>,
    queries: Arc<HashSet<String>>,
}

impl PeerRequests {
    /// Accepts only these queries, with exactly this text, of one database.
    pub fn new(database: &str, queries: impl IntoIterator<Item = String>) -> Self {
        Self { database: database.into(), queries: Arc::new(queries.into_iter().collect()) }
    }

    /// Returns why a request is rejected.
    fn check(&self, request: &Request<'_>) -> Result<(), &'static str> {
        let accept = |accepted, reason| if accepted { Ok(()) } else { Err(reason) };
        match request {
            Request::Leader | Request::Client { .. } | Request::Cluster { .. } | Request::Describe => Ok(()),
            Request::Transfer { .. } | Request::Query { .. } => Ok(()),
            Request::Open { name } => accept(**name == *self.database, "members read another database"),
            Request::Prepare { sql, .. } => {
                accept(self.queries.contains(&**sql), "members do not send this SQL")
            }
            Request::Assign { id, .. } | Request::Remove { id } => accept(*id != 0, "no member has ID 0"),
            Request::Add { id, address } | Request::Connect { id, address } => {
                accept(*id != 0, "no member has ID 0")?;
                let is_valid = (1..=MAX_ADDRESS).contains(&address.len())
                    && address.bytes().all(|byte| byte.is_ascii_graphic());
                accept(is_valid, "the address of the member is invalid")
            }
            Request::Execute { .. }
            | Request::ExecuteSql { .. }
            | Request::QuerySql { .. }
            | Request::Finalize { .. }
            | Request::Interrupt { .. }
            | Request::Dump { .. }
            | Request::Image { .. }
            | Request::Weight { .. } => Err("members do not send this type"),
        }
    }
}

/// What the next bytes of a connection are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Version,
    Request,
    Raft,
}

/// A stream from another machine that yields only accepted requests. The first other one is an error of kind
/// [`PermissionDenied`](io::ErrorKind::PermissionDenied), which names its type.
#[derive(Debug)]
pub(super) struct PeerStream<S> {
    stream: S,
    requests: PeerRequests,
    expected: Expected,
    /// Received bytes that are not read yet.
    input: BytesMut,
    /// How many of them are accepted.
    accepted: usize,
}

impl<S> PeerStream<S> {
    pub(super) fn new(stream: S, requests: PeerRequests) -> Self {
        Self { stream, requests, expected: Expected::Version, input: BytesMut::new(), accepted: 0 }
    }

    /// Accepts the next message if it is complete. Rejects too long ones before they arrive.
    fn accept_next(&mut self) -> io::Result<()> {
        // The version and the header of a request have the same length.
        let Some(first) = self.input.first_chunk::<HEADER_LENGTH>().copied() else {
            return Ok(());
        };
        match self.expected {
            Expected::Version if first == HANDSHAKE => {
                self.accepted = HANDSHAKE.len();
                self.expected = Expected::Request;
            }
            Expected::Version => return Err(rejected("the protocol version is not supported")),
            Expected::Request => {
                let header = Header::decode(first);
                let reject = |reason: &str| rejected(&format!("request of type {}: {reason}", header.kind));
                // Without a body, no node would read the next request.
                if !(1..=MAX_LENGTH).contains(&header.body_length()) {
                    return Err(reject(&format!("{} bytes are too many or too few", header.body_length())));
                }
                let end = HEADER_LENGTH + header.body_length() as usize;
                let Some(body) = self.input.get(HEADER_LENGTH..end) else {
                    return Ok(());
                };
                let request = Request::decode(header, Bytes::copy_from_slice(body));
                let request = request.map_err(|error| reject(&error.to_string()))?;
                self.requests.check(&request).map_err(reject)?;
                if let Request::Connect { .. } = request {
                    self.expected = Expected::Raft;
                }
                self.accepted = end;
            }
            Expected::Raft => {}
        }
        Ok(())
    }
}

fn rejected(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

impl<S: AsyncRead + Unpin> AsyncRead for PeerStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if this.expected == Expected::Raft {
                this.accepted = this.input.len();
            } else if this.accepted == 0 {
                this.accept_next()?;
            }
            if this.accepted > 0 {
                let length = this.accepted.min(into.remaining());
                into.put_slice(&this.input[..length]);
                this.input.advance(length);
                this.accepted -= length;
                return Poll::Ready(Ok(()));
            }
            if this.expected == Expected::Raft {
                return Pin::new(&mut this.stream).poll_read(cx, into);
            }
            if ready!(poll_read_buf(Pin::new(&mut this.stream), cx, &mut this.input))? == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PeerStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, from)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;
    use crate::wire::{Role, Value};

    const SELECT: &str = "SELECT value FROM log";

    fn requests(requests: &[Request<'_>]) -> Vec<u8> {
        let mut bytes = BytesMut::from(&HANDSHAKE[..]);
        requests.iter().for_each(|request| request.encode(&mut bytes).unwrap());
        bytes.to_vec()
    }

    /// Sends bytes from another machine, in pieces. Returns those that pass, and the error.
    async fn pass(sent: &[u8]) -> (Vec<u8>, Option<String>) {
        let (mut peer, stream) = duplex(13);
        let sent = sent.to_owned();
        tokio::spawn(async move {
            // The other side may reject the rest.
            let _result = peer.write_all(&sent).await;
        });
        let mut stream = PeerStream::new(stream, PeerRequests::new("log", [SELECT.to_owned()]));
        let mut passed = Vec::new();
        let result = stream.read_to_end(&mut passed).await;
        (passed, result.err().map(|error| error.to_string()))
    }

    fn text(text: &str) -> Cow<'_, str> {
        Cow::Borrowed(text)
    }

    #[tokio::test]
    async fn passes_the_requests_of_members() {
        let parameters = Cow::Owned(vec![Value::Integer(1); 512]);
        let sent = requests(&[
            Request::Leader,
            Request::Client { id: 7 },
            Request::Cluster { roles: true },
            Request::Describe,
            Request::Open { name: text("log") },
            Request::Prepare { database: 0, sql: text(SELECT), tail: false },
            Request::Query { database: 0, statement: 0, parameters },
            Request::Add { id: 2, address: text("b.example:2380") },
            Request::Assign { id: 2, role: Role::Voter },
            Request::Transfer { id: 0 },
            Request::Remove { id: 2 },
        ]);
        assert_eq!(pass(&sent).await, (sent, None));
    }

    #[tokio::test]
    async fn passes_everything_after_raft_connects() {
        let connect = Request::Connect { id: 2, address: text("[::1]:2380") };
        let sent = [requests(&[connect]), b"not a request of a client".repeat(10_000)].concat();
        assert_eq!(pass(&sent).await, (sent, None));
    }

    #[tokio::test]
    async fn rejects_other_requests() {
        let (sql, parameters) = (text(SELECT), Cow::Borrowed(&[][..]));
        let long = "a".repeat(MAX_ADDRESS + 1);
        for (request, reason) in [
            (Request::QuerySql { database: 0, sql: sql.clone(), parameters: parameters.clone() }, "type 9: "),
            (Request::ExecuteSql { database: 0, sql, parameters: parameters.clone() }, "type 8: "),
            (Request::Execute { database: 0, statement: 0, parameters }, "type 5: "),
            (Request::Dump { name: text("log") }, "type 15: "),
            (Request::Image { name: text("log") }, "type 128: members do not send"),
            (Request::Weight { weight: 1 }, "type 19: "),
            (Request::Open { name: text("") }, "type 3: members read another database"),
            (
                Request::Prepare {
                    database: 0,
                    sql: text("SELECT value FROM log; DROP TABLE log"),
                    tail: true,
                },
                "type 4: members do not send this SQL",
            ),
            (Request::Assign { id: 0, role: Role::Voter }, "type 13: no member has ID 0"),
            (Request::Connect { id: 0, address: text("a:1") }, "type 11: no member has ID 0"),
            (Request::Add { id: 2, address: text(&long) }, "type 12: the address of the member is invalid"),
        ] {
            let first = requests(&[Request::Leader]);
            let (passed, error) = pass(&requests(&[Request::Leader, request])).await;
            assert_eq!(passed, first, "{reason}");
            assert!(error.as_ref().is_some_and(|error| error.contains(reason)), "{error:?}, not {reason}");
        }
    }

    #[tokio::test]
    async fn rejects_malformed_messages_before_they_arrive() {
        let header = |words: u32, kind: u8| {
            let words = words.to_le_bytes();
            [&HANDSHAKE[..], &words, &[kind, 0, 0, 0]].concat()
        };
        for (sent, reason) in [
            (header(u32::MAX, 3), "34359738360 bytes"),
            (header(0, 0), "0 bytes"),
            ([header(1, 200), vec![0; 8]].concat(), "unknown message type 200"),
            (0x8610_4dd7_6043_3fe5_u64.to_le_bytes().to_vec(), "the protocol version"),
        ] {
            let (_, error) = pass(&sent).await;
            assert!(error.as_ref().is_some_and(|error| error.contains(reason)), "{error:?}, not {reason}");
        }
    }
}
