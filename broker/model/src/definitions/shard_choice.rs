//! Chooses the shard of a new durable queue (decision 0073).
//!
//! Leaders take new queues in turn, in an order that has no period. Each leader fills one of its
//! shards for a few queues, because queues in one shard share batches and the copy of a message.
//! The shards that are filled together form a *round*, which is chosen so that their followers are
//! spread evenly too.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::rows::Version;
use warren_protocol::{FieldTable, FieldValue};

use super::mqtt::{StoreLayout, StoreName};
use crate::splitmix::mix;

/// Queues with the same value of this argument share a shard.
pub const PLACEMENT_GROUP: &str = "x-placement-group";
const CLIENT_LOCAL: &str = "client-local";
/// The number of rows per leader that are written before new queues go to other shards. It
/// corresponds to four queues with one binding each.
const ROWS_PER_LEADER: u64 = 8;
const ROWS_PER_QUEUE: u64 = 2;
/// The fractional parts of the square root of 2 and of the golden ratio, in 64 bits, for
/// [`rotation`]. They differ, so that a queue's leader does not determine its shard.
const LEADER_SHIFT: u64 = 0x6a09_e667_f3bc_c909;
const SHARD_SHIFT: u64 = 0x9e37_79b9_7f4a_7c15;

/// The shards that hold durable queues.
pub trait QueueShards {
    fn chooser(&self, turn: u64) -> ShardChooser;

    /// Counts a new queue of this node, to rotate through the shards. Without a counter, the random
    /// number `draw` decides.
    fn next_turn(&self, draw: u64) -> u64 {
        draw
    }

    /// The names of the nodes with a shard's replicas, beginning with its preferred leader.
    fn node_names(&self, _shard: ShardId) -> Vec<String> {
        Vec::new()
    }

    /// Whether this node can reach a majority of the shard's voters.
    fn is_available(&self, _shard: ShardId) -> bool {
        true
    }

    /// The number of the cluster's nodes.
    fn nodes(&self) -> usize {
        1
    }

    /// Whether a queue without a leader locator is placed on the declaring node.
    fn is_local_by_default(&self) -> bool {
        false
    }
}

/// A plain number of shards. Their nodes are unknown, so each shard is treated as having its own
/// leader.
impl QueueShards for u32 {
    fn chooser(&self, turn: u64) -> ShardChooser {
        let shards = (1..=(*self).max(1)).map(|it| (ShardId(it), vec![NodeId(it.into())]));
        ShardChooser::new(*self, shards, NodeId(0), turn, Version(0))
    }
}

/// The shards of one leader, with their followers.
type LedShards = Vec<(ShardId, Vec<NodeId>)>;

/// Chooses shards for one declare, or for all queues of an import.
#[derive(Clone, Debug)]
pub struct ShardChooser {
    count: u32,
    leaders: Arc<[LedShards]>,
    /// The position of the declaring node in `leaders`.
    own: Option<usize>,
    turn: u64,
    rows: u64,
    /// The number of the latest round, and its shard for each leader.
    round: Option<(u64, Vec<ShardId>)>,
}

impl ShardChooser {
    /// The shards are numbered from 1 to `count`. `available` has those with a majority, and
    /// their voters, the leader first. `turn` counts the choices of the declaring `node`.
    #[must_use]
    pub fn new(
        count: u32,
        available: impl IntoIterator<Item = (ShardId, Vec<NodeId>)>,
        node: NodeId,
        turn: u64,
        definitions: Version,
    ) -> Self {
        let mut leaders: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for (shard, mut voters) in available.into_iter().filter(|it| !it.1.is_empty()) {
            let leader = voters.remove(0);
            leaders.entry(leader).or_default().push((shard, voters));
        }
        Self {
            count: count.max(1),
            own: leaders.keys().position(|it| *it == node),
            leaders: leaders.into_values().collect(),
            turn,
            rows: definitions.0,
            round: None,
        }
    }

    /// A chooser for a later declare, with the same available shards.
    #[must_use]
    pub fn reuse(&self, turn: u64, definitions: Version) -> Self {
        Self {
            turn,
            rows: definitions.0,
            ..self.clone()
        }
    }

