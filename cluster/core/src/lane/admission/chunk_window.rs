//! Limits the chunks of broadcasts that a node has in flight, across all shards.
//!
//! A chunk's outcome waits behind the deliveries and acknowledgements of earlier chunks. A small
//! window therefore slows a broadcast to the speed of the cluster, and keeps the waits of other
//! publishers short. It also bounds the copies of a large body, of which each shard logs its own.
//!
//! This window acts before batches are numbered, and limits the work of consumers.
//! [`super::large_entries`] acts on numbered entries, and limits the time that they occupy the
//! disk.
//!
//! Invariant: waiting shards get their turns in the order in which they asked.

use std::collections::{BTreeMap, VecDeque};

use crate::ids::{Instant, ShardId};
use crate::replica::RoundSize;
use crate::timing::FAILOVER_MILLIS;

/// The number of full chunks that a node without peers may have in flight. Each peer adds one,
/// because it shares the work.
const CHUNKS_MIN: usize = 3;
/// The limit on copied body bytes in flight. Beyond it, no new round of chunks begins.
const COPIED_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct ChunkWindow {
    /// Each shard's round of chunks in flight, and the time until which it occupies the window.
    in_flight: BTreeMap<ShardId, (RoundSize, Instant)>,
    waiting: VecDeque<ShardId>,
    /// The shard that may begin a round in this step.
    granted: Option<ShardId>,
}

impl ChunkWindow {
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.waiting.is_empty() && self.granted.is_none()
    }

    /// Returns whether the shard may begin a round now.
    pub(crate) fn take_turn(&mut self, shard: ShardId) -> bool {
        self.granted.take_if(|it| *it == shard).is_some()
    }

    pub(crate) fn begin(&mut self, shard: ShardId, size: RoundSize, now: Instant) {
        if size.work > 0 {
            self.in_flight
                .insert(shard, (size, now.plus_millis(FAILOVER_MILLIS)));
        }
    }

    pub(crate) fn end(&mut self, shard: ShardId) {
        self.in_flight.remove(&shard);
    }

    pub(crate) fn wait(&mut self, shard: ShardId) {
        if !self.waiting.contains(&shard) {
            self.waiting.push_back(shard);
        }
    }

    /// Chooses the shard that may begin a round in the next step. A round causes no work while its
    /// leader is unreachable.
    pub(crate) fn grant(
        &mut self,
        peers: usize,
        is_reachable: impl Fn(ShardId) -> bool,
        now: Instant,
    ) -> Option<ShardId> {
        self.in_flight.retain(|_, it| now < it.1);
        let active = self.in_flight.iter().filter(|it| is_reachable(*it.0));
        let work: usize = active.map(|(_, it)| it.0.work).sum();
        let copied: usize = self.in_flight.values().map(|it| it.0.copied_bytes).sum();
        let is_open =
            work < (CHUNKS_MIN + peers) * RoundSize::FULL_CHUNK && copied < COPIED_BYTES_MAX;
        self.granted = self.waiting.pop_front_if(|_| is_open);
        self.granted
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting.front()?;
        self.in_flight.values().map(|it| it.1).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first shard without a reachable leader.
    const UNREACHABLE: u32 = 100;

    /// Begins rounds until the window is full, and returns their shards.
    fn fill(window: &mut ChunkWindow, work: usize, now: Instant) -> Vec<u32> {
        let mut begun = Vec::new();
        while let Some(shard) = window.grant(0, |it| it.0 < UNREACHABLE, now) {
            assert!(window.take_turn(shard) && !window.take_turn(shard));
            window.begin(
                shard,
                RoundSize {
                    work,
                    copied_bytes: 0,
                },
                now,
            );
            begun.push(shard.0);
        }
        begun
    }

    #[test]
    fn shards_take_turns_and_unanswered_chunks_leave_the_window_after_a_timeout() {
        let (mut window, full) = (ChunkWindow::default(), RoundSize::FULL_CHUNK);
        (1..=5).for_each(|shard| window.wait(ShardId(shard)));
        assert_eq!(fill(&mut window, full, Instant(0)), [1, 2, 3]);
        window.end(ShardId(1));
        window.wait(ShardId(1));
        assert_eq!(fill(&mut window, full, Instant(0)), [4]);
        let later = window.deadline().unwrap();
        assert_eq!(fill(&mut window, full, later), [5, 1]);
    }

    #[test]
    fn unreachable_shards_do_not_delay_the_others() {
        let mut window = ChunkWindow::default();
        let shards = Vec::from_iter((UNREACHABLE..UNREACHABLE + 20).chain([1]));
        shards.iter().for_each(|shard| window.wait(ShardId(*shard)));
        assert_eq!(fill(&mut window, RoundSize::FULL_CHUNK, Instant(0)), shards);
    }

    #[test]
    fn small_chunks_take_less_of_the_window() {
        let mut window = ChunkWindow::default();
        (1..=64).for_each(|shard| window.wait(ShardId(shard)));
        let begun = fill(&mut window, RoundSize::FULL_CHUNK / 16, Instant(0));
        assert_eq!(begun.len(), 16 * CHUNKS_MIN);
    }
}
