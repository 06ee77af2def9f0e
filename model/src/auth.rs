//! Users, roles and permissions, and the rules for their changes, which are those of etcd's `server/auth/store.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::CommandError;

/// The name of the user without whom authentication cannot be enabled, and of the role that permits everything.
pub(crate) const ROOT: &str = "root";

/// The most bytes that users and roles may have, enough for 100,000 users. etcd stores each one alone, and needs no such limit.
const MAX_BYTES: usize = 16 << 20;

/// Users and roles, and whether requests are checked against them.
///
/// The log stores all of it with each change: users and roles are few, and change rarely.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    /// Whether requests need a user.
    pub enabled: bool,
    /// Counts the changes of users, roles and permissions, from 1 on. A request that was authenticated before the newest one
    /// is rejected.
    pub revision: u64,
    /// Counts all changes. A member waits for this number to see a change that it has forwarded.
    pub changes: u64,
    /// The users by name.
    pub users: BTreeMap<String, User>,
    /// The permissions of each role, in the order of their keys.
    pub roles: BTreeMap<String, Vec<Permission>>,
    /// The key with which the members sign tokens; empty until the first one since authentication was enabled.
    pub token_key: Bytes,
}

/// A user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The bcrypt hash of the password.
    pub password: Bytes,
    /// Whether the user has no password, and authenticates by a client certificate only.
    pub no_password: bool,
    /// The names of the user's roles.
    pub roles: BTreeSet<String>,
}

impl User {
    /// Whether the user has the role `root`, which permits everything.
    #[must_use]
    pub fn is_admin(&self) -> bool {
        self.roles.contains(ROOT)
    }
}

/// What a role may do with a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    /// The type of access.
    pub kind: PermissionKind,
    /// The first key.
    pub key: Bytes,
    /// The end, under the rules of [`KeyRange::new`](crate::KeyRange::new).
    pub range_end: Bytes,
}

/// The type of access that a permission gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionKind {
    /// Ranges and watches.
    Read,
    /// Puts and deletes.
    Write,
    /// Both.
    ReadWrite,
    /// An enum value unknown to etcd, which stores it. It permits nothing.
    Unknown(i32),
}

impl PermissionKind {
    /// The number of the type in etcd's API. The log uses the same numbers.
    #[must_use]
    pub fn number(self) -> i32 {
        match self {
            Self::Read => 0,
            Self::Write => 1,
            Self::ReadWrite => 2,
            Self::Unknown(number) => number,
        }
    }

    /// The type with this number.
    #[must_use]
    pub fn from_number(number: i32) -> Self {
        match number {
            0 => Self::Read,
            1 => Self::Write,
            2 => Self::ReadWrite,
            other => Self::Unknown(other),
        }
    }
}

/// A change of users and roles.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of etcd's requests")]
pub enum AuthChange {
    /// Check requests from now on.
    Enable,
    /// Check requests no longer.
    Disable,
    /// Set the key for tokens unless there is one. Random numbers come from the caller to keep the rules pure.
    SetTokenKey(Bytes),
    /// Passwords are bcrypt hashes.
    AddUser {
        user: String,
        password: Bytes,
        no_password: bool,
    },
    DeleteUser {
        user: String,
    },
    ChangePassword {
        user: String,
        password: Bytes,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    AddRole {
        role: String,
    },
    DeleteRole {
        role: String,
    },
    GrantPermission {
        role: String,
        permission: Option<Permission>,
    },
    RevokePermission {
        role: String,
        key: Bytes,
        range_end: Bytes,
    },
}

/// Who sent a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The server itself, which may do everything: for example revoke an expired lease.
    Server,
    /// A client, with its user if it has authenticated.
    Client(Option<Arc<AuthInfo>>),
}

/// A client that has authenticated. The name is etcd's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthInfo {
    /// The name of the user.
    pub user: String,
    /// The [`Auth::revision`] at which the client was authenticated.
    pub revision: u64,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            changes: 0,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            token_key: Bytes::new(),
        }
    }
}

impl Auth {
    /// Users and roles after a change; none if it changes nothing.
    pub(crate) fn changed(&self, change: AuthChange) -> Result<Option<Self>, CommandError> {
        let mut next = self.clone();
        let has_changed = next.change(change)?;
        // What shrinks is the way out.
        if next.size() > MAX_BYTES.max(self.size()) {
            return Err(CommandError::NoSpace);
        }
        next.changes += 1;
        Ok(has_changed.then_some(next))
    }

