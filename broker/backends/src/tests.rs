//! Tests logins with tokens, and the HTTP backend, against mock servers. `tests/auth/` has the
//! tests with real servers and clients.

mod failures;

use std::sync::Mutex;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use warren_broker_model::auth::Login;
use warren_broker_model::auth::access::{Access, Resource};
use warren_broker_model::auth::external::Question;
use warren_broker_model::auth::need::Need;
use warren_config::Config;
use warren_outbound::mock;

use super::*;
use crate::provider::lock;

const NOW: u64 = 1_000_000;

fn backends(settings: &[(&str, &str)]) -> Backends {
    let mut config = Config::default();
    for (key, value) in settings {
        config.set(key, value).expect(key);
    }
    let tls: TlsLoader = |_| {
        Ok(
            warren_trust::client_builder(rustls::RootCertStore::empty(), Vec::new())
                .with_no_client_auth(),
        )
    };
    Backends::new(&config.auth, tls)
        .expect("is valid")
        .expect("has a backend")
}

fn oauth2(settings: &[(&str, &str)]) -> Backends {
    let key = format!("1 = {}", jwk(1));
    let base = [
        ("auth_backends", "oauth2"),
        ("auth_oauth2.resource_server_id", "mq"),
        ("auth_oauth2.signing_keys", key.as_str()),
    ];
    backends(&[&base[..], settings].concat())
}

fn pair(id: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[id; 32]).expect("is a seed")
}

fn jwk(id: u8) -> Value {
    let x = URL_SAFE_NO_PAD.encode(pair(id).public_key());
    json!({"kty": "OKP", "crv": "Ed25519", "kid": id.to_string(), "x": x})
}

/// A valid token, with these changes to its header and its claims.
fn token(key: u8, changes: [Value; 2]) -> String {
    let mut parts = [
        json!({"alg": "EdDSA", "kid": key.to_string()}),
        json!({"aud": "mq", "exp": 2000, "sub": "ann", "iss": "us"}),
    ];
    for (part, changes) in parts.iter_mut().zip(changes) {
        for (name, value) in changes.as_object().into_iter().flatten() {
            part[name] = value.clone();
        }
    }
    let message = parts
        .map(|it| URL_SAFE_NO_PAD.encode(it.to_string()))
        .join(".");
    format!(
        "{message}.{}",
        URL_SAFE_NO_PAD.encode(pair(key).sign(message.as_bytes()))
    )
}

fn with_claims(claims: Value) -> String {
    token(1, [Value::Null, claims])
}

async fn log_in(backends: &Backends, user: &str, password: &str) -> Result<ExternalUser, Failure> {
    try_login(backends, user, password, true).await
}

async fn try_login(
    backends: &Backends,
    user: &str,
    password: &str,
    may_wait: bool,
) -> Result<ExternalUser, Failure> {
    let login = Login {
        user: user.to_owned(),
        password: password.into(),
    };
    let attempt = Attempt {
        request: &LoginRequest::new(login, LoginKind::Password),
        address: [127, 0, 0, 1].into(),
        topology: &Topology::new(1),
        now: NOW,
        priority: Priority::Login,
        may_wait,
    };
    backends
        .authenticate(
            backends.chain(false)[0],
            None,
            attempt,
            &mut Trace::enabled(),
        )
        .await
}

#[tokio::test]
async fn invalid_token_is_refused_with_its_cause() {
    let backends = oauth2(&[("warren.auth_oauth2.additional_issuers", "us")]);
    let with_header = |key, header| token(key, [header, Value::Null]);
    let repeated = format!("mq.read:*/{}", "{a}".repeat(500));
    for (token, cause) in [
        (with_header(1, json!({"alg": "none"})), "not accepted"),
        (with_header(1, json!({"alg": "HS256"})), "does not fit"),
        (with_header(1, json!({"crit": ["x"]})), "'crit'"),
        (
            with_header(2, json!({"kid": "1", "jwk": jwk(2)})),
            "signature",
        ),
        (with_header(2, json!({})), "no key '2'"),
        (with_claims(json!({})) + "\n", "white space"),
        (format!("Bearer {}", with_claims(json!({}))), "'Bearer'"),
        (with_claims(json!({"aud": ["mqx"]})), "'aud'"),
        (with_claims(json!({"iss": "them"})), "'iss'"),
        (with_claims(json!({"exp": 1000})), "expired"),
        (with_claims(json!({"exp": "2000"})), "must be a number"),
        (with_claims(json!({"nbf": 1100})), "not valid yet"),
        (with_claims(json!({"sub": ""})), "user name"),
        (with_claims(json!({"a": "a".repeat(30_000)})), "limit"),
        (
            with_claims(json!({"a": "a".repeat(500), "scope": repeated})),
            "expand",
        ),
    ] {
        let failure = log_in(&backends, "", &token).await.expect_err(cause);
        assert!(
            matches!(&failure, Failure::Refused(it) if it.contains(cause)),
            "{failure}"
        );
    }
    let user = log_in(&backends, "other", &with_claims(json!({})))
        .await
        .expect("is valid");
    assert_eq!((&*user.name, user.expires), ("ann", Some(2_000_000)));
}

