//! Taffrail, an etcd v3 server for Kubernetes.
//!
//! The modules, in the order in which a request passes them:
//!
//! 1. `transport/` accepts the connection, does the TLS handshake, and polls the requests of HTTP/1.1 or
//!    HTTP/2.
//! 2. `api/` routes each request to a gRPC service, the JSON gateway or a page, and checks its metadata and
//!    size.
//! 3. `etcd_messages.rs` converts etcd's message to a command (a write) or a query (a read).
//! 4. The crate `actors` decides the command, stores its effects, applies them and returns the reply. On a
//!    follower it sends the command to the leader instead, through `cluster/peers/`.
//!
//! `config/` and `commands.rs` handle the command line, `server.rs` starts and stops the parts in order, and
//! `observability/` contains the log and the metrics.

mod api;
mod client;
mod client_tls;
#[cfg(feature = "dqlite")]
mod cluster;
mod commands;
mod config;
mod endpoint;
mod etcd_messages;
#[cfg(feature = "dqlite")]
mod k8s_dqlite;
mod member_commands;
mod observability;
mod process;
mod raft_requests;
mod request_body;
mod response_memory;
mod restored_snapshot;
mod self_signed;
mod server;
mod service_records;
mod streaming;
mod tcp_proxy;
mod transport;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::{Context, Result};

use config::{Action, Config, ConfigError};
use process::Signals;
use rustix::fs::Mode;
use server::Server;

/// The exit code for an invalid configuration. It differs from the code of a failed start, as in etcd
/// (`etcdmain/config.go`), so that a service manager can leave the server stopped
/// (`RestartPreventExitStatus=2` of systemd).
const INVALID_CONFIG: u8 = 2;

/// Runs the program with these arguments, the first of which is its name, and these environment variables. Returns when
/// the command has ended, or a signal has stopped the server.
///
/// `main.rs` and the fuzz targets call it.
pub fn run(
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> ExitCode {
    process::disable_huge_pages();
    process::raise_file_limit();
    let result = match config::load(arguments, environment) {
        Ok(Action::PrintVersion) => {
            print!("{}", version::describe());
            Ok(())
        }
        Ok(Action::Run(command)) => commands::run(*command),
        Ok(Action::Serve(config)) => serve(*config),
        Err(ConfigError::Help(text)) => {
            print!("{text}");
            Ok(())
        }
        Err(ConfigError::Invalid(message)) => {
            eprintln!("taffrail: {message} (see taffrail --help)");
            return ExitCode::from(INVALID_CONFIG);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("taffrail: {}", with_causes(&error));
            ExitCode::FAILURE
        }
    }
}

/// Opens the log and runs the server until a signal stops it.
fn serve(config: Config) -> Result<()> {
    // Dropping the guard writes the queued messages, so it lives until the server has stopped.
    let _log = observability::logging::start(&config.log)?;
    let is_logged_to_file = config.log.has_file();
    run_server(config).inspect_err(|error| {
        // `run` writes the error to the standard error output, where the log usually is, too.
        if is_logged_to_file {
            tracing::error!("{}", with_causes(error));
        }
    })
}

fn run_server(mut config: Config) -> Result<()> {
    tracing::info!(
        version = version::TAFFRAIL,
        etcd = version::ETCD_VERSION,
        name = config.name,
        flags = %config.configured,
        "starting Taffrail"
    );
    // These come from reading the configuration, which had to happen before the log could be opened.
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    if let Some(storage) = &config.k8s_dqlite_storage {
        // Only its own user can use the socket of k8s-dqlite.
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
        #[cfg(feature = "dqlite")]
        k8s_dqlite::import_storage(storage, &config.data_dir)?;
        #[cfg(not(feature = "dqlite"))]
        anyhow::bail!("{}: {}", storage.display(), commands::WITHOUT_DQLITE);
    }
    actors::serve_on(config.worker_threads, |threads| async {
        // Registered before the data are loaded: that can take long, and a member that joins a cluster waits
        // until another one responds. A signal then ends the process without a shutdown, because there is
        // nothing to hand over or to drain yet.
        let mut signals = Signals::register()?;
        let server = tokio::select! {
            server = Server::open(&mut config, threads) => server?,
            signal = signals.next() => {
                tracing::info!(signal, "stopped before the data were loaded");
                return Ok(());
            }
        };
        // Both tasks run on the threads of the server and end with it.
        let disk_space = process::monitor_disk_space(config.data_dir.clone());
        tokio::select! {
            result = server.run(config, signals) => result,
            never = process::purge_allocator() => match never {},
            never = disk_space => match never {},
        }
    })
    .context("cannot start the threads that serve connections")?
}

/// The text of an error with its causes. Many errors contain the text of their cause, which is not repeated.
fn with_causes(error: &anyhow::Error) -> String {
    let texts = error.chain().map(ToString::to_string);
    let joined =
        texts.reduce(|text, cause| if text.ends_with(&cause) { text } else { format!("{text}: {cause}") });
    joined.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_each_cause_once() {
        let error = journal::verify(std::path::Path::new("/nowhere")).expect_err("there is no such file");
        let text = with_causes(&anyhow::Error::from(error).context("cannot check it"));
        assert_eq!(text, "cannot check it: cannot open /nowhere: No such file or directory (os error 2)");
    }
}
