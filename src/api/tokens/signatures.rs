//! The signatures of JSON Web Tokens, made by the library that also encrypts connections. So the server contains one
//! implementation of each algorithm.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{ErrorKind, Result};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use ring::error::Unspecified;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature as algorithms;
use ring::signature::{
    EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, RsaEncoding, RsaKeyPair,
    UnparsedPublicKey, VerificationAlgorithm,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{PrivateSec1KeyDer, alg_id};
use signature::{Error, Signer, Verifier};

/// Makes `jsonwebtoken` use these functions in the whole process.
pub(super) fn install() {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |algorithm, key| Ok(Box::new(Key::new(*algorithm, key.as_bytes()))),
        verifier_factory: |algorithm, key| Ok(Box::new(Key::new(*algorithm, key.try_get_as_bytes()?))),
        key_utils: KeyUtils::new_unimplemented(),
    };
    let _is_installed = PROVIDER.install_default();
}

/// Reads a key for ECDSA. `ring` knows only PKCS #8, so a key of SEC 1 (`EC PRIVATE KEY`) is wrapped in that (RFC 5915).
pub(super) fn ec_private_key(algorithm: Algorithm, pem: &[u8]) -> Result<EncodingKey> {
    const SEQUENCE: u8 = 0x30;
    const BYTES: u8 = 0x04;
    const VERSION: &[u8] = b"\x02\x01\x00";
    let Ok(key) = PrivateSec1KeyDer::from_pem_slice(pem) else { return EncodingKey::from_ec_pem(pem) };
    let der = |tag: u8, content: &[u8]| match u8::try_from(content.len()) {
        Ok(length @ ..0x80) => Ok([&[tag, length], content].concat()),
        Ok(length) => Ok([&[tag, 0x81, length], content].concat()),
        Err(_) => Err(ErrorKind::InvalidKeyFormat),
    };
    let curve = if algorithm == Algorithm::ES256 { alg_id::ECDSA_P256 } else { alg_id::ECDSA_P384 };
    let content = [VERSION, &der(SEQUENCE, &curve)?, &der(BYTES, key.secret_sec1_der())?].concat();
    Ok(EncodingKey::from_ec_der(&der(SEQUENCE, &content)?))
}

/// The public key of a private one.
pub(super) fn public_key(algorithm: Algorithm, private: Option<&EncodingKey>) -> Result<DecodingKey> {
    let invalid = || jsonwebtoken::errors::new_error(ErrorKind::InvalidKeyFormat);
    let key = private.ok_or_else(invalid)?.as_bytes();
    let ecdsa = |algorithm| {
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, key, &SystemRandom::new());
        pair.map(|pair| DecodingKey::from_ec_der(pair.public_key().as_ref())).map_err(|_| invalid())
    };
    match algorithm {
        Algorithm::ES256 => ecdsa(&algorithms::ECDSA_P256_SHA256_FIXED_SIGNING),
        Algorithm::ES384 => ecdsa(&algorithms::ECDSA_P384_SHA384_FIXED_SIGNING),
        Algorithm::EdDSA => Ed25519KeyPair::from_pkcs8_maybe_unchecked(key)
            .map(|pair| DecodingKey::from_ed_der(pair.public_key().as_ref()))
            .map_err(|_| invalid()),
        _ => RsaKeyPair::from_der(key)
            .map(|pair| DecodingKey::from_rsa_der(pair.public_key().as_ref()))
            .map_err(|_| invalid()),
    }
}

/// A key for one algorithm: a secret, a private key or a public key.
struct Key {
    algorithm: Algorithm,
    bytes: Vec<u8>,
}

impl Key {
    fn new(algorithm: Algorithm, bytes: &[u8]) -> Self {
        Self { algorithm, bytes: bytes.to_vec() }
    }
}

impl JwtSigner for Key {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl JwtVerifier for Key {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Signer<Vec<u8>> for Key {
    fn try_sign(&self, message: &[u8]) -> std::result::Result<Vec<u8>, Error> {
        let key = &self.bytes;
        match self.algorithm {
            Algorithm::HS256 => Ok(sign_hmac(hmac::HMAC_SHA256, key, message)),
            Algorithm::HS384 => Ok(sign_hmac(hmac::HMAC_SHA384, key, message)),
            Algorithm::HS512 => Ok(sign_hmac(hmac::HMAC_SHA512, key, message)),
            Algorithm::RS256 => sign_rsa(&algorithms::RSA_PKCS1_SHA256, key, message),
            Algorithm::RS384 => sign_rsa(&algorithms::RSA_PKCS1_SHA384, key, message),
            Algorithm::RS512 => sign_rsa(&algorithms::RSA_PKCS1_SHA512, key, message),
            Algorithm::PS256 => sign_rsa(&algorithms::RSA_PSS_SHA256, key, message),
            Algorithm::PS384 => sign_rsa(&algorithms::RSA_PSS_SHA384, key, message),
            Algorithm::PS512 => sign_rsa(&algorithms::RSA_PSS_SHA512, key, message),
            Algorithm::ES256 => sign_ecdsa(&algorithms::ECDSA_P256_SHA256_FIXED_SIGNING, key, message),
            Algorithm::ES384 => sign_ecdsa(&algorithms::ECDSA_P384_SHA384_FIXED_SIGNING, key, message),
            Algorithm::EdDSA => Ed25519KeyPair::from_pkcs8_maybe_unchecked(key)
                .map(|pair| pair.sign(message).as_ref().to_vec())
                .map_err(|_| Error::new()),
            _ => Err(Error::new()),
        }
    }
}

fn sign_hmac(algorithm: hmac::Algorithm, key: &[u8], message: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(algorithm, key), message).as_ref().to_vec()
}

fn sign_rsa(
    encoding: &'static dyn RsaEncoding,
    key: &[u8],
    message: &[u8],
) -> std::result::Result<Vec<u8>, Error> {
    let pair = RsaKeyPair::from_der(key).map_err(|_| Error::new())?;
    let mut signature = vec![0; pair.public().modulus_len()];
    pair.sign(encoding, &SystemRandom::new(), message, &mut signature).map_err(|_| Error::new())?;
    Ok(signature)
}

fn sign_ecdsa(
    algorithm: &'static EcdsaSigningAlgorithm,
    key: &[u8],
    message: &[u8],
) -> std::result::Result<Vec<u8>, Error> {
    let random = SystemRandom::new();
    let pair = EcdsaKeyPair::from_pkcs8(algorithm, key, &random).map_err(|_| Error::new())?;
    Ok(pair.sign(&random, message).map_err(|_| Error::new())?.as_ref().to_vec())
}

impl Verifier<Vec<u8>> for Key {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> std::result::Result<(), Error> {
        let hmac = |algorithm| hmac::verify(&hmac::Key::new(algorithm, &self.bytes), message, signature);
        let public = |algorithm: &'static dyn VerificationAlgorithm| {
            UnparsedPublicKey::new(algorithm, &self.bytes).verify(message, signature)
        };
        let verified = match self.algorithm {
            Algorithm::HS256 => hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => public(&algorithms::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => public(&algorithms::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => public(&algorithms::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => public(&algorithms::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => public(&algorithms::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => public(&algorithms::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => public(&algorithms::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => public(&algorithms::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => public(&algorithms::ED25519),
            _ => Err(Unspecified),
        };
        verified.map_err(|_| Error::new())
    }
}
