//! The Auth service: users, roles and permissions, and the checks that all services make with them.
//!
//! The rules are in `model/src/auth.rs`. Changes are commands. Reads are linearizable, as in etcd, which proposes them too.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use model::{Access, AuthChange, Caller, Command, CommandError};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::ResponseHeader;
use proto::etcdserverpb::auth_server::Auth;
use tonic::{Request, Response, Status};

use super::range_response::respond;
use super::status;
use crate::api::authentication::{AuthenticationError, Credentials};
use crate::api::context::Context;
use crate::etcd_messages::{check_size, permission, permission_message};

/// Users and roles.
pub(super) struct AuthService {
    pub(super) context: Arc<Context>,
}

/// The credentials of a request, for streams that authenticate each of their messages.
pub(super) fn credentials<T>(request: &Request<T>) -> Credentials {
    Credentials::new(request.metadata().as_ref(), request.extensions())
}

/// Separates the message of a request from the credentials, for calls that need these only later.
pub(super) fn split<T>(request: Request<T>) -> (Request<()>, T) {
    let (metadata, extensions, message) = request.into_parts();
    (Request::from_parts(metadata, extensions, ()), message)
}

impl Context {
    /// Who sends a request.
    ///
    /// # Errors
    /// The token is invalid.
    pub(super) async fn caller<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        // Without authentication, this must cost nothing.
        match self.store.is_auth_enabled() {
            true => self.authenticate(&credentials(request)).await,
            false => Ok(Caller::Client(None)),
        }
    }

    /// Who sent these credentials.
    ///
    /// # Errors
    /// The token is invalid.
    pub(super) async fn authenticate(&self, credentials: &Credentials) -> Result<Caller, Status> {
        let store = &self.store;
        if !store.is_auth_enabled() {
            return Ok(Caller::Client(None));
        }
        let mut client = self.authenticator.client(credentials, &store.auth());
        if client.is_err() {
            // This member may lag behind the one that issued the token.
            store.linearize().await.map_err(status::status)?;
            client = self.authenticator.client(credentials, &store.auth());
        }
        client.map(Caller::Client).map_err(status::rejected)
    }

    /// Checks whether the caller may do this. Commands are checked later, when they are decided.
    ///
    /// # Errors
    /// The reason why the caller may not.
    pub(super) fn authorize(&self, caller: &Caller, access: Access<'_>) -> Result<(), Status> {
        self.store.authorize(caller, access).map_err(status::status)
    }

    /// Authenticates and authorizes a request that is no command.
    ///
    /// # Errors
    /// The token is invalid, or the caller may not do this.
    pub(super) async fn require<T>(
        &self,
        request: &Request<T>,
        access: Access<'_>,
    ) -> Result<Caller, Status> {
        let caller = self.caller(request).await?;
        self.authorize(&caller, access)?;
        Ok(caller)
    }

    /// Checks after a read that users and roles are still those that permitted it, as etcd's `doSerialize` does.
    ///
    /// # Errors
    /// The client must authenticate again.
    pub(super) fn check_unchanged(&self, caller: &Caller) -> Result<(), Status> {
        match caller {
            Caller::Client(Some(client)) if client.revision != self.store.auth().revision => {
                Err(status::rejected(CommandError::OldAuthRevision))
            }
            _ => Ok(()),
        }
    }
}

/// The status of a failed authentication.
fn failed(error: AuthenticationError) -> Status {
    match error {
        AuthenticationError::Request(error) => status::status(error),
        AuthenticationError::Other(text) => Status::unknown(text),
    }
}

impl AuthService {
    /// Changes users or roles. Returns the header of the response.
    async fn change<T: Message>(
        &self,
        request: &Request<T>,
        change: AuthChange,
    ) -> Result<Option<ResponseHeader>, Status> {
        check_size(request.get_ref(), self.context.limits.max_request_bytes).map_err(status::rejected)?;
        let caller = self.context.caller(request).await?;
        let committed = self.context.store.submit_for(caller, Command::Auth(change)).await;
        Ok(self.context.header(committed.map_err(status::status)?.revision))
    }

