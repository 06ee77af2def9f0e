//! Configuration of the server: flags, environment variables and a YAML file, with etcd's names and rules.
//!
//! - `flags.rs` declares the command line, whose names, defaults and groups are etcd's.
//! - `sources.rs` merges command line, environment and configuration file, and parses the result.
//! - `ignored_flags.rs` lists etcd's other flags, and decides which of them are safe to ignore.
//! - `k8s_dqlite.rs` translates the flags of k8s-dqlite.
//! - `values.rs` parses durations, booleans and URLs as Go does.
//! - `data_directory.rs` recognizes a used data directory, which decides what the server is.
//! - `peer_urls.rs` remembers peer URLs that a client has changed.
//! - `new_identity.rs` derives the IDs of a new server from its flags, as etcd does.
//! - `cluster.rs` chooses the backend, and checks what concerns other members. `discovery.rs` does so for members that do not
//!   know the others yet.
//!
//! This file turns the flags into a [`Config`], in which defaults are resolved and combinations are checked.
//! An invalid value fails the start, and not the first request that depends on it.

mod cluster;
mod data_directory;
#[cfg_attr(not(feature = "dqlite"), expect(dead_code, reason = "only members of a cluster find each other"))]
mod discovery;
mod flags;
mod ignored_flags;
mod k8s_dqlite;
mod new_identity;
mod peer_urls;
mod sources;
mod values;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use actors::AutoCompaction;
use certificates::AllowedNames;
use journal::Identity;

pub(crate) use cluster::{Backend, ClusterConfig, FirstMember, first_member};
#[cfg(feature = "dqlite")]
pub(crate) use cluster::{InitialMember, PeerTls, peer_address};
pub(crate) use data_directory::{DataDirectory, SINGLE_LOG};
#[cfg(feature = "dqlite")]
pub(crate) use data_directory::{MOVED_LOG, MOVING_LOG};
#[cfg(feature = "dqlite")]
pub(crate) use discovery::UndiscoveredMember;
#[cfg(feature = "dqlite")]
pub(crate) use flags::DiscoveryFlags;
pub(crate) use flags::{
    ClientFlags, Command, EndpointFlags, GatewayFlags, GetFlags, ImportFlags, RestoreFlags, TargetFlags,
};
#[cfg(feature = "dqlite")]
pub(crate) use new_identity::new_cluster_id;
pub(crate) use peer_urls::{PEER_URLS, PeerUrls, is_loopback};
pub(crate) use sources::ConfigError;
pub(crate) use values::{ListenAddress, ListenUrl};

use flags::{AutoCompactionMode, CommandLine, LoggingFlags, MetricsLevel, SecurityFlags, Subcommands};
use new_identity::new_identity;

/// etcd's default for `--quota-backend-bytes`. A value of zero stands for it (`storage/quota.go`).
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// How long tokens of `--auth-token jwt` are valid without the option `ttl`; the same as in etcd.
const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);
/// etcd's default for `--warning-unary-request-duration`, for which zero stands, too.
const DEFAULT_WARNING_DURATION: Duration = Duration::from_millis(300);
/// etcd's minimum for `--watch-progress-notify-interval`. Shorter intervals are raised to it
/// (`v3rpc/watch.go`).
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// More threads than this did not serve connections faster. Decisions and commits happen on one thread each,
/// and limit the writes before the connections do.
const MAX_DEFAULT_WORKER_THREADS: usize = 4;

/// The program that `taffrail k8s-dqlite` replaces.
const K8S_DQLITE: &str = "k8s-dqlite";

/// What the command line asks the program to do.
pub(crate) enum Action {
    /// Print the version.
    PrintVersion,
    /// Run a subcommand.
    Run(Box<Command>),
    /// Start the server.
    Serve(Box<Config>),
}

