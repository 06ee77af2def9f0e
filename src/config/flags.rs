//! The command line: etcd's flags with their names, values and groups, then Taffrail's own.
//!
//! The doc comments of the fields are the text of `--help`; other remarks are ordinary comments. Three rules
//! of Go's package `flag`, with which etcd parses its command line, need options of the parser:
//!
//! - A boolean may stand alone, but its value needs an equals sign (`num_args = 0..=1, require_equals`).
//! - A repeated flag replaces the one before (`args_override_self`). `sources.rs` relies on this as well: it
//!   puts `TAFFRAIL_*` variables after `ETCD_*` variables.
//! - One dash is enough, which `sources.rs` translates.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use actors::PipelineConfig;
use clap::{Arg, ArgAction, Args, CommandFactory, Parser, Subcommand, ValueEnum, value_parser};

use super::ignored_flags;
use super::k8s_dqlite::K8sDqliteFlags;
use super::values::{ListenUrl, go_bool, go_duration};

/// Follows the list of flags in `--help`.
const AFTER_HELP: &str = "\
Each flag can also be set as an environment variable, for example ETCD_DATA_DIR or TAFFRAIL_DATA_DIR for \
--data-dir. TAFFRAIL_ variables override ETCD_ variables. As in etcd, a variable whose flag is set too is an error.

Taffrail also accepts etcd's other flags, and warns that they have no effect. It rejects those that are unsafe to \
ignore.
";

/// Returns the command line with all flags, including etcd's flags that have no effect here.
pub(super) fn command() -> clap::Command {
    ignored_flags::add_to(CommandLine::command())
}

/// The parsed command line.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "taffrail",
    about = "An etcd v3 server for Kubernetes that stores its data in SQLite or Dqlite",
    after_help = AFTER_HELP,
    disable_version_flag = true,
    args_override_self = true,
    args_conflicts_with_subcommands = true,
    next_line_help = true,
    max_term_width = 110
)]
pub(crate) struct CommandLine {
    /// Show the version
    #[arg(long, short = 'V')]
    pub(crate) version: bool,
    /// Path to a YAML file with flag names as keys; replaces all other flags and variables
    #[arg(long, value_name = "FILE")]
    pub(crate) config_file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) member: MemberFlags,
    #[command(flatten)]
    pub(crate) clustering: ClusteringFlags,
    #[command(flatten)]
    pub(crate) discovery: DiscoveryFlags,
    #[command(flatten)]
    pub(crate) security: SecurityFlags,
    #[command(flatten)]
    pub(crate) monitoring: MonitoringFlags,
    #[command(flatten)]
    pub(crate) logging: LoggingFlags,
    #[command(flatten)]
    pub(crate) features: FeatureFlags,
    #[command(flatten)]
    pub(crate) taffrail: TaffrailFlags,
    #[command(subcommand)]
    pub(crate) command: Option<Subcommands>,
}