#[tokio::test]
async fn scopes_come_from_nested_claims_and_aliases_and_variables_are_literal() {
    let backends = oauth2(&[
        (
            "auth_oauth2.additional_scopes_key",
            "realm_access.roles https://a.example/roles",
        ),
        (
            "auth_oauth2.scope_aliases",
            "own = mq.read:{sub}/* mq.read:{missing}*/*",
        ),
    ]);
    let claims = json!({"sub": "a*", "realm_access": {"roles": ["own"]}, "https://a.example/roles": "mq.tag:x tag:y"});
    let user = log_in(&backends, "", &with_claims(claims))
        .await
        .expect("is valid");
    assert_eq!(user.tags, ["x"]);
    assert_eq!(
        ["a*", "ab", "missing"].map(|it| user.may_enter(&Topology::new(1), it)),
        [true, false, false]
    );
}

#[tokio::test]
async fn claim_with_a_wildcard_allows_the_exchange_but_no_binding() {
    let backends = oauth2(&[]);
    for (name, expected) in [("ann", true), ("*", false), ("a.#", false)] {
        let claims = json!({"nick": name, "scope": "mq.read:*/x/devices.{nick}.*"});
        let user = log_in(&backends, "", &with_claims(claims)).await;
        let Authority::Scopes(scopes) = user.expect("is valid").authority else {
            panic!("a token has scopes");
        };
        let key = format!("devices.{name}.#");
        let topic = Need::Topic {
            access: Access::Read,
            exchange: b"x",
            key: key.as_bytes(),
        };
        let needs = [
            Need::Resource(Access::Read, Resource::Exchange(b"x")),
            topic,
        ];
        assert_eq!(
            needs.map(|it| scopes.find("/", Some(it)).is_some()),
            [true, expected]
        );
    }
}

#[tokio::test]
async fn keys_rotate_with_one_download_and_outlast_an_outage() {
    let state = Arc::new(Mutex::new((2, 0)));
    let shared = Arc::clone(&state);
    let server = mock::Server::start(None, move |_| {
        let (key, downloads) = &mut *lock(&shared);
        *downloads += 1;
        mock::response(
            if *key == 0 { 500 } else { 200 },
            json!({"keys": [jwk(*key)]}).to_string(),
        )
    });
    let server = server.await.expect("listens");
    let backends = oauth2(&[(
        "auth_oauth2.jwks_uri",
        &format!("http://{}/", server.address),
    )]);
    let backends = &backends;
    let attempt = |key| async move { log_in(backends, "", &token(key, Default::default())).await };
    assert!(attempt(2).await.is_ok());
    lock(&state).0 = 3;
    let results = futures_util::future::join_all((3..30).map(attempt)).await;
    assert!(
        results[0].is_ok()
            && results[1..]
                .iter()
                .all(|it| matches!(it, Err(Failure::Refused(_))))
    );
    assert_eq!((lock(&state).1, backends.problems().len()), (2, 0));
    lock(&state).0 = 0;
    assert!(matches!(attempt(2).await, Err(Failure::Unavailable(_))));
    assert!(attempt(3).await.is_ok());
    assert!(backends.problems()[0].contains("500 Internal Server Error from http://"));
}

