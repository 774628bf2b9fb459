//! Reads `X-Forwarded-For`, in which HTTP proxies name their client.
//!
//! Invariant: an address from the header never counts as loopback.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::proxy::without_loopback;

/// The maximum number of entries that are read.
const HOPS_MAX: usize = 16;

/// Reads the header's lines from the right, up to the first address that is not a trusted proxy.
/// The client may have forged everything to the left of that address. An unknown port is 0.
pub fn client<'a>(
    peer: SocketAddr,
    lines: impl DoubleEndedIterator<Item = &'a [u8]>,
    is_trusted: impl Fn(IpAddr) -> bool,
) -> SocketAddr {
    let hops = lines.rev().flat_map(|line| line.rsplit(|it| *it == b','));
    let mut forwarded = None;
    for hop in hops.take(HOPS_MAX) {
        if !is_trusted(forwarded.unwrap_or(peer).ip().to_canonical()) {
            break;
        }
        let Some(address) = address(hop) else {
            // The proxy's own address could be the loopback address, which admits `guest`.
            return (Ipv4Addr::UNSPECIFIED, 0).into();
        };
        forwarded = Some(address);
    }
    forwarded.map_or(peer, without_loopback)
}

fn address(hop: &[u8]) -> Option<SocketAddr> {
    let hop = str::from_utf8(hop).ok()?.trim();
    let without_port = hop.parse().map(|ip| SocketAddr::new(ip, 0));
    without_port.or_else(|_| hop.parse()).ok()
}