/// etcd's group "Member".
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Member")]
pub(crate) struct MemberFlags {
    /// Human-readable name of this member
    #[arg(long, default_value = "default")]
    pub(crate) name: String,
    /// Path to the data directory
    // etcd's default is `<name>.etcd`. Another name avoids that a server is started on etcd's data by
    // mistake.
    #[arg(long, value_name = "DIR", default_value = "taffrail.data")]
    pub(crate) data_dir: PathBuf,
    /// Accepted; the interval follows from --election-timeout
    // Dqlite derives it from the same network latency as the election timeout.
    #[arg(long, value_name = "MS", default_value_t = 100, hide = true, value_parser = value_parser!(u64).range(1..))]
    pub(crate) heartbeat_interval: u64,
    /// Time in milliseconds without a leader before an election starts
    #[arg(long, value_name = "MS", default_value_t = 600, value_parser = value_parser!(u64).range(1..=50_000))]
    pub(crate) election_timeout: u64,
    /// URLs to listen on for peer traffic; also unix://PATH. A single server opens the default when a client adds a member
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://localhost:2380")]
    pub(crate) listen_peer_urls: Vec<ListenUrl>,
    /// URLs to listen on for client traffic; also unix://PATH
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    pub(crate) listen_client_urls: Vec<ListenUrl>,
    /// URLs to listen on for HTTP only; --listen-client-urls then serves only gRPC
    // etcd has this flag because Go's HTTP/2 server can starve watch streams while it sends large reads.
    // Manifests that set it work here too.
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) listen_client_http_urls: Vec<ListenUrl>,
    /// Maximum size of the data in use, in bytes; above it, writes that need space fail (0 means 2 GiB, negative means no limit)
    #[arg(long, value_name = "BYTES", default_value_t = 0, allow_negative_numbers = true)]
    pub(crate) quota_backend_bytes: i64,
    /// Maximum number of operations in a transaction
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = value_parser!(u32).range(1..))]
    pub(crate) max_txn_ops: u32,
    /// Maximum size of a write request in bytes
    // 1.5 MiB, as in etcd. It also limits the size of Kubernetes objects.
    #[arg(long, value_name = "BYTES", default_value_t = 1_572_864, value_parser = value_parser!(u32).range(1..))]
    pub(crate) max_request_bytes: u32,
    /// Maximum number of concurrent streams per client connection
    // No limit, as in etcd: every watch stream of kube-apiserver counts.
    #[arg(long, value_name = "N", default_value_t = u32::MAX, value_parser = value_parser!(u32).range(1..))]
    pub(crate) max_concurrent_streams: u32,
    /// Minimum interval between client pings; faster clients are disconnected
    // kube-apiserver pings after 30 seconds of silence, so this leaves a margin.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = go_duration)]
    pub(crate) grpc_keepalive_min_time: Duration,
    /// Interval of server pings that check the connection (0 to disable)
    #[arg(long, value_name = "DURATION", default_value = "2h", value_parser = go_duration)]
    pub(crate) grpc_keepalive_interval: Duration,
    /// Time to wait for the response to a ping (0 to disable pings)
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = go_duration)]
    pub(crate) grpc_keepalive_timeout: Duration,
    /// Set the socket option SO_REUSEPORT on listeners
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) socket_reuse_port: bool,
    /// Serve etcd's JSON API (gRPC gateway) under /v3
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "true",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) enable_grpc_gateway: bool,
}

/// etcd's group "Clustering".
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Clustering")]
pub(crate) struct ClusteringFlags {
    /// Peer URL to advertise to the rest of the cluster
    #[arg(long, value_name = "URLS", value_delimiter = ',', default_value = "http://localhost:2380")]
    pub(crate) initial_advertise_peer_urls: Vec<String>,
    /// Members of a new cluster as name=URL, separated by commas. All members need the same list
    // An empty list means a cluster of this member alone.
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',')]
    pub(crate) initial_cluster: Vec<String>,
    /// 'new' to bootstrap a cluster, 'existing' to join one (first start only)
    // After the first start, the data directory determines the cluster and the flag has no effect.
    #[arg(long, hide_possible_values = true, value_name = "STATE", default_value = "new")]
    pub(crate) initial_cluster_state: ClusterState,
    /// Token that makes the ID of a new cluster unique
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    pub(crate) initial_cluster_token: String,
    /// Continue as the only member of the cluster, after the loss of a majority; applies at the first start with it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) force_new_cluster: bool,
    /// Client URLs to advertise to clients [default: --listen-client-urls]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) advertise_client_urls: Vec<String>,
    /// History to keep when compacting automatically (0 to disable)
    // Text, because its unit depends on the mode: see `auto_compaction` in `config/mod.rs`.
    #[arg(long, value_name = "RETENTION", default_value = "0")]
    pub(crate) auto_compaction_retention: String,
    /// 'periodic' if the retention is a duration such as 30m (hours without a unit), 'revision' if it is a
    /// number of revisions
    #[arg(long, hide_possible_values = true, value_name = "MODE", default_value = "periodic")]
    pub(crate) auto_compaction_mode: AutoCompactionMode,
    /// Reject changes of the members that could cost the cluster its majority
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "true",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) strict_reconfig_check: bool,
}

