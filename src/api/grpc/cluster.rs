//! The Cluster service: lists and changes the members.
//!
//! A server on SQLite is the only member of its cluster, until a client adds another one: see `cluster/growth.rs`.
//!
//! The rules for changes are in `cluster/membership.rs`. This file converts messages, and checks URLs as etcd
//! does.

use std::io;
use std::sync::Arc;

use model::Access;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::cluster_server::Cluster;
use tonic::{Request, Response, Status};

use super::range_response::respond;
use super::status;
use crate::api::context::Context;
use crate::client::UNREACHABLE;
#[cfg(feature = "dqlite")]
use crate::cluster::ListedMember;
#[cfg(feature = "dqlite")]
use crate::config::is_loopback;

/// The members.
pub(super) struct ClusterService {
    pub(super) context: Arc<Context>,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let request = request.into_inner();
        let urls = &request.peer_ur_ls;
        check_urls(urls)?;
        // A server that is alone must not become a member of a cluster for a request that fails.
        let own = self.context.member.peer_urls.get();
        if self.is_alone() && urls.iter().any(|url| own.iter().any(|own| own == url.trim())) {
            return Err(Status::failed_precondition("etcdserver: Peer URLs already exists"));
        }
        #[cfg(not(feature = "dqlite"))]
        return Err(Status::unimplemented(format!("taffrail: {}", crate::commands::WITHOUT_DQLITE)));
        #[cfg(feature = "dqlite")]
        {
            let address = only_address(urls)?;
            if self.is_alone()
                && !urls.iter().all(|url| is_loopback(url))
                && own.iter().all(|url| is_loopback(url))
            {
                tracing::warn!(
                    peer_urls = own.join(","),
                    added = address,
                    "the added member cannot reach the peer URL of this server: change it with etcdctl member update, and restart \
                     this server with a --listen-peer-urls for other machines"
                );
            }
            let cluster = self.context.members.get_or_grow().await.map_err(|reason| {
                Status::failed_precondition(format!("taffrail: cannot add members: {reason}"))
            })?;
            let added = cluster.add(&address, request.is_learner).await;
            let id = added.map_err(status::membership)?;
            // The response contains the new list, from which etcdctl prints the value for
            // `--initial-cluster`.
            let members = self.members(true).await?;
            let member = members.iter().find(|member| member.id == id).cloned();
            let header = self.context.header_without_revision();
            Ok(Response::new(pb::MemberAddResponse { header, member, members }))
        }
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let id = request.into_inner().id;
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.context.members.get() {
            cluster.remove(id).await.map_err(status::membership)?;
            let (header, members) = (self.context.header_without_revision(), self.members(true).await?);
            return Ok(Response::new(pb::MemberRemoveResponse { header, members }));
        }
        // etcd reports an unknown ID first, and then that the only member cannot be removed.
        self.check_own_id(id)?;
        Err(status::too_few_started_members())
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let pb::MemberUpdateRequest { id, peer_ur_ls: urls } = request.into_inner();
        // etcd reports an unknown ID first.
        if !self.members(true).await?.iter().any(|member| member.id == id) {
            return Err(status::member_not_found());
        }
        check_urls(&urls)?;
        if self.is_alone() {
            let own = self.context.member.peer_urls.clone();
            let urls = urls.iter().map(|url| url.trim().to_owned()).collect();
            let stored = tokio::task::spawn_blocking(move || own.set(urls)).await;
            stored.map_err(io::Error::other).flatten().map_err(|error| {
                Status::internal(format!("taffrail: cannot store the peer URLs: {error}"))
            })?;
        }
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.context.members.get() {
            cluster.update(id, &only_address(&urls)?).await.map_err(status::membership)?;
        }
        let (header, members) = (self.context.header_without_revision(), self.members(true).await?);
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        self.context.require(&request, Access::Any).await?;
        let members = self.members(request.into_inner().linearizable).await?;
        let header = self.context.header_without_revision();
        let mut response =
            respond(&self.context.responses, pb::MemberListResponse { header, members }).await?;
        for peer in self.context.peers().iter().filter(|peer| !peer.is_connected) {
            response.metadata_mut().append(UNREACHABLE, peer.id.into());
        }
        Ok(response)
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let id = request.into_inner().id;
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.context.members.get() {
            cluster.promote(id).await.map_err(status::membership)?;
            let (header, members) = (self.context.header_without_revision(), self.members(true).await?);
            return Ok(Response::new(pb::MemberPromoteResponse { header, members }));
        }
        self.check_own_id(id)?;
        Err(Status::failed_precondition("etcdserver: can only promote a learner member"))
    }
}

