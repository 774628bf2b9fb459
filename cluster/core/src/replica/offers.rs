//! Completes a follower's batches in one round trip, with commit offers (rule 24).
//!
//! A *read* is an input whose result can depend on a batch ([`ShardClient::observes_batches`]).
//!
//! Invariants:
//! - A follower completes a batch by itself only if an offer covers the batch's entry.
//! - The leader's machine gets no read that could observe an offered entry which is not applied.
//! - The leader makes no offer while a read waits, so reads cannot starve.

use std::collections::{BTreeMap, VecDeque};

use super::{Replica, State};
use crate::batch::{HEADER_BYTES, Header, Kind, Outcome};
use crate::broken;
use crate::consensus::{CommitOffer, Consensus, EntryKind};
use crate::ids::{Index, Instant, NodeId, Now, OriginId, ReplicaId};
use crate::machine::{Machine, ShardClient};
use crate::origin::Origin;
use crate::peer_message::{Mail, PeerMessage};

/// After a read has waited, the offers that it could observe pause for this multiple of the wait.
/// Clients that poll would otherwise wait for a commit in each request.
const PAUSE_FACTOR: u64 = 8;
const PAUSE_MICROS_MAX: u64 = 1_000_000;

/// The key of the queue that a read observes. `None` stands for all queues.
type Scope = Option<u64>;

/// A leader's offers in one term.
#[derive(Debug, Default)]
pub(super) struct Offers {
    /// The entries of followers' batches that wait for the leader's sync, in log order. The
    /// origins' windows limit their number.
    unsynced: VecDeque<(Index, ReplicaId)>,
    /// The last offer to each node, and the highest index of all offers.
    sent: BTreeMap<NodeId, CommitOffer>,
    highest: Index,
    /// Since when reads wait, and until when offers pause because of earlier reads.
    waiting: BTreeMap<Scope, Instant>,
    paused: BTreeMap<Scope, Instant>,
    /// The sorted keys of other nodes' unapplied batches, up to the entry `scanned`. A batch
    /// without keys may change any queue. Only reads cause a scan.
    batches: VecDeque<(Index, Vec<u64>)>,
    scanned: Index,
}

impl Offers {
    pub(super) fn holds_reads(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a read could observe an unapplied entry up to `last`, which must be scanned.
    fn is_observed(&self, scope: Scope, last: Index) -> bool {
        let mut batches = self.batches.iter().take_while(|it| it.0 <= last);
        scope.is_none_or(|key| {
            batches.any(|(_, keys)| keys.is_empty() || keys.binary_search(&key).is_ok())
        })
    }

    fn forget_applied(&mut self, applied: Index) {
        let count = self.batches.partition_point(|it| it.0 <= applied);
        self.batches.drain(..count);
    }

    pub(super) fn record(&mut self, offer: CommitOffer) {
        self.highest = self.highest.max(offer.index);
        self.sent.insert(offer.to.node(), offer);
    }

    fn release_reads(&mut self, applied: Index, now: Instant) -> bool {
        if !self.batches.is_empty() {
            self.forget_applied(applied);
        }
        if !self.holds_reads() || applied < self.highest {
            return false;
        }
        for (scope, since) in std::mem::take(&mut self.waiting) {
            let pause = PAUSE_MICROS_MAX.min(PAUSE_FACTOR * now.micros_since(since));
            self.paused.insert(scope, Instant(now.0 + pause));
        }
        true
    }

    /// Removes the next entry to offer. Only the last synced entry of each follower needs an offer.
    fn take_due(&mut self, synced: Index) -> Option<(Index, ReplicaId)> {
        while !self.holds_reads() {
            let (index, to) = self.unsynced.pop_front_if(|it| it.0 <= synced)?;
            let mut later = self.unsynced.iter().take_while(|it| it.0 <= synced);
            if !later.any(|it| it.1 == to) {
                return Some((index, to));
            }
        }
        None
    }

    /// Offers the entries that this leader has synced.
    fn send<M: Machine, T: Copy>(
        &mut self,
        log: &LeaderLog<'_, M, T>,
        mail: &mut Mail,
        now: Instant,
    ) {
        self.paused.retain(|_, until| now < *until);
        let synced = log.consensus.synced();
        while let Some((index, to)) = self.take_due(synced) {
            if let Some(offer) = log.consensus.commit_offer(to, index)
                && !self.is_paused(log, index)
            {
                self.record(offer);
                mail.send(
                    to.node(),
                    log.state.shard(),
                    &PeerMessage::CommitOffer(offer),
                );
            }
        }
    }

    fn is_paused<M: Machine, T: Copy>(&mut self, log: &LeaderLog<'_, M, T>, index: Index) -> bool {
        if self.paused.keys().any(Option::is_some) {
            self.scan_batches(log, index);
        }
        self.paused.keys().any(|it| self.is_observed(*it, index))
    }

    /// Finds the queues of the unapplied batches up to `last`. Each entry is read only once.
    fn scan_batches<M: Machine, T: Copy>(&mut self, log: &LeaderLog<'_, M, T>, last: Index) {
        let (applied, _) = log.state.applied();
        let first = self.scanned.max(applied).0 + 1;
        for index in (first..=last.0).map(Index) {
            let batch = log.forwarded_keys(index).map(|keys| (index, keys));
            self.batches.extend(batch);
            self.scanned = index;
        }
        self.forget_applied(applied);
    }

    /// Whether the input needs no step before [`Self::release_reads`] returns true.
    pub(super) fn awaits_offered<M: Machine>(&self, input: &M::Input) -> bool {
        self.holds_reads() && M::Client::observes_batches(input)
    }
}

/// The parts of a leader from which its offers are made.
struct LeaderLog<'a, M: Machine, T> {
    state: &'a State<M>,
    consensus: &'a Consensus,
    origin: &'a Origin<T>,
}