/// The configuration of the server.
pub(crate) struct Config {
    /// The name of this member (`--name`). It identifies the member's entry in `--initial-cluster`.
    pub(crate) name: String,
    /// The directory of the log and of all other files (`--data-dir`). Only one process can use it.
    pub(crate) data_dir: PathBuf,
    /// The directory of k8s-dqlite whose data are imported at the first start.
    pub(crate) k8s_dqlite_storage: Option<PathBuf>,
    /// The database of the log, with the configuration of the cluster if there is one.
    pub(crate) backend: Backend,
    /// The IDs of a new server on SQLite.
    pub(crate) new_identity: Identity,
    /// Whether writes wait until the disk has them. Without that, a power loss destroys data.
    pub(crate) sync: bool,
    /// The addresses for clients. Those for other members are part of `backend`.
    pub(crate) listen: ListenConfig,
    /// The client URLs in the member list. Clients that synchronize their endpoints (`clientv3.Client.Sync`)
    /// connect to them, so they must be reachable from outside. By default they are the URLs to listen on.
    pub(crate) advertise_client_urls: Vec<String>,
    /// The peer URLs of a server that is alone.
    pub(crate) peer_urls: PeerUrls,
    /// None if no URL to listen on has a scheme with TLS.
    pub(crate) tls: Option<TlsConfig>,
    /// Checks against malicious web pages.
    pub(crate) access: Access,
    /// Limits that keep one client from exhausting the server.
    pub(crate) limits: Limits,
    /// The detection of broken connections.
    pub(crate) keepalive: Keepalive,
    /// When the server compacts without a request. Off by default, as in etcd: kube-apiserver compacts every
    /// five minutes by itself.
    pub(crate) auto_compaction: AutoCompaction,
    /// The interval of progress notifications to idle watchers that requested them. The revision in them lets
    /// a client resume after a disconnection without a revision that has been compacted meanwhile.
    pub(crate) watch_progress_interval: Duration,
    /// Unary requests that take longer are logged.
    pub(crate) warning_request_duration: Duration,
    /// The log of the process, not that of the data.
    pub(crate) log: LogConfig,
    /// Whether `/metrics` has a latency histogram for each gRPC method (`grpc_server_handling_seconds`).
    pub(crate) extensive_metrics: bool,
    /// Whether to serve the JSON gateway under `/v3`.
    pub(crate) gateway: bool,
    /// Users and their tokens.
    pub(crate) auth: AuthConfig,
    /// The number of threads that serve connections, at least one. With exactly one, the pipeline shares it.
    pub(crate) worker_threads: usize,
    /// The memory for current values. Others are read from the log, whose pages the kernel may have cached.
    pub(crate) value_cache_bytes: usize,
    /// The time for pending requests to finish after a signal. Then their connections are closed.
    pub(crate) drain_timeout: Duration,
    /// Warnings about the configuration, to log once the log is open.
    pub(crate) warnings: Vec<String>,
    /// The flags that were set, as a JSON object, for the log.
    pub(crate) configured: String,
}

/// The URLs to listen on for client traffic. Each listener serves one kind of traffic, see
/// `transport/mod.rs`.
pub(crate) struct ListenConfig {
    /// gRPC, and HTTP if `http` is empty.
    pub(crate) client: Vec<ListenUrl>,
    /// HTTP only.
    pub(crate) http: Vec<ListenUrl>,
    /// Metrics and health checks only. They need no client certificate, because Prometheus and the kubelet
    /// have none.
    pub(crate) metrics: Vec<ListenUrl>,
    /// Whether to set `SO_REUSEPORT`. Several processes can then listen on the same port.
    pub(crate) reuse_port: bool,
}

/// TLS for client traffic.
#[derive(Clone, Debug)]
pub(crate) struct TlsConfig {
    /// PEM file with the server's certificate and its chain.
    pub(crate) certificate: PathBuf,
    /// PEM file with its private key.
    pub(crate) key: PathBuf,
    /// The validity of the certificate if the server creates it (`--auto-tls`).
    pub(crate) self_signed: Option<Duration>,
    /// PEM file with the CA certificates that verify client certificates. `None`: clients need no
    /// certificate. As in etcd, the file alone makes certificates mandatory, without `--client-cert-auth`.
    pub(crate) client_ca: Option<PathBuf>,
    /// DER or PEM file with revocation lists for client certificates.
    pub(crate) client_crl: Option<PathBuf>,
    /// The host names of which a client certificate must have one.
    pub(crate) allowed_client_names: AllowedNames,
    /// The supported protocol versions, newest first.
    pub(crate) versions: Vec<&'static rustls::SupportedProtocolVersion>,
    /// The supported cipher suites by IANA name. Empty: all secure suites. They apply to TLS 1.2. The suites
    /// of TLS 1.3 cannot be chosen, as in Go.
    pub(crate) cipher_suites: Vec<String>,
}

/// How users authenticate.
pub(crate) struct AuthConfig {
    /// The format of tokens.
    pub(crate) tokens: TokenFormat,
    /// How long tokens are valid.
    pub(crate) token_ttl: Duration,
    /// The cost of bcrypt for new passwords.
    pub(crate) bcrypt_cost: u32,
    /// Whether the common name of a client certificate is the name of a user. As in etcd, only with `--client-cert-auth`.
    pub(crate) uses_common_names: bool,
}

