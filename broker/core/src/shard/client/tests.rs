//! Tests the state that a shard client tracks and the claim that it sends to a new leader.

use warren_cluster_core::machine::ShardClient as _;

use super::*;
use crate::ids::MessageId;
use crate::shard::input::Window;

const QUEUE: QueueId = QueueId(7);
const HOLDER: Holder = Holder {
    session: SessionId(2 << 48 | 1),
    number: 4,
};
const NODE: NodeId = NodeId(2);

fn attach(auto_ack: bool, token: u64) -> Attach {
    Attach {
        holder: HOLDER,
        queue: QUEUE,
        auto_ack,
        exclusive: false,
        priority: 0,
        prefetch: 9,
        timeout: None,
        window: Window {
            messages: 100,
            bytes: 1000,
        },
        token: Token(token),
    }
}

fn deliver(ids: std::ops::RangeInclusive<u64>) -> Effect {
    let message = |id| Delivered {
        id: MessageId(id),
        redelivered: false,
        delivery_count: 0,
        message: Bytes::from_static(b"0123456789"),
    };
    Effect::Deliver {
        session: HOLDER.session,
        number: HOLDER.number,
        queue: QUEUE,
        messages: ids.map(message).collect(),
    }
}

fn settle(first: u64, last: u64, verdict: Verdict) -> Settle {
    Settle {
        queue: QUEUE,
        holder: HOLDER,
        first: MessageId(first),
        last: MessageId(last),
        verdict,
    }
}

fn attached(auto_ack: bool, may_fail_over: bool) -> (QueueClient, Input) {
    let mut client = QueueClient::default();
    client.claim(NODE, may_fail_over);
    let sent = client.send(Seq(1), Input::Attach(attach(auto_ack, 1)));
    let answer = Effect::Attached {
        session: HOLDER.session,
        token: Token(1),
    };
    assert!(client.receive(&answer, &mut Vec::new()));
    assert!(!client.receive(&answer, &mut Vec::new()), "answered once");
    (client, sent)
}

fn held(client: &mut QueueClient) -> Vec<(u64, u64)> {
    let Some(Input::Claim(claim)) = client.claim(NODE, true) else {
        panic!("a claim");
    };
    claim
        .holders
        .into_iter()
        .flat_map(|holding| holding.held)
        .collect()
}

#[test]
fn claim_lists_unacknowledged_messages_and_the_remaining_window() {
    let (mut client, _) = attached(false, true);
    let mut inputs = Vec::new();
    assert!(client.receive(&deliver(1..=5), &mut inputs));
    assert!(client.receive(&deliver(9..=9), &mut inputs));
    assert!(inputs.is_empty());
    client.send(Seq(2), Input::Settle(settle(2, 3, Verdict::Ack)));
    let requeue = settle(9, 9, Verdict::Requeue { failed: true });
    client.send(Seq(3), Input::Settle(requeue));
    assert_eq!(held(&mut client), [(1, 1), (2, 3), (4, 5)]);
    let Some(Input::Claim(claim)) = client.claim(NODE, true) else {
        panic!("a claim");
    };
    let window = claim.holders[0].consumer.as_ref().map(|it| it.window);
    let left = Window {
        messages: 94,
        bytes: 940,
    };
    assert_eq!(window, Some(left));
    let again = [Input::Settle(settle(2, 3, Verdict::Ack))];
    assert_eq!(client.take_unsettled(), again, "the log may not have it");
}

#[test]
fn settled_message_that_is_delivered_again_is_claimed_once() {
    let (mut client, _) = attached(false, true);
    for _ in 0..2 {
        client.receive(&deliver(1..=4), &mut Vec::new());
        client.send(Seq(2), Input::Settle(settle(2, 3, Verdict::Ack)));
    }
    client.receive(&deliver(3..=5), &mut Vec::new());
    assert_eq!(held(&mut client), [(1, 1), (2, 3), (4, 5)]);
}

#[test]
fn logged_settles_are_not_resent() {
    let (mut client, _) = attached(false, true);
    client.receive(&deliver(1..=2), &mut Vec::new());
    client.send(Seq(2), Input::Settle(settle(1, 1, Verdict::Ack)));
    client.send(Seq(3), Input::Settle(settle(2, 2, Verdict::Reject)));
    client.logged(Seq(2));
    let again = [Input::Settle(settle(2, 2, Verdict::Reject))];
    assert_eq!(client.take_unsettled(), again);
    assert_eq!(client.take_unsettled(), []);
}

#[test]
fn auto_ack_deliveries_are_settled_when_they_arrive() {
    let (mut client, sent) = attached(true, true);
    let Input::Attach(sent) = sent else {
        panic!("an attach");
    };
    assert!(!sent.auto_ack);
    assert_eq!(sent.prefetch, 0);
    let mut inputs = Vec::new();
    assert!(client.receive(&deliver(3..=5), &mut inputs));
    assert_eq!(inputs, [Input::Settle(settle(3, 5, Verdict::Ack))]);
    for input in inputs {
        client.send(Seq(2), input);
    }
    assert_eq!(held(&mut client), [(3, 5)], "until it is in the log");
    client.logged(Seq(2));
    assert_eq!(held(&mut client), []);
    let (_, sent) = attached(true, false);
    assert_eq!(sent, Input::Attach(attach(true, 1)), "here the leader does");
}

#[test]
fn node_takes_over_auto_acks_once_the_shard_can_fail_over() {
    let (mut client, _) = attached(true, false);
    let mut inputs = Vec::new();
    assert!(client.receive(&deliver(1..=2), &mut inputs));
    assert_eq!(inputs, [], "the leader settles it");
    client.settle_on_arrival();
    assert!(client.receive(&deliver(3..=5), &mut inputs));
    assert_eq!(inputs, [Input::Settle(settle(3, 5, Verdict::Ack))]);
    assert_eq!(held(&mut client), [(3, 5)]);
}

