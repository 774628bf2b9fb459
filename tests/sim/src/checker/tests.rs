//! Tests that the checker reports each kind of violation.

use super::*;

fn key(seq: u64) -> MessageKey {
    MessageKey {
        queue: 2,
        publisher: 2,
        seq,
    }
}

fn names(checker: &Checker) -> Vec<&'static str> {
    checker
        .violations()
        .iter()
        .map(|violation| violation.invariant)
        .collect()
}

#[test]
fn correct_run_has_no_violations() {
    let mut checker = Checker::default();
    for seq in 1..=3 {
        checker.published(key(seq), false, None);
        checker.confirmed(key(seq));
        checker.delivered(9, key(seq), false, true);
    }
    checker.delivered(9, key(2), true, true);
    for seq in 1..=3 {
        checker.acknowledged(key(seq));
    }
    checker.drained();
    assert_eq!(names(&checker), Vec::<&str>::new());
}

#[test]
fn each_violation_is_reported_under_its_invariant() {
    let mut checker = Checker::default();
    checker.delivered(9, key(1), false, true);
    checker.published(key(2), false, None);
    checker.published(key(3), false, None);
    checker.delivered(9, key(3), false, true);
    checker.delivered(9, key(2), false, true);
    checker.delivered(9, key(2), false, true);
    checker.acknowledged(key(3));
    checker.delivered(9, key(3), true, true);
    checker.published(key(4), false, None);
    checker.confirmed(key(4));
    checker.drained();
    assert_eq!(
        names(&checker),
        [
            "no-ghosts",
            "fifo",
            "once-in",
            "fifo",
            "no-ghosts",
            "confirmed-survives"
        ]
    );
}

#[test]
fn message_may_disappear_only_after_its_ttl() {
    let mut checker = Checker::default();
    checker.published(key(1), false, Some(50));
    checker.confirmed(key(1));
    checker.now = Time(50);
    checker.drained();
    assert_eq!(names(&checker), Vec::<&str>::new());
    checker.now = Time(49);
    checker.drained();
    assert_eq!(names(&checker), ["confirmed-survives"]);
}

#[test]
fn delivery_of_an_expired_message_is_a_violation() {
    let mut checker = Checker::default();
    for (seq, ttl) in [(1, Some(50)), (2, Some(80)), (3, None)] {
        checker.published(key(seq), false, ttl);
        checker.confirmed(key(seq));
    }
    checker.now = Time(50);
    checker.nothing_is_in_flight();
    for seq in 1..=3 {
        checker.delivered(9, key(seq), false, true);
    }
    assert_eq!(names(&checker), ["lives-as-long"]);
}

#[test]
fn unlogged_queue_may_be_lost_in_a_crash() {
    let mut checker = Checker::default();
    checker.published(key(1), true, None);
    checker.confirmed(key(1));
    checker.node_died();
    checker.drained();
    assert_eq!(names(&checker), Vec::<&str>::new());
}