    /// The newest users and roles, if the client may read them.
    async fn read<T>(&self, request: &Request<T>, access: Access<'_>) -> Result<Arc<model::Auth>, Status> {
        self.context.store.linearize().await.map_err(status::status)?;
        self.context.require(request, access).await?;
        Ok(self.context.store.auth())
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        self.context.store.linearize().await.map_err(status::status)?;
        self.context.caller(&request).await?;
        let (header, auth) = (self.context.header_now(), self.context.store.auth());
        let response = pb::AuthStatusResponse { header, enabled: auth.enabled, auth_revision: auth.revision };
        Ok(Response::new(response))
    }

    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        let header = self.change(&request, AuthChange::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        let header = self.change(&request, AuthChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let store = &self.context.store;
        store.linearize().await.map_err(status::status)?;
        let token = self.context.authenticator.issue_token(store, &name, &password).await.map_err(failed)?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.context.header_now(), token }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        // Before the hash, which takes long.
        self.context.require(&request, Access::Admin).await?;
        let pb::AuthUserAddRequest { name: user, password, options, .. } = request.get_ref().clone();
        let no_password = options.is_some_and(|options| options.no_password);
        let password = match no_password {
            true => Bytes::new(),
            false => self.context.authenticator.hash(password).await.map_err(failed)?,
        };
        let header = self.change(&request, AuthChange::AddUser { user, password, no_password }).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let name = &request.get_ref().name;
        let auth = self.read(&request, Access::User(name)).await?;
        let user = auth.users.get(name).ok_or_else(|| status::rejected(CommandError::UserNotFound))?;
        let roles = user.roles.iter().cloned().collect();
        respond(&self.context.responses, pb::AuthUserGetResponse { header: self.context.header_now(), roles })
            .await
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let users = self.read(&request, Access::Admin).await?.users.keys().cloned().collect();
        respond(
            &self.context.responses,
            pb::AuthUserListResponse { header: self.context.header_now(), users },
        )
        .await
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let user = request.get_ref().name.clone();
        let header = self.change(&request, AuthChange::DeleteUser { user }).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        self.context.require(&request, Access::Admin).await?;
        let pb::AuthUserChangePasswordRequest { name: user, password, hashed_password } =
            request.get_ref().clone();
        // As in etcd, an administrator may send the hash instead, and a user without password ignores both.
        let password = match password.is_empty() {
            true => BASE64_STANDARD.decode(hashed_password).map(Bytes::from),
            false => Ok(self.context.authenticator.hash(password).await.map_err(failed)?),
        };
        let has_password = self.context.store.auth().users.get(&user).is_some_and(|user| !user.no_password);
        let password = match password {
            Err(_) if has_password => return Err(status::rejected(CommandError::NoPasswordUser)),
            password => password.unwrap_or_default(),
        };
        let header = self.change(&request, AuthChange::ChangePassword { user, password }).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::GrantRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let pb::AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::RevokeRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let role = request.get_ref().name.clone();
        let header = self.change(&request, AuthChange::AddRole { role }).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let role = &request.get_ref().role;
        let permissions = self.read(&request, Access::Role(role)).await?.permissions(role);
        let permissions = permissions.ok_or_else(|| status::rejected(CommandError::RoleNotFound))?;
        let perm = permissions.into_iter().map(permission_message).collect();
        respond(&self.context.responses, pb::AuthRoleGetResponse { header: self.context.header_now(), perm })
            .await
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let roles = self.read(&request, Access::Admin).await?.roles.keys().cloned().collect();
        respond(
            &self.context.responses,
            pb::AuthRoleListResponse { header: self.context.header_now(), roles },
        )
        .await
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let role = request.get_ref().role.clone();
        let header = self.change(&request, AuthChange::DeleteRole { role }).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        let pb::AuthRoleGrantPermissionRequest { name: role, perm } = request.get_ref().clone();
        let change = AuthChange::GrantPermission { role, permission: perm.map(permission) };
        let header = self.change(&request, change).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::RevokePermission { role, key, range_end }).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}
