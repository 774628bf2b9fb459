//! One link as a state machine. The driver passes in bytes, responses and the time, calls
//! [`Link::step`], and executes the effects.
//!
//! - `ends` connects the source and the destination, which fail and reconnect independently.
//! - `transfer` moves messages, `consumer` decides when the link consumes, and `memory` how much.
//! - `stop` drains the link, and `cleanup` deletes what a deleted link leaves behind.
//! - `status` reports all that.
//!
//! Invariants (decision 0082 has the whole list):
//! - A delivery is acknowledged only after the destination has confirmed it.
//! - The source stays connected while the destination fails, so that its messages are not requeued.
//! - The link starts a consumer only while its destination is ready and its window is empty.

mod cleanup;
mod consumer;
mod ends;
mod memory;
mod protocols;
mod status;
mod stop;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use warren_broker_model::topology::Topology;
use warren_cluster_core::ids::{Instant, Now};

use self::cleanup::Cleanup;
use self::consumer::Demand;
use self::ends::Attempts;
pub use self::memory::Budget;
use self::protocols::{Connection, Destination, Source};
pub use self::status::{Counts, State};
pub use self::transfer::Moved;
use crate::amqp::Wire;
use crate::context::{Context, Effect, End, Facts};
use crate::forward::Route;
use crate::journal::{Journal, Stored};
use crate::plan::{Job, Spec};
use crate::position::{self, Cursor};
pub use crate::window::CONFIRMS_PER_PUBLISH;
use crate::window::Window;

/// The passes of one step. A link that still has work then gets the next step immediately.
const PASSES_MAX: usize = 8;

/// What a new link needs to know about its node.
pub struct Environment {
    pub cluster_name: String,
    pub message_bytes_max: u64,
    /// The offset that version 0.3.0 has stored for the shovel. A stored state takes precedence.
    pub inherited_offset: Option<u64>,
}

/// Each time is the end of that phase.
enum Phase {
    Running,
    /// The consumer is cancelled, and the window is being forwarded.
    Draining(Instant),
    Saving(Instant),
    Closing,
    /// The link has ended by itself, and stays so until it is stopped.
    Halted,
    Cleaning(Box<Cleanup>),
    Finished,
}

pub struct Link {
    facts: Facts,
    phase: Phase,
    source: Option<Source>,
    destination: Option<Destination>,
    /// Indexed by [`End`].
    attempts: [Attempts; 2],
    window: Window,
    budget: Budget,
    has_memory_alarm: bool,
    /// Since when the link has held no message and has lacked the memory for the next one.
    awaits_memory_since: Option<Instant>,
    journal: Journal,
    /// `None` unless the link keeps its position in a source stream.
    cursor: Option<Cursor>,
    demand: Demand,
    /// The number of messages after which a shovel is complete.
    limit: Option<u64>,
    complete_at: Option<Instant>,
    /// The link has run for its `src-delete-after-duration`.
    has_expired: bool,
    /// No end has failed and no consumer has been active, so `next` still skips nothing.
    is_punctual: bool,
    /// The source has been ready or has failed.
    has_tried_source: bool,
    /// The shovel's source is an auto-delete queue of this cluster.
    reads_auto_delete_queue: bool,
    /// Deliveries are no longer added to the window. The close returns them.
    discards: bool,
    /// The current absence of the destination queue has been counted.
    has_counted_loss: bool,
    may_publish: bool,
    /// The confirmed deliveries that a stopping link acknowledges one by one.
    last_tags: Vec<u64>,
    must_stop: bool,
    /// Why the link has ended by itself.
    halt: Option<String>,
    /// When the halted link finishes, so that its driver starts it again.
    restart_at: Option<Instant>,
    stored: Option<Stored>,
    moved: VecDeque<Moved>,
    mover_blocked: Option<String>,
    /// The topology's serial when the need for strict order was last checked.
    order_serial: Option<u64>,
    /// The last time at which a confirm arrived or none was missing.
    progress_at: Instant,
    counts: Counts,
    state: State,
    error: String,
    has_run: bool,
    notes: BTreeMap<&'static str, String>,
    note: String,
    deadline: Option<Instant>,
}

