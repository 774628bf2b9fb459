//! Compares every lookup and route with a model that keeps one object per row and scans them all.
//! The rows fill many pages, in two vhosts and both stores. They grow, shrink and grow again.

use std::collections::BTreeSet;

use warren_cluster_core::rows::RowTable;

use super::model::{topic_matches, words};
use super::*;
use crate::definitions::kind;
use crate::splitmix::mix;
use crate::topology::STREAMED_KINDS;

const VHOSTS: [&str; 2] = ["/", "other"];
const STORES: [RowStore; 2] = [RowStore::Replicated, RowStore::Local];
const EXCHANGES: [&str; 4] = ["amq.topic", "amq.direct", "x", "y"];
const KINDS: [ExchangeKind; 3] = [
    ExchangeKind::Topic,
    ExchangeKind::Direct,
    ExchangeKind::Fanout,
];
const QUEUES: u64 = 150;

/// The rows that have an effect. A key has at most one, from either store.
type Rows = BTreeMap<RowKey, (RowStore, Change)>;

struct Random(u64);

/// The decoded rows of one vhost.
#[derive(Default)]
struct Model<'a> {
    exchanges: BTreeMap<&'a [u8], ExchangeKind>,
    queues: BTreeMap<&'a [u8], (Destination, Version, QueueRow)>,
    bindings: Vec<(BindingKey<'a>, Identity)>,
}

type Identity = (RowStore, RowKey, Version);

fn queue_name(number: u64) -> Vec<u8> {
    let width = [1, 1, 22, 23, 255][number as usize % 5];
    format!("{number:0width$}").into_bytes()
}

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 += 1;
        mix(self.0, 1) % end
    }

    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as u64) as usize]
    }

    fn key(&mut self) -> String {
        let (number, width) = (self.below(14), self.of(&[1, 1, 1, 1, 245]));
        let start = self.of(&["u.", "u.", "u.", "u.", "", "*.", "#."]);
        let end = self.of(&["", "", ".", ".a", ".*", ".#", ".#.#", ".#.a"]);
        match self.below(4) {
            0 => self.of(&["", "u.#"]).to_owned(),
            _ => format!("{start}{number:0width$}{end}"),
        }
    }

    fn row(&mut self, store: RowStore, rows: &Rows) -> (RowKey, Bytes) {
        let vhost = VHOSTS[usize::from(self.below(4) == 0)];
        let name = &queue_name(self.below(QUEUES))[..];
        let exchange = self.of(&EXCHANGES[2..]).as_bytes();
        match self.below(50) {
            0 => {
                let row = exchange_row(self.of(&KINDS), None);
                (
                    ExchangeKey {
                        vhost,
                        name: exchange,
                    }
                    .encode(),
                    row.encode(),
                )
            }
            1..15 => {
                let key = QueueKey { vhost, name }.encode();
                let mut row = queue_row(self.of(&[None, None, Some(1), Some(2)]));
                row.shard = ShardId(self.of(&[1, 2, 300]));
                row.arguments = table(
                    self.of(&[None, Some("x-overflow=reject-publish")])
                        .into_iter(),
                );
                let rewritten = rows
                    .get(&key)
                    .filter(|it| it.0 == store && self.below(2) == 0);
                row.created =
                    rewritten.map(|it| decode_queue(&it.1).created.unwrap_or(it.1.version));
                (key, row.encode())
            }
            choice => {
                let (destination_kind, destination) = match choice {
                    15 if self.below(4) == 0 => (DestinationKind::Exchange, exchange),
                    16..20 => (DestinationKind::Queue, &b"1"[..]),
                    _ => (DestinationKind::Queue, name),
                };
                let routing_key = self.key();
                let key = BindingKey {
                    vhost,
                    source: self.of(&EXCHANGES).as_bytes(),
                    destination,
                    destination_kind,
                    routing_key: routing_key.as_bytes(),
                    arguments: table(self.of(&[None, Some("a=long"), Some("b=s")]).into_iter()),
                };
                (key.encode(), BindingKey::value())
            }
        }
    }
}

fn decode_queue(change: &Change) -> QueueRow {
    QueueRow::decode(change.value.as_ref().expect("a value")).expect("a queue")
}

