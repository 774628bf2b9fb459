//! The ECDSA variants that `ring` lacks: the curve P-521, and SHA-512 with the other curves.

use std::fmt;
use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use pkcs8::DecodePrivateKey as _;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::alg_id::{
    ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512,
};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer,
};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{SignatureAlgorithm, SignatureScheme};
use sha2::{Digest as _, Sha256, Sha384, Sha512};

const P521_SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// A curve and a hash function.
#[derive(Debug)]
struct Ecdsa(AlgorithmIdentifier, AlgorithmIdentifier);

/// TLS 1.3 uses the first algorithm of a scheme. In TLS 1.2 a scheme names only the hash function,
/// so a client may use it with any curve.
static ADDED: [(SignatureScheme, Ecdsa); 5] = [
    (
        SignatureScheme::ECDSA_NISTP256_SHA256,
        Ecdsa(ECDSA_P521, ECDSA_SHA256),
    ),
    (
        SignatureScheme::ECDSA_NISTP384_SHA384,
        Ecdsa(ECDSA_P521, ECDSA_SHA384),
    ),
    (P521_SCHEME, Ecdsa(ECDSA_P521, ECDSA_SHA512)),
    (P521_SCHEME, Ecdsa(ECDSA_P384, ECDSA_SHA512)),
    (P521_SCHEME, Ecdsa(ECDSA_P256, ECDSA_SHA512)),
];

/// All signature algorithms that are accepted from clients.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let mut all = ring.all.to_vec();
    let schemes = ring.mapping.iter().copied().chain([(P521_SCHEME, &[][..])]);
    let mapping = Vec::from_iter(schemes.map(|(scheme, algorithms)| {
        let mut algorithms = algorithms.to_vec();
        for (_, added) in ADDED.iter().filter(|it| it.0 == scheme) {
            algorithms.push(added);
            all.push(added);
        }
        (scheme, &*algorithms.leak())
    }));
    WebPkiSupportedAlgorithms {
        all: all.leak(),
        mapping: mapping.leak(),
    }
});

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let digest = match self.1 {
            // The crate `p521` needs at least 33 bytes. A leading zero does not change the number.
            ECDSA_SHA256 => [&[0], &Sha256::digest(message)[..]].concat(),
            ECDSA_SHA384 => Sha384::digest(message).to_vec(),
            _ => Sha512::digest(message).to_vec(),
        };
        macro_rules! verify {
            ($curve:ident) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(key).and_then(|key| {
                    key.verify_prehash(&digest, &$curve::ecdsa::Signature::from_der(signature)?)
                })
            };
        }
        let verified = match self.0 {
            ECDSA_P256 => verify!(p256),
            ECDSA_P384 => verify!(p384),
            _ => verify!(p521),
        };
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1
    }
}

/// Loads a server key. Returns `None` if it is not a P-521 key.
pub(super) fn load_p521_key(der: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    let secret = match der {
        PrivateKeyDer::Sec1(_) => p521::SecretKey::from_sec1_der(der.secret_der()).ok()?,
        _ => p521::SecretKey::from_pkcs8_der(der.secret_der()).ok()?,
    };
    let key = p521::ecdsa::SigningKey::from_bytes(&secret.to_bytes()).ok()?;
    Some(Arc::new(P521Key(key)))
}

#[derive(Clone)]
struct P521Key(p521::ecdsa::SigningKey);

impl fmt::Debug for P521Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("P521Key")
    }
}

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&P521_SCHEME)
            .then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = p521::ecdsa::VerifyingKey::from(&self.0).to_encoded_point(false);
        Some(public_key_to_spki(&ECDSA_P521, point))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature = self.0.try_sign(message);
        let signature = signature.map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        P521_SCHEME
    }
}
