//! Checks during a run that replicas agree and that each term has one leader. Also tracks which
//! nodes' acknowledgements are certain.

use std::collections::BTreeMap;

use warren_cluster_core::ids::{NodeId, ShardId, Term};
use warren_cluster_core::placement::driver::Reports;

use super::host::Host;
use super::{Cluster, Running, placement_driver};
use crate::node::{Node, Phase};

/// A node may be ruled out that there is no way to for two seconds, by clocks that may run a
/// little too fast.
const DECLARED_DOWN_MICROS: u64 = 1_900_000;
/// So much earlier it counts as ruled out: looks come now and then.
const SOON_MILLIS: u64 = 300;
/// Whoever ruled it out has heard of it again by then.
const HEARD_MICROS: u64 = 8_000_000;
/// What the leader of before sent reaches a node's clients within this.
const BEHIND_MICROS: u64 = 1_000_000;
/// Nodes that stood still, or had no way to each other, have heard of each other again by then: a
/// word that is due every 500 ms, at a tick, leaves with the next beat of all, 600 ms later at the
/// most, and is on its way for a while.
const CALM_AFTER_MICROS: u64 = 1_500_000;
/// Steps between two looks at what shards are, and at whose acknowledgements are certain.
const STATES_STEPS: u64 = 400;
const DOUBT_STEPS: u64 = 16;

impl Cluster {
    pub(super) fn watch(&mut self) {
        self.watch_roles();
        self.watch_calm();
        if self.step.is_multiple_of(DOUBT_STEPS) {
            self.watch_doubt();
            self.watch_backlog();
            self.watch_lengths();
            self.pursue_policies();
        }
        if self.step.is_multiple_of(STATES_STEPS) {
            self.watch_states();
        }
        self.tell_messages();
    }

    /// Whether queues let go of what is too much.
    fn watch_lengths(&mut self) {
        for host in &self.hosts {
            let node = host.node.as_ref().filter(|_| host.runs(self.now));

            let too_long = node.and_then(Node::too_long);
            self.checker.sees_length(host.id.0, too_long);
        }
    }

    /// How much publishers have to wait for.
    pub(super) fn watch_backlog(&mut self) {
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let led = nodes.map(|node| {
            let led = node.leads().into_iter().map(|it| it.shard);
            node.message_count(&led.collect())
        });
        self.backlog = led.sum();
    }

    /// Which nodes are told in time what they ask each other.
    pub(super) fn watch_calm(&mut self) {
        if self.run_options.callers == 0 {
            return;
        }
        let is_well = |host: &Host| {
            let serves = |node: &Node| node.phase() == Phase::Serving;
            host.runs(self.now) && host.node.as_ref().is_some_and(serves)
        };
        let well = self.hosts.iter().filter(|host| is_well(host));
        let well: Vec<NodeId> = well.map(|host| host.id).collect();
        for host in &self.hosts {
            for other in self.hosts.iter().filter(|other| other.id > host.id) {
                let (a, b) = (host.id, other.id);
                let calm = well.contains(&a)
                    && well.contains(&b)
                    && self.net.is_calm(a, b)
                    && self.net.is_calm(b, a);
                let rough_until = self.rough_until.entry((a, b)).or_default();
                if !calm {
                    *rough_until = self.now + CALM_AFTER_MICROS;
                }
                let apart = self.now < *rough_until;
                self.checker.set_apart((a.0, b.0), apart);
            }
        }
    }

    /// A term of a shard has one leader, whatever is forgotten.
    pub(super) fn watch_roles(&mut self) {
        for at in 0..self.hosts.len() {
            let Some(node) = &mut self.hosts[at].node else {
                continue;
            };
            let id = node.id();
            for (shard, term) in node.take_led() {
                self.trace
                    .say(|| format!("node {id} leads shard {shard} in term {term}"));
                // Unlogged shards are each node's own.
                let first = if shard.is_unlogged() {
                    id
                } else {
                    *self.leads.entry((shard, term)).or_insert(id)
                };
                if first != id {
                    let text = format!("nodes {first} and {id} led shard {shard} in term {term}");
                    self.checker.violate("replicas-agree", text);
                }
            }
        }
    }

    /// Who may have been ruled out, and whose acknowledgements are in the log.
    pub(super) fn watch_doubt(&mut self) {
        let running = Running(&self.hosts);
        let reached: Vec<bool> = self
            .hosts
            .iter()
            .map(|host| host.node.is_some() && self.net.reaches_all(host.id, &running))
            .collect();
        let silent: Vec<bool> = self.hosts.iter().map(|it| self.is_silent(it.id)).collect();
        let seen = reached.into_iter().zip(silent);
        let mut any = false;
        for (host, (reached, silent)) in self.hosts.iter_mut().zip(seen) {
            if host.gone {
                continue;
            }
            if silent {
                host.doubtful_until = self.now + HEARD_MICROS;
            }
            match (reached, host.away_since) {
                (false, None) => host.away_since = Some(self.now),
                (true, Some(since)) => {
                    host.away_since = None;
                    if self.now >= since + DECLARED_DOWN_MICROS {
                        host.doubtful_until = self.now + HEARD_MICROS;
                    }
                }
                _ => {}
            }
            let away = host.away_since;
            let ends = |node: &Node| node.phase() != Phase::Serving;
            let doubtful = host.node.as_ref().is_some_and(ends)
                || away.is_some_and(|since| self.now >= since + DECLARED_DOWN_MICROS)
                || self.now < host.doubtful_until;
            self.checker.set_doubtful(host.id.0, doubtful);
            // Only then it matters whom the node takes for a leader.
            if doubtful && follows_old(&self.leads, host) {
                host.behind_until = self.now + BEHIND_MICROS;
            }
            self.checker
                .set_behind(host.id.0, self.now < host.behind_until);
            if !doubtful && host.node.as_ref().is_some_and(Node::owes_nothing) {
                self.checker.settled(host.id.0);
            }
            any |= doubtful;
        }
        if any {
            self.checker.doubt_auto_acks();
        }
    }

