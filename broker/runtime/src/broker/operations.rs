//! Runs operations and transactions for the node's APIs and tasks, and returns their outcomes.
//!
//! An outcome is dropped if its caller has stopped waiting. Outcomes arrive under the lane's lock,
//! so their handling never blocks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{Semaphore, oneshot};
use warren_broker_core::definitions::shard_choice::{QueueShards, ShardChooser};
use warren_broker_core::definitions::{RowStore, decode_check};
use warren_broker_core::dispatch::work::{Item, Work};
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::exception::Exception;
use warren_broker_core::ids::{SessionId, Token};
use warren_broker_core::node::NODE;
use warren_broker_core::operations::users::Secret;
use warren_broker_core::operations::{
    Actor, Answer, Control, Operation, OperationContext, Progress, Refusal, Response, unavailable,
};
use warren_broker_core::shard::effect::{Effect, Reply};
use warren_broker_core::shard::input::Input;
use warren_broker_core::shard::mqtt::{MqttInput, MqttReply, MqttRequest, Owner};
use warren_broker_core::shard::stream::{Requester, StreamAnswer, StreamInput, StreamRequest};
use warren_broker_core::topology::{Queue, Topology};
use warren_cluster::task::{BoxFuture, spawn, spawn_blocking};
use warren_cluster_core::batch::{Batch, Outcome};
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Committed, Transaction};

use super::{Broker, random, random_salt};
use crate::audit;
use crate::lock::lock;

/// The minimum time between two equal warnings.
const WARNING_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of attempts of a change that conflicts with others.
const TRIES_MAX: usize = 8;
/// How long a caller waits for fresh definitions. It is longer than an election.
const FRESH_WITHIN: Duration = Duration::from_secs(5);
/// How long a caller waits for a change. Without this limit, a shard without a majority would block
/// the caller forever.
const DECIDED_WITHIN: Duration = Duration::from_secs(30);
/// How long a change of patterns waits for other such changes.
const PATTERNS_WAIT: Duration = Duration::from_secs(10);
const FRESH_PERIOD: Duration = Duration::from_millis(20);
/// How long declares reuse the list of available shards, which costs more than a declare to build.
const CHOOSER_LIFETIME: Duration = Duration::from_millis(10);

/// The node's own operations that wait for an outcome.
#[derive(Default)]
pub struct Operations {
    inner: Mutex<Inner>,
    chooser: Mutex<Option<(Instant, ShardChooser)>>,
    /// Counts the durable queues declared through this node, which rotate over the leaders.
    declared_queues: AtomicU64,
}

#[derive(Default)]
struct Inner {
    last: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// When a refused change of a client was last logged.
    warned: Option<Instant>,
}

enum Waiting {
    Transaction(oneshot::Sender<Option<Committed>>),
    Batch(oneshot::Sender<Outcome>),
    /// An operation sends one request at a time, and gets one response to each.
    Operation(UnboundedSender<Response>),
}

/// Stops waiting for a token when it is dropped, because its caller may be cancelled.
struct Closing<'a>(&'a Operations, Token);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.close(self.1);
    }
}

/// Why a change was not made.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("cannot change definitions: the node is shutting down or its disk is full")]
    Unavailable,
    #[error("the change conflicted with concurrent changes; try again")]
    Contended,
    #[error(transparent)]
    Undecided(#[from] Undecided),
}

/// A change was submitted, but its outcome is unknown.
#[derive(Debug, thiserror::Error)]
#[error("timed out waiting for a majority of nodes; the operation may still take effect")]
pub struct Undecided;

/// Waits for the outcome of a change on behalf of a caller of the APIs.
pub async fn decided<T>(change: impl Future<Output = T>) -> Result<T, Undecided> {
    let outcome = tokio::time::timeout(DECIDED_WITHIN, change).await;
    outcome.map_err(|_| {
        audit::undecided();
        Undecided
    })
}

impl Operations {
    fn wait(&self, waiting: Waiting) -> Token {
        let mut inner = lock(&self.inner);
        inner.last += 1;
        let number = inner.last;
        inner.waiting.insert(number, waiting);
        Token(number)
    }

    fn open(&self) -> (Token, UnboundedReceiver<Response>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (self.wait(Waiting::Operation(sender)), receiver)
    }

    fn close(&self, token: Token) {
        lock(&self.inner).waiting.remove(&token.0);
    }

    /// Logs why a client's change of definitions was refused. Its connection is closed with 541.
    pub(super) fn refused(&self) {
        let mut inner = lock(&self.inner);
        if inner.warned.is_some_and(|at| at.elapsed() < WARNING_PERIOD) {
            return;
        }
        inner.warned = Some(Instant::now());
        tracing::warn!(
            "cannot change definitions: every eligible leader has a full disk, or this node is \
             shutting down"
        );
    }