/// The flags with which the members of a new cluster find each other. In etcd they belong to the group "Clustering".
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Clustering")]
pub(crate) struct DiscoveryFlags {
    /// Token of a new cluster whose members find each other in another etcd. Its key
    /// /_etcd/registry/TOKEN/_config/size has their number
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    pub(crate) discovery_token: String,
    /// Endpoints of that other etcd, separated by commas
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',')]
    pub(crate) discovery_endpoints: Vec<String>,
    /// Time to connect to an endpoint
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = go_duration)]
    pub(crate) discovery_dial_timeout: Duration,
    /// Time for a request to an endpoint
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = go_duration)]
    pub(crate) discovery_request_timeout: Duration,
    /// Connect without TLS to endpoints without a scheme
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "true",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) discovery_insecure_transport: bool,
    /// Do not verify the certificates of endpoints, for tests
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) discovery_insecure_skip_tls_verify: bool,
    /// Path to the TLS certificate for endpoints (PEM)
    #[arg(long, value_name = "FILE", requires = "discovery_key")]
    pub(crate) discovery_cert: Option<PathBuf>,
    /// Path to the private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "discovery_cert")]
    pub(crate) discovery_key: Option<PathBuf>,
    /// Path to the CA certificates of endpoints (PEM) [default: those of the system]
    #[arg(long, value_name = "FILE")]
    pub(crate) discovery_cacert: Option<PathBuf>,
    /// User at the endpoints, as NAME or NAME:PASSWORD
    #[arg(long, value_name = "USER", default_value = "", hide_default_value = true)]
    pub(crate) discovery_user: String,
    /// Password of that user
    #[arg(long, value_name = "PASSWORD", default_value = "", hide_default_value = true)]
    pub(crate) discovery_password: String,
    /// DNS domain with SRV records of all members of a new cluster
    #[arg(long, value_name = "DOMAIN", default_value = "", hide_default_value = true)]
    pub(crate) discovery_srv: String,
    /// Suffix of the service in these records: _etcd-server-SUFFIX._tcp.DOMAIN
    #[arg(long, value_name = "SUFFIX", default_value = "", hide_default_value = true)]
    pub(crate) discovery_srv_name: String,
}

/// The values of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ClusterState {
    // Bootstrap a cluster with the members of `--initial-cluster`.
    New,
    // Join the other members of `--initial-cluster`.
    Existing,
}

/// The values of `--auto-compaction-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum AutoCompactionMode {
    // Keep the history of a duration.
    Periodic,
    // Keep a number of revisions.
    Revision,
}

/// etcd's group "Security".
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Security")]
pub(crate) struct SecurityFlags {
    /// Path to the server's TLS certificate and chain (PEM); reloaded when changed
    #[arg(long, value_name = "FILE")]
    pub(crate) cert_file: Option<PathBuf>,
    /// Path to the private key of the server's certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Require client certificates, whose common names are names of users
    // `--trusted-ca-file` alone makes certificates mandatory too, but then they name no users, as in etcd.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) client_cert_auth: bool,
    /// Path to the client certificate revocation list (DER or PEM); reloaded when changed
    #[arg(long, value_name = "FILE")]
    pub(crate) client_crl_file: Option<PathBuf>,
    /// Host names of which a client certificate must have one, separated by commas
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) client_cert_allowed_hostname: Vec<String>,
    /// Path to the CA certificates for client certificates (PEM); makes these mandatory
    #[arg(long, value_name = "FILE")]
    pub(crate) trusted_ca_file: Option<PathBuf>,
    /// Tokens of users: `simple`, or `jwt` with options such as `jwt,sign-method=RS256,priv-key=FILE,ttl=10m`; ES512 is not supported
    #[arg(long, value_name = "TYPE", default_value = "simple")]
    pub(crate) auth_token: String,
    /// Seconds from the last use of a simple token until it expires
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub(crate) auth_token_ttl: u32,
    /// Cost of the hashes of passwords; each step doubles the time to check one
    #[arg(long, value_name = "COST", default_value_t = 10, value_parser = value_parser!(u32).range(4..=31))]
    pub(crate) bcrypt_cost: u32,
    /// Create a certificate for clients in the data directory; clients cannot verify it
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) auto_tls: bool,
    /// Path to this member's TLS certificate for peers (PEM); reloaded when changed
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_cert_file: Option<PathBuf>,
    /// Path to the private key of the peer certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_key_file: Option<PathBuf>,
    /// Accepted; peers with certificates always authenticate each other
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false", hide = true,
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) peer_client_cert_auth: bool,
    /// Path to the CA certificates for peer certificates (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_trusted_ca_file: Option<PathBuf>,
    /// Path to another certificate for connections to peers (PEM); then set it on all members
    // Without it, members reject certificates that are only valid for clients.
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_client_cert_file: Option<PathBuf>,
    /// Path to the private key of that certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_client_key_file: Option<PathBuf>,
    /// Path to the peer certificate revocation list (DER or PEM); reloaded when changed
    #[arg(long, value_name = "FILE")]
    pub(crate) peer_crl_file: Option<PathBuf>,
    /// Common names of which a peer certificate must have one, separated by commas
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) peer_cert_allowed_cn: Vec<String>,
    /// Host names of which a peer certificate must have one, separated by commas
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) peer_cert_allowed_hostname: Vec<String>,
    /// Accept peers whose certificate does not name the address they connect from
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) peer_skip_client_san_verification: bool,
    /// Validity of the certificates that the server creates, in years
    #[arg(long, value_name = "YEARS", default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    pub(crate) self_signed_cert_validity: u32,
    /// Create a certificate for peers in the data directory. It encrypts the traffic, but every machine that
    /// reaches the peer port can act as a member
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) peer_auto_tls: bool,
    /// Supported TLS cipher suites by IANA name, separated by commas [default: all secure suites]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) cipher_suites: Vec<String>,
    /// Allowed origins for CORS, separated by commas (* to allow all)
    #[arg(long, value_name = "ORIGINS", value_delimiter = ',', default_value = "*")]
    pub(crate) cors: Vec<String>,
    /// Allowed Host headers without TLS, separated by commas (* to allow all)
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "*")]
    pub(crate) host_whitelist: Vec<String>,
    /// Minimum TLS version for clients and peers: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    pub(crate) tls_min_version: String,
    /// Maximum TLS version for clients and peers: TLS1.2 or TLS1.3 [default: TLS1.3]
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    pub(crate) tls_max_version: String,
}

