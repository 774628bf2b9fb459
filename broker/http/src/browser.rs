//! Protects the users of browsers: the session cookie, CSRF, DNS rebinding and security headers.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, header};
use sha2::{Digest as _, Sha256};
use warren_config::Config;

use crate::call::Call;
use crate::error::Error;

/// A page of another origin can only send this header after a CORS preflight has allowed it.
const CONSOLE_HEADER: &str = "x-warren-console";
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'self'; \
    frame-ancestors 'none'";

/// The SHA-256 of a session's token. Only the browser has the token itself.
pub(crate) type Digest = [u8; 32];

/// A request extension that tells whether the listener uses TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct OverTls(pub(crate) bool);

pub(crate) fn has_console_header(request: &HeaderMap) -> bool {
    request.contains_key(CONSOLE_HEADER)
}

pub(crate) fn require_console_header(request: &HeaderMap) -> Result<(), Error> {
    match has_console_header(request) {
        true => Ok(()),
        false => Err(Error::forbidden(
            "with a session, this request needs the header X-Warren-Console: 1",
        )),
    }
}

/// Browsers share cookies between the ports of a host, so each cluster has its own name.
fn cookie_name(call: &Call) -> String {
    format!(
        "warren_session_{:.8}",
        call.broker.lane().cluster().to_string()
    )
}

pub(crate) fn digest(token: &[u8]) -> Digest {
    Sha256::digest(token).into()
}

/// The session that the request's cookie refers to. It may have ended.
pub(crate) fn presented_session(call: &Call) -> Option<Digest> {
    presented_token(call).map(digest)
}

pub(crate) fn presented_token(call: &Call) -> Option<&[u8]> {
    call.headers.get(header::COOKIE)?;
    let prefix = cookie_name(call) + "=";
    let lines = call.headers.get_all(header::COOKIE).iter();
    let mut cookies = lines.flat_map(|line| line.as_bytes().split(|it| *it == b';'));
    cookies.find_map(|it| it.trim_ascii().strip_prefix(prefix.as_bytes()))
}

/// The value of `Set-Cookie`. It has no `Path`, because the default is the `api` directory as the
/// browser sees it, which is also correct behind a proxy that rewrites paths.
pub(crate) fn cookie(call: &Call, token: &str, seconds: u64) -> String {
    let origin = call.headers.get(header::ORIGIN);
    let is_https = origin.map_or(call.is_tls, |it| it.as_bytes().starts_with(b"https:"));
    let (name, secure) = (cookie_name(call), if is_https { "; Secure" } else { "" });
    format!("{name}={token}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}")
}

/// Refuses a loopback user under a foreign host name. Any web site can point its own name at
/// 127.0.0.1, and could then use the well-known password of `guest` from a visitor's browser.
pub(crate) fn check_host(call: &Call, user: &str) -> Result<(), Error> {
    let config = call.broker.config();
    let applies = is_from_browser(&call.headers)
        && call.caller.address.ip().to_canonical().is_loopback()
        && config.loopback_users.iter().any(|it| it == user);
    if applies
        && call
            .headers
            .get(header::HOST)
            .is_some_and(|host| !is_local(config, host))
    {
        return Err(Error::forbidden(format!(
            "user '{user}' cannot log in under this host name. Use localhost, or add the name to \
             warren.management.loopback_hosts"
        )));
    }
    Ok(())
}

/// Scripts and tools may use any alias of the host. A page cannot omit `Origin` from a change.
fn is_from_browser(request: &HeaderMap) -> bool {
    let agent = request.get(header::USER_AGENT);
    // PowerShell also calls itself Mozilla, and Node.js sends `Accept-Language: *`.
    let is_mozilla = agent.is_some_and(|it| it.as_bytes().starts_with(b"Mozilla/"));
    ["origin", "referer", "sec-fetch-site", CONSOLE_HEADER]
        .iter()
        .any(|it| request.contains_key(*it))
        || request
            .get(header::ACCEPT_LANGUAGE)
            .is_some_and(|it| is_mozilla || it != "*")
}

/// Whether no outside DNS server controls the host name.
fn is_local(config: &Config, host: &HeaderValue) -> bool {
    let Ok(authority) = Authority::try_from(host.as_bytes()) else {
        return false;
    };
    let host = authority.host().trim_end_matches('.');
    let is = |name: &String| name.eq_ignore_ascii_case(host);
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || host
            .rsplit('.')
            .next()
            .is_some_and(|it| it.eq_ignore_ascii_case("localhost"))
        || config.browser.loopback_hosts.iter().any(is)
        || is(&warren_config::hostname())
        || is(&warren_config::full_hostname())
}

/// Adds the headers that every response has.
pub(crate) fn add_headers(config: &Config, response: &mut HeaderMap) {
    let configured = &config.browser.headers;
    // Browsers ignore `X-Frame-Options` if the policy has `frame-ancestors`.
    let policy = match configured.get("x-frame-options") {
        Some(it) if it.eq_ignore_ascii_case("sameorigin") => {
            CONTENT_POLICY.trim_end_matches("; frame-ancestors 'none'")
        }
        _ => CONTENT_POLICY,
    };
    for (name, value) in [
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::REFERRER_POLICY, "same-origin"),
        (header::VARY, "accept, accept-encoding, origin"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response
            .entry(name)
            .or_insert_with(|| HeaderValue::from_static(value));
    }
    for (name, value) in configured {
        if let Ok(value) = HeaderValue::try_from(value) {
            response.insert(*name, value);
        }
    }
}
