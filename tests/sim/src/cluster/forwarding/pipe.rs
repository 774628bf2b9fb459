//! A simulated socket between an AMQP client and a session on a node.

use warren_broker_core::ids::SessionId;
use warren_link_engine::amqp::Wire;

use crate::cluster::Cluster;
use crate::node::{Node, Phase};

pub(super) struct Pipe {
    /// The index of the node's cluster.
    pub(super) site: usize,
    host: usize,
    incarnation: u64,
    session: SessionId,
    /// No bytes pass until then. After a close, the node notices it at that time.
    pub(super) stalled_until: u64,
    /// The node receives at most this many bytes per round.
    pub(super) round_bytes: usize,
}

impl Pipe {
    /// `None` if the node does not accept clients.
    pub(super) fn open(
        sites: &mut [Cluster; 2],
        (site, host): (usize, usize),
        is_trusted: bool,
    ) -> Option<Self> {
        let cluster = &mut sites[site];
        let (seed, machine) = (cluster.rng.draw(), &mut cluster.hosts[host]);
        let (now, incarnation) = (machine.now(cluster.now).mono, machine.incarnation);
        let node = machine.node.as_mut();
        let node = node.filter(|it| it.phase() == Phase::Serving)?;
        let session = node.open_session(now, seed);
        if is_trusted {
            node.trust(session);
        }
        Some(Self {
            site,
            host,
            incarnation,
            session,
            stalled_until: 0,
            round_bytes: usize::MAX,
        })
    }

    fn node<'a>(&self, cluster: &'a mut Cluster) -> Option<&'a mut Node> {
        let host = &mut cluster.hosts[self.host];
        let is_same = host.incarnation == self.incarnation;
        host.node.as_mut().filter(|_| is_same)
    }

    /// Moves bytes in both directions, and runs the session. Returns whether any bytes have moved,
    /// or `None` if the node has closed the socket.
    pub(super) fn pump(&self, sites: &mut [Cluster; 2], wire: &mut Wire) -> Option<bool> {
        let cluster = &mut sites[self.site];
        let host = &cluster.hosts[self.host];
        let (now, runs) = (host.now(cluster.now).mono, host.is_running(cluster.now));
        let is_open = self.stalled_until <= cluster.now;
        let node = self.node(cluster)?;
        if !runs {
            return Some(false);
        }
        let (sent, unread) = (is_open && !wire.output.is_empty(), wire.input.len());
        if sent {
            let count = wire.output.len().min(self.round_bytes);
            node.receive(self.session, &wire.output.split_to(count));
        }
        node.turn(self.session, now, usize::MAX);
        if is_open && wire.wants_input() {
            node.take_bytes(self.session, usize::MAX, &mut wire.input);
        }
        let has_received = wire.input.len() > unread;
        wire.has_received |= has_received;
        let is_closed = is_open && !has_received && node.has_closed(self.session);
        (!is_closed).then_some(sent || has_received)
    }

    /// Lets the session of a closed socket come to its end. Returns true when it is gone.
    pub(super) fn end(&mut self, sites: &mut [Cluster; 2]) -> bool {
        let cluster = &mut sites[self.site];
        let host = &cluster.hosts[self.host];
        let (now, runs) = (host.now(cluster.now).mono, host.is_running(cluster.now));
        let notices = self.stalled_until <= cluster.now;
        let Some(node) = self.node(cluster) else {
            return true;
        };
        if runs && notices {
            self.stalled_until = u64::MAX;
            node.disconnect(self.session, now);
        }
        if runs {
            node.turn(self.session, now, usize::MAX);
        }
        !node.has_session(self.session)
    }
}
