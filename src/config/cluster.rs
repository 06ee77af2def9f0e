//! Configuration of a cluster member: the other members, their addresses and TLS between them.
//!
//! A single server ignores most of these flags, as etcd's manifests set them for one member too. The checks
//! here compare the flags with each other. Those that need the data directory or other members follow when
//! the node starts (`cluster/mod.rs`), because they can change between two starts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use certificates::AllowedNames;

use super::data_directory::DataDirectory;
use super::discovery::UndiscoveredMember;
use super::flags::{BackendKind, ClusterState, CommandLine, SecurityFlags, TargetFlags};
use super::new_identity::new_member_id;
use super::sources::ConfigError;
use super::values::{ListenUrl, go_bool, tls_versions};

/// Where the log is stored.
#[derive(Debug)]
pub(crate) enum Backend {
    /// In SQLite, for a single server. Commits wait for no other machine. With the configuration for when a client adds another
    /// member, or the reason why that is not possible.
    Sqlite(Result<Box<ClusterConfig>, String>),
    /// In Dqlite, for a cluster.
    Dqlite(Box<ClusterConfig>),
    /// Unknown until the members of a new cluster have found each other.
    #[cfg_attr(
        not(feature = "dqlite"),
        expect(dead_code, reason = "only members of a cluster find each other")
    )]
    Undiscovered(Box<UndiscoveredMember>),
}

#[cfg(feature = "dqlite")]
impl UndiscoveredMember {
    /// Chooses the backend of a member with this name and URL, in a new cluster of these members (`name=URL`). Later starts
    /// remember them.
    ///
    /// # Errors
    /// As for flags with such an `--initial-cluster`, or if the data directory cannot be written.
    pub(crate) fn found(&self, name: &str, url: &str, members: &[String]) -> Result<Backend, ConfigError> {
        self.remember(name, url, members)
            .map_err(|error| ConfigError::invalid(format!("cannot write the data directory: {error}")))?;
        backend(&self.known(name, url, members), &mut Vec::new())
    }
}

/// The configuration of a cluster member. `cluster/mod.rs` passes most of them on to the Dqlite node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterConfig {
    /// URLs to listen on for peer traffic.
    pub(crate) listen: Vec<ListenUrl>,
    /// The peer address of a new member: `host:port` or `unix://path`. Later, `etcdctl member update` changes it.
    pub(crate) address: String,
    /// The members of a new cluster, including this one. Empty if this member joins with `--join`.
    pub(crate) initial: Vec<InitialMember>,
    /// Whether to join the members in `initial` instead of bootstrapping a cluster with them. Only the first
    /// start depends on it.
    pub(crate) existing: bool,
    /// Whether to make this member the only one of its cluster, if it was not started with this flag before.
    pub(crate) force_new: bool,
    /// Peer addresses of members of the cluster to join, `host:port`. One that responds is enough.
    pub(crate) join: Vec<String>,
    /// Mutual TLS between members. `None` for networks without other users. Without TLS, every client of the
    /// peer port can read and change all data.
    pub(crate) tls: Option<PeerTls>,
    /// The address that connections to other members come from. `None`: the kernel chooses it.
    pub(crate) local_address: Option<IpAddr>,
    /// Minimum time without a leader before an election.
    pub(crate) election_timeout: Duration,
    /// Number of members to which the leader gives a vote. Odd and at least 3. `None`: all that are not learners.
    pub(crate) voters: Option<u32>,
    /// Number of non-voting members that keep a replica and replace failed voters. Beyond voters and
    /// standbys, members are spares that keep no replica of Dqlite's.
    pub(crate) standbys: u32,
    /// Maximum number of learners.
    pub(crate) max_learners: usize,
    /// Whether to reject changes of the members that endanger the majority.
    pub(crate) strict_reconfig_check: bool,
    /// Interval at which the leader compares the hashes of the members.
    pub(crate) corrupt_check: Option<Duration>,
    /// Interval at which it compares them if there was a compaction.
    pub(crate) compact_hash_check: Option<Duration>,
    /// Members that can fail together have the same number. Voters are spread across the domains. Zero if
    /// `--failure-domain` is not set.
    pub(crate) failure_domain: u64,
    /// Whether to support the next schema version of the log too, to test upgrades.
    pub(crate) next_release: bool,
}

