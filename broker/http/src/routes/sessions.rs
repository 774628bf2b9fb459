//! Login sessions for browsers. They are replicated, so every node accepts and revokes them.

use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use warren_backends::sealed::Credentials;
use warren_broker_core::auth::Login;
use warren_broker_core::auth::identity::{Identity, Privilege};
use warren_broker_core::definitions::WebSessionRow;
use warren_broker_core::operations::Refusal;
use warren_cluster_core::ids::Time;
use warren_cluster_core::rows::{Precondition, Transaction, Version, Write};
use warren_runtime::audit::{self, Event};
use warren_runtime::broker::random_salt;

use super::about::{FORM_BYTES_LIMIT, LOGIN};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::{Management, Nothing, OwnOr};
use crate::route::Route;
use crate::{browser, guard};

/// How long a login waits for its session to be stored.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

described! {
    pub(super) struct CurrentSession {
        name: String,
        tags: Vec<String>,
        expires_at: Option<u64>,
        realm: Option<String>,
        renew_in_ms: Option<u64>,
    }

    struct LoginSession {
        id: String,
        address: String,
        created_at: u64,
        expires_at: u64,
        current: bool,
        realm: Option<String>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    let own = OwnOr(Privilege::Administration);
    vec![
        Route::post("/api/session", Nothing, "Logs in and sets a session cookie", log_in)
            .takes(&LOGIN).gives(&CurrentSession::SCHEMA).body_limit(|_| FORM_BYTES_LIMIT),
        Route::get("/api/session", Management, "The caller and its session", current)
            .gives(&CurrentSession::SCHEMA).without_leader(),
        Route::delete("/api/session", Management, "Ends the caller's session", log_out)
            .without_leader().for_logout(),
        Route::get("/api/users/{user}/sessions", own, "The sessions of a user", list)
            .gives(&Vec::<LoginSession>::SCHEMA),
        Route::delete("/api/users/{user}/sessions", own, "Ends all sessions of a user", revoke),
        Route::delete("/api/users/{user}/sessions/{id}", own, "Ends one session", revoke),
    ]
}

async fn log_in(call: Call) -> Answer {
    browser::require_console_header(&call.headers)?;
    let [user, password] = call
        .fields()
        .await?
        .required_texts(["username", "password"])?;
    let login = Login {
        user: user.clone(),
        password: password.clone().into_bytes(),
    };
    let is_fresh = call.broker.await_fresh_definitions().await;
    let identity = guard::log_in(&call, &login).await?;
    if !is_fresh {
        return Err(not_stored("this node cannot reach a majority"));
    }
    open(&call, &identity, &Credentials::Password { user, password }).await
}

/// 256 random bits, as text.
pub(super) fn random_token() -> String {
    URL_SAFE_NO_PAD.encode([random_salt(), random_salt()].concat())
}

fn lifetime_ms(call: &Call) -> u64 {
    call.broker.config().browser.session_minutes * 60_000
}

/// Only the row of an external user has the credentials.
fn row(
    call: &Call,
    identity: &Identity,
    (credentials, token): (&Credentials, &[u8]),
    created: Time,
) -> WebSessionRow {
    let expires = identity
        .external()
        .and_then(|it| it.expires)
        .unwrap_or(u64::MAX);
    WebSessionRow {
        user: identity.user().map(ToString::to_string).unwrap_or_default(),
        user_version: identity.account().map_or(Version(0), |it| it.version),
        address: call.caller.address.ip().to_canonical().to_string(),
        created,
        expires: Time(expires.min(created.0 + lifetime_ms(call))),
        realm: identity.realm().map(ToString::to_string),
        sealed: identity.external().map(|_| credentials.seal(token)),
    }
}

/// Stores a session, and responds with its cookie.
pub(super) async fn open(call: &Call, identity: &Identity, credentials: &Credentials) -> Answer {
    let (token, seconds) = (random_token(), lifetime_ms(call) / 1000);
    let session = row(call, identity, (credentials, token.as_bytes()), call.now());
    let digest = browser::digest(token.as_bytes());
    let storing = call
        .broker
        .change(|topology| Ok(topology.open_web_session(&digest, &session)));
    let stored = tokio::time::timeout(STORE_TIMEOUT, storing).await;
    stored
        .map_err(|_| not_stored("no majority responded in time"))?
        .map_err(|error| not_stored(&error.to_string()))?;
    let cookie = [(header::SET_COOKIE, browser::cookie(call, &token, seconds))];
    Ok((cookie, describe(call, identity, Some(&session))?).into_response())
}

/// Replaces the credentials of the caller's session, unless it was revoked meanwhile.
pub(super) async fn renew(
    call: &Call,
    identity: &Identity,
    credentials: &Credentials,
    created: Time,
) -> Answer {
    let token = browser::presented_token(call).ok_or_else(guard::wrong_credentials)?;
    let (session, digest) = (
        row(call, identity, (credentials, token), created),
        browser::digest(token),
    );
    let key = WebSessionRow::key(&digest);
    let transaction = Transaction {
        preconditions: vec![Precondition::Present(key.clone())],
        writes: vec![Write::Put {
            row: key,
            value: session.encode(),
        }],
    };
    let storing = call
        .broker
        .change(|topology| match topology.web_session(&digest, Time(0)) {
            Some(_) => Ok(transaction.clone()),
            None => Err(Refusal::NotFound("the session has ended".to_owned())),
        });
    storing.await?;
    describe(call, identity, Some(&session))
}

fn not_stored(cause: &str) -> Error {
    let reason = format!("cannot store the session: {cause}. Use Basic authentication for now");
    Error::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "session_unavailable",
        reason,
    )
}