#[tokio::test]
async fn password_appears_in_a_url_only_if_it_is_allowed_or_the_service_accepts_only_get() {
    for (setting, post_status, get_status, expected) in [
        (None, 200, 200, "POST"),
        (None, 401, 200, "POST"),
        (None, 405, 200, "POST GET GET+secret"),
        (None, 404, 200, "POST GET GET+secret"),
        (None, 404, 404, "POST GET"),
        (Some("false"), 405, 200, "POST"),
        (Some("true"), 200, 200, "GET+secret"),
    ] {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&seen);
        let server = mock::Server::start(None, move |request| {
            let (method, uri) = (request.method().as_str(), request.uri().to_string());
            let suffix = if uri.contains("secret") {
                "+secret"
            } else {
                ""
            };
            lock(&shared).push(format!("{method}{suffix}"));
            let status = if method == "GET" {
                get_status
            } else {
                post_status
            };
            mock::response(status, "allow".to_owned())
        });
        let server = server.await.expect("listens");
        let url = format!("http://{}/", server.address);
        let mut settings = vec![
            ("auth_backends", "http"),
            ("auth_http.http_method", "get"),
            ("auth_http.user_path", &url),
        ];
        settings.extend(setting.map(|it| ("warren.auth_http.allow_password_in_url", it)));
        let backends = backends(&settings);
        let is_admitted = log_in(&backends, "ann", "secret").await.is_ok();
        assert_eq!(lock(&seen).join(" "), expected);
        assert_eq!(
            is_admitted,
            post_status == 200 || expected.ends_with("secret")
        );
        assert_eq!(
            backends.risks().len(),
            usize::from(expected.ends_with(" GET+secret"))
        );
    }
}

#[tokio::test]
async fn http_backend_admits_only_on_allow_and_can_keep_passwords_out_of_urls() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::clone(&seen);
    let server = mock::Server::start(None, move |request| {
        lock(&shared).push(format!("{} {}", request.method(), request.uri()));
        let password = form_urlencoded::parse(request.body()).find(|it| it.0 == "password");
        mock::response(
            200,
            password.map_or_else(|| "deny".to_owned(), |it| it.1.into()),
        )
    });
    let server = server.await.expect("listens");
    let url = format!("http://{}/", server.address);
    let backends = backends(&[
        ("auth_backends", "http"),
        ("auth_cache.cache_ttl", "1h"),
        ("auth_http.http_method", "get"),
        ("auth_http.user_path", &url),
        ("auth_http.vhost_path", &url),
    ]);
    log_in(&backends, "a&b", "Allow x y\n")
        .await
        .expect("is allowed");
    let user = log_in(&backends, "a&b", "Allow x y\n")
        .await
        .expect("is cached");
    let decided = user
        .authorizer()
        .expect("is remote")
        .decide(&Question::new(&"/".into(), None))
        .await;
    assert!(!decided.expect("responds").0.is_allowed);
    assert_eq!(
        *lock(&seen),
        [
            "POST /",
            "GET /?username=a%26b&vhost=%2F&ip=127.0.0.1&tags=x+y"
        ]
    );
    assert!(matches!(
        log_in(&backends, "a&b", "deny allow").await,
        Err(Failure::Refused(_))
    ));
    for body in ["allowance", ""] {
        assert!(matches!(
            log_in(&backends, "a&b", body).await,
            Err(Failure::Unavailable(_))
        ));
    }
}

#[tokio::test]
async fn ldap_refuses_empty_passwords_and_unusable_names_without_a_request() {
    let backends = backends(&[("auth_backends", "ldap")]);
    for (user, password) in [
        ("ann", ""),
        ("eyJhbGciOiJIUzI1NiJ9.e30.c2lnbmF0dXJl", "x"),
        ("a\0", "x"),
        ("", "x"),
    ] {
        assert!(
            matches!(
                log_in(&backends, user, password).await,
                Err(Failure::Refused(_))
            ),
            "{user}"
        );
    }
    assert!(matches!(
        log_in(&backends, "ann", "x").await,
        Err(Failure::Unavailable(_))
    ));
}

