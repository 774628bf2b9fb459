//! The task of one link. It executes the link's effects, and wakes it for its inputs and timers.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep, timeout};
use warren_broker_core::definitions::links::{Component, ShovelDestination, Uri};
use warren_broker_core::endpoint::internal::Confirm;
use warren_broker_core::ids::QueueId;
use warren_broker_core::operations::{Refusal, links};
use warren_broker_core::topology::Topology;
use warren_cluster::task::{JoinHandle, spawn};
use warren_cluster_core::ids::{Instant, Now, Time};
use warren_link_engine::journal::{StateWrite, Stored};
use warren_link_engine::link::{Environment, Link, Moved};
use warren_link_engine::memory::{Account, Destinations};
use warren_link_engine::plan::{Job, Spec};
use warren_link_engine::{Effect, End};
use warren_runtime::broker::Broker;
use warren_runtime::broker::events::now_millis;
use warren_runtime::lock::lock;
use warren_runtime::messages::{self, Mover};

use crate::old_offset::OldOffset;
use crate::socket::Socket;
use crate::status::Status;
use crate::writer::Writer;

const DEMAND_LIMIT: Duration = Duration::from_secs(2);
const DELETE_RETRY: Duration = Duration::from_secs(1);
/// A link that waits for the deletion of its definition delays a restart of itself by this much.
const DELETE_LIMIT: Duration = Duration::from_secs(30);

/// What the supervisor gives to a link's task.
pub(crate) struct Launch {
    pub(crate) broker: Arc<Broker>,
    pub(crate) writer: Writer,
    pub(crate) account: Account,
    pub(crate) destinations: Arc<Mutex<Destinations>>,
    pub(crate) spec: Arc<Spec>,
    pub(crate) status: Arc<Status>,
}

struct Task {
    launch: Launch,
    link: Link,
    /// Indexed by [`End`].
    sockets: [Socket; 2],
    /// The URI of the destination's last connection.
    destination: Uri,
    /// For `dest-keep-routing`, with the sequence number of its last message.
    mover: Option<(Mover, u64)>,
    storing: Option<BoxFuture<'static, Stored>>,
    /// No store of this run has had the chance to delete an [`OldOffset`].
    may_have_old_offset: bool,
    asking: Option<BoxFuture<'static, bool>>,
    deleting: Option<JoinHandle<()>>,
    stop: Option<oneshot::Receiver<()>>,
    /// The time that the timer is set to.
    alarm: Option<Instant>,
}

/// Runs a link until `stop` arrives, or until another node has taken its state over.
pub(crate) async fn run(launch: Launch, job: Job, mut stop: oneshot::Receiver<()>) {
    let (broker, spec) = (&launch.broker, &launch.spec);
    for note in job.notes() {
        tracing::warn!(link = ?spec.title(), vhost = ?spec.vhost, ?note, "link note");
    }
    let has_state = broker.topology().link_state(&spec.key()).is_some();
    let inherited_offset = match OldOffset::of(broker, spec).filter(|_| !has_state) {
        Some(old) => tokio::select! {
            offset = old.read(broker) => offset,
            _ = &mut stop => return,
        },
        None => None,
    };
    let environment = Environment {
        cluster_name: broker.cluster_name(),
        message_bytes_max: broker.config().max_message_size,
        inherited_offset,
    };
    let link = Link::new(
        (Arc::clone(spec), job),
        environment,
        &broker.topology(),
        now(broker),
    );
    let mut task = Task {
        launch,
        link,
        sockets: Default::default(),
        destination: Uri::local(""),
        mover: None,
        storing: None,
        may_have_old_offset: true,
        asking: None,
        deleting: None,
        stop: Some(stop),
        alarm: None,
    };
    let (mut timer, mut effects) = (pin!(sleep(Duration::ZERO)), Vec::new());
    loop {
        task.step(&mut effects);
        if task.link.is_finished() {
            break;
        }
        poll_fn(|cx| task.poll(timer.as_mut(), cx)).await;
        // A link with many timers that are due must still let other tasks run.
        tokio::task::coop::consume_budget().await;
    }
    if let Some(deleting) = task.deleting.take() {
        // Otherwise the supervisor could start the complete shovel again.
        let _ = timeout(DELETE_LIMIT, deleting).await;
    }
}

