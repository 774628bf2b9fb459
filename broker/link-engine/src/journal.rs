//! Keeps a link's [`LinkState`] and decides when to store it.
//!
//! Invariants:
//! - A state is stored only over the version that this link has read or written. Of two nodes that
//!   run one link, one therefore gets a conflict and stops.
//! - Acknowledgements run at most `lead` messages ahead of the stored state. That bounds the
//!   duplicates of a stream after a crash, and makes the count of a migration exact.

use std::collections::VecDeque;

use warren_broker_model::definitions::links::Component;
use warren_broker_model::definitions::{LinkKey, LinkState, VhostKey};
use warren_broker_model::topology::Topology;
use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, Time};
use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Version, Write};

use crate::context::{Context, Effect};
use crate::names;
use crate::plan::{Job, Kind, Spec};

/// The messages of a stream that a shovel may acknowledge beyond its stored position.
pub const STREAM_LEAD: u64 = 10_000;
/// `warren migrate` reserves these names for its shovels.
const MIGRATION_PREFIXES: [&[u8]; 2] = [b"migrate:", b"migrate-back:"];
const POSITION_PERIOD_MILLIS: u64 = 200;
const COUNT_PERIOD_MILLIS: u64 = 5000;
const RETRY_MILLIS: u64 = 1000;
/// A link that has waited this long for a store is reported as blocked.
const STALL_MILLIS: u64 = 5000;

/// A request to replace or delete the state of a link.
#[derive(Clone, Debug)]
pub struct StateWrite {
    pub key: LinkKey,
    /// `None` deletes the row.
    pub state: Option<LinkState>,
    /// The version of the row. `None` if it must be absent.
    expected: Option<Version>,
    /// The definition that a new row belongs to.
    definition: Option<RowKey>,
}

/// The response to a [`StateWrite`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stored {
    At(Version),
    /// Another node, a restore or the deletion of the link has changed the row.
    Conflict,
    /// The definitions cannot be changed at the moment.
    Unavailable,
}

impl StateWrite {
    /// Deletes a state whose link no longer exists.
    #[must_use]
    pub fn deletion(key: LinkKey, version: Version) -> Self {
        Self {
            key,
            state: None,
            expected: Some(version),
            definition: None,
        }
    }

    /// Whether the topology shows that the store would get a conflict.
    #[must_use]
    pub fn is_outdated(&self, topology: &Topology) -> bool {
        topology.link_state(&self.key).map(|it| it.0) != self.expected
    }

    /// Whether a conflict on this row concerns the store.
    #[must_use]
    pub fn depends_on(&self, row: &RowKey) -> bool {
        self.key.encode() == *row || self.definition.as_ref() == Some(row)
    }

    /// Adds exactly one write, so that the caller can compute the row's new version.
    pub fn add_to(&self, transaction: &mut Transaction) {
        let row = self.key.encode();
        transaction.preconditions.push(match self.expected {
            Some(version) => Precondition::Unchanged(row.clone(), version),
            None => Precondition::Absent(row.clone()),
        });
        let definition = self.definition.clone().map(Precondition::Present);
        transaction.preconditions.extend(definition);
        transaction.writes.push(match &self.state {
            Some(state) => Write::Put {
                row,
                value: state.encode(),
            },
            None => Write::Delete { row },
        });
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    Storing,
    /// The link has no row, and its state restricts nothing.
    Detached,
    /// Another writer has taken the row over.
    Superseded,
}

pub(crate) struct Journal {
    pub(crate) state: LinkState,
    /// The state was created by this run of the link.
    pub(crate) is_new: bool,
    key: LinkKey,
    definition: Option<RowKey>,
    is_migration: bool,
    mode: Mode,
    saved: Option<LinkState>,
    version: Option<Version>,
    /// The state of the store in flight.
    writing: Option<LinkState>,
    /// When the last store began.
    written_at: Instant,
    /// When the first of the stores began that have not succeeded.
    failing_since: Option<Instant>,
    /// Delivery tags that wait for a store, each with the count that includes it.
    held: VecDeque<(u64, u64)>,
}

impl Journal {
    pub(crate) fn new(
        (spec, job): (&Spec, &Job),
        topology: &Topology,
        cluster: &str,
        now: Time,
    ) -> Self {
        let (key, source) = (spec.key(), names::source_identity(spec, job));
        let row = topology.link_state(&key);
        let is_own = |it: &&LinkState| it.source == source;
        let saved = row.map(|it| it.1).filter(is_own).cloned();
        let state = saved.clone().unwrap_or_else(|| {
            let queue = names::own_queue((spec, job), topology, cluster);
            let mut others = topology.link_states_of(&spec.vhost).map(|it| it.1);
            LinkState {
                source,
                since: now.0,
                is_static: spec.is_static(),
                is_restored: queue.is_some()
                    && others.any(|it| it.is_restored && it.queue == queue),
                queue,
                ..LinkState::default()
            }
        });
        let (vhost, name) = (&*spec.vhost, spec.name.as_bytes());
        let is_shovel = spec.kind == Kind::Shovel;
        let definition = (!spec.is_static()).then(|| match is_shovel {
            true => Component::Shovel
                .key(vhost, &String::from_utf8_lossy(name))
                .encode(),
            false => VhostKey { name: vhost }.encode(),
        });
        Self {
            state,
            is_new: saved.is_none(),
            version: row.map(|it| it.0),
            key,
            definition,
            is_migration: is_shovel && MIGRATION_PREFIXES.iter().any(|it| name.starts_with(it)),
            mode: match spec.kind {
                Kind::Queue => Mode::Detached,
                Kind::Shovel | Kind::Exchange => Mode::Storing,
            },
            saved,
            writing: None,
            written_at: Instant::default(),
            failing_since: None,
            held: VecDeque::new(),
        }
    }

