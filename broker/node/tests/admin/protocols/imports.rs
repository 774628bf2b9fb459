//! Tests MQTT clients that connect between the plan of an import and its commit.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use tokio::sync::mpsc;
use warren_broker_core::definitions::mqtt::IMPORT_PARAMETER;
use warren_broker_core::interchange::{Origin, parse};
use warren_runtime::import::{ImportOptions, import};

use super::*;

const RESUME_A: &[u8] = b"\x10\x0d\0\x04MQTT\x04\0\0\0\0\x01a";
const SUBSCRIBE: &[u8] = b"\x82\x06\0\x01\0\x01t\x01";
const UNSUBSCRIBE: &[u8] = b"\xa2\x05\0\x02\0\x01t";
const UNSUBACK: &[u8] = b"\xb0\x02\0\x02";
const PINGREQ: &[u8] = b"\xc0\0";
const PINGRESP: &[u8] = b"\xd0\0";
const QUEUES: [&str; 2] = ["mqtt-subscription-aqos1", "mqtt-subscription-bqos1"];

/// Imports both sessions from an old cluster, and returns the notes.
async fn migrate(
    node: &Node,
    subscribed: &[&str],
    prune: bool,
    before_commit: impl Future<Output = ()> + Send,
) -> Vec<String> {
    import_sessions(node, (&QUEUES, subscribed), prune, before_commit).await
}

async fn import_sessions(
    node: &Node,
    (queues, subscribed): (&[&str], &[&str]),
    prune: bool,
    before_commit: impl Future<Output = ()> + Send,
) -> Vec<String> {
    let queues = Vec::from_iter(queues.iter().map(|name| {
        serde_json::json!({
            "vhost": "/", "name": name, "durable": true, "arguments": { "x-mqtt": true },
        })
    }));
    let bindings = Vec::from_iter(subscribed.iter().map(|name| {
        serde_json::json!({
            "vhost": "/", "source": "amq.topic", "destination": name,
            "destination_type": "queue", "routing_key": "t",
        })
    }));
    let file = serde_json::json!({ "queues": queues, "bindings": bindings });
    let mut file = parse(file.to_string().as_bytes(), None).expect("parses");
    file.origin = Some(Origin::OldCluster);
    let permit = Box::pin(async {
        before_commit.await;
        Ok(())
    });
    let (listener, _steps) = mpsc::channel(64);
    let options = ImportOptions {
        prune,
        ..ImportOptions::default()
    };
    let outcome = import(permit, &node.broker, Arc::new(file), options, &listener).await;
    outcome.expect("imports").notes
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_that_ends_between_plan_and_commit_does_not_return() {
    for has_queues in [false, true] {
        let (node, address) = start(Mqtt, &[]).await;
        if has_queues {
            migrate(&node, &[], false, async {}).await;
        }
        let unsubscribe = async {
            let packets = [RESUME_A, SUBSCRIBE, UNSUBSCRIBE].concat();
            let mut device = Socket::open(address, &packets).await;
            device.read_until(UNSUBACK).await;
        };
        let notes = migrate(&node, &QUEUES, false, unsubscribe).await;
        let is_reported = notes.iter().any(|it| it.starts_with("skipped 1 MQTT"));
        assert!(is_reported, "{notes:?}");
        let exported = parse(&node.export("").await, None).expect("parses");
        let bindings = exported.contents["/"].bindings.values();
        let bound = Vec::from_iter(bindings.map(|it| &*it.destination));
        assert_eq!(bound, [QUEUES[1]]);
        stop(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_is_not_pruned_if_its_client_connects_between_plan_and_commit() {
    let (node, address) = start(Mqtt, &[]).await;
    migrate(&node, &QUEUES, false, async {}).await;
    let resume = async {
        let mut device = Socket::open(address, &[RESUME_A, PINGREQ].concat()).await;
        device.read_until(PINGRESP).await;
    };
    migrate(&node, &[], true, resume).await;
    let exported = parse(&node.export("").await, None).expect("parses");
    let bindings = exported.contents["/"].bindings.values();
    let bound = Vec::from_iter(bindings.map(|it| &*it.destination));
    assert_eq!(bound, [QUEUES[0]]);
    stop(node).await;
}

/// Polls a future this often, each time after it was woken. Returns whether it has completed.
async fn advance(mut future: Pin<&mut impl Future>, mut polls: usize) -> bool {
    poll_fn(|cx| match polls.checked_sub(1) {
        Some(rest) => {
            polls = rest;
            future.as_mut().poll(cx).map(|_| true)
        }
        None => Poll::Ready(false),
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn unsubscribe_at_any_step_of_an_import_is_not_undone() {
    let (node, address) = start(Mqtt, &[]).await;
    for has_queue in [false, true] {
        for step in 0.. {
            let id = format!("{}{step:03}", u8::from(has_queue));
            let queue = format!("mqtt-subscription-{id}qos1");
            if has_queue {
                import_sessions(&node, (&[&queue], &[]), false, async {}).await;
            }
            let queues = [&*queue];
            let mut importing = pin!(import_sessions(&node, (&queues, &queues), false, async {}));
            if advance(importing.as_mut(), step).await {
                break;
            }
            let connect = b"\x10\x10\0\x04MQTT\x04\0\0\0\0\x04";
            let packets = [connect, id.as_bytes(), UNSUBSCRIBE].concat();
            let mut device = Socket::open(address, &packets).await;
            device.read_until(UNSUBACK).await;
            importing.await;
            let topology = Arc::clone(&node.broker.topology());
            let mut bindings = topology.vhost("/").expect("exists").bindings();
            let is_bound = bindings.any(|it| *it.destination == *queue.as_bytes());
            assert!(!is_bound, "{id}");
            assert!(topology.global_parameter(IMPORT_PARAMETER).is_none());
        }
    }
    stop(node).await;
}