impl SecurityFlags {
    /// How long certificates are valid that the server creates.
    pub(crate) fn created_validity(&self) -> Duration {
        Duration::from_secs(u64::from(self.self_signed_cert_validity) * 365 * 24 * 3600)
    }
}

/// etcd's group "Profiling and Monitoring".
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Profiling and Monitoring")]
pub(crate) struct MonitoringFlags {
    /// Detail of metrics; 'extensive' adds latency histograms of gRPC methods
    #[arg(long, hide_possible_values = true, value_name = "LEVEL", default_value = "basic")]
    pub(crate) metrics: MetricsLevel,
    /// URLs to listen on for /metrics and health checks; need no client certificate
    // Everything on these URLs is readable without a certificate, so they serve neither keys nor changes.
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) listen_metrics_urls: Vec<ListenUrl>,
}

/// The values of `--metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MetricsLevel {
    // Counters of gRPC methods.
    Basic,
    // Also a latency histogram of each method.
    Extensive,
}

/// etcd's group "Logging".
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Logging")]
pub(crate) struct LoggingFlags {
    /// Where to write the log: stderr, stdout or paths of files, separated by commas
    // As in etcd, `default` is the standard error output.
    #[arg(
        long,
        value_name = "OUTPUTS",
        value_delimiter = ',',
        default_value = "default",
        hide_default_value = true
    )]
    pub(crate) log_outputs: Vec<String>,
    /// Log level: debug, info, warn, error, panic or fatal
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub(crate) log_level: String,
    /// Log format: json or console [default: console on a terminal, otherwise json]
    // A person reads a terminal; elsewhere programs expect the JSON lines of etcd.
    #[arg(long, value_name = "FORMAT", default_value = "", hide_default_value = true)]
    pub(crate) log_format: String,
}