/// A member in `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InitialMember {
    /// Its name.
    pub(crate) name: String,
    /// Its peer address.
    pub(crate) address: String,
    /// Its ID in a new cluster. It contains `--initial-cluster-token`, so that members of other clusters differ.
    pub(crate) id: u64,
}

impl InitialMember {
    fn new(name: &str, url: &str, token: &str) -> Result<Self, ConfigError> {
        let id = new_member_id(&[url.trim_end_matches('/').to_owned()], token);
        Ok(Self { name: name.to_owned(), address: peer_address(url)?, id })
    }
}

/// Mutual TLS between members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerTls {
    /// PEM file with this member's certificate and its chain, for accepted and for opened connections.
    pub(crate) certificate: PathBuf,
    /// PEM file with its private key.
    pub(crate) key: PathBuf,
    /// The validity of the certificate if the member creates it (`--peer-auto-tls`). Other members are not verified then.
    pub(crate) self_signed: Option<Duration>,
    /// PEM file with the CA certificates that verify the other members' certificates.
    pub(crate) authority: PathBuf,
    /// Another certificate with its key for opened connections. Then all members may have certificates that are only
    /// valid for clients. Otherwise they are rejected.
    pub(crate) client: Option<(PathBuf, PathBuf)>,
    /// DER or PEM file with revoked certificates.
    pub(crate) revocation_list: Option<PathBuf>,
    /// The names of which a member's certificate must have one.
    pub(crate) allowed_names: AllowedNames,
    /// Whether the certificate of a member must name the address from which it connects.
    pub(crate) verify_address: bool,
    /// The supported protocol versions, as for clients.
    pub(crate) versions: Vec<&'static rustls::SupportedProtocolVersion>,
    /// The supported cipher suites, as for clients.
    pub(crate) cipher_suites: Vec<String>,
}

/// Chooses the backend, and checks the configuration of a cluster member.
///
/// A used data directory decides. In a new one, SQLite is the default for a single server, and Dqlite for everything that
/// belongs to a cluster. As in etcd, `--initial-cluster` has no effect on a used directory. Flags that ask for another
/// backend or another cluster are rejected, because an operator would not expect that they have no effect.
///
/// # Errors
/// If the flags contradict each other or the data directory, or the configuration of a cluster member is invalid.
pub(super) fn backend(flags: &CommandLine, warnings: &mut Vec<String>) -> Result<Backend, ConfigError> {
    let data_dir = flags.member.data_dir.display();
    let several = has_several_members(&flags.clustering.initial_cluster);
    let joins = !flags.taffrail.join.is_empty();
    let reject = |reason: String| Err(ConfigError::invalid(reason));
    let used = DataDirectory::examine(&flags.member.data_dir)?;
    match UndiscoveredMember::new(flags)? {
        Some(member) if used == DataDirectory::New => {
            return Ok(Backend::Undiscovered(Box::new(member)));
        }
        Some(member) => {
            warnings.push("discovery is ignored since cluster already initialized".to_owned());
            if let Some(found) = member.remembered() {
                return backend(&found, warnings);
            }
        }
        None => {}
    }
    match (used, flags.taffrail.backend) {
        (DataDirectory::SingleServer, backend) if joins || backend == Some(BackendKind::Dqlite) => {
            let flag = if joins { "--join" } else { "--backend dqlite" };
            reject(format!(
                "{flag}: data directory {data_dir} has the log of a single server in SQLite; to create a cluster from it, add \
                 members with etcdctl member add"
            ))
        }
        (DataDirectory::SingleServer, _) => {
            if several {
                warnings.push(format!(
                    "--initial-cluster has no effect: data directory {data_dir} has the log of a single server; to create a \
                     cluster from it, add members with etcdctl member add"
                ));
            }
            Ok(single_server(flags))
        }
        (DataDirectory::Member, Some(BackendKind::Sqlite)) => reject(format!(
            "--backend sqlite: data directory {data_dir} belongs to a member of a cluster; to create a single server from it, \
             save a snapshot and use taffrail restore with a new data directory"
        )),
        (DataDirectory::New, Some(BackendKind::Sqlite)) if several || joins => reject(
            "--backend sqlite supports only one member, but --initial-cluster has several or --join is set"
                .to_owned(),
        ),
        (DataDirectory::Restored, backend) if several || joins || backend == Some(BackendKind::Dqlite) => {
            reject(format!(
                "data directory {data_dir} has a snapshot that etcdutl restored, which only a single server can start with. For a \
             cluster, import it for the first member by name, and start the others with empty data directories: taffrail \
             import {data_dir} --data-dir NEW --name {} --initial-cluster {}",
                flags.member.name,
                flags.clustering.initial_cluster.join(",")
            ))
        }
        (DataDirectory::New | DataDirectory::Restored, Some(BackendKind::Sqlite)) => Ok(single_server(flags)),
        (DataDirectory::Restored, None) => Ok(single_server(flags)),
        (DataDirectory::New, None) if !several && !joins => Ok(single_server(flags)),
        (used, _) => Ok(Backend::Dqlite(Box::new(cluster_config(flags, used == DataDirectory::Member)?))),
    }
}

