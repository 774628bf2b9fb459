//! Encrypts the files and blocks of a backup with AES-256-GCM.
//!
//! A sealed part is the ciphertext, the tag and a random nonce. Its label, which says where it is
//! stored, is authenticated too. Without a key, a part is stored as it is. The manifest stays
//! readable, and is signed with HMAC-SHA-256.
//!
//! Invariant: if a key is configured, a backup that the key does not authenticate is either refused
//! or read with a [`Warning`].

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use super::manifest::Manifest;
use super::{Backups, Error};

const SETTING: &str = "warren.backup.encryption_key";

/// Why a configured key does not prove that a backup is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum Warning {
    Unencrypted,
    /// It is encrypted in the format of version 0.3, which has no signature.
    Unsigned,
    UnknownKey,
}

impl Warning {
    /// A few words for a list.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unencrypted => "not encrypted",
            Self::Unsigned => "not signed",
            Self::UnknownKey => "unknown key",
        }
    }

    pub fn describe(self, backup: &str) -> String {
        let text = match self {
            Self::Unencrypted => {
                "is not encrypted although a key is configured, so anyone who can write to the \
                 backup storage could have created it"
            }
            Self::Unsigned => {
                "has the unsigned manifest of version 0.3, so anyone who can write to the backup \
                 storage could have removed its messages or replaced its files with those of \
                 another such backup"
            }
            Self::UnknownKey => "is encrypted with a key that this node does not have",
        };
        format!("{backup} {text}")
    }
}

#[derive(Clone)]
pub(super) struct Key {
    /// Names the key in a manifest, so that a wrong key is not taken for corruption.
    pub(super) id: String,
    cipher: Arc<LessSafeKey>,
    signer: hmac::Key,
}

impl Key {
    pub(super) fn new(secret: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let derive = |purpose: &str| hmac::sign(&secret, purpose.as_bytes());
        let cipher = UnboundKey::new(&AES_256_GCM, derive("warren backup cipher").as_ref());
        let id = derive("warren backup key id");
        let signer = derive("warren backup signature");
        Self {
            id: String::from_iter(id.as_ref()[..8].iter().map(|byte| format!("{byte:02x}"))),
            cipher: Arc::new(LessSafeKey::new(cipher.expect("the digest has 32 bytes"))),
            signer: hmac::Key::new(hmac::HMAC_SHA256, signer.as_ref()),
        }
    }

    pub(super) fn sign(&self, bytes: &[u8]) -> String {
        STANDARD.encode(hmac::sign(&self.signer, bytes))
    }

    pub(super) fn has_signed(&self, bytes: &[u8], signature: &str) -> bool {
        let signature = STANDARD.decode(signature);
        signature.is_ok_and(|it| hmac::verify(&self.signer, bytes, &it).is_ok())
    }
}

pub(super) fn seal(key: Option<&Key>, label: &str, mut bytes: Vec<u8>) -> Vec<u8> {
    if let Some(key) = key {
        let mut nonce = [0; NONCE_LEN];
        getrandom::getrandom(&mut nonce).expect("the system has random numbers");
        let (unique, label) = (Nonce::assume_unique_for_key(nonce), Aad::from(label));
        let tag = key
            .cipher
            .seal_in_place_separate_tag(unique, label, &mut bytes);
        let tag = tag.expect("a part is shorter than 64 GiB");
        bytes.reserve_exact(tag.as_ref().len() + NONCE_LEN);
        bytes.extend_from_slice(tag.as_ref());
        bytes.extend_from_slice(&nonce);
    }
    bytes
}