fn record(rows: &mut Rows, store: RowStore, change: &Change) {
    let known = rows.get(&change.row).map_or(store, |it| it.0);
    match change.value {
        Some(_) if change.row.kind == kind::QUEUE && known < store => {}
        Some(_) => _ = rows.insert(change.row.clone(), (store, change.clone())),
        None if known == store => _ = rows.remove(&change.row),
        None => {}
    }
}

/// A topology that gets all rows at once and in key order, as at a node's start.
fn restart(rows: &Rows) -> Topology {
    let mut world = World::new();
    world.put_vhost(VHOSTS[1]);
    let [mut replicated, local] = STORES.map(|store| {
        let of_store = rows.values().filter(|it| it.0 == store);
        Vec::from_iter(of_store.map(|it| it.1.clone()))
    });
    let mut table = RowTable::default();
    replicated.iter().for_each(|it| table.apply(it));
    replicated.retain(|it| !STREAMED_KINDS.contains(&it.row.kind));
    assert_eq!(world.topology.restore(&replicated, &table), Ok(()));
    assert_eq!(world.topology.apply(RowStore::Local, &local), Ok(()));
    world.topology
}

fn sorted<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_unstable();
    items
}

fn identities(bindings: impl Iterator<Item = Binding>) -> Vec<Identity> {
    sorted(bindings.map(|it| (it.store, it.row_key(), it.version)))
}

impl<'a> Model<'a> {
    fn new(rows: &'a Rows, name: &str) -> Self {
        let mut model = Self::default();
        model
            .exchanges
            .extend(EXCHANGES[..2].iter().map(|it| it.as_bytes()).zip(KINDS));
        let prefix = VhostKey { name }.encode().key;
        for (row, (store, change)) in rows.iter().filter(|it| it.0.key.starts_with(&prefix)) {
            let name = &row.key[prefix.len() + 2..];
            match (row.kind, &change.value) {
                (kind::EXCHANGE, Some(value)) => {
                    let row = ExchangeRow::decode(value).expect("an exchange");
                    model.exchanges.insert(name, row.kind);
                }
                (kind::QUEUE, _) => {
                    let row = decode_queue(change);
                    let (shard, queue) = (row.shard, row.id(*store, change.version));
                    model
                        .queues
                        .insert(name, (Destination { shard, queue }, change.version, row));
                }
                _ => {
                    let key = BindingKey::decode(&row.key).expect("a binding");
                    model
                        .bindings
                        .push((key, (*store, row.clone(), change.version)));
                }
            }
        }
        model
    }

