//! Loads of a user, on servers with authentication.

use anyhow::{Context, Result};
use prost::Message;
use proto::authpb::{Permission, permission};
use proto::etcdserverpb as pb;

use crate::client::wire::{Segments, decode, frame};
use crate::client::{Connection, runtime};
use crate::load::Plan;

/// The user that [`enable_auth`] creates, and its role.
const USER: &str = "loadtest";
/// The password of the users that [`enable_auth`] creates.
const PASSWORD: &str = "loadtest";

/// Logs in once. All clients of the plan then use the token, on every endpoint.
pub(crate) fn log_in(plan: &mut Plan, name: &str, password: &str) -> Result<()> {
    let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    let response = runtime()?.block_on(async {
        let connection = plan.dialer.open(&plan.endpoints[0]).await?;
        call(&connection, "/etcdserverpb.Auth/Authenticate", &request).await
    })?;
    plan.dialer.set_token(&decode::<pb::AuthenticateResponse>(response)?.token)
}

/// Enables authentication on a new server, and logs in as a user who may only read and write the prefix of the plan.
pub(crate) fn enable_auth(plan: &mut Plan) -> Result<()> {
    let prefix = plan.load.prefix.trim_end_matches('/');
    let perm = Some(Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: format!("{prefix}/").into(),
        // The character after the slash.
        range_end: format!("{prefix}0").into(),
    });
    runtime()?.block_on(async {
        let connection = &plan.dialer.open(&plan.endpoints[0]).await?;
        for name in ["root", USER] {
            let name = || name.to_owned();
            let user =
                pb::AuthUserAddRequest { name: name(), password: PASSWORD.to_owned(), ..Default::default() };
            call(connection, "/etcdserverpb.Auth/UserAdd", &user).await?;
            call(connection, "/etcdserverpb.Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name() }).await?;
            let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
            call(connection, "/etcdserverpb.Auth/UserGrantRole", &grant).await?;
        }
        let grant = pb::AuthRoleGrantPermissionRequest { name: USER.to_owned(), perm };
        call(connection, "/etcdserverpb.Auth/RoleGrantPermission", &grant).await?;
        call(connection, "/etcdserverpb.Auth/AuthEnable", &pb::AuthEnableRequest {}).await
    })?;
    log_in(plan, USER, PASSWORD)
}

async fn call(connection: &Connection, method: &'static str, request: &impl Message) -> Result<Segments> {
    connection.route(method)?.call(frame(request)).await.with_context(|| format!("{method} failed"))
}
