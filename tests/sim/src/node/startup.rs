//! The startup of a simulated node: creates the default definitions and starts its incarnation.

use warren_broker_core::auth::password;
use warren_broker_core::definitions::{
    HashingAlgorithm, PermissionKey, PermissionRow, UserKey, UserRow, VhostKey, VhostRow,
};
use warren_broker_core::dispatch::work::Work;
use warren_broker_core::ids::Token;
use warren_broker_core::node::NODE;
use warren_broker_core::operations::incarnations::{self, Next, OutageCheck};
use warren_cluster_core::ids::{Incarnation, Instant, NodeId, ShardId};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::rows::{Precondition, Transaction, Version, Write};

use super::{Node, Phase};

/// How long a starting node waits to hear from all other nodes, and from at least one.
const WAIT_FOR_ALL_MILLIS: u64 = 3_000;
const WAIT_FOR_ANY_MILLIS: u64 = 6_000;

/// The state of a node's startup.
#[derive(Debug, Default)]
pub(super) struct Startup {
    started: Option<Instant>,
    now: Instant,
    /// Whether the whole cluster was down before this start, and the other members when that was
    /// decided.
    outage: OutageCheck,
    others: Vec<NodeId>,
    /// The first incarnation was already fenced, so the node has taken a new one.
    took_new: bool,
    /// The startup has proposed to delete the transient exchanges. Reset by `take_clearing`.
    clearing: bool,
    /// The startup has deleted the transient exchanges. Reset by `take_cleared`.
    cleared: bool,
    /// The number of transactions that await their outcome.
    awaited: usize,
    /// The node was fenced, and is starting a new incarnation while it serves.
    renews: bool,
    /// The number of such renewals since the last `take_renewals`.
    renewals: u64,
}

impl Startup {
    pub(super) fn pass(&mut self, now: Instant) {
        self.started.get_or_insert(now);
        self.now = now;
    }

    pub(super) fn now(&self) -> Instant {
        self.now
    }

    fn has_waited(&self, millis: u64) -> bool {
        let started = self.started.unwrap_or(self.now);
        started.plus_millis(millis) <= self.now
    }
}

impl Node {
    pub(super) fn begin_definitions(&mut self) {
        self.phase = Phase::Defining;
        if self.topology.vhosts().next().is_some() {
            if self.knows_leader() {
                self.begin_incarnation();
            } else {
                self.phase = Phase::Opening;
            }
            return;
        }
        if !self.options.founds {
            self.phase = Phase::Opening;
            return;
        }
        self.commit(vec![first_definitions()]);
    }

    fn commit(&mut self, transactions: Vec<Transaction>) {
        let mut work = Work::default();
        for transaction in transactions {
            self.beginning.awaited += 1;
            work.transact(ShardId::DEFINITIONS, transaction, Some(Token(1)));
        }
        self.submit(NODE, &mut work);
    }

    /// Handles the outcome of one of the node's own transactions.
    pub(super) fn answered_itself(&mut self) {
        self.beginning.awaited -= 1;
        if self.beginning.awaited > 0 {
            return;
        }
        if self.phase == Phase::Defining {
            self.begin_incarnation();
        } else if self.beginning.renews {
            self.continue_renewal();
        }
    }

    /// Starts a new incarnation if the cluster has fenced the current one.
    pub(super) fn renew(&mut self) {
        // A starting node takes and announces its new incarnation in `begin_incarnation`.
        let is_starting = matches!(self.phase, Phase::Opening | Phase::Defining);
        if is_starting || self.beginning.renews || !self.topology.is_over(self.home) {
            return;
        }
        self.home.incarnation = self.options.take_incarnation();
        self.beginning.renews = true;
        self.continue_renewal();
    }

    fn continue_renewal(&mut self) {
        loop {
            match incarnations::next(&self.topology, self.home, false) {
                Next::NewIncarnation => self.home.incarnation = self.options.take_incarnation(),
                Next::Commit(transactions) => return self.commit(transactions),
                Next::Done => break,
            }
        }
        self.beginning.renews = false;
        self.beginning.renewals += 1;
        self.announce_incarnation();
    }

