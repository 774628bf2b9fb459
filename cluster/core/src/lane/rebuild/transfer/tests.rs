//! Tests how the sender of a checkpoint responds if it lacks a requested body.

use super::{BodyOf, Request};
use crate::testing::{NoBodies, Stub};

fn request() -> Request {
    let (key, id, len) = (1, 1, 1);
    Request {
        wanted: vec![BodyOf { key, id, len }],
        ..Request::default()
    }
}

/// Otherwise no copy would be left once all other replicas have been replaced.
#[test]
fn current_leader_waits_for_another_nodes_copy_of_a_missing_body() {
    let mut request = request();
    assert!(!request.find(&Stub, &mut NoBodies, true));
    assert!(request.found.is_empty());
}

/// The message may be settled by an entry that cannot be committed without the receiver.
#[test]
fn leader_with_unapplied_entries_does_not_wait_for_a_missing_body() {
    let mut request = request();
    assert!(request.find(&Stub, &mut NoBodies, false));
    assert_eq!(request.found, [None]);
}
