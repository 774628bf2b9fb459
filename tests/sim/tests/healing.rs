//! Tests that a single-node simulation runs to its end before the final checks.

use warren_sim::trace::Trace;
use warren_sim::world::run;

/// This seed discards corrupt messages while a dead letter waits for its next routing attempt.
#[test]
fn pending_dead_letter_is_not_mistaken_for_a_corrupt_message() {
    assert_eq!(run(318, 20_000, Trace::new(false)).violations, []);
}
