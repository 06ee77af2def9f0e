//! Requests from a client to a node.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

use super::codec::{DecodeError, Decoder, EncodeError, Encoder, Header, encode_message};
use super::member::Role;
use super::value::{Value, decode_parameters, encode_parameters, parameter_schema};

/// A request.
///
/// `database` and `statement` are the numbers from the responses to [`Request::Open`] and
/// [`Request::Prepare`] on the same connection.
#[derive(Clone, Debug, PartialEq)]
pub enum Request<'a> {
    /// Asks for the leader. The response is a server, with an empty address if the node knows no leader.
    Leader,
    /// Registers the client. The response is a welcome.
    Client {
        /// A number that the client chooses.
        id: u64,
    },
    /// Opens a database and creates it if it does not exist. The response is a database.
    Open {
        /// The name of the database.
        name: Cow<'a, str>,
    },
    /// Prepares a statement. The response is a statement.
    Prepare {
        /// The database.
        database: u32,
        /// The SQL text.
        sql: Cow<'a, str>,
        /// Whether more statements may follow the first. The response then says where they begin (Dqlite 1.12
        /// and newer).
        tail: bool,
    },
    /// Runs a prepared statement that returns no rows. The response is a result.
    Execute {
        /// The database.
        database: u32,
        /// The statement.
        statement: u32,
        /// The parameters. Missing ones are NULL.
        parameters: Cow<'a, [Value]>,
    },
    /// Runs a prepared statement that returns rows.
    Query {
        /// The database.
        database: u32,
        /// The statement.
        statement: u32,
        /// The parameters. Missing ones are NULL.
        parameters: Cow<'a, [Value]>,
    },
    /// Releases a prepared statement. The response is empty.
    Finalize {
        /// The database.
        database: u32,
        /// The statement.
        statement: u32,
    },
    /// Runs several statements that return no rows, in order. The response is the result of the last one.
    ExecuteSql {
        /// The database.
        database: u32,
        /// The SQL text.
        sql: Cow<'a, str>,
        /// The parameters, consumed from left to right.
        parameters: Cow<'a, [Value]>,
    },
    /// Runs one statement that returns rows.
    QuerySql {
        /// The database.
        database: u32,
        /// The SQL text.
        sql: Cow<'a, str>,
        /// The parameters.
        parameters: Cow<'a, [Value]>,
    },
    /// Ends the rows of a query early. Nodes respond only after the last row, so this interrupts nothing.
    Interrupt {
        /// The database.
        database: u32,
    },
    /// Turns the connection into a Raft channel between two nodes. There is no response.
    Connect {
        /// The ID of the calling node.
        id: u64,
        /// The address of the calling node.
        address: Cow<'a, str>,
    },
    /// Adds a node to the cluster, as a spare. The response is empty.
    Add {
        /// The node ID.
        id: u64,
        /// The address of the node.
        address: Cow<'a, str>,
    },
    /// Assigns a role to a member. The response is empty and comes when the member has caught up.
    Assign {
        /// The node ID.
        id: u64,
        /// The role.
        role: Role,
    },
    /// Removes a member from the cluster. The response is empty.
    Remove {
        /// The node ID.
        id: u64,
    },
    /// Copies the node's own replica of a database. The response is files.
    Dump {
        /// The name of the database.
        name: Cow<'a, str>,
    },
    /// Creates an image of the node's own replica; only the patched library can. The response is database, with its ID.
    Image {
        /// The name of the database.
        name: Cow<'a, str>,
    },
    /// Asks for the members in the node's own Raft configuration. The response is servers.
    Cluster {
        /// Whether the response includes roles.
        roles: bool,
    },
    /// Transfers the leadership. The response is empty.
    Transfer {
        /// The ID of the new leader; zero for any voter.
        id: u64,
    },
    /// Asks for the failure domain and weight of the node. The response is metadata.
    Describe,
    /// Sets the weight of the node until it stops. The response is empty.
    Weight {
        /// The weight.
        weight: u64,
    },
}

