//! The cluster's certificate authority (CA), which signs node and administrator certificates.
//!
//! Only the public key is taken from a signing request. The CA chooses names, key usages and
//! validity. The current time is always passed in.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SanType, SerialNumber,
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use warren_cluster_core::ids::{NodeId, Time};

use super::names::is_node_id;
use super::{AdminKeys, ClusterId, Error, Fingerprint, Name, NameFault};

const DAY_MS: u64 = 24 * 3_600_000;
/// The beginning of all certificates: one that was made while a clock was ahead counts all the same
/// when it has been put right.
const BEGIN: Time = Time(0);
/// Certificates of before begin so long before they were made.
const BACKDATED_MS: u64 = DAY_MS;
/// The authority's end, 9999-12-31 23:59:59, which stands for none: its certificate is pinned by
/// tokens and copied to where administrators work, and a wrong clock must not end it either.
const NEVER: Time = Time(253_402_300_799_000);

/// Random bytes in a certificate's number.
const DRAWN_BYTES: usize = 8;

/// A private key of ours.
pub struct Key(pub(super) KeyPair);

impl Key {
    /// A new one (ECDSA, P-256).
    ///
    /// # Errors
    /// When the system has no random bytes.
    pub fn generate() -> Result<Self, Error> {
        let pair = KeyPair::generate().map_err(Error::certificate("generate a key"))?;
        Ok(Self(pair))
    }

    /// Reads the PEM form.
    ///
    /// # Errors
    /// When it is not a private key.
    pub fn from_pem(text: &str) -> Result<Self, Error> {
        let pair = KeyPair::from_pem(text).map_err(Error::certificate("read a private key"))?;
        Ok(Self(pair))
    }

    /// The request for a certificate, signed with this key, in DER form.
    ///
    /// # Errors
    /// When it cannot be signed.
    pub fn sign_request(&self) -> Result<Vec<u8>, Error> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        let request = params
            .serialize_request(&self.0)
            .map_err(Error::certificate("sign a certificate request"))?;
        Ok(request.der().to_vec())
    }

    /// A certificate that only its fingerprint speaks for.
    ///
    /// # Errors
    /// When it cannot be signed.
    pub(crate) fn self_signed(&self, now: Time) -> Result<CertificateDer<'static>, Error> {
        let mut params = params(ClusterId(0), now, after(now, Authority::NODE_LIFE_MS))?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let signed = params
            .self_signed(&self.0)
            .map_err(Error::certificate("sign a certificate"))?;
        Ok(signed.der().clone())
    }

    /// The PEM form. It is a secret.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Whether `certificate` is for this key.
    #[must_use]
    pub fn is_of(&self, certificate: &CertificateDer<'_>) -> bool {
        x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, parsed)| {
            parsed.public_key().raw == self.0.subject_public_key_info().as_slice()
        })
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// A request for a certificate whose sender has shown that the key is its own.
#[derive(Debug)]
pub struct SignRequest {
    request: CertificateSigningRequestParams,
}

impl SignRequest {
    /// Reads a request's DER form and checks its signature.
    ///
    /// # Errors
    /// When it is not a request, or is not signed with its own key.
    pub fn parse(der: &[u8]) -> Result<Self, Error> {
        let der = CertificateSigningRequestDer::from(der);
        let request = CertificateSigningRequestParams::from_der(&der)
            .map_err(Error::certificate("read a certificate request"))?;
        Ok(Self { request })
    }

    /// The public key that asks: the same for every request of one key.
    #[must_use]
    pub fn public_key(&self) -> &[u8] {
        self.request.public_key.der_bytes()
    }
}

/// The authority itself: its certificate and its key.
pub struct Authority {
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// How long a node's certificate lives; it is replaced at two thirds of that.
    pub const NODE_LIFE_MS: u64 = 14 * DAY_MS;
    /// How long an administrator's does: a copy of it on another machine is good for so long.
    pub const ADMIN_LIFE_MS: u64 = 90 * DAY_MS;

    /// A new cluster's.
    ///
    /// # Errors
    /// When the system has no random bytes.
    pub fn generate(cluster: ClusterId, now: Time) -> Result<Self, Error> {
        let Key(key) = Key::generate()?;
        let params = authority_params(cluster, now)?;
        let certificate = params
            .self_signed(&key)
            .map_err(Error::certificate("sign the cluster CA certificate"))?;
        Ok(Self {
            cluster,
            certificate: certificate.der().clone(),
            issuer: Issuer::new(params, key),
        })
    }

