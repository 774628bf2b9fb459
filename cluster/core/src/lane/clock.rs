//! Detects clock skew and process pauses by comparing this node's clocks with its peers' (rule 12).
//!
//! Entries carry the leader's time, which determines message expiry. A node with a wrong clock
//! therefore leads no shard that another node could lead, and uses its peers' time for its
//! remaining work.
//!
//! The same comparison detects a pause that the monotonic clock missed, as in a suspended virtual
//! machine. Leaders and definitions may have changed during such a pause.
//!
//! Invariants:
//! - A clock jump is accepted only after another node's clock confirms it. A single-node cluster
//!   accepts it after `ALONE_MILLIS`.
//! - After a start, a node that needs other voters trusts its clock only once it has compared it
//!   with theirs. Until then, it uses the earliest time that the log does not contradict.
//! - A clock counts as wrong only if at least two peers disagree with it, because one peer cannot
//!   tell which clock is right.
//! - Delayed messages make a peer's clock seem behind. That counts only after a round trip has
//!   shown that the delay is too short to explain it.
//! - After a possible pause, the node does not act on anything that peers sent before it.

use std::collections::BTreeMap;

use super::{DEFINITIONS, Lane};
use crate::broken;
use crate::ids::{Instant, NodeId, Now, Time};
use crate::machine::Machine;
use crate::replica::Replica;
use crate::timing::SKEW_MILLIS_MAX;

/// The length of a sampling period. Readings of a peer's clock count for at most two periods.
const PERIOD_MILLIS: u64 = 4_000;
/// The number of peers that is needed to judge this node's clock.
const PEERS_MIN: usize = 2;
/// A single-node cluster accepts a clock jump after this time. Most wrong clocks are corrected
/// sooner.
const ALONE_MILLIS: u64 = 60_000;
/// If the wall clock gains this much on the monotonic clock, it may have been corrected after a
/// pause that the monotonic clock missed.
pub const WALL_CLOCK_GAIN_MILLIS: i64 = 100;
/// If a peer's monotonic clock gains this much on ours, this node was paused. A smaller gain can be
/// caused by varying message delays.
const PAUSE_MICROS: i64 = 500_000;
/// The longest delay of a message that is considered possible, if no round trip was measured.
const DELAY_MILLIS_MAX: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct WallClock {
    /// The uncorrected clocks at the last step.
    raw: Option<Now>,
    /// The corrected time that the last step used.
    corrected: Now,
    /// While the wall clock is not trusted: the last corrected time that is known to be right.
    last_trusted: Option<Now>,
    peers: BTreeMap<NodeId, PeerOffset>,
    /// By how many milliseconds the median of all clocks is ahead of this node's clock. It is
    /// `None` while too few peers are known.
    behind: Option<i64>,
    /// Since the start, another clock has agreed with this one, or a median has been known.
    is_confirmed: bool,
    /// Until then: a lower bound of the true time, from the entries of shard 0.
    floor: Option<Now>,
    /// When the wall clock last jumped.
    jumped_at: Instant,
    /// This node may have been paused during or since the last step, for longer than its monotonic
    /// clock shows.
    was_paused: bool,
}

/// The offset of a peer's clocks from this node's. A delay can only make a peer's clock seem
/// earlier, so the largest recent offset is the most accurate.
#[derive(Clone, Copy, Debug)]
struct PeerOffset {
    /// The peer's newest clock reading.
    reading: Now,
    since: Instant,
    /// The largest offsets in the sampling period that began at `since`, and in the previous one.
    now: Offset,
    before: Option<Offset>,
    /// When this node sent the newest request that the peer has answered. The peer read its clocks
    /// for all later messages after that.
    requested_at: Option<Instant>,
    /// The peer's clock is behind by more than delays can explain.
    is_proven_behind: bool,
}

#[derive(Clone, Copy, Debug)]
struct Offset {
    /// The offset between the wall clocks, in milliseconds.
    wall: i64,
    /// The offset between the monotonic clocks, in microseconds.
    mono: i64,
}