    /// Passes an event for the node itself to the operation that waits for it.
    pub(super) fn settle(&self, event: Event) {
        let (token, response) = match event {
            Event::Committed { token, committed } => (token, Response::Committed(committed)),
            Event::Authorized { token, decision } => (token, Response::Authorized(decision)),
            Event::NotCommitted { token } => (token, Response::NotCommitted),
            Event::Shard(Effect::Reply { token, reply, .. }) => (token, Response::Reply(reply)),
            Event::Done { number, outcome } => {
                let mut inner = lock(&self.inner);
                if let Some(Waiting::Batch(_)) = inner.waiting.get(&number)
                    && let Some(Waiting::Batch(sender)) = inner.waiting.remove(&number)
                {
                    let _ = sender.send(outcome);
                }
                return;
            }
            _ => return,
        };
        let mut inner = lock(&self.inner);
        // The caller may have stopped waiting.
        match inner.waiting.get(&token.0) {
            Some(Waiting::Operation(sender)) => drop(sender.send(response)),
            Some(Waiting::Transaction(_)) => {
                let committed = match response {
                    Response::Committed(committed) => Some(committed),
                    Response::NotCommitted | Response::Reply(_) | Response::Authorized(_) => None,
                };
                if let Some(Waiting::Transaction(sender)) = inner.waiting.remove(&token.0) {
                    drop(sender.send(committed));
                }
            }
            Some(Waiting::Batch(_)) | None => {}
        }
    }
}

impl Broker {
    /// Hashes a new password on a blocking thread. Hashes run one at a time, because each needs
    /// megabytes of memory.
    pub async fn hash_password(&self, password: String) -> Result<Secret, ChangeError> {
        static HASHING: Semaphore = Semaphore::const_new(1);
        let algorithm = self.topology().password_hashing();
        let turn = HASHING.acquire().await;
        let hash = move || {
            let _turn = turn;
            Secret::new(algorithm, random_salt(), &password)
        };
        let hashed = spawn_blocking(hash).await;
        Ok(hashed.map_err(|_| ChangeError::Unavailable)??)
    }

    /// Waits until this node has all definitions, including all revocations. Returns false after a
    /// timeout.
    pub async fn await_fresh_definitions(&self) -> bool {
        let waiting = async {
            while self.lane().is_behind() {
                tokio::time::sleep(FRESH_PERIOD).await;
            }
        };
        tokio::time::timeout(FRESH_WITHIN, waiting).await.is_ok()
    }

    /// Waits until all nodes have the definitions that this node has now. A request that finds its
    /// work already done calls this before it responds (rule 10).
    pub async fn await_propagation(&self) -> Result<(), ChangeError> {
        let version = self.topology().version(RowStore::Replicated);
        if !self.lane().propagated().includes(version) {
            self.commit_all(vec![Transaction::default()]).await?;
        }
        Ok(())
    }

    /// Submits a transaction after the earlier ones. The future returns its outcome, or `None` if
    /// it would write an unreadable row or if the lane has refused it.
    pub fn commit(
        &self,
        store: RowStore,
        transaction: Transaction,
    ) -> impl Future<Output = Option<Committed>> + Send + use<> {
        let (sender, receiver) = oneshot::channel();
        if let Err(error) = decode_check::check(&transaction) {
            tracing::error!(%error, "a change of the definitions was refused");
        } else {
            let token = self.operations.wait(Waiting::Transaction(sender));
            let mut work = Work::default();
            work.transact(store.shard(), transaction, Some(token));
            self.submit(NODE, &mut work);
        }
        async move { receiver.await.ok().flatten() }
    }

    /// Commits the transaction that `plan` builds from the topology, and plans again after a
    /// conflict.
    pub async fn change(
        &self,
        plan: impl Fn(&Topology) -> Result<Transaction, Refusal> + Send + Sync,
    ) -> Result<(), ChangeError> {
        self.commit_plan(&plan).await
    }

    /// Takes a trait object, so that it is not compiled again for each of the many plans.
    async fn commit_plan(
        &self,
        plan: &(dyn Fn(&Topology) -> Result<Transaction, Refusal> + Sync),
    ) -> Result<(), ChangeError> {
        for _ in 0..TRIES_MAX {
            let planned = plan(&self.topology())?;
            decode_check::check(&planned).map_err(|error| Refusal::Invalid(error.to_string()))?;
            if self.commit_all(vec![planned]).await? {
                return Ok(());
            }
        }
        Err(ChangeError::Contended)
    }