#[test]
fn requests_are_resent_until_they_are_answered() {
    let mut client = QueueClient::default();
    let count = |token| Input::Count {
        queue: QUEUE,
        requester: HOLDER.session,
        token: Token(token),
    };
    for token in 1..4 {
        client.send(Seq(token), count(token));
    }
    let answer = Effect::Reply {
        requester: HOLDER.session,
        token: Token(2),
        reply: Reply::NoQueue,
    };
    assert!(client.receive(&answer, &mut Vec::new()));
    assert_eq!(client.take_unsettled(), [count(1), count(3)]);
    assert!(client.is_idle());
}

#[test]
fn ended_session_leaves_no_state() {
    let (mut client, _) = attached(false, true);
    client.receive(&deliver(1..=2), &mut Vec::new());
    let session = HOLDER.session;
    let count = Input::Count {
        queue: QUEUE,
        requester: session,
        token: Token(5),
    };
    client.send(Seq(2), count);
    let barrier = Input::SettleBarrier {
        session,
        token: Token(6),
    };
    client.send(Seq(3), barrier);
    client.send(Seq(4), Input::SessionEnded { session });
    let answer = Effect::Reply {
        requester: session,
        token: Token(5),
        reply: Reply::NoQueue,
    };
    assert!(
        client.receive(&answer, &mut Vec::new()),
        "its operation ends"
    );
    client.logged(Seq(4));
    assert!(client.is_idle());
    assert!(
        !client.receive(&deliver(3..=3), &mut Vec::new()),
        "too late"
    );
}

#[test]
fn cancellation_is_resent_to_a_new_leader_until_it_is_logged() {
    let detach = |token| Input::Detach {
        queue: QUEUE,
        holder: HOLDER,
        token: Token(token),
    };
    let (mut client, _) = attached(false, true);
    client.receive(&deliver(1..=1), &mut Vec::new());
    client.send(Seq(2), detach(2));
    let answer = |token| Effect::Detached {
        session: HOLDER.session,
        token: Token(token),
    };
    assert!(client.receive(&answer(2), &mut Vec::new()));
    let claimed = |client: &mut QueueClient| {
        let Some(Input::Claim(claim)) = client.claim(NODE, true) else {
            panic!("a claim");
        };
        let holding = claim.holders.into_iter().next();
        holding.map(|holding| (holding.consumer.map(|it| it.window.messages), holding.held))
    };
    let gone = Some((Some(0), vec![(1, 1)]));
    for seq in [3, 9] {
        assert_eq!(claimed(&mut client), gone, "there, and wants nothing");
        assert_eq!(client.take_unsettled(), [detach(0)]);
        client.send(Seq(seq), detach(0));
        assert!(!client.receive(&answer(0), &mut Vec::new()), "nobody asked");
    }
    client.logged(Seq(8));
    assert!(client.has_in_flight());
    client.logged(Seq(9));
    assert!(!client.has_in_flight());
    assert_eq!(claimed(&mut client), Some((None, vec![(1, 1)])));
    let (mut client, _) = attached(false, true);
    let session = HOLDER.session;
    client.send(Seq(2), Input::SessionEnded { session });
    assert_eq!(claimed(&mut client), Some((Some(0), vec![])));
    assert_eq!(client.take_unsettled(), [detach(0)]);
}

#[test]
fn abandoning_a_shard_refuses_all_requests_and_cancels_all_consumers() {
    let (mut client, _) = attached(false, true);
    client.receive(&deliver(1..=2), &mut Vec::new());
    client.send(Seq(2), Input::Settle(settle(1, 1, Verdict::Ack)));
    let session = HOLDER.session;
    let get = Input::Get {
        ignores_throttle: false,
        queue: QUEUE,
        holder: Holder { session, number: 9 },
        auto_ack: true,
        token: Token(5),
    };
    client.send(Seq(3), get);
    let told = client.abandon();
    let answer = Effect::Reply {
        requester: session,
        token: Token(5),
        reply: Reply::NoQueue,
    };
    let cancelled = Effect::Cancelled {
        session,
        number: HOLDER.number,
        queue: QUEUE,
    };
    assert_eq!(told, [answer, cancelled]);
    assert!(client.is_idle());
    assert_eq!(client.take_unsettled(), []);
}

#[test]
fn no_old_message_id_is_claimed_or_settled_after_a_recovery() {
    for (acknowledged, is_cancelled) in [(2, true), (3, false)] {
        let (mut client, _) = attached(false, true);
        client.receive(&deliver(1..=3), &mut Vec::new());
        client.send(Seq(2), Input::Settle(settle(1, acknowledged, Verdict::Ack)));
        assert_eq!(client.revoke_deliveries().len(), usize::from(is_cancelled));
        assert_eq!(held(&mut client), []);
        assert!(client.take_unsettled().is_empty());
        assert_eq!(
            client.receive(&deliver(1..=1), &mut Vec::new()),
            !is_cancelled
        );
    }
}

/// The node's other acknowledgements and credit would wait behind it.
#[test]
fn annotation_of_a_delivered_message_does_not_wait_for_offered_entries() {
    let (_, Input::Attach(attach)) = attached(false, true) else {
        panic!("the leader gets the consumer");
    };
    let input = Input::Annotate(Box::new(crate::shard::input::Annotate {
        queue: attach.queue,
        holder: attach.holder,
        message: MessageId(1),
        headers: Bytes::new(),
    }));
    assert!(!QueueClient::observes_batches(&input));
}