/// A server on SQLite. It ignores the flags for other members until it gets some.
fn single_server(flags: &CommandLine) -> Backend {
    if flags.taffrail.backend == Some(BackendKind::Sqlite) {
        return Backend::Sqlite(Err("--backend sqlite supports only one member".to_owned()));
    }
    // It creates the cluster, whatever `--initial-cluster` says.
    let mut flags = flags.clone();
    flags.clustering.initial_cluster.clear();
    let config =
        cluster_config(&flags, true).map(|config| Box::new(ClusterConfig { existing: false, ..config }));
    Backend::Sqlite(config.map_err(|error| error.to_string()))
}

/// The first member of a cluster that is restored from a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FirstMember {
    /// The member.
    pub(crate) own: InitialMember,
    /// The members of the new cluster, including this one.
    pub(crate) initial: Vec<InitialMember>,
}

/// Returns the member whose data directory is restored, or `None` for a single server with SQLite.
///
/// # Errors
/// If the member has no peer URL, is missing in `--initial-cluster`, or is not the one to restore.
pub(crate) fn first_member(flags: &TargetFlags) -> Result<Option<FirstMember>, ConfigError> {
    let dqlite = match flags.backend {
        Some(backend) => backend == BackendKind::Dqlite,
        None => has_several_members(&flags.initial_cluster),
    };
    if !dqlite {
        return Ok(None);
    }
    let token = &flags.initial_cluster_token;
    let listed = initial_members(&flags.initial_cluster, token)?;
    let own = listed.iter().find(|member| member.name == flags.name);
    let own = match (&flags.initial_advertise_peer_urls, own) {
        (Some(url), _) => InitialMember::new(&flags.name, url, token)?,
        (None, Some(own)) => own.clone(),
        (None, None) => {
            return Err(ConfigError::invalid(
                "the member needs a peer URL: set --initial-cluster and --name, or --initial-advertise-peer-urls",
            ));
        }
    };
    let initial = if listed.is_empty() { vec![own.clone()] } else { listed };
    check_own_entry(&initial, &flags.name, &own.address)?;
    // etcd restores every member. Here the first one bootstraps the cluster and the others copy its data.
    match initial.first() {
        Some(first) if first.name != flags.name => Err(ConfigError::invalid(format!(
            "restore only {}, the first member by name, and start {} with an empty data directory",
            first.name, flags.name
        ))),
        _ => Ok(Some(FirstMember { own, initial })),
    }
}

