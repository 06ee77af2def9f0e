//! etcd's flags that Taffrail does not implement. Most are accepted with a warning, so that a command line or
//! manifest written for etcd also starts Taffrail. As in etcd, their values must be valid.
//!
//! A flag is safe to ignore if the server without it keeps its promises, and only its speed or its log
//! differ. A flag that restricts access, or that decides which cluster the member belongs to, is rejected.

use clap::builder::{PossibleValuesParser, ValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use super::values::{go_bool, go_duration};

/// The values of an ignored flag.
#[derive(Clone, Copy)]
enum Value {
    /// True without a value. Go never reads the value from the next argument.
    Bool,
    /// A number of zero or more.
    Count,
    Number,
    Duration,
    Text,
    /// The first value is the default, which is always in force.
    OneOf(&'static [&'static str]),
}

use Value::{Bool, Count, Duration, Number, OneOf, Text};

/// Flags that have no effect. Most of them tune parts that do not exist here, such as bbolt and Raft's write-ahead log.
/// These could concern safety, but do not:
///
/// - `client-cert-file`: etcd's JSON gateway connects with it to its own server. The gateway here needs no connection.
/// - `initial-corrupt-check`: kubeadm sets it. Every row has a checksum, which each member verifies when it
///   starts. etcd's members can also diverge because each executes the requests; here they copy the pages of the leader.
/// - `enable-lease-checkpoint*`: the log has the deadlines of leases, so a new leader never shortens one.
/// - `memory-mlock`: it avoids page faults in bbolt's file.
/// - `pre-vote`: Dqlite always asks for votes before it begins a new term.
/// - `wal-dir`: the log is in the data directory. It is complete there, and as durable.
const IGNORED: &[(&str, Value)] = &[
    ("backend-batch-interval", Duration),
    ("backend-batch-limit", Number),
    ("backend-bbolt-freelist-type", Text),
    ("bootstrap-defrag-threshold-megabytes", Count),
    ("client-cert-file", Text),
    ("client-key-file", Text),
    ("compaction-batch-limit", Number),
    ("compaction-sleep-interval", Duration),
    // etcd's sample of a configuration file has `proxy`, which has no effect there either.
    ("discovery-fallback", OneOf(&["exit", "proxy"])),
    ("discovery-keepalive-time", Duration),
    ("discovery-keepalive-timeout", Duration),
    ("discovery-proxy", Text),
    ("distributed-tracing-address", Text),
    ("distributed-tracing-instance-id", Text),
    ("distributed-tracing-sampling-rate", Number),
    ("distributed-tracing-service-name", Text),
    ("downgrade-check-time", Duration),
    ("enable-distributed-tracing", Bool),
    ("enable-lease-checkpoint", Bool),
    ("enable-lease-checkpoint-persist", Bool),
    ("enable-pprof", Bool),
    ("enable-v2", Bool),
    ("initial-corrupt-check", Bool),
    ("initial-election-tick-advance", Bool),
    ("log-rotation-config-json", Text),
    ("logger", OneOf(&["zap"])),
    ("max-snapshots", Count),
    ("max-wals", Count),
    ("memory-mlock", Bool),
    ("pre-vote", Bool),
    ("raft-read-timeout", Duration),
    ("raft-write-timeout", Duration),
    ("snapshot-catchup-entries", Count),
    ("snapshot-count", Count),
    ("socket-reuse-address", Bool),
    ("stop-grpc-service-on-defrag", Bool),
    ("txn-mode-write-with-shared-buffer", Bool),
    ("v2-deprecation", OneOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"])),
    ("wal-dir", Text),
    ("warning-apply-duration", Duration),
];

/// What etcd logs about some of these flags.
const REMARKS: &[(&str, &str)] = &[
    (
        "bootstrap-defrag-threshold-megabytes",
        "Skipping defragmentation: the database returns free space while the server runs",
    ),
    ("max-snapshots", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.",
    ),
];

/// Flags that must not be ignored if they have a value other than `false`, and the reason.
const REJECTED: &[(&str, Value, &str)] = &[
    ("discovery", Text, "etcd has removed it; use --discovery-token and --discovery-endpoints"),
    ("enable-log-rotation", Bool, "log files would grow without limit; use logrotate with copytruncate"),
];

/// Adds the flags to a command. They do not appear in its help.
pub(super) fn add_to(command: Command) -> Command {
    let flags = IGNORED.iter().copied().chain(REJECTED.iter().map(|(name, value, _)| (*name, *value)));
    command.args(flags.map(|(name, value)| {
        let flag = Arg::new(name).long(name).hide(true).value_name("VALUE");
        let parser: ValueParser = match value {
            Bool => {
                let flag = flag.num_args(0..=1).require_equals(true).default_missing_value("true");
                return flag.value_parser(go_bool).action(ArgAction::Set);
            }
            Count => value_parser!(u64).into(),
            Number => value_parser!(i64).into(),
            Duration => ValueParser::new(go_duration),
            Text => value_parser!(String),
            OneOf(values) => PossibleValuesParser::new(values).into(),
        };
        // Values may begin with a hyphen, such as a negative number.
        flag.num_args(1).allow_hyphen_values(true).value_parser(parser)
    }))
}

/// Returns the flags that were set although they have no effect.
pub(super) fn ignored(matches: &ArgMatches) -> Vec<String> {
    let flags = IGNORED.iter().filter(|(name, _)| is_set(matches, name));
    flags.map(|(name, _)| format!("--{name}")).collect()
}

/// Returns the remarks about flags that were set.
pub(super) fn remarks(matches: &ArgMatches) -> impl Iterator<Item = String> {
    let remarks = REMARKS.iter().filter(|(name, _)| is_set(matches, name));
    let gates = matches.try_get_many::<String>("feature_gates").ok().flatten().into_iter().flatten();
    let checks = gates.filter_map(|gate| match gate.trim().split_once('=')? {
        (name @ "InitialCorruptCheck", value) if go_bool(value) == Ok(true) => Some(format!(
            "the feature gate {name} has no effect: each member verifies the checksums of its rows"
        )),
        _ => None,
    });
    remarks.map(|(_, remark)| (*remark).to_owned()).chain(checks)
}

/// The value that is in force whatever value the flag has.
pub(super) fn enforced_value(flag: &str) -> Option<&'static str> {
    IGNORED.iter().find_map(|(name, value)| match value {
        OneOf(values) if *name == flag => values.first().copied(),
        _ => None,
    })
}

/// Returns why the server must not start, if a flag was set that would make it less safe when ignored.
pub(super) fn rejection(matches: &ArgMatches) -> Option<String> {
    let is_requested = |(name, value, _): &&(&str, Value, &str)| match value {
        Bool => matches.get_one(name) == Some(&true),
        _ => matches.get_one::<String>(name).is_some_and(|value| !value.is_empty()),
    };
    let (name, _, reason) = REJECTED.iter().find(is_requested)?;
    Some(format!("--{name} is not supported: {reason}"))
}

/// Whether a flag was set, and does not just have its default value. Values from the environment and from a
/// file count, because `sources.rs` turns them into arguments.
fn is_set(matches: &ArgMatches, name: &str) -> bool {
    matches.value_source(name) == Some(ValueSource::CommandLine)
}