    /// Whether some node has no word of it for about so long that it may rule it out: because it,
    /// or the other one, stands still, or what it says takes long.
    fn is_silent(&self, of: NodeId) -> bool {
        let others = self.hosts.iter().filter(|host| host.id != of);
        { others }.any(|host| {
            let soon = host.now(self.now).mono.plus_millis(SOON_MILLIS);
            let node = host.node.as_ref();
            node.is_some_and(|node| node.misses(of, soon))
        })
    }

    /// replicas-agree: at equal applied entry, equal state.
    pub(super) fn watch_states(&mut self) {
        for at in 0..self.hosts.len() {
            self.watch_states_of(at);
        }
    }

    pub(super) fn watch_states_of(&mut self, at: usize) {
        let Some(node) = &self.hosts[at].node else {
            return;
        };
        let id = node.id();
        for it in node.fingerprints() {
            let key = (it.shard, it.applied.0);
            let (hash, first) = *self.states.entry(key).or_insert((it.hash, id));
            if hash != it.hash {
                let text = format!(
                    "shard {} at entry {}: nodes {first} and {id} differ",
                    it.shard, it.applied.0
                );
                self.checker.violate("replicas-agree", text);
            }
        }
    }

    /// A shard without a leader that is known to lead it.
    pub(super) fn unled(&self) -> Option<ShardId> {
        let shards = (0..=self.run_options.lane.shards).map(ShardId);
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let leads: Vec<ShardId> = nodes
            .flat_map(|node| node.leads().into_iter().map(|it| it.shard))
            .collect();
        shards.into_iter().find(|shard| !leads.contains(shard))
    }

    /// Every node that is to run does and serves, knows the same definitions, and every shard is
    /// where it should be.
    pub(super) fn is_settled(&self) -> bool {
        let hosts = self.hosts.iter().filter(|host| !host.gone);
        let reports = self.reports();
        let mut version = None;
        for host in hosts {
            let Some(node) = &host.node else {
                return false;
            };
            let same = *version.get_or_insert_with(|| node.version()) == node.version();
            if node.phase() != Phase::Serving
                || !same
                || !placement_driver::is_settled(node, &reports)
            {
                return false;
            }
        }
        self.unled().is_none()
    }

    /// What all nodes that run say of their replicas.
    pub(super) fn reports(&self) -> Reports {
        placement_driver::reports(self.hosts.iter().filter_map(|host| host.node.as_ref()))
    }

    /// Where things stand, for a person.
    pub(super) fn state(&self) -> String {
        let mut text = format!(
            "operator at {:?}; unled: {:?}; settled {}, level {}",
            self.operator.task(),
            self.unled(),
            self.is_settled(),
            self.is_level()
        );
        let reports = self.reports();
        for host in self.hosts.iter().filter(|host| !host.gone) {
            let Some(node) = &host.node else {
                text.push_str(&format!("; node {} is down", host.id));
                continue;
            };
            text.push_str(&format!(
                "; node {}: {:?}, version {}, settled {}, {:?}, reaches {:?}, at rest {}, {}",
                host.id,
                node.phase(),
                node.version().0,
                placement_driver::is_settled(node, &reports),
                placement_driver::plan(node, &reports),
                node.reachable(),
                node.owes_nothing(),
                node.state(),
            ));
            let messages = node.message_count(&self.shards_of(node));
            let queues = node.queue_counts();
            text.push_str(&format!(" queues {queues:?} messages {messages}"));
            if self.has_small_disks {
                let (disk, status) = (&host.disk, node.disk_status());
                let files = disk
                    .names()
                    .into_iter()
                    .map(|it| (it.to_string(), disk.len(it)));
                let (free, files) = (disk.free_bytes(), Vec::from_iter(files));
                text.push_str(&format!(" {status:?}, {free} free, {files:?}"));
            }
            for it in node.shards() {
                text.push_str(&format!(
                    " [{}: leader {:?} applied {} committed {} voters {:?} learners {:?}]",
                    it.shard,
                    it.leader,
                    it.applied.0,
                    it.committed,
                    it.members.voters,
                    it.members.learners
                ));
            }
        }
        text
    }
}

/// Whether the node takes somebody for the leader of a shard that has had a later one.
fn follows_old(leads: &BTreeMap<(ShardId, Term), NodeId>, host: &Host) -> bool {
    let statuses = host.node.as_ref().map(Node::shards).unwrap_or_default();
    statuses.iter().any(|it| {
        let Some((term, _)) = it.leader else {
            return false;
        };
        let later = (it.shard, Term(term.0 + 1))..=(it.shard, Term(u64::MAX));
        leads.range(later).next().is_some()
    })
}