#[test]
fn token_with_any_scope_is_accepted_until_one_byte_changes() {
    let (backends, topology) = (oauth2(&[]), Topology::new(1));
    let accept =
        |token: &[u8]| backends.accept_token(backends.chain(false)[0], token, &topology, NOW);
    let scopes = r"(mq\.|read:|tag:|sub|vhost|[ {}/*%2é]){0,20}";
    proptest::proptest!(|(scope in scopes, at in 0..1000_usize, flip in 1..=255_u8)| {
        let mut token = with_claims(json!({"scope": scope})).into_bytes();
        assert!(accept(&token).is_some());
        let at = at % token.len();
        token[at] ^= flip;
        assert!(accept(&token).is_none());
    });
}

#[tokio::test]
async fn key_verifies_only_with_its_own_algorithm_and_purpose() {
    let padded = format!("{}=", URL_SAFE_NO_PAD.encode(pair(2).public_key()));
    for (name, value, is_accepted) in [
        ("x", json!(padded), true),
        ("key_ops", json!(["verify"]), true),
        ("key_ops", json!(["encrypt"]), false),
        ("use", json!("enc"), false),
        ("alg", json!("RS256"), false),
    ] {
        let mut key = jwk(2);
        key[name] = value;
        let keys = json!({"keys": [key]}).to_string();
        let server = mock::Server::start(None, move |_| mock::response(200, keys.clone())).await;
        let server = server.expect("listens");
        let url = format!("http://{}/", server.address);
        let backends = oauth2(&[("auth_oauth2.jwks_uri", url.as_str())]);
        let result = log_in(&backends, "", &token(2, Default::default())).await;
        assert_eq!(result.is_ok(), is_accepted, "{name}");
    }
}

#[tokio::test]
async fn additional_issuer_applies_only_to_its_own_provider() {
    let provider = format!("b.additional_issuers = them\nb.signing_keys.1 = {}", jwk(1));
    let backends = oauth2(&[
        ("warren.auth_oauth2.additional_issuers", "us"),
        ("auth_oauth2.oauth_providers", provider.as_str()),
        ("auth_oauth2.resource_servers", "b.oauth_provider_id = b"),
    ]);
    for (audience, issuer, is_accepted) in [
        ("b", "them", true),
        ("b", "us", false),
        ("mq", "them", false),
    ] {
        let token = with_claims(json!({"aud": audience, "iss": issuer}));
        assert_eq!(log_in(&backends, "", &token).await.is_ok(), is_accepted);
    }
}

#[tokio::test]
async fn token_that_expires_during_the_download_of_its_key_is_refused() {
    let server = mock::Server::start(None, |_| {
        mock::response(200, json!({"keys": [jwk(2)]}).to_string())
    });
    let server = server.await.expect("listens");
    let url = format!("http://{}/", server.address);
    let backends = oauth2(&[("auth_oauth2.jwks_uri", url.as_str())]);
    let token = token(2, [Value::Null, json!({"exp": 1000.0015})]);
    let failure = log_in(&backends, "", &token).await.expect_err("is late");
    assert!(failure.to_string().contains("expired"), "{failure}");
}

#[tokio::test]
async fn rejected_request_denies_a_permission_and_is_reported_only_if_the_probe_fails_too() {
    let server = mock::Server::start(None, |request| {
        let status = request.uri().path()[1..].parse().expect("is a status");
        mock::response(status, "allow")
    });
    let server = server.await.expect("listens");
    for (status, expected) in [
        (403, Some(false)),
        (404, Some(false)),
        (429, None),
        (503, None),
    ] {
        let urls = [200, status].map(|it| format!("http://{}/{it}", server.address));
        let backends = backends(&[
            ("auth_backends", "http"),
            ("auth_http.user_path", urls[0].as_str()),
            ("auth_http.vhost_path", urls[1].as_str()),
        ]);
        let user = log_in(&backends, "ann", "x").await.expect("is allowed");
        let question = Question::new(&"/".into(), None);
        let decided = user
            .authorizer()
            .expect("is remote")
            .decide(&question)
            .await;
        assert_eq!(decided.ok().map(|it| it.0.is_allowed), expected, "{status}");
        assert_eq!(backends.problems().is_empty(), expected.is_some());
        backends.maintain().await;
        assert_eq!(backends.problems().len(), 1);
    }
}

