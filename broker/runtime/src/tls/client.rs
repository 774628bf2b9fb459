//! Builds the TLS client of a shovel, a federation link or an authentication backend.
//!
//! It accepts the certificates that RabbitMQ's links accept and rustls does not: X.509 version 1,
//! `CA:TRUE`, and a host name that is only in the common name.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};
use warren_broker_core::definitions::links::{self, TlsFiles};

use super::ecdsa::ALGORITHMS;
use super::files::File;
use super::leaf::Leaf;
use super::verifier::normalized;
use super::{identity, x509};

/// Reads the files of `options`, and so waits for the disk. `depth` limits the intermediate CAs
/// that the server may supply.
///
/// # Errors
/// Which file is unusable, and why.
pub fn client_config(
    options: &TlsFiles,
    versions: &[&'static SupportedProtocolVersion],
    depth: Option<usize>,
) -> anyhow::Result<ClientConfig> {
    let read = |key: &str, path: &String| File::read(format!("{key} ({path})"), Path::new(path));
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let checks_name = options.server_name != Some(links::ServerName::Disabled);
    let mut authorities = Vec::new();
    let verifier = match (options.verifies, &options.cacertfile) {
        // As in RabbitMQ, the CA file need not exist then.
        (Some(false), _) => Verifier::Nothing,
        (_, path) => {
            let path = path.as_deref().map(Path::new);
            let (roots, listed) = warren_outbound::trusted_roots(path)?;
            authorities.clone_from(&listed);
            Verifier::Chain {
                roots,
                checks_name,
                depth: depth.unwrap_or(usize::MAX),
                listed,
            }
        }
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions)
        .context("amqp_client.ssl_options.versions has no usable version")?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &options.certfile {
        None => builder.with_no_client_auth(),
        Some(certfile) => {
            let certificate = read("certfile", certfile)?;
            let key = read("keyfile", options.keyfile.as_ref().unwrap_or(certfile))?;
            let key = (&key, options.password.as_deref());
            let identity = identity(&provider, &certificate, key, &authorities)?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
    };
    config.enable_sni = checks_name;
    Ok(config)
}

#[derive(Debug)]
enum Verifier {
    /// `verify_none`.
    Nothing,
    Chain {
        roots: RootCertStore,
        checks_name: bool,
        depth: usize,
        /// The certificates of the CA file. It is empty with the system's CAs.
        listed: Vec<CertificateDer<'static>>,
    },
}

/// Whether the certificate has no alternative names, and this host as its common name.
fn has_common_name(certificate: &[u8], name: &ServerName<'_>) -> bool {
    let (Some(certificate), ServerName::DnsName(host)) = (x509::parse(certificate), name) else {
        return false;
    };
    let host: &str = host.as_ref();
    let matches = |text: &str| match (text.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent),
        _ => text.eq_ignore_ascii_case(host),
    };
    let mut names = certificate.subject().iter_common_name();
    matches!(certificate.subject_alternative_name(), Ok(None))
        && names.any(|it| it.as_str().is_ok_and(matches))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Self::Chain {
            roots,
            checks_name,
            depth,
            listed,
        } = self
        else {
            return Ok(ServerCertVerified::assertion());
        };
        let leaf = Leaf::parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let algorithms = Vec::from_iter(ALGORITHMS.all.iter().map(|it| leaf.adapt(*it)));
        let algorithms = Vec::from_iter(algorithms.iter().map(|it| it as _));
        let parsed = ParsedCertificate::try_from(&leaf.normalized)?;
        let is_current = || x509::parse(certificate).is_some_and(|it| it.validity().is_valid());
        if !(listed.contains(certificate) && is_current()) {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                &intermediates[..intermediates.len().min(*depth)],
                now,
                &algorithms,
            )?;
        }
        // Public CAs must put a server's names into the extension, so they get no fallback.
        if *checks_name && (listed.is_empty() || !has_common_name(certificate, name)) {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let certificate = normalized(certificate)?;
        rustls::crypto::verify_tls12_signature(message, &certificate, signature, &ALGORITHMS)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let certificate = normalized(certificate)?;
        rustls::crypto::verify_tls13_signature(message, &certificate, signature, &ALGORITHMS)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}