impl Offset {
    fn max(self, other: Self) -> Self {
        Self {
            wall: self.wall.max(other.wall),
            mono: self.mono.max(other.mono),
        }
    }
}

impl PeerOffset {
    fn offset(&self) -> Offset {
        self.before.map_or(self.now, |before| before.max(self.now))
    }

    fn is_uncertain(&self) -> bool {
        is_behind(self.millis()) && !self.is_proven_behind
    }

    fn millis(&self) -> i64 {
        self.offset().wall
    }
}

impl WallClock {
    /// The uncorrected clocks at the start of this step.
    pub(super) fn raw(&self) -> Now {
        self.raw.unwrap_or_default()
    }

    /// Records a peer's clock reading. It arrived at `arrived`, and may have waited in the inbox
    /// since.
    pub(super) fn note_reading(&mut self, node: NodeId, reading: Now, arrived: Instant) {
        let Some(own) = self.raw else {
            return;
        };
        let waited = own.mono.micros_since(arrived) / 1000;
        let then = Time(own.wall.0.saturating_sub(waited));
        let offset = Offset {
            wall: difference(reading.wall, then),
            mono: reading.mono.0.wrapping_sub(arrived.0).cast_signed(),
        };
        let first = PeerOffset {
            reading,
            since: own.mono,
            now: offset,
            before: None,
            requested_at: None,
            is_proven_behind: false,
        };
        let peer = self.peers.entry(node).or_insert(first);
        if has_jumped(peer.reading, reading) {
            // The peer's clock jumped, or its process restarted.
            *peer = first;
        }
        peer.reading = reading;
        // The first readings on a new link may have waited for the connection. A gain over them
        // therefore does not indicate a pause.
        let gained = offset.mono.wrapping_sub(peer.offset().mono) > PAUSE_MICROS;
        self.was_paused |= gained && peer.before.is_some();
        if peer.since.plus_millis(PERIOD_MILLIS) <= own.mono {
            let recent = peer.since.plus_millis(2 * PERIOD_MILLIS) > own.mono;
            peer.before = recent.then_some(peer.now);
            (peer.since, peer.now) = (own.mono, offset);
        }
        peer.now = peer.now.max(offset);
        let delay = peer
            .requested_at
            .map_or(u64::MAX, |it| arrived.micros_since(it) / 1000);
        peer.is_proven_behind |= is_behind(
            offset
                .wall
                .saturating_add_unsigned(delay.min(DELAY_MILLIS_MAX)),
        );
        peer.is_proven_behind &= is_behind(peer.millis());
        self.behind = self.median();
    }

    /// Whether a round trip is needed to judge the node's clock.
    pub(super) fn is_uncertain(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(PeerOffset::is_uncertain)
    }

