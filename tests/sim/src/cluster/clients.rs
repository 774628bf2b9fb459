//! Connects simulated clients to the cluster's nodes and transfers their bytes.

use warren_broker_core::ids::SessionId;
use warren_cluster_core::rows::Version;

use super::host::wall;
use super::run_options::RunOptions;
use super::{Cluster, is_own};
use crate::checker::shared_changes::SERVICE_PREFIX;
use crate::checker::{Checker, Known, Names};
use crate::client::{Client, QueueSpec, Role};
use crate::client_kinds::Kind;
use crate::connection::{Link, transfer_limit};
use crate::node::{Node, Phase, number};
use crate::rng::Rng;

/// Publishers pause while the queues hold more messages than this, so that the final drain is
/// quick.
const BACKLOG_MAX: u64 = 300;
/// One instance makes a change, one repeats it, and the others can test it.
const INSTANCES: usize = 4;

/// A slot for one client, which reconnects when it loses its connection.
pub(super) struct ClientSlot {
    pub(super) kind: Kind,
    pub(super) link: Option<Link>,
    /// The client does not reconnect.
    pub(super) closed: bool,
}

impl ClientSlot {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            link: None,
            closed: false,
        }
    }
}

/// Creates the client slots of a run.
pub(super) fn client_slots(run_options: &RunOptions, rng: &mut Rng) -> Vec<ClientSlot> {
    let queues = run_options.queues.len() as u64;
    let mut kinds: Vec<Kind> = (0..run_options.publishers)
        .map(|_| Kind::Publisher)
        .collect();
    kinds.extend((0..run_options.churners).map(|id| Kind::Churner { id }));
    // Each of these runs in a third of the runs, because every client takes steps from the others.
    match run_options.churners {
        1 => kinds.extend([Kind::Instance; INSTANCES]),
        2 => kinds.push(Kind::Worker),
        _ => {}
    }
    kinds.extend((0..run_options.auto_delete_clients).map(|id| Kind::AutoDelete { id }));
    kinds.extend((0..run_options.callers).map(|_| Kind::Caller));
    kinds.extend((0..run_options.owners).map(|id| Kind::Owner { id }));
    for _ in 0..run_options.consumers {
        let queue = rng.below(queues);
        kinds.push(Kind::Consumer {
            queue: queue as usize,
            // An auto-ack consumer loses its deliveries in flight, so only the last queue may have
            // one.
            auto_ack: queue == queues - 1 && rng.permille(300),
        });
    }
    for _ in 0..run_options.getters {
        let queue = rng.below(queues) as usize;
        kinds.push(Kind::Getter { queue });
    }
    kinds.into_iter().map(ClientSlot::new).collect()
}

impl Cluster {
    /// The index of a session's host, and its node if that is running.
    fn node_of(&mut self, session: SessionId) -> Option<(usize, &mut Node)> {
        let at = self.host_of(session.node())?;
        let runs = self.hosts[at].is_running(self.now);
        let node = self.hosts[at].node.as_mut().filter(|_| runs)?;
        Some((at, node))
    }

    /// Advances one random client or its session.
    pub(super) fn step_one_client(&mut self) {
        let all = (self.places.len() + self.broken.len()) as u64;
        if all == 0 {
            return;
        }
        let at = self.rng.below(all) as usize;
        if at < self.places.len() {
            self.connect(at);
            match self.rng.below(6) {
                0 => self.acts(at),
                1 => drop(self.transfer_to_broker(at, None)),
                2 => drop(self.transfer_to_client(at, None)),
                _ => {
                    self.acts(at);
                    self.transfer_to_broker(at, None);
                    self.turn(at, None);
                    self.transfer_to_client(at, None);
                }
            }
            let link = self.places[at].link.as_ref();
            if link.is_some_and(|link| link.client.has_left()) {
                self.break_connection(at);
            }
        }
        self.turn(at, None);
        if self.rng.permille(50) {
            self.notice_break();
        }
    }

