//! What a node listens on, for those who serve it and those who ask.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::config::Config;
use crate::tls::Tls;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Service {
    Amqp,
    Http,
    Metrics,
    Cluster,
}

#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) service: Service,
    pub(crate) address: SocketAddr,
    /// None of the cluster's port, which has a TLS of its own.
    pub(crate) tls: Option<Arc<Tls>>,
}

/// What a kind of port is called.
pub(crate) struct Names {
    /// In the `ready` line and in `node.json`.
    pub(crate) own: &'static str,
    /// By RabbitMQ.
    pub(crate) protocol: &'static str,
    /// What chooses its address.
    pub(crate) setting: &'static str,
}

impl Port {
    /// All but the cluster's, with their certificates loaded.
    ///
    /// # Errors
    /// When there is none for AMQP, or files of TLS cannot be used.
    pub(crate) fn configured(config: &Config) -> anyhow::Result<Vec<Self>> {
        let https = config.https.address(config.interface);
        let metrics_https = config.metrics_https.address(config.interface);
        let mut ports = Vec::new();
        for (service, plain, secure, options) in [
            (
                Service::Amqp,
                &config.amqp[..],
                &config.amqps[..],
                &config.amqp_tls,
            ),
            (
                Service::Http,
                &[config.http],
                https.as_slice(),
                &config.http_tls,
            ),
            (
                Service::Metrics,
                &[config.metrics],
                metrics_https.as_slice(),
                &config.metrics_tls,
            ),
        ] {
            let tls = secure
                .first()
                .map(|_| Tls::load(options).map(Arc::new))
                .transpose()?;
            let all = plain
                .iter()
                .map(|it| (*it, None))
                .chain(secure.iter().map(|it| (*it, tls.clone())));
            ports.extend(all.map(|(address, tls)| Self {
                service,
                address,
                tls,
            }));
        }
        let has_amqp = ports.iter().any(|it| it.service == Service::Amqp);
        anyhow::ensure!(
            has_amqp,
            "listeners.tcp is none, and there is no listeners.ssl"
        );
        Ok(ports)
    }

    pub(crate) fn names(&self) -> Names {
        let (own, protocol, setting) = match (self.service, self.tls.is_some()) {
            (Service::Amqp, false) => ("amqp", "amqp", "--amqp-addr"),
            (Service::Amqp, true) => ("amqps", "amqp/ssl", "listeners.ssl.default"),
            (Service::Http, false) => ("http", "http", "--http-addr"),
            (Service::Http, true) => ("https", "https", "management.ssl.port"),
            (Service::Metrics, false) => ("metrics", "http/prometheus", "--metrics-addr"),
            (Service::Metrics, true) => ("metrics_tls", "https/prometheus", "prometheus.ssl.port"),
            (Service::Cluster, _) => ("cluster", "clustering", "--cluster-addr"),
        };
        Names {
            own,
            protocol,
            setting,
        }
    }
}

/// RabbitMQ's name of a protocol, from any that its checks take.
pub(crate) fn protocol(asked: &str) -> String {
    let asked = asked.to_ascii_lowercase();
    let known = match asked.as_str() {
        "amqp091" | "amqp0.9.1" | "amqp0-9-1" | "amqp0_9_1" => "amqp",
        "amqps" | "amqp091/ssl" | "amqp091+tls" => "amqp/ssl",
        "http_api" | "management" | "ui" => "http",
        "prometheus" => "http/prometheus",
        "cli" | "distribution" => "clustering",
        other => other,
    };
    known.to_owned()
}

/// Seconds of a unit in which checks ask for the ends of certificates.
pub(crate) fn unit_seconds(unit: &str) -> Option<i64> {
    let days = match unit.to_ascii_lowercase().as_str() {
        "days" => 1,
        "weeks" => 7,
        "months" => 30,
        "years" => 365,
        _ => return None,
    };
    Some(days * 86_400)
}