    /// Deletes the rows of earlier incarnations, and then starts serving clients.
    pub(super) fn begin_incarnation(&mut self) {
        loop {
            if OutageCheck::is_open(&self.topology, self.home) {
                let Some(was_outage) = self.detect_outage() else {
                    self.phase = Phase::Opening;
                    return;
                };
                self.beginning.outage.record(self.home, was_outage);
            }
            let was_outage = self.beginning.outage.was_before(self.home);
            match incarnations::next(&self.topology, self.home, was_outage) {
                Next::NewIncarnation => {
                    self.home.incarnation = self.options.take_incarnation();
                    self.beginning.took_new = true;
                }
                Next::Commit(transactions) => {
                    self.beginning.clearing |= was_outage;
                    return self.commit(transactions);
                }
                Next::Done => {
                    self.beginning.cleared = was_outage;
                    break;
                }
            }
        }
        self.phase = Phase::Serving;
        if std::mem::take(&mut self.beginning.took_new) {
            self.announce_incarnation();
        }
    }

    /// Tells the lane the new incarnation, which the definitions already have.
    fn announce_incarnation(&mut self) {
        let incarnation = Incarnation(self.home.incarnation);
        self.push(Input::NewIncarnation { incarnation });
    }

    fn detect_outage(&mut self) -> Option<bool> {
        let members = self.directory.members().map(|(node, _)| node);
        let members: Vec<NodeId> = members.collect();
        let here = self.home.node;
        if !members.is_empty() && !members.contains(&here) {
            return None;
        }
        let others: Vec<NodeId> = members.into_iter().filter(|it| *it != here).collect();
        let incarnation = |node| self.lane.incarnation_of(node);
        let is_silent = |node: &NodeId| incarnation(*node).is_none();
        if others.iter().any(is_silent) && !self.beginning.has_waited(WAIT_FOR_ALL_MILLIS) {
            return None;
        }
        let known = incarnations::was_cluster_down(&self.topology, &others, incarnation);
        self.beginning.others = others;
        known.or_else(|| {
            self.beginning
                .has_waited(WAIT_FOR_ANY_MILLIS)
                .then_some(false)
        })
    }

    /// Whether the startup has proposed to delete the transient exchanges since the last call. The
    /// deletion can commit although the node crashes before it gets the outcome.
    pub(crate) fn take_clearing(&mut self) -> bool {
        std::mem::take(&mut self.beginning.clearing)
    }

    /// If the startup has deleted the transient exchanges since the last call, returns the other
    /// members at that time.
    pub(crate) fn take_cleared(&mut self) -> Option<Vec<NodeId>> {
        let cleared = std::mem::take(&mut self.beginning.cleared);
        cleared.then(|| std::mem::take(&mut self.beginning.others))
    }

    /// Takes the number of incarnation renewals since the last call.
    pub(crate) fn take_renewals(&mut self) -> u64 {
        std::mem::take(&mut self.beginning.renewals)
    }

    /// The version of the definitions at which the node's incarnation began.
    pub(crate) fn began(&self) -> Version {
        let incarnation = self.topology.incarnation(self.home.node);
        incarnation.map_or(Version(0), |(version, _)| version)
    }

    /// Whether the default vhost has an exchange with this name.
    pub(crate) fn has_exchange(&self, name: &str) -> bool {
        let vhost = self.topology.vhost("/");
        vhost.is_some_and(|vhost| vhost.exchange(name.as_bytes()).is_some())
    }
}

/// The default vhost, user and permissions of a new node.
fn first_definitions() -> Transaction {
    let algorithm = HashingAlgorithm::Sha256;
    let user = UserRow {
        password_hash: password::hash(algorithm, [1, 2, 3, 4], b"guest"),
        algorithm,
        ..UserRow::default()
    };
    let all = || ".*".to_owned();
    let permission = PermissionRow {
        configure: all(),
        write: all(),
        read: all(),
    };
    let vhost = VhostKey { name: "/" }.encode();
    let writes = vec![
        Write::Put {
            row: vhost.clone(),
            value: VhostRow::default().encode(),
        },
        Write::Put {
            row: UserKey { name: "guest" }.encode(),
            value: user.encode(),
        },
        Write::Put {
            row: PermissionKey {
                user: "guest",
                vhost: "/",
            }
            .encode(),
            value: permission.encode(),
        },
    ];
    Transaction {
        preconditions: vec![Precondition::Absent(vhost)],
        writes,
    }
}