/// Checks the flags of a member. `is_member` tells whether its data directory was used before.
fn cluster_config(flags: &CommandLine, is_member: bool) -> Result<ClusterConfig, ConfigError> {
    let (clustering, own) = (&flags.clustering, &flags.taffrail);
    let token = &clustering.initial_cluster_token;
    let initial = initial_members(&clustering.initial_cluster, token)?;
    // etcd permits several URLs, for machines in several networks. Dqlite stores one address for each node.
    let [advertised] = clustering.initial_advertise_peer_urls.as_slice() else {
        return Err(ConfigError::invalid(
            "--initial-advertise-peer-urls: a member of a cluster needs exactly one URL",
        ));
    };
    let address = peer_address(advertised)?;
    let initial = if initial.is_empty() && own.join.is_empty() {
        vec![InitialMember::new(&flags.member.name, advertised, token)?]
    } else {
        initial
    };
    // Like etcd, a member that has data ignores `--initial-cluster`, which may be outdated by then.
    if !is_member && !initial.is_empty() {
        check_own_entry(&initial, &flags.member.name, &address)?;
    }
    // An even number of voters tolerates no more failures than one voter less, and makes commits wait for one
    // more.
    if own.voters.is_some_and(|voters| voters < 3 || voters % 2 == 0) {
        return Err(ConfigError::invalid("--voters must be an odd number of at least 3"));
    }
    let tls = peer_tls(&flags.security, &flags.member.data_dir)?;
    check_schemes(&flags.member.listen_peer_urls, advertised, tls.is_some())?;
    let features = &flags.features;
    let checks_compactions =
        features.compact_hash_check_enabled || is_on(&features.feature_gates, "CompactHashCheck");
    if checks_compactions && features.compact_hash_check_time.is_zero() {
        return Err(ConfigError::invalid("--compact-hash-check-time must be >0 (set to 0s)"));
    }
    Ok(ClusterConfig {
        corrupt_check: Some(features.corrupt_check_time).filter(|interval| !interval.is_zero()),
        compact_hash_check: checks_compactions.then_some(features.compact_hash_check_time),
        local_address: local_address(&flags.features.feature_gates, &address),
        listen: flags.member.listen_peer_urls.clone(),
        address,
        initial,
        existing: clustering.initial_cluster_state == ClusterState::Existing,
        force_new: clustering.force_new_cluster,
        join: own.join.iter().map(|member| peer_address(member)).collect::<Result<_, _>>()?,
        tls,
        election_timeout: Duration::from_millis(flags.member.election_timeout),
        voters: own.voters,
        standbys: own.standbys,
        max_learners: flags.features.max_learners,
        strict_reconfig_check: clustering.strict_reconfig_check,
        failure_domain: own.failure_domain,
        next_release: own.rehearse_next_release,
    })
}

/// Whether `--initial-cluster` has several names. One name may have several URLs, which a single server does not use.
fn has_several_members(entries: &[String]) -> bool {
    let names: BTreeSet<_> =
        entries.iter().filter_map(|entry| entry.split_once('=')).map(|(name, _)| name).collect();
    names.len() > 1
}

/// Parses `name=url,name=url` and sorts the members by name. Rejects names with several URLs, because a Dqlite node has
/// one address.
///
/// All members then agree on the first one, which bootstraps the cluster, whatever the order of their flags.
fn initial_members(entries: &[String], token: &str) -> Result<Vec<InitialMember>, ConfigError> {
    let mut members: Vec<InitialMember> = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_empty()) {
        let (name, url) = entry
            .split_once('=')
            .ok_or_else(|| ConfigError::invalid(format!("--initial-cluster {entry:?}: expected name=URL")))?;
        let member = InitialMember::new(name, url, token)?;
        if members.iter().any(|other| other.name == name || other.address == member.address) {
            return Err(ConfigError::invalid(format!(
                "--initial-cluster contains {name} or {} twice",
                member.address
            )));
        }
        members.push(member);
    }
    members.sort();
    Ok(members)
}

