//! The named producers and consumer groups of a stream, across restarts and changes of leader.

use bytes::Bytes;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::{NodeId, Time};
use warren_cluster_core::machine::DECLARE_DOWN_MILLIS;

use super::{STREAM, answer, body, read, rig, seek, send, stream_request};
use crate::definitions::Retention;
use crate::ids::{Holder, SessionId, Token};
use crate::message::MessageParts;
use crate::shard::input::{Attach, Claim, ClaimedHolder, Input, Window};
use crate::shard::queue::stream_clients::{GroupChange, StreamClients};
use crate::shard::rig::Rig;
use crate::shard::stream::{
    ABSENCE_MILLIS, AppendBuilder, MEMBERS_MAX, Membership, PRODUCER_RETENTION_MILLIS,
    PRODUCERS_MAX, Requester, Role, Start, StreamAnswer, StreamInput, StreamRequest,
};

/// Publishes one batch with a command for each list of ids.
fn append(rig: &mut Rig, commands: &[&[u64]]) {
    let mut batch = Batch::new(64);
    let mut builder = AppendBuilder::default();
    for ids in commands {
        for &id in *ids {
            builder.add(&MessageParts {
                body: &body(id, 8),
                ..MessageParts::default()
            });
            builder.end_entry(id);
        }
        batch.push(|out| builder.finish(STREAM, b"p", None, out));
    }
    rig.offer(batch);
    rig.commit();
}

fn holder(number: u32) -> Holder {
    Holder {
        session: SessionId(1),
        number,
    }
}

fn attach() -> Attach {
    Attach {
        holder: holder(3),
        queue: STREAM,
        auto_ack: false,
        exclusive: false,
        priority: 0,
        prefetch: 0,
        timeout: None,
        window: Window::STREAM,
        token: Token(1),
    }
}

fn await_role(known: Role) -> StreamRequest {
    StreamRequest::AwaitRole(Membership {
        group: Bytes::from("g"),
        partition: 0,
        known,
    })
}

#[test]
fn sequence_survives_a_checkpoint_and_consecutive_commands_share_a_block() {
    let mut rig = rig(Retention::default());
    append(&mut rig, &[&[0, 1], &[2]]);
    assert_eq!(seek(&mut rig, Start::Last, None).offset, 0);
    let from = rig.applied;
    rig.begin_checkpoint();
    append(&mut rig, &[&[2, 3, 1, 4]]);
    let chunks = rig.step_checkpoint(usize::MAX / 2).expect("complete");
    rig.restart(&chunks, from);
    append(&mut rig, &[&[4], &[5]]);
    assert_eq!(read(&mut rig, Start::Offset(0), 2), [0, 1, 2, 3, 4, 5]);
    let name = Bytes::from("p");
    let lower = StreamRequest::RaiseSequence {
        name: name.clone(),
        last: Some(1),
    };
    assert_eq!(
        stream_request(&mut rig, lower),
        StreamAnswer::Number(Some(5))
    );
    let all = stream_request(&mut rig, StreamRequest::ListSequences);
    assert_eq!(all, StreamAnswer::Sequences(vec![(name, 5)]));
}

#[test]
fn imported_id_drops_no_message_of_a_registered_or_queried_producer() {
    let register = |last| StreamRequest::RaiseSequence {
        name: Bytes::from("p"),
        last,
    };
    for first in [
        register(None),
        StreamRequest::QuerySequence(Bytes::from("p")),
    ] {
        let mut rig = rig(Retention::default());
        assert_eq!(stream_request(&mut rig, first), StreamAnswer::Number(None));
        for id in 0..2 {
            stream_request(&mut rig, register(Some(875)));
            append(&mut rig, &[&[id]]);
        }
        assert_eq!(read(&mut rig, Start::Offset(0), 2), [0, 1]);
    }
}

