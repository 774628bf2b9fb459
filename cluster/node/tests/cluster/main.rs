//! Integration tests with several real nodes in one process, each with its own directory and port.
//! They cover joining, replication, restarts and refused peers.

mod administrators;
mod durability;
mod event_log;
mod impersonation;
mod keys;
mod lost_credentials;
mod queries;
mod refusals;
mod renewal;
mod restarts;
mod rotation;
mod upgrades;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use warren_cluster::administration::{Refused, is_settled};
use warren_cluster::cluster::{self, Cluster, become_member};
use warren_cluster::event_log::EventLog;
use warren_cluster::grpc::Routes;
use warren_cluster::join::{JoinError, NodeInfo, Refusal};
use warren_cluster::listener::Listener;
use warren_cluster::tls::Files;
use warren_cluster::token::JoinToken;
use warren_cluster::{Error, Handle, Options, Sink};
use warren_cluster_core::batch::{Batch, Outcome};
use warren_cluster_core::ids::{self, BodyLocation, NodeId, ShardId, Term};
use warren_cluster_core::inbox::{Input, Outputs};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::machine::{
    ApplyMeta, Bodies, CheckpointWriter, Context, LiveRef, Machine, Malformed, NoClient,
};
use warren_cluster_core::members::{NodeState, Replicas};

const SHARDS: u32 = 6;
const PATIENCE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 3600);

type Shown = Arc<Mutex<BTreeMap<ShardId, Vec<u64>>>>;

/// A state machine that keeps numbers in commit order, and publishes them to the test.
struct Numbers {
    shard: ShardId,
    values: Vec<u64>,
    shown: Shown,
}

impl Numbers {
    fn show(&self) {
        let mut shown = self.shown.lock().expect("no panic");
        shown.insert(self.shard, self.values.clone());
    }
}

impl Machine for Numbers {
    type Input = ();
    type Effect = ();
    type Client = NoClient;
    const RECONCILES: bool = false;

    fn blank(&self) -> Self {
        Self {
            shard: self.shard,
            values: Vec::new(),
            shown: Arc::clone(&self.shown),
        }
    }

    fn apply(
        &mut self,
        _meta: &ApplyMeta,
        payload: &Bytes,
        _context: &mut Context<'_, ()>,
    ) -> Result<(), Malformed> {
        let mut rest = &payload[..];
        while !rest.is_empty() {
            self.values.push(rest.get_u64_le());
        }
        self.show();
        Ok(())
    }