/// Checks, like etcd, that the list contains this member with the URL that it advertises. A typing error in a
/// name would otherwise start a member that the others do not know.
fn check_own_entry(initial: &[InitialMember], name: &str, address: &str) -> Result<(), ConfigError> {
    match initial.iter().find(|member| member.name == name) {
        None => Err(ConfigError::invalid(format!(
            "couldn't find local name \"{name}\" in the initial cluster configuration"
        ))),
        Some(own) if own.address != address => Err(ConfigError::invalid(format!(
            "{name} has the address {} in --initial-cluster, but {address} in --initial-advertise-peer-urls",
            own.address
        ))),
        Some(_) => Ok(()),
    }
}

/// Returns the address for a peer URL: `host:port`, or `unix://path`. The scheme of the former is optional, as in the addresses of
/// k8s-dqlite.
pub(crate) fn peer_address(url: &str) -> Result<String, ConfigError> {
    let rest = match url.split_once("://") {
        Some(("http" | "https", rest)) => rest.trim_end_matches('/'),
        Some(("unix" | "unixs", path)) if !path.is_empty() => return Ok(format!("unix://{path}")),
        Some((scheme, _)) => {
            return Err(ConfigError::invalid(format!(
                "peer URL {url:?}: expected http, https, unix or unixs, not {scheme}"
            )));
        }
        None => url,
    };
    match rest.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() && !rest.contains('/') => {
            Ok(rest.to_owned())
        }
        _ => Err(ConfigError::invalid(format!("peer URL {url:?}: expected a host and a port"))),
    }
}

/// Returns the address from which to connect to other members, if the feature gate `SetMemberLocalAddr` is on. As in etcd,
/// it is the advertised IP address, unless that is on loopback. The other members compare it with the certificate.
fn local_address(feature_gates: &[String], advertised: &str) -> Option<IpAddr> {
    let (host, _) = advertised.rsplit_once(':')?;
    let host: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    let is_suitable = !host.is_loopback() && !host.is_unspecified();
    (is_suitable && is_on(feature_gates, "SetMemberLocalAddr")).then_some(host)
}

/// Whether a feature gate is on. As in etcd, its last value counts.
fn is_on(feature_gates: &[String], name: &str) -> bool {
    let mut gates = feature_gates.iter().filter_map(|gate| gate.split_once('='));
    gates.rfind(|(gate, _)| gate.trim() == name).is_some_and(|(_, value)| go_bool(value.trim()) == Ok(true))
}