/// `None` if the part was changed, or was sealed with another key or label.
pub(super) fn open(key: Option<&Key>, label: &str, sealed: Bytes) -> Option<Bytes> {
    let Some(key) = key else {
        return Some(sealed);
    };
    let mut bytes = Vec::from(sealed);
    let (rest, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    let len = key
        .cipher
        .open_in_place(nonce, Aad::from(label), rest)
        .ok()?
        .len();
    bytes.truncate(len);
    Some(bytes.into())
}

impl Backups {
    /// The configured keys. A file is read again, so that a new key needs no restart.
    pub(super) fn keys(&self) -> Result<Vec<Key>, Error> {
        let config = self.broker.config().with_current_files(SETTING);
        let secrets = config.map_err(Error::Key)?.backup.encryption_keys;
        Ok(secrets.iter().map(|it| Key::new(it)).collect())
    }

    /// The key that decrypts a backup, if it is encrypted. Every read of a backup's contents begins
    /// here, so this is where an untrusted backup is refused.
    pub(super) fn key_of(&self, name: &str, manifest: &Manifest) -> Result<Option<Key>, Error> {
        let keys = match manifest.key {
            None if self.allows_unencrypted => return Ok(None),
            _ => self.keys()?,
        };
        let node = &self.broker.config().node_name;
        match authenticate(name, manifest, &keys) {
            Ok(None | Some(Warning::Unsigned)) => Ok(find(manifest, &keys).cloned()),
            Ok(Some(warning @ Warning::Unencrypted)) => Err(Error::Key(format!(
                "{}; if you trust it, add --allow-unencrypted (`allow_unencrypted` in the APIs)",
                warning.describe(name)
            ))),
            Ok(Some(Warning::UnknownKey)) => Err(Error::Key(format!(
                "{name} is encrypted with a key that node {node} does not have; add that key to \
                 {SETTING}"
            ))),
            Err(fault) => Err(Error::damaged(name, fault)),
        }
    }

    /// Checks a manifest for a list of backups, which must work without readable keys.
    pub(super) fn authenticate(
        &self,
        name: &str,
        manifest: &Manifest,
    ) -> Result<Option<Warning>, String> {
        authenticate(name, manifest, &self.keys().unwrap_or_default())
    }
}

fn find<'a>(manifest: &Manifest, keys: &'a [Key]) -> Option<&'a Key> {
    keys.iter().find(|it| manifest.key.as_ref() == Some(&it.id))
}

/// Returns the fault if the manifest has a wrong signature.
fn authenticate(name: &str, manifest: &Manifest, keys: &[Key]) -> Result<Option<Warning>, String> {
    match find(manifest, keys) {
        None if manifest.key.is_some() => Ok(Some(Warning::UnknownKey)),
        None => Ok((!keys.is_empty()).then_some(Warning::Unencrypted)),
        Some(key) if manifest.is_signed() => manifest.check_signature(name, key).map(|()| None),
        Some(_) => Ok(Some(Warning::Unsigned)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(key: Option<&Key>, is_signed: bool) -> Manifest {
        let manifest = Manifest::example(key, is_signed, "shard-1.catalog");
        Manifest::decode(&manifest.encode()).expect("reads back")
    }

    #[test]
    fn signature_covers_the_manifest_and_the_name_of_its_backup() {
        let keys = [Key::new("new"), Key::new("old")];
        let signed = manifest(Some(&keys[1]), true);
        assert_eq!(authenticate("backup", &signed, &keys), Ok(None));
        assert!(authenticate("renamed", &signed, &keys).is_err());
        let changes: [fn(&mut Manifest); 3] = [
            |it| it.files.clear(),
            |it| it.created_ms += 1,
            |it| it.signature = None,
        ];
        for change in changes {
            let mut changed = signed.clone();
            change(&mut changed);
            assert!(authenticate("backup", &changed, &keys).is_err());
        }
    }

    #[test]
    fn backup_that_no_key_authenticates_has_a_warning() {
        let keys = [Key::new("key")];
        let warning = |key, signed, keys| authenticate("backup", &manifest(key, signed), keys);
        let key = Some(&keys[0]);
        assert_eq!(warning(None, true, &[]), Ok(None));
        assert_eq!(warning(None, true, &keys), Ok(Some(Warning::Unencrypted)));
        assert_eq!(warning(key, true, &[]), Ok(Some(Warning::UnknownKey)));
        assert_eq!(warning(key, false, &keys), Ok(Some(Warning::Unsigned)));
    }

    #[test]
    fn file_of_a_signed_backup_does_not_open_in_another_or_an_unsigned_backup() {
        let key = Key::new("key");
        let key = Some(&key);
        let signed = manifest(key, true);
        let unsigned = manifest(key, false);
        let sealed = seal(key, &signed.label("backup", "file"), b"secret".to_vec());
        let opens = |label: String| open(key, &label, sealed.clone().into()).is_some();
        assert!(opens(signed.label("backup", "file")));
        assert!(!opens(signed.label("other", "file")));
        assert!(!opens(unsigned.label("backup", "file")));
    }

    #[test]
    fn sealed_part_opens_only_unchanged_and_with_its_key_and_label() {
        let (key, other) = (Key::new("one"), Key::new("two"));
        let sealed = seal(Some(&key), "file", b"secret".to_vec());
        assert!(!sealed.windows(6).any(|it| it == b"secret"));
        assert_ne!(sealed, seal(Some(&key), "file", b"secret".to_vec()));
        let open = |key, label, bytes: &[u8]| open(Some(key), label, bytes.to_vec().into());
        assert_eq!(open(&key, "file", &sealed), Some("secret".into()));
        assert_eq!(open(&other, "file", &sealed), None);
        assert_eq!(open(&key, "elsewhere", &sealed), None);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(open(&key, "file", &changed), None);
            assert_eq!(open(&key, "file", &sealed[..at]), None);
        }
    }
}
