//! Staged scenarios for the deferred commands of a new MQTT session (decision 0122).

use warren_broker_core::protocol::Protocol;

use crate::cluster::Cluster;
use crate::cluster::socket::Socket;

/// Many rounds fit into the time for which a leader defers a command.
const ROUND_MICROS: u64 = 500;
const WAIT_MICROS: u64 = 10_000_000;

/// A STOMP client declares the queue of a session, and publishes before any session adopts it.
pub(super) fn publish_before_adoption(cluster: &mut Cluster) {
    let Some(mut socket) = Socket::open(cluster, Protocol::Stomp, 0) else {
        return;
    };
    let connect = "CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest\n\n\0";
    let destination = "destination:/queue/mqtt-subscription-earlyqos1";
    let send = format!("{connect}SEND\n{destination}\nreceipt:r\n\n\0");
    let subscribe = format!("SUBSCRIBE\nid:0\n{destination}\n\n\0");
    if request(cluster, &mut socket, send.as_bytes(), b"RECEIPT")
        && !request(cluster, &mut socket, subscribe.as_bytes(), b"MESSAGE")
        && !socket.is_closed()
        && !cluster.is_over()
    {
        let text = "a new session queue lacks its first message";
        cluster.fail("confirmed-survives", text);
    }
    close(cluster, &mut socket);
}

/// Sends bytes, and returns whether the expected ones arrive.
fn request(cluster: &mut Cluster, socket: &mut Socket, bytes: &[u8], expected: &[u8]) -> bool {
    let has_arrived = |it: &Socket| it.input.windows(expected.len()).any(|it| it == expected);
    socket.output.extend_from_slice(bytes);
    run_while(cluster, |cluster| {
        socket.pump_up_to(cluster, [usize::MAX; 3]) && !has_arrived(socket)
    });
    has_arrived(socket)
}

pub(super) fn close(cluster: &mut Cluster, socket: &mut Socket) {
    socket.closes_at = Some(cluster.now);
    run_while(cluster, |cluster| socket.pump(cluster));
}

pub(super) fn run_while(cluster: &mut Cluster, mut condition: impl FnMut(&mut Cluster) -> bool) {
    let end = cluster.now + WAIT_MICROS;
    while cluster.now < end && !cluster.is_over() && condition(cluster) {
        cluster.trace.at(cluster.now / 1000);
        cluster.round();
        cluster.pass(ROUND_MICROS);
    }
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::ids::ShardId;

    use super::super::Run;
    use super::*;
    use crate::trace::Trace;

    /// The entries of shard 0 and of the queue shards, once the deferred commands are logged.
    fn entries(cluster: &mut Cluster) -> [u64; 2] {
        let end = cluster.now + 130_000;
        run_while(cluster, |it| it.now < end);
        let mut sums = [0; 2];
        let led = cluster.nodes().flat_map(|it| it.leads());
        for status in led.filter(|it| !it.shard.is_unlogged()) {
            sums[usize::from(status.shard != ShardId::DEFINITIONS)] += status.last.0.0;
        }
        sums
    }

    #[test]
    fn new_persistent_session_takes_six_entries_from_connect_to_close() {
        let cluster = &mut Run::new(1, Trace::new(false)).cluster;
        let mut before = entries(cluster);
        let mut counts = Vec::from_iter((b'a'..=b'o').map(|client_id| {
            let mut socket = Socket::open_at(cluster, 0, Protocol::Mqtt, 0).expect("is running");
            let head = b"\x10\x1b\0\x04MQTT\x04\xc0\0\0\0\x01";
            let connect = [&head[..], &[client_id], b"\0\x05guest\0\x05guest"].concat();
            assert!(request(cluster, &mut socket, &connect, b"\x20\x02\0\0"));
            let subscribe = b"\x82\x06\0\x01\0\x01t\x01";
            assert!(request(
                cluster,
                &mut socket,
                subscribe,
                b"\x90\x03\0\x01\x01"
            ));
            close(cluster, &mut socket);
            let earlier = std::mem::replace(&mut before, entries(cluster));
            [0, 1].map(|at| before[at] - earlier[at])
        }));
        // The first sessions also create the stores.
        counts.sort_unstable();
        assert_eq!(counts[counts.len() / 2], [2, 4], "{counts:?}");
    }
}
