//! Records which users are online and which messages they have received. It does no I/O.
//!
//! Invariants:
//! - It needs 12 bytes per user and one byte per direct message (a message to one user).
//! - User `u` belongs to gateway `u % gateways`.
//! - A confirmed direct message must arrive, unless its exclusive queue may have been deleted.

use serde::Serialize;

use crate::stamp::Stamp;

/// The values of [`Stamp::stream`].
pub(super) const DIRECT: u32 = 0;
pub(super) const BROADCAST: u32 = 1;
/// Each user has one bit per broadcast.
pub(super) const BROADCASTS_MAX: u64 = u64::BITS as u64;
pub(super) const DIRECT_MESSAGES_MAX: u64 = 1_000_000_000;

// The bits of a direct message's state.
const CONFIRMED: u8 = 1;
/// The message was nacked, or its publisher lost the connection before the confirm.
const FAILED: u8 = 2;
const RECEIVED: u8 = 4;
/// The gateway that owns the message's exclusive queue was offline.
const QUEUE_GONE: u8 = 8;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct Findings {
    lost: u64,
    duplicated: u64,
    reordered: u64,
    /// Messages that were never sent to the user that received them.
    ghosts: u64,
    duplicated_by_redelivery: u64,
    missed_while_offline: u64,
}

