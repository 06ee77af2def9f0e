//! The servers under test: where their programs are, and servers that are started for one
//! measurement.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use http::Uri;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use crate::arguments::{LoadArguments, TlsArguments};
use crate::client::{Dialer, runtime};
use crate::load::Plan;
use crate::nodes::{Cluster, ClusterConfig, Program};

/// More than any row writes.
const QUOTA: &str = "--quota-backend-bytes=17179869184";

/// File names of the certificates in the folder that [`write_certificates`] fills.
pub(crate) const CA: &str = "ca.crt";
pub(crate) const CERTIFICATE: &str = "member.crt";
pub(crate) const KEY: &str = "member.key";

/// Taffrail: `binary`, or the `dist` build of the repository.
pub(crate) fn taffrail(binary: Option<&Path>, members: usize) -> Result<Program> {
    let binary = binary.map_or_else(|| repository().join("target/dist/taffrail"), Path::to_owned);
    Ok(Program::taffrail(&binary, members)?.with_arguments([QUOTA.to_owned()]))
}

/// etcd: `binary`, or the newest version below `.cache` of the repository.
pub(crate) fn etcd(binary: Option<&Path>) -> Result<Program> {
    let binary = match binary {
        Some(binary) => binary.to_owned(),
        None => newest_in(".cache", "etcd-").context("run `make etcd`")?.join("etcd"),
    };
    Ok(Program::etcd(&binary)?.with_arguments([QUOTA.to_owned()]))
}

/// The folder of the Kubernetes programs: `folder`, or the newest version below `.cache/kubernetes`
/// of the repository.
pub(crate) fn kubernetes(folder: Option<&Path>) -> Result<PathBuf> {
    match folder {
        Some(folder) => Ok(folder.to_owned()),
        None => newest_in(".cache/kubernetes", "v").context("run `tests/kubernetes/build.sh cluster`"),
    }
}

/// The entry `PREFIX`VERSION with the highest version in a folder of the repository.
fn newest_in(folder: &str, prefix: &str) -> Result<PathBuf> {
    let folder = repository().join(folder);
    let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
    let names: Vec<_> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    let newest = newest(&names, prefix);
    Ok(folder.join(newest.with_context(|| format!("no {prefix}* in {}", folder.display()))?))
}

/// The name `PREFIX`VERSION with the highest version.
fn newest<'a>(names: &'a [String], prefix: &str) -> Option<&'a String> {
    let version = |name: &String| {
        let numbers = name.strip_prefix(prefix)?.trim_start_matches('v').split(['.', '-']);
        Some(numbers.map_while(|number| number.parse().ok()).collect::<Vec<u64>>())
    };
    names.iter().filter(|name| version(name).is_some()).max_by_key(|name| version(name))
}

/// The repository that contains the working directory, or the working directory itself.
pub(crate) fn repository() -> PathBuf {
    let here = env::current_dir().unwrap_or_default();
    let is_root = |folder: &&Path| folder.join("loadtest").is_dir() && folder.join("Cargo.toml").is_file();
    here.ancestors().find(is_root).unwrap_or(&here).to_owned()
}

/// Creates a folder for data directories in `parent`, or in `.cache/loadtest` of the repository. It is
/// removed at the end, also after SIGINT and SIGTERM.
pub(crate) fn workspace(parent: Option<&Path>) -> Result<TempDir> {
    let parent = parent.map_or_else(|| repository().join(".cache/loadtest"), Path::to_owned);
    fs::create_dir_all(&parent).with_context(|| format!("cannot create {}", parent.display()))?;
    let workspace = tempfile::tempdir_in(fs::canonicalize(parent)?)?;
    let folder = workspace.path().to_owned();
    let runtime = runtime()?;
    // Handlers are installed here and not on the thread: a signal in between would end the process
    // without them.
    let context = runtime.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(context);
    thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        // The servers end with this process, see `nodes::command`. Until then they may create
        // another file while their folder is removed.
        while folder.exists() {
            drop(fs::remove_dir_all(&folder));
        }
        // 128 + SIGINT, as shells report it.
        std::process::exit(130);
    });
    Ok(workspace)
}