    fn input(&mut self, (): (), _: &mut Context<'_, ()>) {}

    fn lead(&mut self, _: &[NodeId], _: Term, _: &mut Context<'_, ()>) {}

    fn node_down(&mut self, _: NodeId, _: &mut Context<'_, ()>) {}

    fn follow(&mut self, _: &mut Context<'_, ()>) {}

    fn resume(&mut self, _: u64, _: &mut Context<'_, ()>) {}

    fn flush(&mut self, _: &mut Context<'_, ()>) {}

    fn has_parked(&self) -> bool {
        false
    }

    fn deadline(&self) -> Option<ids::Instant> {
        None
    }

    fn checkpoint_begin(&mut self, out: &mut dyn CheckpointWriter) {
        let mut chunk = Vec::new();
        self.values.iter().for_each(|it| chunk.put_u64_le(*it));
        out.chunk(&chunk);
    }

    fn checkpoint_step(&mut self, _: usize, _: &mut dyn CheckpointWriter) -> bool {
        true
    }

    fn checkpoint_abort(&mut self) {}

    fn restore(&mut self, mut chunk: &[u8]) -> Result<(), Malformed> {
        while !chunk.is_empty() {
            self.values.push(chunk.get_u64_le());
        }
        Ok(())
    }

    fn restored(&mut self) -> Result<(), Malformed> {
        self.show();
        Ok(())
    }

    fn retain_all(&self, _: &mut dyn Bodies) {}

    fn live(&self, _: u64, _: RangeInclusive<u64>, _: &mut Vec<LiveRef>) {}

    fn relocate(&mut self, _: u64, _: u64, _: BodyLocation, _: BodyLocation, _: &mut dyn Bodies) {}
}

#[derive(Default)]
struct Collected {
    done: Mutex<BTreeMap<u32, Outcome>>,
    shown: Shown,
}

impl Sink<Numbers, u32> for Collected {
    fn outputs(&self, outputs: &mut Outputs<(), u32>, _: &mut VecDeque<Input<(), u32>>) {
        let done = outputs.outcomes.drain(..);
        self.done.lock().expect("no panic").extend(done);
    }
}

/// A temporary directory, which is removed when this is dropped.
struct TempDir(PathBuf);

impl TempDir {
    fn new(name: &str) -> Self {
        let name = format!("warren-cluster-{}-{name}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = std::fs::remove_dir_all(&path);
        Self(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A running node. Dropping it is like a kill.
struct Node {
    cluster: Cluster,
    handle: Handle<Numbers, u32>,
    sink: Arc<Collected>,
    event_log: Arc<EventLog>,
}

fn about(listener: &Listener) -> NodeInfo {
    NodeInfo {
        name: "node".to_owned(),
        zone: String::new(),
        addresses: vec![listener.address().to_string()],
    }
}

/// Binds an address that outgoing connections do not use, so that other tests cannot take a freed
/// port.
async fn listener() -> Listener {
    let any: SocketAddr = "127.0.0.2:0".parse().expect("an address");
    Listener::bind(any).await.expect("binds")
}

/// Binds the address of a dropped node, whose tasks release the port only when they are next
/// polled.
async fn listener_again(place: SocketAddr) -> Listener {
    let is_free = || std::net::TcpListener::bind(place).ok();
    drop(eventually("the port is free again", is_free).await);
    Listener::bind(place).await.expect("binds")
}

/// Starts a node on a new port. With a token, it joins first.
async fn start(dir: &TempDir, token: Option<&JoinToken>) -> Node {
    let listener = listener().await;
    if let Some(token) = token {
        let joined = become_member(&dir.0, token, &about(&listener), PATIENCE).await;
        joined.expect("joins");
    }
    let node = open(dir, listener).await;
    node.cluster.ready(PATIENCE).await.expect("is ready");
    node
}

/// Opens the lane and the port, without waiting for other nodes.
async fn open(dir: &TempDir, listener: Listener) -> Node {
    try_open(dir, listener).await.expect("starts")
}

async fn try_open(dir: &TempDir, listener: Listener) -> Result<Node, cluster::Error> {
    let sink = Arc::new(Collected::default());
    let shared: Arc<dyn Sink<Numbers, u32>> = Arc::<Collected>::clone(&sink);
    let options = Options {
        shards: SHARDS,
        segment_bytes: 1 << 20,
        ..Options::new(dir.0.clone(), "node".to_owned())
    };
    let machine = |shard| Numbers {
        shard,
        values: Vec::new(),
        shown: Arc::clone(&sink.shown),
    };
    let until = Instant::now() + PATIENCE;
    let handle = loop {
        // A task of the previous incarnation may still hold the directory's lock.
        match warren_cluster::start(&options, machine, Arc::clone(&shared)) {
            Err(Error::Locked { .. }) if Instant::now() < until => tokio::task::yield_now().await,
            opened => break opened.expect("opens"),
        }
    };
    static INCARNATIONS: AtomicU64 = AtomicU64::new(1);
    let event_log = Arc::new(EventLog::new(INCARNATIONS.fetch_add(1, Ordering::Relaxed)));
    let options = cluster::Options {
        secret: None,
        dir: dir.0.clone(),
        name: "node".to_owned(),
        zone: String::new(),
        cluster_name: "test".to_owned(),
        addresses: vec![listener.address().to_string()],
        seek: Vec::new(),
        amqp: Vec::new(),
        http: Vec::new(),
        replace_after: Duration::from_secs(600),
        handshake_timeout: PATIENCE,
        event_log: Arc::clone(&event_log),
    };
    let started = cluster::start(&handle, options, listener, Routes::default());
    Ok(Node {
        cluster: started.await?,
        handle,
        sink,
        event_log,
    })
}

/// Waits until `look` returns a value.
async fn eventually<R>(what: &str, mut look: impl FnMut() -> Option<R>) -> R {
    let mut period = tokio::time::interval(Duration::from_millis(10));
    let until = Instant::now() + PATIENCE;
    while Instant::now() < until {
        period.tick().await;
        if let Some(found) = look() {
            return found;
        }
    }
    panic!("not in time: {what}");
}

fn all_shards() -> impl Iterator<Item = ShardId> {
    (0..=SHARDS).map(ShardId)
}

impl Node {
    fn status(&self, shard: ShardId) -> ShardStatus {
        self.handle.shard_status(shard).expect("a logged shard")
    }

    /// Proposes a number in every queue shard, and waits until all are stored.
    async fn propose(&self, value: u64) {
        let tickets: Vec<u32> = (1..=SHARDS).map(|at| value as u32 * 100 + at).collect();
        for shard in (1..=SHARDS).map(ShardId) {
            let mut batch = Batch::new(8);
            batch.push(|out| out.put_u64_le(value));
            self.handle.submit(&mut vec![Input::Propose {
                shard,
                batch,
                ticket: value as u32 * 100 + shard.0,
            }]);
        }
        eventually("stored", || {
            let done = self.sink.done.lock().expect("no panic");
            tickets
                .iter()
                .all(|ticket| done.contains_key(ticket))
                .then_some(())
        })
        .await;
        let done = self.sink.done.lock().expect("no panic");
        let outcomes: Vec<Outcome> = tickets.iter().map(|ticket| done[ticket]).collect();
        assert_eq!(outcomes, [Outcome::Stored; SHARDS as usize]);
    }

    /// Waits until every queue shard has exactly these numbers.
    async fn has(&self, values: &[u64]) {
        let what = format!("node {} has {values:?}", self.cluster.node());
        eventually(&what, || {
            let shown = self.sink.shown.lock().expect("no panic");
            let all = (1..=SHARDS).all(|shard| {
                let shown = shown.get(&ShardId(shard));
                shown.is_some_and(|shown| {
                    let mut shown = shown.clone();
                    shown.sort_unstable();
                    shown == values
                })
            });
            all.then_some(())
        })
        .await;
    }
}

/// Waits until all nodes see this many voters and learners in every shard.
async fn settled(nodes: &[&Node], voters: usize, learners: usize) {
    let what = format!("{voters} voters and {learners} learners");
    eventually(&what, || {
        let mut statuses = nodes
            .iter()
            .flat_map(|node| all_shards().map(|shard| node.status(shard)));
        let settled = statuses.all(|status| {
            let members = &status.members;
            members.outgoing.is_empty()
                && (members.voters.len(), members.learners.len()) == (voters, learners)
        });
        settled.then_some(())
    })
    .await;
}

async fn three(name: &str) -> ([TempDir; 3], [Node; 3]) {
    let dirs = [1, 2, 3].map(|at| TempDir::new(&format!("{name}-{at}")));
    let one = start(&dirs[0], None).await;
    let token = one
        .cluster
        .create_join_token(2, DAY)
        .await
        .expect("a token");
    let two = start(&dirs[1], Some(&token)).await;
    let three = start(&dirs[2], Some(&token)).await;
    let nodes = [one, two, three];
    settled(&nodes.each_ref(), 3, 0).await;
    (dirs, nodes)
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_share_all_shards_and_one_that_was_killed_catches_up() {
    let (dirs, [one, two, three]) = three("share").await;
    let ids = [&one, &two, &three].map(|node| node.cluster.node().0);
    assert_eq!(ids, [1, 2, 3]);
    // Every node has a local administrator certificate, not only the first.
    let made = three.cluster.create_admin(&dirs[2].0).await;
    made.expect("it has the definitions");
    let again = three.cluster.create_admin(&dirs[2].0).await;
    assert!(!again.expect("is there"));
    let admin = Files::new(&dirs[2].0).admin().expect("whole");
    let first = Files::new(&dirs[0].0).admin().expect("whole");
    let (admin, first) = (admin.expect("made"), first.expect("made when it began"));
    assert_eq!(admin.authority, first.authority);
    assert_ne!(admin.certificate, first.certificate);
    eventually("leads are spread", || {
        let mut led = [&one, &two, &three].map(|node| node.cluster.led().len());
        led.sort_unstable();
        (led == [2, 2, 3]).then_some(())
    })
    .await;
    for (value, node) in (1..).zip([&one, &two, &three]) {
        node.propose(value).await;
    }
    for node in [&one, &two, &three] {
        node.has(&[1, 2, 3]).await;
    }

    drop(two);
    one.propose(4).await;
    three.propose(5).await;
    one.has(&[1, 2, 3, 4, 5]).await;
    // The node returns on another port, so it must announce its address before others can respond.
    let two = start(&dirs[1], None).await;
    two.has(&[1, 2, 3, 4, 5]).await;
    two.propose(6).await;
    for node in [&one, &two, &three] {
        node.has(&[1, 2, 3, 4, 5, 6]).await;
    }
    let at = two.cluster.address().to_string();
    for node in [&one, &two, &three] {
        eventually("its row says where it is", || {
            let directory = node.cluster.directory();
            let row = &directory.nodes[&NodeId(2)].value;
            (row.addresses == [at.clone()]).then_some(())
        })
        .await;
    }
    assert!(three.handle.stop(PATIENCE));
    three.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_after_every_address_has_changed() {
    let (dirs, nodes) = three("moved").await;
    nodes[2].propose(1).await;
    // Only node 2 keeps its address. The others start later, on new ports.
    let last = nodes[1].cluster.address();
    drop(nodes);
    let two = open(&dirs[1], listener_again(last).await).await;
    let one = open(&dirs[0], listener().await).await;
    let three = open(&dirs[2], listener().await).await;
    for node in [&one, &two, &three] {
        node.cluster.ready(PATIENCE).await.expect("is ready");
    }
    one.propose(2).await;
    three.propose(3).await;
    for node in [&one, &two, &three] {
        node.has(&[1, 2, 3]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_are_a_voter_and_a_learner_and_either_admits_a_third() {
    let dirs = [1, 2, 3].map(|at| TempDir::new(&format!("any-{at}")));
    let one = start(&dirs[0], None).await;
    one.propose(1).await;
    let token = one
        .cluster
        .create_join_token(1, DAY)
        .await
        .expect("a token");
    let two = start(&dirs[1], Some(&token)).await;
    settled(&[&one, &two], 1, 1).await;
    two.propose(2).await;
    for node in [&one, &two] {
        node.has(&[1, 2]).await;
    }
    // The second node issues the token, which lists only that node.
    let mut token = two
        .cluster
        .create_join_token(1, DAY)
        .await
        .expect("a token");
    token.addresses.truncate(1);
    assert_eq!(token.addresses, [two.cluster.address().to_string()]);

    // The join is interrupted before the certificate is on disk, and is then repeated.
    let port = listener().await;
    let joined = become_member(&dirs[2].0, &token, &about(&port), PATIENCE).await;
    joined.expect("joins");
    let certificate = dirs[2].0.join("tls/node.pem");
    std::fs::remove_file(certificate).expect("was there");
    drop(port);
    let three = start(&dirs[2], Some(&token)).await;
    assert_eq!(three.cluster.node(), NodeId(3));
    assert_eq!(three.cluster.directory().nodes.len(), 3);
    settled(&[&one, &two, &three], 3, 0).await;
    three.has(&[1, 2]).await;
}

async fn refused(dir: &Path, token: &JoinToken) -> cluster::Error {
    let listener = listener().await;
    let joined = become_member(dir, token, &about(&listener), PATIENCE).await;
    joined.expect_err("refused")
}

fn refusal(error: cluster::Error) -> Refusal {
    match error {
        cluster::Error::Join(JoinError::Refused { refusal, .. }) => refusal,
        other => panic!("{other}"),
    }
}

/// Starts four nodes, and waits until each shard has settled on three of them.
async fn four(name: &str) -> (Vec<TempDir>, Vec<Node>) {
    let (dirs, nodes) = three(name).await;
    let token = nodes[0].cluster.create_join_token(1, DAY).await;
    let mut dirs = Vec::from(dirs);
    dirs.push(TempDir::new(&format!("{name}-4")));
    let fourth = start(&dirs[3], Some(&token.expect("a token"))).await;
    let mut nodes = Vec::from(nodes);
    nodes.push(fourth);
    await_placement(&nodes[0]).await;
    (dirs, nodes)
}

/// Seeds 405 and 1509 of the simulator: the leader of the definitions had joined while a node was
/// down. That node did not know the leader, and refused it.
#[tokio::test(flavor = "multi_thread")]
async fn returning_node_accepts_a_leader_that_joined_while_it_was_down() {
    let (dirs, [one, two, three]) = three("stranger").await;
    drop(three);
    let token = one.cluster.create_join_token(2, DAY).await;
    let token = token.expect("a token");
    let newer = [4, 5].map(|at| TempDir::new(&format!("stranger-{at}")));
    let _four = start(&newer[0], Some(&token)).await;
    // With five nodes, shard 0 has five voters.
    let five = start(&newer[1], Some(&token)).await;
    let (shard, id) = (ShardId::DEFINITIONS, NodeId(4));
    eventually("the new node has a vote", || {
        let voters = one.status(shard).members.voters;
        voters.iter().any(|it| it.node() == id).then_some(())
    })
    .await;
    // The request is repeated, because leader balancing may undo the preference.
    retried("it leads", async || {
        let leads = two.status(shard).leader.is_some_and(|(_, it)| it == id);
        let wished = one.cluster.prefer_leader(shard, id).await;
        leads.then_some(()).ok_or(wished)
    })
    .await;
    // The node also returns at a new address.
    let three = start(&dirs[2], None).await;
    eventually("it has what all have", || {
        (three.cluster.directory().nodes.len() == 5).then_some(())
    })
    .await;
    five.propose(1).await;
    three.propose(2).await;
}

/// Retries until an attempt succeeds, and fails with the last error after a timeout.
async fn retried<T, E: Debug>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) {
    let until = Instant::now() + PATIENCE;
    let mut period = tokio::time::interval(Duration::from_millis(50));
    while let Err(error) = attempt().await {
        assert!(Instant::now() < until, "not in time: {what}: {error:?}");
        period.tick().await;
    }
}

/// Waits until placement has nothing left to do.
async fn await_placement(node: &Node) {
    retried("rest", async || {
        let overview = node.cluster.overview().await;
        let layout = node.cluster.layout(&node.cluster.placed(&overview));
        let directory = &overview.directory;
        let led = overview.led();
        let settled = led.len() == SHARDS as usize + 1
            && led.values().all(|status| is_settled(directory, status));
        let tidy = directory.replicas.values().all(|row| {
            row.value.retired.is_empty()
                && row.value.to_delete.is_empty()
                && row.value.abandoned.is_empty()
        });
        let is_at_rest = layout.is_empty() && settled && tidy;
        is_at_rest
            .then_some(())
            .ok_or_else(|| (layout, directory.clone()))
    })
    .await;
}

/// Waits until this many nodes have registered their local administrators.
async fn admins_entered(node: &Node, dirs: usize) {
    let have_rows = || (node.cluster.directory().admins.len() == dirs).then_some(());
    eventually("each folder's administrator has a row", have_rows).await;
}

fn row(node: &Node, shard: ShardId) -> Replicas {
    node.cluster.directory().replicas[&shard].value.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_replica_is_deleted_and_returns_under_a_new_id() {
    let (dirs, mut nodes) = four("vacate").await;
    nodes[0].propose(1).await;
    let copies = |at: &usize| {
        let node = NodeId(*at as u64 + 1);
        nodes[0].cluster.directory().replicas_on(node).count()
    };
    // This move keeps the cluster balanced, so placement does not undo it.
    let from = (0..4).max_by_key(copies).expect("nodes");
    let to = (0..4).min_by_key(copies).expect("nodes");
    let (from_id, to_id) = (NodeId(from as u64 + 1), NodeId(to as u64 + 1));
    let shards = (1..=SHARDS).map(ShardId);
    let mut movable = shards.filter(|shard| {
        let row = row(&nodes[0], *shard);
        row.on(from_id).is_some() && row.on(to_id).is_none()
    });
    let shard = movable.next().expect("it has more than the other");
    let old = row(&nodes[0], shard).on(from_id).expect("looked at above");
    let moved = nodes[0].cluster.move_replica(shard, from_id, to_id).await;
    assert_eq!(moved, Ok(()));
    await_placement(&nodes[0]).await;
    assert_eq!(nodes[from].status(shard).replica, None);
    let again = nodes[0].cluster.move_replica(shard, from_id, to_id).await;
    assert_eq!(again, Ok(()), "there is nothing left to do");

    let gone = nodes.remove(from);
    drop(gone);
    let node = start(&dirs[from], None).await;
    assert_eq!(node.status(shard).replica, None, "after a start, too");
    nodes.insert(from, node);
    eventually("there is a way to it", || {
        nodes[to].handle.has_link_to(from_id).then_some(())
    })
    .await;
    let moved = nodes[to].cluster.move_replica(shard, to_id, from_id).await;
    assert_eq!(moved, Ok(()));
    await_placement(&nodes[to]).await;
    let new = row(&nodes[to], shard).on(from_id).expect("it is back");
    assert_ne!(new, old);
    assert_eq!(nodes[from].status(shard).replica, Some(new));
    nodes[0].propose(2).await;

    let gone = nodes.remove(from);
    drop(gone);
    let node = start(&dirs[from], None).await;
    assert_eq!(node.status(shard).replica, Some(new));
    nodes.insert(from, node);
    nodes[to].propose(3).await;
    eventually("the replica has everything", || {
        let shown = nodes[from].sink.shown.lock().expect("no panic");
        let mut shown = shown.get(&shard)?.clone();
        shown.sort_unstable();
        (shown == [1, 2, 3]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_is_removed_after_its_replicas_have_moved() {
    let (_dirs, nodes) = four("leave").await;
    nodes[3].propose(1).await;
    let leaves = NodeId(4);
    let unknown = nodes[0].cluster.set_state(NodeId(9), NodeState::Leaving);
    assert_eq!(unknown.await, Err(Refused::UnknownNode(NodeId(9))));
    for _ in 0..2 {
        let left = nodes[1].cluster.set_state(leaves, NodeState::Leaving).await;
        assert_eq!(left, Ok(()));
    }
    let back = nodes[1].cluster.set_state(leaves, NodeState::Active).await;
    assert!(matches!(
        back,
        Err(Refused::Never(_) | Refused::UnknownNode(_))
    ));
    tokio::time::timeout(PATIENCE, nodes[3].cluster.dismissed())
        .await
        .expect("it is told");
    // The node that reported the removal may have applied it before this one.
    eventually("it is removed", || {
        let directory = nodes[0].cluster.directory();
        (directory.nodes[&leaves].value.state == NodeState::Removed).then_some(())
    })
    .await;
    await_placement(&nodes[0]).await;
    assert_eq!(nodes[0].cluster.directory().replicas_on(leaves).count(), 0);
    nodes[0].propose(2).await;
    for node in &nodes[..3] {
        node.has(&[1, 2]).await;
    }
    // With the two other nodes drained, the last one cannot be drained.
    for id in [2, 3] {
        let state = NodeState::Draining;
        assert_eq!(nodes[0].cluster.set_state(NodeId(id), state).await, Ok(()));
    }
    let last = nodes[0].cluster.set_state(NodeId(1), NodeState::Draining);
    assert!(matches!(last.await, Err(Refused::NotNow(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_node_passes_its_replicas_to_the_chosen_node() {
    let (_dirs, nodes) = four("replace").await;
    nodes[0].propose(1).await;
    let (old, new) = (NodeId(2), NodeId(4));
    let on = |node: NodeId| -> Vec<ShardId> {
        let directory = nodes[2].cluster.directory();
        directory
            .replicas_on(node)
            .map(|(shard, _)| shard)
            .collect()
    };
    await_placement(&nodes[2]).await;
    let had = on(old);
    let replaced = nodes[2].cluster.replace(old, old).await;
    assert!(matches!(replaced, Err(Refused::Never(_))));
    let replaced = nodes[2].cluster.replace(old, NodeId(9)).await;
    assert_eq!(replaced, Err(Refused::UnknownNode(NodeId(9))));
    assert_eq!(on(old), had, "nothing has changed");
    assert_eq!(nodes[2].cluster.replace(old, new).await, Ok(()));
    // The rows change immediately, before the replicas have moved.
    let now = on(new);
    assert!(had.iter().all(|shard| now.contains(shard)), "{now:?}");
    // The call is retried, because the leaving node may be transferring the leadership of the
    // definitions.
    let look = async || nodes[0].cluster.lay_out_now().await;
    retried("a look at the layout", look).await;
    tokio::time::timeout(PATIENCE, nodes[1].cluster.dismissed())
        .await
        .expect("it has left");
    await_placement(&nodes[0]).await;
    nodes[3].propose(2).await;
    for at in [0, 2, 3] {
        nodes[at].has(&[1, 2]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_without_a_majority_are_recovered_from_the_last_replica() {
    let (dirs, [one, two, three]) = three("recover").await;
    one.propose(1).await;
    for node in [&one, &two, &three] {
        node.has(&[1]).await;
    }
    drop(two);
    drop(three);
    let me = one.cluster.node();
    eventually("nobody leads", || {
        one.cluster.led().is_empty().then_some(())
    })
    .await;
    let queues = one.cluster.recover(me, &one.status(ShardId(1))).await;
    assert!(matches!(queues, Err(Refused::NotNow(_))), "first shard 0");
    let mut seen = one.status(ShardId(0));
    seen.last.0.0 += 1;
    let moved_on = one.cluster.recover(me, &seen).await;
    assert!(matches!(moved_on, Err(Refused::NotNow(_))));
    for shard in all_shards() {
        let recovered = one.cluster.recover(me, &one.status(shard)).await;
        assert_eq!(recovered, Ok(()), "shard {shard}");
        eventually("it leads", || {
            let led = one.cluster.led();
            let leads = led.iter().any(|status| status.shard == shard);
            let row = row(&one, shard);
            (leads && row.voters == [one.status(shard).replica?]).then_some(())
        })
        .await;
    }
    one.propose(2).await;
    one.has(&[1, 2]).await;
    // The recovery survives a restart.
    drop(one);
    let one = start(&dirs[0], None).await;
    one.propose(3).await;
    one.has(&[1, 2, 3]).await;
}
