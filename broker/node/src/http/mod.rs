//! HTTP: the metrics for Prometheus, and what the API answers so far (health checks).
//!
//! Bodies and statuses are RabbitMQ's; what does not exist is a 404 in its words.

mod health;
mod listeners;
mod serve;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use base64::Engine;
use tokio::net::TcpListener;
use warren_broker_core::auth::Login;

use crate::broker::Broker;
use crate::ports::{Port, Service};

pub(crate) const CHECKS: &str = "/api/health/checks/";

/// The routes below [`CHECKS`].
pub(crate) fn checks() -> [(&'static str, MethodRouter<Arc<Broker>>); 7] {
    [
        ("alarms", get(health::alarms)),
        ("local-alarms", get(health::alarms)),
        (
            "node-is-quorum-critical",
            get(health::node_is_quorum_critical),
        ),
        (
            "ready-to-serve-clients",
            get(health::ready_to_serve_clients),
        ),
        (
            "certificate-expiration/{within}/{unit}",
            get(listeners::certificate_expiration),
        ),
        ("port-listener/{port}", get(listeners::port_listener)),
        (
            "protocol-listener/{protocols}",
            get(listeners::protocol_listener),
        ),
    ]
}

/// Serves `/api`, or `/metrics` without a login, to so many connections at a time.
pub(crate) async fn serve(broker: Arc<Broker>, port: Port, listener: TcpListener, limit: usize) {
    let router = if port.service == Service::Metrics {
        Router::new().route("/metrics", get(metrics))
    } else {
        checks()
            .into_iter()
            .fold(Router::new(), |router, (path, check)| {
                router.route(&format!("{CHECKS}{path}"), check)
            })
            .route_layer(from_fn_with_state(Arc::clone(&broker), health::guard))
            .fallback(not_found)
    };
    serve::serve(listener, port.tls, router.with_state(broker), limit).await;
}

async fn metrics(State(broker): State<Arc<Broker>>) -> Response {
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    (
        [(header::CONTENT_TYPE, content_type)],
        broker.render_metrics(),
    )
        .into_response()
}

async fn not_found() -> Response {
    error(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
}

/// An error in RabbitMQ's form.
fn error(status: StatusCode, error: &str, reason: &str) -> Response {
    let body = serde_json::json!({ "error": error, "reason": reason });
    (status, axum::Json(body)).into_response()
}

/// The name and password of a `Basic` authorization header.
pub(crate) fn credentials(headers: &HeaderMap) -> Option<Login> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, encoded) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = base64::engine::general_purpose::STANDARD
        .decode(encoded.trim())
        .ok()?;
    let colon = decoded.iter().position(|&byte| byte == b':')?;
    let user = String::from_utf8(decoded[..colon].to_vec()).ok()?;
    let password = decoded[colon + 1..].to_vec();
    Some(Login { user, password })
}

fn not_authorised() -> Response {
    let mut response = error(StatusCode::UNAUTHORIZED, "not_authorized", "Not_Authorized");
    let challenge = header::HeaderValue::from_static("Basic realm=\"RabbitMQ Management\"");
    response
        .headers_mut()
        .insert(header::WWW_AUTHENTICATE, challenge);
    response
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