impl Link {
    /// `job` is that of `spec`. The link reads its stored state from `topology`.
    #[must_use]
    pub fn new(
        (spec, job): (Arc<Spec>, Job),
        environment: Environment,
        topology: &Topology,
        now: Now,
    ) -> Self {
        let cluster = environment.cluster_name;
        let mut journal = Journal::new((&spec, &job), topology, &cluster, now.wall);
        if topology.link_state(&spec.key()).is_none() {
            journal.state.position = environment.inherited_offset.map(position::before);
        }
        let (shovel, state) = (job.shovel(), &journal.state);
        let has_one_queue = match shovel {
            Some(shovel) => shovel.destination.queue().is_some(),
            None => matches!(job, Job::Queue(..)),
        };
        let seconds = shovel.and_then(|it| it.delete_after_seconds);
        Self {
            phase: Phase::Running,
            source: None,
            destination: None,
            attempts: Default::default(),
            window: Window::new(!has_one_queue),
            budget: Budget::UNLIMITED,
            has_memory_alarm: false,
            awaits_memory_since: None,
            cursor: None,
            demand: Demand::default(),
            limit: None,
            complete_at: seconds.map(|it| now.mono.plus_millis(u64::from(it) * 1000)),
            has_expired: false,
            is_punctual: journal.is_new,
            has_tried_source: false,
            reads_auto_delete_queue: false,
            discards: false,
            has_counted_loss: false,
            may_publish: false,
            last_tags: Vec::new(),
            must_stop: false,
            halt: None,
            restart_at: None,
            stored: None,
            moved: VecDeque::new(),
            mover_blocked: None,
            order_serial: None,
            progress_at: now.mono,
            counts: Counts::default(),
            state: State::Starting,
            error: String::new(),
            has_run: false,
            notes: BTreeMap::new(),
            note: job.notes().join("; "),
            deadline: Some(now.mono),
            facts: Facts {
                reads_stream: shovel.is_some_and(|it| it.reads_stream())
                    || (state.position.is_some() || state.stream.is_some()),
                route: Route {
                    cluster,
                    ..Route::default()
                },
                message_bytes_max: environment.message_bytes_max,
                lacks_federation_type: false,
                spec,
                job,
            },
            journal,
        }
    }

    /// Does all work that is possible now. Call it after any input, and at [`Self::deadline`].
    pub fn step(&mut self, now: Now, topology: &Topology, effects: &mut Vec<Effect>) {
        let mut cx = Context {
            now,
            topology,
            effects,
            deadline: None,
            notes: Vec::new(),
        };
        for _ in 0..PASSES_MAX {
            cx.deadline = None;
            self.pass(&mut cx);
            if cx.deadline != Some(now.mono) {
                break;
            }
        }
        self.update_status(&mut cx);
        self.deadline = cx.deadline;
    }

    fn pass(&mut self, cx: &mut Context<'_>) {
        if let Some(stored) = self.stored.take() {
            self.must_stop |= !self.journal.stored(stored, cx.topology);
        }
        self.tend_destination(cx);
        self.release();
        self.tend_source(cx);
        self.publish(cx);
        self.advance(cx);
        self.journal.tend(!self.is_forwarding(), cx);
        for end in [End::Source, End::Destination] {
            if let Some(connection) = self.connection(end) {
                connection.keep_alive(cx);
            }
        }
    }

    fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    fn is_forwarding(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Draining(_))
    }

    fn connection(&mut self, end: End) -> Option<Connection<'_>> {
        match (end, &mut self.phase) {
            (End::Source, Phase::Cleaning(cleanup)) => cleanup.connection().map(Connection::V091),
            (End::Source, _) => Some(self.source.as_mut()?.connection()),
            (End::Destination, _) => Some(self.destination.as_mut()?.connection()),
        }
    }

    /// When the link needs its next step even without an input.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// The bytes of a connection, between its `Connect` and `Disconnect` effects.
    pub fn wire(&mut self, end: End) -> Option<&mut Wire> {
        self.connection(end).map(Connection::wire)
    }

    /// The byte stream has failed or could not be opened.
    pub fn lost(&mut self, end: End, cause: String) {
        if let Some(connection) = self.connection(end) {
            connection.lose(cause);
        }
    }

    /// The response to [`Effect::Store`].
    pub fn stored(&mut self, stored: Stored) {
        self.stored = Some(stored);
    }

    /// Federation writes the cluster's name into headers, and detects loops by it.
    pub fn set_cluster_name(&mut self, name: String) {
        self.facts.route.cluster = name;
    }

    /// Makes the link drain and close. If its definition is gone, it also deletes its remote queue
    /// and its state.
    pub fn stop(&mut self) {
        self.must_stop = true;
    }

    /// Whether the driver may drop the link. After a conflict or for a restart, that happens
    /// without [`Self::stop`].
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished)
    }
}