/// The members of a cluster, or a single server. Dropping them kills the processes and removes
/// their data.
pub(crate) struct Servers {
    // Fields are dropped in this order: the processes end before their folder is removed.
    pub(crate) cluster: Cluster,
    folder: TempDir,
    /// Number of the leader.
    pub(crate) leader: usize,
}

impl Servers {
    /// Starts servers on empty data directories and waits until each serves a read. Several members
    /// get TLS for clients and between members.
    pub(crate) fn start(program: &Program, members: usize, flags: &[&str], workspace: &Path) -> Result<Self> {
        let folder = tempfile::tempdir_in(workspace)?;
        let flags = flags.iter().map(|flag| (*flag).to_owned());
        let mut program = program.clone().with_arguments(flags);
        if members > 1 {
            // Members of a cluster on several machines need TLS, so it belongs to what their writes
            // cost. A single server is usually reached over loopback, without it.
            program.dialer = write_certificates(folder.path())?;
            program.scheme = "https";
            program = program.with_arguments(tls_flags(folder.path()));
        }
        // No network namespaces or other disks: the members run like any other processes.
        let config = ClusterConfig { nodes: members, ..ClusterConfig::default() };
        let cluster = Cluster::start(&program, folder.path(), config)?;
        let mut servers = Self { cluster, folder, leader: 0 };
        if members > 1 {
            servers.leader = servers.cluster.leader()?;
        }
        Ok(servers)
    }

    /// Kills a single server, starts it on the same data, and returns the time from the start of the process
    /// to the first read, which is what users wait for.
    pub(crate) fn restart(&mut self) -> Result<Duration> {
        self.cluster.kill(0)?;
        let begun = Instant::now();
        self.cluster.start_node(0)?;
        self.cluster.wait_until_ready()?;
        Ok(begun.elapsed())
    }

    /// Client URL of a member.
    pub(crate) fn endpoint(&self, member: usize) -> Uri {
        self.cluster.members()[member].endpoint.clone()
    }

    /// Client URLs of all members.
    pub(crate) fn endpoints(&self) -> Vec<Uri> {
        (0..self.cluster.len()).map(|member| self.endpoint(member)).collect()
    }

    /// The folder with the certificates for clients, if the members have TLS.
    pub(crate) fn certificates(&self) -> Option<&Path> {
        (self.cluster.len() > 1).then(|| self.folder.path())
    }

    /// Opens connections to the members.
    pub(crate) fn dialer(&self) -> Dialer {
        self.cluster.members()[0].dialer.clone()
    }

    /// Process IDs of the running members.
    pub(crate) fn pids(&self) -> Vec<u32> {
        (0..self.cluster.len()).filter_map(|member| self.cluster.pid(member)).collect()
    }

    /// A load on some members. CPU, memory and disk writes are those of all members.
    pub(crate) fn plan(&self, members: &[usize], load: LoadArguments) -> Plan {
        Plan {
            endpoints: members.iter().map(|member| self.endpoint(*member)).collect(),
            dialer: self.dialer(),
            load,
            server_pids: self.pids(),
            display: false,
        }
    }
}

/// Flags for TLS with client certificates, for clients and between members.
fn tls_flags(folder: &Path) -> Vec<String> {
    let flag = |name: &str, file: &str| format!("--{name}={}", folder.join(file).display());
    vec![
        flag("trusted-ca-file", CA),
        flag("cert-file", CERTIFICATE),
        flag("key-file", KEY),
        flag("peer-trusted-ca-file", CA),
        flag("peer-cert-file", CERTIFICATE),
        flag("peer-key-file", KEY),
        "--client-cert-auth=true".to_owned(),
        "--peer-client-cert-auth=true".to_owned(),
    ]
}

