//! Finds the address of a client behind trusted HTTP proxies.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue};
use ipnet::IpNet;

use warren_net::forwarded;

#[derive(Clone, Default)]
pub(super) struct TrustedProxies(pub(super) Arc<[IpNet]>);

impl TrustedProxies {
    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        self.0.iter().any(|it| it.contains(&ip.to_canonical()))
    }

    pub(super) fn client(&self, peer: SocketAddr, headers: &HeaderMap) -> SocketAddr {
        let lines = headers.get_all("x-forwarded-for").into_iter();
        forwarded::client(peer, lines.map(HeaderValue::as_bytes), |ip| {
            self.contains(ip)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_that_trusted_proxies_added_are_used() {
        let networks = ["10.0.0.0/8", "127.0.0.1/32"].map(|it| it.parse().expect("a network"));
        let proxies = TrustedProxies(networks.into());
        for (peer, lines, client) in [
            ("192.0.2.9:5", "192.0.2.1", "192.0.2.9:5"),
            ("127.0.0.1:5", "", "127.0.0.1:5"),
            (
                "10.0.0.1:5",
                "192.0.2.6, 192.0.2.1, 10.0.0.2",
                "192.0.2.1:0",
            ),
            ("10.0.0.1:5", "192.0.2.6\n192.0.2.1:7", "192.0.2.1:7"),
            ("[::ffff:10.0.0.1]:5", "junk,2001:db8::1", "[2001:db8::1]:0"),
            ("10.0.0.1:5", "127.0.0.1", "0.0.0.0:0"),
            ("127.0.0.1:5", "192.0.2.6, unknown", "0.0.0.0:0"),
        ] {
            let mut headers = HeaderMap::new();
            for line in lines.lines() {
                headers.append("x-forwarded-for", line.parse().expect("is ASCII"));
            }
            let found = proxies.client(peer.parse().expect("an address"), &headers);
            assert_eq!(found.to_string(), client, "{lines}");
        }
    }
}