const LEADER: u8 = 0;
const CLIENT: u8 = 1;
const OPEN: u8 = 3;
const PREPARE: u8 = 4;
const EXECUTE: u8 = 5;
const QUERY: u8 = 6;
const FINALIZE: u8 = 7;
const EXECUTE_SQL: u8 = 8;
const QUERY_SQL: u8 = 9;
const INTERRUPT: u8 = 10;
const CONNECT: u8 = 11;
const ADD: u8 = 12;
const ASSIGN: u8 = 13;
const REMOVE: u8 = 14;
const DUMP: u8 = 15;
const CLUSTER: u8 = 16;
const TRANSFER: u8 = 17;
const DESCRIBE: u8 = 18;
const WEIGHT: u8 = 19;
const IMAGE: u8 = 128;

impl Request<'_> {
    /// Appends the request with its header to `out`. On an error `out` is unchanged.
    pub fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        encode_message(out, self.kind_and_schema(), |body| self.encode_body(body))
    }

    fn kind_and_schema(&self) -> (u8, u8) {
        match self {
            Self::Leader => (LEADER, 0),
            Self::Client { .. } => (CLIENT, 0),
            Self::Open { .. } => (OPEN, 0),
            Self::Prepare { tail, .. } => (PREPARE, u8::from(*tail)),
            Self::Execute { parameters, .. } => (EXECUTE, parameter_schema(parameters)),
            Self::Query { parameters, .. } => (QUERY, parameter_schema(parameters)),
            Self::Finalize { .. } => (FINALIZE, 0),
            Self::ExecuteSql { parameters, .. } => (EXECUTE_SQL, parameter_schema(parameters)),
            Self::QuerySql { parameters, .. } => (QUERY_SQL, parameter_schema(parameters)),
            Self::Interrupt { .. } => (INTERRUPT, 0),
            Self::Connect { .. } => (CONNECT, 0),
            Self::Add { .. } => (ADD, 0),
            Self::Assign { .. } => (ASSIGN, 0),
            Self::Remove { .. } => (REMOVE, 0),
            Self::Dump { .. } => (DUMP, 0),
            Self::Image { .. } => (IMAGE, 0),
            Self::Cluster { .. } => (CLUSTER, 0),
            Self::Transfer { .. } => (TRANSFER, 0),
            Self::Describe => (DESCRIBE, 0),
            Self::Weight { .. } => (WEIGHT, 0),
        }
    }

    /// Encodes at least one word: a node stops reading the connection after an empty body.
    fn encode_body(&self, out: &mut Encoder<'_>) -> Result<(), EncodeError> {
        match self {
            Self::Leader | Self::Describe => out.u64(0),
            Self::Client { id } | Self::Remove { id } | Self::Transfer { id } => out.u64(*id),
            Self::Weight { weight } => out.u64(*weight),
            Self::Cluster { roles } => out.u64(u64::from(*roles)),
            Self::Interrupt { database } => out.u64(u64::from(*database)),
            Self::Dump { name } | Self::Image { name } => out.text(name)?,
            Self::Open { name } => {
                out.text(name)?;
                // Flags and the name of an SQLite VFS, which nodes read and ignore.
                out.u64(0);
                out.text("")?;
            }
            Self::Connect { id, address } | Self::Add { id, address } => {
                out.u64(*id);
                out.text(address)?;
            }
            Self::Assign { id, role } => {
                out.u64(*id);
                out.u64(role.number());
            }
            _ => self.encode_statement(out)?,
        }
        Ok(())
    }

    fn encode_statement(&self, out: &mut Encoder<'_>) -> Result<(), EncodeError> {
        match self {
            Self::Prepare { database, sql, .. } => {
                out.u64(u64::from(*database));
                out.text(sql)
            }
            Self::Execute { database, statement, parameters }
            | Self::Query { database, statement, parameters } => {
                out.u32(*database);
                out.u32(*statement);
                encode_parameters(parameters, out)
            }
            Self::ExecuteSql { database, sql, parameters } | Self::QuerySql { database, sql, parameters } => {
                out.u64(u64::from(*database));
                out.text(sql)?;
                encode_parameters(parameters, out)
            }
            Self::Finalize { database, statement } => {
                out.u32(*database);
                out.u32(*statement);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl Request<'static> {
    /// Decodes the body of a request with this header.
    pub fn decode(header: Header, body: Bytes) -> Result<Self, DecodeError> {
        let newest = match header.kind {
            PREPARE | EXECUTE | QUERY | EXECUTE_SQL | QUERY_SQL => 1,
            _ => 0,
        };
        if header.schema > newest {
            let Header { kind, schema, .. } = header;
            return Err(DecodeError::UnknownSchema { kind, schema });
        }
        let mut from = Decoder::new(body);
        let request = Self::decode_body(header, &mut from)?;
        from.finish()?;
        Ok(request)
    }

    fn decode_body(header: Header, from: &mut Decoder) -> Result<Self, DecodeError> {
        Ok(match header.kind {
            LEADER => from.u64().map(|_| Self::Leader)?,
            CLIENT => Self::Client { id: from.u64()? },
            OPEN => {
                let name = text(from)?;
                from.u64()?;
                from.text()?;
                Self::Open { name }
            }
            INTERRUPT => Self::Interrupt { database: narrow(from)? },
            CONNECT => Self::Connect { id: from.u64()?, address: text(from)? },
            ADD => Self::Add { id: from.u64()?, address: text(from)? },
            ASSIGN => Self::Assign { id: from.u64()?, role: role(from)? },
            REMOVE => Self::Remove { id: from.u64()? },
            DUMP => Self::Dump { name: text(from)? },
            IMAGE => Self::Image { name: text(from)? },
            CLUSTER => Self::Cluster { roles: from.u64()? != 0 },
            TRANSFER => Self::Transfer { id: from.u64()? },
            DESCRIBE => from.u64().map(|_| Self::Describe)?,
            WEIGHT => Self::Weight { weight: from.u64()? },
            _ => Self::decode_statement(header, from)?,
        })
    }

    fn decode_statement(
        Header { kind, schema, .. }: Header,
        from: &mut Decoder,
    ) -> Result<Self, DecodeError> {
        Ok(match kind {
            PREPARE => Self::Prepare { database: narrow(from)?, sql: text(from)?, tail: schema == 1 },
            EXECUTE => Self::Execute {
                database: from.u32()?,
                statement: from.u32()?,
                parameters: Cow::Owned(decode_parameters(schema, from)?),
            },
            QUERY => Self::Query {
                database: from.u32()?,
                statement: from.u32()?,
                parameters: Cow::Owned(decode_parameters(schema, from)?),
            },
            FINALIZE => Self::Finalize { database: from.u32()?, statement: from.u32()? },
            EXECUTE_SQL => Self::ExecuteSql {
                database: narrow(from)?,
                sql: text(from)?,
                parameters: Cow::Owned(decode_parameters(schema, from)?),
            },
            QUERY_SQL => Self::QuerySql {
                database: narrow(from)?,
                sql: text(from)?,
                parameters: Cow::Owned(decode_parameters(schema, from)?),
            },
            other => return Err(DecodeError::UnknownMessage(other)),
        })
    }
}

fn text(from: &mut Decoder) -> Result<Cow<'static, str>, DecodeError> {
    from.text().map(Cow::Owned)
}

/// Decodes a 32-bit number that is sent as 64 bits.
fn narrow(from: &mut Decoder) -> Result<u32, DecodeError> {
    let number = from.u64()?;
    u32::try_from(number).map_err(|_| DecodeError::OutOfRange(number))
}

/// Decodes a role. Old clients send none: before Dqlite had roles, this request always made a voter.
fn role(from: &mut Decoder) -> Result<Role, DecodeError> {
    if from.is_empty() {
        return Ok(Role::Voter);
    }
    from.u64().and_then(Role::from_number)
}
