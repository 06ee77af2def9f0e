//! The APIs on the client port: etcd's gRPC services, the JSON gateway and the HTTP pages.
//!
//! One request takes this way: `mux.rs` looks at its content type. A gRPC call goes to the service in
//! `grpc/`, which checks it, converts it and asks the pipeline (`Store` of the crate `actors`). Everything
//! else goes through `access.rs`, which protects against web pages, to `gateway.rs` (JSON, converted to a
//! gRPC call) or `pages.rs` (metrics and health checks). All of them share the state in `context.rs`.
//! `authentication.rs` finds out who sends a request.

mod access;
mod authentication;
mod context;
mod gateway;
mod grpc;
mod json;
mod mux;
mod pages;
mod tokens;

pub(crate) use authentication::{Authenticator, warn_of_lockouts};
pub(crate) use context::{Context, MemberInfo, RequestLimits};
pub(crate) use mux::Handlers;
