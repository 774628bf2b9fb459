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
//! - A clock counts as wrong only if at least two peers disagree with it, because one peer cannot
//!   tell which clock is right.
//! - Delayed messages make a peer's clock seem behind. That counts only after a round trip has
//!   shown that the delay is too short to explain it.
//! - After a possible pause, the node does not act on anything that peers sent before it.

use std::collections::BTreeMap;

use super::Lane;
use crate::broken;
use crate::ids::{Instant, NodeId, Now, Time};
use crate::machine::Machine;
use crate::replica::Replica;

/// A clock so far off the median of all is wrong, and one that moves so far in no time was set.
pub(super) const OFF_MILLIS_MAX: u64 = 500;
/// What was heard longer ago than twice this is forgotten.
const HEARD_MILLIS: u64 = 4_000;
/// Others that it takes.
const OTHERS_MIN: usize = 2;
/// A clock that nobody can confirm is believed again so long after it was set: most that are wrong
/// are put right sooner.
const ALONE_MILLIS: u64 = 60_000;
/// A clock on the wall that gains so much on the monotonic one may have been put right after a
/// pause that the other one does not know of.
pub const GAINED_MILLIS: i64 = 100;
/// What others say may wait on its way, so that less says nothing.
const STOOD_STILL_MICROS: i64 = 500_000;
/// The longest delay of a message that is considered possible, if no round trip was measured.
const DELAY_MILLIS_MAX: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct WallClock {
    /// What the clocks showed at the last step.
    shown: Option<Now>,
    /// The time that it went by.
    went_by: Now,
    /// The same of the last step that is known to have gone by the right time, while this clock is
    /// not believed.
    last_right: Option<Now>,
    others: BTreeMap<NodeId, Ahead>,
    /// By how many milliseconds the median of all clocks is ahead of this one; `None` as long as
    /// too few others are known.
    behind: Option<i64>,
    /// When this clock was set last.
    set_at: Instant,
    /// This node may have stood still since the last step, or in it, for longer than its monotonic
    /// clock says.
    stood_still: bool,
}

/// By how much another node's clocks are ahead. Word of them is late, never early: of what was
/// heard of late the largest is the nearest.
#[derive(Clone, Copy, Debug)]
struct Ahead {
    /// What the other node's clocks showed last.
    showed: Now,
    since: Instant,
    now: Gap,
    before: Option<Gap>,
    /// When this node sent the newest request that the peer has answered. The peer read its clocks
    /// for all later messages after that.
    asked: Option<Instant>,
    /// The peer's clock is behind by more than delays can explain.
    is_proven_behind: bool,
}

#[derive(Clone, Copy, Debug)]
struct Gap {
    /// Between the clocks on the wall, in milliseconds.
    wall: i64,
    /// Between the monotonic ones, in microseconds.
    mono: i64,
}

impl Gap {
    fn max(self, other: Self) -> Self {
        Self {
            wall: self.wall.max(other.wall),
            mono: self.mono.max(other.mono),
        }
    }
}

impl Ahead {
    fn gap(&self) -> Gap {
        self.before.map_or(self.now, |before| before.max(self.now))
    }

    fn is_uncertain(&self) -> bool {
        is_behind(self.millis()) && !self.is_proven_behind
    }

    fn millis(&self) -> i64 {
        self.gap().wall
    }
}

impl WallClock {
    /// What the clocks showed at the beginning of this step.
    pub(super) fn shows(&self) -> Now {
        self.shown.unwrap_or_default()
    }

    /// Another node's clocks showed this, a moment before word of it came, which the lane may have
    /// let wait since.
    pub(super) fn heard(&mut self, node: NodeId, showed: Now, came: Instant) {
        let Some(shown) = self.shown else {
            return;
        };
        let waited = shown.mono.micros_since(came) / 1000;
        let then = Time(shown.wall.0.saturating_sub(waited));
        let gap = Gap {
            wall: difference(showed.wall, then),
            mono: showed.mono.0.wrapping_sub(came.0).cast_signed(),
        };
        let first = Ahead {
            showed,
            since: shown.mono,
            now: gap,
            before: None,
            asked: None,
            is_proven_behind: false,
        };
        let ahead = self.others.entry(node).or_insert(first);
        if was_set(ahead.showed, showed) {
            // Or its process is a new one.
            *ahead = first;
        }
        ahead.showed = showed;
        // The first word on a new way may have waited for that: it shows no pause that later ones
        // are not as late.
        let gained = gap.mono.wrapping_sub(ahead.gap().mono) > STOOD_STILL_MICROS;
        self.stood_still |= gained && ahead.before.is_some();
        if ahead.since.plus_millis(HEARD_MILLIS) <= shown.mono {
            let recent = ahead.since.plus_millis(2 * HEARD_MILLIS) > shown.mono;
            ahead.before = recent.then_some(ahead.now);
            (ahead.since, ahead.now) = (shown.mono, gap);
        }
        ahead.now = ahead.now.max(gap);
        let delay = ahead
            .asked
            .map_or(u64::MAX, |it| came.micros_since(it) / 1000);
        ahead.is_proven_behind |= is_behind(
            gap.wall
                .saturating_add_unsigned(delay.min(DELAY_MILLIS_MAX)),
        );
        ahead.is_proven_behind &= is_behind(ahead.millis());
        self.behind = self.median();
    }

