//! The keys of the stream protocol's sessions.

use std::net::SocketAddr;

use warren_broker_model::options::StreamOptions;

use crate::Config;
use crate::keys::{Section, key, put, put_some};
use crate::units::Unit;
use crate::values::{boolean, integer, port, text};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stream {
    session: StreamOptions,
    host: Option<String>,
    tls_host: Option<String>,
    port: Option<u16>,
    tls_port: Option<u16>,
}

impl Stream {
    /// The options for a client that has connected to `local`, whose name is `hostname`.
    pub fn session(&self, local: SocketAddr, is_tls: bool, hostname: &str) -> StreamOptions {
        let is_loopback = local.ip().to_canonical().is_loopback();
        let own = if is_loopback { "localhost" } else { hostname };
        let host = self.host.as_deref().unwrap_or(own);
        let (host, port) = match is_tls {
            true => (self.tls_host.as_deref().unwrap_or(host), self.tls_port),
            false => (host, self.port),
        };
        StreamOptions {
            host: host.to_owned(),
            port: port.unwrap_or_else(|| local.port()),
            ..self.session
        }
    }
}

impl Config {
    /// The host name with its domain, if `warren.advertise` has that form. In Kubernetes, other
    /// pods cannot resolve the short name.
    pub fn qualified_hostname(&self, hostname: &str) -> String {
        let host = self
            .advertise
            .as_deref()
            .and_then(|it| it.split(':').next());
        let qualified = host.filter(|it| it.starts_with(&format!("{hostname}.")));
        qualified.unwrap_or(hostname).to_owned()
    }
}

pub(super) const SECTION: Section = Section {
    title: Some("Stream protocol"),
    keys: &[
        key("stream.advertised_host")
            .about(
                "The host to which clients are told to connect, such as a load balancer. Default: \
                 the destination in the PROXY header, `localhost` over loopback, or the host name.",
            )
            .sets(|c, v| put_some(text(v), &mut c.protocols.streams.host)),
        key("stream.advertised_port")
            .about("The port to which clients are told to connect. Default: the listener's port.")
            .sets(|c, v| put_some(port(v), &mut c.protocols.streams.port)),
        key("stream.advertised_tls_host")
            .about("Replaces `stream.advertised_host` for clients with TLS.")
            .sets(|c, v| put_some(text(v), &mut c.protocols.streams.tls_host)),
        key("stream.advertised_tls_port")
            .about("The advertised port for clients with TLS. Default: the listener's port.")
            .sets(|c, v| put_some(port(v), &mut c.protocols.streams.tls_port)),
        key("stream.frame_max")
            .default("1MiB")
            .unit(Unit::Bytes)
            .about("The frame size proposed to clients. With 0, `max_message_size` limits frames.")
            .sets(|c, v| {
                put(
                    integer(v, 0, 128 << 20),
                    &mut c.protocols.streams.session.frame_max,
                )
            }),
        key("stream.heartbeat")
            .default("60s")
            .unit(Unit::Seconds)
            .about("The heartbeat interval proposed to clients. 0 proposes no heartbeats.")
            .sets(|c, v| {
                put(
                    integer(v, 0, 65_535),
                    &mut c.protocols.streams.session.heartbeat,
                )
            }),
        key("warren.stream.handover_timeout")
            .default("30s")
            .unit(Unit::Milliseconds)
            .about("The time in which a consumer must respond to its activation or deactivation.")
            .sets(|c, v| {
                put(
                    integer(v, 1, u32::MAX.into()),
                    &mut c.protocols.streams.session.handover_millis,
                )
            }),
        key("warren.stream.published_chunks")
            .about(
                "Deliver batches as they were published, as RabbitMQ does: compressed, and with \
                 the messages between two matches of a filter. Default: `true`, unless a version \
                 before 0.6.0 created the cluster.",
            )
            .sets(|c, v| {
                put_some(
                    boolean(v),
                    &mut c.protocols.streams.session.published_chunks,
                )
            }),
    ],
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_gets_the_domain_of_the_cluster_address() {
        let config = Config {
            advertise: Some("warren-0.nodes.svc:25672".to_owned()),
            ..Config::default()
        };
        assert_eq!(config.qualified_hostname("warren-0"), "warren-0.nodes.svc");
        assert_eq!(config.qualified_hostname("warren"), "warren");
    }

    #[test]
    fn advertised_address_follows_the_connection_unless_it_is_configured() {
        let address = |stream: &Stream, ip: [u8; 4], is_tls| {
            let options = stream.session(SocketAddr::from((ip, 7000)), is_tls, "node");
            format!("{}:{}", options.host, options.port)
        };
        let mut stream = Stream::default();
        assert_eq!(address(&stream, [127, 0, 0, 1], false), "localhost:7000");
        assert_eq!(address(&stream, [10, 0, 0, 1], false), "node:7000");
        (stream.host, stream.port) = (Some("balancer".to_owned()), Some(5552));
        assert_eq!(address(&stream, [10, 0, 0, 1], false), "balancer:5552");
        assert_eq!(address(&stream, [10, 0, 0, 1], true), "balancer:7000");
    }
}