fn now(broker: &Broker) -> Now {
    Now {
        mono: broker.now(),
        wall: Time(now_millis()),
    }
}

impl Task {
    fn step(&mut self, effects: &mut Vec<Effect>) {
        let broker = &self.launch.broker;
        let topology = broker.topology();
        // A URI with a host may lead to this cluster too, so only the vhost's name decides.
        let vhost = topology.vhost(self.destination.vhost());
        let has_quota = vhost.is_some_and(|it| it.limits().quotas.apply());
        self.launch.account.set_has_quota(has_quota);
        self.link.set_budget(self.launch.account.budget());
        self.link.set_memory_alarm(broker.alarms().memory);
        self.link.step(now(broker), &topology, effects);
        self.launch.account.charge(self.link.charged_bytes());
        let unparsed = self.link.wire(End::Source).map_or(0, |it| it.input.len());
        self.launch.account.set_unparsed(unparsed);
        drop(topology);
        effects.drain(..).for_each(|effect| self.execute(effect));
        if let Err(error) = self.move_messages() {
            self.lose_mover(&error);
        }
        self.launch.status.update(&self.link);
    }

    fn execute(&mut self, effect: Effect) {
        let (broker, spec) = (&self.launch.broker, &self.launch.spec);
        match effect {
            Effect::Connect(end, uri) => {
                self.launch.status.set_uri(end, &uri);
                self.link.set_cluster_name(broker.cluster_name());
                if end == End::Destination {
                    self.destination = uri.clone();
                    let mut all = lock(&self.launch.destinations);
                    self.launch.account.set_destination(&uri, &mut all);
                }
                self.sockets[end as usize] = Socket::connect(broker, uri);
            }
            Effect::Disconnect(end) => {
                self.sockets[end as usize] = Socket::Closed;
                self.mover.take_if(|_| end == End::Destination);
            }
            Effect::Store(store) => self.storing = Some(self.store(store)),
            Effect::AskDemand(queue) => {
                self.asking = Some(has_demand(Arc::clone(broker), queue).boxed());
            }
            Effect::Completed => {
                let messages = self.link.counts().forwarded;
                let (title, vhost) = (spec.title(), &spec.vhost);
                tracing::info!(link = ?title, ?vhost, messages, "shovel finished");
                let deleting = delete_shovel(Arc::clone(broker), Arc::clone(spec));
                self.deleting = Some(spawn(deleting));
            }
            Effect::Warn(note) => {
                tracing::warn!(link = ?spec.title(), vhost = ?spec.vhost, ?note, "link note");
            }
        }
    }

