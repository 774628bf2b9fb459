//! Tests how a leader numbers, acknowledges and commits the inputs of other nodes.

use super::*;
use crate::consensus::CommitOffer;
use crate::ids::{Index, Now, ReplicaId};
use crate::limits::Limits;
use crate::log::{self, Log};
use crate::peer_message::{HeartbeatRound, open};
use crate::rows::Rows;
use crate::testing::{Stub, replica, replica_of};

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);

fn remote() -> RemoteClient {
    RemoteClient::new(Incarnation(1), Instant(0))
}

#[test]
fn entry_in_flight_does_not_acknowledge_the_inputs_of_a_newer_claim() {
    let mut remote_clients = RemoteClients::default();
    let handled = |remote_clients: &mut RemoteClients, seq| {
        remote_clients.work(OTHER, ME).expect("is there").handled = Seq(seq);
        remote_clients.flushed(false);
    };
    remote_clients.begin(OTHER, remote());
    handled(&mut remote_clients, 144);
    remote_clients.sealed(ME);
    // The node is declared down, and then sends a new claim.
    remote_clients.begin(OTHER, remote());
    handled(&mut remote_clients, 2);
    remote_clients.sealed(ME);
    let acked_below = |remote_clients: &mut RemoteClients| {
        remote_clients
            .work(OTHER, ME)
            .expect("is there")
            .acked_below
    };
    remote_clients.applied(ME);
    assert_eq!(acked_below(&mut remote_clients), Seq(0));
    remote_clients.applied(ME);
    assert_eq!(acked_below(&mut remote_clients), Seq(2));
}

#[test]
fn leader_watches_a_node_that_has_claimed_until_it_is_declared_down() {
    let mut replica = replica();
    let mut head = replica.head();
    head.origins.open(OTHER, Incarnation(1), Index(1));
    replica.state.restore(head);
    replica.serving_term = Some(Term(1));
    replica.remote_clients.begin(OTHER, remote());
    assert!(replica.watches_nodes() && !replica.waits_for_nodes());
    replica
        .remote_clients
        .declared_down
        .insert(OTHER, Instant(0));
    assert!(!replica.watches_nodes());
}

/// A duplicate of a claim can arrive after the node was declared down. If it were accepted, the
/// node would mistake new deliveries for earlier ones.
#[test]
fn old_claim_does_not_readmit_a_node_that_was_declared_down() {
    let mut replica = replica();
    let claims = |replica: &mut Replica<_, _>, incarnation| {
        replica.remote_clients.handle_input(
            OTHER,
            Incarnation(incarnation),
            Seq(1),
            &[Bytes::new()],
            Instant(0),
        )
    };
    assert!(claims(&mut replica, 7));
    assert!(claims(&mut replica, 7), "the same once more");
    replica.remote_clients.nodes.remove(&OTHER);
    assert!(claims(&mut replica, 7), "it is asked for a new one later");
    assert!(!replica.remote_clients.nodes.contains_key(&OTHER));
    assert!(claims(&mut replica, 8));
    assert_eq!(
        replica.remote_clients.nodes[&OTHER].receiver.received,
        Seq(1)
    );
}

fn leader() -> Replica<Rows, u32> {
    let mut replica = replica();
    replica.serving_term = Some(Term(1));
    replica
}

/// Ends a step at `micros`. Returns the last input received and the last one committed, if the
/// replica sends an acknowledgement.
fn end_step(replica: &mut Replica<Rows, u32>, micros: u64) -> Option<(u64, u64)> {
    let (mut mail, mut envelopes) = (Mail::default(), Vec::new());
    replica.transmit(&Limits::default(), &mut mail, Instant(micros));
    mail.take(HeartbeatRound::None, &mut envelopes);
    let messages = open(&joined(&envelopes.pop()?.parts)).expect("is well-formed");
    messages.into_iter().find_map(|(_, message)| match message {
        PeerMessage::Client {
            message:
                ClientMessage::Ack {
                    received,
                    acked_below,
                    ..
                },
            ..
        } => Some((received.0, acked_below.0)),
        _ => None,
    })
}

/// Runs a step in which the input `seq` arrives.
fn step(replica: &mut Replica<Rows, u32>, seq: u64, micros: u64) -> Option<(u64, u64)> {
    let (bytes, now) = ([Bytes::new()], Instant(micros));
    assert!(
        replica
            .remote_clients
            .handle_input(OTHER, Incarnation(1), Seq(seq), &bytes, now)
    );
    end_step(replica, micros)
}

#[test]
fn inputs_and_their_commit_are_acknowledged_together_at_the_deadline() {
    let mut replica = leader();
    assert_eq!(step(&mut replica, 1, 100), Some((1, 0)));
    assert_eq!(replica.deadline(), None);
    assert_eq!(step(&mut replica, 2, 200), None);
    assert_eq!(step(&mut replica, 3, 300), None);
    let work = replica.remote_clients.work(OTHER, ME).expect("is there");
    work.acked_below = Seq(2);
    assert_eq!(end_step(&mut replica, 400), None);
    assert_eq!(replica.deadline(), Some(Instant(10_000)));
    assert_eq!(end_step(&mut replica, 10_000), Some((3, 2)));
    assert_eq!(replica.deadline(), None);

    let work = replica.remote_clients.work(OTHER, ME).expect("is there");
    work.acked_below = Seq(3);
    assert_eq!(end_step(&mut replica, 10_100), None);
    assert_eq!(replica.deadline(), Some(Instant(20_000)));
    assert_eq!(end_step(&mut replica, 20_000), Some((3, 3)));
    assert_eq!(replica.deadline(), None);
}

