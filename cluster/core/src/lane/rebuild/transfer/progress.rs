//! Decides from a receiver's requests whether its transfer makes progress.
//!
//! A request alone proves nothing: a receiver repeats it while responses are lost, and starts over
//! if it cannot use them. Only a receiver that gets further than before makes progress.

use crate::ids::Instant;
use crate::peer_message::{BodyOf, TransferKind};
use crate::timing::TRANSFER_STALL_MILLIS;

/// The part of the state that a request is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Chunk(u64),
    Bodies(BodyOf),
    /// The receiver compares or saves the state. It limits the time for that itself.
    LocalWork,
}

pub(super) struct Progress {
    last: Option<Step>,
    /// The number of steps since the receiver last started over, and the highest such number.
    steps: u64,
    steps_max: u64,
    /// No earlier attempt has reached the last step.
    is_ahead: bool,
    made_at: Instant,
}

impl Progress {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last: None,
            steps: 0,
            steps_max: 0,
            is_ahead: false,
            made_at: now,
        }
    }

    pub(super) fn handle_request(&mut self, request: &TransferKind, now: Instant) {
        let step = match request {
            TransferKind::Pull { offset } => Step::Chunk(*offset),
            TransferKind::PullBodies(it) => {
                it.first().map_or(Step::LocalWork, |it| Step::Bodies(*it))
            }
            _ => return,
        };
        if self.last.replace(step) != Some(step) {
            self.steps = if step == Step::Chunk(0) {
                1
            } else {
                self.steps + 1
            };
            self.is_ahead = self.steps > self.steps_max;
            self.steps_max = self.steps_max.max(self.steps);
        } else if step != Step::LocalWork {
            return;
        }
        if self.is_ahead {
            self.made_at = now;
        }
    }

    pub(super) fn has_stalled(&self, now: Instant) -> bool {
        self.made_at.plus_millis(TRANSFER_STALL_MILLIS) <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(offset: u64) -> TransferKind {
        TransferKind::Pull { offset }
    }

    fn bodies(id: u64) -> TransferKind {
        TransferKind::PullBodies(vec![BodyOf { key: 1, id, len: 1 }])
    }

    fn local_work() -> TransferKind {
        TransferKind::PullBodies(Vec::new())
    }

    /// Whether a transfer with one request per second stalls within a hundred seconds.
    fn stalls(request: impl Fn(u64) -> TransferKind) -> bool {
        let mut progress = Progress::new(Instant(0));
        (0..100).any(|second| {
            let now = Instant(0).plus_millis(second * 1_000);
            progress.handle_request(&request(second), now);
            progress.has_stalled(now)
        })
    }

    #[test]
    fn slow_receiver_makes_progress() {
        assert!(!stalls(|second| chunk(second / 10)));
        assert!(!stalls(|second| bodies(second / 10)));
        assert!(!stalls(|_| local_work()));
    }

    #[test]
    fn receiver_that_keeps_starting_over_makes_no_progress() {
        let attempt = [chunk(0), chunk(9), bodies(1), local_work(), local_work()];
        assert!(stalls(|second| attempt[second as usize % 5].clone()));
    }
}
