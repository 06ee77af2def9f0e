//! Finds the user of a client, as etcd's `AuthInfoFromCtx` does, and checks passwords.
//!
//! A client sends a token as the metadata `token` or `authorization`. Without one, the common name of its certificate is the
//! name of its user. What a user may do is decided in `model/src/authorize.rs`.

use std::ops::RangeInclusive;
use std::sync::Arc;

use actors::{RequestError, Store};
use anyhow::Result;
use bcrypt::HashParts;
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, HeaderValue};
use model::{Auth, AuthChange, AuthInfo, Caller, Command, CommandError, User};
use ring::rand::{SystemRandom, generate};
use thiserror::Error;
use tokio::sync::Semaphore;

use super::tokens::Tokens;
use crate::config::{AuthConfig, TokenFormat};

/// The metadata with the token.
const TOKEN: &str = "token";
/// The longest password that bcrypt can hash, bytes.
const MAX_PASSWORD: usize = 72;
/// The costs with which bcrypt computes a hash.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;

/// The common name of the client certificate, as an extension of a request. Only requests of listeners that require
/// certificates have it (`--client-cert-auth`).
#[derive(Clone, Debug)]
pub(crate) struct CommonName(pub(crate) Arc<str>);

/// What a client has sent to authenticate.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    token: Option<HeaderValue>,
    common_name: Option<CommonName>,
}

impl Credentials {
    pub(super) fn new(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let token = headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION));
        Self { token: token.cloned(), common_name: extensions.get().cloned() }
    }
}

/// Why a client gets no token or no password.
#[derive(Debug, Error)]
pub(super) enum AuthenticationError {
    #[error(transparent)]
    Request(#[from] RequestError),
    /// An error without a code in etcd.
    #[error("{0}")]
    Other(String),
}

impl From<CommandError> for AuthenticationError {
    fn from(error: CommandError) -> Self {
        Self::Request(error.into())
    }
}

/// Checks tokens and passwords.
pub(crate) struct Authenticator {
    tokens: Tokens,
    bcrypt_cost: u32,
    /// Limits the passwords that are checked at the same time: each takes a core for long, by design.
    password_checks: Arc<Semaphore>,
}

impl Authenticator {
    /// Reads the keys for tokens.
    ///
    /// # Errors
    /// If a key is missing or invalid.
    pub(crate) fn new(config: &AuthConfig) -> Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            tokens: Tokens::new(config)?,
            bcrypt_cost: config.bcrypt_cost,
            password_checks: Arc::new(Semaphore::new((cores / 2).max(1))),
        })
    }

    /// The client that sent these credentials; none if it sent none.
    ///
    /// # Errors
    /// The token is invalid.
    pub(super) fn client(
        &self,
        credentials: &Credentials,
        auth: &Auth,
    ) -> Result<Option<Arc<AuthInfo>>, CommandError> {
        if let Some(token) = &credentials.token {
            // Faster than `to_str`, which checks one byte at a time.
            let token = str::from_utf8(token.as_bytes())
                .ok()
                .map(|token| token.strip_prefix("Bearer ").unwrap_or(token));
            let client = token.and_then(|token| self.tokens.verify(token, auth));
            return client.map(Some).ok_or(CommandError::InvalidAuthToken);
        }
        Ok(credentials.common_name.as_ref().map(|CommonName(name)| {
            Arc::new(AuthInfo { user: name.as_ref().to_owned(), revision: auth.revision })
        }))
    }

    /// A token for a user with this password.
    pub(super) async fn issue_token(
        &self,
        store: &Store,
        name: &str,
        password: &str,
    ) -> Result<String, AuthenticationError> {
        loop {
            let auth = store.auth();
            if !auth.enabled {
                return Err(CommandError::AuthNotEnabled.into());
            }
            self.check_password(auth.users.get(name), password.to_owned()).await?;
            if self.tokens.are_simple() && auth.token_key.is_empty() {
                set_token_key(store, auth.revision).await?;
            }
            // The password may have changed during the check.
            let newest = store.auth();
            if newest.revision == auth.revision {
                return self.tokens.issue(name, &newest).map_err(AuthenticationError::Other);
            }
        }
    }

    /// Checks the password of a user. Computes one hash in every case, so that the duration does not show which names exist.
    async fn check_password(&self, user: Option<&User>, password: String) -> Result<(), RequestError> {
        let hash = hash_to_check(user, self.bcrypt_cost);
        let matches = self.blocking(move || bcrypt::verify(password, &hash).unwrap_or(false));
        match matches.await? && user.and_then(password_hash).is_some() {
            true => Ok(()),
            false if user.is_some_and(|user| user.no_password) => Err(CommandError::NoPasswordUser.into()),
            false => Err(CommandError::AuthFailed.into()),
        }
    }

    /// The hash of a new password.
    pub(super) async fn hash(&self, password: String) -> Result<Bytes, AuthenticationError> {
        if password.len() > MAX_PASSWORD {
            // The error of Go's library.
            let text = "bcrypt: password length exceeds 72 bytes";
            return Err(AuthenticationError::Other(text.to_owned()));
        }
        let cost = self.bcrypt_cost;
        let hash = self.blocking(move || bcrypt::hash(password, cost)).await?;
        hash.map(Bytes::from).map_err(|error| AuthenticationError::Other(error.to_string()))
    }

    async fn blocking<T: Send + 'static>(
        &self,
        compute: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let permit = Arc::clone(&self.password_checks).acquire_owned().await;
        // The function goes on if the client cancels the call, and keeps its permit.
        let compute = move || {
            let _permit = permit;
            compute()
        };
        tokio::task::spawn_blocking(compute).await.map_err(|_| RequestError::Stopped)
    }
}

