//! Tests of the server binary through its flags, APIs and exit status.

mod auth;
mod basic;
mod command_line;
mod connections;
mod durability;
mod gateway;
mod http_endpoints;
mod imports;
mod lifecycle;
mod limits;
mod support;
mod tls;
mod watches;
