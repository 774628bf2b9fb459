//! Ensures that a leader makes only one admission decision per batch.
//!
//! A node resends a batch if its outcome is late. Asking the machine again would be wrong, because
//! a refusal may have had side effects, and an accepted batch may itself have used the remaining
//! capacity.

use std::collections::VecDeque;

use bytes::Bytes;

use super::clients::HeldBatches;
use super::{Replica, refusal};
use crate::batch::{Batch, HEADER_BYTES, Header, Kind};
use crate::dedup::Origins;
use crate::ids::{Index, NodeId, OriginId, Seq, Term, Time};
use crate::machine::{Admission, Machine};

#[derive(Debug, Default)]
pub(super) struct AdmissionState {
    term: Option<Term>,
    /// For each origin, the number after the last batch that was appended in this term. That batch
    /// may not be applied yet.
    next: Vec<(OriginId, Seq)>,
    /// Entries that wait for the machine's decision, without duplicates. The origins' windows limit
    /// their size. After a leader change, their nodes resend them.
    deferred: VecDeque<(Header, Bytes)>,
    pub(super) held: HeldBatches,
}

impl AdmissionState {
    /// Whether the batch is the next one of its origin. Any other batch is a duplicate or follows a
    /// gap, which [`Origins`] handles without the machine.
    pub(super) fn is_next(&self, header: &Header, origins: &Origins) -> bool {
        let applied = origins.next(header.origin).unwrap_or(header.seq);
        header.seq == self.next_of(header.origin).max(applied)
    }

    /// Whether this leader has appended the batch and has yet to apply it.
    fn is_pending(&self, header: &Header, origins: &Origins) -> bool {
        let applied = origins.next(header.origin);
        applied.is_some_and(|it| (it..self.next_of(header.origin)).contains(&header.seq))
    }

    pub(super) fn next_of(&self, origin: OriginId) -> Seq {
        let known = self.next.iter().find(|it| it.0 == origin);
        known.map_or(Seq(0), |it| it.1)
    }

    /// Records that the batch or its refusal was appended.
    pub(super) fn proposed(&mut self, header: &Header, origins: &Origins) {
        let next = Seq(header.seq.0 + 1);
        let mut known = self.next.iter_mut();
        match known.find(|(origin, _)| *origin == header.origin) {
            Some((_, known)) => *known = next.max(*known),
            None => {
                self.next
                    .retain(|(origin, _)| origins.node(*origin).is_some());
                self.next.push((header.origin, next));
            }
        }
    }

