//! Routes that describe the API and the current user.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use warren_broker_core::auth::Login;
use warren_broker_core::auth::identity::Identity;

use crate::answer::{self, Answer, blocking};
use crate::call::Call;
use crate::route::Needs::{Management, Nothing};
use crate::route::Schema::{Boolean, List, Map, Object, Text};
use crate::route::{Route, Schema};
use crate::{guard, openapi};
use warren_config::rabbitmq::RABBITMQ_VERSION;

/// The size limit of the login form, which unauthenticated clients can send.
pub(super) const FORM_BYTES_LIMIT: usize = 16 << 10;

const CALLER: Schema = Object(
    "Caller",
    &[
        ("name", Text),
        ("tags", List(&Text)),
        ("is_internal_user", Boolean),
    ],
);
pub(super) const LOGIN: Schema = Object("Login", &[("username", Text), ("password", Text)]);
const SESSION: Schema = Object("Session", &[("user", CALLER), ("token", Map)]);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/openapi.json", Nothing,
            "Returns this OpenAPI document", description).gives(&Map),
        Route::get("/api/version", Nothing,
            "Returns the compatible RabbitMQ version", version).gives(&Text),
        Route::get("/api/whoami", Management,
            "Returns the caller's name and tags", whoami).gives(&CALLER),
        Route::post("/api/login", Nothing, "Checks the username and password in a form", login)
            .takes_form(&LOGIN).gives(&SESSION).body_limit(|_| FORM_BYTES_LIMIT),
        Route::delete("/api/login", Nothing, "Does nothing; see DELETE /api/session", logout)
            .body_limit(|_| FORM_BYTES_LIMIT),
    ]
}

async fn description(call: Call) -> Answer {
    static TEXT: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    let prefix = call.broker.config().path_prefix.clone();
    let describe = move || openapi::describe(super::all(), &prefix).to_string();
    let text = match TEXT.get() {
        Some(text) => text,
        None => blocking(move || TEXT.get_or_init(describe)).await?,
    };
    Ok(answer::json(text.as_str()))
}

async fn version(call: Call) -> Answer {
    answer::object(&call, &RABBITMQ_VERSION)
}

async fn whoami(call: Call) -> Answer {
    answer::object(&call, &call.caller.identity.as_ref().map(shown))
}

async fn login(call: Call) -> Answer {
    let field = |name: &str| {
        let found = form_urlencoded::parse(&call.body.bytes).find(|(key, _)| key == name);
        let value = found.map(|(_, value)| value.into_owned());
        value.ok_or_else(guard::wrong_credentials)
    };
    let (user, password) = (field("username")?, field("password")?);
    let token = STANDARD.encode(format!("{user}:{password}"));
    let password = password.into_bytes();
    guard::fresh(&call).await?;
    let login = Login { user, password };
    let identity = guard::log_in(&call, &login).await?;
    let token = json!({ "type": "basic", "value": token });
    answer::object(&call, &json!({ "user": shown(&identity), "token": token }))
}

async fn logout(_: Call) -> Answer {
    answer::done()
}

fn shown(identity: &Identity) -> Value {
    let (tags, is_internal) = (identity.tags(), identity.realm().is_none());
    let name = identity.user().map(|name| &**name);
    json!({ "name": name, "tags": tags, "is_internal_user": is_internal })
}
