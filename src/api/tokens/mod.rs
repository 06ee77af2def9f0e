//! Tokens: what a client gets for its name and password, and sends with each request.
//!
//! Both kinds of `--auth-token` are JSON Web Tokens (RFC 7519). A simple token of etcd is a random name that all members have
//! to remember. Here the members verify it by a key in the log, so it works on each member at once, and after a restart.
//!
//! | | `simple` | `jwt` |
//! |---|---|---|
//! | key | from the log, and the hash of the user's password | files |
//! | valid for | `--auth-token-ttl` after its last use on a member | the option `ttl` |
//! | ends early | with a new password, with the user, or when authentication is disabled | when users or roles change |

mod signatures;

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation, decode, encode,
};
use model::{Auth, AuthInfo, CommandError};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::config::{AuthConfig, JwtConfig, TokenFormat};

/// The most verified tokens that are remembered. Others are verified again.
const MAX_VERIFIED: usize = 10_000;
/// How long a token without an expiry is remembered.
const REMEMBERED: Duration = Duration::from_secs(300);
/// A use extends a simple token by this much more than its TTL, so that most uses have nothing to write. etcd's live up to a second longer.
const SLACK: Duration = Duration::from_millis(100);

/// Issues and verifies tokens.
pub(crate) struct Tokens {
    format: Format,
    ttl: Duration,
    /// Tokens that were verified before, because a signature takes longer to verify than a key to read.
    verified: RwLock<HashMap<String, Verified>>,
}

enum Format {
    /// Clients can only authenticate by certificates.
    None,
    Simple,
    Jwt {
        algorithm: Algorithm,
        /// None if this member has only the public key.
        signing: Option<EncodingKey>,
        verifying: DecodingKey,
    },
}

struct Verified {
    client: Arc<AuthInfo>,
    /// [`Auth::changes`] at the verification.
    changes: u64,
    expires: Instant,
}

/// The content of a token, as in etcd.
#[derive(Serialize, Deserialize)]
struct Claims {
    username: String,
    /// The revision of users and roles.
    revision: u64,
    /// Seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    exp: Option<u64>,
}

impl Tokens {
    /// Reads the keys.
    ///
    /// # Errors
    /// If a key is missing or does not fit the method, or if the two keys do not belong together.
    pub(crate) fn new(config: &AuthConfig) -> Result<Self> {
        signatures::install();
        let format = match &config.tokens {
            TokenFormat::None => Format::None,
            TokenFormat::Simple => Format::Simple,
            TokenFormat::Jwt(jwt) => read_keys(jwt).context("--auth-token")?,
        };
        Ok(Self { format, ttl: config.token_ttl, verified: RwLock::default() })
    }

    /// Whether tokens need [`Auth::token_key`].
    pub(super) fn are_simple(&self) -> bool {
        matches!(self.format, Format::Simple)
    }

    /// Issues a token for a user whose password was verified.
    ///
    /// # Errors
    /// The text for the client.
    pub(super) fn issue(&self, user: &str, auth: &Auth) -> Result<String, String> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let exp = Some((now + self.ttl).as_secs());
        let claims = Claims { username: user.to_owned(), revision: auth.revision, exp };
        let token = match &self.format {
            Format::None => return Err(CommandError::AuthFailed.to_string()),
            Format::Simple => {
                let key = simple_key(auth, user).ok_or_else(|| CommandError::AuthFailed.to_string())?;
                EncodingKey::from_secret(&key).and_then(|key| encode(&Header::default(), &claims, &key))
            }
            Format::Jwt { signing: None, .. } => {
                return Err("auth: token signing attempted with verify-only key".to_owned());
            }
            Format::Jwt { algorithm, signing: Some(key), .. } => {
                encode(&Header::new(*algorithm), &claims, key)
            }
        };
        token.map_err(|error| error.to_string())
    }

    /// The client that a token belongs to; none if the token is invalid or has expired.
    pub(super) fn verify(&self, token: &str, auth: &Auth) -> Option<Arc<AuthInfo>> {
        let (now, simple) = (Instant::now(), self.are_simple());
        let verified = self.verified.read();
        let known = verified.get(token).filter(|known| known.expires > now);
        let in_use = known.is_some();
        if let Some(known) = known
            && known.changes == auth.changes
        {
            let (client, is_due) = (Arc::clone(&known.client), simple && known.expires < now + self.ttl);
            drop(verified);
            if is_due && let Some(known) = self.verified.write().get_mut(token) {
                known.expires = now + self.ttl + SLACK;
            }
            return Some(client);
        }
        drop(verified);
        let claims = self.decode(token, auth, in_use)?;
        let (revision, lifetime) = match claims.exp {
            _ if simple => (auth.revision, self.ttl),
            None => (claims.revision, REMEMBERED),
            Some(exp) => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                // An `Instant` cannot hold every lifetime.
                (claims.revision, Duration::from_secs(exp).saturating_sub(now).min(REMEMBERED))
            }
        };
        let client = Arc::new(AuthInfo { user: claims.username, revision });
        let mut verified = self.verified.write();
        if verified.len() >= MAX_VERIFIED {
            verified.retain(|_, known| known.expires > now);
            if verified.len() >= MAX_VERIFIED {
                verified.clear();
            }
        }
        let entry = Verified { client: Arc::clone(&client), changes: auth.changes, expires: now + lifetime };
        verified.insert(token.to_owned(), entry);
        Some(client)
    }

    /// Verifies the signature, and the expiry unless the token is in use.
    fn decode(&self, token: &str, auth: &Auth, in_use: bool) -> Option<Claims> {
        match &self.format {
            Format::None => None,
            Format::Simple => {
                let user = insecure_decode_claims::<Claims>(token).ok()?.username;
                let key = DecodingKey::from_secret(&simple_key(auth, &user)?).ok()?;
                decode_claims(token, &key, Algorithm::HS256, !in_use)
            }
            Format::Jwt { algorithm, verifying, .. } => decode_claims(token, verifying, *algorithm, true),
        }
    }
}

