//! Who may do what. [`Access`] names what a request does, and [`Auth::check`] decides whether its [`Caller`] may do that, as
//! etcd's `etcdserver/apply/auth.go`.
//!
//! A write is checked when it is decided, so a permission that was revoked before it has no effect any more.

use bytes::Bytes;

use crate::{
    Auth, AuthInfo, Caller, Command, CommandError, DeleteRange, KeyRange, LeaseId, Operation, Permission,
    PermissionKind, Put, Txn, User, key_after,
};

/// What a request does, as far as permissions concern it.
#[derive(Clone, Copy, Debug)]
pub enum Access<'a> {
    /// Something that every user may do.
    Any,
    /// Something that needs the role `root`.
    Admin,
    /// Read the keys of a range.
    Read(&'a KeyRange),
    /// Carry out a command.
    Command(&'a Command),
    /// Evaluate a transaction.
    Txn(&'a Txn),
    /// Keep a lease alive. As for its end, the user must be able to write all of its keys.
    KeepAlive(LeaseId),
    /// Read the keys of a lease.
    LeaseKeys(LeaseId),
    /// Read the roles of a user.
    User(&'a str),
    /// Read the permissions of a role.
    Role(&'a str),
}

/// Returns the keys that are attached to a lease.
pub(crate) type LeaseKeys<'a> = &'a dyn Fn(LeaseId) -> Vec<Bytes>;

impl Auth {
    /// Whether the caller may do this.
    ///
    /// # Errors
    /// Those of etcd: [`CommandError::EmptyUser`] for a client without a user, [`CommandError::OldAuthRevision`] for one that
    /// must authenticate again, [`CommandError::PermissionDenied`].
    pub(crate) fn check(
        &self,
        caller: &Caller,
        access: Access<'_>,
        lease_keys: LeaseKeys<'_>,
    ) -> Result<(), CommandError> {
        let client = match caller {
            Caller::Client(client) if self.enabled => client,
            _ => return Ok(()),
        };
        Check { auth: self, client: client.as_deref(), lease_keys }.check(access)
    }
}

/// The check of one request of a client, while authentication is enabled.
struct Check<'a> {
    auth: &'a Auth,
    client: Option<&'a AuthInfo>,
    lease_keys: LeaseKeys<'a>,
}

impl Check<'_> {
    fn check(&self, access: Access<'_>) -> Result<(), CommandError> {
        match access {
            Access::Any => self.client.map(drop).ok_or(CommandError::EmptyUser),
            Access::Admin => self.check_admin(),
            Access::Read(range) => self.check_range(range, false),
            Access::Txn(txn) => self.check_txn(txn),
            Access::KeepAlive(lease) => self.check_lease(lease, true),
            Access::LeaseKeys(lease) => self.check_lease(lease, false),
            Access::User(name) => match self.client {
                Some(client) if client.user == name => Ok(()),
                _ => self.check_admin(),
            },
            Access::Role(name) => match self.user() {
                Some(user) if user.roles.contains(name) => Ok(()),
                _ => self.check_admin(),
            },
            Access::Command(command) => self.check_command(command),
        }
    }

    fn check_command(&self, command: &Command) -> Result<(), CommandError> {
        match command {
            Command::Put(put) => self.check_put(put),
            Command::DeleteRange(delete) => self.check_delete(delete),
            Command::Txn(txn) => self.check_txn(txn),
            Command::LeaseGrant(_) => self.check(Access::Any),
            Command::LeaseRevoke(lease) => self.check_lease(*lease, true),
            Command::Compact(_) | Command::Alarm(_) | Command::Auth(_) => self.check_admin(),
            // Clients cannot send them.
            Command::LeaseRenew { .. } | Command::Purge(_) => Err(CommandError::PermissionDenied),
        }
    }

    fn check_admin(&self) -> Result<(), CommandError> {
        let client = self.client.filter(|client| !client.user.is_empty()).ok_or(CommandError::EmptyUser)?;
        let user = self.auth.users.get(&client.user).ok_or(CommandError::UserNotFound)?;
        if user.is_admin() { Ok(()) } else { Err(CommandError::PermissionDenied) }
    }

    fn user(&self) -> Option<&User> {
        self.auth.users.get(&self.client?.user)
    }

    fn check_put(&self, put: &Put) -> Result<(), CommandError> {
        let range = KeyRange::Single(put.key.clone());
        self.check_range(&range, true)?;
        // A user who may not write the other keys of the lease could not revoke it, and so may not use it.
        if put.lease != LeaseId::NONE {
            self.check_lease(put.lease, true)?;
        }
        if put.prev_kv { self.check_range(&range, false) } else { Ok(()) }
    }

    fn check_delete(&self, delete: &DeleteRange) -> Result<(), CommandError> {
        self.check_range(&delete.range, true)?;
        if delete.prev_kv { self.check_range(&delete.range, false) } else { Ok(()) }
    }

    /// Checks the conditions and both branches, because the error must not tell which one is taken.
    fn check_txn(&self, txn: &Txn) -> Result<(), CommandError> {
        txn.compare.iter().try_for_each(|compare| self.check_range(&compare.range, false))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|operation| match operation {
            Operation::Range(query) => self.check_range(&query.range, false),
            Operation::Put(put) => self.check_put(put),
            Operation::DeleteRange(delete) => self.check_delete(delete),
            Operation::Txn(inner) => self.check_txn(inner),
            Operation::Missing => Ok(()),
        })
    }

    /// Checks the access to all keys of a lease.
    fn check_lease(&self, lease: LeaseId, writes: bool) -> Result<(), CommandError> {
        self.check(Access::Any)?;
        if self.check_admin().is_ok() {
            return Ok(());
        }
        let keys = (self.lease_keys)(lease);
        keys.into_iter().try_for_each(|key| self.check_range(&KeyRange::Single(key), writes))
    }

    fn check_range(&self, range: &KeyRange, writes: bool) -> Result<(), CommandError> {
        let client = self.client.filter(|client| client.revision > 0).ok_or(CommandError::EmptyUser)?;
        if client.revision < self.auth.revision {
            return Err(CommandError::OldAuthRevision);
        }
        let user = self.user().ok_or(CommandError::PermissionDenied)?;
        let roles = user.roles.iter().filter_map(|role| self.auth.roles.get(role));
        let find = |key: &[u8]| roles.clone().find_map(|role| permission_for(role, key, writes));
        if user.is_admin() || covers(find, range) {
            return Ok(());
        }
        Err(CommandError::PermissionDenied)
    }
}

impl Permission {
    fn contains(&self, key: &[u8]) -> bool {
        match self.range_end.as_ref() {
            [] => key == self.key,
            [0] => key >= self.key.as_ref(),
            end => key >= self.key.as_ref() && key < end,
        }
    }

    /// The first key after the range; none if it has no end.
    fn end(&self) -> Option<Bytes> {
        match self.range_end.as_ref() {
            [] => Some(key_after(&self.key)),
            [0] => None,
            _ => Some(self.range_end.clone()),
        }
    }

    fn permits(&self, writes: bool) -> bool {
        match self.kind {
            PermissionKind::Read => !writes,
            PermissionKind::Write => writes,
            PermissionKind::ReadWrite => true,
            PermissionKind::Unknown(_) => false,
        }
    }
}

/// A permission of a role for this access to a key. The search begins with the nearest one before the key, so it does not take
/// longer for a role with many separate ranges.
fn permission_for<'a>(role: &'a [Permission], key: &[u8], writes: bool) -> Option<&'a Permission> {
    let before = &role[..role.partition_point(|granted| granted.key.as_ref() <= key)];
    before.iter().rfind(|granted| granted.permits(writes) && granted.contains(key))
}

