//! The console's single sign-on (decision 0144).
//!
//! The browser keeps the state and the PKCE verifier, and receives no token before its logout.
//! These routes are directly below `/api`, because that decides the path of the session's cookie.

use axum::http::header;
use warren_backends::sealed::Credentials;
use warren_backends::{Failure, SignOn, Tokens};
use warren_broker_core::auth::identity::{Identity, Privilege};
use warren_broker_core::definitions::WebSessionRow;
use warren_cluster::warn_throttled;
use warren_config::auth::Backend;
use warren_runtime::audit::{self, Event};

use super::about::FORM_BYTES_LIMIT;
use super::sessions::{self, CurrentSession};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::{Management, Nothing};
use crate::route::Schema::{Object, Text};
use crate::route::{Route, Schema};
use crate::{browser, guard};

described! {
    struct LoginOptions {
        password: bool,
        accepts_passwords: bool,
        providers: Vec<LoginProvider>,
    }

    struct LoginProvider {
        id: String,
        label: Option<String>,
        problem: Option<String>,
    }

    struct SignOnStart {
        url: String,
        state: String,
        verifier: String,
    }

    struct SignOnLogout {
        url: Option<String>,
    }
}

const START: Schema = Object("SignOnRequest", &[("id", Text), ("redirect_uri", Text)]);
const CODE: Schema = Object(
    "SignOnCode",
    &[
        ("id", Text),
        ("redirect_uri", Text),
        ("code", Text),
        ("verifier", Text),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/sign-on", Nothing, "The ways to log in to the console", options)
            .gives(&LoginOptions::SCHEMA),
        Route::post("/api/sign-on", Nothing, "Starts a single sign-on", start)
            .takes(&START).gives(&SignOnStart::SCHEMA).body_limit(|_| FORM_BYTES_LIMIT),
        Route::post("/api/sign-on-code", Nothing, "Redeems a code for a session cookie", redeem)
            .takes(&CODE).gives(&CurrentSession::SCHEMA).body_limit(|_| FORM_BYTES_LIMIT),
        Route::post("/api/sign-on-renewal", Management, "Renews the session's token", renew)
            .gives(&CurrentSession::SCHEMA),
        Route::get("/api/sign-on-logout", Management, "The provider's page for logging out", logout)
            .query(&[("redirect_uri", Text)]).gives(&SignOnLogout::SCHEMA).without_leader()
            .for_logout(),
    ]
}

fn all(call: &Call) -> &[SignOn] {
    call.broker
        .backends()
        .map(|it| it.sign_ons())
        .unwrap_or_default()
}

fn find<'a>(call: &'a Call, id: &str) -> Result<&'a SignOn, Error> {
    let found = all(call).iter().find(|it| it.resource_server() == id);
    found.ok_or_else(|| Error::bad_request("single sign-on is not configured for this id"))
}

fn origin(call: &Call) -> Option<&str> {
    call.headers.get(header::ORIGIN)?.to_str().ok()
}

/// The cause of an outage names internal addresses, so only the log has it.
fn failed(failure: Failure) -> Error {
    warn_throttled!("single sign-on failed", %failure);
    match failure {
        Failure::Refused(cause) => Error::forbidden(cause),
        Failure::Unavailable(_) | Failure::Overloaded => {
            Error::unavailable("the identity provider is unavailable; see the node's log")
        }
    }
}

/// Whether the APIs' chain has such a backend for logins.
fn has_backend(call: &Call, is_wanted: fn(Backend) -> bool) -> bool {
    let chain = call.broker.config().auth.chain(true);
    chain.iter().any(|it| is_wanted(it.authn))
}

/// Why a sign-on cannot work now. The text is public, so it names no address.
fn problem(call: &Call, sign_on: &SignOn, is_fresh: bool) -> Option<&'static str> {
    if !has_backend(call, |it| it == Backend::OAuth2) {
        Some("http_dispatch.auth_backends does not list oauth2")
    } else if !is_fresh {
        Some("this node cannot reach a majority of the cluster")
    } else if !sign_on.is_provider_up() {
        Some("this node's check of the identity provider has failed")
    } else {
        None
    }
}