    /// Records that the node has responded to a request that was sent at `requested_at`.
    pub(super) fn note_round_trip(&mut self, node: NodeId, requested_at: Instant) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.requested_at = Some(requested_at);
        }
    }

    fn note_pause(&mut self) {
        self.was_paused = true;
    }

    /// Returns true once after a possible pause.
    #[inline]
    fn take_pause(&mut self) -> bool {
        std::mem::take(&mut self.was_paused)
    }

    /// Returns whether the node's clock was known.
    pub(super) fn forget(&mut self, node: NodeId) -> bool {
        let was_known = self.peers.remove(&node).is_some();
        self.behind = self.median();
        was_known
    }

    /// Computes the value of `behind`.
    fn median(&self) -> Option<i64> {
        let certain = self.peers.values().filter(|it| !it.is_uncertain());
        let mut all: Vec<i64> = certain.map(PeerOffset::millis).collect();
        if all.len() < PEERS_MIN {
            return None;
        }
        all.push(0);
        all.sort_unstable();
        // With an even number of clocks, use the middle one that is nearer to this node's clock.
        let (low, high) = (all[(all.len() - 1) / 2], all[all.len() / 2]);
        Some(if low.abs() <= high.abs() { low } else { high })
    }

    /// By how many milliseconds this node's clock is ahead of the median, if it is skewed.
    pub(super) fn skew(&self) -> Option<i64> {
        let behind = self.behind?;
        (behind.unsigned_abs() > SKEW_MILLIS_MAX).then_some(-behind)
    }

    /// Whether another node's clock is skewed, as far as this node knows.
    pub(super) fn is_skewed(&self, node: NodeId) -> bool {
        let median = self.behind;
        let peer = self.peers.get(&node).filter(|it| !it.is_uncertain());
        let peer = peer.map(PeerOffset::millis);
        let apart = median.zip(peer).map(|(median, peer)| peer.abs_diff(median));
        apart.is_some_and(|apart| apart > SKEW_MILLIS_MAX)
    }

    /// Records the time of an applied entry, if this node needs other voters to lead. Otherwise it
    /// may never hear another clock, and has to trust its own.
    fn note_entry(&mut self, entry: Option<Time>, now: Instant) {
        let known = self.floor.map(|it| (it, extrapolate(it, now)));
        self.floor = entry.map(|wall| match known {
            Some((floor, extrapolated)) if wall <= extrapolated => floor,
            _ => Now { mono: now, wall },
        });
    }

    /// The time to use while no other clock has confirmed this one. It prefers the earlier of two
    /// clocks, because entry time never returns from a time that was ahead.
    fn cautious_time(&self, now: Now, floor: Now) -> Time {
        let floor = extrapolate(floor, now.mono);
        let Some(peer) = self.peers.values().max_by_key(|it| it.millis()) else {
            return now.wall.min(floor);
        };
        let theirs = Time(now.wall.0.saturating_add_signed(peer.millis()));
        let is_contradicted = |time| is_behind(difference(time, floor));
        if is_contradicted(now.wall) {
            now.wall.max(theirs)
        } else if is_contradicted(theirs) && !peer.is_uncertain() {
            now.wall
        } else {
            now.wall.min(theirs.max(floor))
        }
    }

    /// The time for a forced recovery. No peer may be left to confirm this node's clock, and the
    /// lost replicas may have run for long after its last entry.
    pub(super) fn for_recovery(&self, now: Now) -> Now {
        match self.is_confirmed {
            true => now,
            false => self.raw.filter(|it| it.wall > now.wall).unwrap_or(now),
        }
    }

    /// Returns the time that a step should use. `now` is the uncorrected time, and `alone` is true
    /// in a single-node cluster.
    pub(super) fn read(&mut self, now: Now, alone: bool) -> Now {
        if broken!("wrong_clock") {
            return now;
        }
        let before = self.raw.replace(now);
        if let Some(before) = before {
            self.was_paused |=
                difference(now.wall, extrapolate(before, now.mono)) > WALL_CLOCK_GAIN_MILLIS;
            if has_jumped(before, now) {
                // The peers' offsets were measured against the clock before the jump.
                self.peers.clear();
                self.behind = None;
                self.last_trusted.get_or_insert(self.corrected);
                self.jumped_at = now.mono;
            }
        }
        let skew = self.skew();
        let agrees = |peer: &PeerOffset| peer.millis().unsigned_abs() <= SKEW_MILLIS_MAX;
        let agreed = self.behind.is_some() || self.peers.values().any(agrees);
        let alone = alone && self.jumped_at.plus_millis(ALONE_MILLIS) <= now.mono;
        if alone || (agreed && skew.is_none()) {
            self.last_trusted = None;
        }
        self.is_confirmed |= agreed;
        let floor = self.floor.filter(|_| !self.is_confirmed);
        let wall = match (skew, floor, self.last_trusted) {
            (Some(skew), ..) => Time(now.wall.0.saturating_add_signed(-skew)),
            (None, Some(floor), _) => self.cautious_time(now, floor),
            (None, None, Some(then)) => extrapolate(then, now.mono),
            (None, None, None) => now.wall,
        };
        self.corrected = Now { wall, ..now };
        if skew.is_some() {
            // This value is used if too few peers remain to compute the median.
            self.last_trusted = Some(self.corrected);
        }
        self.corrected
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Returns the time that a step should use, given the uncorrected time.
    #[inline]
    pub(super) fn read_clock(&mut self, now: Now) -> Now {
        let definitions = &self.shards.rows[DEFINITIONS];
        let is_alone = definitions.consensus().is_alone();
        if !self.clock.is_confirmed {
            let has_other_voters = !is_alone && definitions.consensus().members().voters.len() > 1;
            let entry = has_other_voters.then(|| definitions.applied_time());
            self.clock.note_entry(entry, now.mono);
        }
        self.clock.read(now, is_alone)
    }

    /// Reports that the machine was suspended since the last step.
    pub fn note_suspend(&mut self) {
        self.clock.note_pause();
    }

    /// Invalidates all leases if this node may have been paused. Only responses to requests that
    /// are sent from now on can renew them.
    pub(super) fn invalidate_leases_after_pause(&mut self, now: Instant) {
        if !self.clock.take_pause() {
            return;
        }
        self.definitions_lease.invalidate(now);
        let rows = self.shards.rows.iter_mut().map(Replica::consensus_mut);
        self.shards
            .queues
            .iter_mut()
            .for_each(|it| it.invalidate_lease(now));
        self.remote_queues
            .replicas_mut()
            .for_each(|it| it.invalidate_lease(now));
        self.lease_renewals.invalidate();
        let queues = self.shards.queues.iter_mut().map(Replica::consensus_mut);
        rows.chain(queues).for_each(|it| it.expire_lease(now));
    }
}