    /// [`Self::change`] for a plan that compiles regular expressions, which must not delay AMQP
    /// connections. Only a few such changes run concurrently, because they all check the same
    /// remaining budget of a vhost.
    pub async fn change_patterns(
        &self,
        plan: impl Fn(&Topology) -> Result<Transaction, Refusal> + Send + Sync,
    ) -> Result<(), ChangeError> {
        self.commit_patterns(&plan).await
    }

    async fn commit_patterns(
        &self,
        plan: &(dyn Fn(&Topology) -> Result<Transaction, Refusal> + Sync),
    ) -> Result<(), ChangeError> {
        static CHANGING: Semaphore = Semaphore::const_new(2);
        let permit = tokio::time::timeout(PATTERNS_WAIT, CHANGING.acquire()).await;
        let _permit = permit.map_err(|_| ChangeError::Contended)?;
        self.change(|topology| tokio::task::block_in_place(|| plan(topology)))
            .await
    }

    /// Commits the deletions that `left` returns, until it returns none.
    pub async fn delete(
        &self,
        left: impl Fn(&Topology) -> Vec<Transaction> + Send + Sync,
    ) -> Result<(), ChangeError> {
        let mut tries = 0..TRIES_MAX;
        loop {
            let transactions = left(&self.topology());
            if transactions.is_empty() {
                return self.await_propagation().await;
            }
            if !self.commit_all(transactions).await? && tries.next().is_none() {
                return Err(ChangeError::Contended);
            }
        }
    }

    /// Returns whether all were applied. It stops at the first conflict.
    async fn commit_all(&self, transactions: Vec<Transaction>) -> Result<bool, ChangeError> {
        for transaction in transactions {
            match decided(self.commit(RowStore::Replicated, transaction)).await? {
                Some(Committed::Yes { .. }) => {}
                Some(Committed::Conflict { .. }) => return Ok(false),
                None => return Err(ChangeError::Unavailable),
            }
        }
        Ok(true)
    }