    fn bindings(&self, is_wanted: impl Fn(&BindingKey<'_>) -> bool) -> Vec<Identity> {
        sorted(
            self.bindings
                .iter()
                .filter(|it| is_wanted(&it.0))
                .map(|it| it.1.clone()),
        )
    }

    fn dangling(&self) -> Vec<Identity> {
        let exists = |it: &[u8]| self.exchanges.contains_key(it) || self.queues.contains_key(it);
        self.bindings(|it| !exists(it.source) || !exists(it.destination))
    }

    /// Adds the names of all exchanges and queues that a message reaches.
    fn reach(&self, name: &'a [u8], key: &str, reached: &mut BTreeSet<&'a [u8]>) {
        let (true, Some(kind)) = (reached.insert(name), self.exchanges.get(name)) else {
            return;
        };
        let key_words = words(key);
        for (binding, _) in self.bindings.iter().filter(|it| it.0.source == name) {
            let pattern = str::from_utf8(binding.routing_key).expect("text");
            let matches = match kind {
                ExchangeKind::Topic => topic_matches(&words(pattern), &key_words),
                ExchangeKind::Direct => pattern == key,
                _ => true,
            };
            if matches {
                self.reach(binding.destination, key, reached);
            }
        }
    }

    fn check(&self, vhost: &Vhost, random: &mut Random) {
        assert_eq!(vhost.queues().len(), self.queues.len());
        for name in (0..QUEUES).map(queue_name) {
            let found = vhost
                .queue(&name)
                .map(|it| (it.destination(), it.version(), (*it.row).clone()));
            assert_eq!(found.as_ref(), self.queues.get(&name[..]));
            assert!(
                found.is_none_or(|it| vhost.queue_may_refuse(it.0) != it.2.arguments.is_empty())
            );
            let found = vhost.bindings_of_destination(DestinationKind::Queue, &name);
            assert_eq!(
                identities(found),
                self.bindings(|it| it.destination == name)
            );
        }
        assert_eq!(identities(vhost.bindings()), self.bindings(|_| true));
        for (key, (_, row, _)) in &self.bindings {
            assert_eq!(
                vhost.binding(row).expect("it has a row").arguments,
                key.arguments
            );
        }
        for name in EXCHANGES.map(str::as_bytes) {
            let expected = self.bindings(|it| it.source == name);
            assert_eq!(identities(vhost.bindings_of_source(name)), expected);
            assert_eq!(vhost.count_bindings_of_source(name), expected.len());
        }
        for name in self.exchanges.keys().flat_map(|it| [*it; 10]) {
            let key = random.key();
            let (mut buffer, mut reached) = (RouteBuffer::default(), BTreeSet::new());
            let exchange = vhost.exchange(name).expect("it has a row");
            assert!(vhost.route_by_key(exchange, key.as_bytes(), &mut buffer));
            self.reach(name, &key, &mut reached);
            let expected = reached.iter().filter_map(|it| Some(self.queues.get(it)?.0));
            assert_eq!(buffer.destinations(), sorted(expected), "{key}");
        }
    }
}

fn check(topology: &Topology, rows: &Rows, random: &mut Random) {
    let models = VHOSTS.map(|name| Model::new(rows, name));
    for (model, name) in models.iter().zip(VHOSTS) {
        model.check(topology.vhost(name).expect("it has a row"), random);
    }
    assert_eq!(
        sorted(topology.dangling()),
        sorted(models.iter().flat_map(Model::dangling))
    );
    let ids = |is_wanted: &dyn Fn(&QueueRow) -> bool| {
        let queues = models.iter().flat_map(|it| it.queues.values());
        sorted(queues.filter(|it| is_wanted(&it.2)).map(|it| it.0.queue))
    };
    let all = ids(&|_| true);
    assert_eq!(Vec::from_iter(topology.queues().map(Queue::id)), all);
    assert!(topology.id_ranges.len() <= all.len());
    for (at, id) in all.iter().enumerate() {
        assert_eq!(topology.queue(*id).map(Queue::id), Some(*id));
        let next = topology.queues_from(QueueId(id.0 + 1)).next();
        assert_eq!(next.map(Queue::id), all.get(at + 1).copied());
    }
    assert_eq!(
        topology.queue_counts().map(|it| it.1).sum::<u32>(),
        all.len() as u32
    );
    for (shard, count) in topology.queue_counts() {
        let expected = ids(&|it| it.shard == shard);
        assert_eq!(count as usize, expected.len());
        assert!(
            topology
                .queues_of_shard(shard, QueueId(0))
                .map(Queue::id)
                .eq(expected)
        );
    }
    let owned = ids(&|it| it.owner.as_ref().is_some_and(|it| it.session.0 == 1));
    assert!(
        topology
            .queues_owned_by(SessionId(1))
            .map(Queue::id)
            .eq(owned)
    );
    let tied = topology.queues_tied_to(NodeId(1)).map(Queue::id);
    assert!(tied.eq(ids(&QueueRow::is_exclusive)));
}

#[test]
fn lookups_and_routes_equal_those_of_the_model_through_churn_and_restarts() {
    for seed in 0..warren_cluster_core::cases!(24_u32) {
        let (mut random, mut rows) = (Random(u64::from(seed) << 32), Rows::new());
        let (mut topology, mut version) = (restart(&rows), Version(10));
        for deleted_percent in [0, 10, 50, 90, 100, 10] {
            let (snapshot, rows_of_snapshot) = (topology.clone(), rows.clone());
            for _ in 0..100 {
                let store = STORES[usize::from(random.below(4) == 0)];
                let changes = Vec::from_iter((0..random.below(30)).map(|_| {
                    let (mut row, value) = random.row(store, &rows);
                    let value = (random.below(100) >= deleted_percent).then_some(value);
                    if value.is_none() {
                        row = rows.range(&row..).next().map_or(&row, |it| it.0).clone();
                    }
                    version.0 += random.of(&[1, 1, 1000]);
                    let change = Change {
                        row,
                        value,
                        version,
                    };
                    record(&mut rows, store, &change);
                    change
                }));
                assert_eq!(topology.apply(store, &changes), Ok(()));
            }
            check(&snapshot, &rows_of_snapshot, &mut random);
            check(&topology, &rows, &mut random);
            if random.below(2) == 0 {
                topology = restart(&rows);
            }
        }
    }
}
