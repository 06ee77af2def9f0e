//! TLS with client certificates, and new certificates while the server runs.

use std::fs;
use std::net::TcpStream;
use std::path::Path;

use etcd_client::{Certificate, Client, ConnectOptions, Identity as ClientIdentity, TlsOptions};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tempfile::TempDir;

use crate::support::certificates::{Authority, Files, Identity};
use crate::support::{Server, ServerCommand, data_dir, etcd_client, http_get};

/// Creates or replaces the files of a server at `localhost`.
pub(crate) fn write_files(directory: &TempDir, authority: &Authority) -> Files {
    let files = Files::in_directory(directory.path());
    files.write(authority, &authority.issue(&["localhost"]));
    files
}

pub(crate) fn start_with_tls(directory: &TempDir, files: &Files, flags: &[&str]) -> Server {
    tls_command(directory, files, flags).start()
}

fn tls_command(directory: &TempDir, files: &Files, flags: &[&str]) -> ServerCommand {
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    ServerCommand::new(&data_dir(directory))
        .listen("https://127.0.0.1:0")
        .flags(&["--cert-file", &text(&files.certificate), "--key-file", &text(&files.key)])
        .flags(&["--client-cert-auth", "--trusted-ca-file", &text(&files.authority)])
        .flags(flags)
}

/// Connects and sends a request: with TLS 1.3 the client learns only then that its certificate was rejected.
pub(crate) async fn connect(
    server: &Server,
    authority: &Authority,
    identity: Option<&Identity>,
) -> Result<Client, etcd_client::Error> {
    connect_trusting(server, authority.certificate().as_ref(), identity).await
}

async fn connect_trusting(
    server: &Server,
    authority: &[u8],
    identity: Option<&Identity>,
) -> Result<Client, etcd_client::Error> {
    let mut tls = TlsOptions::new().ca_certificate(Certificate::from_pem(authority)).domain_name("localhost");
    if let Some(identity) = identity {
        tls = tls.identity(ClientIdentity::from_pem(&identity.certificate, &identity.key));
    }
    let url = format!("https://{}", server.address());
    let mut client = Client::connect([url], Some(ConnectOptions::new().with_tls(tls))).await?;
    client.get("k", None).await?;
    Ok(client)
}

#[tokio::test]
async fn accepts_only_clients_with_a_valid_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let (trusted, unknown) = (Authority::new("trusted"), Authority::new("unknown"));
    let files = write_files(&directory, &trusted);
    let mut server =
        start_with_tls(&directory, &files, &["--client-cert-allowed-hostname", "client.example"]);
    connect(&server, &trusted, Some(&trusted.issue(&["client.example"]))).await.expect("a valid certificate");
    for (case, identity) in [
        ("no certificate", None),
        ("unknown authority", Some(unknown.issue(&["client.example"]))),
        ("name not allowed", Some(trusted.issue(&["other.example"]))),
    ] {
        assert!(connect(&server, &trusted, identity.as_ref()).await.is_err(), "accepted: {case}");
    }
    for reason in ["peer sent no certificates", "UnknownIssuer", "host name other.example is not allowed"] {
        let log = server.until_logged(reason);
        let mut lines = log.lines().filter(|line| line.contains("rejected connection on client endpoint"));
        assert!(lines.any(|line| line.contains(reason) && line.contains("127.0.0.1")), "{reason}: {log}");
    }
}

