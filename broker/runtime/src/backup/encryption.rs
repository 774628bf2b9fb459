//! Encrypts the files and blocks of a backup with AES-256-GCM.
//!
//! A sealed part is the ciphertext, the tag and a random nonce. Its label, which says where it is
//! stored, is authenticated too. Without a key, a part is stored as it is.

use std::sync::Arc;

use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use super::manifest::Manifest;
use super::{Backups, Error};

const SETTING: &str = "warren.backup.encryption_key";

#[derive(Clone)]
pub(super) struct Key {
    /// Names the key in a manifest, so that a wrong key is not taken for corruption.
    pub(super) id: String,
    cipher: Arc<LessSafeKey>,
}

impl Key {
    pub(super) fn new(secret: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let derive = |purpose: &str| hmac::sign(&secret, purpose.as_bytes());
        let cipher = UnboundKey::new(&AES_256_GCM, derive("warren backup cipher").as_ref());
        let id = derive("warren backup key id");
        Self {
            id: String::from_iter(id.as_ref()[..8].iter().map(|byte| format!("{byte:02x}"))),
            cipher: Arc::new(LessSafeKey::new(cipher.expect("the digest has 32 bytes"))),
        }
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

    /// The key that decrypts a backup, if it is encrypted.
    pub(super) fn key_of(&self, name: &str, manifest: &Manifest) -> Result<Option<Key>, Error> {
        let Some(id) = &manifest.key else {
            return Ok(None);
        };
        let node = &self.broker.config().node_name;
        match self.keys()?.into_iter().find(|it| it.id == *id) {
            None => Err(Error::Key(format!(
                "{name} is encrypted with a key that node {node} does not have; add that key to \
                 {SETTING}"
            ))),
            key => Ok(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
