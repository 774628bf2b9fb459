//! Reads signing keys in JWK and PEM form, and passes signatures to ring.
//!
//! Invariant: the key decides the family of the algorithm, so a public key is never used as an
//! HMAC secret.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::signature::{
    self as algorithms, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::Value;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::{PublicKey, RSAPublicKey};

use super::token::Token;

const ED25519_OID: &str = "1.3.101.112";
const UNSUPPORTED: &str = "expected a public key for RSA, P-256, P-384 or Ed25519";

#[derive(Clone)]
pub(super) struct Key {
    material: Material,
    /// The only algorithm that the key may be used with.
    algorithm: Option<String>,
}

#[derive(Clone)]
enum Material {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed point.
    Ecdsa(Vec<u8>),
    Ed25519(Vec<u8>),
    Secret(Vec<u8>),
}

impl Key {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match serde_json::from_str(text) {
            Ok(jwk) => Self::from_jwk(&jwk),
            Err(_) => Ok(Self {
                material: from_pem(text)?,
                algorithm: None,
            }),
        }
    }

    pub(super) fn from_jwk(jwk: &Value) -> Result<Self, String> {
        let bytes = |name: &str| {
            let text = jwk[name].as_str().unwrap_or_default().trim_end_matches('=');
            let decoded = URL_SAFE_NO_PAD
                .decode(text.replace('+', "-").replace('/', "_"))
                .ok();
            decoded
                .filter(|it| !it.is_empty())
                .ok_or_else(|| format!("the key's '{name}' is missing or malformed"))
        };
        if jwk.get("use").is_some_and(|it| it != "sig") {
            return Err("the key is not meant for signatures".to_owned());
        }
        // Cloud Foundry's UAA puts the key into `value`.
        let value = jwk["value"].as_str().filter(|it| !it.is_empty());
        let material = match (
            jwk["kty"].as_str().unwrap_or_default(),
            jwk["crv"].as_str(),
            value,
        ) {
            ("RSA", _, Some(pem)) if jwk.get("n").is_none() => from_pem(pem)?,
            ("RSA", ..) => rsa(&bytes("n")?, &bytes("e")?)?,
            ("EC", Some("P-256" | "P-384"), _) => {
                ecdsa([vec![4], bytes("x")?, bytes("y")?].concat())?
            }
            ("OKP", Some("Ed25519"), _) => Material::Ed25519(bytes("x")?),
            ("oct", ..) => Material::Secret(bytes("k")?),
            ("MAC" | "mac", _, Some(secret)) => Material::Secret(secret.into()),
            _ => return Err(UNSUPPORTED.to_owned()),
        };
        Ok(Self {
            material,
            algorithm: jwk["alg"].as_str().map(String::from),
        })
    }

    pub(super) fn is_public(&self) -> bool {
        !matches!(self.material, Material::Secret(_))
    }

    pub(super) fn verify(&self, token: &Token<'_>) -> Result<(), String> {
        use Material::{Ecdsa, Ed25519, Rsa, Secret};
        let (name, message, signature) =
            (token.header.alg.as_str(), token.message, &*token.signature);
        let rsa =
            |key: &RsaPublicKeyComponents<Vec<u8>>, with| key.verify(with, message, signature);
        let curve = |key: &[u8], with: &'static dyn VerificationAlgorithm| {
            UnparsedPublicKey::new(with, key).verify(message, signature)
        };
        let mac = |key: &[u8], with| hmac::verify(&hmac::Key::new(with, key), message, signature);
        let misfit = || format!("the algorithm {name} does not fit the key");
        let verified = match (&self.material, name) {
            _ if self.algorithm.as_ref().is_some_and(|it| it != name) => return Err(misfit()),
            (Rsa(key), "RS256") => rsa(key, &algorithms::RSA_PKCS1_2048_8192_SHA256),
            (Rsa(key), "RS384") => rsa(key, &algorithms::RSA_PKCS1_2048_8192_SHA384),
            (Rsa(key), "RS512") => rsa(key, &algorithms::RSA_PKCS1_2048_8192_SHA512),
            (Rsa(key), "PS256") => rsa(key, &algorithms::RSA_PSS_2048_8192_SHA256),
            (Rsa(key), "PS384") => rsa(key, &algorithms::RSA_PSS_2048_8192_SHA384),
            (Rsa(key), "PS512") => rsa(key, &algorithms::RSA_PSS_2048_8192_SHA512),
            (Ecdsa(key), "ES256") => curve(key, &algorithms::ECDSA_P256_SHA256_FIXED),
            (Ecdsa(key), "ES384") => curve(key, &algorithms::ECDSA_P384_SHA384_FIXED),
            (Ed25519(key), "EdDSA") => curve(key, &algorithms::ED25519),
            (Secret(key), "HS256") => mac(key, hmac::HMAC_SHA256),
            (Secret(key), "HS384") => mac(key, hmac::HMAC_SHA384),
            (Secret(key), "HS512") => mac(key, hmac::HMAC_SHA512),
            _ => return Err(misfit()),
        };
        verified.map_err(|_| "the token's signature does not match the key".to_owned())
    }
}

fn rsa(modulus: &[u8], exponent: &[u8]) -> Result<Material, String> {
    let [n, e] =
        [modulus, exponent].map(|it| Vec::from_iter(it.iter().copied().skip_while(|it| *it == 0)));
    match n.len() * 8 {
        2048..=8192 => Ok(Material::Rsa(RsaPublicKeyComponents { n, e })),
        bits => Err(format!(
            "the RSA key has {bits} bits, but needs 2048 to 8192"
        )),
    }
}

fn ecdsa(point: Vec<u8>) -> Result<Material, String> {
    match point.len() {
        65 | 97 => Ok(Material::Ecdsa(point)),
        _ => Err(UNSUPPORTED.to_owned()),
    }
}

fn from_pem(text: &str) -> Result<Material, String> {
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

fn from_public_key(key: &SubjectPublicKeyInfo<'_>) -> Result<Material, String> {
    let bytes = key.subject_public_key.data.to_vec();
    match key.parsed() {
        Ok(PublicKey::RSA(key)) => rsa(key.modulus, key.exponent),
        Ok(PublicKey::EC(_)) => ecdsa(bytes),
        _ if key.algorithm.algorithm.to_id_string() == ED25519_OID => Ok(Material::Ed25519(bytes)),
        _ => Err(UNSUPPORTED.to_owned()),
    }
}