    /// Resets the state if the term has changed, because the entries of an earlier term may have
    /// been replaced.
    pub(super) fn lead(&mut self, term: Option<Term>) {
        if self.term != term {
            self.term = term;
            self.next.clear();
            self.deferred.clear();
            self.held = HeldBatches::default();
        }
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Whether this is the node's next batch, so that a refusal would be its outcome.
    pub(crate) fn is_next_batch(&self, from: NodeId, entry: &[u8]) -> bool {
        let origins = self.state.origins();
        Header::decode(entry).is_ok_and(|header| {
            header.kind == Kind::Numbered
                && origins.node(header.origin) == Some(from)
                && self.admission.is_next(&header, origins)
        })
    }

    /// The entry, or its refusal if it exceeds the [`super::Budget`].
    pub(super) fn within_budget(&mut self, entry: Bytes, time: Time) -> Bytes {
        if let Some(budget) = &mut self.budget
            && let Ok(header) = Header::decode(&entry)
            && header.kind == Kind::Numbered
        {
            let limit = match M::frees_space(&entry[HEADER_BYTES..]) {
                true => budget.dead_letters,
                false => budget.publishes,
            };
            if budget.spent + entry.len() as u64 > limit {
                return refusal(header, time);
            }
            budget.spent += entry.len() as u64;
        }
        entry
    }

    /// Proposes an origin's entry, or the entry that replaces it if the machine does not accept it.
    pub(super) fn propose_batch(&mut self, entry: Bytes, time: Time) -> bool {
        let has_proposed = self.propose_prerequisites(time);
        self.propose_or_defer(entry, time) || has_proposed
    }

    fn propose_or_defer(&mut self, entry: Bytes, time: Time) -> bool {
        // An entry that found no disk space is a refusal already.
        let numbered = Header::decode(&entry)
            .ok()
            .filter(|header| matches!(header.kind, Kind::Numbered | Kind::Refused));
        let Some(header) = numbered else {
            return self.propose(entry);
        };
        self.admission.lead(self.consensus.leader_term());
        !self.hold_batch(header, &entry) && self.judge_in_order(header, entry, time)
    }

    /// Judges an entry, or queues it behind the deferred ones. Returns whether it was proposed.
    pub(super) fn judge_in_order(&mut self, header: Header, entry: Bytes, time: Time) -> bool {
        if self.admission.deferred.is_empty() {
            return self.judge(header, entry, time).unwrap_or(false);
        }
        let mut earlier = self.admission.deferred.iter().rev();
        let last = earlier.find(|(it, _)| it.origin == header.origin);
        if last.is_none_or(|(last, _)| last.seq < header.seq) {
            self.admission.deferred.push_back((header, entry));
        }
        false
    }

    /// Asks the machine again about deferred entries. Returns whether any was proposed.
    pub(super) fn propose_deferred(&mut self, time: Time) -> bool {
        if self.admission.deferred.is_empty() {
            return false;
        }
        self.admission.lead(self.consensus.leader_term());
        let mut any = false;
        while self.consensus.takes_proposals()
            && let Some((header, entry)) = self.admission.deferred.pop_front()
            && let Some(is_proposed) = self.judge(header, entry, time)
        {
            any |= is_proposed;
        }
        any
    }

    /// Asks the machine whether to admit an entry. Returns whether an entry was proposed, or `None`
    /// if the machine deferred it.
    fn judge(&mut self, header: Header, entry: Bytes, time: Time) -> Option<bool> {
        // A duplicate can be recognised only after the first entry of the term is applied, because
        // earlier batches are unknown until then.
        if self.serving_term.is_some() && !self.admission.is_next(&header, self.state.origins()) {
            // A batch that is already appended is not appended again, because that would make a
            // slow shard even slower.
            let is_pending = self.admission.is_pending(&header, self.state.origins());
            return Some(!is_pending && self.propose(entry));
        }
        let admission = match header.kind {
            // The decision waits until the previous leader's entries are applied, because the
            // machine must count them against its limits.
            _ if self.serving_term != self.consensus.leader_term() => Admission::Defer,
            Kind::Refused => Admission::Accept,
            _ => self.admit(header.commands, &entry[HEADER_BYTES..]),
        };
        let is_proposed = match admission {
            Admission::Accept => self.propose(entry),
            Admission::Refuse => self.propose(refusal(header, time)),
            Admission::Replace(other, outcome) => {
                let kind = if outcome.is_stored() {
                    Kind::Numbered
                } else {
                    Kind::Partial
                };
                self.propose(other.seal(Header { kind, ..header }))
            }
            Admission::Discard => self.propose(Batch::default().seal(header)),
            Admission::Defer => {
                self.admission.deferred.push_front((header, entry));
                return None;
            }
        };
        if is_proposed {
            self.admission.proposed(&header, self.state.origins());
            self.plan_offer(header.origin);
        }
        Some(is_proposed)
    }

    pub(super) fn admit(&mut self, commands: u32, payload: &[u8]) -> Admission {
        let last = self.consensus.last().0.max(self.consensus.hard().commit);
        let applied = self.applied().0;
        let machine = self.state.machine_mut();
        let admission = machine.admit(commands, payload, Index(last.0 + 1), applied);
        // The machine may have work to do for a batch that it did not accept.
        self.needs_flush |= admission != Admission::Accept;
        admission
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{Kind, Outcome};
    use crate::ids::{Incarnation, Index, NodeId, Time};

    #[test]
    fn only_the_next_batch_of_an_origin_gets_an_admission_decision() {
        let mut origins = Origins::default();
        let origin = origins.open(NodeId(1), Incarnation(1), Index(4));
        let mut admission = AdmissionState::default();
        let batch = |seq| Header {
            kind: Kind::Numbered,
            commands: 1,
            origin,
            seq: Seq(seq),
            acked_below: Seq(1),
            time: Time(0),
        };
        let mut judge = |seq: u64, origins: &Origins| {
            let is_next = admission.is_next(&batch(seq), origins);
            if is_next {
                admission.proposed(&batch(seq), origins);
            }
            is_next
        };
        let decided = [1, 2, 1, 4, 3, 4, 2].map(|seq| judge(seq, &origins));
        assert_eq!(decided, [true, true, false, false, true, true, false]);
        for seq in 1..=6 {
            origins.record(origin, Seq(seq), Outcome::Stored);
        }
        // The previous leader appended batches 5 and 6.
        assert!(!judge(6, &origins));
        assert!(judge(7, &origins));
        admission.lead(Some(Term(2)));
        assert!(
            admission.is_next(&batch(7), &origins),
            "the earlier term's entry may be lost"
        );
    }

    #[test]
    fn a_batch_is_pending_from_its_proposal_until_it_is_applied() {
        let (mut origins, mut admission) = (Origins::default(), AdmissionState::default());
        let origin = origins.open(NodeId(1), Incarnation(1), Index(4));
        let batches = [1, 2, 3].map(|seq| Header {
            kind: Kind::Numbered,
            commands: 1,
            origin,
            seq: Seq(seq),
            acked_below: Seq(1),
            time: Time(0),
        });
        admission.proposed(&batches[0], &origins);
        admission.proposed(&batches[1], &origins);
        origins.record(origin, Seq(1), Outcome::Stored);
        assert_eq!(
            batches.map(|it| admission.is_pending(&it, &origins)),
            [false, true, false]
        );
        assert_eq!(
            [0, 1, 2].map(|seq| origins.outcome(origin, Seq(seq))),
            [None, Some(Outcome::Stored), None]
        );
        admission.lead(Some(Term(2)));
        assert!(!admission.is_pending(&batches[1], &origins));
    }

    #[test]
    fn a_new_leader_defers_batches_until_it_has_applied_earlier_entries() {
        let mut replica = crate::testing::replica();
        let header = Header {
            kind: Kind::Numbered,
            commands: 0,
            origin: OriginId(4),
            seq: Seq(1),
            acked_below: Seq(1),
            time: Time(0),
        };
        replica.serving_term = None;
        assert!(!replica.propose_batch(Batch::default().seal(header), Time(0)));
        replica.serving_term = replica.consensus.leader_term();
        assert!(replica.propose_deferred(Time(0)));
    }

    #[test]
    fn batch_refused_for_disk_space_uses_up_its_number() {
        let mut replica = crate::testing::replica();
        let header = Header {
            kind: Kind::Refused,
            commands: 0,
            origin: OriginId(4),
            seq: Seq(1),
            acked_below: Seq(1),
            time: Time(0),
        };
        let entry = Batch::default().seal(header);
        replica.serving_term = replica.consensus.leader_term();
        assert!(replica.propose_batch(entry, Time(0)));
        assert!(!replica.admission.is_next(&header, replica.state.origins()));
    }
}