/// etcd's group "Features".
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Features")]
pub(crate) struct FeatureFlags {
    /// Interval of progress notifications to idle watchers that requested them
    // kube-apiserver requests these notifications to keep the revision of its caches current.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = go_duration)]
    pub(crate) watch_progress_notify_interval: Duration,
    /// Maximum number of learners in the cluster
    // The leader copies all data to each new member, so etcd limits how many are added at once.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) max_learners: usize,
    /// Duration of a unary request above which the server logs it
    #[arg(long, value_name = "DURATION", default_value = "300ms", value_parser = go_duration)]
    pub(crate) warning_unary_request_duration: Duration,
    /// Interval at which the leader compares the hashes of the members; 0 for never
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = go_duration)]
    pub(crate) corrupt_check_time: Duration,
    /// Interval at which it compares them if there was a compaction; needs the feature gate CompactHashCheck
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = go_duration)]
    pub(crate) compact_hash_check_time: Duration,
    /// The feature gate CompactHashCheck, as etcd 3.5 names it
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) compact_hash_check_enabled: bool,
    /// etcd's feature gates as NAME=BOOL, separated by commas; only CompactHashCheck and SetMemberLocalAddr have an effect
    // The others tune parts that do not exist here, or request checks that always happen.
    #[arg(long, value_name = "GATES", value_delimiter = ',')]
    pub(crate) feature_gates: Vec<String>,
    /// Do not wait for the disk: fast for tests, but a power loss destroys data
    // controller-runtime's envtest sets it if `--help` has a line that begins with it.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set,
          help_heading = "Unsafe feature")]
    pub(crate) unsafe_no_fsync: bool,
}

/// Flags that etcd does not have.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Taffrail (not in etcd)")]
pub(crate) struct TaffrailFlags {
    /// Database: 'sqlite' or 'dqlite' [default: dqlite in a cluster, otherwise sqlite]
    #[arg(long, hide_possible_values = true, value_name = "BACKEND")]
    pub(crate) backend: Option<BackendKind>,
    /// Peer addresses of members to join, separated by commas (replaces --initial-cluster)
    // For clusters that grow by automation: a new member needs only one known address, and no list with its
    // own name.
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    pub(crate) join: Vec<String>,
    /// Number of voting members, odd; the leader then replaces failed voters [default: all but learners, as in etcd]
    // Every commit waits for a majority of the voters, so more than five make writes slower and hardly any
    // safer.
    #[arg(long, value_name = "N")]
    pub(crate) voters: Option<u32>,
    /// Number of spare members that replicate the data and replace failed voters; needs --voters
    // A standby already has the data when a voter fails, so the cluster does not wait for a copy.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "voters")]
    pub(crate) standbys: u32,
    /// Number of the failure domain (such as a rack); with --voters, voters are spread across them
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) failure_domain: u64,
    /// Maximum number of writes in flight; others are rejected
    // These defaults belong to the pipeline, whose tests use them too.
    #[arg(long, value_name = "N", default_value_t = PipelineConfig::default().max_in_flight)]
    pub(crate) max_in_flight: u64,
    /// Maximum total size of the writes in flight in bytes
    #[arg(long, value_name = "BYTES", default_value_t = PipelineConfig::default().max_in_flight_bytes)]
    pub(crate) max_in_flight_bytes: u64,
    /// Memory in bytes for current values; others are read from disk
    #[arg(long, value_name = "BYTES", default_value_t = PipelineConfig::default().value_cache_bytes)]
    pub(crate) value_cache_bytes: usize,
    /// Threads that serve connections; long requests get a second pool of this size [default: half of the
    /// cores, at most 4]
    #[arg(long, value_name = "N")]
    pub(crate) worker_threads: Option<usize>,
    /// Time for pending requests to finish when the server stops
    // Shorter than the 30 seconds that the kubelet grants a pod by default.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = go_duration)]
    pub(crate) drain_timeout: Duration,
    /// Log the duration of every request
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) request_spans: bool,
    /// Import the data in this directory of k8s-dqlite at the first start
    // `taffrail k8s-dqlite` sets it.
    #[arg(long, hide = true)]
    pub(crate) k8s_dqlite_storage: Option<PathBuf>,
    /// Support one schema version of the log more than this release, to test upgrades
    // Hidden, because a log that was migrated by it has no release that supports it.
    #[arg(long, hide = true)]
    pub(crate) rehearse_next_release: bool,
}

/// The values of `--backend`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BackendKind {
    // For a single server.
    Sqlite,
    // SQLite replicated by Raft, for a cluster.
    Dqlite,
}

/// All subcommands.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Subcommands {
    #[command(flatten)]
    Run(Command),
    /// Start a server in the place of k8s-dqlite, with its flags
    ///
    /// The first start imports the data of k8s-dqlite, which stay as they are. A program with the name k8s-dqlite does the same
    /// without the subcommand.
    #[command(name = "k8s-dqlite")]
    K8sDqlite(K8sDqliteFlags),
}

