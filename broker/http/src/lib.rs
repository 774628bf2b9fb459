//! The HTTP server for RabbitMQ's management API and the Prometheus metrics.
//!
//! `routes` holds the table of all routes. The router, the access checks, the OpenAPI description
//! and the manual's access table are derived from it. Bodies and status codes match RabbitMQ's.

mod answer;
mod audited;
mod body;
mod browser;
mod call;
mod columns;
pub mod console;
mod cors;
mod described;
mod error;
mod fields;
mod figures;
mod flush;
mod guard;
mod limits;
mod list;
mod names;
mod openapi;
pub(crate) mod prometheus;
mod proxies;
pub mod route;
mod router;
pub mod routes;
mod send_timeout;
mod serve;

use std::sync::Arc;

use axum::{Extension, Router};
use tokio::net::TcpListener;

use warren_runtime::broker::Broker;
use warren_runtime::ports::{Port, Service};

/// Serves `/api`, or `/metrics` without a login, to so many connections at a time.
pub async fn serve(broker: Arc<Broker>, port: Port, listener: TcpListener, limit: usize) {
    let router = if port.service == Service::Metrics {
        prometheus::router(&broker.config().prometheus.path)
    } else {
        Router::new()
            .fallback(router::answer)
            .layer(Extension(browser::OverTls(port.tls.is_some())))
    };
    let server = serve::Server {
        tls: port.tls,
        proxies: proxies::TrustedProxies(broker.config().trusted_proxies[..].into()),
        ..serve::Server::new(router.with_state(broker))
    };
    server.serve(listener, limit).await;
}
