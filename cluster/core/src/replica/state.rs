//! The replicated state of a shard: the machine, the origins and the applied index.
//!
//! Every replica uses [`State::apply_at`], both in normal operation and during recovery.

use bytes::Bytes;

use super::checked::Checked;
use super::head::Head;
use crate::batch::{HEADER_BYTES, Header, Kind, Outcome};
use crate::consensus::{DurableState, Entry, EntryKind, Members};
use crate::dedup::{Origins, Verdict};
use crate::ids::{
    BodyLocation, Incarnation, Index, NodeId, OriginId, ReplicaId, Seq, ShardId, Term, Time,
};
use crate::machine::{ApplyMeta, Context, Machine, Malformed};

/// Handling a command costs about as much as copying this many bytes.
const COMMAND_WORK: u64 = 256;

/// A shard's replicated state.
pub(crate) struct State<M> {
    shard: ShardId,
    machine: M,
    origins: Origins,
    applied: (Index, Term),
    /// The term of the previous leader's last entry.
    previous_term: Term,
    /// The timestamp of the last applied entry.
    time: Time,
    /// A measure of load for placement. It is not replicated.
    pub(super) work: u64,
    pub(super) checked: Checked,
}

/// The result of applying an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Applied {
    /// The empty entry with which a leader begins its term.
    First,
    /// Commands of the leader, which have no number.
    Commands,
    Opened {
        node: NodeId,
        incarnation: Incarnation,
        origin: OriginId,
    },
    /// The outcome of a numbered batch. For a duplicate it is the recorded outcome.
    Outcome {
        node: NodeId,
        origin: OriginId,
        seq: Seq,
        outcome: Outcome,
    },
    /// The batch was skipped, because earlier batches of its origin are missing.
    Gap { node: NodeId, origin: OriginId },
    /// The entry needs no response.
    Nothing,
}

impl<M: Machine> State<M> {
    /// The state of a shard before its first entry.
    pub(crate) fn new(shard: ShardId, machine: M) -> Self {
        Self {
            shard,
            machine,
            origins: Origins::default(),
            applied: (Index(0), Term(0)),
            previous_term: Term(0),
            time: Time(0),
            work: 0,
            checked: Checked::default(),
        }
    }

    /// The same state, if it follows this entry.
    pub(crate) fn after(self, applied: (Index, Term)) -> Self {
        Self { applied, ..self }
    }

    /// Loads a checkpoint's header. The machine loads its own chunks separately.
    pub(crate) fn restore(&mut self, head: Head) {
        self.origins = head.origins;
        self.applied = head.applied;
        self.time = head.time;
    }

