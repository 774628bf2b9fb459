//! Clients during and after a restore of the stores.

use bytes::{Bytes, BytesMut};
use warren_cluster_core::batch::Batch;

use super::rig::*;
use crate::definitions::mqtt::{StoreName, client_hash};
use crate::dispatch::mqtt_restore::{SessionRestorer, marked_as_restored};
use crate::dispatch::wills;
use crate::dispatch::work::Item;
use crate::ids::SessionId;
use crate::message::MessageParts;
use crate::message::native::MqttPart;
use crate::shard::backup::{MessageState, Restore, encode_restore};
use crate::shard::mqtt::SessionRecord;

/// A retained message of the client `d` for the topic `state`, or its will with this delay.
fn saved(body: &str, delay: u32) -> Bytes {
    let mut native = Vec::new();
    let part = MqttPart {
        retain: true,
        publisher: client_hash(b"d"),
        topic: b"state",
        rest: &[0],
    };
    part.encode(&mut native);
    let parts = MessageParts {
        exchange: b"amq.topic",
        routing_key: b"state",
        properties: &[0, 0],
        native: &native,
        body: body.as_bytes(),
    };
    wills::encode(&parts, delay, (None, "d")).message
}

fn restore(rig: &mut Rig, store: StoreName, messages: &[Bytes]) {
    let vhost = rig.world.topology.vhost("/").expect("the vhost");
    let to = vhost.mqtt_store(store).expect("the store").destination();
    let mut batch = Batch::new(0);
    for (after, message) in (0..).zip(messages) {
        let restore = Restore {
            queue: to.queue,
            source: 1,
            id: after + 1,
            after,
            delivery_count: 0,
            state: MessageState::default(),
            message,
        };
        batch.push(|out: &mut BytesMut| encode_restore(out, &restore));
    }
    let (shard, number) = (to.shard, 1);
    rig.world.item(
        SessionId(99),
        Item::Propose {
            shard,
            batch,
            number,
        },
    );
}

/// Restores the session of `d` and its will.
fn restore_session(rig: &mut Rig, expiry: u32, will_delay: u32, had_queue: bool) {
    let vhost = rig.world.topology.vhost("/").expect("the vhost");
    let record = SessionRecord {
        client_id: b"d",
        expiry,
        queue: None,
    };
    let mut restorer = SessionRestorer::default();
    let record = restorer.record(vhost, &record.encode(), |_| had_queue);
    let messages = [record, restorer.will(&saved("offline", will_delay))];
    let messages = messages.map(|it| it.expect("is converted"));
    let vhost = rig.world.topology.vhost("/").expect("the vhost");
    let store = vhost.mqtt_layout().expect("the stores").store_of(b"d");
    restore(rig, store, &messages);
}

#[test]
fn restored_retained_message_reaches_only_connected_subscribers() {
    let mut rig = Rig::new();
    let connected = [clean(V5, "a"), persistent("b")].map(|it| rig.subscriber(it, "state", 0));
    let member = rig.subscriber(clean(V5, "m"), "$share/g/state", 0);
    let offline = rig.subscriber(persistent("c"), "state", 0);
    rig.world.disconnect(offline);
    rig.world.bind("amq.topic", "q1", "state");
    let message = marked_as_restored(&saved("online", 0)).expect("is a message");
    restore(&mut rig, StoreName::Retained, &[message]);
    for client in connected {
        rig.expect(client, &["state=online retain"]);
    }
    rig.expect(member, &[]);
    assert_eq!(levels(&rig.world, "q1").ready, 0);
    assert_eq!(levels(&rig.world, "mqtt-subscription-cqos1").ready, 0);
}

#[test]
fn restored_will_is_published_unless_its_client_has_returned() {
    for (has_returned, wills) in [(false, &["state=offline"][..]), (true, &[])] {
        for expiry in [0, 60] {
            let mut rig = Rig::new();
            let monitor = rig.subscriber(clean(V5, "m"), "state", 0);
            if has_returned {
                rig.connect(clean(V5, "d"));
            }
            restore_session(&mut rig, expiry, 0, false);
            rig.expect(monitor, wills);
        }
    }
}

#[test]
fn restored_will_keeps_its_delay_in_which_its_client_can_return() {
    for (returns, wills) in [(false, &["state=offline"][..]), (true, &[])] {
        let mut rig = Rig::new();
        let monitor = rig.subscriber(clean(V5, "m"), "state", 0);
        restore_session(&mut rig, 60, 5, false);
        rig.expect(monitor, &[]);
        if returns {
            let device = rig.open(persistent("d"));
            rig.expect(device, &["CONNACK present"]);
        }
        rig.world.wait_ms(5000);
        rig.expect(monitor, wills);
    }
}

#[test]
fn session_whose_queue_is_not_restored_is_not_present() {
    let mut rig = Rig::new();
    rig.connect(clean(V5, "other"));
    restore_session(&mut rig, 60, 0, true);
    rig.connect(persistent("d"));
}