/// The values of `--auth-token`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TokenFormat {
    /// No tokens: only certificates authenticate users.
    None,
    /// Tokens that only the members of the cluster can make and verify.
    Simple,
    /// Tokens that others can make or verify with a key.
    Jwt(JwtConfig),
}

/// The options of `--auth-token jwt`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct JwtConfig {
    /// The algorithm, such as `RS256`.
    pub(crate) method: String,
    /// PEM file that verifies tokens.
    pub(crate) public_key: Option<PathBuf>,
    /// PEM file that signs tokens, or for `HS256` and its siblings the secret.
    pub(crate) private_key: Option<PathBuf>,
}

/// Restrictions for HTTP requests, mostly of browsers.
///
/// By default, clients need no authentication. A page that a browser opens inside the network could otherwise use the JSON
/// gateway with the rights of that browser.
#[derive(Clone)]
pub(crate) struct Access {
    /// Origins that may send cross-origin requests (CORS).
    pub(crate) origins: Vec<String>,
    /// Acceptable `Host` headers of requests without TLS. This prevents DNS rebinding (CVE-2018-5702): the
    /// browser believes that it talks to the attacker's domain, which has resolved to the address of this
    /// server.
    pub(crate) hosts: Vec<String>,
}

/// Limits for client requests.
pub(crate) struct Limits {
    /// Maximum size of the data in use, bytes. `None`: no limit. Reaching it raises the alarm NOSPACE, and writes
    /// that add data fail until the alarm is cleared.
    pub(crate) quota_bytes: Option<u64>,
    /// Maximum size of a write request, bytes. The error is "etcdserver: request is too large".
    pub(crate) max_request_bytes: usize,
    /// Maximum number of comparisons, and of operations in each branch, of a transaction.
    pub(crate) max_txn_ops: usize,
    /// Maximum number of HTTP/2 streams on each client connection. Every watch stream and pending request is
    /// one.
    pub(crate) max_concurrent_streams: u32,
    /// Maximum number of writes of all clients that have no reply yet. Others fail at once with "etcdserver:
    /// too many requests", because a queue that only grows would make every request time out.
    pub(crate) max_in_flight: u64,
    /// Maximum total size of these writes, bytes.
    pub(crate) max_in_flight_bytes: u64,
}

/// HTTP/2 keepalive, as etcd's `--grpc-keepalive-*` flags define it. Without it, neither side would notice
/// that a firewall or a crashed machine dropped an idle connection.
#[derive(Clone, Copy)]
pub(crate) struct Keepalive {
    /// Minimum interval between pings of a client. A client that violates it is disconnected, see
    /// `transport/stream.rs`.
    pub(crate) min_time: Duration,
    /// Interval between pings of the server. `None`: the server sends no pings.
    pub(crate) interval: Option<Duration>,
    /// Time to wait for the response to a ping.
    pub(crate) timeout: Duration,
}

/// The log of the process.
pub(crate) struct LogConfig {
    /// A level, or directives of `tracing_subscriber::EnvFilter`. A directive sets the level of one module,
    /// as in `info,taffrail::transport=debug`.
    pub(crate) filter: String,
    /// Whether to write JSON. `None`: if the log is not written to a terminal.
    pub(crate) json: Option<bool>,
    /// `default`, `stderr`, `stdout` or paths of files.
    pub(crate) outputs: Vec<String>,
    /// Whether to log the duration of every request. Off by default: a span costs more than a small read.
    pub(crate) request_spans: bool,
}

impl LogConfig {
    /// Whether an output is not the standard error output.
    pub(crate) fn has_file(&self) -> bool {
        !self.outputs.iter().all(|output| matches!(&**output, "default" | "stderr" | "systemd/journal"))
    }
}