    /// Advances all clients and sessions as far as possible. Returns true if any bytes moved.
    pub(super) fn step_all_clients(&mut self) -> bool {
        let mut moved = false;
        for at in 0..self.places.len() {
            self.connect(at);
            if let Some(link) = &mut self.places[at].link {
                link.client.draining |= self.heals;
            }
            self.acts(at);
            moved |= self.transfer_to_broker(at, Some(usize::MAX)) > 0;
            moved |= self.turn(at, Some(usize::MAX)) > 0;
            moved |= self.transfer_to_client(at, Some(usize::MAX)) > 0;
        }
        for at in self.places.len()..self.places.len() + self.broken.len() {
            self.turn(at, Some(usize::MAX));
        }
        moved
    }

    fn acts(&mut self, at: usize) {
        let publishes = self.places[at].kind == Kind::Publisher;
        if publishes && self.backlog > BACKLOG_MAX && !self.has_small_disks {
            return;
        }
        if let Some(link) = &mut self.places[at].link {
            self.checker.node = link.session.node().0;
            link.client.act(&mut self.checker);
        }
    }

    /// Returns `most` if it is set, or else a random limit.
    fn random_limit(&mut self, most: Option<usize>) -> usize {
        most.unwrap_or_else(|| transfer_limit(&mut self.rng))
    }

    fn transfer_to_broker(&mut self, at: usize, most: Option<usize>) -> usize {
        let count = self.random_limit(most);
        let Some(link) = &mut self.places[at].link else {
            return 0;
        };
        let host = self
            .hosts
            .iter_mut()
            .find(|it| it.id == link.session.node());
        let Some(node) = host.and_then(|host| host.node.as_mut()) else {
            return 0;
        };
        link.send(node, count)
    }

    /// Runs the session of a client slot. Indexes after the slots refer to broken connections.
    fn turn(&mut self, at: usize, events_max: Option<usize>) -> usize {
        let events_max = self.random_limit(events_max);
        let now = self.now;
        let link = match at.checked_sub(self.places.len()) {
            None => self.places[at].link.as_mut(),
            Some(broken) => self.broken.get_mut(broken),
        };
        let Some(link) = link else {
            return 0;
        };
        let session = link.session;
        let host = self.hosts.iter_mut().find(|it| it.id == session.node());
        let Some(host) = host.filter(|host| host.is_running(now)) else {
            return 0;
        };
        let mono = host.now(now).mono;
        let Some(node) = &mut host.node else {
            return 0;
        };
        let read = node.turn(session, mono, events_max);
        link.written.note(node.unsent(session), now);
        let closes = node.phase() != Phase::Serving;
        self.checker.node = session.node().0;
        link.client.broker_read(read, closes, &mut self.checker);
        let ended = link.noticed && !node.has_session(session);
        let (role, version) = (link.client.role(), node.version());
        if ended {
            self.record_session_end(role, version);
            self.broken.retain(|link| link.session != session);
        }
        read
    }

    /// Transfers bytes from the session to the client.
    fn transfer_to_client(&mut self, at: usize, most: Option<usize>) -> usize {
        let (written, given) = (self.random_limit(most), self.random_limit(most));
        let Some(link) = &mut self.places[at].link else {
            return 0;
        };
        let session = link.session;
        let host = self.hosts.iter_mut().find(|it| it.id == session.node());
        let Some(node) = host.and_then(|host| host.node.as_mut()) else {
            return 0;
        };
        let bytes = link.receive(node, written, given);
        self.checker.written = wall(link.written.give(bytes.len()));
        self.checker.node = session.node().0;
        link.client.trusting = node.version() >= self.declared.1;
        link.client.handle_bytes(&bytes, &mut self.checker);
        self.trace.bytes(&bytes);
        let closed = link.is_closed(node);
        let version = node.version();
        if !bytes.is_empty() {
            self.record_version(at, version);
        }
        self.tell_messages();
        if closed {
            // An unanswered request may still take effect later.
            let asked = self.places[at].link.as_ref();
            let asked = asked.is_some_and(|link| link.client.is_churning());
            self.break_connection(at);
            self.detect_disconnects();
            if asked {
                self.abandon_churner(at);
            }
        }
        bytes.len()
    }

