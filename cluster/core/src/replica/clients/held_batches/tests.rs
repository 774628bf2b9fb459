//! Tests that a batch does not overtake the inputs on which its result depends.

use super::*;
use crate::batch::{Batch, Kind};
use crate::ids::{Index, Instant, Now};
use crate::peer_message::{HeartbeatRound, PeerMessage, open};
use crate::replica::clients::tests::with_resources;
use crate::rows::Version;
use crate::send_buffer::joined;
use crate::testing::{Stub, replica_of};

const NODE: NodeId = NodeId(2);

/// A leader, the origin of [`NODE`], and the origin of another node.
fn leader() -> (Replica<Stub, u32>, [OriginId; 2]) {
    let mut replica = replica_of(Stub);
    let mut head = replica.head();
    let origins = [2, 3].map(|it| head.origins.open(NodeId(it), Incarnation(1), Index(it)));
    replica.state.restore(head);
    replica.serving_term = Some(Term(1));
    (replica, origins)
}

/// Returns whether the batch is proposed.
fn offer(leader: &mut Replica<Stub, u32>, origin: OriginId, seq: u64, command: &[u8]) -> bool {
    let entry = Batch::of(command).seal(Header {
        kind: Kind::Numbered,
        commands: 1,
        origin,
        seq: Seq(seq),
        acked_below: Seq(1),
        time: Time(0),
    });
    leader.propose_batch(entry, Time(0))
}

/// Handles an input of [`NODE`], and returns the number of batches that this releases.
fn input(leader: &mut Replica<Stub, u32>, claim: u64, seq: u64) -> u64 {
    let bytes = [Bytes::new()];
    assert!(leader.remote_clients.handle_input(
        NODE,
        Incarnation(claim),
        Seq(seq),
        &bytes,
        Instant(0)
    ));
    with_resources(|resources| assert!(leader.handle_stalled(Version(0), resources).is_ok()));
    let before = leader.consensus.hard().commit;
    leader.propose_or_forward(Now::default(), Version(0), &mut Mail::default());
    leader.consensus.hard().commit.0 - before.0
}

#[test]
fn dependent_batch_waits_for_earlier_inputs_and_delays_only_its_own_origin() {
    let (mut leader, [origin, other]) = leader();
    leader.handle_report(NODE, (Term(1), Incarnation(1)), origin, Seq(2));
    assert!(offer(&mut leader, origin, 1, b"ordinary"));
    assert!(!offer(&mut leader, origin, 2, Stub::DEPENDENT));
    leader.handle_report(NODE, (Term(1), Incarnation(1)), origin, Seq(9));
    assert!(!offer(&mut leader, origin, 2, Stub::DEPENDENT));
    assert!(!offer(&mut leader, origin, 3, b"ordinary"));
    assert!(offer(&mut leader, other, 1, Stub::DEPENDENT));
    assert_eq!([1, 2, 3].map(|seq| input(&mut leader, 1, seq)), [0, 2, 0]);
}

#[test]
fn held_batch_waits_for_the_inputs_that_a_new_claim_resends() {
    let (mut leader, [origin, _]) = leader();
    leader.handle_report(NODE, (Term(1), Incarnation(1)), origin, Seq(1));
    assert!(!offer(&mut leader, origin, 1, Stub::DEPENDENT));
    assert_eq!(input(&mut leader, 2, 1), 0);
    leader.handle_report(NODE, (Term(1), Incarnation(2)), origin, Seq(3));
    assert_eq!([2, 3].map(|seq| input(&mut leader, 2, seq)), [0, 1]);
}

#[test]
fn report_precedes_the_batches_on_their_connection() {
    let (mut node, origin) = (replica_of(Stub), OriginId(4));
    node.detach();
    node.newest_leader = Some((Term(2), NODE));
    node.track_leader();
    node.origin.opened(origin, Incarnation(1));
    with_resources(|resources| {
        node.submit_input((), resources);
        node.send_inputs(Version(0), resources);
    });
    assert!(node.push(Batch::of(b"publish"), 0, Now::default()));
    let (mut mail, mut envelopes) = (Mail::default(), Vec::new());
    node.propose_or_forward(Now::default(), Version(0), &mut mail);
    mail.take(HeartbeatRound::None, &mut envelopes);
    assert_eq!(envelopes.len(), 1);
    let mut messages = open(&joined(&envelopes[0].parts)).expect("is well-formed");
    assert!(matches!(
        messages.pop(),
        Some((_, PeerMessage::Propose { .. }))
    ));
    let last = Seq(1);
    let report = PeerMessage::Client {
        term: Term(2),
        incarnation: node.client.incarnation,
        message: ClientMessage::InputsSent { origin, last },
    };
    assert_eq!(messages.pop().map(|it| it.1), Some(report));
}
