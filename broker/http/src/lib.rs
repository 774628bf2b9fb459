//! The HTTP server for RabbitMQ's management API and the Prometheus metrics.
//!
//! `routes` holds the table of all routes. The router, the access checks, the OpenAPI description
//! and the manual's access table are derived from it. Bodies and status codes match RabbitMQ's.

mod answer;
mod audited;
mod body;
mod browser;
mod call;
mod closing;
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
mod probes;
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

pub use probes::MetricsServer;
use warren_config::Config;
use warren_runtime::broker::Broker;
use warren_runtime::ports::Port;

/// Serves `/api` and the console to up to `limit` connections at a time.
pub async fn serve(broker: Arc<Broker>, port: Port, listener: TcpListener, limit: usize) {
    let router = Router::new()
        .fallback(router::answer)
        .layer(Extension(browser::OverTls(port.tls.is_some())))
        .with_state(Arc::clone(&broker));
    let server = server(broker.config(), port, router);
    server.serve(listener, limit).await;
}

fn server(config: &Config, port: Port, router: Router) -> serve::Server {
    serve::Server {
        tls: port.tls,
        proxies: proxies::TrustedProxies(config.trusted_proxies[..].into()),
        ..serve::Server::new(router)
    }
}