/// Warns at the start and after each change if no administrator can log in on this member. etcd accepts such changes, so they
/// cannot be rejected.
pub(crate) fn warn_of_lockouts(store: &Store, config: &AuthConfig) {
    // Root needs no password here, only a certificate of the authority.
    if config.uses_common_names {
        return;
    }
    let (mut changes, has_tokens) = (store.subscribe_to_auth(), config.tokens != TokenFormat::None);
    changes.mark_changed();
    tokio::spawn(async move {
        while changes.changed().await.is_ok() {
            let auth = Arc::clone(&changes.borrow_and_update());
            if let Some(reason) = lockout(&auth, has_tokens) {
                tracing::warn!(
                    reason,
                    "authentication is enabled, but no user with the role root can log in. To get back in, restart this \
                     server with an https URL and --client-cert-auth, connect with a client certificate for CN=root, and add a \
                     user with a password and the role root; see \"Root is locked out\" in SECURITY.md"
                );
            }
        }
    });
}

/// Why no administrator can log in with a password, if one has to.
fn lockout(auth: &Auth, has_tokens: bool) -> Option<&'static str> {
    if !auth.enabled {
        return None;
    }
    if !has_tokens {
        return Some("--auth-token is empty, so no password is accepted");
    }
    let has_password = auth.users.values().any(|user| user.is_admin() && password_hash(user).is_some());
    (!has_password).then_some("each of these users has no password, or an empty or invalid hash of one")
}

/// The hash of a user's password; none if no password can match. As in etcd, an administrator can store any bytes as the hash.
fn password_hash(user: &User) -> Option<&str> {
    let hash = str::from_utf8(&user.password).ok().filter(|_| !user.no_password)?;
    BCRYPT_COSTS.contains(&hash.parse::<HashParts>().ok()?.get_cost()).then_some(hash)
}

/// The hash of a user's password, or one that takes as long to check as a new one: its salt and its digest are zeros.
fn hash_to_check(user: Option<&User>, cost: u32) -> String {
    user.and_then(password_hash).map_or_else(|| format!("$2b${cost:02}${}", ".".repeat(53)), str::to_owned)
}

/// Makes the key that signs simple tokens, unless another member does that at the same time. Only `root` may, also in the
/// name of another user.
async fn set_token_key(store: &Store, revision: u64) -> Result<(), AuthenticationError> {
    let random = generate::<[u8; 32]>(&SystemRandom::new());
    let random = random.map_err(|_| AuthenticationError::Other("no random numbers".to_owned()))?;
    let change = AuthChange::SetTokenKey(Bytes::copy_from_slice(&random.expose()));
    let root = Caller::Client(Some(Arc::new(AuthInfo { user: "root".to_owned(), revision })));
    Ok(store.submit_for(root, Command::Auth(change)).await.map(drop)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(hash: impl Into<Bytes>) -> User {
        User { password: hash.into(), ..User::default() }
    }

    #[test]
    fn one_administrator_with_a_password_prevents_a_lockout() {
        let admin = |user| User { roles: ["root".to_owned()].into(), ..user };
        let valid = user(bcrypt::hash("secret", 4).unwrap());
        let users = [("root".to_owned(), admin(user(""))), ("alice".to_owned(), valid.clone())];
        let mut auth = Auth { users: users.into(), ..Auth::default() };
        assert_eq!(lockout(&auth, false), None, "not enabled");
        auth.enabled = true;
        assert!(lockout(&auth, true).is_some());
        auth.users.insert("bob".to_owned(), admin(valid));
        assert_eq!(lockout(&auth, true), None);
        assert!(lockout(&auth, false).is_some());
    }

    /// bcrypt returns an error at once, and `Ok` only after all rounds of the cost.
    #[test]
    fn every_wrong_password_costs_one_hash() {
        let hash = bcrypt::hash("secret", 5).unwrap();
        let users = [
            None,
            Some(user(hash.clone())),
            Some(User { no_password: true, ..user("") }),
            Some(user("")),
            Some(user("no hash")),
            Some(user(vec![0xff; 60])),
            Some(user(hash.replace("$05$", "$03$"))),
            Some(user(hash.replace("$05$", "$32$"))),
        ];
        for user in users {
            let checked = hash_to_check(user.as_ref(), 5);
            assert_eq!(checked.parse::<HashParts>().unwrap().get_cost(), 5, "{user:?}");
            assert!(!bcrypt::verify("", &checked).unwrap(), "{user:?}");
        }
        assert_eq!(hash_to_check(Some(&user(hash.clone())), 6), hash);
    }
}