/// Reads the configuration from the arguments and the environment of the process.
///
/// # Errors
/// [`ConfigError::Help`] if the user asked for help, and [`ConfigError::Invalid`] with a message of one line.
pub(crate) fn load(
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Action, ConfigError> {
    let mut arguments: Vec<_> = arguments.collect();
    let environment: Vec<_> = environment.collect();
    if arguments.first().is_some_and(|program| Path::new(program).file_name() == Some(K8S_DQLITE.as_ref())) {
        arguments.insert(1, K8S_DQLITE.into());
    }
    let mut parsed = sources::parse(arguments.into_iter(), environment.iter().cloned())?;
    if let Some(Subcommands::K8sDqlite(given)) = parsed.flags.command {
        parsed = sources::parse(given.server_arguments().into_iter(), environment.into_iter())?;
        parsed.warnings.extend(given.warning());
    }
    match parsed.flags {
        CommandLine { version: true, .. } => Ok(Action::PrintVersion),
        CommandLine { command: Some(Subcommands::Run(command)), .. } => Ok(Action::Run(Box::new(command))),
        flags => {
            let config = Config::new(flags, parsed.warnings)?;
            Ok(Action::Serve(Box::new(Config { configured: parsed.configured, ..config })))
        }
    }
}

impl Config {
    /// Resolves defaults that depend on other flags, and checks combinations.
    fn new(flags: CommandLine, mut warnings: Vec<String>) -> Result<Self, ConfigError> {
        let backend = cluster::backend(&flags, &mut warnings)?;
        let CommandLine { member, clustering, security, monitoring, logging, features, taffrail, .. } = flags;
        let listen = ListenConfig {
            client: member.listen_client_urls,
            http: member.listen_client_http_urls,
            metrics: monitoring.listen_metrics_urls,
            reuse_port: member.socket_reuse_port,
        };
        let advertise_client_urls = match clustering.advertise_client_urls {
            urls if urls.is_empty() => listen.client.iter().map(ToString::to_string).collect(),
            urls => urls,
        };
        if features.unsafe_no_fsync {
            warnings.push(
                "--unsafe-no-fsync: writes do not wait for the disk, so a power loss or a crash of the machine destroys data"
                    .to_owned(),
            );
        }
        // grpc-go would take a zero interval for its default. etcd passes the parameters on only if both are
        // positive, so either zero disables the pings.
        let pings = !member.grpc_keepalive_interval.is_zero() && !member.grpc_keepalive_timeout.is_zero();
        let auth = auth(&security)?;
        let access = Access { origins: security.cors.clone(), hosts: security.host_whitelist.clone() };
        let tls = tls(security, &member.data_dir, &listen, &mut warnings)?;
        let peer_urls = PeerUrls::load(&member.data_dir, clustering.initial_advertise_peer_urls.clone());
        let peer_urls = peer_urls
            .map_err(|error| ConfigError::invalid(format!("cannot read the file {PEER_URLS}: {error}")))?;
        Ok(Self {
            name: member.name,
            data_dir: member.data_dir,
            k8s_dqlite_storage: taffrail.k8s_dqlite_storage,
            backend,
            new_identity: new_identity(
                &clustering.initial_advertise_peer_urls,
                &clustering.initial_cluster_token,
            ),
            sync: !features.unsafe_no_fsync,
            advertise_client_urls,
            peer_urls,
            access,
            auth,
            tls,
            listen,
            limits: Limits {
                quota_bytes: match member.quota_backend_bytes {
                    0 => Some(DEFAULT_QUOTA_BYTES),
                    quota => u64::try_from(quota).ok(),
                },
                max_request_bytes: member.max_request_bytes as usize,
                max_txn_ops: member.max_txn_ops as usize,
                max_concurrent_streams: member.max_concurrent_streams,
                max_in_flight: taffrail.max_in_flight,
                max_in_flight_bytes: taffrail.max_in_flight_bytes,
            },
            keepalive: Keepalive {
                min_time: member.grpc_keepalive_min_time,
                interval: pings.then_some(member.grpc_keepalive_interval),
                timeout: member.grpc_keepalive_timeout,
            },
            auto_compaction: auto_compaction(
                clustering.auto_compaction_mode,
                &clustering.auto_compaction_retention,
            )?,
            watch_progress_interval: features.watch_progress_notify_interval.max(MIN_PROGRESS_INTERVAL),
            warning_request_duration: match features.warning_unary_request_duration {
                Duration::ZERO => DEFAULT_WARNING_DURATION,
                duration => duration,
            },
            log: log(logging, taffrail.request_spans)?,
            extensive_metrics: monitoring.metrics == MetricsLevel::Extensive,
            gateway: member.enable_grpc_gateway,
            worker_threads: taffrail.worker_threads.unwrap_or_else(default_worker_threads).max(1),
            value_cache_bytes: taffrail.value_cache_bytes,
            drain_timeout: taffrail.drain_timeout,
            warnings,
            configured: String::new(),
        })
    }
}

/// Uses half of the cores and leaves the others to the pipeline, the disk and the clients. One busy thread is faster
/// than two that wake each other: it finds more requests at once, and writes their responses with one system call.
///
/// On two cores, one thread instead of two reduced the CPU time of a put by 30 % (see `loadtest/RESULTS.md`).
fn default_worker_threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, MAX_DEFAULT_WORKER_THREADS)
}

