//! Root locks itself out, and gets back in as `SECURITY.md` describes. `tests/parity` compares the responses with etcd's.

use etcd_client::{Client, ConnectOptions, UserAddOptions};
use rcgen::DnType;
use tempfile::TempDir;

use crate::support::certificates::Authority;
use crate::support::{Server, ServerCommand, data_dir, etcd_client};
use crate::tls::{connect, start_with_tls, write_files};

const WARNING: &str = "no user with the role root can log in";
const FLAGS: &[&str] = &["--bcrypt-cost", "4"];

async fn enable(client: &mut Client, password: Option<&str>) {
    let options = password.is_none().then(|| UserAddOptions::new().with_no_pwd());
    client.user_add("root", password.unwrap_or_default(), options).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.auth_enable().await.unwrap();
}

async fn log_in(server: &Server, name: &str, password: &str) -> Result<Client, etcd_client::Error> {
    let options = ConnectOptions::new().with_user(name, password);
    Client::connect([format!("http://{}", server.address())], Some(options)).await
}

fn stop_without_warning(mut server: Server) {
    server.terminate();
    let log = server.until_logged("\"stopped\"");
    assert!(!log.contains(WARNING), "{log}");
    server.wait();
}

/// Expects the warning now and after a restart, and follows its advice.
async fn get_back_in(mut server: Server, directory: &TempDir) {
    let start = || ServerCommand::new(&data_dir(directory)).start();
    assert!(log_in(&server, "root", "").await.is_err());
    server.until_logged(WARNING);
    server.stop();
    let mut server = start();
    let log = server.until_logged(WARNING);
    assert!(log.contains("--client-cert-auth") && log.contains("CN=root"), "{log}");
    server.stop();

    let authority = Authority::new("ca");
    let server = start_with_tls(directory, &write_files(directory, &authority), FLAGS);
    let root = authority.issue_with(&[], |params| params.distinguished_name.push(DnType::CommonName, "root"));
    let mut client = connect(&server, &authority, Some(&root)).await.unwrap();
    client.user_add("admin", "new", None).await.unwrap();
    client.user_grant_role("admin", "root").await.unwrap();
    drop(client);
    stop_without_warning(server);

    let server = start();
    log_in(&server, "admin", "new").await.unwrap().user_list().await.unwrap();
    stop_without_warning(server);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn warns_if_root_has_no_password_and_accepts_its_certificate() {
    let (server, directory) = Server::start(FLAGS);
    enable(&mut etcd_client(&server).await, None).await;
    get_back_in(server, &directory).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn warns_if_root_sets_an_empty_password_and_accepts_its_certificate() {
    let (server, directory) = Server::start(FLAGS);
    enable(&mut etcd_client(&server).await, Some("old")).await;
    log_in(&server, "root", "old").await.unwrap().user_change_password("root", "").await.unwrap();
    get_back_in(server, &directory).await;
}
