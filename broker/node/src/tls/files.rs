//! The PEM files of a port. No error repeats what is in them.

use std::fmt;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use pkcs8::{EncryptedPrivateKeyInfo, SecretDocument};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::config::text::decode;
use crate::config::tls::TlsOptions;

/// Ten times a system's bundle of authorities.
const FILE_BYTES_LIMIT: u64 = 4 << 20;
const ENCRYPTED: [&str; 2] = [
    "-----BEGIN ENCRYPTED PRIVATE KEY-----",
    "-----END ENCRYPTED PRIVATE KEY-----",
];

#[derive(PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) certificate: File,
    pub(super) key: File,
    pub(super) authorities: Option<File>,
}

/// Shown as the key that names it, with its path.
#[derive(PartialEq, Eq)]
pub(super) struct File {
    place: String,
    text: String,
}

impl Contents {
    pub(super) fn read(options: &TlsOptions) -> anyhow::Result<Self> {
        let section = options.section;
        let read = |key: &str, path: &Path| {
            File::read(format!("{section}.{key} ({})", path.display()), path)
        };
        let listener = match section {
            "ssl_options" => "listeners.ssl".to_owned(),
            _ => format!("{section}.port"),
        };
        let certfile = options
            .certfile
            .as_ref()
            .with_context(|| format!("{listener} is set, and {section}.certfile is not"))?;
        Ok(Self {
            certificate: read("certfile", certfile)?,
            key: read("keyfile", options.keyfile.as_ref().unwrap_or(certfile))?,
            authorities: options
                .cacertfile
                .as_ref()
                .map(|path| read("cacertfile", path))
                .transpose()?,
        })
    }
}

impl File {
    fn read(place: String, path: &Path) -> anyhow::Result<Self> {
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_LIMIT).read_to_end(&mut bytes));
        let read = read.with_context(|| format!("cannot read {place}"))?;
        ensure!(
            (read as u64) < FILE_BYTES_LIMIT,
            "{place} is too large for a PEM file"
        );
        Ok(Self {
            place,
            text: decode(&bytes),
        })
    }

    pub(super) fn certificates(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text.as_bytes()).collect();
        let all = all.ok().filter(|all| !all.is_empty());
        all.with_context(|| format!("{self} has no certificates in PEM form, or is cut short"))
    }

    pub(super) fn key(&self, password: Option<&str>) -> anyhow::Result<PrivateKeyDer<'static>> {
        const CONVERT: &str = "`openssl pkcs8 -topk8 -v2 aes256` converts it";
        if self.text.contains("Proc-Type: 4,ENCRYPTED") {
            bail!("{self} is encrypted in OpenSSL's old way: {CONVERT}");
        }
        let [Some(begin), Some(end)] = ENCRYPTED.map(|line| self.text.find(line)) else {
            let key = PrivateKeyDer::from_pem_slice(self.text.as_bytes());
            return key.map_err(|_| anyhow!("{self} has no private key in PEM form"));
        };
        let password =
            password.with_context(|| format!("{self} is encrypted, and no password is set"))?;
        let pem = self
            .text
            .get(begin..end + ENCRYPTED[1].len())
            .unwrap_or_default();
        let (_, sealed) =
            SecretDocument::from_pem(pem).map_err(|error| anyhow!("{self}: {error}"))?;
        let sealed = EncryptedPrivateKeyInfo::try_from(sealed.as_bytes());
        let sealed = sealed.map_err(|_| anyhow!("{self} is not encrypted with AES: {CONVERT}"))?;
        let key = sealed
            .decrypt(password)
            .map_err(|_| anyhow!("the password does not open {self}"))?;
        Ok(PrivatePkcs8KeyDer::from(key.as_bytes().to_vec()).into())
    }
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.place)
    }
}