impl ClusterService {
    /// All members: as the leader knows them if `linearizable`, else as this member does.
    #[cfg_attr(not(feature = "dqlite"), expect(unused_variables, reason = "there is no leader to ask"))]
    async fn members(&self, linearizable: bool) -> Result<Vec<pb::Member>, Status> {
        let own = &self.context.member;
        #[cfg(feature = "dqlite")]
        if let Some(cluster) = self.context.members.get() {
            let members = cluster.list(linearizable).await.map_err(status::status)?;
            let convert = |member| convert_member(member, cluster.has_tls());
            return Ok(members.into_iter().map(convert).collect());
        }
        Ok(vec![pb::Member {
            id: self.context.member_id(),
            name: own.name.clone(),
            peer_ur_ls: own.peer_urls.get(),
            client_ur_ls: own.client_urls.clone(),
            is_learner: false,
        }])
    }

    /// Whether this is a server on SQLite.
    fn is_alone(&self) -> bool {
        #[cfg(feature = "dqlite")]
        return self.context.members.get().is_none();
        #[cfg(not(feature = "dqlite"))]
        true
    }

    /// Rejects the ID of any member but the only one.
    fn check_own_id(&self, id: u64) -> Result<(), Status> {
        if id == self.context.member_id() { Ok(()) } else { Err(status::member_not_found()) }
    }
}

/// Converts a member. Dqlite knows only its address; all members have TLS between them, or none has.
#[cfg(feature = "dqlite")]
fn convert_member(member: ListedMember, secure: bool) -> pb::Member {
    let s = if secure { "s" } else { "" };
    let url = match member.address.strip_prefix("unix://") {
        Some(path) => format!("unix{s}://{path}"),
        None => format!("http{s}://{}", member.address),
    };
    pb::Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: vec![url],
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }
}

fn check_urls(urls: &[String]) -> Result<(), Status> {
    let are_valid = !urls.is_empty() && urls.iter().all(|url| is_member_url(url));
    if are_valid { Ok(()) } else { Err(invalid_urls()) }
}

fn invalid_urls() -> Status {
    Status::invalid_argument("etcdserver: given member URLs are invalid")
}

/// The address of a member of a cluster. Dqlite stores one for each.
#[cfg(feature = "dqlite")]
fn only_address(urls: &[String]) -> Result<String, Status> {
    let [url] = urls else { return Err(invalid_urls()) };
    address_of(url).ok_or_else(invalid_urls)
}

/// The address for a valid peer URL: `host:port`, or `unix://path`.
#[cfg(feature = "dqlite")]
fn address_of(url: &str) -> Option<String> {
    match url.trim().split_once("://")? {
        ("unix" | "unixs", "") => None,
        ("unix" | "unixs", path) => Some(format!("unix://{path}")),
        (_, rest) => Some(authority(rest).to_owned()),
    }
}

/// Whether etcd accepts a peer URL: `http` or `https` with host and port but without a path, or a socket. The
/// rules are those of `types.NewURLs` in etcd's package `client/pkg/types`, and of Go's package `net/url`.
fn is_member_url(url: &str) -> bool {
    let url = url.trim();
    if url.bytes().any(|byte| byte.is_ascii_control()) {
        return false;
    }
    match url.split_once("://") {
        Some(("http" | "https", rest)) => is_host_and_port(authority(rest)),
        Some(("unix" | "unixs", _)) => true,
        _ => false,
    }
}

/// The part of a URL after its scheme, without query and fragment.
fn authority(rest: &str) -> &str {
    rest.split(['?', '#']).next().unwrap_or_default()
}

/// A host that contains colons must be in brackets.
fn is_host_and_port(authority: &str) -> bool {
    let Some((host, port)) = authority.rsplit_once(':') else {
        return false;
    };
    let bracketed = host.starts_with('[') && host.ends_with(']');
    (bracketed || !host.contains([':', '[', ']']))
        && !host.contains('/')
        && port.bytes().all(|b| b.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_peer_urls_that_etcd_accepts() {
        for good in
            ["http://localhost:2380", " https://[::1]:2380 ", "unix://localhost:1", "http://10.0.0.1:1"]
        {
            assert!(is_member_url(good), "{good}");
        }
        let bad = [
            "",
            "x",
            "http://localhost",
            "http://localhost:1/x",
            "ftp://localhost:1",
            "http://::1:2380",
            "http://localhost:http",
            "http://local\0host:1",
        ];
        for bad in bad {
            assert!(!is_member_url(bad), "{bad}");
        }
    }

    #[cfg(feature = "dqlite")]
    #[test]
    fn the_address_of_a_member_has_no_query() {
        let address = |url| address_of(url).unwrap_or_default();
        assert_eq!(address(" https://[::1]:2380?a=b "), "[::1]:2380");
        assert_eq!(address("http://a:1#b"), "a:1");
        assert_eq!(address("unixs://a:1"), "unix://a:1");
        assert_eq!(address_of("unix://"), None);
    }
}
