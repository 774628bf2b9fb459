//! Tests changes of the single active consumer, and queue closes, while their commands are
//! uncommitted.

use super::queue_of;
use crate::definitions::QueueOptions;
use crate::ids::{Holder, MessageId, SessionId, Token};
use crate::shard::effect::{Effect, Reply};
use crate::shard::input::{Attach, Input, QueueConfig, Settle, Verdict, Window};
use crate::shard::rig::Rig;

fn rig(auto_delete: bool, options: &QueueOptions) -> Rig {
    let mut rig = Rig::new(true);
    let queue = queue_of(0);
    let config = QueueConfig {
        auto_delete,
        options: options.encode(),
        ..QueueConfig::default()
    };
    rig.input(Input::Create { queue, config });
    rig.commit();
    rig
}

fn holder(session: u64) -> Holder {
    Holder {
        session: SessionId(session),
        number: 1,
    }
}

fn attach(rig: &mut Rig, session: u64, priority: i32) {
    rig.input(Input::Attach(Attach {
        holder: holder(session),
        queue: queue_of(0),
        auto_ack: false,
        exclusive: false,
        priority,
        prefetch: 1,
        timeout: None,
        window: Window {
            messages: 1,
            bytes: 1 << 30,
        },
        token: Token(0),
    }));
}

/// The consumer and the message id of each delivery.
fn delivered(rig: &mut Rig) -> Vec<(u64, u64)> {
    let mut all = Vec::new();
    for effect in std::mem::take(&mut rig.effects) {
        if let Effect::Deliver {
            session, messages, ..
        } = effect
        {
            all.extend(messages.iter().map(|message| (session.0, message.id.0)));
        }
    }
    all
}

fn replies(rig: &mut Rig) -> Vec<(u64, Reply)> {
    let effects = std::mem::take(&mut rig.effects).into_iter();
    let replies = effects.filter_map(|effect| match effect {
        Effect::Reply { token, reply, .. } => Some((token.0, reply)),
        _ => None,
    });
    replies.collect()
}

#[test]
fn only_one_consumer_is_active_while_a_higher_priority_takes_over() {
    let mut rig = rig(
        false,
        &QueueOptions {
            quorum: true,
            single_active_consumer: true,
            ..QueueOptions::default()
        },
    );
    rig.publish(&[queue_of(0)], None, b"one");
    rig.publish(&[queue_of(0)], None, b"two");
    attach(&mut rig, 1, 0);
    rig.commit();
    assert_eq!(delivered(&mut rig), [(1, 1)]);
    // Both inputs arrive in one step. The first consumer then has credit and no messages.
    rig.input(Input::Settle(Settle {
        queue: queue_of(0),
        holder: holder(1),
        first: MessageId(1),
        last: MessageId(1),
        verdict: Verdict::Ack,
    }));
    rig.input(Input::Credit {
        queue: queue_of(0),
        holder: holder(1),
        messages: 1,
        bytes: 0,
    });
    attach(&mut rig, 2, 5);
    rig.commit();
    assert_eq!(delivered(&mut rig), [(2, 2)]);
}

/// A restarted node gives its new consumers the identifiers of earlier ones.
#[test]
fn consumer_with_the_identifier_of_the_last_active_one_waits_for_a_choice_in_flight() {
    let options = QueueOptions {
        single_active_consumer: true,
        ..QueueOptions::default()
    };
    let mut rig = rig(false, &options);
    attach(&mut rig, 1, 0);
    rig.commit();
    let session = SessionId(1);
    rig.input(Input::SessionEnded { session });
    rig.publish(&[queue_of(0)], None, b"one");
    rig.publish(&[queue_of(0)], None, b"two");
    rig.commit();
    for session in [2, 1] {
        attach(&mut rig, session, 0);
        rig.flush();
    }
    rig.commit();
    assert_eq!(delivered(&mut rig), [(2, 1)]);
}

/// An `if-empty` delete finds the queue empty, but a message is logged before the close command.
#[test]
fn failed_if_empty_close_does_not_cancel_other_closes() {
    let close = |if_empty, token| Input::Close {
        queue: queue_of(0),
        if_unused: false,
        if_empty,
        requester: SessionId(9),
        token: Token(token),
    };
    let mut one = rig(false, &QueueOptions::default());
    one.publish(&[queue_of(0)], None, b"one");
    one.input(close(true, 1));
    one.flush();
    one.input(close(false, 2));
    one.commit();
    let closed = Reply::Closed { messages: 1 };
    assert_eq!(replies(&mut one), [(1, Reply::NotEmpty), (2, closed)]);

    let mut other = rig(true, &QueueOptions::default());
    attach(&mut other, 1, 0);
    other.commit();
    other.publish(&[queue_of(0)], None, b"one");
    other.input(close(true, 1));
    other.flush();
    other.input(Input::Detach {
        queue: queue_of(0),
        holder: holder(1),
        token: Token(3),
    });
    other.commit();
    let is_closed = |effect: &Effect| matches!(effect, Effect::Closed { .. });
    assert!(other.effects.iter().any(is_closed), "nobody consumes it");
}