    /// The shard for a queue with these arguments. `is_local` asks for a shard that the declaring
    /// node leads.
    pub fn choose(&mut self, vhost: &str, arguments: &FieldTable, is_local: bool) -> ShardId {
        let group = arguments.get(PLACEMENT_GROUP);
        match (group.and_then(FieldValue::as_long_str), self.own) {
            (Some(group), _) => self.of_group(vhost, group),
            (None, Some(own)) if is_local => self.of_leader(own),
            _ => self.next_in_turn(),
        }
    }

    /// The shard of an MQTT store. It does not depend on which shards are available, because the
    /// queues of the store's sessions must get the same one.
    #[must_use]
    pub fn of_store(&self, vhost: &str, store: StoreName) -> ShardId {
        ShardId(1 + (store.position(vhost) % u64::from(self.count)) as u32)
    }

    /// The shard that the queue of this MQTT client's session must have.
    #[must_use]
    pub fn of_session(&self, vhost: &str, layout: StoreLayout, client_id: &[u8]) -> ShardId {
        if broken!("mqtt_queue_of_other_layout") {
            return self.of_store(vhost, StoreLayout::Narrow.store_of(client_id));
        }
        self.of_store(vhost, layout.store_of(client_id))
    }

    /// The shard of the next leader. Each node starts with itself, so that nodes that declare at
    /// the same time use different leaders.
    fn next_in_turn(&mut self) -> ShardId {
        let (turn, leaders) = (self.turn, self.leaders.len());
        self.turn = turn.wrapping_add(1);
        if leaders == 0 {
            return self.at(turn);
        }
        let leader = rotation(turn, leaders, LEADER_SHIFT) + self.own.unwrap_or(0);
        self.of_leader(leader % leaders)
    }

    fn of_leader(&mut self, leader: usize) -> ShardId {
        let number = self.rows / (ROWS_PER_LEADER * self.leaders.len() as u64);
        self.rows += ROWS_PER_QUEUE;
        let round = self.round.take().filter(|it| it.0 == number);
        let round = round.unwrap_or_else(|| (number, self.plan_round(number)));
        self.round.insert(round).1[leader]
    }

    /// Each leader takes its shard with the least used followers. Ties and the order of the leaders
    /// rotate from round to round, so that all shards get their share.
    fn plan_round(&self, number: u64) -> Vec<ShardId> {
        let rotated = |first: usize, len: usize| (0..len).map(move |at| (first + at) % len);
        let leaders = self.leaders.len();
        let mut followed: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut round = vec![ShardId(1); leaders];
        for leader in rotated((number % leaders as u64) as usize, leaders) {
            let shards = &self.leaders[leader];
            let cost = |followers: &[NodeId]| -> u32 {
                let counts = followers.iter().filter_map(|it| followed.get(it));
                counts.map(|count| count * count).sum()
            };
            let first = rotation(number, shards.len(), SHARD_SHIFT);
            // Until a follower is used, all shards cost nothing, and the first one wins.
            let compared = if followed.is_empty() { 1 } else { shards.len() };
            let positions = rotated(first, shards.len()).take(compared);
            let candidates = positions.map(|at| &shards[at]);
            if let Some((shard, followers)) = candidates.min_by_key(|it| cost(&it.1)) {
                round[leader] = *shard;
                followers
                    .iter()
                    .for_each(|it| *followed.entry(*it).or_default() += 1);
            }
        }
        round
    }

    /// The hash must not change, because later queues of a group have to find the earlier ones.
    fn of_group(&self, vhost: &str, group: &[u8]) -> ShardId {
        let bytes = vhost.as_bytes().iter().chain([&0]).chain(group);
        let hash = bytes.fold(0, |hash, byte| mix(hash, u64::from(*byte) + 1));
        self.at(hash)
    }

    /// The shard that `number` selects, or else the next available one.
    #[must_use]
    pub fn at(&self, number: u64) -> ShardId {
        let wanted = ShardId(1 + (number % u64::from(self.count)) as u32);
        let available = self.leaders.iter().flatten().map(|it| it.0);
        let next = available.min_by_key(|it| (*it < wanted, *it));
        next.unwrap_or(wanted)
    }
}

