//! Ensures that a leader makes only one admission decision per batch.
//!
//! A node resends a batch if its outcome is late. Asking the machine again would be wrong, because
//! a refusal may have had side effects, and an accepted batch may itself have used the remaining
//! capacity.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Replica, refusal};
use crate::batch::{Batch, HEADER_BYTES, Header, Kind};
use crate::dedup::Origins;
use crate::ids::{Index, OriginId, Seq, Term, Time};
use crate::machine::{Admission, Machine};

#[derive(Debug, Default)]
pub(super) struct AdmissionState {
    term: Option<Term>,
    /// For each batch sequence the number after the last one that was judged in this term, where
    /// that is in the log and may not be applied.
    next: Vec<(OriginId, Seq)>,
    /// Entries that wait for the machine's decision, each once. The windows of the batch sequences
    /// limit them. Their nodes send them again to the next leader.
    deferred: VecDeque<(Header, Bytes)>,
}

impl AdmissionState {
    /// Whether the batch is the next one of its sequence. All others have no effect, or the one
    /// that they have had: they are for [`Origins`] alone.
    pub(super) fn is_next(&self, header: &Header, origins: &Origins) -> bool {
        let applied = origins.next(header.origin).unwrap_or(header.seq);
        header.seq == self.next_of(header.origin).max(applied)
    }

    /// Whether this leader has appended the batch and has yet to apply it.
    fn is_pending(&self, header: &Header, origins: &Origins) -> bool {
        let applied = origins.next(header.origin);
        applied.is_some_and(|it| (it..self.next_of(header.origin)).contains(&header.seq))
    }

    fn next_of(&self, origin: OriginId) -> Seq {
        let known = self.next.iter().find(|it| it.0 == origin);
        known.map_or(Seq(0), |it| it.1)
    }

    /// The batch is in the log, or its refusal.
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

