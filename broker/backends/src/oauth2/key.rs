//! Loads signing keys in JWK and PEM form, and refuses those that cannot verify a token.

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, KeyAlgorithm, KeyOperations, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, DecodingKeyKind};
use serde_json::Value;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::{PublicKey, RSAPublicKey};

use super::token::Token;

const ED25519_OID: &str = "1.3.101.112";
const UNSUPPORTED: &str = "expected a public key for RSA, P-256, P-384 or Ed25519";

#[derive(Clone)]
pub(super) struct Key {
    material: DecodingKey,
    /// The only algorithm that the key may be used with.
    algorithm: Option<KeyAlgorithm>,
    pub(super) is_pem: bool,
}

impl Key {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match serde_json::from_str(text) {
            Ok(jwk) => Self::from_jwk(&jwk),
            Err(_) => Ok(Self {
                material: from_pem(text)?,
                algorithm: None,
                is_pem: true,
            }),
        }
    }

    pub(super) fn from_jwk(json: &Value) -> Result<Self, String> {
        // The parser's error could quote a secret.
        let jwk: Jwk = serde_json::from_value(with_url_safe_base64(json.clone()))
            .map_err(|_| "the JWK is malformed")?;
        let (purpose, operations) = (
            jwk.common.public_key_use.as_ref(),
            jwk.common.key_operations.as_ref(),
        );
        if purpose.is_some_and(|it| *it != PublicKeyUse::Signature)
            || operations.is_some_and(|it| !it.contains(&KeyOperations::Verify))
        {
            return Err("the key is not meant for verifying signatures".to_owned());
        }
        // Cloud Foundry's UAA puts the key into `value`.
        let decoded = match (json["kty"].as_str(), json["value"].as_str()) {
            (Some("RSA"), Some(pem)) if json.get("n").is_none() => Ok(from_pem(pem)?),
            (Some("MAC" | "mac"), Some(secret)) => DecodingKey::from_secret(secret.as_bytes()),
            _ => DecodingKey::from_jwk(&jwk),
        };
        let key = decoded.map_err(|_| UNSUPPORTED)?;
        let material = match (key.family(), key.kind()) {
            (_, DecodingKeyKind::RsaModulusExponent { n, e }) => rsa(n, e)?,
            (AlgorithmFamily::Ec, DecodingKeyKind::SecretOrDer(point)) => ecdsa(point)?,
            _ => key.clone(),
        };
        Ok(Self {
            material,
            algorithm: jwk.common.key_algorithm,
            is_pem: false,
        })
    }

    pub(super) fn is_public(&self) -> bool {
        self.material.family() != AlgorithmFamily::Hmac
    }

    pub(super) fn verify(&self, token: &Token<'_>) -> Result<(), String> {
        let algorithm = token.header.alg;
        let misfit = || format!("the algorithm {algorithm:?} does not fit the key");
        if self
            .algorithm
            .is_some_and(|it| it != KeyAlgorithm::from(algorithm))
        {
            return Err(misfit());
        }
        // `jsonwebtoken::decode` would parse the claims two more times, and read the clock.
        match jsonwebtoken::crypto::verify(
            token.signature,
            token.message,
            &self.material,
            algorithm,
        ) {
            Ok(true) => Ok(()),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidAlgorithm) => Err(misfit()),
            Ok(false) | Err(_) => Err("the token's signature does not match the key".to_owned()),
        }
    }
}

/// Some providers publish their keys with padding, or in the standard alphabet.
fn with_url_safe_base64(mut jwk: Value) -> Value {
    for name in ["n", "e", "x", "y", "k"] {
        if let Some(Value::String(text)) = jwk.get_mut(name) {
            *text = text
                .trim_end_matches('=')
                .replace('+', "-")
                .replace('/', "_");
        }
    }
    jwk
}

fn rsa(modulus: &[u8], exponent: &[u8]) -> Result<DecodingKey, String> {
    let [n, e] =
        [modulus, exponent].map(|it| Vec::from_iter(it.iter().copied().skip_while(|it| *it == 0)));
    match n.len() * 8 {
        2048..=8192 => Ok(DecodingKey::from_rsa_raw_components(&n, &e)),
        bits => Err(format!(
            "the RSA key has {bits} bits, but needs 2048 to 8192"
        )),
    }
}

fn ecdsa(point: &[u8]) -> Result<DecodingKey, String> {
    match point.len() {
        65 | 97 => Ok(DecodingKey::from_ec_der(point)),
        _ => Err(UNSUPPORTED.to_owned()),
    }
}

fn from_pem(text: &str) -> Result<DecodingKey, String> {
    const MALFORMED: &str = "expected a JWK, or a public key or a certificate in PEM form";
    // A key inside an Erlang file is often indented.
    let text = String::from_iter(text.lines().flat_map(|it| [it.trim(), "\n"]));
    let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).map_err(|_| MALFORMED)?;
    if let Ok(certificate) = pem.parse_x509() {
        from_public_key(certificate.public_key())
    } else if let Ok((_, key)) = SubjectPublicKeyInfo::from_der(&pem.contents) {
        from_public_key(&key)
    } else if text.contains("BEGIN RSA PUBLIC KEY") {
        let (_, key) = RSAPublicKey::from_der(&pem.contents).map_err(|_| MALFORMED)?;
        rsa(key.modulus, key.exponent)
    } else {
        Err(MALFORMED.to_owned())
    }
}

fn from_public_key(key: &SubjectPublicKeyInfo<'_>) -> Result<DecodingKey, String> {
    let bytes: &[u8] = &key.subject_public_key.data;
    match key.parsed() {
        Ok(PublicKey::RSA(key)) => rsa(key.modulus, key.exponent),
        Ok(PublicKey::EC(_)) => ecdsa(bytes),
        _ if key.algorithm.algorithm.to_id_string() == ED25519_OID => {
            Ok(DecodingKey::from_ed_der(bytes))
        }
        _ => Err(UNSUPPORTED.to_owned()),
    }
}