async fn options(call: Call) -> Answer {
    let is_fresh = all(&call).is_empty() || call.broker.await_fresh_definitions().await;
    let providers = Vec::from_iter(all(&call).iter().map(|it| LoginProvider {
        id: it.resource_server().to_owned(),
        label: it.label().map(String::from),
        problem: problem(&call, it, is_fresh).map(String::from),
    }));
    let console = &call.broker.config().auth.console;
    let accepts_passwords =
        !console.refuses_passwords && has_backend(&call, |it| it != Backend::OAuth2);
    let is_fallback = accepts_passwords && providers.iter().any(|it| it.problem.is_some());
    let is_hidden = console.hides_passwords && !providers.is_empty();
    let password = is_fallback || !(console.refuses_passwords || is_hidden);
    answer::object(
        &call,
        &LoginOptions {
            password,
            accepts_passwords,
            providers,
        },
    )
}

async fn start(call: Call) -> Answer {
    browser::require_console_header(&call.headers)?;
    let [id, redirect] = call
        .fields()
        .await?
        .required_texts(["id", "redirect_uri"])?;
    let (state, verifier) = (sessions::random_token(), sessions::random_token());
    let url = find(&call, &id)?
        .authorization_url(&redirect, &state, &verifier)
        .await
        .map_err(failed)?;
    answer::object(
        &call,
        &SignOnStart {
            url,
            state,
            verifier,
        },
    )
}

async fn redeem(call: Call) -> Answer {
    browser::require_console_header(&call.headers)?;
    let [id, code, verifier, redirect] =
        call.fields()
            .await?
            .required_texts(["id", "code", "verifier", "redirect_uri"])?;
    guard::fresh(&call).await?;
    let redeeming = find(&call, &id)?.redeem([&*code, &*verifier, &*redirect], origin(&call));
    let tokens = redeeming.await.map_err(failed)?;
    let identity = verify(&call, &tokens).await?;
    sessions::open(&call, &identity, &Credentials::SignOn(tokens)).await
}

async fn verify(call: &Call, tokens: &Tokens) -> Result<Identity, Error> {
    let identity = guard::check_token(call, &tokens.token).await?;
    guard::require(&identity, Privilege::Management).map(|()| identity)
}

/// The caller's session and its tokens, if it began with a single sign-on.
fn own_session(call: &Call) -> Option<(WebSessionRow, Tokens)> {
    let row = call
        .topology()
        .web_session(&call.caller.session?, call.now())?
        .clone();
    match Credentials::open(row.sealed.as_deref()?, browser::presented_token(call)?)? {
        Credentials::SignOn(tokens) => Some((row, tokens)),
        Credentials::Password { .. } => None,
    }
}

async fn renew(call: Call) -> Answer {
    audit::describe(Event::new("session", "renew").name(call.caller.name()));
    let Some((
        row,
        Tokens {
            resource_server,
            refresh_token: Some(refresh),
            id_token,
            ..
        },
    )) = own_session(&call)
    else {
        return Err(Error::bad_request("the session has no refresh token"));
    };
    let mut tokens = find(&call, &resource_server)?
        .refresh(refresh, origin(&call))
        .await
        .map_err(failed)?;
    tokens.id_token = tokens.id_token.or(id_token);
    let identity = verify(&call, &tokens).await?;
    if Some(&identity) != call.caller.identity.as_ref() {
        return Err(Error::forbidden("the new token is for another user"));
    }
    sessions::renew(&call, &identity, &Credentials::SignOn(tokens), row.created).await
}

async fn logout(call: Call) -> Answer {
    let mut url = None;
    if let Some((_, tokens)) = own_session(&call) {
        let redirect = call.option("redirect_uri").unwrap_or_default();
        url = find(&call, &tokens.resource_server)?
            .logout_url(redirect, &tokens)
            .await;
    }
    answer::object(&call, &SignOnLogout { url })
}