/// Returns the configuration of mutual TLS. One direction is not enough: every client of the peer port can read and write
/// all data. Restrictions without certificates are errors, as for clients.
fn peer_tls(flags: &SecurityFlags, data_dir: &Path) -> Result<Option<PeerTls>, ConfigError> {
    let files = "--peer-cert-file, --peer-key-file and --peer-trusted-ca-file";
    // Where etcd has them.
    let [created, created_key] =
        ["cert.pem", "key.pem"].map(|name| data_dir.join("fixtures/peer").join(name));
    let mut self_signed = None;
    let (certificate, key, authority) =
        match (&flags.peer_cert_file, &flags.peer_key_file, &flags.peer_trusted_ca_file) {
            (Some(certificate), Some(key), Some(authority)) => (certificate, key, authority),
            (None, None, None) => {
                let restrictions = [
                    ("--peer-client-cert-auth", flags.peer_client_cert_auth),
                    ("--peer-client-cert-file", flags.peer_client_cert_file.is_some()),
                    ("--peer-crl-file", flags.peer_crl_file.is_some()),
                    ("--peer-cert-allowed-cn", !flags.peer_cert_allowed_cn.is_empty()),
                    ("--peer-cert-allowed-hostname", !flags.peer_cert_allowed_hostname.is_empty()),
                ];
                if let Some((flag, _)) = restrictions.iter().find(|(_, is_set)| *is_set) {
                    return Err(ConfigError::invalid(format!("{flag} needs {files}")));
                }
                if !flags.peer_auto_tls {
                    return Ok(None);
                }
                self_signed = Some(flags.created_validity());
                (&created, &created_key, &created)
            }
            _ => return Err(ConfigError::invalid(format!("set all or none of {files}"))),
        };
    let client = match (&flags.peer_client_cert_file, &flags.peer_client_key_file) {
        (Some(certificate), Some(key)) => Some((certificate.clone(), key.clone())),
        (None, None) => None,
        _ => {
            let text = "set both or none of --peer-client-cert-file and --peer-client-key-file";
            return Err(ConfigError::invalid(text));
        }
    };
    let allowed_names = match (&flags.peer_cert_allowed_cn[..], &flags.peer_cert_allowed_hostname[..]) {
        ([], []) => AllowedNames::Any,
        (names, []) => AllowedNames::Common(names.to_vec()),
        ([], names) => AllowedNames::Host(names.to_vec()),
        _ => {
            let text = "--peer-cert-allowed-cn and --peer-cert-allowed-hostname are mutually exclusive";
            return Err(ConfigError::invalid(text));
        }
    };
    Ok(Some(PeerTls {
        certificate: certificate.clone(),
        key: key.clone(),
        self_signed,
        authority: authority.clone(),
        client,
        revocation_list: flags.peer_crl_file.clone(),
        allowed_names,
        verify_address: !flags.peer_skip_client_san_verification && self_signed.is_none(),
        versions: tls_versions(&flags.tls_min_version, &flags.tls_max_version)
            .map_err(ConfigError::invalid)?,
        cipher_suites: flags.cipher_suites.clone(),
    }))
}