fn is_behind(ahead_millis: i64) -> bool {
    ahead_millis < -SKEW_MILLIS_MAX.cast_signed()
}

/// Whether the wall clock jumped between two readings.
fn has_jumped(before: Now, now: Now) -> bool {
    now.mono < before.mono
        || difference(now.wall, extrapolate(before, now.mono)).unsigned_abs() > SKEW_MILLIS_MAX
}

/// The wall-clock time at `mono`, extrapolated from the reading `then`.
fn extrapolate(then: Now, mono: Instant) -> Time {
    Time(
        then.wall
            .0
            .saturating_add(mono.micros_since(then.mono) / 1000),
    )
}

/// `a - b` in milliseconds.
fn difference(a: Time, b: Time) -> i64 {
    let apart = i64::try_from(a.0.abs_diff(b.0)).unwrap_or(i64::MAX);
    if a >= b { apart } else { -apart }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The clocks of three nodes, as the first node sees them.
    struct Rig {
        clock: WallClock,
        now: Now,
        /// The skew of each node's wall clock in milliseconds, beginning with this node's.
        skews: [i64; 3],
        /// Milliseconds that the peers' monotonic clocks counted, and this node's did not.
        others_gained: u64,
        delay_millis: i64,
    }

    impl Rig {
        fn new(skews: [i64; 3]) -> Self {
            let now = Now {
                mono: Instant(1_000_000),
                wall: Time(1_700_000_000_000),
            };
            let clock = WallClock::default();
            let mut rig = Self {
                clock,
                now,
                skews,
                others_gained: 0,
                delay_millis: 3,
            };
            rig.pass(10_000);
            rig
        }

        fn true_time(&self) -> i64 {
            self.now.wall.0 as i64
        }

        /// Advances time, with two readings per second from each peer. Returns the final error of
        /// the corrected time.
        fn pass(&mut self, millis: u64) -> i64 {
            let mut error = 0;
            for passed in 0..=millis / 50 {
                self.now.mono = self.now.mono.plus_millis(50);
                self.now.wall.0 += 50;
                let own = Now {
                    wall: Time((self.true_time() + self.skews[0]) as u64),
                    ..self.now
                };
                error = self.clock.read(own, false).wall.0 as i64 - self.true_time();
                if passed % 10 == 1 {
                    for (node, skew) in [(2, self.skews[1]), (3, self.skews[2])] {
                        let late = self.delay_millis;
                        let wall = Time((self.true_time() + skew - late) as u64);
                        let gained = self.others_gained * 1000;
                        let mono = Instant(self.now.mono.0 - late as u64 * 1000 + gained);
                        let arrived = self.now.mono;
                        self.clock
                            .note_round_trip(NodeId(node), Instant(arrived.0 - 2000 * late as u64));
                        self.clock
                            .note_reading(NodeId(node), Now { mono, wall }, arrived);
                    }
                }
            }
            error
        }
    }

    #[test]
    fn small_skew_is_tolerated() {
        let mut rig = Rig::new([400, 0, -90]);
        assert_eq!(rig.clock.skew(), None);
        assert_eq!(rig.pass(1000), 400);
        assert!(!rig.clock.is_skewed(NodeId(2)));
    }

    #[test]
    fn skewed_clock_is_detected_by_its_own_node_and_by_peers() {
        for wrong in [3_600_000, -3_600_000, 700] {
            let mut rig = Rig::new([wrong, 0, 10]);
            assert!(
                rig.clock
                    .skew()
                    .is_some_and(|skew| (skew - wrong).abs() < 20)
            );
            assert!(rig.pass(1000).abs() < 20, "it uses the peers' time");
            let mut rig = Rig::new([0, 10, wrong]);
            assert_eq!(rig.clock.skew(), None);
            assert_eq!(rig.pass(1000), 0);
            assert!(rig.clock.is_skewed(NodeId(3)));
            assert!(!rig.clock.is_skewed(NodeId(2)));
        }
    }

    #[test]
    fn clock_jump_is_ignored_unless_peers_confirm_it() {
        let mut rig = Rig::new([0, 0, 0]);
        rig.skews[0] = 3_600_000;
        // The corrected time does not follow the jump at any moment.
        for _ in 0..100 {
            assert!(rig.pass(100).abs() < 10);
        }
        assert!(rig.clock.skew().is_some());
        // The correction continues while only one peer is known.
        rig.clock.forget(NodeId(3));
        assert!(rig.pass(50).abs() < 10);
        // The corrected time does not jump when the clock is set back.
        rig.skews[0] = 0;
        for _ in 0..100 {
            assert!(rig.pass(100).abs() < 10);
        }
        assert_eq!(rig.clock.skew(), None);
        assert_eq!(rig.pass(50), 0);
    }

    #[test]
    fn corrected_peer_clock_replaces_its_older_readings_immediately() {
        let mut rig = Rig::new([0, 3_600_000, 0]);
        rig.skews[1] = 0;
        rig.pass(1000);
        rig.skews[2] = 3_600_000;
        for _ in 0..100 {
            assert_eq!(rig.pass(100), 0);
        }
    }

    #[test]
    fn one_delayed_reading_does_not_cause_skew() {
        let mut rig = Rig::new([0, 0, 0]);
        // Readings arrive after five seconds of silence, and are that old.
        let late = rig.now;
        rig.now.mono = rig.now.mono.plus_millis(5_000);
        rig.now.wall.0 += 5_000;
        rig.clock.read(rig.now, false);
        for node in [2, 3] {
            rig.clock.note_reading(NodeId(node), late, rig.now.mono);
        }
        assert_eq!(rig.clock.skew(), None);
    }

    #[test]
    fn lasting_delay_of_all_messages_does_not_make_a_clock_wrong() {
        let mut rig = Rig::new([0, 0, 0]);
        rig.delay_millis = 3_000;
        for _ in 0..30 {
            assert_eq!(rig.pass(1_000), 0);
            assert_eq!(rig.clock.skew(), None);
        }
    }

    #[test]
    fn time_in_the_inbox_does_not_count_as_skew() {
        let mut rig = Rig::new([0, 0, 0]);
        for _ in 0..10 {
            let sent = rig.now;
            rig.now.mono = rig.now.mono.plus_millis(2_000);
            rig.now.wall.0 += 2_000;
            rig.clock.read(rig.now, false);
            for node in [2, 3] {
                rig.clock.note_reading(NodeId(node), sent, sent.mono);
            }
        }
        assert_eq!((rig.clock.behind, rig.clock.skew()), (Some(0), None));
    }

    #[test]
    fn single_peer_cannot_prove_skew_but_can_confirm_a_jump() {
        let mut clock = WallClock::default();
        let mut now = Now {
            mono: Instant(0),
            wall: Time(1_000_000),
        };
        clock.read(now, false);
        let wall = Time(9_000_000);
        clock.note_reading(NodeId(2), Now { wall, ..now }, now.mono);
        assert_eq!(clock.skew(), None);
        assert_eq!(clock.read(now, false), now);
        // A jump is accepted once the peer's clock agrees with it.
        let before = now;
        now.wall.0 += 3_600_000;
        clock.read(now, false);
        clock.note_reading(NodeId(2), before, now.mono);
        assert_eq!(clock.read(now, false), before);
        clock.note_reading(NodeId(2), now, now.mono);
        assert_eq!(clock.read(now, false), now);
        // Without peers, a jump is accepted after a minute.
        let before = now;
        now.wall.0 += 3_600_000;
        clock.forget(NodeId(2));
        assert_eq!(clock.read(now, true), before);
        for _ in 0..60 {
            assert_ne!(clock.read(now, true), now);
            now.mono = now.mono.plus_millis(1_000);
            now.wall.0 += 1_000;
        }
        assert_eq!(clock.read(now, true), now);
    }

    #[test]
    fn starting_node_with_one_peer_uses_the_earliest_clock_that_its_log_allows() {
        const HOUR: i64 = 3_600_000;
        let time = |offset: i64| Time(1_700_000_000_000_u64.saturating_add_signed(offset));
        let at = |offset| Now {
            mono: Instant(0),
            wall: time(offset),
        };
        for (own, peer) in [(HOUR, 0), (-HOUR, 0), (0, HOUR), (0, -HOUR)] {
            let mut clock = WallClock::default();
            clock.note_entry(Some(time(-10_000)), Instant(0));
            assert!(clock.read(at(own), false).wall <= time(-10_000));
            assert_eq!(clock.for_recovery(clock.corrected), at(own));
            clock.note_reading(NodeId(2), at(peer), Instant(0));
            assert_eq!(clock.read(at(own), false), at(0), "{own} {peer}");
        }
    }

    #[test]
    fn single_node_ignores_a_brief_clock_jump() {
        let mut clock = WallClock::default();
        let right = |seconds: u64| Now {
            mono: Instant(0).plus_millis(seconds * 1_000),
            wall: Time(1_700_000_000_000 + seconds * 1_000),
        };
        for seconds in 0..300 {
            let mut own = right(seconds);
            match seconds {
                100..130 => own.wall.0 += 7_200_000,
                150..190 => own.wall.0 -= 7_200_000,
                _ => {}
            }
            assert_eq!(clock.read(own, true), right(seconds), "{seconds}");
        }
    }

    #[test]
    fn pause_is_detected_from_the_wall_clock_or_from_peers() {
        let mut rig = Rig::new([0, 0, 0]);
        let was_paused = |rig: &mut Rig| {
            rig.pass(1_000);
            rig.clock.take_pause()
        };
        assert!(!was_paused(&mut rig));
        // The wall clock is corrected forwards.
        rig.skews[0] = 300;
        assert!(was_paused(&mut rig));
        assert!(!was_paused(&mut rig));
        rig.skews[0] = 0;
        assert!(!was_paused(&mut rig), "a backward jump is no pause");
        // Both local clocks were paused, while the peers' clocks continued.
        (rig.others_gained, rig.skews) = (900, [0, 900, 900]);
        assert!(was_paused(&mut rig));
        assert!(!was_paused(&mut rig));
    }

    #[test]
    fn delayed_first_reading_of_a_peer_is_not_taken_for_a_pause() {
        let mut rig = Rig::new([0, 0, 0]);
        rig.clock.forget(NodeId(2));
        let sent = rig.now;
        rig.now.mono = rig.now.mono.plus_millis(1_500);
        rig.now.wall.0 += 1_500;
        rig.clock.read(rig.now, false);
        rig.clock.note_reading(NodeId(2), sent, rig.now.mono);
        rig.pass(1_000);
        assert!(!rig.clock.was_paused);
    }
}
