//! Tests the replay of a recent-history exchange's messages while newer ones arrive.

use warren_cluster_core::rows::Version;

use crate::definitions::{DestinationKind, QueueOptions};
use crate::ids::{QueueId, SessionId, Token};
use crate::shard::effect::Effect;
use crate::shard::input::{Input, Recipient};
use crate::shard::rig::Rig;

const HISTORY: QueueId = QueueId(1);

/// Each message is large enough for a batch of its own.
fn publish(rig: &mut Rig, numbers: std::ops::Range<u8>) {
    for number in numbers {
        rig.publish(&[HISTORY], None, &vec![number; 300 << 10]);
    }
    rig.commit();
    rig.pass(20);
    rig.commit();
}

#[test]
fn newer_messages_displace_older_ones_only_after_their_replay() {
    let mut rig = Rig::new(true);
    let options = QueueOptions {
        remembers: true,
        max_length: Some(3),
        ..QueueOptions::default()
    };
    rig.create(HISTORY, &options);
    publish(&mut rig, 0..5);
    rig.input(Input::Recall {
        queue: HISTORY,
        to: Recipient {
            kind: DestinationKind::Queue,
            queue: None,
            binding: None,
            name: b"new".to_vec().into(),
        },
        requester: SessionId(1),
        token: Token(1),
    });
    publish(&mut rig, 5..9);
    let mut replayed = Vec::new();
    while let Some(effect) = rig.effects.pop() {
        if let Effect::Copies {
            batch, messages, ..
        } = effect
        {
            replayed.extend(messages.iter().map(|it| it[it.len() - 1]));
            let stored = true;
            rig.input(Input::Forwarded { batch, stored });
            publish(&mut rig, 0..0);
        }
    }
    assert_eq!(replayed, [2, 3, 4]);
    let slot = rig.shard.slots.get(HISTORY).expect("exists");
    assert_eq!(slot.queue.messages.len(), 3);
}

#[test]
fn binds_of_one_binding_share_a_replay_and_all_wait_for_it() {
    let mut rig = Rig::new(true);
    rig.create(HISTORY, &QueueOptions::default());
    publish(&mut rig, 0..1);
    let recall = |rig: &mut Rig, session| {
        rig.input(Input::Recall {
            queue: HISTORY,
            to: Recipient {
                kind: DestinationKind::Queue,
                queue: None,
                binding: Some(Version(7)),
                name: b"new".to_vec().into(),
            },
            requester: SessionId(session),
            token: Token(1),
        });
        rig.commit();
    };
    rig.effects.clear();
    (1..=2).for_each(|session| recall(&mut rig, session));
    let [Effect::Copies { batch, .. }] = std::mem::take(&mut rig.effects)[..] else {
        panic!("expected one batch and no response");
    };
    let stored = true;
    rig.input(Input::Forwarded { batch, stored });
    rig.commit();
    recall(&mut rig, 3);
    let answered = Vec::from_iter(rig.effects.iter().map(Effect::session));
    assert_eq!(answered, [1, 2, 3].map(|it| Some(SessionId(it))));
}