/// Writes the files that [`tls_flags`] names: a certificate authority, and one certificate for members
/// and clients. Returns the dialer of the clients.
pub(crate) fn write_certificates(folder: &Path) -> Result<Dialer> {
    // A new authority, so that no other process can join the cluster.
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "loadtest");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    // One certificate for all: members on loopback have the same addresses.
    let mut member = CertificateParams::new(["localhost", "127.0.0.1", "::1"].map(str::to_owned))?;
    member.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // kube-apiserver allows everything to this group. etcd and Taffrail ignore it.
    member.distinguished_name.push(DnType::OrganizationName, "system:masters");
    let key = KeyPair::generate()?;
    fs::write(folder.join(CA), authority.pem())?;
    fs::write(folder.join(CERTIFICATE), member.signed_by(&key, &authority)?.pem())?;
    fs::write(folder.join(KEY), key.serialize_pem())?;
    let [cacert, cert, key] = [CA, CERTIFICATE, KEY].map(|file| Some(folder.join(file)));
    TlsArguments { cacert, cert, key }.dialer()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use rustls::server::WebPkiClientVerifier;
    use rustls::{RootCertStore, ServerConfig};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[test]
    fn compares_versions_by_number() {
        let names = ["etcd-3.7.9", "etcd-3.7.10", "etcd-3.6.99", "k8s-dqlite-9"].map(str::to_owned);
        assert_eq!(newest(&names, "etcd-"), Some(&names[1]));
        assert_eq!(newest(&[], "etcd-"), None);
    }

    #[test]
    fn a_failed_start_shows_the_log_and_removes_the_data() {
        let folder = tempfile::tempdir().expect("a folder");
        let workspace = workspace(Some(folder.path())).expect("a workspace");
        let program = etcd(Some(Path::new("/bin/ls"))).expect("a program");
        let error = Servers::start(&program, 1, &[], workspace.path()).err().expect("ls is not a server");
        let text = format!("{error:#}");
        assert!(text.contains("not ready") && text.contains("--name=node0"), "{text}");
        assert_eq!(fs::read_dir(workspace.path()).expect("the folder").count(), 0);
        drop(workspace);
        assert_eq!(fs::read_dir(folder.path()).expect("the folder").count(), 0);
    }

    #[test]
    fn members_require_and_show_certificates() {
        let flags = tls_flags(Path::new("/f"));
        for flag in
            ["--client-cert-auth=true", "--peer-trusted-ca-file=/f/ca.crt", "--key-file=/f/member.key"]
        {
            assert!(flags.iter().any(|given| given == flag), "{flag}");
        }
    }

    /// An HTTP/2 server with the certificates in a folder. It requires a client certificate of the same
    /// authority.
    fn acceptor(folder: &Path) -> TlsAcceptor {
        let read = |file| fs::read(folder.join(file)).expect("the file");
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        let authority = CertificateDer::from_pem_slice(&read(CA)).expect("PEM");
        roots.add(authority).expect("an authority");
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
        let chain = vec![CertificateDer::from_pem_slice(&read(CERTIFICATE)).expect("PEM")];
        let key = PrivateKeyDer::from_pem_slice(&read(KEY)).expect("PEM");
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(verifier.build().expect("a verifier"))
            .with_single_cert(chain, key)
            .expect("a certificate");
        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }

    async fn can_connect(server: &Path, client: &Dialer) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoint = format!("https://{}", listener.local_addr().expect("an address"));
        let endpoint = endpoint.parse().expect("an address");
        let acceptor = acceptor(server);
        let serve = async {
            let (socket, _) = listener.accept().await.expect("a connection");
            match acceptor.accept(socket).await {
                Ok(socket) => h2::server::handshake(socket).await.is_ok(),
                Err(_) => false,
            }
        };
        let (served, connected) = tokio::join!(serve, client.open(&endpoint));
        served && connected.is_ok()
    }

    #[tokio::test(flavor = "current_thread")]
    async fn clients_and_members_trust_only_their_own_authority() {
        let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
        let [ours, others] = [0, 1].map(|own| write_certificates(folders[own].path()).expect("certificates"));
        assert!(can_connect(folders[0].path(), &ours).await);
        assert!(!can_connect(folders[0].path(), &others).await);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn tls_without_a_ca_certificate_names_the_missing_flag() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let endpoint = format!("https://{}", listener.local_addr().expect("an address"));
        let error = Dialer::default().open(&endpoint.parse().expect("an address")).await;
        assert!(format!("{:#}", error.err().expect("no connection")).contains("--cacert"));
    }
}