    /// From its certificate and its key.
    ///
    /// # Errors
    /// When the key is another certificate's, or the certificate cannot be read.
    pub fn new(
        cluster: ClusterId,
        certificate: CertificateDer<'static>,
        key: Key,
    ) -> Result<Self, Error> {
        let action = "load the cluster CA";
        if !key.is_of(&certificate) {
            let cause = "the key does not match the certificate".to_owned();
            return Err(Error::Certificate { action, cause });
        }
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key.0).map_err(Error::certificate(action))?;
        Ok(Self {
            cluster,
            certificate,
            issuer,
        })
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    #[must_use]
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.certificate)
    }

    /// The key's PEM form. Whoever has it is the cluster.
    #[must_use]
    pub fn key_to_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// A certificate for the key of `successor`: who believes this authority believes that one.
    pub(crate) fn cross_sign(
        &self,
        successor: &Self,
        now: Time,
    ) -> Result<CertificateDer<'static>, Error> {
        let mut params = authority_params(self.cluster, now)?;
        // Both have one name: other programs' TLS tells them apart by this.
        params.use_authority_key_identifier_extension = true;
        let signed = params
            .signed_by(successor.issuer.key(), &self.issuer)
            .map_err(Error::certificate("cross-sign the next cluster CA"))?;
        Ok(signed.der().clone())
    }

    /// Whether `certificate` has this authority's signature.
    pub(super) fn has_signed(&self, certificate: &CertificateDer<'_>) -> bool {
        let own = x509_parser::parse_x509_certificate(&self.certificate);
        let signed = x509_parser::parse_x509_certificate(certificate);
        let both = own.ok().zip(signed.ok());
        both.is_some_and(|((_, own), (_, it))| it.verify_signature(Some(own.public_key())).is_ok())
    }

    /// A node's certificate, for the key of `request`.
    ///
    /// # Errors
    /// When no node can have that id, or it cannot be signed.
    pub fn sign_node(
        &self,
        node: NodeId,
        request: &SignRequest,
        now: Time,
        life_ms: u64,
    ) -> Result<CertificateDer<'static>, Error> {
        if !is_node_id(node) {
            return Err(NameFault::Nobody.into());
        }
        let cluster = self.cluster;
        let name = Name::Node { node, cluster };
        let mut params = self.leaf(name, now, life_ms)?;
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
        let signed = params
            .signed_by(&request.request.public_key, &self.issuer)
            .map_err(Error::certificate("sign a node's certificate"))?;
        Ok(signed.der().clone())
    }

    /// An administrator's key and certificate.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn issue_admin(&self, now: Time, life_ms: u64) -> Result<AdminKeys, Error> {
        let key = Key::generate()?;
        self.issue_admin_for(key, now, life_ms)
    }

    /// The next certificate of an administrator who has this key.
    pub(super) fn issue_admin_for(
        &self,
        key: Key,
        now: Time,
        life_ms: u64,
    ) -> Result<AdminKeys, Error> {
        let request = SignRequest::parse(&key.sign_request()?)?;
        Ok(AdminKeys {
            cluster: self.cluster,
            authority: self.certificate.clone(),
            certificate: self.sign_admin(&request, now, life_ms)?,
            key,
        })
    }

    /// An administrator's certificate, for the key of `request`.
    ///
    /// # Errors
    /// When it cannot be signed.
    pub fn sign_admin(
        &self,
        request: &SignRequest,
        now: Time,
        life_ms: u64,
    ) -> Result<CertificateDer<'static>, Error> {
        let cluster = self.cluster;
        let signed = self
            .leaf(Name::Admin { cluster }, now, life_ms)?
            .signed_by(&request.request.public_key, &self.issuer)
            .map_err(Error::certificate("sign an administrator's certificate"))?;
        Ok(signed.der().clone())
    }

    fn leaf(&self, name: Name, now: Time, life_ms: u64) -> Result<CertificateParams, Error> {
        let text = name.to_string();
        let dns = text.try_into().map_err(Error::certificate("name"))?;
        let mut params = params(self.cluster, now, after(now, life_ms))?;
        params.subject_alt_names = vec![SanType::DnsName(dns)];
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params)
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({} {})", self.cluster, self.fingerprint())
    }
}

fn after(now: Time, life_ms: u64) -> Time {
    Time(now.0.saturating_add(life_ms).min(NEVER.0))
}

fn authority_params(cluster: ClusterId, now: Time) -> Result<CertificateParams, Error> {
    let mut params = params(cluster, now, NEVER)?;
    // The one authority below it is its successor.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(cluster: ClusterId, made: Time, until: Time) -> Result<CertificateParams, Error> {
    let moment = |time: Time| (UNIX_EPOCH + Duration::from_millis(time.0)).into();
    let mut params = CertificateParams::default();
    params.not_before = moment(BEGIN);
    params.not_after = moment(until);
    params.serial_number = Some(serial(made, super::random()?));
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, format!("warren {cluster}"));
    Ok(params)
}

/// A number that no other certificate has, and that says when this one was made.
fn serial(made: Time, drawn: [u8; DRAWN_BYTES]) -> SerialNumber {
    SerialNumber::from_slice(&[made.0.to_be_bytes(), drawn].concat())
}

/// When a certificate was made and when it counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Validity {
    from: Time,
    made: Time,
    pub(super) until: Time,
}

impl Validity {
    /// That of a certificate.
    ///
    /// # Errors
    /// When it cannot be read.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Result<Self, Error> {
        let (_, parsed) =
            x509_parser::parse_x509_certificate(certificate).map_err(|_| NameFault::Unreadable)?;
        let millis = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
        let from = Time(millis(parsed.validity().not_before.timestamp()));
        let until = Time(millis(parsed.validity().not_after.timestamp()));
        let made = if from == BEGIN {
            // Leading zeros are not written: none is left of a clock that showed 1970.
            let made = parsed.raw_serial().split_last_chunk::<DRAWN_BYTES>();
            let made = made.map_or(&[][..], |(made, _)| made);
            made.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
        } else {
            from.0.saturating_add(BACKDATED_MS)
        };
        Ok(Self {
            from,
            // The number is a mere one where an older program's clock showed 1970.
            made: Time(made).min(until),
            until,
        })
    }

    /// Two thirds of the certificate's life.
    pub(super) fn renew_at(&self) -> Time {
        Time(self.made.0 + self.until.0.saturating_sub(self.made.0) / 3 * 2)
    }

    /// Whether the certificate is to be replaced: it gets old, does not count yet, or lives for
    /// much longer than the `life_ms` that it would be given now.
    pub(super) fn is_due(&self, now: Time, life_ms: u64) -> bool {
        now < self.from || now >= self.renew_at() || self.is_long(life_ms)
    }

    /// Whether the certificate lives for much longer than this: older programs made such.
    pub(super) fn is_long(&self, life_ms: u64) -> bool {
        self.until.0.saturating_sub(self.made.0) / 2 > life_ms
    }
}