fn describe(call: &Call, identity: &Identity, session: Option<&WebSessionRow>) -> Answer {
    let ends_with_token =
        session.filter(|it| it.sealed.is_some() && it.expires.0 < it.created.0 + lifetime_ms(call));
    let current = CurrentSession {
        name: identity.user().map(ToString::to_string).unwrap_or_default(),
        tags: identity.tags().to_vec(),
        expires_at: session.map(|it| it.expires.0),
        realm: identity.realm().map(ToString::to_string),
        renew_in_ms: ends_with_token.map(|it| it.expires.0.saturating_sub(call.now().0) / 2),
    };
    answer::object(call, &current)
}

async fn current(call: Call) -> Answer {
    let topology = call.topology();
    let identity = call
        .caller
        .identity
        .as_ref()
        .ok_or_else(guard::wrong_credentials)?;
    let session = call
        .caller
        .session
        .and_then(|it| topology.web_session(&it, call.now()));
    describe(&call, identity, session)
}

async fn log_out(call: Call) -> Answer {
    let ended = end(
        &call,
        call.caller.name(),
        Vec::from_iter(call.caller.session.as_ref().map(|it| &it[..])),
    )
    .await;
    // The browser forgets its token even if the cluster cannot delete the session now.
    let cookie = [(header::SET_COOKIE, browser::cookie(&call, "", 0))];
    Ok((cookie, ended).into_response())
}

/// The sessions of the path's `{user}`. Only an administrator gets those of other realms.
fn of_user(call: &Call, now: Time) -> Result<Vec<(Bytes, WebSessionRow)>, Error> {
    let (topology, name, caller) = (call.topology(), call.text("user")?, &call.caller);
    let mut sessions = topology.web_sessions_of(name, now);
    sessions.retain(|it| {
        caller.may(Privilege::Administration) || caller.is(name, it.1.realm.as_deref())
    });
    if sessions.is_empty() && name != caller.name() {
        call.user()?;
    }
    Ok(sessions
        .into_iter()
        .map(|it| (it.0.clone(), WebSessionRow::clone(it.1)))
        .collect())
}

async fn list(call: Call) -> Answer {
    let sessions = of_user(&call, call.now())?;
    let sessions = sessions.iter().map(|(digest, session)| LoginSession {
        id: URL_SAFE_NO_PAD.encode(digest),
        address: session.address.clone(),
        realm: session.realm.clone(),
        created_at: session.created.0,
        expires_at: session.expires.0,
        current: call.caller.session.is_some_and(|it| it[..] == digest[..]),
    });
    answer::object(&call, &Vec::from_iter(sessions))
}

async fn revoke(call: Call) -> Answer {
    // Expired sessions are included, because another node's clock may be behind.
    let sessions = of_user(&call, Time(0))?;
    let mut digests = Vec::from_iter(sessions.iter().map(|(digest, _)| &digest[..]));
    if let Some(id) = call.segment("id") {
        digests.retain(|it| URL_SAFE_NO_PAD.encode(it).as_bytes() == id);
        digests.first().ok_or_else(Error::not_found)?;
    }
    end(&call, call.text("user")?, digests).await
}

async fn end(call: &Call, user: &str, digests: Vec<&[u8]>) -> Answer {
    audit::describe(
        Event::new("session", "revoke")
            .name(user)
            .with("sessions", digests.len()),
    );
    if digests.is_empty() {
        return answer::done();
    }
    if !call.broker.await_fresh_definitions().await {
        return Err(Error::unavailable(
            "cannot revoke the session: this node cannot reach a majority",
        ));
    }
    let writes = digests.into_iter().map(|it| Write::Delete {
        row: WebSessionRow::key(it),
    });
    let transaction = Transaction {
        preconditions: Vec::new(),
        writes: writes.collect(),
    };
    call.change(|_| Ok(transaction.clone())).await?;
    answer::done()
}
