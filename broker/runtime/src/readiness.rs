//! Decides whether this node is ready, for load balancers and rolling restarts.
//!
//! A node becomes ready when it is linked with all running nodes and its replicas have caught up,
//! so the next node can then be stopped safely. It stays ready if other nodes fail or its replicas
//! lag again, because taking it out of service would not help. Nodes never wait for each other's
//! readiness, so a cold start cannot deadlock. A node that replaces a lost disk is never ready
//! before its replicas are rebuilt. A ready node can withdraw because of an `impediment`.

mod impediment;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use metrics::{describe_gauge, gauge};
use tokio::time::Instant;
use warren_cluster::cluster::{Cluster, LINKS_WAIT};
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::members::{Directory, NodeState, Replicas};
use warren_cluster_core::placement;
use warren_cluster_core::timing::STALLED_PUBLISH_MILLIS;

use self::impediment::Withdrawal;
use crate::broker::Broker;
use crate::lock::lock;

const READY: &str = "warren_ready";
const CATCH_UP_PERIOD: Duration = Duration::from_millis(250);
/// A node waits this long for shards that lack a leader or voters, which depend on other nodes.
const PEERS_WAIT: Duration = Duration::from_secs(60);
/// A node waits this long for a link that a relay replaces. After most starts the link is only
/// late, and the next step of a rolling restart could stop the relay.
const RELAYED_LINK_WAIT: Duration = Duration::from_secs(15);
/// A node without a leader of the definitions cannot route. This is far longer than an election.
const PARTITION_LIMIT: Duration = Duration::from_secs(15);

/// The current verdict. It exists before the broker does.
#[derive(Debug)]
pub struct Readiness(Mutex<Result<(), String>>);

impl Readiness {
    pub fn starting() -> Arc<Self> {
        describe_gauge!(READY, "1 if the node passes the check /health/ready.");
        let readiness = Arc::new(Self(Mutex::new(Ok(()))));
        readiness.set(Err("the node is starting".to_owned()));
        readiness
    }

    /// The error says why the node is not ready.
    pub fn get(&self) -> Result<(), String> {
        lock(&self.0).clone()
    }

    pub fn set(&self, verdict: Result<(), String>) {
        gauge!(READY).set(u8::from(verdict.is_ok()));
        *lock(&self.0) = verdict;
    }
}

/// Updates the verdict from the time at which the node serves clients.
pub async fn watch(readiness: Arc<Readiness>, broker: Arc<Broker>, cluster: Arc<Cluster>) {
    let mut catch_up = Some((CatchUp::default(), Instant::now()));
    let mut leader_seen = Instant::now();
    let mut withdrawal = Withdrawal::start(&cluster);
    loop {
        let mut verdict = Ok(());
        if !broker.lane().is_behind() {
            leader_seen = Instant::now();
        }
        if broker.lane().is_behind() && broker.lane().disk_wait_millis() >= STALLED_PUBLISH_MILLIS {
            // The node is about to disconnect its publishers, which must not be sent back to it.
            verdict = Err("the node's disk does not respond".to_owned());
            catch_up = Some((CatchUp::default(), Instant::now()));
        } else if leader_seen.elapsed() > PARTITION_LIMIT {
            verdict = Err("the node cannot reach a majority of the cluster".to_owned());
            catch_up = Some((CatchUp::default(), Instant::now()));
        } else if let Some((progress, since)) = &mut catch_up {
            let (overview, mut unlinked) =
                tokio::join!(cluster.overview(), cluster.unlinked_peers());
            let relays = cluster.relays();
            unlinked.retain(|peer| awaits_link(since.elapsed(), relays.contains_key(peer)));
            let awaits_peers = since.elapsed() < PEERS_WAIT;
            let (directory, led) = (&overview.directory, &overview.led());
            let report = overview.nodes.get(&cluster.node());
            let local = report.and_then(|it| it.as_ref().ok());
            let views = (led, local.map_or(&[][..], |it| &it.replicas));
            let placement = cluster.placement_options();
            let size = placement.shard_size(active_nodes(directory));
            let awaited_voters = awaits_peers.then_some(size.voters);
            verdict = has_formed(directory, placement, broker.config().bootstrap_expect)
                .and_then(|()| has_links(directory, &unlinked))
                .and_then(|()| progress.check(directory, views, cluster.node(), awaited_voters));
            if verdict.is_ok() {
                catch_up = None;
            }
        }
        if !broker.serves() {
            verdict = Err("the node is stopping or drained".to_owned());
        }
        if let Some(reason) = withdrawal.check(verdict.is_ok(), &broker, &cluster).await {
            verdict = Err(reason);
        }
        readiness.set(verdict);
        tokio::time::sleep(match catch_up {
            Some(_) => CATCH_UP_PERIOD,
            None => warren_cluster::until_next_poll(),
        })
        .await;
    }
}