    /// Whether a round trip is needed to judge the node's clock.
    pub(super) fn is_uncertain(&self, node: NodeId) -> bool {
        self.others.get(&node).is_some_and(Ahead::is_uncertain)
    }

    /// The node has answered a request that was sent at `asked`.
    pub(super) fn answered(&mut self, node: NodeId, asked: Instant) {
        if let Some(ahead) = self.others.get_mut(&node) {
            ahead.asked = Some(asked);
        }
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.others.remove(&node);
        self.behind = self.median();
    }

    /// See `behind`.
    fn median(&self) -> Option<i64> {
        let certain = self.others.values().filter(|it| !it.is_uncertain());
        let mut all: Vec<i64> = certain.map(Ahead::millis).collect();
        if all.len() < OTHERS_MIN {
            return None;
        }
        all.push(0);
        all.sort_unstable();
        // Of an even number the one in the middle that is nearer to this clock.
        let (low, high) = (all[(all.len() - 1) / 2], all[all.len() / 2]);
        Some(if low.abs() <= high.abs() { low } else { high })
    }

    /// By how many milliseconds this node's clock is ahead of the others', if that is too many.
    pub(super) fn off(&self) -> Option<i64> {
        let behind = self.behind?;
        (behind.unsigned_abs() > OFF_MILLIS_MAX).then_some(-behind)
    }

    /// Whether another node's clock is as wrong, as far as is known here.
    pub(super) fn is_off(&self, node: NodeId) -> bool {
        let median = self.behind;
        let ahead = self.others.get(&node).filter(|it| !it.is_uncertain());
        let ahead = ahead.map(Ahead::millis);
        let apart = median
            .zip(ahead)
            .map(|(median, ahead)| ahead.abs_diff(median));
        apart.is_some_and(|apart| apart > OFF_MILLIS_MAX)
    }

