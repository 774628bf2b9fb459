//! The inputs that threads have submitted to a lane, and the tasks that wait until the lane has
//! handled theirs.
//!
//! Inputs are only counted. The lane handles a few kinds out of order, so a [`Receipt`] is good for
//! back-pressure, but does not prove that an input has had its effect.
//!
//! Invariant: a waiting task is returned for waking once, by the first report that covers its
//! receipt. A lane that has no inputs left covers all receipts.

use std::collections::VecDeque;
use std::sync::MutexGuard;
use std::task::{Poll, Waker};

use warren_cluster_core::ids::Now;

use crate::util::clock::Clock;

/// The queue shrinks to this capacity after a burst.
const INPUTS_KEPT: usize = 1024;

/// The position of submitted inputs among all inputs of a lane. Only one task may poll it.
#[derive(Clone, Debug)]
pub struct Receipt {
    position: u64,
    /// The task's waker is already registered.
    is_awaited: bool,
}

#[derive(Debug)]
pub(crate) struct Submissions<I> {
    inputs: VecDeque<I>,
    /// The number of inputs that steps have taken from `inputs` since the start.
    collected: u64,
    /// The number of collected inputs that the lane has handled.
    handled: u64,
    /// The tasks that wait, with the positions of their receipts.
    waiters: Vec<(u64, Waker)>,
}

impl<I> Submissions<I> {
    pub(crate) fn new() -> Self {
        Self {
            inputs: VecDeque::new(),
            collected: 0,
            handled: 0,
            waiters: Vec::new(),
        }
    }

    pub(crate) fn push_back(&mut self, input: I) {
        self.inputs.push_back(input);
    }

    pub(crate) fn extend(&mut self, inputs: impl IntoIterator<Item = I>) -> Receipt {
        self.inputs.extend(inputs);
        Receipt {
            position: self.collected + self.inputs.len() as u64,
            is_awaited: false,
        }
    }

    /// The number of inputs that no step has collected yet.
    pub(crate) fn len(&self) -> usize {
        self.inputs.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inputs.is_empty()
    }

    /// Moves all inputs to the lane's own queues. Returns the number collected since the start.
    fn collect(&mut self, into: &mut impl Extend<I>) -> u64 {
        self.collected += self.inputs.len() as u64;
        into.extend(self.inputs.drain(..));
        self.inputs.shrink_to(INPUTS_KEPT);
        self.collected
    }

    /// Records that the lane has handled this many inputs since the start, and returns the tasks to
    /// wake. Threads report after they have released the lane, so reports can be out of order.
    pub(crate) fn report_handled(&mut self, count: u64) -> Vec<Waker> {
        self.handled = self.handled.max(count);
        let handled = self.handled;
        let due = self.waiters.extract_if(.., |it| it.0 <= handled);
        due.map(|(_, waker)| waker).collect()
    }

    pub(crate) fn poll_handled(&mut self, receipt: &mut Receipt, waker: &Waker) -> Poll<()> {
        if receipt.position <= self.handled {
            return Poll::Ready(());
        }
        if !std::mem::replace(&mut receipt.is_awaited, true) {
            self.waiters.push((receipt.position, waker.clone()));
        }
        Poll::Pending
    }
}

/// Collects the inputs of a step. Returns the total number collected, and the step's time.
///
/// The clock is read last, because the thread can be delayed at any point. If a heartbeat or a
/// lease request were newer than its step's time, this node could act before the sender's lease
/// expires.
pub(crate) fn begin_step<I>(
    mut submissions: MutexGuard<'_, Submissions<I>>,
    into: &mut impl Extend<I>,
    clock: Clock,
) -> (u64, Now) {
    let collected = submissions.collect(into);
    drop(submissions);
    (collected, clock.now())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use warren_cluster_core::ids::Instant;

    use super::*;

    fn is_handled(submissions: &mut Submissions<u8>, receipt: &mut Receipt) -> bool {
        submissions.poll_handled(receipt, Waker::noop()).is_ready()
    }

    #[test]
    fn task_is_woken_once_when_the_lane_has_handled_its_inputs() {
        let (mut submissions, mut lane) = (Submissions::new(), Vec::new());
        let mut first = submissions.extend([1, 2]);
        let mut second = submissions.extend([3]);
        for _ in 0..2 {
            assert!(!is_handled(&mut submissions, &mut first));
            assert!(!is_handled(&mut submissions, &mut second));
        }
        assert_eq!(submissions.collect(&mut lane), 3);
        assert_eq!(lane, [1, 2, 3]);
        assert!(submissions.report_handled(1).is_empty());
        assert_eq!(submissions.report_handled(2).len(), 1);
        assert!(is_handled(&mut submissions, &mut first));
        assert!(!is_handled(&mut submissions, &mut second));
        assert_eq!(submissions.report_handled(3).len(), 1);
        assert!(is_handled(&mut submissions, &mut second));
    }

    #[test]
    fn step_does_not_cover_inputs_that_were_submitted_while_it_ran() {
        let (mut submissions, mut lane) = (Submissions::new(), Vec::new());
        submissions.push_back(1);
        let collected = submissions.collect(&mut lane);
        let mut late = submissions.extend([2]);
        assert!(!is_handled(&mut submissions, &mut late));
        assert!(submissions.report_handled(collected).is_empty());
        let collected = submissions.collect(&mut lane);
        assert_eq!(submissions.report_handled(collected).len(), 1);
    }

    /// The task would otherwise wait for a further step, which an idle lane does not run.
    #[test]
    fn late_report_of_an_earlier_step_does_not_make_a_task_wait() {
        let (mut submissions, mut lane) = (Submissions::new(), Vec::new());
        let mut receipt = submissions.extend([1, 2]);
        submissions.collect(&mut lane);
        submissions.report_handled(2);
        submissions.report_handled(1);
        assert!(is_handled(&mut submissions, &mut receipt));
    }

    #[test]
    fn time_of_a_step_includes_a_delay_while_its_inputs_are_collected() {
        struct SlowInbox {
            clock: Clock,
            filled_at: Instant,
        }
        impl Extend<()> for SlowInbox {
            fn extend<T: IntoIterator<Item = ()>>(&mut self, _: T) {
                self.filled_at = self.clock.mono().next();
                while self.clock.mono() < self.filled_at {
                    std::hint::spin_loop();
                }
            }
        }
        let clock = Clock::start();
        let mut inbox = SlowInbox {
            clock,
            filled_at: Instant(u64::MAX),
        };
        let submissions = Mutex::new(Submissions::new());
        let (_, now) = begin_step(submissions.lock().expect("unused"), &mut inbox, clock);
        assert!(now.mono >= inbox.filled_at);
    }
}