/// The subcommands that end without starting a server.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Command {
    /// Check the data of a server or a snapshot for errors
    ///
    /// The server may be running. Each error names the file and the place.
    Verify {
        /// Path to a data directory or a snapshot
        #[arg(value_name = "DIR|FILE")]
        path: PathBuf,
    },
    /// Print keys from the data of a server or a snapshot, without a server
    ///
    /// The output is that of `etcdctl get`. The server may be stopped, running, or a member of a cluster without a leader.
    Get(GetFlags),
    /// Create a data directory from a snapshot
    ///
    /// For a cluster, restore only the member whose name sorts first. Start the others with empty data directories:
    /// they copy the data from it.
    Restore(RestoreFlags),
    /// Create a data directory from the data of etcd, k3s, kine or k8s-dqlite
    ///
    /// Stop the old server first. With --from-endpoint, stop its API servers instead. The old data are only read, so the old
    /// server can be started again. Keys keep their values, revisions and leases, so clients can continue.
    Import(ImportFlags),
    /// Forward connections to the members of a cluster, like etcd's gateway
    ///
    /// Programs on this machine then need only one address. The gateway does not read what it forwards: TLS and users are a
    /// matter of client and member.
    #[command(arg(Arg::new("start").required(true).value_parser(["start"]).hide_possible_values(true)))]
    Gateway(GatewayFlags),
    /// Print the members of a running cluster, its leader, revision, size and alarms
    ///
    /// The command fails after its output if there is no leader or an alarm is active.
    Status(EndpointFlags),
    /// Add a member to a running server or cluster, and print the configuration to start it with
    Join {
        /// Name of the new member
        #[arg(value_name = "NAME")]
        name: String,
        /// URL at which the other members reach it, such as https://10.0.0.4:2380
        #[arg(value_name = "PEER_URL")]
        peer_url: String,
        #[command(flatten)]
        server: EndpointFlags,
    },
    /// Remove a member from a running cluster
    ///
    /// The member exits, and needs an empty data directory to join again.
    Leave {
        /// Name, ID or peer URL of the member, as `taffrail status` prints them
        #[arg(value_name = "MEMBER")]
        member: String,
        #[command(flatten)]
        server: EndpointFlags,
    },
    /// Let a damaged member fetch all data from the others
    ///
    /// Stop the member first. At its next start, it replaces itself by a new member with the same address, which copies
    /// everything from the leader. The old log stays in the subdirectory `replaced` until you delete it.
    Rejoin {
        /// Path to the data directory of the member
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Make a surviving member the only one of its cluster, after the loss of a majority
    ///
    /// Stop all members first. If several have survived, run the command on each, and start only the one whose last
    /// entry has the highest term, and then the highest index. The others can join it with empty data directories.
    Recover {
        /// Path to the data directory of the member
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
}

/// The flags of `taffrail get`, with the names of `etcdctl get`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GetFlags {
    /// Path to a data directory or a snapshot
    #[arg(value_name = "DIR|FILE")]
    pub(crate) path: PathBuf,
    /// The key
    #[arg(value_name = "KEY")]
    pub(crate) key: OsString,
    /// Print all keys that begin with KEY, which may be empty
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Print only the keys
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the values
    #[arg(long, conflicts_with = "keys_only")]
    pub(crate) print_value_only: bool,
}

/// The flags of `taffrail restore`, with the names of `etcdutl snapshot restore`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreFlags {
    /// Path to a snapshot that `etcdctl snapshot save` wrote, also of etcd, or to the data directory of a stopped server
    #[arg(value_name = "SNAPSHOT")]
    pub(crate) snapshot: PathBuf,
    #[command(flatten)]
    pub(crate) target: TargetFlags,
}

/// The flags of `taffrail gateway start`, which are those of etcd.
#[derive(Clone, Debug, Args)]
pub(crate) struct GatewayFlags {
    /// Address to listen on
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,
    /// Addresses of the members for clients, separated by commas
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,
    /// DNS domain with SRV records for the clients of the members, instead of --endpoints
    #[arg(long, value_name = "DOMAIN", default_value = "", hide_default_value = true)]
    pub(crate) discovery_srv: String,
    /// Suffix of the service in these records: _etcd-client-SUFFIX._tcp.DOMAIN
    #[arg(long, value_name = "SUFFIX", default_value = "", hide_default_value = true)]
    pub(crate) discovery_srv_name: String,
    /// Accept members without TLS from the DNS, and do not check the certificates of the others
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", value_parser = go_bool, action = ArgAction::Set)]
    pub(crate) insecure_discovery: bool,
    /// Time until the gateway tries an address again that did not respond
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = go_duration)]
    pub(crate) retry_delay: Duration,
    /// Path to the CA certificates (PEM) that members in the DNS must have a certificate of, for the domain
    // etcd has the flag, but only connects.
    #[arg(long, value_name = "FILE")]
    pub(crate) trusted_ca_file: Option<PathBuf>,
}

