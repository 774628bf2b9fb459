//! Decrypts private keys in both of OpenSSL's PEM formats: PKCS #8 and the traditional one.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipher, BlockDecryptMut, KeyInit, KeyIvInit as _};
use md5::{Digest as _, Md5};
use pkcs8::EncryptedPrivateKeyInfo;
use rustls::pki_types::PrivateKeyDer;

const PKCS8: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----";
const TRADITIONAL: &str = "DEK-Info:";

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the password is wrong")]
    Password,
    #[error(
        "it is corrupt or uses a cipher other than AES-CBC and 3DES; convert it with \
         `openssl pkcs8 -topk8 -v2 aes256 -in KEY -out NEW_KEY`"
    )]
    Format,
}

pub(super) fn is_encrypted(pem: &str) -> bool {
    pem.contains(PKCS8) || pem.contains(TRADITIONAL)
}

pub(super) fn decrypt(pem: &str, password: &str) -> Result<PrivateKeyDer<'static>, Error> {
    let der = if let Some((_, rest)) = pem.split_once(PKCS8) {
        let body = body(rest).ok_or(Error::Format)?;
        let info = EncryptedPrivateKeyInfo::try_from(&body[..]).map_err(|_| Error::Format)?;
        info.encryption_algorithm.pbes2().ok_or(Error::Format)?;
        info.decrypt(password).ok().map(|it| it.as_bytes().to_vec())
    } else {
        let (cipher, iv, body) = traditional_parts(pem).ok_or(Error::Format)?;
        match cipher {
            "DES-EDE3-CBC" => decrypt_cbc::<des::TdesEde3>(body, &iv, password),
            "AES-128-CBC" => decrypt_cbc::<aes::Aes128>(body, &iv, password),
            "AES-192-CBC" => decrypt_cbc::<aes::Aes192>(body, &iv, password),
            "AES-256-CBC" => decrypt_cbc::<aes::Aes256>(body, &iv, password),
            _ => return Err(Error::Format),
        }
    };
    der.and_then(|it| it.try_into().ok()).ok_or(Error::Password)
}

/// Decodes the text up to the `END` line.
fn body(text: &str) -> Option<Vec<u8>> {
    let lines = text.split_once("-----END")?.0.split_whitespace();
    STANDARD.decode(String::from_iter(lines)).ok()
}

/// The cipher's name, the initialization vector and the ciphertext.
fn traditional_parts(pem: &str) -> Option<(&str, Vec<u8>, Vec<u8>)> {
    let (header, rest) = pem.split_once(TRADITIONAL)?.1.split_once('\n')?;
    let (cipher, hex) = header.trim().split_once(',')?;
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    let iv: Option<_> = (0..hex.len()).step_by(2).map(byte).collect();
    Some((cipher, iv?, body(rest)?))
}

fn decrypt_cbc<C: BlockCipher + BlockDecryptMut + KeyInit>(
    mut body: Vec<u8>,
    iv: &[u8],
    password: &str,
) -> Option<Vec<u8>> {
    // OpenSSL's key derivation, `EVP_BytesToKey`, with MD5 and one iteration.
    let salted = [password.as_bytes(), iv.get(..8)?].concat();
    let first = Md5::digest(&salted);
    let key = [first, Md5::digest([&first[..], &salted].concat())].concat();
    let cipher = cbc::Decryptor::<C>::new_from_slices(&key[..C::key_size()], iv).ok()?;
    Some(cipher.decrypt_padded_mut::<Pkcs7>(&mut body).ok()?.to_vec())
}