#[test]
fn claimed_member_stays_active_under_a_new_leader_and_an_unclaimed_one_is_removed() {
    let mut rig = rig(Retention::default());
    let attach = attach();
    rig.input(Input::Attach(attach.clone()));
    let joined = stream_request(&mut rig, await_role(Role::Outside));
    assert_eq!(joined, StreamAnswer::Role(Role::Active(1)));
    let node = SessionId(1).node();
    rig.follow();
    rig.lead(&[node]);
    rig.commit();
    let holders = vec![ClaimedHolder {
        queue: STREAM,
        holder: holder(3),
        consumer: Some(attach.clone()),
        held: Vec::new(),
    }];
    rig.input(Input::Claim(Claim { node, holders }));
    send(&mut rig, await_role(Role::Active(1)));
    assert_eq!(answer(&mut rig), None);
    rig.begin_checkpoint();
    let chunks = rig.step_checkpoint(usize::MAX / 2).expect("complete");
    let saved = rig.dump();
    rig.restart(&chunks, rig.applied);
    assert_eq!(rig.dump(), saved);
    rig.commit();
    assert_eq!(rig.dump(), saved, "the member may still have a lease");
    rig.pass(ABSENCE_MILLIS);
    rig.commit();
    rig.input(Input::Attach(attach));
    let rejoined = stream_request(&mut rig, await_role(Role::Active(1)));
    assert_eq!(rejoined, StreamAnswer::Role(Role::Active(2)));
}

/// The group's only member is active, and its node has been down for a while.
fn with_absent_member() -> Rig {
    let mut rig = rig(Retention::default());
    rig.input(Input::Attach(attach()));
    stream_request(&mut rig, await_role(Role::Outside));
    rig.node_down(SessionId(1).node());
    rig.commit();
    rig.pass(2 * DECLARE_DOWN_MILLIS);
    rig.commit();
    rig
}

#[test]
fn member_keeps_its_activation_while_its_node_is_down_and_the_group_has_no_other() {
    let mut rig = with_absent_member();
    let holders = vec![ClaimedHolder {
        queue: STREAM,
        holder: holder(3),
        consumer: Some(attach()),
        held: Vec::new(),
    }];
    let node = SessionId(1).node();
    rig.input(Input::Claim(Claim { node, holders }));
    let role = stream_request(&mut rig, await_role(Role::Outside));
    assert_eq!(role, StreamAnswer::Role(Role::Active(1)));
}

#[test]
fn new_member_replaces_one_whose_node_is_down_immediately() {
    let mut rig = with_absent_member();
    let session = SessionId::new(NodeId(9), 1);
    let holder = Holder { session, number: 1 };
    rig.input(Input::Attach(Attach { holder, ..attach() }));
    let requester = Requester {
        session,
        token: Token(2),
        consumer: 1,
    };
    rig.input(Input::Stream(Box::new(StreamInput {
        queue: STREAM,
        requester,
        request: await_role(Role::Outside),
    })));
    rig.commit();
    assert_eq!(answer(&mut rig), Some(StreamAnswer::Role(Role::Active(2))));
}

#[test]
fn producer_names_and_members_are_limited() {
    let mut clients = StreamClients::default();
    for at in 0..PRODUCERS_MAX as u64 {
        clients.raise(at.to_string().as_bytes(), Some(7), Time(at));
    }
    assert!(clients.raise(b"0", None, Time(PRODUCER_RETENTION_MILLIS)));
    assert!(!clients.raise(b"new", None, Time(PRODUCER_RETENTION_MILLIS)));
    assert!(clients.raise(b"new", None, Time(PRODUCER_RETENTION_MILLIS + 1)));
    let has = |name: &str| clients.producers.contains_key(name.as_bytes());
    assert_eq!(["0", "1", "2", "new"].map(has), [true, false, true, true]);
    for number in 0..=MEMBERS_MAX as u32 {
        clients.change_group(b"g", holder(number), GroupChange::Join { partition: 0 });
    }
    assert_eq!(clients.groups[&b"g"[..]].members.len(), MEMBERS_MAX);
}