impl<M: Machine, T: Copy> LeaderLog<'_, M, T> {
    /// The sorted keys of an entry, if it is a batch of another node.
    fn forwarded_keys(&self, index: Index) -> Option<Vec<u64>> {
        let entry = self.consensus.entry(index);
        let entry = entry.filter(|it| it.kind == EntryKind::Normal)?;
        let header = Header::decode(&entry.data).ok()?;
        let is_own = self
            .origin
            .position()
            .is_some_and(|it| it.0 == header.origin);
        if is_own || matches!(header.kind, Kind::Leader | Kind::Open) {
            return None;
        }
        let copies = M::copies(&entry.data[HEADER_BYTES..]);
        let mut keys: Vec<u64> = copies.iter().map(|it| it.key).collect();
        keys.sort_unstable();
        Some(keys)
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    fn offers_and_log(&mut self) -> (&mut Offers, LeaderLog<'_, M, T>) {
        let log = LeaderLog {
            state: &self.state,
            consensus: &self.consensus,
            origin: &self.origin,
        };
        (&mut self.remote_clients.offers, log)
    }

    /// A leader offers the entries that it has synced, and a follower commits those that its
    /// leader's effects need. The waiting reads must be handled first.
    pub(crate) fn share_commits(&mut self, mail: &mut Mail, now: Instant) {
        // A new leadership resets the offers, and would forget an offer that was made before.
        if !self.remote_clients.offers.unsynced.is_empty()
            && self.serving_term == self.consensus.leader_term()
        {
            let (offers, log) = self.offers_and_log();
            offers.send(&log, mail, now);
        }
        self.client.commit_for_arrivals(&mut self.consensus);
    }

    /// Plans an offer for the batch that this leader has just appended, if a follower has sent it.
    pub(super) fn plan_offer(&mut self, origin: OriginId) {
        let voters = &self.consensus.members().voters;
        if voters.len() > 1
            && !self.shard().is_rows()
            && let Some(node) = self.state.origins().node(origin)
            && node != self.origin.node()
            && let Some(to) = voters.iter().find(|it| it.node() == node)
        {
            let (index, _) = self.consensus.last();
            self.remote_clients.offers.unsynced.push_back((index, *to));
        }
    }

    /// Returns whether the input must wait for offered entries, and records that it does.
    pub(super) fn hold_for_offers(&mut self, input: &M::Input, now: Instant) -> bool {
        let highest = self.remote_clients.offers.highest;
        if highest <= self.applied().0
            || !M::Client::observes_batches(input)
            || broken!("read_overtakes_offer")
        {
            return false;
        }
        let scope = M::Client::observed_key(input);
        let (offers, log) = self.offers_and_log();
        if scope.is_some() {
            offers.scan_batches(&log, highest);
        }
        let is_held = offers.is_observed(scope, highest);
        if is_held {
            offers.waiting.entry(scope).or_insert(now);
        }
        is_held
    }

    /// Returns true if reads have waited for offered entries, and can be handled now.
    pub(crate) fn release_reads(&mut self, now: Instant) -> bool {
        let (applied, _) = self.applied();
        self.remote_clients.offers.release_reads(applied, now)
    }

    /// Sends the outcome of the entry `index` to another node, if this replica leads.
    pub(super) fn send_outcome(
        &self,
        to: NodeId,
        index: Index,
        outcome: &PeerMessage,
        mail: &mut Mail,
    ) {
        if self.consensus.leader_term().is_none() {
            return;
        }
        let offer = self.remote_clients.offers.sent.get(&to);
        let offer = offer.filter(|it| index <= it.index);
        if offer.and_then(|it| self.consensus.matched(it.to)) >= Some(index) {
            // The follower needs this message only if the offer was lost.
            mail.send_with_heartbeat(to, self.shard(), outcome);
        } else {
            mail.send(to, self.shard(), outcome);
        }
    }

    pub(super) fn handle_offer(
        &mut self,
        from: NodeId,
        offer: CommitOffer,
        now: Now,
        settled: &mut Vec<(T, Outcome)>,
    ) {
        self.consensus.accept_offer(from, offer);
        // Appends use another connection, so the leader's commit index can overtake its offer.
        if !self.shard().is_rows() && self.consensus.is_offered(self.last_own_entry) {
            self.settle_applied(now, settled);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers that are planned for these followers, from index 1 on.
    fn planned(followers: &[u64]) -> Offers {
        let entries = (1..)
            .map(Index)
            .zip(followers.iter().copied().map(ReplicaId));
        Offers {
            unsynced: entries.collect(),
            ..Offers::default()
        }
    }

    fn due(offers: &mut Offers, synced: u64) -> Vec<u64> {
        let due = std::iter::from_fn(|| offers.take_due(Index(synced)));
        due.map(|(index, _)| index.0).collect()
    }

    #[test]
    fn one_sync_causes_one_offer_per_follower() {
        let mut offers = planned(&[2, 3, 2, 2, 3]);
        assert_eq!(due(&mut offers, 4), [2, 4]);
        assert_eq!(due(&mut offers, 5), [5]);
    }

    #[test]
    fn waiting_read_pauses_offers_in_proportion_to_its_wait() {
        let mut offers = planned(&[2, 2, 2]);
        offers.highest = Index(1);
        offers.waiting.insert(Some(7), Instant(100));
        assert!(due(&mut offers, 2).is_empty());
        assert!(!offers.release_reads(Index(0), Instant(105)));
        assert!(offers.release_reads(Index(1), Instant(110)));
        assert_eq!(offers.paused, BTreeMap::from([(Some(7), Instant(190))]));
        assert_eq!(due(&mut offers, 3), [3]);
    }

    #[test]
    fn read_observes_only_the_unapplied_batches_of_its_queue() {
        let mut offers = Offers {
            batches: [(Index(1), vec![5, 7]), (Index(3), Vec::new())].into(),
            ..Offers::default()
        };
        let observes = [None, Some(7), Some(6)].map(|it| offers.is_observed(it, Index(2)));
        assert_eq!(observes, [true, true, false]);
        assert!(offers.is_observed(Some(6), Index(3)));
        offers.forget_applied(Index(1));
        assert!(!offers.is_observed(Some(7), Index(2)));
    }
}
