//! Encrypts the credentials of a console session under a key that only its browser has
//! (decision 0144).

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};

use crate::oauth2::sign_on::Tokens;

/// The credentials with which any node can check a session's user again.
#[derive(Serialize, Deserialize)]
pub enum Credentials {
    Password { user: String, password: String },
    SignOn(Tokens),
}

fn key(cookie: &[u8]) -> LessSafeKey {
    // The cookie is the message, because HMAC would replace a long key by its stored digest.
    let derived = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, b"warren session"),
        cookie,
    );
    LessSafeKey::new(
        UnboundKey::new(&CHACHA20_POLY1305, derived.as_ref()).expect("it has 32 bytes"),
    )
}

impl Credentials {
    pub fn seal(&self, cookie: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new())
            .expect("the system has a random generator")
            .expose();
        let mut sealed = serde_json::to_vec(self).expect("it consists of strings");
        // The padding hides the length of a password.
        sealed.resize(sealed.len().next_multiple_of(256), b' ');
        let unique = Nonce::assume_unique_for_key(nonce);
        key(cookie)
            .seal_in_place_append_tag(unique, Aad::empty(), &mut sealed)
            .expect("it is small");
        [&nonce[..], &sealed].concat()
    }

    pub fn open(sealed: &[u8], cookie: &[u8]) -> Option<Self> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut rest) = (Nonce::assume_unique_for_key(*nonce), rest.to_vec());
        serde_json::from_slice(
            key(cookie)
                .open_in_place(nonce, Aad::empty(), &mut rest)
                .ok()?,
        )
        .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cookie_opens_the_credentials() {
        let (user, password) = ("ann".to_owned(), "hunter2".to_owned());
        let sealed = Credentials::Password { user, password }.seal(b"cookie");
        assert!(!String::from_utf8_lossy(&sealed).contains("hunter2"));
        assert!(Credentials::open(&sealed, b"other").is_none());
        let opened = Credentials::open(&sealed, b"cookie");
        assert!(
            matches!(opened, Some(Credentials::Password { password, .. }) if password == "hunter2")
        );
    }
}