/// Parses `--auth-token`, whose options follow the format.
fn auth(flags: &SecurityFlags) -> Result<AuthConfig, ConfigError> {
    let invalid = |reason: String| ConfigError::invalid(format!("--auth-token: {reason}"));
    let mut token_ttl = Duration::from_secs(flags.auth_token_ttl.into());
    let (format, options) = flags.auth_token.split_once(',').unwrap_or((&flags.auth_token, ""));
    let tokens = match format {
        "" => TokenFormat::None,
        "simple" => TokenFormat::Simple,
        "jwt" => {
            let mut jwt = JwtConfig::default();
            token_ttl = DEFAULT_JWT_TTL;
            for option in options.split(',').filter(|option| !option.is_empty()) {
                let (name, value) = option.split_once('=').unwrap_or((option, ""));
                match name {
                    _ if value.is_empty() => return Err(invalid(format!("{name} has no value"))),
                    "sign-method" => value.clone_into(&mut jwt.method),
                    "pub-key" => jwt.public_key = Some(value.into()),
                    "priv-key" => jwt.private_key = Some(value.into()),
                    "ttl" => token_ttl = values::go_duration(value).map_err(invalid)?,
                    _ => return Err(invalid(format!("unknown option {name}"))),
                }
            }
            TokenFormat::Jwt(jwt)
        }
        other => return Err(invalid(format!("expected simple or jwt, not {other:?}"))),
    };
    let (bcrypt_cost, uses_common_names) = (flags.bcrypt_cost, flags.client_cert_auth);
    Ok(AuthConfig { tokens, token_ttl, bcrypt_cost, uses_common_names })
}

/// Parses `--auto-compaction-retention`, whose unit depends on the mode.
///
/// etcd accepts a duration in the mode `revision` as well, and takes its nanoseconds for a number of
/// revisions: with `1h` it would never compact. That is an error here.
fn auto_compaction(mode: AutoCompactionMode, retention: &str) -> Result<AutoCompaction, ConfigError> {
    let invalid = |expected: &str| {
        ConfigError::invalid(format!("--auto-compaction-retention {retention:?}: {expected}"))
    };
    match (mode, retention.parse::<u32>()) {
        (_, Ok(0)) => Ok(AutoCompaction::Off),
        (AutoCompactionMode::Revision, Ok(revisions)) => Ok(AutoCompaction::Revision(i64::from(revisions))),
        (AutoCompactionMode::Revision, Err(_)) => Err(invalid("expected a number of revisions")),
        (AutoCompactionMode::Periodic, Ok(hours)) => {
            Ok(AutoCompaction::Periodic(Duration::from_secs(u64::from(hours) * 3600)))
        }
        (AutoCompactionMode::Periodic, Err(_)) => match values::go_duration(retention) {
            Ok(Duration::ZERO) => Ok(AutoCompaction::Off),
            Ok(duration) => Ok(AutoCompaction::Periodic(duration)),
            Err(expected) => Err(invalid(&expected)),
        },
    }
}

/// Translates the levels and formats of zap, the logger of etcd.
fn log(flags: LoggingFlags, request_spans: bool) -> Result<LogConfig, ConfigError> {
    let filter = match flags.log_level.to_ascii_lowercase().as_str() {
        // These levels of zap are above `error`, which is the highest one here.
        "panic" | "fatal" | "dpanic" => "error".to_owned(),
        level @ ("trace" | "debug" | "info" | "warn" | "error") => level.to_owned(),
        _ if flags.log_level.contains(['=', ',']) => flags.log_level,
        // Without this check, the filter would take the text for the name of a module, and hide all others.
        _ => {
            return Err(ConfigError::invalid(format!(
                "--log-level {:?}: expected debug, info, warn, error, panic or fatal",
                flags.log_level
            )));
        }
    };
    let json = match flags.log_format.as_str() {
        "" => None,
        "json" => Some(true),
        "console" | "text" => Some(false),
        other => {
            return Err(ConfigError::invalid(format!("--log-format {other:?}: expected json or console")));
        }
    };
    Ok(LogConfig { filter, json, outputs: flags.log_outputs, request_spans })
}