    fn store(&mut self, store: StateWrite) -> BoxFuture<'static, Stored> {
        let (broker, writer) = (Arc::clone(&self.launch.broker), self.launch.writer.clone());
        let old = self.may_have_old_offset.then_some(&self.launch.spec);
        let old = old.and_then(|spec| OldOffset::of(&broker, spec));
        // The first store creates the row, and every later one finds it.
        self.may_have_old_offset &= broker.topology().link_state(&store.key).is_none();
        Box::pin(async move {
            let stored = writer.store(store).await;
            if let (Stored::At(_), Some(old)) = (stored, old) {
                spawn(async move { old.delete(&broker).await });
            }
            stored
        })
    }

    fn move_messages(&mut self) -> Result<(), messages::Error> {
        let shovel = self.launch.spec.job.as_ref().ok().and_then(Job::shovel);
        let Some(ShovelDestination::Queue { name, .. }) = shovel.map(|it| &it.destination) else {
            return Ok(());
        };
        while let Some((sequence, message)) = self.link.next_to_move() {
            let (mover, last) = match &mut self.mover {
                Some(mover) => mover,
                none => {
                    let (broker, uri) = (&self.launch.broker, &self.destination);
                    let login = (uri.vhost(), uri.user.as_deref());
                    none.insert((Mover::open(broker, login, name.clone())?, 0))
                }
            };
            *last = sequence;
            let address = (message.exchange.clone(), message.routing_key.clone());
            let metadata = (&message.properties[..], &message.native[..]);
            mover.publish(sequence as u32, address, metadata, &message.body);
        }
        Ok(())
    }

    fn handle_moved(&mut self) -> Result<(), messages::Error> {
        let Some((mover, last)) = &mut self.mover else {
            return Ok(());
        };
        while let Some((id, confirm)) = mover.take_confirm()? {
            // The id is the lower half of the sequence number.
            let sequence = *last - u64::from((*last as u32).wrapping_sub(id));
            self.link.moved(match confirm {
                Confirm::Stored => Moved::Stored(sequence),
                Confirm::Unroutable => Moved::QueueIsMissing,
                _ => Moved::Refused(sequence),
            });
        }
        self.link.set_mover_blocked(mover.blocked_reason());
        Ok(())
    }

    fn lose_mover(&mut self, error: &messages::Error) {
        self.mover = None;
        self.link.moved(Moved::Failed(error.to_string()));
    }

    /// Ready if the link has an input, or if its deadline has come.
    fn poll(&mut self, timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> Poll<()> {
        let mut has_input = self.link.has_moved();
        let may_read_ahead = self.launch.account.may_read_ahead();
        for end in [End::Source, End::Destination] {
            let polled = self
                .link
                .wire(end)
                .map(|it| self.sockets[end as usize].poll(it, may_read_ahead, cx));
            if let Some(Poll::Ready(result)) = polled {
                has_input = true;
                result.unwrap_or_else(|cause| self.link.lost(end, cause));
            }
        }
        if self
            .mover
            .as_mut()
            .is_some_and(|it| it.0.poll(cx).is_ready())
        {
            has_input = true;
            self.handle_moved()
                .unwrap_or_else(|error| self.lose_mover(&error));
        }
        if let Some(stored) = take_ready(&mut self.storing, cx) {
            has_input = true;
            self.link.stored(stored);
        }
        if let Some(exists) = take_ready(&mut self.asking, cx) {
            has_input = true;
            self.link.demand(exists);
        }
        if take_ready(&mut self.stop, cx).is_some() {
            has_input = true;
            // The link compares its queue with the one that its next run would choose.
            self.link
                .set_cluster_name(self.launch.broker.cluster_name());
            self.link.stop();
        }
        match has_input {
            true => Poll::Ready(()),
            false => self.poll_deadline(timer, cx),
        }
    }

    fn poll_deadline(&mut self, mut timer: Pin<&mut Sleep>, cx: &mut Context<'_>) -> Poll<()> {
        let (broker, Some(deadline)) = (&self.launch.broker, self.link.deadline()) else {
            return Poll::Pending;
        };
        // A timer that is too early costs only a step, which is cheaper than setting it each time.
        if self.alarm.is_none_or(|at| deadline < at) {
            if deadline <= broker.now() {
                return Poll::Ready(());
            }
            self.alarm = Some(deadline);
            timer.as_mut().reset(broker.tokio_instant(deadline));
        }
        timer.poll(cx).map(|()| self.alarm = None)
    }
}

fn take_ready<F: Future + Unpin>(
    future: &mut Option<F>,
    cx: &mut Context<'_>,
) -> Option<F::Output> {
    let Poll::Ready(output) = future.as_mut()?.poll_unpin(cx) else {
        return None;
    };
    *future = None;
    Some(output)
}

async fn has_demand(broker: Arc<Broker>, queue: QueueId) -> bool {
    let queue = broker.topology().queue(queue).cloned();
    match queue {
        Some(queue) => broker.has_demand(&queue, DEMAND_LIMIT).await == Some(true),
        None => false,
    }
}

/// Deletes the parameter of a shovel that is complete, unless it has been replaced.
async fn delete_shovel(broker: Arc<Broker>, spec: Arc<Spec>) {
    let Ok(Job::Shovel(_, version)) = &spec.job else {
        return;
    };
    let name = String::from_utf8_lossy(spec.name.as_bytes());
    let is_current = |topology: &Topology| {
        let vhost = topology.vhost(&spec.vhost);
        let found = vhost.and_then(|it| it.link_parameters().get(Component::Shovel, &name));
        found.is_some_and(|it| it.version == *version)
    };
    let change = |topology: &Topology| match is_current(topology) {
        true => links::clear(topology, (&spec.vhost, Component::Shovel, &name)),
        false => Err(Refusal::NotFound("the shovel has been replaced".to_owned())),
    };
    while broker.change(change).await.is_err() && is_current(&broker.topology()) {
        sleep(DELETE_RETRY).await;
    }
}
