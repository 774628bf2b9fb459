//! Why a client certificate was refused, and the `openssl` command that fixes it.

use rustls::CertificateError;
use webpki::Error;

pub(super) const NEW_KEY: &str = "openssl req -newkey rsa:3072 -nodes -keyout KEY -out REQUEST";
const SIGN: &str = "openssl x509 -req -in REQUEST -CA CA_CERT -CAkey CA_KEY -days 365";

pub(super) enum Refusal {
    Invalid(Error),
    AnchorExpired,
    /// The number of intermediate CAs in the path.
    TooDeep(usize),
    WeakKey,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Invalid(error)
    }
}

impl Refusal {
    /// The error that selects the client's TLS alert, and the text for the log.
    pub(super) fn explain(&self) -> (CertificateError, String) {
        match self {
            Self::Invalid(error) => explain_invalid(error),
            Self::AnchorExpired => (
                CertificateError::Expired,
                "its CA in cacertfile has expired or is not valid yet; renew the CA with \
                 `openssl x509 -in CA_CERT -signkey CA_KEY -days 3650`"
                    .to_owned(),
            ),
            Self::TooDeep(depth) => (
                CertificateError::UnknownIssuer,
                format!("its chain is too long; set the TLS option `depth` to {depth} to allow it"),
            ),
            Self::WeakKey => (
                CertificateError::BadSignature,
                format!("its RSA key has fewer than 2048 bits; create a new key with `{NEW_KEY}`"),
            ),
        }
    }
}

fn explain_invalid(error: &Error) -> (CertificateError, String) {
    match error {
        Error::CertExpired { .. } | Error::CertNotValidYet { .. } | Error::InvalidCertValidity => (
            CertificateError::Expired,
            format!("it or an intermediate CA has expired or is not valid yet; use `{SIGN}`"),
        ),
        Error::UnknownIssuer => (
            CertificateError::UnknownIssuer,
            "its CA is not in cacertfile; `openssl x509 -in CERT -noout -issuer` names the CA"
                .to_owned(),
        ),
        Error::RequiredEkuNotFoundContext(_) => (
            CertificateError::InvalidPurpose,
            format!(
                "it is not issued for clients; sign it again with \
                 `{SIGN} -extfile <(echo extendedKeyUsage=clientAuth)`"
            ),
        ),
        Error::EndEntityUsedAsCa | Error::UnsupportedCertVersion => (
            CertificateError::UnknownIssuer,
            format!(
                "an issuer is not marked as a CA; sign the issuer again with \
                 `{SIGN} -extfile <(echo basicConstraints=critical,CA:TRUE)`"
            ),
        ),
        Error::UnsupportedSignatureAlgorithmContext(_)
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => (
            CertificateError::BadSignature,
            format!(
                "its chain uses a weak or unsupported signature algorithm, such as SHA-1; \
                 sign it again with `{SIGN} -sha256`"
            ),
        ),
        Error::InvalidSignatureForPublicKey => (
            CertificateError::BadSignature,
            "its signature is wrong, or its CA has an RSA key of fewer than 2048 bits; \
             check it with `openssl verify -auth_level 2 -CAfile CA_CERT CERT`"
                .to_owned(),
        ),
        other => (
            CertificateError::BadEncoding,
            format!("{other}; check it with `openssl verify -x509_strict -CAfile CA_CERT CERT`"),
        ),
    }
}