    /// Makes a change. Returns whether it had an effect. A change that fails may have begun.
    pub(crate) fn change(&mut self, change: AuthChange) -> Result<bool, CommandError> {
        // Without this user and role, authentication could not be disabled again.
        let enabled = self.enabled;
        let is_protected = move |user: &str, role: &str| enabled && user == ROOT && role == ROOT;
        match change {
            AuthChange::Enable => {
                let root = self.users.get(ROOT).ok_or(CommandError::RootUserNotFound)?;
                if !root.is_admin() {
                    return Err(CommandError::RootRoleNotGranted);
                }
                // The revision stays. Earlier tokens become invalid, because the next login creates a new key.
                let was_enabled = std::mem::replace(&mut self.enabled, true);
                if !was_enabled {
                    self.token_key = Bytes::new();
                }
                return Ok(!was_enabled);
            }
            AuthChange::Disable if !self.enabled => return Ok(false),
            AuthChange::Disable => self.enabled = false,
            AuthChange::SetTokenKey(key) => {
                let is_missing = self.token_key.is_empty();
                if is_missing {
                    self.token_key = key;
                }
                return Ok(is_missing);
            }
            AuthChange::AddUser { user, .. } if user.is_empty() => return Err(CommandError::EmptyUser),
            AuthChange::AddUser { user, .. } if self.users.contains_key(&user) => {
                return Err(CommandError::UserExists);
            }
            AuthChange::AddUser { user, password, no_password } => {
                self.users.insert(user, User { password, no_password, roles: BTreeSet::new() });
            }
            AuthChange::DeleteUser { user } if is_protected(&user, ROOT) => {
                return Err(CommandError::InvalidAuthManagement);
            }
            AuthChange::DeleteUser { user } => {
                self.users.remove(&user).ok_or(CommandError::UserNotFound)?;
            }
            AuthChange::ChangePassword { user, password } => {
                let user = self.user_mut(&user)?;
                if !user.no_password {
                    user.password = password;
                }
            }
            AuthChange::GrantRole { user, role } => {
                let exists = role == ROOT || self.roles.contains_key(&role);
                let user = self.user_mut(&user)?;
                if !exists {
                    return Err(CommandError::RoleNotFound);
                }
                if !user.roles.insert(role) {
                    return Ok(false);
                }
            }
            AuthChange::RevokeRole { user, role } if is_protected(&user, &role) => {
                return Err(CommandError::InvalidAuthManagement);
            }
            AuthChange::RevokeRole { user, role } => {
                if !self.user_mut(&user)?.roles.remove(&role) {
                    return Err(CommandError::RoleNotGranted);
                }
            }
            AuthChange::AddRole { role } if role.is_empty() => return Err(CommandError::EmptyRole),
            AuthChange::AddRole { role } if self.roles.contains_key(&role) => {
                return Err(CommandError::RoleExists);
            }
            AuthChange::AddRole { role } => drop(self.roles.insert(role, Vec::new())),
            AuthChange::DeleteRole { role } if is_protected(ROOT, &role) => {
                return Err(CommandError::InvalidAuthManagement);
            }
            AuthChange::DeleteRole { role } => {
                self.roles.remove(&role).ok_or(CommandError::RoleNotFound)?;
                for user in self.users.values_mut() {
                    user.roles.remove(&role);
                }
            }
            AuthChange::GrantPermission { role, permission } => {
                let permission = permission.ok_or(CommandError::PermissionNotGiven)?;
                if !permission.is_valid() {
                    return Err(CommandError::InvalidAuthManagement);
                }
                grant(self.role_mut(&role)?, permission);
            }
            AuthChange::RevokePermission { role, key, range_end } => {
                let permissions = self.role_mut(&role)?;
                let before = permissions.len();
                permissions.retain(|granted| granted.key != key || granted.range_end != range_end);
                if permissions.len() == before {
                    return Err(CommandError::PermissionNotGranted);
                }
            }
        }
        self.revision += 1;
        Ok(true)
    }

    /// The bytes of all names, passwords and permissions.
    fn size(&self) -> usize {
        let user = |(name, user): (&String, &User)| {
            name.len() + user.password.len() + user.roles.iter().map(String::len).sum::<usize>()
        };
        let permission = |permission: &Permission| permission.key.len() + permission.range_end.len();
        let role = |(name, permissions): (&String, &Vec<Permission>)| {
            name.len() + permissions.iter().map(permission).sum::<usize>()
        };
        self.users.iter().map(user).sum::<usize>() + self.roles.iter().map(role).sum::<usize>()
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, CommandError> {
        self.users.get_mut(name).ok_or(CommandError::UserNotFound)
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Vec<Permission>, CommandError> {
        self.roles.get_mut(name).ok_or(CommandError::RoleNotFound)
    }

    /// The permissions of a role as clients see them.
    #[must_use]
    pub fn permissions(&self, role: &str) -> Option<Vec<Permission>> {
        let granted = self.roles.get(role)?;
        Some(match role {
            ROOT => {
                let everything = Bytes::from_static(b"\0");
                vec![Permission { kind: PermissionKind::ReadWrite, key: Bytes::new(), range_end: everything }]
            }
            _ => granted.clone(),
        })
    }
}

/// Adds a permission to a role, or changes the type of one for the same range.
///
/// Like etcd, compares only the first permission with the same key. So a role can have two permissions for a range.
fn grant(permissions: &mut Vec<Permission>, new: Permission) {
    let place = permissions.partition_point(|granted| granted.key < new.key);
    match permissions.get_mut(place) {
        Some(granted) if granted.key == new.key && granted.range_end == new.range_end => {
            granted.kind = new.kind;
        }
        _ => {
            let end = permissions.partition_point(|granted| granted.key <= new.key);
            permissions.insert(end, new);
        }
    }
}

impl Permission {
    /// Whether the range can contain a key.
    pub(crate) fn is_valid(&self) -> bool {
        !self.key.is_empty()
            && (self.range_end.is_empty() || self.range_end.as_ref() == [0] || self.key < self.range_end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_roles_have_a_limit_and_can_shrink_then() {
        let mut auth = Auth::default();
        let long = |first: char| format!("{first}{}", "x".repeat(MAX_BYTES / 2));
        let add = |role| AuthChange::AddRole { role };
        for role in [long('a'), "b".to_owned()] {
            auth = auth.changed(add(role)).unwrap().unwrap();
        }
        assert_eq!(auth.changed(add(long('c'))), Err(CommandError::NoSpace));
        // An older release had no limit.
        auth.change(add(long('c'))).unwrap();
        assert!(auth.changed(AuthChange::DeleteRole { role: "b".to_owned() }).unwrap().is_some());
    }
}