/// Fails while a new cluster is too small for the replicas that its expected size promises. Nodes
/// that have left count too, so that an outdated setting cannot block a cluster that has shrunk.
pub fn has_formed(
    directory: &Directory,
    placement: &placement::Options,
    expected: Option<u16>,
) -> Result<(), String> {
    let wanted = placement
        .shard_size(expected.map_or(1, usize::from))
        .replicas;
    match directory.nodes.len() {
        joined if joined < wanted => Err(format!("only {joined} of {wanted} nodes have joined")),
        _ => Ok(()),
    }
}

/// Whether a missing link still keeps a started node from being ready.
fn awaits_link(waited: Duration, has_relay: bool) -> bool {
    match has_relay {
        true => waited <= RELAYED_LINK_WAIT,
        false => waited <= LINKS_WAIT,
    }
}

/// Fails if a link to or from a running node is missing. The clients of both nodes would wait for
/// the queues that the other one leads.
fn has_links(directory: &Directory, unlinked: &BTreeSet<NodeId>) -> Result<(), String> {
    let rows = unlinked.iter().filter_map(|it| directory.nodes.get(it));
    let names = Vec::from_iter(rows.map(|row| row.value.name.as_str()));
    match names.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "the node is not linked with {} in both directions",
            names.join(", ")
        )),
    }
}

/// Fails until the definitions and the shards have the replicas that the expected size promises. A
/// node counts as joined from its admission on, but may fail before it has any replica.
pub fn has_replicated(
    directory: &Directory,
    led: &BTreeMap<ShardId, ShardStatus>,
    placement: &placement::Options,
    expected: Option<u16>,
) -> Result<(), String> {
    let size = placement.shard_size(expected.map_or(1, usize::from).min(active_nodes(directory)));
    let wanted = size.replicas;
    let members = led.values().map(|it| &it.members);
    let few = members.filter(|it| it.all().count() < wanted || it.voters.len() < size.voters);
    match (led.is_empty(), few.count()) {
        (true, _) => Err("no shard has a leader".to_owned()),
        (_, 0) => Ok(()),
        (_, few) => Err(format!("{few} shards have fewer than {wanted} replicas")),
    }
}

fn active_nodes(directory: &Directory) -> usize {
    let members = directory.members();
    members.filter(|it| it.1.state == NodeState::Active).count()
}

/// The shards in which this node has been seen to keep up. Under heavy load some replica always
/// lags for a moment, so they need not all keep up at the same time.
#[derive(Debug, Default)]
struct CatchUp(BTreeSet<ShardId>);

impl CatchUp {
    /// `led` has the leaders' views of the shards, and `local` has this node's own.
    /// `awaited_voters` is the number of voters per shard, while the node still waits for others.
    fn check(
        &mut self,
        directory: &Directory,
        (led, local): (&BTreeMap<ShardId, ShardStatus>, &[ShardStatus]),
        node: NodeId,
        awaited_voters: Option<usize>,
    ) -> Result<(), String> {
        let namesakes = earlier_namesakes(directory, node);
        let is_predecessor =
            |replica: &ReplicaId| namesakes.get(&replica.node()) == Some(&NodeState::Leaving);
        let awaits_peers = awaited_voters.is_some();
        let (mut leaderless, mut incomplete, mut behind) = (0, 0, 0);
        for (shard, row) in &directory.replicas {
            let (row, own) = (&row.value, row.value.on(node));
            let Some(status) = led.get(shard) else {
                let local = local.iter().find(|it| it.shard == *shard);
                let is_built = |own| local.is_some_and(|it| has_joined(row, it, own));
                let is_replaced = !row.voters.iter().any(is_predecessor)
                    && (namesakes.is_empty() || own.is_none_or(is_built));
                leaderless += u32::from(!is_replaced || (awaits_peers && own.is_some()));
                continue;
            };
            let voters = &status.members.voters;
            let lacks_voters = awaited_voters.is_some_and(|it| voters.len() < it);
            incomplete += u32::from(lacks_voters || voters.iter().any(is_predecessor));
            let Some(own) = own else { continue };
            // A new node gets its vote together with another one, which may be down.
            let is_member = status.members.all().any(|it| it == own);
            let needs_no_vote = is_member && !awaits_peers && namesakes.is_empty();
            if (needs_no_vote || has_joined(row, status, own))
                && !status.health.lagging.contains(&own)
            {
                self.0.insert(*shard);
            }
            behind += u32::from(!self.0.contains(shard));
        }
        let shards = |count| format!("{count} shard{}", if count == 1 { "" } else { "s" });
        match (leaderless, incomplete, behind) {
            (0, 0, 0) => Ok(()),
            (0, 0, _) => Err(format!(
                "replicas of this node are catching up in {}",
                shards(behind)
            )),
            (0, _, _) => Err(format!(
                "replicas are still being created in {}",
                shards(incomplete)
            )),
            _ => Err(format!(
                "this node knows no leader of {}",
                shards(leaderless)
            )),
        }
    }
}

