//! Decodes a JSON Web Token in compact form (RFC 7515 and 7519), and checks its times.
//!
//! Invariant: the header only selects among configured keys. Keys and URLs in it are never used.

use jsonwebtoken::dangerous::insecure_decode;
use jsonwebtoken::{Header, TokenData};
use serde_json::{Map, Value};

const TOKEN_BYTES_MAX: usize = 32 << 10;
/// A provider's clock may be ahead by this much. The expiry time has no such margin.
const CLOCK_SKEW_MS: u64 = 60_000;

pub(super) type Claims = Map<String, Value>;

/// A token whose signature has not been verified.
pub(super) struct Token<'a> {
    pub(super) header: Header,
    pub(super) claims: Claims,
    /// The part that the signature covers.
    pub(super) message: &'a [u8],
    pub(super) signature: &'a str,
}

impl<'a> Token<'a> {
    pub(super) fn parse(token: &'a [u8]) -> Result<Self, String> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(format!(
                "the token has {} bytes, but the limit is {TOKEN_BYTES_MAX}",
                token.len()
            ));
        }
        if token
            .iter()
            .any(|it| matches!(*it, 0..=b' ' | b'"' | b'\''))
        {
            return Err(
                "the token has white space or quotes; remove them, and any 'Bearer'".to_owned(),
            );
        }
        let parts = str::from_utf8(token)
            .ok()
            .and_then(|it| it.rsplit_once('.'));
        let (message, signature) = parts.ok_or("the token is not a signed JSON Web Token")?;
        // The audience selects the keys, so the claims are needed before the verification. The
        // parser's error could quote the token.
        let TokenData { header, claims } = insecure_decode::<Claims>(token)
            .map_err(|_| "the token is malformed, or its algorithm is not accepted")?;
        let token = Self {
            header,
            claims,
            message: message.as_bytes(),
            signature,
        };
        match token.header.crit {
            Some(_) => Err("the token's header 'crit' demands an unsupported extension".to_owned()),
            None => Ok(token),
        }
    }

    pub(super) fn has_audience(&self, id: &str) -> bool {
        match self.claims.get("aud") {
            Some(Value::String(all)) => all.split(' ').any(|it| it == id),
            Some(Value::Array(all)) => all.iter().any(|it| it == id),
            _ => false,
        }
    }

    /// The beginning of a claim's value, for an error.
    pub(super) fn shown(&self, claim: &str) -> String {
        let value = self.claims.get(claim);
        value.map_or_else(
            || "missing".to_owned(),
            |it| format!("{:.200}", it.to_string()),
        )
    }

    /// Returns the expiry time, if the token is valid at `now`. Both are milliseconds since 1970.
    pub(super) fn check_times(&self, now: u64) -> Result<u64, String> {
        let time = |claim: &str| {
            let seconds = self.claims.get(claim).and_then(Value::as_f64);
            let invalid = || {
                format!(
                    "the claim '{claim}' is {}, but must be a number",
                    self.shown(claim)
                )
            };
            seconds.map(|it| (it * 1000.0) as u64).ok_or_else(invalid)
        };
        let expires = time("exp")?;
        if expires <= now {
            return Err(format!(
                "the token expired {} s ago (claim 'exp')",
                (now - expires) / 1000
            ));
        }
        if self.claims.contains_key("nbf") && time("nbf")? > now + CLOCK_SKEW_MS {
            return Err("the token is not valid yet (claim 'nbf')".to_owned());
        }
        Ok(expires)
    }
}