impl Findings {
    pub(super) const fn is_clean(&self) -> bool {
        self.lost + self.duplicated + self.reordered + self.ghosts == 0
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Gateway {
    online: u32,
    online_peak: u32,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    users: u32,
    exclusive: bool,
    gateways: Vec<Gateway>,
    online: u32,
    /// The state of each direct message, by sequence number.
    direct: Vec<u8>,
    /// No direct message before this one awaits a confirm or a delivery.
    first_pending: usize,
    /// By user, the highest sequence number received.
    latest_direct: Vec<u32>,
    /// By user, a bit for each broadcast received.
    seen_broadcasts: Vec<u64>,
    /// By broadcast, whether it is confirmed and how many users have not received it.
    broadcasts: Vec<(bool, u32)>,
    findings: Findings,
}

impl Ledger {
    pub(super) fn new(users: u32, gateways: u32, exclusive: bool) -> Self {
        Self {
            users,
            exclusive,
            gateways: vec![Gateway::default(); gateways as usize],
            latest_direct: vec![0; users as usize],
            seen_broadcasts: vec![0; users as usize],
            ..Self::default()
        }
    }

    pub(super) const fn offline(&self) -> u32 {
        self.users - self.online
    }

    pub(super) fn online_peak(&self, gateway: u32) -> u32 {
        self.gateways[gateway as usize].online_peak
    }

    /// Records that the gateway's next user has a consumer.
    pub(super) fn subscribed(&mut self, gateway: u32) {
        let gateway = &mut self.gateways[gateway as usize];
        gateway.online += 1;
        gateway.online_peak = gateway.online_peak.max(gateway.online);
        self.online += 1;
    }

    pub(super) fn disconnected(&mut self, gateway: u32) {
        let online = std::mem::take(&mut self.gateways[gateway as usize].online);
        self.online -= online;
        if self.exclusive && online > 0 {
            for sequence in self.first_pending..self.direct.len() {
                if self.recipient(sequence as u64) % self.gateways.len() as u32 == gateway {
                    self.direct[sequence] |= QUEUE_GONE;
                }
            }
        }
    }

    /// A hash picks the user, so that the recipient does not have to be stored.
    fn recipient(&self, sequence: u64) -> u32 {
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        let mixed = sequence.wrapping_mul(ODD);
        ((mixed ^ (mixed >> 32)).wrapping_mul(ODD) >> 32) as u32 % self.users
    }

    /// Records the next direct message, and returns its recipient.
    pub(super) fn send_direct(&mut self) -> u32 {
        let user = self.recipient(self.direct.len() as u64);
        let gateways = self.gateways.len() as u32;
        let is_online = user / gateways < self.gateways[(user % gateways) as usize].online;
        let has_queue = is_online || !self.exclusive;
        self.direct.push(if has_queue { 0 } else { QUEUE_GONE });
        user
    }

    pub(super) fn expect_broadcasts(&mut self, count: u64) {
        self.broadcasts = vec![(false, self.users); count as usize];
    }

    /// Records the outcome of a publish.
    pub(super) fn settled(&mut self, stamp: Stamp, confirmed: bool) {
        let sequence = stamp.sequence as usize;
        if stamp.stream == BROADCAST {
            self.broadcasts[sequence].0 = confirmed;
        } else {
            self.direct[sequence] |= if confirmed { CONFIRMED } else { FAILED };
        }
    }

    /// Checks a delivery. Returns whether the user received this message for the first time.
    pub(super) fn received(&mut self, user: u32, stamp: Stamp, redelivered: bool) -> bool {
        let sequence = stamp.sequence as usize;
        let (is_first, is_late) = match stamp.stream {
            DIRECT if sequence < self.direct.len() && self.recipient(stamp.sequence) == user => {
                let state = self.direct[sequence];
                self.direct[sequence] |= RECEIVED;
                let latest = &mut self.latest_direct[user as usize];
                *latest = (*latest).max(sequence as u32);
                // A publisher's new connection may overtake the messages of its lost connection.
                let is_late = *latest > sequence as u32 && state & FAILED == 0;
                (state & RECEIVED == 0, is_late)
            }
            BROADCAST if sequence < self.broadcasts.len() && user < self.users => {
                let this_and_later = self.seen_broadcasts[user as usize] >> sequence;
                self.seen_broadcasts[user as usize] |= 1 << sequence;
                let is_first = this_and_later & 1 == 0;
                self.broadcasts[sequence].1 -= u32::from(is_first);
                (is_first, this_and_later > 1)
            }
            _ => {
                self.findings.ghosts += 1;
                return false;
            }
        };
        match (is_first, redelivered) {
            (false, false) => self.findings.duplicated += 1,
            (false, true) => self.findings.duplicated_by_redelivery += 1,
            (true, false) => self.findings.reordered += u64::from(is_late),
            (true, true) => {}
        }
        is_first
    }

    /// Counts the outstanding work for all broadcasts and for the first `due` direct messages.
    pub(super) fn pending(&mut self, due: u64) -> u64 {
        let is_pending = |state: &&u8| **state == CONFIRMED || **state & (CONFIRMED | FAILED) == 0;
        let rest = self.direct[self.first_pending..].iter();
        self.first_pending += rest.take_while(|state| !is_pending(state)).count();
        let sent = self.direct.iter().take(due as usize);
        let unsent = due - sent.len() as u64;
        let direct = sent.skip(self.first_pending).filter(is_pending).count();
        let broadcast =
            |&(confirmed, missing): &(bool, u32)| u64::from(!confirmed) + u64::from(missing);
        unsent + direct as u64 + self.broadcasts.iter().map(broadcast).sum::<u64>()
    }

    /// Counts the confirmed messages among [`Self::pending`] as lost.
    pub(super) fn give_up(&mut self, due: u64) {
        let direct = self.direct.iter().take(due as usize);
        let broadcasts = self.broadcasts.iter().filter(|(confirmed, _)| *confirmed);
        self.findings.lost = direct.filter(|state| **state == CONFIRMED).count() as u64
            + broadcasts
                .map(|(_, missing)| u64::from(*missing))
                .sum::<u64>();
    }

    pub(super) fn findings(&self) -> Findings {
        let missed = self
            .direct
            .iter()
            .filter(|state| **state == CONFIRMED | QUEUE_GONE);
        Findings {
            missed_while_offline: missed.count() as u64,
            ..self.findings
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn stamp(stream: u32, sequence: u64) -> Stamp {
        Stamp {
            resent: false,
            stream,
            sequence,
            due_ns: 0,
        }
    }

    /// Each user has its own gateway and is online.
    fn online(users: u32, exclusive: bool) -> Ledger {
        let mut ledger = Ledger::new(users, users, exclusive);
        (0..users).for_each(|gateway| ledger.subscribed(gateway));
        ledger
    }

    fn publish(ledger: &mut Ledger, sequence: u64, confirmed: bool) -> u32 {
        let user = ledger.send_direct();
        ledger.settled(stamp(DIRECT, sequence), confirmed);
        user
    }

    #[test]
    fn only_a_confirmed_and_undelivered_message_is_lost() {
        let mut ledger = online(1, false);
        for (sequence, confirmed) in (0..).zip([true, false, true]) {
            publish(&mut ledger, sequence, confirmed);
        }
        ledger.send_direct();
        assert!(ledger.received(0, stamp(DIRECT, 0), false));
        assert_eq!(
            [1, 2, 3, 4, 5].map(|due| ledger.pending(due)),
            [0, 0, 1, 2, 3]
        );
        ledger.give_up(5);
        assert_eq!(ledger.findings().lost, 1);
        assert!(!ledger.findings().is_clean());
    }

    #[test]
    fn duplicates_and_reordering_are_violations_unless_marked_as_redelivered() {
        for stream in [DIRECT, BROADCAST] {
            let mut ledger = online(1, false);
            ledger.expect_broadcasts(BROADCASTS_MAX);
            for sequence in 0..BROADCASTS_MAX {
                publish(&mut ledger, sequence, true);
            }
            let deliveries = [(63, false), (0, true), (1, false), (1, false), (0, true)];
            let first = deliveries.map(|(at, again)| ledger.received(0, stamp(stream, at), again));
            assert_eq!(first, [true, true, true, false, false]);
            assert!(!ledger.received(0, stamp(stream, 64), false));
            assert!(!ledger.received(1, stamp(stream, 2), false));
            let expected = Findings {
                duplicated: 1,
                duplicated_by_redelivery: 1,
                reordered: 1,
                ghosts: 2,
                ..Findings::default()
            };
            assert_eq!(ledger.findings(), expected);
        }
    }

    #[test]
    fn disconnect_excuses_only_that_gateways_exclusive_queues_until_it_returns() {
        for exclusive in [false, true] {
            let mut ledger = online(2, exclusive);
            let mut missed = 0;
            for sequence in 0..90 {
                match sequence {
                    30 => ledger.disconnected(1),
                    60 => ledger.subscribed(1),
                    _ => {}
                }
                let user = publish(&mut ledger, sequence, true);
                missed += u64::from(exclusive && user == 1 && sequence < 60);
            }
            assert_eq!((15..45).contains(&missed), exclusive);
            assert_eq!(ledger.pending(90), 90 - missed);
            assert_eq!(ledger.findings().missed_while_offline, missed);
        }
    }

    #[test]
    fn duplicate_broadcast_does_not_hide_a_missing_copy() {
        let mut ledger = online(2, false);
        ledger.expect_broadcasts(1);
        ledger.settled(stamp(BROADCAST, 0), true);
        ledger.received(0, stamp(BROADCAST, 0), false);
        ledger.received(0, stamp(BROADCAST, 0), true);
        assert_eq!(ledger.pending(0), 1);
        ledger.give_up(0);
        assert_eq!(ledger.findings().lost, 1);
    }
}