/// The nodes that had this node's name before it, including removed ones.
fn earlier_namesakes(directory: &Directory, node: NodeId) -> BTreeMap<NodeId, NodeState> {
    let name = directory.nodes.get(&node).map(|row| &row.value.name);
    let earlier = directory.nodes.range(..node);
    let namesakes = earlier.filter(|(_, row)| Some(&row.value.name) == name);
    namesakes.map(|(id, row)| (*id, row.value.state)).collect()
}

/// Whether the replica is a member of its shard, with a vote if the row assigns it one.
fn has_joined(row: &Replicas, status: &ShardStatus, replica: ReplicaId) -> bool {
    match row.voters.contains(&replica) {
        true => status.members.voters.contains(&replica),
        false => status.members.all().any(|it| it == replica),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use warren_cluster_core::consensus::Members;
    use warren_cluster_core::ids::{Index, Time};
    use warren_cluster_core::lane::ShardHealth;
    use warren_cluster_core::members::{Node, Versioned};
    use warren_cluster_core::rows::Version;

    use super::*;

    fn replicas(nodes: &[u64]) -> Vec<ReplicaId> {
        Vec::from_iter(nodes.iter().map(|it| ReplicaId::new(NodeId(*it), 1)))
    }

    /// Two shards are assigned to `voters`. A node is leaving if a later one has its name.
    fn directory(names: &[&str], voters: &[u64]) -> Directory {
        let (mut directory, version) = (Directory::default(), Version(1));
        for (id, name) in (1..).zip(names) {
            let value = Node {
                name: (*name).to_owned(),
                zone: String::new(),
                addresses: Vec::new(),
                amqp: Vec::new(),
                http: Vec::new(),
                state: match names[id..].contains(name) {
                    true => NodeState::Leaving,
                    false => NodeState::Active,
                },
                joined: Time(0),
                key: Bytes::new(),
            };
            let row = Versioned { value, version };
            directory.nodes.insert(NodeId(id as u64), row);
        }
        for shard in [ShardId(1), ShardId(2)] {
            let value = Replicas {
                voters: replicas(voters),
                ..Replicas::default()
            };
            let row = Versioned { value, version };
            directory.replicas.insert(shard, row);
        }
        directory
    }

    fn led(voters: &[u64], lagging: [&[u64]; 2]) -> BTreeMap<ShardId, ShardStatus> {
        let status = |(shard, lagging)| ShardStatus {
            shard: ShardId(shard),
            replica: None,
            leader: None,
            health: ShardHealth {
                lagging: replicas(lagging),
                ..ShardHealth::default()
            },
            matched: Vec::new(),
            applied: Default::default(),
            committed: Index(0),
            last: Default::default(),
            members: Members {
                voters: replicas(voters),
                ..Members::default()
            },
        };
        let all = (1..).zip(lagging).map(status);
        all.map(|it| (it.shard, it)).collect()
    }

    #[test]
    fn node_is_ready_once_each_of_its_replicas_has_caught_up() {
        let (all, mut progress) = ([1, 2, 3], CatchUp::default());
        let directory = directory(&["a", "b", "c"], &all);
        let mut check =
            |lagging| progress.check(&directory, (&led(&all, lagging), &[]), NodeId(3), Some(3));
        assert!(check([&[3], &[3]]).is_err());
        assert!(check([&[], &[3]]).is_err());
        assert_eq!(check([&[3], &[2]]), Ok(()));
    }

    #[test]
    fn new_node_waits_for_its_vote_only_for_a_while() {
        let (directory, mut led) = (
            directory(&["a", "b", "c"], &[1, 2, 3]),
            led(&[1], [&[], &[]]),
        );
        for status in led.values_mut() {
            status.members.learners = replicas(&[2, 3]);
        }
        let check = |awaits| CatchUp::default().check(&directory, (&led, &[]), NodeId(3), awaits);
        assert_eq!([Some(1), None].map(|it| check(it).is_ok()), [false, true]);
    }

    #[test]
    fn relay_shortens_the_wait_for_a_missing_link() {
        let waits =
            |has_relay| [1, 16, 301].map(|it| awaits_link(Duration::from_secs(it), has_relay));
        assert_eq!(waits(true), [true, false, false]);
        assert_eq!(waits(false), [true, true, false]);
    }

    #[test]
    fn shards_without_a_leader_delay_readiness_only_for_a_while() {
        let (directory, led) = (directory(&["a", "b", "c"], &[1, 2, 3]), BTreeMap::new());
        let check = |awaits| CatchUp::default().check(&directory, (&led, &[]), NodeId(1), awaits);
        assert_eq!([Some(3), None].map(|it| check(it).is_ok()), [false, true]);
    }

    #[test]
    fn replacement_is_not_ready_while_a_leaderless_shard_is_not_rebuilt() {
        let is_ready = |predecessor, assigned: &[u64], local_voters: &[u64]| {
            let mut directory = directory(&["a", "b", "c", "a"], assigned);
            directory.nodes.get_mut(&NodeId(1)).unwrap().value.state = predecessor;
            let local = Vec::from_iter(led(local_voters, [&[], &[]]).into_values());
            let views = (&BTreeMap::new(), &local[..]);
            let verdict = CatchUp::default().check(&directory, views, NodeId(4), None);
            verdict.is_ok()
        };
        assert!(!is_ready(NodeState::Leaving, &[1, 2, 3], &[]));
        for predecessor in [NodeState::Leaving, NodeState::Removed] {
            assert!(!is_ready(predecessor, &[2, 3, 4], &[]));
            assert!(!is_ready(predecessor, &[2, 3, 4], &[1, 2, 3]));
            assert!(is_ready(predecessor, &[2, 3, 4], &[2, 3, 4]));
        }
    }

    #[test]
    fn admitted_node_that_fails_holds_back_new_nodes_but_not_the_readiness_of_old_ones() {
        let directory = directory(&["a", "b", "c"], &[1, 2]);
        let (two, three) = (led(&[1, 2], [&[], &[]]), led(&[1, 2, 3], [&[], &[]]));
        let placement = &placement::Options::default();
        assert!(has_replicated(&directory, &two, placement, Some(3)).is_err());
        assert_eq!(
            has_replicated(&directory, &three, placement, Some(10)),
            Ok(())
        );
        let check = |voters| CatchUp::default().check(&directory, (&two, &[]), NodeId(1), voters);
        assert_eq!([Some(3), None].map(|it| check(it).is_ok()), [false, true]);
    }

    #[test]
    fn new_cluster_of_two_waits_for_a_learner_and_one_of_three_for_its_votes() {
        let is_replicated = |names: &[&str], learners: &[u64]| {
            let mut led = led(&[1], [&[], &[]]);
            for status in led.values_mut() {
                status.members.learners = replicas(learners);
            }
            let (placement, expected) = (placement::Options::default(), names.len() as u16);
            has_replicated(&directory(names, &[1]), &led, &placement, Some(expected)).is_ok()
        };
        assert!(!is_replicated(&["a", "b"], &[]));
        assert!(is_replicated(&["a", "b"], &[2]));
        assert!(!is_replicated(&["a", "b", "c"], &[2, 3]));
    }

    #[test]
    fn new_node_without_replicas_waits_for_its_predecessor_or_a_new_cluster() {
        let is_ready = |names: &[&str], voters: &[u64]| {
            let (directory, led) = (directory(names, voters), led(voters, [&[], &[]]));
            let node = NodeId(names.len() as u64);
            CatchUp::default()
                .check(&directory, (&led, &[]), node, Some(3))
                .is_ok()
        };
        assert!(is_ready(&["a", "b", "c", "d"], &[1, 2, 3]));
        assert!(!is_ready(&["a", "b", "c", "a"], &[1, 2, 3]));
        assert!(is_ready(&["a", "b", "c", "a"], &[2, 3, 4]));
        assert!(!is_ready(&["a", "b", "c"], &[1]));
        let placement = &placement::Options::default();
        assert!(has_formed(&directory(&["a"], &[1]), placement, Some(3)).is_err());
        assert!(has_formed(&directory(&["a", "b", "c"], &[1]), placement, Some(10)).is_ok());
    }
}