    /// The time that a step goes by, given what the clocks show and whether this node is alone.
    pub(super) fn read(&mut self, now: Now, alone: bool) -> Now {
        if broken!("wrong_clock") {
            return now;
        }
        let before = self.shown.replace(now);
        if let Some(before) = before {
            self.stood_still |= difference(now.wall, on_from(before, now.mono)) > GAINED_MILLIS;
            if was_set(before, now) {
                // What was heard was measured against another clock.
                self.others.clear();
                self.behind = None;
                self.last_right.get_or_insert(self.went_by);
                self.set_at = now.mono;
            }
        }
        let off = self.off();
        let agrees = |ahead: &Ahead| ahead.millis().unsigned_abs() <= OFF_MILLIS_MAX;
        let agreed = self.behind.is_some() || self.others.values().any(agrees);
        let alone = alone && self.set_at.plus_millis(ALONE_MILLIS) <= now.mono;
        if alone || (agreed && off.is_none()) {
            self.last_right = None;
        }
        let wall = match (off, self.last_right) {
            (Some(off), _) => Time(now.wall.0.saturating_add_signed(-off)),
            (None, Some(then)) => on_from(then, now.mono),
            (None, None) => now.wall,
        };
        self.went_by = Now { wall, ..now };
        if off.is_some() {
            // For when there are too few others to tell.
            self.last_right = Some(self.went_by);
        }
        self.went_by
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// The machine slept since the last step.
    pub fn slept(&mut self) {
        self.clock.stood_still = true;
    }

    /// After this node may have stood still: it leads again once others have answered what it says
    /// from now on, and its definitions are fresh once their leader has.
    pub(super) fn doubt_if_stood_still(&mut self, now: Instant) {
        let stood_still = std::mem::take(&mut self.clock.stood_still);
        if !stood_still {
            return;
        }
        self.definitions_lease.doubt(now);
        let rows = self.rows.iter_mut().map(Replica::consensus_mut);
        let leases = self
            .queues
            .iter_mut()
            .chain(self.remote_queues.replicas_mut());
        leases.for_each(|it| it.doubt_lease(now));
        self.leases.doubt();
        let queues = self.queues.iter_mut().map(Replica::consensus_mut);
        rows.chain(queues).for_each(|it| it.doubt(now));
    }
}

fn is_behind(ahead_millis: i64) -> bool {
    ahead_millis < -OFF_MILLIS_MAX.cast_signed()
}

/// Whether a clock on the wall was set between two looks at it.
fn was_set(before: Now, now: Now) -> bool {
    now.mono < before.mono
        || difference(now.wall, on_from(before, now.mono)).unsigned_abs() > OFF_MILLIS_MAX
}

/// What a clock that showed `then` shows at `mono`.
fn on_from(then: Now, mono: Instant) -> Time {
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

    /// Three nodes' clocks as the first of them sees them.
    struct Rig {
        clock: WallClock,
        now: Now,
        /// By how much the wall clock of this node and the others' are ahead.
        skews: [i64; 3],
        /// Milliseconds that the others' monotonic clocks counted, and this node's did not.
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

        /// Time goes by, with word of the others twice a second; by how much the time that steps
        /// go by is ahead in the end.
        fn pass(&mut self, millis: u64) -> i64 {
            let mut ahead = 0;
            for passed in 0..=millis / 50 {
                self.now.mono = self.now.mono.plus_millis(50);
                self.now.wall.0 += 50;
                let shown = Now {
                    wall: Time((self.true_time() + self.skews[0]) as u64),
                    ..self.now
                };
                ahead = self.clock.read(shown, false).wall.0 as i64 - self.true_time();
                if passed % 10 == 1 {
                    for (node, skew) in [(2, self.skews[1]), (3, self.skews[2])] {
                        let late = self.delay_millis;
                        let wall = Time((self.true_time() + skew - late) as u64);
                        let gained = self.others_gained * 1000;
                        let mono = Instant(self.now.mono.0 - late as u64 * 1000 + gained);
                        let came = self.now.mono;
                        self.clock
                            .answered(NodeId(node), Instant(came.0 - 2000 * late as u64));
                        self.clock.heard(NodeId(node), Now { mono, wall }, came);
                    }
                }
            }
            ahead
        }
    }

    #[test]
    fn clocks_that_are_a_little_apart_are_believed() {
        let mut rig = Rig::new([400, 0, -90]);
        assert_eq!(rig.clock.off(), None);
        assert_eq!(rig.pass(1000), 400);
        assert!(!rig.clock.is_off(NodeId(2)));
    }

    #[test]
    fn the_one_that_is_wrong_knows_it_and_the_others_do() {
        for wrong in [3_600_000, -3_600_000, 700] {
            let mut rig = Rig::new([wrong, 0, 10]);
            assert!(rig.clock.off().is_some_and(|off| (off - wrong).abs() < 20));
            assert!(rig.pass(1000).abs() < 20, "it goes by the others' time");
            let mut rig = Rig::new([0, 10, wrong]);
            assert_eq!(rig.clock.off(), None);
            assert_eq!(rig.pass(1000), 0);
            assert!(rig.clock.is_off(NodeId(3)));
            assert!(!rig.clock.is_off(NodeId(2)));
        }
    }

    #[test]
    fn a_clock_that_is_set_is_not_followed_before_others_were_heard() {
        let mut rig = Rig::new([0, 0, 0]);
        rig.skews[0] = 3_600_000;
        // Neither for a moment nor later.
        for _ in 0..100 {
            assert!(rig.pass(100).abs() < 10);
        }
        assert!(rig.clock.off().is_some());
        // also while there is only one other one,
        rig.clock.forget(NodeId(3));
        assert!(rig.pass(50).abs() < 10);
        // and once it is right again nothing moves.
        rig.skews[0] = 0;
        for _ in 0..100 {
            assert!(rig.pass(100).abs() < 10);
        }
        assert_eq!(rig.clock.off(), None);
        assert_eq!(rig.pass(50), 0);
    }

    #[test]
    fn another_clock_that_is_right_again_counts_at_once() {
        let mut rig = Rig::new([0, 3_600_000, 0]);
        rig.skews[1] = 0;
        rig.pass(1000);
        rig.skews[2] = 3_600_000;
        for _ in 0..100 {
            assert_eq!(rig.pass(100), 0);
        }
    }

    #[test]
    fn word_that_comes_late_does_not_make_a_clock_wrong() {
        let mut rig = Rig::new([0, 0, 0]);
        // Five seconds in which nothing comes, and then what was said at their beginning.
        let late = rig.now;
        rig.now.mono = rig.now.mono.plus_millis(5_000);
        rig.now.wall.0 += 5_000;
        rig.clock.read(rig.now, false);
        for node in [2, 3] {
            rig.clock.heard(NodeId(node), late, rig.now.mono);
        }
        assert_eq!(rig.clock.off(), None);
    }

    #[test]
    fn lasting_delay_of_all_messages_does_not_make_a_clock_wrong() {
        let mut rig = Rig::new([0, 0, 0]);
        rig.delay_millis = 3_000;
        for _ in 0..30 {
            assert_eq!(rig.pass(1_000), 0);
            assert_eq!(rig.clock.off(), None);
        }
    }

    #[test]
    fn what_waits_for_the_lane_is_not_late() {
        let mut rig = Rig::new([0, 0, 0]);
        for _ in 0..10 {
            let said = rig.now;
            rig.now.mono = rig.now.mono.plus_millis(2_000);
            rig.now.wall.0 += 2_000;
            rig.clock.read(rig.now, false);
            for node in [2, 3] {
                rig.clock.heard(NodeId(node), said, said.mono);
            }
        }
        assert_eq!((rig.clock.behind, rig.clock.off()), (Some(0), None));
    }

    #[test]
    fn nobody_judges_by_a_single_other_one() {
        let mut clock = WallClock::default();
        let mut now = Now {
            mono: Instant(0),
            wall: Time(1_000_000),
        };
        clock.read(now, false);
        let wall = Time(9_000_000);
        clock.heard(NodeId(2), Now { wall, ..now }, now.mono);
        assert_eq!(clock.off(), None);
        assert_eq!(clock.read(now, false), now);
        // A clock that is set is followed once the other one shows the same,
        let before = now;
        now.wall.0 += 3_600_000;
        clock.read(now, false);
        clock.heard(NodeId(2), before, now.mono);
        assert_eq!(clock.read(now, false), before);
        clock.heard(NodeId(2), now, now.mono);
        assert_eq!(clock.read(now, false), now);
        // and where there are no others after a while.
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
    fn a_clock_that_is_wrong_for_a_moment_changes_nothing_on_a_node_alone() {
        let mut clock = WallClock::default();
        let right = |seconds: u64| Now {
            mono: Instant(0).plus_millis(seconds * 1_000),
            wall: Time(1_700_000_000_000 + seconds * 1_000),
        };
        for seconds in 0..300 {
            let mut shown = right(seconds);
            match seconds {
                100..130 => shown.wall.0 += 7_200_000,
                150..190 => shown.wall.0 -= 7_200_000,
                _ => {}
            }
            assert_eq!(clock.read(shown, true), right(seconds), "{seconds}");
        }
    }

    #[test]
    fn a_node_notices_that_it_stood_still() {
        let mut rig = Rig::new([0, 0, 0]);
        let stood_still = |rig: &mut Rig| {
            rig.pass(1_000);
            std::mem::take(&mut rig.clock.stood_still)
        };
        assert!(!stood_still(&mut rig));
        // Its clock on the wall is put right.
        rig.skews[0] = 300;
        assert!(stood_still(&mut rig));
        assert!(!stood_still(&mut rig));
        rig.skews[0] = 0;
        assert!(
            !stood_still(&mut rig),
            "nothing passes in less than no time"
        );
        // Both of its clocks stood still: others' have gone on.
        (rig.others_gained, rig.skews) = (900, [0, 900, 900]);
        assert!(stood_still(&mut rig));
        assert!(!stood_still(&mut rig));
    }

    #[test]
    fn the_first_word_of_a_node_may_be_late() {
        let mut rig = Rig::new([0, 0, 0]);
        rig.clock.forget(NodeId(2));
        let said = rig.now;
        rig.now.mono = rig.now.mono.plus_millis(1_500);
        rig.now.wall.0 += 1_500;
        rig.clock.read(rig.now, false);
        rig.clock.heard(NodeId(2), said, rig.now.mono);
        rig.pass(1_000);
        assert!(!rig.clock.stood_still);
    }
}