    /// Records that the definitions at `version` include every change that was confirmed to the
    /// client.
    fn record_version(&mut self, at: usize, version: Version) {
        let declared = self.checker.declared_count();
        if declared != self.declared.0 {
            self.declared = (declared, version.max(self.declared.1));
        }
        if let Kind::Churner { id } = self.places[at].kind {
            self.known.insert(id, version);
        }
    }

    /// Records that the session of a disconnected churning client has ended. The result of its last
    /// request is in the definitions at `version`, which other nodes may not have yet.
    fn record_session_end(&mut self, role: Role, version: Version) {
        if let Role::Churner { id } = role {
            let known = self.known.entry(id).or_default();
            *known = version.max(*known);
        }
    }

    fn connect(&mut self, at: usize) {
        let place = &self.places[at];
        let kind = place.kind;
        let waits = |it: &Link| kind.waits_for(it.client.role());
        let forms = self.step == 0 && !self.heals;
        if forms || place.link.is_some() || place.closed || self.broken.iter().any(waits) {
            return;
        }
        let Some(host) = self.any_serving() else {
            return;
        };
        let open = self.queues_open();
        let now = self.hosts[host].now(self.now).mono;
        let Some(node) = &mut self.hosts[host].node else {
            return;
        };
        let version = node.version();
        if let Kind::Churner { id } = kind
            && self.known.get(&id).is_some_and(|known| *known > version)
        {
            return;
        }
        self.next_id += 1;
        let (mut queues, mut others): (Vec<QueueSpec>, _) = {
            let (open, later) = self.run_options.queues.split_at(open);
            (open.to_vec(), later.to_vec())
        };
        // A declare that succeeded on one node must be in effect on all nodes.
        let hasty = kind == Kind::Publisher && self.rng.permille(500);
        if hasty {
            let is_bound = |queue: &QueueSpec| self.checker.is_bound(queue.number);
            others.extend(queues.extract_if(.., |queue| !is_bound(queue)));
        }
        if queues.is_empty() {
            return;
        }
        let role = kind.role(self.next_id, self.heals, &queues, &mut self.rng);
        let session = node.open_session(now, self.rng.draw());
        self.trace.say(|| {
            let (node, number) = (session.node(), number(session));
            format!("session {number} at node {node} is {role:?}")
        });
        let mut client = Client::new(role, queues, self.rng.fork());
        client.lenient = true;
        client.node = session.node().0;
        client.others = others;
        client.hasty = hasty;
        client.bulky = self.has_small_disks;
        client.draining = self.heals;
        self.places[at].link = Some(Link::new(client, session));
    }

    /// Breaks a client's connection. The node does not notice immediately.
    pub(super) fn break_connection(&mut self, at: usize) {
        let Some(link) = self.places[at].link.take() else {
            return;
        };
        self.trace
            .note("cut", link.session.node().0, number(link.session));
        self.stats.cuts += 1;
        lose_unacknowledged(&link, &mut self.checker);
        let alive = self.node_of(link.session).is_some_and(|(_, node)| {
            // A paused node keeps its sessions.
            node.has_session(link.session)
        });
        let host = self.host_of(link.session.node());
        let paused = host.is_some_and(|it| self.hosts[it].node.is_some());
        if alive || paused {
            self.broken.push(link);
        }
    }

    /// Closes all connections of a node that has stopped.
    pub(super) fn disconnect_all(&mut self, host: usize) {
        let node = self.hosts[host].id;
        for at in 0..self.places.len() {
            let here = |link: &mut Link| link.session.node() == node;
            let Some(link) = self.places[at].link.take_if(here) else {
                continue;
            };
            self.stats.cuts += 1;
            lose_unacknowledged(&link, &mut self.checker);
            if link.client.is_churning() {
                self.abandon_churner(at);
            }
        }
        let broken = std::mem::take(&mut self.broken);
        let (gone, left) = broken
            .into_iter()
            .partition(|link| link.session.node() == node);
        self.broken = left;
        for link in gone {
            lose_unacknowledged(&link, &mut self.checker);
            let role = link.client.role();
            let is_its = |place: &ClientSlot| place.kind.waits_for(role);
            let its = self.places.iter().position(is_its);
            if let Some(at) = its.filter(|_| link.client.is_churning()) {
                self.abandon_churner(at);
            }
        }
    }

