//! An asynchronous client of the wire protocol.
//!
//! A [`Client`] is one connection to one node, with one request in flight: the protocol has no request IDs.
//! Dropping the future of a call therefore closes the connection; otherwise the next call would read the
//! response to this one. Every call has a timeout. The client never retries a request; [`Error`] says what a
//! caller may do. [`leader`] finds the node that accepts writes.
//!
//! ```no_run
//! # async fn example() -> Result<(), dqlite::client::Error> {
//! use dqlite::client::{Client, ClientOptions, PlainConnector};
//!
//! let mut client = Client::connect(&PlainConnector, "127.0.0.1:9001", ClientOptions::default()).await?;
//! client.open("ship").await?;
//! client.execute_sql("CREATE TABLE IF NOT EXISTS log (knots INTEGER) STRICT", &[]).await?;
//! let insert = client.prepare("INSERT INTO log VALUES (?)").await?;
//! client.execute(&insert, &[12.into()]).await?;
//! let mut rows = client.query_sql("SELECT knots FROM log", &[]).await?;
//! while let Some(row) = rows.next().await? {
//!     println!("{row:?}");
//! }
//! # Ok(())
//! # }
//! ```

mod connection;
mod error;
pub mod leader;

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use crate::wire::{DatabaseFile, Member, Page, Request, Response, Role, Server, Value};
use connection::{Connection, ResponseLimits, timed_out};

pub use crate::dial::{BoxedStream, Connector, PlainConnector};
pub use error::Error;

/// Limits for the calls of a client.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    /// The timeout for connecting and for every call. A query has this time for each message of rows.
    pub timeout: Duration,
    /// The largest accepted response in bytes; for rows, the largest message. [`Client::dump`] has its own
    /// limit.
    pub response_limit: u64,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(10), response_limit: 64 << 20 }
    }
}

/// The metadata of a node, which decides who is promoted first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// The failure domain in the node's options.
    pub failure_domain: u64,
    /// The weight. Of several candidates for a role, the one with the smallest weight gets it.
    pub weight: u64,
}

/// The result of a statement that returns no rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExecuteResult {
    /// The last row ID that the connection inserted.
    pub last_insert_id: i64,
    /// The number of rows changed by the last statement that changes rows.
    pub rows_affected: u64,
}

/// A prepared statement. It is valid on the connection that prepared it, while the node stays leader.
#[derive(Debug, PartialEq, Eq)]
pub struct Statement {
    id: u32,
    parameters: u64,
    /// The client that prepared the statement.
    client: u64,
}

impl Statement {
    /// The number of parameters.
    #[must_use]
    pub fn parameters(&self) -> u64 {
        self.parameters
    }
}

/// A connection to a node.
pub struct Client {
    /// Taken by a call and put back when its response has arrived.
    connection: Option<Connection>,
    /// The number of the open database.
    database: Option<u32>,
    /// Distinguishes the statements of this client from those of others, which have the same numbers.
    id: u64,
    options: ClientOptions,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Client")
            .field("usable", &self.is_usable())
            .field("database", &self.database)
            .finish_non_exhaustive()
    }
}

/// Connection.
impl Client {
    /// Connects to the node at `address`.
    pub async fn connect(
        connector: &dyn Connector,
        address: &str,
        options: ClientOptions,
    ) -> Result<Self, Error> {
        let connecting = async {
            let stream = connector.connect(address).await?;
            Connection::open(stream).await
        };
        let connection =
            timeout(options.timeout, connecting).await.map_err(|_| timed_out(options.timeout))??;
        Ok(Self::new(connection, options))
    }

    /// Uses a stream that is already connected.
    pub async fn start(stream: BoxedStream, options: ClientOptions) -> Result<Self, Error> {
        let opening = timeout(options.timeout, Connection::open(stream));
        let connection = opening.await.map_err(|_| timed_out(options.timeout))??;
        Ok(Self::new(connection, options))
    }

