//! HTTP: RabbitMQ's management API, and the metrics for Prometheus.
//!
//! [`routes`] has the table of all that the API serves. The router, the guard, the OpenAPI
//! description and the manual's table of access are made of it. Bodies and statuses are RabbitMQ's.

#![allow(
    dead_code,
    unused_imports,
    reason = "not all families of routes are here yet"
)]

mod answer;
mod body;
mod call;
mod columns;
mod error;
mod fields;
mod guard;
mod list;
mod openapi;
pub(crate) mod route;
mod router;
pub(crate) mod routes;
mod serve;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpListener;

pub(crate) use self::guard::credentials;
use crate::broker::Broker;
use crate::ports::{Port, Service};

/// Serves `/api`, or `/metrics` without a login, to so many connections at a time.
pub(crate) async fn serve(broker: Arc<Broker>, port: Port, listener: TcpListener, limit: usize) {
    let router = if port.service == Service::Metrics {
        Router::new().route("/metrics", get(metrics))
    } else {
        Router::new().fallback(router::answer)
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