/// Whether the permissions that `find` returns for single keys cover a range together. An empty range counts as its start, as in
/// etcd.
fn covers<'a>(find: impl Fn(&[u8]) -> Option<&'a Permission>, range: &KeyRange) -> bool {
    if let KeyRange::Single(key) = range {
        return find(key).is_some();
    }
    // Everything before this key is covered.
    let mut reached = range.start().clone();
    while let Some(granted) = find(&reached) {
        match granted.end() {
            Some(end) if range.end().is_none_or(|wanted| end < *wanted) => reached = end,
            _ => return true,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::AuthChange;
    use crate::auth::ROOT;

    fn permission((key, range_end, kind): (u8, u8, u8)) -> Permission {
        let kind = PermissionKind::from_number(kind.into());
        // Zero stands for a single key, and one for a range without end.
        let range_end = match range_end {
            0 => Bytes::new(),
            1 => Bytes::from_static(&[0]),
            end => Bytes::from(vec![end]),
        };
        Permission { kind, key: Bytes::from(vec![key]), range_end }
    }

    proptest! {
        /// A range is covered if every key in it is. Keys of one and two bytes stand for all.
        #[test]
        fn permissions_cover_ranges_together(
            granted in vec((2..8_u8, 0..8_u8, 0..3_u8).prop_map(permission), 0..5),
            (start, end) in (2..8_u8, 1..9_u8),
        ) {
            let mut granted: Vec<_> = granted.into_iter().filter(Permission::is_valid).collect();
            granted.sort_by(|one, other| one.key.cmp(&other.key));
            let range = KeyRange::new(Bytes::from(vec![start]), Bytes::from(vec![if end == 1 { 0 } else { end }]));
            prop_assume!(!range.is_empty());
            let keys = (2..=9_u8).flat_map(|first| [vec![first], vec![first, 0]]);
            let mut keys = keys.filter(|key| range.contains(key));
            let expected = keys.all(|key| granted.iter().any(|granted| granted.permits(true) && granted.contains(&key)));
            prop_assert_eq!(covers(|key| permission_for(&granted, key, true), &range), expected);
        }
    }

    /// A store with the users `root` and `alice`, who may write the keys from `a` to `c`.
    fn auth() -> Auth {
        let mut auth = Auth::default();
        let user = |user: &str| AuthChange::AddUser {
            user: user.to_owned(),
            password: Bytes::new(),
            no_password: true,
        };
        let grant =
            |user: &str, role: &str| AuthChange::GrantRole { user: user.to_owned(), role: role.to_owned() };
        let permission = Some(Permission {
            kind: PermissionKind::Write,
            key: Bytes::from_static(b"a"),
            range_end: Bytes::from_static(b"c"),
        });
        for change in [
            user(ROOT),
            user("alice"),
            AuthChange::AddRole { role: "writer".to_owned() },
            AuthChange::GrantPermission { role: "writer".to_owned(), permission },
            grant(ROOT, ROOT),
            grant("alice", "writer"),
            AuthChange::Enable,
        ] {
            auth.change(change).unwrap();
        }
        auth
    }

    fn put(key: &'static str, lease: i64) -> Command {
        let key = Bytes::from_static(key.as_bytes());
        Command::Put(Put { key, lease: LeaseId(lease), ..Put::default() })
    }

    #[test]
    fn a_command_needs_its_permissions_at_the_newest_revision() {
        let mut auth = auth();
        let check = |auth: &Auth, user: &str, revision, command: &Command| {
            let client = Caller::Client(Some(Arc::new(AuthInfo { user: user.to_owned(), revision })));
            // Lease 7 has a key that only root may write.
            let keys = |lease| if lease == LeaseId(7) { vec![Bytes::from_static(b"x")] } else { vec![] };
            auth.check(&client, Access::Command(command), &keys)
        };
        let revision = auth.revision;
        assert_eq!(check(&auth, "alice", revision, &put("b", 6)), Ok(()));
        assert_eq!(check(&auth, "alice", revision, &put("b", 7)), Err(CommandError::PermissionDenied));
        assert_eq!(check(&auth, "root", revision, &put("b", 7)), Ok(()));
        assert_eq!(check(&auth, "alice", revision, &put("c", 0)), Err(CommandError::PermissionDenied));
        assert_eq!(check(&auth, "bob", revision, &put("b", 0)), Err(CommandError::PermissionDenied));
        let revoke = Command::LeaseRevoke(LeaseId(7));
        assert_eq!(check(&auth, "alice", revision, &revoke), Err(CommandError::PermissionDenied));
        assert_eq!(auth.change(AuthChange::DeleteRole { role: "writer".to_owned() }), Ok(true));
        assert_eq!(check(&auth, "alice", revision, &put("b", 0)), Err(CommandError::OldAuthRevision));
        assert_eq!(check(&auth, "alice", revision + 1, &put("b", 0)), Err(CommandError::PermissionDenied));
    }

    #[test]
    fn root_cannot_lock_itself_out() {
        let mut auth = auth();
        let (user, role) = (|| ROOT.to_owned(), || ROOT.to_owned());
        for change in [
            AuthChange::DeleteUser { user: user() },
            AuthChange::RevokeRole { user: user(), role: role() },
            AuthChange::DeleteRole { role: role() },
        ] {
            assert_eq!(auth.change(change), Err(CommandError::InvalidAuthManagement));
        }
    }
}