/// All URLs must have the scheme that fits the certificates. etcd would serve plain text on an `http` URL
/// although certificates are set, and only log a warning.
fn check_schemes(listen: &[ListenUrl], advertised: &str, secure: bool) -> Result<(), ConfigError> {
    let is_advertised = ["https://", "unixs://"].iter().any(|scheme| advertised.starts_with(scheme));
    if listen.iter().all(|url| url.secure == secure) && is_advertised == secure {
        return Ok(());
    }
    Err(ConfigError::invalid(if secure {
        "peer URLs must be https or unixs with peer certificates or --peer-auto-tls"
    } else {
        "https peer URLs need --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, or --peer-auto-tls"
    }))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    const THREE: &str = "--initial-cluster=b=http://127.0.0.1:2,a=http://127.0.0.1:2380,c=http://127.0.0.1:3";
    const OWN_URL: &str = "--initial-advertise-peer-urls=http://127.0.0.1:2380";

    /// Returns the cluster configuration, or `None` for SQLite.
    fn config(arguments: &[&str]) -> Result<Option<ClusterConfig>, String> {
        config_in(Path::new("/nonexistent"), arguments)
    }

    fn config_in(data_dir: &Path, arguments: &[&str]) -> Result<Option<ClusterConfig>, String> {
        let data_dir = format!("--data-dir={}", data_dir.display());
        let defaults = ["taffrail", &data_dir, OWN_URL];
        let flags = CommandLine::parse_from(defaults.iter().chain(arguments));
        match backend(&flags, &mut Vec::new()).map_err(|error| error.to_string())? {
            Backend::Sqlite(_) => Ok(None),
            Backend::Dqlite(config) => Ok(Some(*config)),
            Backend::Undiscovered(_) => Err("undiscovered".to_owned()),
        }
    }

    #[test]
    fn a_single_member_uses_sqlite_by_default() {
        assert_eq!(config(&[]), Ok(None));
        assert_eq!(config(&["--initial-cluster=default=http://127.0.0.1:2380"]), Ok(None));
        let config = config(&["--backend=dqlite"]).unwrap().expect("Dqlite");
        assert_eq!(config.initial.len(), 1);
    }

    #[test]
    fn a_used_data_directory_decides_the_backend() {
        let directory = tempfile::tempdir().unwrap();
        let single = directory.path().join("taffrail.db");
        std::fs::write(&single, "").unwrap();
        let config = |arguments: &[&str]| config_in(directory.path(), arguments);
        assert_eq!(config(&["--name=a", THREE]), Ok(None));
        for flag in ["--backend=dqlite", "--join=127.0.0.1:1"] {
            let error = config(&[flag]).unwrap_err();
            assert!(error.starts_with(flag.split('=').next().unwrap()), "{error}");
        }
        std::fs::rename(single, directory.path().join("info.yaml")).unwrap();
        assert!(config(&[]).unwrap().is_some());
        let error = config(&["--backend=sqlite"]).unwrap_err();
        assert!(error.starts_with("--backend sqlite"), "{error}");
    }

    #[test]
    fn sorts_the_initial_members_by_name() {
        let config = config(&["--name=a", THREE]).unwrap().expect("Dqlite");
        let names: Vec<&str> = config.initial.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["a", "b", "c"]);
        assert_eq!(config.address, "127.0.0.1:2380");
    }

    #[test]
    fn rejects_a_member_that_is_not_in_the_initial_cluster() {
        let missing = config(&["--name=x", THREE]).unwrap_err();
        assert!(missing.contains("couldn't find local name \"x\""), "{missing}");
        let other_address = config(&["--name=b", THREE]).unwrap_err();
        assert!(other_address.contains("127.0.0.1:2"), "{other_address}");
    }

    #[test]
    fn connects_from_the_advertised_address_if_its_feature_gate_is_on() {
        let gates = ["CompactHashCheck=true".to_owned(), "SetMemberLocalAddr=true".to_owned()];
        assert_eq!(local_address(&gates, "10.0.0.1:2380"), "10.0.0.1".parse().ok());
        assert_eq!(local_address(&gates, "[fd00::1]:2380"), "fd00::1".parse().ok());
        assert_eq!(local_address(&gates, "127.0.0.1:2380"), None);
        assert_eq!(local_address(&gates, "n1.example:2380"), None);
        assert_eq!(local_address(&gates[..1], "10.0.0.1:2380"), None);
    }

    #[test]
    fn rejects_incomplete_peer_tls() {
        let peers = |flags: &[&str]| config(&[&["--name=a", THREE], flags].concat()).unwrap_err();
        assert!(peers(&["--peer-cert-file=c"]).contains("all or none"));
        for flag in ["--peer-client-cert-auth", "--peer-crl-file=x", "--peer-cert-allowed-cn=x"] {
            let error = peers(&[flag]);
            assert!(error.starts_with(flag.split('=').next().unwrap()), "{error}");
        }
        let files = ["--peer-cert-file=c", "--peer-key-file=k", "--peer-trusted-ca-file=ca"];
        assert!(peers(&files).contains("must be https"));
        assert!(peers(&[&files[..], &["--peer-client-cert-file=c"]].concat()).contains("both or none"));
        assert!(peers(&["--peer-auto-tls"]).contains("must be https"));
        let names = ["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"];
        assert!(peers(&[&files[..], &names].concat()).contains("mutually exclusive"));
    }

    #[test]
    fn parses_peer_addresses_with_and_without_scheme() {
        for (url, address) in [
            ("http://a:1", "a:1"),
            ("https://[::1]:2/", "[::1]:2"),
            ("10.0.0.1:9000", "10.0.0.1:9000"),
            ("unixs://a:1", "unix://a:1"),
        ] {
            assert_eq!(peer_address(url).unwrap(), address);
        }
        for url in ["http://a", "unix://", "http://:1", "a", "http://a:1/b"] {
            assert!(peer_address(url).is_err(), "{url}");
        }
    }
}