    /// Runs an operation, as a session does for its client. It completes even if the caller is
    /// cancelled.
    pub fn run(
        self: &Arc<Self>,
        operation: Operation,
        actor: Actor,
    ) -> BoxFuture<'_, Result<Result<Answer, Exception>, Undecided>> {
        Box::pin(async move {
            let broker = Arc::clone(self);
            let running = async move { broker.run_here(operation, &actor).await };
            let running = spawn(audit::inherit(running));
            Ok(decided(running)
                .await?
                .unwrap_or_else(|_| Err(unavailable())))
        })
    }

    async fn run_here(&self, operation: Operation, actor: &Actor) -> Result<Answer, Exception> {
        let (token, mut responses) = self.operations.open();
        let mut work = Work::default();
        let mut progress = {
            let topology = self.topology();
            let scene = self.scene(&topology);
            Control::start(operation, actor, &scene, token, &mut work)
        };
        let result = loop {
            self.submit(NODE, &mut work);
            let control = match progress {
                Progress::Waiting(control) => control,
                Progress::Done(result) => break result,
            };
            let Some(response) = responses.recv().await else {
                break Err(unavailable());
            };
            let topology = self.topology();
            progress = control.resume(response, &self.scene(&topology), &mut work);
        };
        self.operations.close(token);
        result
    }

    /// Queries the leaders for the counts of these queues. `None` if a leader does not respond in
    /// time.
    pub async fn count(&self, queues: &[Queue], within: Duration) -> Vec<Option<Reply>> {
        let (mut work, requester) = (Work::default(), SessionId::of_node(self.home().node));
        let mut asked = Vec::with_capacity(queues.len());
        for queue in queues {
            let (token, answer) = self.operations.open();
            work.request(
                queue.row.shard,
                Input::Count {
                    queue: queue.id(),
                    requester,
                    token,
                },
            );
            asked.push((token, answer));
        }
        self.submit(NODE, &mut work);
        let until = tokio::time::Instant::now() + within;
        let mut replies = Vec::with_capacity(asked.len());
        for (token, mut answer) in asked {
            replies.push(match tokio::time::timeout_at(until, answer.recv()).await {
                Ok(Some(Response::Reply(reply))) => Some(reply),
                _ => None,
            });
            self.operations.close(token);
        }
        replies
    }

    /// Whether the queue is empty and has a consumer that can take a message, other than a
    /// federation link. `None` if its leader does not respond in time.
    pub async fn has_demand(&self, queue: &Queue, within: Duration) -> Option<bool> {
        let input = |requester, token| Input::CountDemand {
            queue: queue.id(),
            requester,
            token,
        };
        match self.query_leader(queue.row.shard, input, within).await? {
            Reply::Counts {
                ready, consumers, ..
            } => Some(ready == 0 && consumers > 0),
            _ => Some(false),
        }
    }

    /// `None` if the shard's leader does not respond in time.
    pub(crate) async fn query_leader(
        &self,
        shard: ShardId,
        input: impl FnOnce(SessionId, Token) -> Input,
        within: Duration,
    ) -> Option<Reply> {
        // A local leader answers at once, so a loop of queries would keep connections waiting.
        tokio::task::yield_now().await;
        let (mut work, (token, mut responses)) = (Work::default(), self.operations.open());
        let _closing = Closing(&self.operations, token);
        work.request(shard, input(SessionId::of_node(self.home().node), token));
        self.submit(NODE, &mut work);
        match tokio::time::timeout(within, responses.recv())
            .await
            .ok()??
        {
            Response::Reply(reply) => Some(reply),
            Response::Committed(_) | Response::NotCommitted | Response::Authorized(_) => None,
        }
    }

    /// Sends a request to an MQTT store. `None` if its leader does not respond for 5 s, which is
    /// longer than an election.
    pub(crate) async fn request_from_store(
        &self,
        store: &Queue,
        request: MqttRequest,
    ) -> Option<MqttReply> {
        let input = |session, token| {
            Input::Mqtt(Box::new(MqttInput {
                store: store.id(),
                owner: Owner { session, nonce: 0 },
                token,
                request,
            }))
        };
        let reply = self.query_leader(store.row.shard, input, Duration::from_secs(5));
        match reply.await? {
            Reply::Mqtt(reply) => Some(*reply),
            _ => None,
        }
    }

    /// Sends a request to the leader of a stream. `None` if it does not respond for 30 s.
    pub fn request_from_stream<'a>(
        &'a self,
        stream: &'a Queue,
        request: StreamRequest,
    ) -> BoxFuture<'a, Option<StreamAnswer>> {
        Box::pin(async move {
            let input = |session, token| {
                let requester = Requester {
                    session,
                    token,
                    consumer: 0,
                };
                let queue = stream.id();
                Input::Stream(Box::new(StreamInput {
                    queue,
                    requester,
                    request,
                }))
            };
            match self
                .query_leader(stream.row.shard, input, Duration::from_secs(30))
                .await?
            {
                Reply::Stream(reply) => Some(reply.answer),
                _ => None,
            }
        })
    }

    /// Submits commands to a shard, after those that were submitted before.
    pub(crate) fn propose(&self, shard: ShardId, batch: Batch) -> oneshot::Receiver<Outcome> {
        let (sender, receiver) = oneshot::channel();
        let Token(number) = self.operations.wait(Waiting::Batch(sender));
        let items = vec![Item::Propose {
            shard,
            batch,
            number,
        }];
        self.submit(NODE, &mut Work { items });
        receiver
    }

    fn scene<'a>(&'a self, topology: &'a Topology) -> OperationContext<'a> {
        OperationContext {
            topology,
            random: random(),
            shards: self,
            home: self.home(),
            propagated: self.lane().propagated(),
        }
    }
}

impl QueueShards for Broker {
    fn chooser(&self, turn: u64) -> ShardChooser {
        let (lane, version) = (self.lane(), self.topology().version(RowStore::Replicated));
        if let Some((created, chooser)) = &*lock(&self.operations.chooser)
            && created.elapsed() < CHOOSER_LIFETIME
        {
            return chooser.reuse(turn, version);
        }
        let available = lane.available_shards();
        let chooser = ShardChooser::new(lane.shards(), available, lane.node(), turn, version);
        *lock(&self.operations.chooser) = Some((Instant::now(), chooser.clone()));
        chooser
    }

    fn next_turn(&self, _draw: u64) -> u64 {
        let declared = &self.operations.declared_queues;
        declared.fetch_add(1, Ordering::Relaxed)
    }

    fn node_names(&self, shard: ShardId) -> Vec<String> {
        let Some(directory) = self.cluster.get().map(|it| it.directory()) else {
            return Vec::new();
        };
        let voters = directory
            .replicas
            .get(&shard)
            .into_iter()
            .flat_map(|it| &it.value.voters);
        let nodes = voters.map(|it| it.node()).chain(shard.host());
        nodes
            .filter_map(|it| Some(directory.nodes.get(&it)?.value.name.clone()))
            .collect()
    }

    fn is_available(&self, shard: ShardId) -> bool {
        self.lane().reaches_majority(shard)
    }

    fn nodes(&self) -> usize {
        let cluster = self.cluster.get();
        cluster.map_or(1, |it| it.directory().nodes.len())
    }

    fn is_local_by_default(&self) -> bool {
        self.config().channels.queues_are_client_local
    }
}
