//! The flags of k8s-dqlite (`cmd/root.go` in release 1.8), as flags of this server.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{ArgAction, Args};

use super::values::go_bool;

/// The data directory in the storage directory.
const DATA_DIR: &str = "taffrail";

/// The flags of `taffrail k8s-dqlite`.
#[derive(Clone, Debug, Args)]
pub(crate) struct K8sDqliteFlags {
    /// Print the version instead of starting a server
    #[arg(value_name = "version", value_parser = ["version"], hide_possible_values = true)]
    subcommand: Option<String>,
    /// The same
    #[arg(long = "version", hide = true)]
    prints_version: bool,
    /// Storage directory of k8s-dqlite. The data of this server are in its subdirectory `taffrail`
    #[arg(long, value_name = "DIR", default_value = "/var/tmp/k8s-dqlite")]
    storage_dir: PathBuf,
    /// Address to listen on: tcp://IP:PORT or unix://PATH
    #[arg(long, value_name = "ADDRESS", default_value = "tcp://127.0.0.1:12379")]
    listen: String,
    /// Interval of progress notifications to idle watchers that requested them
    #[arg(long, value_name = "DURATION", default_value = "5s")]
    watch_progress_notify_interval: String,
    /// Log level: trace, debug, info, warn, error, fatal or panic
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: String,
    /// Set the log level to trace
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    debug: bool,
    /// Serve metrics on --metrics-listen
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    metrics: bool,
    /// Address for metrics
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9042")]
    metrics_listen: String,
    /// Flags that have no effect: they tune the database, or concern profiles and traces. Those for TLS only protect the traffic
    /// between members, and there are no others. Releases before 1.3 had those for admission control
    #[arg(
        long = "datastore-max-idle-connections",
        aliases = [
            "admission-control-policy", "admission-control-policy-limit-max-concurrent-transactions",
            "datastore-connection-max-idle-time", "datastore-connection-max-lifetime", "datastore-max-open-connections",
            "low-available-storage-action", "min-tls-version", "otel-dir", "otel-listen", "otel-span-min-duration-filter",
            "otel-span-name-filter", "profiling-dir", "profiling-listen", "tls-client-session-cache-size",
            "watch-query-timeout", "watch-storage-available-size-interval", "watch-storage-available-size-min-bytes",
        ],
        hide = true,
        allow_hyphen_values = true
    )]
    values: Option<String>,
    /// The same without a value
    #[arg(
        long = "enable-tls",
        aliases = ["admission-control-only-for-write-queries", "disk-mode", "otel", "profiling"],
        num_args = 0..=1,
        require_equals = true,
        hide = true
    )]
    switch: Option<String>,
}

impl K8sDqliteFlags {
    /// A warning if a flag has no effect.
    pub(super) fn warning(&self) -> Option<String> {
        let text =
            "flags of k8s-dqlite for its database, its other members, profiles and traces have no effect";
        (self.values.is_some() || self.switch.is_some()).then(|| text.to_owned())
    }

    /// The command line of this server with the same meaning.
    pub(super) fn server_arguments(&self) -> Vec<OsString> {
        if self.subcommand.is_some() || self.prints_version {
            return vec!["taffrail".into(), "--version".into()];
        }
        let path = |flag: &str, path: PathBuf| {
            let mut argument = OsString::from(flag);
            argument.push(path);
            argument
        };
        let level = match &*self.log_level {
            _ if self.debug => "trace",
            "warning" => "warn",
            level => level,
        };
        let mut arguments = vec![
            "taffrail".into(),
            path("--data-dir=", self.storage_dir.join(DATA_DIR)),
            path("--k8s-dqlite-storage=", self.storage_dir.clone()),
            format!("--listen-client-urls={}", self.listen.replacen("tcp://", "http://", 1)).into(),
            format!("--watch-progress-notify-interval={}", self.watch_progress_notify_interval).into(),
            format!("--log-level={level}").into(),
            // k8s-dqlite has no quota, and its operators know no alarms.
            "--quota-backend-bytes=-1".into(),
        ];
        if self.metrics {
            arguments.push(format!("--listen-metrics-urls=http://{}", self.metrics_listen).into());
        }
        arguments
    }
}
