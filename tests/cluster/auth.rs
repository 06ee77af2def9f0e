//! Tokens and permissions across members.

use etcd_client::{ConnectOptions, Permission};
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{AuthenticateRequest, PutRequest, RangeRequest};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::support::calls::client_with;
use crate::support::{Cluster, Plan};

const DENIED: &str = "etcdserver: permission denied";
/// The response to a write through a member that has not applied the revocation yet. Clients log in again.
const OUTDATED: &str = "etcdserver: revision of auth store is old";

/// Reads and writes the key at the same time.
async fn get_and_put(member: &Channel, token: &str) -> (Result<(), Status>, Result<(), Status>) {
    let client = || {
        KvClient::with_interceptor(member.clone(), |mut request: Request<()>| {
            request.metadata_mut().insert("token", token.parse().unwrap());
            Ok(request)
        })
    };
    let (mut reader, mut writer) = (client(), client());
    let (get, put) = tokio::join!(
        reader.range(RangeRequest { key: "key".into(), ..Default::default() }),
        writer.put(PutRequest { key: "key".into(), ..Default::default() }),
    );
    (get.map(drop), put.map(drop))
}

/// Each pair of members, so that the leader is the first, the second and neither of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_and_a_revocation_are_in_effect_on_every_member_at_once() {
    let cluster = Cluster::start(Plan { flags: vec!["--bcrypt-cost=4".to_owned()], ..Plan::default() }).await;
    let mut client = cluster.client(0).await;
    for name in ["root", "alice"] {
        client.user_add(name, "secret", None).await.unwrap();
        client.role_add(name).await.unwrap();
        client.user_grant_role(name, name).await.unwrap();
    }
    client.auth_enable().await.unwrap();
    let url = |member: usize| cluster.nodes[member].client_url();
    let connect = async |member| Endpoint::from_shared(url(member)).unwrap().connect().await.unwrap();
    for (first, second) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let mut root = client_with(&url(first), ConnectOptions::new().with_user("root", "secret")).await;
        let (mut issuer, other) = (AuthClient::new(connect(first).await), connect(second).await);
        // With a new password, the token is invalid for a member that lags behind, unless it catches up.
        root.role_grant_permission("alice", Permission::read_write("key")).await.unwrap();
        root.user_change_password("alice", "new").await.unwrap();
        let login = AuthenticateRequest { name: "alice".to_owned(), password: "new".to_owned() };
        let token = issuer.authenticate(login).await.unwrap().into_inner().token;
        let (get, put) = get_and_put(&other, &token).await;
        get.and(put).unwrap();

        root.role_revoke_permission("alice", "key", None).await.unwrap();
        let (get, put) = get_and_put(&other, &token).await;
        assert_eq!(get.unwrap_err().message(), DENIED, "from {first} to {second}");
        let put = put.unwrap_err();
        assert!([DENIED, OUTDATED].contains(&put.message()), "from {first} to {second}: {put}");
    }
}