/// The key for the simple tokens of a user; none if there is no such user or no token yet. It changes with the password.
fn simple_key(auth: &Auth, user: &str) -> Option<Vec<u8>> {
    let user = auth.users.get(user)?;
    (!auth.token_key.is_empty()).then(|| [&auth.token_key[..], &user.password].concat())
}

fn decode_claims(token: &str, key: &DecodingKey, algorithm: Algorithm, validate_exp: bool) -> Option<Claims> {
    let mut validation = Validation::new(algorithm);
    // As etcd's library: the claims are optional, and exact.
    validation.set_required_spec_claims::<&str>(&[]);
    (validation.leeway, validation.validate_aud) = (0, false);
    (validation.validate_exp, validation.validate_nbf) = (validate_exp, true);
    Some(decode(token, key, &validation).ok()?.claims)
}

/// Reads the keys of `--auth-token jwt`.
fn read_keys(config: &JwtConfig) -> Result<Format> {
    let algorithm: Algorithm = config
        .method
        .parse()
        .ok()
        .with_context(|| format!("the sign-method {:?} is unknown or not supported", config.method))?;
    let read = |path: &PathBuf| fs::read(path).with_context(|| format!("cannot read {}", path.display()));
    let private = config.private_key.as_ref().map(read).transpose()?;
    let public = config.public_key.as_ref().map(read).transpose()?;
    let family = algorithm.family();
    let signing = private.as_deref().map(|key| match family {
        AlgorithmFamily::Hmac => EncodingKey::from_secret(key),
        AlgorithmFamily::Rsa => EncodingKey::from_rsa_pem(key),
        AlgorithmFamily::Ec => signatures::ec_private_key(algorithm, key),
        AlgorithmFamily::Ed => EncodingKey::from_ed_pem(key),
    });
    let signing = signing.transpose().context("priv-key does not fit the sign-method")?;
    let verifying = match (family, &private, &public) {
        (AlgorithmFamily::Hmac, Some(secret), _) => DecodingKey::from_secret(secret),
        (AlgorithmFamily::Rsa, _, Some(key)) => DecodingKey::from_rsa_pem(key),
        (AlgorithmFamily::Ec, _, Some(key)) => DecodingKey::from_ec_pem(key),
        (AlgorithmFamily::Ed, _, Some(key)) => DecodingKey::from_ed_pem(key),
        (AlgorithmFamily::Hmac, None, _) | (_, None, None) => bail!("priv-key is missing"),
        (_, Some(_), None) => signatures::public_key(algorithm, signing.as_ref()),
    };
    let verifying = verifying.context("the key does not fit the sign-method")?;
    if let Some(signing) = &signing {
        let claims = Claims { username: String::new(), revision: 0, exp: None };
        let token = encode(&Header::new(algorithm), &claims, signing).context("priv-key cannot sign")?;
        let is_pair = decode_claims(&token, &verifying, algorithm, false).is_some();
        ensure!(is_pair, "pub-key and priv-key do not belong together");
    }
    Ok(Format::Jwt { algorithm, signing, verifying })
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    use super::*;

    fn tokens(method: &str, private: Option<&str>, public: Option<&str>) -> Result<Tokens> {
        let directory = tempfile::tempdir()?;
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            fs::write(&path, text).map(|()| path)
        };
        let jwt = JwtConfig {
            method: method.to_owned(),
            public_key: public.map(|key| write("public", key)).transpose()?,
            private_key: private.map(|key| write("private", key)).transpose()?,
        };
        Tokens::new(&AuthConfig {
            tokens: TokenFormat::Jwt(jwt),
            token_ttl: Duration::from_secs(60),
            bcrypt_cost: 4,
            uses_common_names: false,
        })
    }

    #[test]
    fn a_token_is_valid_for_all_members_with_its_key() {
        let auth = Auth { revision: 7, ..Auth::default() };
        for (method, algorithm) in
            [("ES256", &PKCS_ECDSA_P256_SHA256), ("ES384", &PKCS_ECDSA_P384_SHA384), ("EdDSA", &PKCS_ED25519)]
        {
            let pair = KeyPair::generate_for(algorithm).unwrap();
            let (private, public) = (pair.serialize_pem(), pair.public_key_pem());
            let issuer = tokens(method, Some(&private), Some(&public)).unwrap();
            let token = issuer.issue("alice", &auth).unwrap();
            let verifiers = [(Some(&*private), None), (None, Some(&*public))];
            for (private, public) in verifiers {
                let client = tokens(method, private, public).unwrap().verify(&token, &auth).unwrap();
                assert_eq!((&*client.user, client.revision), ("alice", 7), "{method}");
            }
            let other = KeyPair::generate_for(algorithm).unwrap();
            let unrelated = tokens(method, Some(&other.serialize_pem()), None).unwrap();
            assert_eq!(unrelated.verify(&token, &auth), None, "{method}");
            let error = tokens(method, Some(&private), Some(&other.public_key_pem())).err().unwrap();
            assert!(format!("{error:#}").contains("do not belong together"), "{error:#}");
            let verifier = tokens(method, None, Some(&public)).unwrap();
            assert!(verifier.issue("alice", &auth).unwrap_err().contains("verify-only"));
        }
    }

    #[test]
    fn reads_sec1_keys_and_rejects_es512() {
        // A key of PKCS #8 ends with that of SEC 1.
        for (method, algorithm, start) in
            [("ES256", &PKCS_ECDSA_P256_SHA256, 29), ("ES384", &PKCS_ECDSA_P384_SHA384, 27)]
        {
            let pair = KeyPair::generate_for(algorithm).unwrap();
            let key = BASE64_STANDARD.encode(&pair.serialize_der()[start..]);
            let key = format!("-----BEGIN EC PRIVATE KEY-----\n{key}\n-----END EC PRIVATE KEY-----\n");
            tokens(method, Some(&key), Some(&pair.public_key_pem())).unwrap();
        }
        let error = tokens("ES512", None, None).err().unwrap();
        assert!(format!("{error:#}").contains("\"ES512\" is unknown or not supported"), "{error:#}");
    }

    fn simple_tokens() -> Tokens {
        let token_ttl = Duration::from_secs(3600);
        let config =
            AuthConfig { tokens: TokenFormat::Simple, token_ttl, bcrypt_cost: 4, uses_common_names: false };
        Tokens::new(&config).unwrap()
    }

    #[test]
    fn a_simple_token_expires_unless_it_is_used() {
        let tokens = simple_tokens();
        let mut auth = Auth { token_key: b"key"[..].into(), ..Auth::default() };
        auth.users.insert("alice".to_owned(), model::User::default());
        let key = EncodingKey::from_secret(&simple_key(&auth, "alice").unwrap()).unwrap();
        let claims = Claims { username: "alice".to_owned(), revision: 0, exp: Some(1) };
        let old = encode(&Header::default(), &claims, &key).unwrap();
        assert_eq!(tokens.verify(&old, &auth), None, "never used");
        // The last use left this time, and users have changed since or not.
        for (left, changes) in [(tokens.ttl / 2, 0), (tokens.ttl / 2, 1), (Duration::ZERO, 0)] {
            let (now, client) =
                (Instant::now(), Arc::new(AuthInfo { user: "alice".to_owned(), revision: 0 }));
            tokens.verified.write().insert(old.clone(), Verified { client, changes, expires: now + left });
            assert_eq!(tokens.verify(&old, &auth).is_some(), !left.is_zero());
            assert_eq!(tokens.verified.read()[&old].expires >= now + tokens.ttl, !left.is_zero());
        }
    }

    #[test]
    fn requests_with_a_token_in_use_do_not_exclude_each_other() {
        let tokens = simple_tokens();
        let client = Arc::new(AuthInfo { user: "alice".to_owned(), revision: 1 });
        let expires = Instant::now() + 2 * tokens.ttl;
        tokens.verified.write().insert("token".to_owned(), Verified { client, changes: 0, expires });
        let other_request = tokens.verified.read();
        assert!(tokens.verify("token", &Auth::default()).is_some());
        assert_eq!(other_request["token"].expires, expires);
    }

    #[test]
    fn a_simple_token_ends_with_the_password() {
        let tokens = simple_tokens();
        let user = |password: &'static [u8]| model::User { password: password.into(), ..Default::default() };
        let mut auth = Auth { token_key: b"key"[..].into(), ..Auth::default() };
        assert!(tokens.issue("alice", &auth).is_err(), "no such user");
        auth.users.insert("alice".to_owned(), user(b"old"));
        let token = tokens.issue("alice", &auth).unwrap();
        assert_eq!(tokens.verify(&token, &auth).unwrap().user, "alice");
        auth.changes += 1;
        assert!(tokens.verify(&token, &auth).is_some());
        auth.changes += 1;
        auth.users.insert("alice".to_owned(), user(b"new"));
        assert_eq!(tokens.verify(&token, &auth), None);
    }
}
