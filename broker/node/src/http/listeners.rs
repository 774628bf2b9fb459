//! Health checks of the node's ports, and of their certificates.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use serde_json::json;

use super::error;
use super::health::{failed, ok};
use crate::broker::Broker;
use crate::ports;
use crate::tls::Expiry;

const MISSING: &str = "No active listener";

fn bad_request(reason: &str) -> Response {
    error(StatusCode::BAD_REQUEST, "bad_request", reason)
}

pub(super) async fn certificate_expiration(
    State(broker): State<Arc<Broker>>,
    Path((within, unit)): Path<(String, String)>,
) -> Response {
    let Ok(within) = within.parse::<i64>() else {
        return bad_request("Invalid expiration value.");
    };
    let Some(seconds) = ports::unit_seconds(&unit).map(|it| it.saturating_mul(within)) else {
        return bad_request(
            "Time unit not recognised. Supported units: days, weeks, months, years.",
        );
    };
    let near = |all: &[Expiry]| -> Vec<String> {
        all.iter()
            .filter(|it| it.is_within(seconds))
            .map(Expiry::to_string)
            .collect()
    };
    let expired = broker.ports().iter().filter_map(|port| {
        let (options, loaded) = port.tls.as_ref().map(|tls| (tls.options(), tls.loaded()))?;
        loaded.expiry().filter(|it| it.is_within(seconds))?;
        Some(json!({
            "node": broker.config().node_name,
            "protocol": port.names().protocol,
            "interface": port.address.ip(),
            "port": port.address.port(),
            "certfile": options.certfile,
            "cacertfile": options.cacertfile,
            "certfile_expires_on": near(&loaded.own),
            "cacertfile_expires_on": near(&loaded.authorities),
        }))
    });
    let expired: Vec<_> = expired.collect();
    if expired.is_empty() {
        return ok();
    }
    failed(json!({ "reason": "Certificates expiring", "expired": expired }))
}

pub(super) async fn port_listener(
    State(broker): State<Arc<Broker>>,
    Path(port): Path<String>,
) -> Response {
    let Ok(port) = port.parse::<u16>() else {
        return bad_request("Invalid port");
    };
    let ports: Vec<u16> = broker.open_ports().map(|it| it.address.port()).collect();
    if ports.contains(&port) {
        return Json(json!({ "status": "ok", "port": port })).into_response();
    }
    failed(json!({ "reason": MISSING, "missing": port, "ports": ports }))
}

pub(super) async fn protocol_listener(
    State(broker): State<Arc<Broker>>,
    Path(asked): Path<String>,
) -> Response {
    let protocols: BTreeSet<&str> = broker.open_ports().map(|it| it.names().protocol).collect();
    let asked = asked.split(',').map(ports::protocol);
    let missing: Vec<String> = asked
        .filter(|it| !protocols.contains(it.as_str()))
        .collect();
    if missing.is_empty() {
        return Json(json!({ "status": "ok", "protocols": protocols })).into_response();
    }
    failed(json!({ "reason": MISSING, "missing": missing, "protocols": protocols }))
}