    fn new(connection: Connection, options: ClientOptions) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Self { connection: Some(connection), database: None, id, options }
    }

    /// Whether the connection is usable, as far as earlier calls have shown.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.connection.is_some()
    }

    /// Sets the timeout of the following calls.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.options.timeout = timeout;
    }

    /// Sends a request and returns the response. A reported failure becomes an error.
    async fn call(&mut self, request: &Request<'_>) -> Result<Response, Error> {
        self.call_with_limit(request, self.options.response_limit).await
    }

    async fn call_with_limit(&mut self, request: &Request<'_>, length: u64) -> Result<Response, Error> {
        self.connection.as_mut().ok_or_else(Error::closed)?.prepare(request)?;
        // From here this future owns the connection, so dropping it closes the connection.
        let mut connection = self.connection.take().ok_or_else(Error::closed)?;
        let limits = ResponseLimits { timeout: self.options.timeout, length };
        let response = connection.exchange(limits).await?;
        let kind = connection.kind();
        self.connection = Some(connection);
        match response {
            Response::Failure { code, message } => Err(Error::from_failure(code, message, kind)),
            response => Ok(response),
        }
    }

    async fn call_without_result(&mut self, request: &Request<'_>) -> Result<(), Error> {
        match self.call(request).await? {
            Response::Empty => Ok(()),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Closes the connection after a response of the wrong type: later responses cannot be trusted either.
    fn unexpected(&mut self, response: &Response) -> Error {
        match self.connection.take() {
            Some(connection) => connection.kind().unexpected(response),
            None => Error::closed(),
        }
    }
}

/// Cluster.
impl Client {
    /// Returns the leader that this node knows. A node that does not vote never knows it.
    pub async fn leader(&mut self) -> Result<Option<Server>, Error> {
        match self.call(&Request::Leader).await? {
            Response::Server(server) => Ok(Some(server).filter(|server| !server.address.is_empty())),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Registers this client under a number, as go-dqlite does.
    pub async fn register(&mut self, id: u64) -> Result<(), Error> {
        match self.call(&Request::Client { id }).await? {
            Response::Welcome { .. } => Ok(()),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Returns the members in this node's own Raft configuration, which may be behind the leader's.
    pub async fn cluster(&mut self) -> Result<Vec<Member>, Error> {
        match self.call(&Request::Cluster { roles: true }).await? {
            Response::Servers(list) => list.members().map_err(Error::from),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Adds a node to the cluster, as a spare. Only the leader does this.
    pub async fn add(&mut self, id: u64, address: &str) -> Result<(), Error> {
        let address = address.into();
        self.call_without_result(&Request::Add { id, address }).await
    }

    /// Assigns a role to a member, and waits for a new voter to catch up. Only the leader does this.
    pub async fn assign(&mut self, id: u64, role: Role) -> Result<(), Error> {
        self.call_without_result(&Request::Assign { id, role }).await
    }

    /// Removes a member. Only the leader does this.
    pub async fn remove(&mut self, id: u64) -> Result<(), Error> {
        self.call_without_result(&Request::Remove { id }).await
    }

    /// Transfers the leadership to voter `to`, or to any voter. Only the leader does this.
    pub async fn transfer(&mut self, to: Option<u64>) -> Result<(), Error> {
        self.call_without_result(&Request::Transfer { id: to.unwrap_or(0) }).await
    }

    /// Returns the metadata of the node.
    pub async fn describe(&mut self) -> Result<Metadata, Error> {
        match self.call(&Request::Describe).await? {
            Response::Metadata { failure_domain, weight } => Ok(Metadata { failure_domain, weight }),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Sets the weight of the node until it stops.
    pub async fn set_weight(&mut self, weight: u64) -> Result<(), Error> {
        self.call_without_result(&Request::Weight { weight }).await
    }
}

/// Databases and statements.
impl Client {
    /// Opens a database and creates it if it does not exist. A connection can open one database, once.
    pub async fn open(&mut self, name: &str) -> Result<(), Error> {
        match self.call(&Request::Open { name: name.into() }).await? {
            Response::Database { id } => {
                self.database = Some(id);
                Ok(())
            }
            other => Err(self.unexpected(&other)),
        }
    }

    /// Copies this node's replica of a database, on any member: the main file, and a write-ahead log that is
    /// empty in the supported versions. `limit` is the largest accepted total size in bytes.
    ///
    /// The node copies everything at once on its Raft thread, so a large database delays heartbeats.
    pub async fn dump(&mut self, name: &str, limit: u64) -> Result<Vec<DatabaseFile>, Error> {
        match self.call_with_limit(&Request::Dump { name: name.into() }, limit).await? {
            Response::Files(files) => Ok(files),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Creates an image and returns its ID. Unless it is opened, the next one or the end of the connection frees it.
    pub(crate) async fn image(&mut self, name: &str) -> Result<u32, Error> {
        match self.call(&Request::Image { name: name.into() }).await? {
            Response::Database { id } => Ok(id),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Prepares one statement.
    pub async fn prepare(&mut self, sql: &str) -> Result<Statement, Error> {
        let request = Request::Prepare { database: self.database()?, sql: Cow::Borrowed(sql), tail: false };
        match self.call(&request).await? {
            Response::Statement { id, parameters, .. } => Ok(Statement { id, parameters, client: self.id }),
            other => Err(self.unexpected(&other)),
        }
    }

    /// Runs a prepared statement that returns no rows.
    pub async fn execute(
        &mut self,
        statement: &Statement,
        parameters: &[Value],
    ) -> Result<ExecuteResult, Error> {
        self.check(statement, parameters)?;
        self.call_execute(&Request::Execute {
            database: self.database()?,
            statement: statement.id,
            parameters: Cow::Borrowed(parameters),
        })
        .await
    }

    /// Runs a prepared statement that returns rows.
    pub async fn query(&mut self, statement: &Statement, parameters: &[Value]) -> Result<Rows<'_>, Error> {
        self.check(statement, parameters)?;
        self.call_query(&Request::Query {
            database: self.database()?,
            statement: statement.id,
            parameters: Cow::Borrowed(parameters),
        })
        .await
    }

    /// Releases a prepared statement.
    pub async fn finalize(&mut self, statement: Statement) -> Result<(), Error> {
        self.check_owner(&statement)?;
        let request = Request::Finalize { database: self.database()?, statement: statement.id };
        self.call_without_result(&request).await
    }

    /// Runs several statements that return no rows, in order; they consume the parameters from left to right.
    /// Each statement commits by itself, except between `BEGIN` and `COMMIT`.
    ///
    /// After a failure the remaining statements do not run, and a transaction stays open: roll it back or
    /// drop the client.
    pub async fn execute_sql(&mut self, sql: &str, parameters: &[Value]) -> Result<ExecuteResult, Error> {
        self.call_execute(&Request::ExecuteSql {
            database: self.database()?,
            sql: Cow::Borrowed(sql),
            parameters: Cow::Borrowed(parameters),
        })
        .await
    }

    /// Runs one statement that returns rows. Missing parameters are NULL.
    pub async fn query_sql(&mut self, sql: &str, parameters: &[Value]) -> Result<Rows<'_>, Error> {
        self.call_query(&Request::QuerySql {
            database: self.database()?,
            sql: Cow::Borrowed(sql),
            parameters: Cow::Borrowed(parameters),
        })
        .await
    }

    async fn call_execute(&mut self, request: &Request<'_>) -> Result<ExecuteResult, Error> {
        match self.call(request).await? {
            Response::Result { last_insert_id, rows_affected } => {
                Ok(ExecuteResult { last_insert_id: last_insert_id.cast_signed(), rows_affected })
            }
            other => Err(self.unexpected(&other)),
        }
    }

    async fn call_query(&mut self, request: &Request<'_>) -> Result<Rows<'_>, Error> {
        match self.call(request).await? {
            Response::Rows(page) => Ok(Rows::new(self, page)),
            other => Err(self.unexpected(&other)),
        }
    }

    fn database(&self) -> Result<u32, Error> {
        self.database.ok_or_else(|| Error::Misuse("no database is open on this connection".to_owned()))
    }

    /// Checks the number of parameters, because a node does not: it ignores extra ones and uses NULL for
    /// missing ones.
    fn check(&self, statement: &Statement, parameters: &[Value]) -> Result<(), Error> {
        self.check_owner(statement)?;
        let (expected, found) = (statement.parameters, parameters.len());
        if expected == found as u64 {
            Ok(())
        } else {
            Err(Error::Misuse(format!("{found} parameters for a statement that takes {expected}")))
        }
    }

    /// On another connection the same number is a different statement.
    fn check_owner(&self, statement: &Statement) -> Result<(), Error> {
        if statement.client == self.id {
            Ok(())
        } else {
            Err(Error::Misuse("the statement was prepared on another connection".to_owned()))
        }
    }
}

/// The rows of a query, one message at a time in memory.
///
/// The node sends more rows only as they are read, and keeps its read transaction open meanwhile, which
/// delays checkpoints: read them soon. Dropping this before the last row closes the connection, which is the
/// only way to stop a query.
pub struct Rows<'a> {
    client: &'a mut Client,
    /// The connection, while more messages follow.
    connection: Option<Connection>,
    columns: Vec<String>,
    page: std::vec::IntoIter<Vec<Value>>,
}

impl<'a> Rows<'a> {
    fn new(client: &'a mut Client, page: Page) -> Self {
        let connection = if page.more { client.connection.take() } else { None };
        Self { client, connection, columns: page.columns, page: page.rows.into_iter() }
    }

    /// The names of the columns.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns the next row.
    pub async fn next(&mut self) -> Result<Option<Vec<Value>>, Error> {
        loop {
            if let Some(row) = self.page.next() {
                return Ok(Some(row));
            }
            if !self.next_page().await? {
                return Ok(None);
            }
        }
    }

    /// Returns all remaining rows.
    pub async fn collect(mut self) -> Result<Vec<Vec<Value>>, Error> {
        let mut all: Vec<_> = self.page.by_ref().collect();
        while self.next_page().await? {
            all.extend(self.page.by_ref());
        }
        Ok(all)
    }

    /// Returns the first row and discards the others.
    pub async fn first(mut self) -> Result<Option<Vec<Value>>, Error> {
        let first = self.next().await?;
        while self.next_page().await? {}
        Ok(first)
    }

    /// Reads the next message. Returns `false` if there is none.
    async fn next_page(&mut self) -> Result<bool, Error> {
        let Some(mut connection) = self.connection.take() else {
            return Ok(false);
        };
        let ClientOptions { timeout, response_limit } = self.client.options;
        let limits = ResponseLimits { timeout, length: response_limit };
        match connection.next_response(limits).await? {
            Response::Rows(page) if page.columns == self.columns => {
                let owner = if page.more { &mut self.connection } else { &mut self.client.connection };
                *owner = Some(connection);
                self.page = page.rows.into_iter();
                Ok(true)
            }
            Response::Failure { code, message } => {
                let kind = connection.kind();
                self.client.connection = Some(connection);
                Err(Error::from_failure(code, message, kind))
            }
            other => Err(connection.kind().unexpected(&other)),
        }
    }
}