/// Checks the TLS flags as far as possible without reading the files. Restrictions for clients that could not be
/// enforced are errors, while etcd only logs a warning.
///
/// An operator who sets such a flag relies on the restriction, and would not notice the warning.
fn tls(
    flags: SecurityFlags,
    data_dir: &Path,
    listen: &ListenConfig,
    warnings: &mut Vec<String>,
) -> Result<Option<TlsConfig>, ConfigError> {
    let restrictions = [
        ("--client-cert-auth", flags.client_cert_auth),
        ("--client-cert-allowed-hostname", !flags.client_cert_allowed_hostname.is_empty()),
        ("--client-crl-file", flags.client_crl_file.is_some()),
        ("--trusted-ca-file", flags.trusted_ca_file.is_some()),
    ];
    let has_tls = listen.client.iter().chain(&listen.http).chain(&listen.metrics).any(|url| url.secure);
    if let Some((flag, _)) = restrictions.iter().find(|(_, is_set)| *is_set) {
        if flags.trusted_ca_file.is_none() {
            return Err(ConfigError::invalid(format!("{flag} needs --trusted-ca-file")));
        }
        if !has_tls {
            return Err(ConfigError::invalid(format!("{flag} needs https or unixs URLs to listen on")));
        }
        // URLs of both kinds are a choice, for example http on loopback.
        for url in listen.client.iter().chain(&listen.http).filter(|url| !url.secure) {
            warnings.push(format!("{flag} has no effect on {url}: its clients need no certificate"));
        }
    }
    if !has_tls {
        if flags.cert_file.is_some() || flags.auto_tls {
            let flag = if flags.auto_tls { "--auto-tls" } else { "--cert-file" };
            warnings.push(format!("{flag} has no effect: no URL to listen on is https or unixs"));
        }
        return Ok(None);
    }
    // The metrics URLs count as well: one of them with https needs a certificate even if clients connect
    // without TLS.
    let created_validity = flags.created_validity();
    let missing = || match listen.client.iter().chain(&listen.http).find(|url| url.secure) {
        Some(url) => format!(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"
        ),
        None => {
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".to_owned()
        }
    };
    let (certificate, key, self_signed) = match (flags.cert_file, flags.key_file) {
        (Some(certificate), Some(key)) => (certificate, key, None),
        // Where etcd has them.
        (None, None) if flags.auto_tls => {
            let directory = data_dir.join("fixtures/client");
            (directory.join("cert.pem"), directory.join("key.pem"), Some(created_validity))
        }
        _ => return Err(ConfigError::invalid(missing())),
    };
    Ok(Some(TlsConfig {
        certificate,
        key,
        self_signed,
        client_ca: flags.trusted_ca_file,
        client_crl: flags.client_crl_file,
        allowed_client_names: match flags.client_cert_allowed_hostname {
            names if names.is_empty() => AllowedNames::Any,
            names => AllowedNames::Host(names),
        },
        versions: values::tls_versions(&flags.tls_min_version, &flags.tls_max_version)
            .map_err(ConfigError::invalid)?,
        cipher_suites: flags.cipher_suites,
    }))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn load_with(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Action, ConfigError> {
        let arguments = std::iter::once("taffrail").chain(arguments.iter().copied()).map(OsString::from);
        load(arguments, environment.iter().map(|(name, value)| (name.into(), value.into())))
    }

    fn config(arguments: &[&str], environment: &[(&str, &str)]) -> Config {
        match load_with(arguments, environment) {
            Ok(Action::Serve(config)) => *config,
            Ok(_) => panic!("another action than to serve"),
            Err(error) => panic!("{error}"),
        }
    }

    fn error(arguments: &[&str]) -> String {
        match load_with(arguments, &[]) {
            Err(ConfigError::Invalid(message)) => message,
            _ => panic!("{arguments:?} was accepted"),
        }
    }

    #[test]
    fn the_command_line_is_consistent() {
        flags::command().debug_assert();
    }

    #[test]
    fn listens_on_localhost_without_tls_by_default() {
        let config = config(&[], &[]);
        assert_eq!(config.listen.client[0].to_string(), "http://127.0.0.1:2379");
        assert_eq!(config.advertise_client_urls, ["http://127.0.0.1:2379"]);
        assert_eq!(config.data_dir, PathBuf::from("taffrail.data"));
        assert_eq!(config.limits.quota_bytes, Some(DEFAULT_QUOTA_BYTES));
        assert!(config.tls.is_none() && config.warnings.is_empty());
    }

    #[test]
    fn reads_environment_variables() {
        let environment = [("ETCD_NAME", "etcd"), ("TAFFRAIL_NAME", "ours"), ("ETCD_MAX_TXN_OPS", "7")];
        let config = config(&["--data-dir", "d"], &environment);
        assert_eq!((config.name.as_str(), config.limits.max_txn_ops), ("ours", 7));
    }

    #[test]
    fn rejects_an_environment_variable_whose_flag_is_set() {
        for variable in [("ETCD_NAME", "x"), ("ETCD_NAME", ""), ("TAFFRAIL_NAME", "x")] {
            let Err(ConfigError::Invalid(message)) = load_with(&["--name", "flag"], &[variable]) else {
                panic!("{variable:?} is accepted");
            };
            assert!(message.starts_with("conflicting environment variable is shadowed"), "{message}");
            assert!(message.ends_with(variable.0), "{message}");
        }
    }

    #[test]
    fn a_configuration_file_replaces_flags_and_environment_variables() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "name: from-file\nquota-backend-bytes: -1").unwrap();
        let path = file.path().to_str().unwrap();
        for (flags, variable) in [
            (&["--config-file", path, "--name", "flag"][..], ("ETCD_NAME", "x")),
            (&["--name", "flag"], ("ETCD_CONFIG_FILE", path)),
        ] {
            let config = config(flags, &[variable]);
            assert_eq!((config.name.as_str(), config.limits.quota_bytes), ("from-file", None));
            let expected = "ignored because --config-file is set: --name, environment variables";
            assert_eq!(config.warnings, [expected]);
        }
    }

    #[test]
    fn warns_about_flags_without_effect() {
        let config = config(&["--initial-cluster", "default=http://localhost:2380", "--pre-vote"], &[]);
        assert_eq!(config.warnings, ["flags of etcd that have no effect in Taffrail: --pre-vote"]);
    }

    #[test]
    fn rejects_flags_that_are_unsafe_to_ignore() {
        for flag in ["--discovery=http://example.com", "--enable-log-rotation"] {
            let message = error(&[flag]);
            assert!(message.starts_with(flag.split('=').next().unwrap()), "{message}");
        }
        config(&["--enable-log-rotation=false", "--discovery-fallback=proxy"], &[]);
    }

    #[test]
    fn accepts_discovery_from_every_source() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let text = "discovery-config:\n  token: t\n  client:\n    endpoints: [a:1]\n    dial-timeout: 7000000000\n    \
                    secure: {insecure-transport: false}\n    auth: {username: u}";
        writeln!(file, "{text}").unwrap();
        let path = file.path().to_str().unwrap();
        let variables = [("ETCD_DISCOVERY_TOKEN", "t"), ("ETCD_DISCOVERY_ENDPOINTS", "a:1")];
        for (flags, environment) in [
            (&["--discovery-token=t", "--discovery-endpoints=a:1"][..], &[][..]),
            (&["--discovery-srv", "example.com"], &[]),
            (&[], &variables),
            (&["--config-file", path], &[]),
        ] {
            let config = config(flags, environment);
            let Backend::Undiscovered(member) = config.backend else { panic!("{flags:?}: no discovery") };
            let discovery = member.discovery();
            let is_from_file = flags.contains(&path);
            assert_eq!(discovery.discovery_dial_timeout.as_secs(), if is_from_file { 7 } else { 2 });
            assert_eq!(discovery.discovery_insecure_transport, !is_from_file);
            assert_eq!(discovery.discovery_user, if is_from_file { "u" } else { "" });
            assert!(config.warnings.is_empty(), "{:?}", config.warnings);
        }
        // Generated command lines set flags without a value.
        assert!(matches!(config(&["--discovery-srv="], &[]).backend, Backend::Sqlite(_)));
    }

    #[test]
    fn rejects_incomplete_and_contradicting_discovery() {
        let service = ["--discovery-token=t", "--discovery-endpoints=a:1"];
        assert!(
            error(&service[..1]).contains("both --discovery-token and --discovery-endpoints must be set")
        );
        assert!(
            error(&service[1..]).contains("both --discovery-token and --discovery-endpoints must be set")
        );
        for other in ["--initial-cluster=default=http://localhost:2380", "--discovery-srv=b", "--join=a:1"] {
            let message = error(&[&service[..], &[other]].concat());
            assert!(message.contains("multiple discovery or bootstrap flags are set"), "{message}");
        }
    }

    #[test]
    fn suggests_the_flag_for_a_typo() {
        let message = error(&["--dat-dir", "x"]);
        assert!(message.contains("--dat-dir") && message.contains("did you mean '--data-dir'?"), "{message}");
        assert!(!message.contains('\n'), "{message}");
    }

    #[test]
    fn names_the_flag_with_an_invalid_value_in_one_line() {
        let invalid: &[(&[&str], &str)] = &[
            (&["--listen-client-urls", "nope"], "--listen-client-urls"),
            (&["--listen-client-urls", "https://127.0.0.1:1"], "--cert-file"),
            (&["--auto-compaction-mode", "x"], "--auto-compaction-mode"),
            (
                &["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"],
                "--auto-compaction-retention",
            ),
            (&["--max-txn-ops", "0"], "--max-txn-ops"),
            (&["--metrics", "much"], "--metrics"),
            (&["--log-level", "loud"], "--log-level"),
            (&["--client-cert-auth=perhaps"], "--client-cert-auth"),
            (&["--client-cert-auth"], "--trusted-ca-file"),
            (&["--client-cert-auth", "--trusted-ca-file=ca"], "https"),
            (&["--client-cert-allowed-hostname=a"], "--trusted-ca-file"),
            (&["--trusted-ca-file=ca"], "--trusted-ca-file needs https"),
            (&["--trusted-ca-file=ca", "--client-crl-file=list"], "--client-crl-file needs https"),
            (&["--trusted-ca-file=ca", "--client-cert-allowed-hostname=a"], "allowed-hostname needs https"),
            // Flags without effect.
            (&["--snapshot-count=abc"], "--snapshot-count"),
            (&["--max-wals", "-1"], "--max-wals"),
            (&["--corrupt-check-time=5"], "--corrupt-check-time"),
            (&["--pre-vote=perhaps"], "--pre-vote"),
            (&["--v2-deprecation=not-yet"], "--v2-deprecation"),
            (&["--election-timeout=0"], "--election-timeout"),
        ];
        for (arguments, name) in invalid {
            let message = error(arguments);
            // Go writes one dash.
            assert!(
                message.contains(name.trim_start_matches('-')) && !message.contains('\n'),
                "{arguments:?}: {message}"
            );
        }
    }

    #[test]
    fn parses_retention_like_etcd() {
        use AutoCompactionMode::{Periodic, Revision};
        let hours = |n: u64| AutoCompaction::Periodic(Duration::from_secs(n * 3600));
        let expected = [
            (Periodic, "0", AutoCompaction::Off),
            (Periodic, "1", hours(1)),
            (Periodic, "2h", hours(2)),
            (Revision, "1000", AutoCompaction::Revision(1000)),
        ];
        for (mode, retention, parsed) in expected {
            assert_eq!(auto_compaction(mode, retention).unwrap(), parsed, "{mode:?} {retention}");
        }
    }

    #[test]
    fn accepts_the_tls_flags_of_etcd() {
        let config = config(
            &[
                "--listen-client-urls=https://127.0.0.1:1",
                "--cert-file=c",
                "--key-file=k",
                "--trusted-ca-file=ca",
                "--client-cert-auth",
                "--tls-min-version=TLS1.3",
            ],
            &[],
        );
        let tls = config.tls.unwrap();
        assert_eq!((tls.client_ca, tls.versions.len()), (Some(PathBuf::from("ca")), 1));
    }

    #[test]
    fn warns_about_urls_that_need_no_client_certificate() {
        let urls = "--listen-metrics-urls=https://127.0.0.1:1";
        let config = config(&[urls, "--auto-tls", "--trusted-ca-file=ca"], &[]);
        assert!(config.warnings[0].starts_with("--trusted-ca-file has no effect on http://127.0.0.1:2379"));
    }

    /// As installed, and with the lines for clients on other machines.
    #[test]
    fn accepts_the_configuration_of_the_package() {
        let installed = include_str!("../../deploy/taffrail.yaml");
        let (local, tls) = installed.split_once("# listen-client-urls").expect("lines for other machines");
        let (tls, common) = tls.split_once("\n\n").unwrap();
        let local = local.replace("listen-client-urls:", "#").replace("advertise-client-urls:", "#");
        let shared = format!("{local}listen-client-urls{}\n\n{common}", tls.replace("\n# ", "\n"));
        for (text, address, is_encrypted) in
            [(installed, "http://127.0.0.1:2379", false), (&shared, "https://127.0.0.1:2379", true)]
        {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(text.as_bytes()).unwrap();
            let config = config(&["--config-file", file.path().to_str().unwrap()], &[]);
            assert_eq!(
                (config.listen.client[0].to_string(), config.tls.is_some()),
                (address.into(), is_encrypted)
            );
            assert!(config.warnings.is_empty(), "{:?}", config.warnings);
        }
    }

    #[test]
    fn help_has_the_groups_of_etcd() {
        let Err(ConfigError::Help(text)) = load_with(&["--help"], &[]) else { panic!("no help") };
        for heading in ["Member:", "Clustering:", "Security:", "Logging:", "ETCD_DATA_DIR"] {
            assert!(text.contains(heading), "{heading} is missing in:\n{text}");
        }
        // controller-runtime's envtest looks for such a line.
        assert!(text.lines().any(|line| line.trim_start().starts_with("--unsafe-no-fsync")), "{text}");
    }
}
