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

/// How long a node that starts waits for all others, and for any.
const MEET_MILLIS: u64 = 3_000;
const ALONE_MILLIS: u64 = 6_000;

/// What a node that begins knows of the time.
#[derive(Debug, Default)]
pub(super) struct Startup {
    started: Option<Instant>,
    now: Instant,
    /// Whether the cluster stood still while this node was away, and whom it had heard of then.
    standstill: OutageCheck,
    heard: Vec<NodeId>,
    /// An incarnation was over before it had begun.
    took_new: bool,
    /// Transient exchanges went; nobody was told yet.
    cleared: bool,
    /// Transactions without an outcome.
    awaited: usize,
    /// The node was ruled out, and begins a new incarnation while it serves.
    renews: bool,
    /// How often it did; nobody was told yet.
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
                self.begin_life();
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

    /// One of the node's own transactions has its outcome.
    pub(super) fn answered_itself(&mut self) {
        self.beginning.awaited -= 1;
        if self.beginning.awaited > 0 {
            return;
        }
        if self.phase == Phase::Defining {
            self.begin_life();
        } else if self.beginning.renews {
            self.go_on_renewing();
        }
    }

    /// The cluster has ended this node's incarnation.
    pub(super) fn renew(&mut self) {
        if self.beginning.renews || !self.topology.is_over(self.home) {
            return;
        }
        self.home.incarnation = self.options.take_incarnation();
        self.beginning.renews = true;
        self.go_on_renewing();
    }

    fn go_on_renewing(&mut self) {
        loop {
            match incarnations::next(&self.topology, self.home, false) {
                Next::TakeNew => self.home.incarnation = self.options.take_incarnation(),
                Next::Commit(transactions) => return self.commit(transactions),
                Next::Done => break,
            }
        }
        self.beginning.renews = false;
        self.beginning.renewals += 1;
        self.go_on_in_new();
    }

    /// What an earlier incarnation left behind goes before anybody is served.
    pub(super) fn begin_life(&mut self) {
        loop {
            if OutageCheck::is_open(&self.topology, self.home) {
                let Some(stood_still) = self.has_stood_still() else {
                    self.phase = Phase::Opening;
                    return;
                };
                self.beginning.standstill.found(self.home, stood_still);
            }
            let stood_still = self.beginning.standstill.was_before(self.home);
            match incarnations::next(&self.topology, self.home, stood_still) {
                Next::TakeNew => {
                    self.home.incarnation = self.options.take_incarnation();
                    self.beginning.took_new = true;
                }
                Next::Commit(transactions) => return self.commit(transactions),
                Next::Done => {
                    self.beginning.cleared = stood_still;
                    break;
                }
            }
        }
        self.phase = Phase::Serving;
        if std::mem::take(&mut self.beginning.took_new) {
            self.go_on_in_new();
        }
    }

    /// The definitions know the new incarnation.
    fn go_on_in_new(&mut self) {
        let incarnation = Incarnation(self.home.incarnation);
        self.push(Input::Renew { incarnation });
    }

    fn has_stood_still(&mut self) -> Option<bool> {
        let members = self.directory.members().map(|(node, _)| node);
        let members: Vec<NodeId> = members.collect();
        let here = self.home.node;
        if !members.is_empty() && !members.contains(&here) {
            return None;
        }
        let others: Vec<NodeId> = members.into_iter().filter(|it| *it != here).collect();
        let incarnation = |node| self.lane.incarnation_of(node);
        let heard: Vec<NodeId> = { others.iter() }
            .filter(|node| incarnation(**node).is_some())
            .copied()
            .collect();
        if heard.len() < others.len() && !self.beginning.has_waited(MEET_MILLIS) {
            return None;
        }
        let known = incarnations::has_stood_still(&self.topology, &others, incarnation);
        self.beginning.heard = heard;
        known.or_else(|| self.beginning.has_waited(ALONE_MILLIS).then_some(false))
    }

    /// Whether transient exchanges went as this node began, since this was last asked: the nodes
    /// that it had heard of.
    pub(crate) fn take_cleared(&mut self) -> Option<Vec<NodeId>> {
        let cleared = std::mem::take(&mut self.beginning.cleared);
        cleared.then(|| std::mem::take(&mut self.beginning.heard))
    }

    /// How often this node went on in a new incarnation, since this was last asked.
    pub(crate) fn take_renewals(&mut self) -> u64 {
        std::mem::take(&mut self.beginning.renewals)
    }

    /// When its incarnation began, in the order of the definitions.
    pub(crate) fn began(&self) -> Version {
        let incarnation = self.topology.incarnation(self.home.node);
        incarnation.map_or(Version(0), |(version, _)| version)
    }

    /// Whether there is an exchange of that name.
    pub(crate) fn has_exchange(&self, name: &str) -> bool {
        let vhost = self.topology.vhost("/");
        vhost.is_some_and(|vhost| vhost.exchange(name.as_bytes()).is_some())
    }
}

/// The vhost, the user and what it may do, of a blank node.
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
