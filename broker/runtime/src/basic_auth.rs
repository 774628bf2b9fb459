//! Parses the `Authorization` header, which the HTTP and gRPC APIs share.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tonic::codegen::http::{HeaderMap, header};
use warren_broker_core::auth::Login;

/// The scheme of the `Authorization` header, and the text after it.
pub fn authorization(headers: &HeaderMap) -> Option<(&str, &str)> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    value.split_once(' ')
}

pub fn is_basic(scheme: &str) -> bool {
    scheme.eq_ignore_ascii_case("basic")
}

/// The token of a `Bearer` authorization header.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = authorization(headers)?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// The name and password of a `Basic` authorization header.
pub fn credentials(headers: &HeaderMap) -> Option<Login> {
    parse(headers.get(header::AUTHORIZATION)?.as_bytes())
}

/// Like [`credentials`], for the header's value.
pub fn parse(value: &[u8]) -> Option<Login> {
    let parts = str::from_utf8(value).ok()?.split_once(' ');
    let (_, encoded) = parts.filter(|(scheme, _)| is_basic(scheme))?;
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|&byte| byte == b':')?;
    let user = String::from_utf8(decoded[..colon].to_vec()).ok()?;
    let password = decoded[colon + 1..].to_vec();
    Some(Login { user, password })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_may_hold_colons_and_raw_bytes() {
        let mut headers = HeaderMap::new();
        assert_eq!(credentials(&headers), None);
        headers.insert(
            header::AUTHORIZATION,
            "Basic Z3Vlc3Q6YTpi".parse().expect("ascii"),
        );
        let (user, password) = ("guest".to_owned(), b"a:b".to_vec());
        assert_eq!(credentials(&headers), Some(Login { user, password }));
        headers.insert(
            header::AUTHORIZATION,
            "Bearer Z3Vlc3Q6".parse().expect("ascii"),
        );
        assert_eq!(credentials(&headers), None);
    }
}