/// As in etcd, a server and its clients may share a certificate of `openssl req -x509`, which is an authority.
#[tokio::test]
async fn accepts_clients_with_a_certificate_from_the_trust_file() {
    let directory = tempfile::tempdir().unwrap();
    let self_signed = || {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        Identity { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
    };
    let (authority, trusted, unknown) = (Authority::new("trusted"), self_signed(), self_signed());
    let files = write_files(&directory, &authority);
    fs::write(&files.authority, authority.certificate() + &trusted.certificate).unwrap();
    let server = start_with_tls(&directory, &files, &[]);
    connect(&server, &authority, Some(&trusted)).await.expect("a trusted certificate");
    assert!(connect(&server, &authority, Some(&unknown)).await.is_err());
}

/// The list has etcd's format, DER.
#[tokio::test]
async fn rejects_revoked_certificates_and_keeps_the_last_valid_list() {
    let (directory, authority) = (tempfile::tempdir().unwrap(), Authority::new("ca"));
    let files = write_files(&directory, &authority);
    let valid = authority.issue(&["client"]);
    let revoked = authority.issue_with(&["client"], |params| params.serial_number = Some(0xff01.into()));
    let list = directory.path().join("revoked.crl");
    let flags = ["--client-crl-file", list.to_str().unwrap(), "--listen-metrics-urls", "http://127.0.0.1:0"];

    fs::write(&list, "").unwrap();
    let (status, log) = tls_command(&directory, &files, &flags).try_start().err().expect("an empty list");
    assert!(!status.success() && log.contains("revoked.crl: it contains no revocation list"), "{log}");

    fs::write(&list, authority.revoke(&[0xff01])).unwrap();
    let mut server = start_with_tls(&directory, &files, &flags);
    let metrics = server.addresses()[1].parse().unwrap();
    for (content, is_accepted, outdated) in
        [(None, false, 0), (Some(Vec::new()), false, 1), (Some(authority.revoke(&[0xff02])), true, 0)]
    {
        if let Some(content) = content {
            fs::write(&list, content).unwrap();
        }
        connect(&server, &authority, Some(&valid)).await.expect("a valid certificate");
        assert_eq!(connect(&server, &authority, Some(&revoked)).await.is_ok(), is_accepted);
        let page = http_get(metrics, "/metrics").body;
        assert!(page.contains(&format!("\ntaffrail_tls_outdated_configurations {outdated}\n")), "{page}");
    }
    server.until_logged("certificate serial ff01 revoked");
    let log = server.until_logged("reloaded changed files");
    assert_eq!(log.matches("cannot use changed files").count(), 1, "{log}");
}

// The clients close their connections on another thread than the one that waits for the server.
#[tokio::test(flavor = "multi_thread")]
async fn serves_http_and_https_on_one_port() {
    let (directory, authority) = (tempfile::tempdir().unwrap(), Authority::new("ca"));
    let files = write_files(&directory, &authority);
    let server =
        tls_command(&directory, &files, &[]).listen("http://127.0.0.1:0,https://127.0.0.1:0").start();
    assert_eq!(server.addresses().len(), 2);
    assert_eq!(server.addresses()[0], server.addresses()[1]);
    connect(&server, &authority, Some(&authority.issue(&["client"]))).await.expect("a valid certificate");
    assert!(connect(&server, &authority, None).await.is_err());
    etcd_client(&server).await.get("k", None).await.expect("a connection without TLS");
    assert_eq!(http_get(server.address(), "/version").status, 200);
    // A connection that has sent nothing does not delay the stop.
    let _idle = TcpStream::connect(server.address()).unwrap();
    server.terminate();
    let (status, log) = server.wait();
    assert!(status.success() && !log.contains("--drain-timeout"), "{log}");
}

#[tokio::test]
async fn reloads_certificates_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let files = write_files(&directory, &old);
    let server = start_with_tls(&directory, &files, &[]);
    let (old_client, new_client) = (old.issue(&["client"]), new.issue(&["client"]));
    let mut connected = connect(&server, &old, Some(&old_client)).await.expect("the old files");

    write_files(&directory, &new);
    connect(&server, &new, Some(&new_client)).await.expect("the new files");
    assert!(connect(&server, &new, Some(&old_client)).await.is_err(), "the old authority is still trusted");
    connected.put("k", "v", None).await.expect("open connections stay open");
}

#[tokio::test]
async fn keeps_the_old_certificate_if_the_new_files_do_not_match() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new("ca");
    let files = write_files(&directory, &authority);
    let mut server = start_with_tls(&directory, &files, &[]);
    // The key is still that of the old certificate.
    fs::write(&files.certificate, authority.issue(&["localhost"]).certificate).unwrap();
    connect(&server, &authority, Some(&authority.issue(&["client"]))).await.expect("the old files");
    let log = server.until_logged("cannot use changed files");
    let warning = log.lines().find(|line| line.contains("cannot use changed files")).unwrap();
    assert!(warning.contains(r#""level":"warn""#), "{warning}");
}

#[tokio::test]
async fn serves_metrics_without_a_client_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let files = write_files(&directory, &Authority::new("ca"));
    let server = start_with_tls(&directory, &files, &["--listen-metrics-urls", "http://127.0.0.1:0"]);
    let metrics = server.addresses()[1].parse().unwrap();
    assert_eq!(http_get(metrics, "/health").status, 200);
    assert!(http_get(metrics, "/metrics").body.contains("etcd_server_has_leader 1"));
    assert_eq!(http_get(metrics, "/version").status, 404);
}

#[tokio::test]
async fn creates_its_own_certificate_once() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = data_dir(&directory);
    let mut created = Vec::new();
    for _ in 0..2 {
        let server =
            ServerCommand::new(&data_dir).listen("https://127.0.0.1:0").flags(&["--auto-tls"]).start();
        created.push(fs::read(data_dir.join("fixtures/client/cert.pem")).unwrap());
        connect_trusting(&server, &created[0], None).await.expect("the certificate is for localhost");
    }
    assert_eq!(created[0], created[1]);
}