    pub(crate) fn head(&self, replica: ReplicaId, hard: DurableState, members: Members) -> Head {
        Head {
            shard: self.shard,
            applied: self.applied,
            time: self.time,
            replica,
            hard,
            members,
            origins: self.origins.clone(),
        }
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn machine(&self) -> &M {
        &self.machine
    }

    pub(crate) fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    pub(crate) fn applied(&self) -> (Index, Term) {
        self.applied
    }

    /// The term of the previous leader's last entry.
    pub(crate) fn previous_term(&self) -> Term {
        self.previous_term
    }

    pub(crate) fn origins(&self) -> &Origins {
        &self.origins
    }

    pub(crate) fn time(&self) -> Time {
        self.time
    }

    /// Applies the next entry, which is stored at `place`.
    ///
    /// # Errors
    /// Fails if this build cannot decode the entry.
    pub(crate) fn apply_at(
        &mut self,
        entry: &Entry,
        place: BodyLocation,
        context: &mut Context<'_, M::Effect>,
    ) -> Result<Applied, Malformed> {
        assert_eq!(
            entry.index.0,
            self.applied.0.0 + 1,
            "entries are applied in order"
        );
        assert!(entry.term >= self.applied.1, "terms never go back");
        if entry.term > self.applied.1 {
            self.previous_term = self.applied.1;
        }
        self.applied = (entry.index, entry.term);
        if entry.kind != EntryKind::Normal {
            return Ok(Applied::Nothing);
        }
        if entry.data.is_empty() {
            return Ok(Applied::First);
        }
        let header = Header::decode(&entry.data).map_err(malformed)?;
        self.time = self.time.max(header.time);
        self.work += entry.data.len() as u64 + u64::from(header.commands) * COMMAND_WORK;
        let meta = ApplyMeta {
            index: entry.index,
            term: entry.term,
            time: self.time,
            commands: header.commands,
            place: place.plus(HEADER_BYTES as u32),
        };
        match header.kind {
            Kind::Leader => {
                let payload = entry.data.slice(HEADER_BYTES..);
                self.machine.apply(&meta, &payload, context)?;
                Ok(Applied::Commands)
            }
            Kind::Open => {
                let node = NodeId(header.origin.0);
                let incarnation = Incarnation(header.seq.0);
                let origin = self.origins.open(node, incarnation, entry.index);
                Ok(Applied::Opened {
                    node,
                    incarnation,
                    origin,
                })
            }
            Kind::Numbered | Kind::Refused | Kind::Partial => {
                self.numbered(&header, &meta, &entry.data, context)
            }
        }
    }

    fn numbered(
        &mut self,
        header: &Header,
        meta: &ApplyMeta,
        entry: &Bytes,
        context: &mut Context<'_, M::Effect>,
    ) -> Result<Applied, Malformed> {
        let Header {
            origin,
            seq,
            acked_below,
            ..
        } = *header;
        let Some(node) = self.origins.node(origin) else {
            return Ok(Applied::Nothing);
        };
        let outcome = match self.origins.check(origin, seq, acked_below) {
            Verdict::New if header.kind == Kind::Refused => {
                self.origins.record(origin, seq, Outcome::Refused);
                Outcome::Refused
            }
            Verdict::New => {
                let payload = entry.slice(HEADER_BYTES..);
                self.machine.apply(meta, &payload, context)?;
                let outcome = match header.kind {
                    Kind::Partial => Outcome::Refused,
                    _ => Outcome::Stored,
                };
                self.origins.record(origin, seq, outcome);
                outcome
            }
            Verdict::Duplicate(outcome) => outcome,
            Verdict::Gap { .. } => return Ok(Applied::Gap { node, origin }),
            Verdict::AcknowledgedDuplicate | Verdict::Closed => return Ok(Applied::Nothing),
        };
        Ok(Applied::Outcome {
            node,
            origin,
            seq,
            outcome,
        })
    }
}

#[allow(clippy::needless_pass_by_value)] // `map_err` hands errors over by value
fn malformed(error: crate::batch::Error) -> Malformed {
    Malformed {
        what: "entry",
        at: 0,
        cause: match error {
            crate::batch::Error::Short(_) => "shorter than its header",
            crate::batch::Error::Version(_) => "unknown version",
            crate::batch::Error::Kind(_) => "unknown kind",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Batch;
    use crate::ids::Now;
    use crate::rows::{Committed, RowKey, Rows, Transaction, Version, Write};
    use crate::testing::NoBodies;

    fn transaction() -> Batch {
        let row = RowKey {
            kind: 1,
            key: "key".into(),
        };
        let transaction = Transaction {
            preconditions: Vec::new(),
            writes: vec![Write::Delete { row }],
        };
        let mut batch = Batch::default();
        batch.push(|out| transaction.encode(out));
        batch
    }

    fn apply(state: &mut State<Rows>, kind: Kind, origin: u64, seq: u64, time: u64) -> Applied {
        let has_commands = matches!(kind, Kind::Numbered | Kind::Leader);
        let batch = if has_commands {
            transaction()
        } else {
            Batch::default()
        };
        let entry = Entry {
            term: Term(1),
            index: Index(state.applied().0.0 + 1),
            kind: EntryKind::Normal,
            data: batch.seal(Header {
                kind,
                commands: 0,
                origin: OriginId(origin),
                seq: Seq(seq),
                acked_below: Seq(1),
                time: Time(time),
            }),
        };
        let mut context = Context {
            now: Now::default(),
            leadership: None,
            bodies: &mut NoBodies,
            effects: &mut Vec::new(),
            proposals: &mut Batch::default(),
            urgent: false,
            busy_shards: 1,
            pacing: crate::machine::Pacing::default(),
            allowance: None,
            checkpoint: None,
        };
        let applied = state.apply_at(&entry, BodyLocation::default(), &mut context);
        applied.expect("a valid entry")
    }

    fn outcome(origin: OriginId, seq: u64, outcome: Outcome) -> Applied {
        Applied::Outcome {
            node: NodeId(9),
            origin,
            seq: Seq(seq),
            outcome,
        }
    }

    #[test]
    fn numbered_batch_takes_effect_only_once() {
        let mut state = State::new(ShardId(0), Rows::default());
        let node = NodeId(9);
        let Applied::Opened { origin, .. } = apply(&mut state, Kind::Open, node.0, 0, 5) else {
            panic!("opens");
        };
        assert_eq!(origin, OriginId(1));
        for _ in 0..2 {
            let stored = apply(&mut state, Kind::Numbered, origin.0, 1, 6);
            assert_eq!(stored, outcome(origin, 1, Outcome::Stored));
        }
        assert_eq!(state.machine().version(), Version(1));
        let first = Version(1);
        let committed = state.machine_mut().take_committed();
        assert_eq!(committed, Some(Committed::Yes { first }));
        let gap = apply(&mut state, Kind::Numbered, origin.0, 3, 6);
        assert_eq!(gap, Applied::Gap { node, origin });
        let refused = apply(&mut state, Kind::Refused, origin.0, 2, 6);
        assert_eq!(refused, outcome(origin, 2, Outcome::Refused));
        let again = apply(&mut state, Kind::Numbered, origin.0, 2, 6);
        assert_eq!(again, outcome(origin, 2, Outcome::Refused));
        assert_eq!(state.machine().version(), Version(1));

        apply(&mut state, Kind::Open, node.0, 0, 7);
        let late = apply(&mut state, Kind::Numbered, origin.0, 3, 7);
        assert_eq!(late, Applied::Nothing);
        assert_eq!(state.machine().version(), Version(1));
    }

    #[test]
    fn entry_time_never_decreases() {
        let mut state = State::new(ShardId(0), Rows::default());
        apply(&mut state, Kind::Leader, 0, 0, 50);
        apply(&mut state, Kind::Leader, 0, 0, 40);
        assert_eq!(state.time(), Time(50));
    }
}