/// The flags of `taffrail import`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ImportFlags {
    /// Path to a data directory of etcd, k3s, kine, MicroK8s or Canonical Kubernetes, or to a snapshot of etcd. Of a
    /// cluster with several members, give all directories: the one with the newest log is taken
    #[arg(value_name = "SOURCE", required_unless_present = "from_endpoint", conflicts_with = "ClientFlags")]
    pub(crate) sources: Vec<PathBuf>,
    /// URL of a running server instead of its files: etcd, or kine with PostgreSQL or MySQL, such as https://10.0.0.1:2379 or
    /// unix://PATH. Servers without snapshots, such as kine, send no history
    #[arg(long, value_name = "URL", conflicts_with = "sources")]
    pub(crate) from_endpoint: Option<String>,
    #[command(flatten)]
    pub(crate) client: ClientFlags,
    /// Check everything that an import would do, but create no data directory
    // The log is created in the directory for temporary files instead.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Take only the newest version of each key; clients must then read everything again
    #[arg(long)]
    pub(crate) without_history: bool,
    /// Leave out the users and roles of an etcd with authentication: every client can then read and write all keys
    #[arg(long)]
    pub(crate) without_auth: bool,
    /// Take what can be read of damaged data, without history. The newest revision grows by 1000000000 at least, so that
    /// clients read everything again
    #[arg(long, conflicts_with = "from_endpoint")]
    pub(crate) salvage: bool,
    #[command(flatten)]
    pub(crate) target: TargetFlags,
}

/// The running member that `taffrail status`, `join` and `leave` send their requests to.
#[derive(Clone, Debug, Args)]
pub(crate) struct EndpointFlags {
    /// Client URL of a running member, such as https://10.0.0.1:2379 or unix://PATH
    #[arg(long, alias = "endpoints", value_name = "URL", default_value = "127.0.0.1:2379")]
    pub(crate) endpoint: String,
    #[command(flatten)]
    pub(crate) client: ClientFlags,
}

/// The credentials for a running server, with the names of etcdctl's flags.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ClientFlags {
    /// Path to the CA certificates of the running server (PEM) [default: those of the system]
    #[arg(long, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// Path to a client certificate for it (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Path to the private key of the client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// User of a server with authentication, with the role root. Without a password, the command asks for it
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    pub(crate) user: Option<String>,
    /// Password of the user, which may then have a colon in its name
    #[arg(long, value_name = "PASSWORD", requires = "user")]
    pub(crate) password: Option<String>,
}

/// The data directory that `taffrail restore` and `taffrail import` create.
#[derive(Clone, Debug, Args)]
pub(crate) struct TargetFlags {
    /// Path to the data directory to create
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// How much to increase the latest revision, so that clients never see an older one than before
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) bump_revision: u64,
    /// Mark the latest revision as compacted, so that clients read everything again (required with --bump-revision)
    #[arg(long)]
    pub(crate) mark_compacted: bool,
    /// Restore the state at this revision [default: the latest]
    #[arg(long, value_name = "REVISION")]
    pub(crate) revision: Option<i64>,
    /// Database: 'sqlite' or 'dqlite' [default: dqlite if --initial-cluster has several members, otherwise
    /// sqlite]
    #[arg(long, hide_possible_values = true, value_name = "BACKEND")]
    pub(crate) backend: Option<BackendKind>,
    /// Human-readable name of the member
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) name: String,
    /// Members of the new cluster as name=URL, separated by commas
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',')]
    pub(crate) initial_cluster: Vec<String>,
    /// Token that makes the ID of the new cluster unique
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    pub(crate) initial_cluster_token: String,
    /// Peer URL of the member [default: its URL in --initial-cluster]
    #[arg(long, value_name = "URL")]
    pub(crate) initial_advertise_peer_urls: Option<String>,
}