    /// Replaces a churning client whose unanswered request may still take effect after its node
    /// stopped. The successor uses other queue names, and the old queues are deleted at the end of
    /// the run.
    fn abandon_churner(&mut self, at: usize) {
        let Kind::Churner { id } = self.places[at].kind else {
            return;
        };
        if self.heals {
            return;
        }
        self.forsaken.insert(id);
        self.next_id += 1;
        let id = self.next_id;
        self.places[at].closed = true;
        self.places.push(ClientSlot::new(Kind::Churner { id }));
    }

    /// Detects queues that an abandoned request created after its client had cleaned up, so that
    /// the client deletes them again.
    pub(super) fn detect_late_queues(&mut self) {
        let nodes = self.nodes().filter(|it| it.named_like(SERVICE_PREFIX) > 0);
        let names = nodes.flat_map(Node::replicated_names);
        let leftovers = names.filter(|it| it.starts_with(SERVICE_PREFIX)).collect();
        self.checker.shared.leftovers = leftovers;
        for &id in &self.forsaken {
            let slots = Client::churned_slots(id);
            for (slot, name) in slots {
                let known = self.checker.names(id, slot);
                let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
                if known.queue == Known::Absent && { nodes }.any(|it| it.named_like(&name) > 0) {
                    let (queue, binding) = (Known::Unknown, Known::Unknown);
                    self.checker.set_names(id, slot, Names { queue, binding });
                }
            }
        }
    }

    /// Lets a node notice one of the broken connections.
    fn notice_break(&mut self) {
        if self.broken.is_empty() {
            return;
        }
        let at = self.rng.below(self.broken.len() as u64) as usize;
        self.notice(at);
    }

    fn notice(&mut self, at: usize) {
        let now = self.now;
        let link = &mut self.broken[at];
        let host = self
            .hosts
            .iter_mut()
            .find(|it| it.id == link.session.node());
        let Some(host) = host.filter(|host| host.is_running(now)) else {
            return;
        };
        let mono = host.now(now).mono;
        let Some(node) = &mut host.node else {
            return;
        };
        if link.noticed {
            return;
        }
        node.disconnect(link.session, mono);
        // The node kept delivering to the consumer until now.
        lose_unacknowledged(link, &mut self.checker);
        link.client.fails(&mut self.checker);
        link.noticed = true;
        let (role, version) = (link.client.role(), node.version());
        if !node.has_session(link.session) {
            self.record_session_end(role, version);
            self.broken.swap_remove(at);
        }
    }

    /// Lets the nodes notice all broken connections.
    pub(super) fn detect_disconnects(&mut self) {
        for at in (0..self.broken.len()).rev() {
            self.notice(at);
        }
    }

    /// Reopens the slots of clients that must reconnect to delete their queues, and closes the
    /// other unconnected slots.
    pub(super) fn reopen(&mut self) {
        for place in &mut self.places {
            place.closed = place.link.is_none() && !is_own(place.kind);
        }
    }
}

/// Records the effects of a lost connection: deliveries in flight to an auto-ack consumer are lost,
/// and the client's server-named queue is deleted.
fn lose_unacknowledged(link: &Link, checker: &mut Checker) {
    link.client.hang_up(checker);
    if let Some(consumer) = link.client.consumer() {
        checker.consumer_gone(consumer);
    }
    if let Role::Consumer {
        queue,
        auto_ack: true,
        ..
    } = link.client.role()
    {
        checker.auto_ack_consumer_lost(queue.number);
    }
}