#[test]
fn burst_of_inputs_is_acknowledged_before_the_window_fills() {
    let mut replica = leader();
    let acks = (1..=200).filter_map(|seq| step(&mut replica, seq, 0));
    assert_eq!(Vec::from_iter(acks.map(|it| it.0)), [1, 65, 129, 193]);
}

#[test]
fn gap_is_reported_without_delay() {
    let mut replica = leader();
    step(&mut replica, 1, 0);
    assert_eq!(step(&mut replica, 2, 0), None);
    assert_eq!(step(&mut replica, 4, 0), Some((2, 0)));
}

#[test]
fn node_delays_the_acknowledgement_of_effects_only_while_it_has_a_claim() {
    let mut replica = replica();
    replica.client.claimed = Some((Term(1), OTHER));
    for (seq, expected) in [(1, Some((1, 0))), (2, None)] {
        assert!(replica.client.receiver.take(Seq(seq)));
        assert_eq!(end_step(&mut replica, 0), expected);
    }
    assert_eq!(replica.deadline(), Some(Instant(100_000)));
    assert_eq!(end_step(&mut replica, 100_000), Some((2, 0)));
    assert!(replica.client.receiver.take(Seq(3)));
    replica.client.restart_claim();
    assert_eq!(replica.deadline(), None);
}

/// The claim does not list such a delivery, so the leader gives its message to another consumer.
#[test]
fn deliveries_made_before_a_claim_are_not_sent_after_it() {
    let mut replica = replica_of(Stub);
    replica.serving_term = Some(Term(1));
    with_resources(|resources| {
        resources.effects.push(OTHER);
        assert!(replica.remote_clients.handle_input(
            OTHER,
            Incarnation(1),
            Seq(1),
            &[Bytes::new()],
            Instant(0)
        ));
        replica.route(&mut Vec::new(), resources);
        assert_eq!(replica.channel_bytes(), 0, "the claim has only arrived");

        resources.effects.extend([OTHER, ME]);
        assert!(replica.handle_stalled(Version(0), resources).is_ok());
        assert_eq!(*resources.effects, [ME]);

        resources.effects.push(OTHER);
        replica.route(&mut Vec::new(), resources);
        assert!(replica.channel_bytes() > 0, "a later delivery is sent");
    });
}

pub(super) fn with_resources(test: impl FnOnce(&mut StepResources<'_, NodeId>)) {
    let mut log = Log::blank(log::Options::new(1));
    let mut resources = StepResources {
        now: Now::default(),
        bodies: log.bodies(crate::ids::ShardId(1)),
        effects: &mut Vec::new(),
        mail: &mut Mail::default(),
        definitions_version: Version(0),
        busy_shards: 0,
        bulk_queues: 1,
        limits: &Limits::default(),
        allowance: None,
        checkpoint: None,
    };
    test(&mut resources);
}

/// A batch waits for the position of an input, which differs from the number of its item.
#[test]
fn inputs_share_items_and_are_counted_individually() {
    let mut replica = replica_of(Stub);
    replica.client.claimed = Some((Term(1), OTHER));
    with_resources(|resources| replica.send_all([(); 300].into_iter(), Version(0), resources));
    assert_eq!(replica.client.last, Seq(3));
    replica.client.sender.acked(Seq(2), Instant(0));
    assert_eq!(replica.client.acked_inputs(), 256);
}

/// A leader that has offered an entry, and has not applied it.
fn offering_leader() -> Replica<Stub, u32> {
    let mut replica = replica_of(Stub);
    replica.serving_term = Some(Term(1));
    replica.remote_clients.offers.record(CommitOffer {
        to: ReplicaId(2),
        term: Term(1),
        index: Index(1),
    });
    replica
}

/// An item that counted as handled would be acknowledged, and a new leader would not get its rest.
#[test]
fn item_is_not_handled_while_one_of_its_reads_waits_for_an_offered_entry() {
    let mut replica = offering_leader();
    let mut remote = remote();
    remote.work.handled = Seq(5);
    remote.stalled.push_back((Seq(5), Version(0), Bytes::new()));
    replica.remote_clients.begin(OTHER, remote);
    for (applied, handled) in [(0, 4), (1, 5)] {
        let mut head = replica.head();
        head.applied.0 = Index(applied);
        replica.state.restore(head);
        assert_eq!(replica.release_reads(Instant(0)), applied == 1);
        with_resources(|it| assert!(replica.handle_stalled(Version(0), it).is_ok()));
        assert_eq!(
            replica.remote_clients.nodes[&OTHER].work.handled,
            Seq(handled)
        );
    }
}

#[test]
fn local_read_waits_for_an_offered_entry_without_asking_for_steps() {
    let mut replica = offering_leader();
    replica.client.waiting.push_back(());
    assert!(replica.hold_for_offers(&(), Instant(0)));
    with_resources(|it| assert!(!replica.route(&mut Vec::new(), it)));
}