    /// This node leads in that term. What was proposed in an earlier one may be gone.
    pub(super) fn lead(&mut self, term: Option<Term>) {
        if self.term != term {
            self.term = term;
            self.next.clear();
            self.deferred.clear();
        }
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// The entry, or its refusal if it exceeds the [`super::Budget`].
    pub(super) fn within_budget(&mut self, entry: Bytes, time: Time) -> Bytes {
        if let Some(budget) = &mut self.budget
            && let Ok(header) = Header::decode(&entry)
            && header.kind == Kind::Numbered
        {
            let limit = match M::makes_room(&entry[HEADER_BYTES..]) {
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

    /// Proposes an entry of a node's batch sequence, or the entry that replaces it if the machine
    /// does not accept it.
    pub(super) fn propose_judged(&mut self, entry: Bytes, time: Time) -> bool {
        // An entry that found no disk space is a refusal already.
        let numbered = Header::decode(&entry)
            .ok()
            .filter(|header| matches!(header.kind, Kind::Numbered | Kind::Refused));
        let Some(header) = numbered else {
            return self.propose(entry);
        };
        self.judged.lead(self.consensus.leads());
        if self.judged.deferred.is_empty() {
            return self.judge(header, entry, time).unwrap_or(false);
        }
        let mut earlier = self.judged.deferred.iter().rev();
        let last = earlier.find(|(it, _)| it.origin == header.origin);
        if last.is_none_or(|(last, _)| last.seq < header.seq) {
            self.judged.deferred.push_back((header, entry));
        }
        false
    }

    /// Asks the machine again about deferred entries. Returns whether any was proposed.
    pub(super) fn propose_deferred(&mut self, time: Time) -> bool {
        if self.judged.deferred.is_empty() {
            return false;
        }
        self.judged.lead(self.consensus.leads());
        let mut any = false;
        while self.consensus.takes_proposals()
            && let Some((header, entry)) = self.judged.deferred.pop_front()
            && let Some(is_proposed) = self.judge(header, entry, time)
        {
            any |= is_proposed;
        }
        any
    }

    /// Returns whether an entry was proposed, or `None` if the machine deferred it.
    fn judge(&mut self, header: Header, entry: Bytes, time: Time) -> Option<bool> {
        // Earlier batches are unknown until the first entry of the term is applied.
        if self.leads.is_some() && !self.judged.is_next(&header, self.state.origins()) {
            // Appending every retransmission would make a slow shard slower still.
            let is_pending = self.judged.is_pending(&header, self.state.origins());
            return Some(!is_pending && self.propose(entry));
        }
        let admission = match header.kind {
            // The machine must count the previous leader's entries against its limits.
            _ if self.leads != self.consensus.leads() => Admission::Defer,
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
                self.judged.deferred.push_front((header, entry));
                return None;
            }
        };
        if is_proposed {
            self.judged.proposed(&header, self.state.origins());
        }
        Some(is_proposed)
    }

    pub(super) fn admit(&mut self, commands: u32, payload: &[u8]) -> Admission {
        let last = self.consensus.last().0.max(self.consensus.hard().commit);
        let applied = self.applied().0;
        let machine = self.state.machine_mut();
        let admission = machine.admit(commands, payload, Index(last.0 + 1), applied);
        // The machine may have work to do for a batch that it did not accept.
        self.touched |= admission != Admission::Accept;
        admission
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{Kind, Outcome};
    use crate::ids::{Incarnation, Index, NodeId, Time};

    #[test]
    fn a_batch_is_judged_once_in_its_place() {
        let mut origins = Origins::default();
        let origin = origins.open(NodeId(1), Incarnation(1), Index(4));
        let mut judged = AdmissionState::default();
        let batch = |seq| Header {
            kind: Kind::Numbered,
            commands: 1,
            origin,
            seq: Seq(seq),
            acked_below: Seq(1),
            time: Time(0),
        };
        let mut judge = |seq: u64, origins: &Origins| {
            let is_next = judged.is_next(&batch(seq), origins);
            if is_next {
                judged.proposed(&batch(seq), origins);
            }
            is_next
        };
        let said = [1, 2, 1, 4, 3, 4, 2].map(|seq| judge(seq, &origins));
        assert_eq!(said, [true, true, false, false, true, true, false]);
        for seq in 1..=6 {
            origins.record(origin, Seq(seq), Outcome::Stored);
        }
        // A leader before this one had the others in the log.
        assert!(!judge(6, &origins));
        assert!(judge(7, &origins));
        judged.lead(Some(Term(2)));
        assert!(judged.is_next(&batch(7), &origins), "it may be gone");
    }

    #[test]
    fn a_batch_is_pending_from_its_proposal_until_it_is_applied() {
        let (mut origins, mut judged) = (Origins::default(), AdmissionState::default());
        let origin = origins.open(NodeId(1), Incarnation(1), Index(4));
        let batches = [1, 2, 3].map(|seq| Header {
            kind: Kind::Numbered,
            commands: 1,
            origin,
            seq: Seq(seq),
            acked_below: Seq(1),
            time: Time(0),
        });
        judged.proposed(&batches[0], &origins);
        judged.proposed(&batches[1], &origins);
        origins.record(origin, Seq(1), Outcome::Stored);
        assert_eq!(
            batches.map(|it| judged.is_pending(&it, &origins)),
            [false, true, false]
        );
        assert_eq!(
            [0, 1, 2].map(|seq| origins.outcome(origin, Seq(seq))),
            [None, Some(Outcome::Stored), None]
        );
        judged.lead(Some(Term(2)));
        assert!(!judged.is_pending(&batches[1], &origins));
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
        replica.leads = None;
        assert!(!replica.propose_judged(Batch::default().seal(header), Time(0)));
        replica.leads = replica.consensus.leads();
        assert!(replica.propose_deferred(Time(0)));
    }

    #[test]
    fn a_batch_that_found_no_room_has_had_its_turn() {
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
        replica.leads = replica.consensus.leads();
        assert!(replica.propose_judged(entry, Time(0)));
        assert!(!replica.judged.is_next(&header, replica.state.origins()));
    }
}