#[tokio::test]
async fn wrong_url_is_reported_without_a_request_and_until_it_works() {
    let keys = ["user", "vhost", "resource", "topic"].map(|it| format!("auth_http.{it}_path"));
    for wrong in &keys {
        let missing = Arc::new(Mutex::new(format!("/{wrong}")));
        let shared = Arc::clone(&missing);
        let server = mock::Server::start(None, move |request| {
            let is_missing = request.uri().path() == lock(&shared).as_str();
            mock::response(if is_missing { 404 } else { 200 }, "deny")
        });
        let server = server.await.expect("listens");
        let urls = keys
            .each_ref()
            .map(|it| format!("http://{}/{it}", server.address));
        let mut settings = vec![
            ("auth_backends", "http"),
            ("auth_http.request_timeout", "20s"),
        ];
        settings.extend(
            keys.iter()
                .zip(&urls)
                .map(|it| (it.0.as_str(), it.1.as_str())),
        );
        let backends = backends(&settings);
        backends.maintain().await;
        assert!(backends.problems().concat().contains(wrong.as_str()));
        log_in(&backends, "ann", "x").await.expect_err("is denied");
        assert!(backends.problems().concat().contains(wrong.as_str()));
        lock(&missing).clear();
        backends.maintain().await;
        assert_eq!(backends.problems().concat(), "");
    }
}

#[tokio::test]
async fn sign_on_without_endpoints_is_reported_although_the_keys_work() {
    let backends = oauth2(&[
        ("management.oauth_enabled", "true"),
        ("management.oauth_client_id", "console"),
    ]);
    backends.maintain().await;
    assert!(
        backends
            .problems()
            .concat()
            .contains("authorization_endpoint")
    );
}

#[tokio::test]
async fn token_without_a_preferred_claim_keeps_its_own_name() {
    let key = "auth_oauth2.preferred_username_claims";
    let token = with_claims(json!({"sub": null, "client_id": "app"}));
    for (backends, name) in [
        (oauth2(&[]), "app"),
        (oauth2(&[(key, "email")]), "app"),
        (oauth2(&[(key, "iss")]), "us"),
    ] {
        let user = log_in(&backends, "", &token).await.expect("is valid");
        assert_eq!(&*user.name, name);
    }
}

/// Responds with `verdict`, or with 404 if the request's body starts with the returned prefix.
async fn rejecting_service(verdict: &'static str) -> (mock::Server, Arc<Mutex<&'static str>>) {
    let rejected = Arc::new(Mutex::new("nobody"));
    let shared = Arc::clone(&rejected);
    let server = mock::Server::start(None, move |request| {
        let is_rejected = request.body().starts_with(lock(&shared).as_bytes());
        mock::response(if is_rejected { 404 } else { 200 }, verdict)
    });
    (server.await.expect("listens"), rejected)
}

#[tokio::test]
async fn rejection_of_one_user_is_no_outage_but_a_removed_url_is() {
    let (server, rejected) = rejecting_service("deny").await;
    let url = format!("http://{}/", server.address);
    let backends = backends(&[("auth_backends", "http"), ("auth_http.user_path", &url)]);
    for (prefix, problems) in [("username=ann", 0), ("username=", 1)] {
        *lock(&rejected) = prefix;
        log_in(&backends, "ann", "x")
            .await
            .expect_err("is rejected");
        assert!(backends.problems().is_empty());
        backends.maintain().await;
        assert_eq!(backends.problems().len(), problems);
    }
}

#[tokio::test]
async fn url_that_starts_to_reject_everybody_revokes_no_permission() {
    let (server, rejected) = rejecting_service("allow").await;
    let url = format!("http://{}/", server.address);
    let backends = backends(&[
        ("auth_backends", "http"),
        ("auth_http.http_method", "post"),
        ("auth_http.user_path", &url),
        ("auth_http.vhost_path", &url),
    ]);
    backends.maintain().await;
    let user = log_in(&backends, "ann", "x").await.expect("is allowed");
    let authorizer = user.authorizer().expect("is remote");
    for (prefix, expected) in [("username=ann", Some(false)), ("username=", None)] {
        *lock(&rejected) = prefix;
        let decided = authorizer.decide(&Question::new(&"/".into(), None)).await;
        assert_eq!(decided.ok().map(|it| it.0.is_allowed), expected, "{prefix}");
        assert_eq!(backends.problems().is_empty(), expected.is_some());
    }
}
