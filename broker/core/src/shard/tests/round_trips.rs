//! Tests which requests count as round trips that a consumer waits for.

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::machine::{Machine, RoundTrips};

use crate::definitions::QueueOptions;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::shard::effect::Effect;
use crate::shard::input::{Attach, Input, Settle, Verdict, Window};
use crate::shard::rig::Rig;

const QUEUE: QueueId = QueueId(1);
const NODE: NodeId = NodeId(2);

fn holder() -> Holder {
    Holder {
        session: SessionId::new(NODE, 1),
        number: 1,
    }
}

fn queue_with(messages: u32) -> Rig {
    let mut rig = Rig::new(true);
    rig.create(QUEUE, &QueueOptions::default());
    for _ in 0..messages {
        rig.publish(&[QUEUE], None, b"body");
    }
    rig.commit();
    rig
}

/// Removes the effects, and returns the ids of the delivered messages.
fn delivered(rig: &mut Rig) -> Vec<MessageId> {
    let effects = std::mem::take(&mut rig.effects);
    let messages = effects.iter().flat_map(Effect::deliveries);
    messages.map(|it| it.id).collect()
}

/// Consumes ten messages, and acknowledges one per step.
fn consume(prefetch: u32) -> Rig {
    let mut rig = queue_with(10);
    rig.input(Input::Attach(Attach {
        holder: holder(),
        queue: QUEUE,
        auto_ack: false,
        exclusive: false,
        priority: 0,
        prefetch,
        timeout: None,
        window: Window {
            messages: 100,
            bytes: 1 << 20,
        },
        token: Token(0),
    }));
    let mut ids = Vec::new();
    for at in 0..10 {
        rig.commit();
        ids.extend(delivered(&mut rig));
        rig.input(Input::Settle(Settle {
            queue: QUEUE,
            holder: holder(),
            first: ids[at],
            last: ids[at],
            verdict: Verdict::Ack,
        }));
    }
    rig
}

#[test]
fn acknowledgement_counts_if_the_consumer_is_idle_while_messages_are_ready() {
    let (node, count) = (NODE, 9);
    assert_eq!(consume(1).shard.round_trips(), RoundTrips { node, count });
    assert_eq!(consume(2).shard.round_trips(), RoundTrips::default());
}

#[test]
fn get_counts_unless_the_queue_is_empty() {
    let mut rig = queue_with(2);
    for token in 0..5 {
        rig.input(Input::Get {
            queue: QUEUE,
            holder: holder(),
            auto_ack: true,
            token: Token(token),
            ignores_throttle: false,
        });
        rig.commit();
    }
    let (node, count) = (NODE, 2);
    assert_eq!(rig.shard.round_trips(), RoundTrips { node, count });
}

#[test]
fn follower_reports_no_round_trips() {
    let mut rig = consume(1);
    rig.follow();
    assert_eq!(rig.shard.round_trips(), RoundTrips::default());
}