    pub(crate) fn is_migration(&self) -> bool {
        self.is_migration
    }

    /// Whether the next run of the link would use the same queue and the same start time.
    pub(crate) fn has_saved_identity(&self) -> bool {
        let saved = self.saved.as_ref();
        self.mode == Mode::Detached || saved.is_some_and(|it| it.queue == self.state.queue)
    }

    /// Whether the link may not acknowledge everything that it has counted.
    pub(crate) fn is_behind(&self) -> bool {
        self.state.forwarded > self.acknowledgeable()
    }

    /// Whether the link may expect no further store to succeed or to be necessary.
    pub(crate) fn is_settled(&self) -> bool {
        let is_clean = self.saved.as_ref() == Some(&self.state);
        self.writing.is_none() && (is_clean || self.mode != Mode::Storing)
    }

    pub(crate) fn is_stalled(&self, cx: &mut Context<'_>) -> bool {
        let since = self.failing_since;
        since.is_some_and(|at| cx.is_due(at.plus_millis(STALL_MILLIS)))
    }

    fn lead(&self) -> u64 {
        match (self.mode, self.is_migration, self.state.position) {
            _ if broken!("link_acks_before_store") => u64::MAX,
            (Mode::Detached, ..) | (_, false, None) => u64::MAX,
            (_, false, Some(_)) => STREAM_LEAD,
            (_, true, _) => 0,
        }
    }

    fn saved_count(&self) -> u64 {
        self.saved.as_ref().map_or(0, |it| it.forwarded)
    }

    fn acknowledgeable(&self) -> u64 {
        self.saved_count().saturating_add(self.lead())
    }

    /// Notes that the deliveries up to `tag` are finished and counted.
    pub(crate) fn hold(&mut self, tag: u64) {
        self.held.push_back((tag, self.state.forwarded));
    }

    /// The tag up to which the caller must acknowledge all deliveries.
    pub(crate) fn take_acknowledgement(&mut self) -> Option<u64> {
        let (limit, mut last) = (self.acknowledgeable(), None);
        while let Some((tag, _)) = self.held.pop_front_if(|it| it.1 <= limit) {
            last = Some(tag);
        }
        last
    }

    pub(crate) fn source_lost(&mut self) {
        self.held.clear();
    }

    /// Requests a store if one is due. With `is_final`, every change is due.
    pub(crate) fn tend(&mut self, is_final: bool, cx: &mut Context<'_>) {
        if self.mode != Mode::Storing || self.writing.is_some() {
            return;
        }
        let Some(millis) = self.delay_millis(is_final) else {
            return;
        };
        if cx.is_due(self.written_at.plus_millis(millis)) {
            self.writing = Some(self.state.clone());
            self.written_at = cx.now.mono;
            self.failing_since.get_or_insert(cx.now.mono);
            cx.effects.push(Effect::Store(StateWrite {
                key: self.key.clone(),
                state: self.writing.clone(),
                expected: self.version,
                definition: self.definition.clone().filter(|_| self.version.is_none()),
            }));
        }
    }

    /// The time between the last store and the next. `None` if nothing has changed.
    fn delay_millis(&self, is_final: bool) -> Option<u64> {
        let (state, saved) = (&self.state, self.saved.as_ref());
        if saved == Some(state) {
            return None;
        }
        if self.failing_since.is_some() {
            return Some(RETRY_MILLIS);
        }
        let Some(saved) = saved.filter(|_| !is_final) else {
            return Some(0);
        };
        let is_anchored = |it: &LinkState| it.position.map(|it| it.checksum.is_some());
        let flags = |it: &LinkState| (is_anchored(it), it.is_restored, it.has_read_stream);
        let is_urgent = state.forwarded - saved.forwarded > self.lead() / 2
            || flags(state) != flags(saved)
            || (&state.queue, &state.source_cluster) != (&saved.queue, &saved.source_cluster)
            || (state.stream, state.destination_losses) != (saved.stream, saved.destination_losses);
        Some(match (is_urgent, state.position == saved.position) {
            (true, _) => 0,
            (false, false) => POSITION_PERIOD_MILLIS,
            (false, true) => COUNT_PERIOD_MILLIS,
        })
    }

    /// Takes the response to a store. Returns false if the link must stop.
    pub(crate) fn stored(&mut self, stored: Stored, topology: &Topology) -> bool {
        let written = self.writing.take();
        match stored {
            Stored::At(version) => (self.saved, self.version) = (written, Some(version)),
            Stored::Unavailable => return true,
            // The count of a deleted link no longer matters, so it need not cause duplicates.
            Stored::Conflict if topology.link_state(&self.key).is_none() => {
                self.mode = Mode::Detached;
            }
            Stored::Conflict => self.mode = Mode::Superseded,
        }
        self.failing_since = None;
        stored != Stored::Conflict
    }

    /// Deletes the row of a deleted link.
    pub(crate) fn delete(&mut self, cx: &mut Context<'_>) {
        self.mode = Mode::Detached;
        if let Some((version, _)) = cx.topology.link_state(&self.key)
            && self.writing.is_none()
        {
            self.writing = Some(LinkState::default());
            let store = StateWrite::deletion(self.key.clone(), version);
            cx.effects.push(Effect::Store(store));
        }
    }
}