/// The position among `len` whose turn it is. Each pass of `len` turns visits every position once.
///
/// With a plain remainder, a pattern whose length shares a factor with `len` would put all queues
/// of one kind on the same positions. Each pass therefore starts `shift` of a full circle after the
/// previous one. Because that fraction is irrational, every n-th turn is spread evenly too, for any
/// n. Random starts would be less even.
fn rotation(turn: u64, len: usize, shift: u64) -> usize {
    let len = len as u64;
    let fraction = (turn / len).wrapping_mul(shift);
    let start = ((u128::from(fraction) * u128::from(len)) >> 64) as u64;
    ((start + turn % len) % len) as usize
}

/// Whether the queue's arguments, or else its policy, ask for a leader on the declaring node.
/// `None` if neither has a locator.
#[must_use]
pub fn is_client_local(arguments: &FieldTable, policy: Option<&FieldTable>) -> Option<bool> {
    let of_arguments = ["x-queue-leader-locator", "x-queue-master-locator"];
    let locator = of_arguments.iter().find_map(|key| arguments.get(key));
    let locator = locator.or_else(|| policy?.get("queue-leader-locator"));
    Some(locator?.as_str() == Some(CLIENT_LOCAL))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The voters of a shard, in a layout that is even but irregular.
    fn voters(shard: ShardId, nodes: u64) -> Vec<NodeId> {
        let (shard, others) = (u64::from(shard.0), nodes - 1);
        let first = mix(1, shard) % others;
        let second = (first + 1 + mix(2, shard) % (others - 1)) % others;
        let offsets = [0, 1 + first, 1 + second];
        offsets.map(|it| NodeId(1 + (shard + it) % nodes)).to_vec()
    }

    fn chooser(nodes: u64, node: u64, turn: u64, rows: u64) -> ShardChooser {
        let shards = (1..=64).map(|it| (ShardId(it), voters(ShardId(it), nodes)));
        ShardChooser::new(64, shards, NodeId(node), turn, Version(rows))
    }

    /// The shards of 60 queues that are declared through `declaring` nodes, one after the other.
    fn declare(nodes: u64, declaring: u64, rows: u64) -> Vec<ShardId> {
        let choose = |at| chooser(nodes, 1 + at % declaring, at / declaring, rows + 2 * at);
        (0..60).map(|at| choose(at).next_in_turn()).collect()
    }

    /// The number of queues of each node, counting the voters at `positions`.
    fn per_node(shards: &[ShardId], nodes: u64, positions: &[usize]) -> Vec<u64> {
        let mut counts = vec![0; nodes as usize];
        for (shard, at) in shards
            .iter()
            .flat_map(|it| positions.iter().map(move |at| (it, at)))
        {
            counts[voters(*shard, nodes)[*at].0 as usize - 1] += 1;
        }
        counts
    }

    #[test]
    fn every_node_leads_the_same_number_of_new_queues() {
        for (nodes, declaring) in [(3, 1), (3, 3), (6, 1), (6, 6), (10, 1), (10, 10)] {
            let led = per_node(&declare(nodes, declaring, 1234), nodes, &[0]);
            assert_eq!(led, vec![60 / nodes; nodes as usize]);
        }
    }

    /// The number of queues that each node leads, for each kind of queue. Every service declares
    /// one queue of each kind.
    fn led_per_kind(nodes: u64, kinds: usize, services: usize) -> Vec<Vec<u64>> {
        let mut chooser = chooser(nodes, 1, 0, 0);
        let shards = Vec::from_iter((0..kinds * services).map(|_| chooser.next_in_turn()));
        let of_kind = |kind| Vec::from_iter(shards.iter().copied().skip(kind).step_by(kinds));
        (0..kinds)
            .map(|kind| per_node(&of_kind(kind), nodes, &[0]))
            .collect()
    }

    #[test]
    fn three_services_with_three_queues_each_lead_every_kind_on_all_three_nodes() {
        assert_eq!(led_per_kind(3, 3, 3), [[1; 3]; 3]);
    }

    #[test]
    fn every_kind_of_queue_in_a_repeated_pattern_is_spread_over_all_nodes() {
        for nodes in [3, 4, 5, 6, 7, 10] {
            for kinds in 1..=24 {
                let led = led_per_kind(nodes, kinds, 40 * nodes as usize);
                let is_even = led.iter().flatten().all(|it| (25..=55).contains(it));
                assert!(is_even, "{kinds} kinds on {nodes} nodes: {led:?}");
            }
        }
    }

    #[test]
    fn shards_get_similar_numbers_of_queues_with_any_number_of_rows_per_queue() {
        let first = chooser(3, 1, 0, 0);
        for rows in [2, 24, 56, 72, 168, 504, 528] {
            let mut queues = [0; 64];
            for turn in 0..6400 {
                let shard = first.reuse(turn, Version(rows * turn)).next_in_turn();
                queues[shard.0 as usize - 1] += 1;
            }
            let is_even = queues.iter().all(|it| (80..=120).contains(it));
            assert!(is_even, "{rows} rows: {queues:?}");
        }
    }

    #[test]
    fn queues_that_are_declared_together_share_shards_and_spread_their_replicas() {
        for rows in (0..4000).step_by(37) {
            let shards = declare(10, 1, rows);
            assert!(BTreeSet::from_iter(&shards).len() <= 30);
            let replicas = per_node(&shards, 10, &[0, 1, 2]);
            assert!(replicas.iter().all(|it| *it <= 26), "{replicas:?}");
        }
    }

    #[test]
    fn large_import_uses_every_shard() {
        for nodes in [3, 10] {
            let (mut chooser, mut queues) = (chooser(nodes, 1, 0, 0), [0; 64]);
            (0..64_000).for_each(|_| queues[chooser.next_in_turn().0 as usize - 1] += 1);
            assert!(
                queues.iter().all(|it| (100..4000).contains(it)),
                "{queues:?}"
            );
        }
    }

    #[test]
    fn group_overrides_the_locator_and_unavailable_shards_are_avoided() {
        let group = FieldTable::new().with(PLACEMENT_GROUP, "prices");
        let shard = chooser(10, 1, 0, 0).choose("/", &group, false);
        assert_eq!(chooser(6, 4, 9, 999).choose("/", &group, true), shard);
        let local = chooser(10, 7, 3, 50).choose("/", &FieldTable::new(), true);
        assert_eq!(voters(local, 10)[0], NodeId(7));

        let left = [(ShardId(shard.0 % 64 + 1), vec![NodeId(2)])];
        let mut degraded = ShardChooser::new(64, left.clone(), NodeId(1), 0, Version(0));
        assert_eq!(degraded.choose("/", &group, false), left[0].0);
        assert_eq!(degraded.choose("/", &FieldTable::new(), true), left[0].0);
        let mut stalled = ShardChooser::new(4, [], NodeId(1), 6, Version(0));
        assert_eq!(stalled.next_in_turn(), ShardId(3));
    }

    #[test]
    fn mqtt_sessions_of_one_vhost_spread_over_ten_nodes() {
        let chooser = chooser(10, 1, 0, 0);
        for vhost in ["/", "fleet"] {
            let ids = (0..20_000).map(|it| format!("meter-{it}"));
            let shards = ids.map(|id| chooser.of_session(vhost, StoreLayout::Wide, id.as_bytes()));
            // A node leads six or seven of the 64 shards.
            let led = per_node(&Vec::from_iter(shards), 10, &[0]);
            assert!(led.iter().all(|it| (1700..2300).contains(it)), "{led:?}");
        }
    }

    #[test]
    fn argument_overrides_the_policy_locator() {
        let with = |key, locator: &str| FieldTable::new().with(key, locator);
        let (policy, none) = (
            with("queue-leader-locator", CLIENT_LOCAL),
            FieldTable::new(),
        );
        let balanced = with("x-queue-leader-locator", "balanced");
        assert_eq!(is_client_local(&balanced, Some(&policy)), Some(false));
        assert_eq!(is_client_local(&none, Some(&policy)), Some(true));
        assert_eq!(is_client_local(&none, None), None);
    }
}
