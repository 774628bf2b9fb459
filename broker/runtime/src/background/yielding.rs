//! Long loops that leave their core to whoever waits for it.
//!
//! Linux gives even a thread of the lowest priority its turn now and then, and then lets it run
//! until the next tick: milliseconds, for which threads of the message path wait behind it.
//!
//! Always holds: where all cores are busy, yielding costs a batch thread no more than
//! [`WAIT_TIMES`] its work in the long run.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use super::{CLASS, Class};

/// Steps between two looks at the clock. The longest, a row of a list, takes 4 µs.
const STEPS_AT_ONCE: u32 = 16;
/// Work between two yields.
const QUANTUM: Duration = Duration::from_micros(50);
const WAIT_TIMES: u32 = 3;
/// Waiting that needs no work ahead of it: a page's worth.
const DEBT_MAX: Duration = Duration::from_millis(20);

thread_local! {
    static BUDGET: RefCell<Budget> = const { RefCell::new(Budget::NEW) };
}

struct Budget {
    steps: u32,
    /// The end of the present quantum.
    until: Option<Instant>,
    /// Time in yields that no work has made up for.
    debt: Duration,
}

impl Budget {
    const NEW: Self = Self {
        steps: 0,
        until: None,
        debt: Duration::ZERO,
    };

    /// `wait` yields, and gives the time after that.
    fn look(&mut self, class: Class, now: Instant, wait: impl FnOnce() -> Instant) {
        if self.until.is_some_and(|until| now < until) {
            return;
        }
        self.debt = self.debt.saturating_sub(QUANTUM * WAIT_TIMES);
        let may_wait = class == Class::Idle || self.debt < DEBT_MAX;
        let back = if may_wait { wait() } else { now };
        self.debt += back - now;
        self.until = Some(back + QUANTUM);
    }
}

/// A step of a long loop, under no lock that the message path takes. Only background threads yield.
#[inline]
pub fn yield_point() {
    BUDGET.with_borrow_mut(|budget| {
        budget.steps = budget.steps.wrapping_add(1);
        if budget.steps.is_multiple_of(STEPS_AT_ONCE) {
            yield_if_due(budget);
        }
    });
}

#[cold]
fn yield_if_due(budget: &mut Budget) {
    if let Some(class) = CLASS.get() {
        budget.look(class, Instant::now(), || {
            std::thread::yield_now();
            Instant::now()
        });
    }
}

/// The same items, with a [`yield_point`] at each.
pub fn yielding<I: IntoIterator>(items: I) -> impl Iterator<Item = I::Item> {
    items.into_iter().inspect(|_| yield_point())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Yields in a second of work, where each takes so long.
    fn yields(class: Class, each: Duration) -> u32 {
        let (mut budget, mut now, mut count) = (Budget::NEW, Instant::now(), 0);
        for _ in 0..100_000 {
            now += Duration::from_micros(10);
            budget.look(class, now, || {
                (now, count) = (now + each, count + 1);
                now
            });
        }
        count
    }

    #[test]
    fn a_thread_yields_after_each_quantum_where_others_need_little() {
        assert_eq!(yields(Class::Batch, 2 * QUANTUM), 20_000);
    }

    #[test]
    fn on_a_full_core_only_an_idle_thread_goes_on_yielding() {
        let each = Duration::from_millis(100);
        assert_eq!(yields(Class::Batch, each), 31);
        assert_eq!(yields(Class::Idle, each), 20_000);
    }
}
