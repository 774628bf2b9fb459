//! Who may call a route: a Basic login, the user's tags, and the vhosts that it can see.
//!
//! Invariants:
//! - no handler runs and no body is read before the caller is known to have the route's right;
//! - the caller is looked at again when the body has come whole: who sends slowly gains nothing;
//! - a node that may lack definitions, and so revocations, answers only routes `without_leader`;
//! - who cannot see a vhost does not learn whether it exists.

use std::net::SocketAddr;

use axum::http::StatusCode;
use warren_broker_core::auth::Login;
use warren_broker_core::auth::identity::{Identity, Right};

use super::call::Call;
use super::error::{Error, NO_LOGIN};
use super::route::Needs;
use warren_runtime::basic_auth::{authorization, credentials, is_basic};
use warren_runtime::broker::Broker;
use warren_runtime::broker::logins::Protocol;

const NOT_FOR_OBJECT: &str = "User not authorised to access object";

/// Logs the caller in, if the route wants that, and checks its right.
pub(super) async fn admit(call: &mut Call) -> Result<(), Error> {
    if call.route.needs == Needs::Nothing {
        return Ok(());
    }
    let Some(login) = credentials(&call.headers) else {
        return Err(match authorization(&call.headers) {
            Some((scheme, _)) if is_basic(scheme) => Error::bare(StatusCode::BAD_REQUEST),
            _ => wrong_credentials(),
        });
    };
    fresh(call).await?;
    let identity = identify(&call.broker, &login, call.caller.address).await?;
    // Also of who is refused: the audit log names that user.
    call.caller.identity = Some(identity.clone());
    require(&identity, Right::Management)?;
    authorise(call, &identity)
}

/// Checks the caller again, before something has an effect that was asked for a while ago.
pub(super) async fn confirm(call: &Call) -> Result<(), Error> {
    let Some(Identity::User(before)) = &call.caller.identity else {
        return Ok(());
    };
    fresh(call).await?;
    let user = call.broker.topology().user(&before.name).cloned();
    let user = user.filter(|user| user.row.password_hash == before.row.password_hash);
    authorise(call, &Identity::User(user.ok_or_else(wrong_credentials)?))
}

/// Whose credentials these are, if that user may use the API at all.
pub(super) async fn log_in(
    broker: &Broker,
    login: &Login,
    from: SocketAddr,
) -> Result<Identity, Error> {
    let identity = identify(broker, login, from).await?;
    require(&identity, Right::Management).map(|()| identity)
}

async fn identify(broker: &Broker, login: &Login, from: SocketAddr) -> Result<Identity, Error> {
    match broker.identify(Protocol::Http, login, from).await {
        Ok(identity) => Ok(identity),
        Err(why) if why.is_for_now() => Err(Error::unavailable(why.to_string())),
        Err(_) => Err(wrong_credentials()),
    }
}

/// Waits until this node has all definitions, where the route needs that.
pub(super) async fn fresh(call: &Call) -> Result<(), Error> {
    if call.route.without_leader || call.broker.await_fresh_definitions().await {
        return Ok(());
    }
    Err(Error::unavailable(
        "this node hears from no leader of the definitions, and cannot tell who may do what: ask \
         another node",
    ))
}

fn authorise(call: &Call, identity: &Identity) -> Result<(), Error> {
    let topology = call.broker.topology();
    let name = identity.user().map_or("", |name| name);
    let vhost = call.segment("vhost").map(String::from_utf8_lossy);
    match call.route.needs {
        Needs::Nothing | Needs::Management => require(identity, Right::Management)?,
        Needs::Monitoring => require(identity, Right::Monitoring)?,
        Needs::Administrator => require(identity, Right::Administration)?,
        Needs::OwnOr(_) if call.bytes("user") == name.as_bytes() => {
            require(identity, Right::Management)?;
        }
        Needs::OwnOr(right) => require(identity, right)?,
        Needs::Policymaker => {
            require(identity, Right::Policies)?;
            let is_inside = |vhost: &str| topology.permission(name, vhost).is_some();
            if !identity.may(Right::Administration) && !vhost.as_deref().is_none_or(is_inside) {
                return Err(Error::not_authorised(NOT_FOR_OBJECT));
            }
        }
    }
    match vhost {
        Some(vhost) if !identity.may_see(&topology, &vhost) => Err(Error::missing("Not Found")),
        _ => Ok(()),
    }
}

/// Checks a right that only some requests of a route need.
pub(super) fn require_of(call: &Call, right: Right) -> Result<(), Error> {
    let identity = call.caller.identity.as_ref();
    require(identity.ok_or_else(wrong_credentials)?, right)
}

fn require(identity: &Identity, right: Right) -> Result<(), Error> {
    if identity.may(right) {
        return Ok(());
    }
    Err(Error::not_authorised(match right {
        Right::Management => "Not management user",
        Right::Monitoring => "Not monitor user",
        Right::Policies => NOT_FOR_OBJECT,
        Right::Administration => "Not administrator user",
    }))
}

/// One answer for whatever was wrong with a login.
pub(super) fn wrong_credentials() -> Error {
    Error::new(StatusCode::UNAUTHORIZED, NO_LOGIN, "Not_Authorized")
}
