//! Clients leave exchanges unfinished on a node that then fails, and finish them on the others.
//!
//! All scenarios share one cluster and one failure, because a will follows only after 10 s. A later
//! message proves that no duplicate has arrived, so no check waits for silence.

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;
use warren_protocol::mqtt::QoS::{self, AtLeastOnce, ExactlyOnce};
use warren_protocol::mqtt::{Ack, Kind, Packet, Publish, Will};

use super::mqtt::{Client, Login};
use super::{addresses, start_trio, stomp};
use crate::Context;
use crate::system::eventually;
use crate::transient_objects::Trio;

/// Each scenario runs under this many names, which spreads its sessions over the shards' leaders.
const COPIES: usize = 4;

/// The addresses of three nodes, of which the first one fails.
struct Nodes {
    mqtt: Vec<String>,
    stomp: Vec<String>,
}

/// The part of a scenario that follows the failure. It owns the connections to the failed node.
type Check = Box<dyn FnOnce(&Nodes) -> Result<()>>;
/// A scenario gets its own topic, with which its client identifiers begin too.
type Scenario = fn(&Nodes, String) -> Result<Check>;

const SCENARIOS: &[(&str, Scenario)] = crate::tests![
    session_resends_with_the_same_id,
    repeated_qos_2_publish_is_dropped,
    received_qos_2_delivery_is_only_released,
    retained_message_matches_a_wildcard,
    shared_message_goes_to_another_member,
    durable_stomp_subscription_redelivers,
    will_is_published_once,
];

pub(super) fn protocols_keep_their_state_when_a_node_is_killed(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    run(context, |trio| trio.kill(0))?.stop()
}

pub(super) fn protocols_keep_their_state_when_a_node_is_paused(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut trio = run(context, |trio| trio.signal(0, libc::SIGSTOP))?;
    trio.kill(0)?;
    trio.stop()
}

fn run(context: &Context, fail: fn(&mut Trio) -> Result<()>) -> Result<Trio> {
    let mut trio = start_trio(context)?;
    let nodes = Nodes {
        mqtt: addresses(&trio, "mqtt")?,
        stomp: addresses(&trio, "stomp")?,
    };
    let mut checks = Vec::new();
    for (name, scenario) in SCENARIOS {
        for copy in 0..COPIES {
            let check = scenario(&nodes, format!("{name}-{copy}"));
            checks.push((
                name,
                check.with_context(|| format!("{name}, before the failure"))?,
            ));
        }
    }
    fail(&mut trio)?;
    for (name, check) in checks {
        check(&nodes).with_context(|| format!("{name}, after the failure"))?;
    }
    Ok(trio)
}

impl Nodes {
    /// A node refuses connections during an election.
    fn connect(&self, node: usize, login: &Login<'_>) -> Result<Client> {
        eventually(|| Client::connect(&self.mqtt[node], login))
    }

    /// A persistent session on the node that will fail.
    fn subscriber(&self, client_id: &str, filter: &str, qos: QoS) -> Result<Client> {
        let mut client = self.connect(0, &Login::persistent(client_id))?;
        client.subscribe(filter, qos)?;
        Ok(client)
    }

    fn resume(&self, node: usize, client_id: &str) -> Result<Client> {
        let client = self.connect(node, &Login::persistent(client_id))?;
        ensure!(client.is_resumed, "the session {client_id} is lost");
        Ok(client)
    }

    /// Publishes from a new client on a node that does not fail.
    fn publish(&self, topic: &str, body: &str) -> Result<()> {
        let mut client = self.connect(1, &Login::clean(""))?;
        client.publish(message(topic, body, ExactlyOnce))?;
        client.release(1)
    }
}

fn message<'a>(topic: &'a str, body: &'a str, qos: QoS) -> Publish<'a> {
    Publish {
        qos,
        topic,
        id: 1,
        payload: body.as_bytes(),
        ..Publish::default()
    }
}

fn retained<'a>(topic: &'a str, body: &'a str) -> Publish<'a> {
    Publish {
        retain: true,
        ..message(topic, body, AtLeastOnce)
    }
}

/// Keeps `connection` open until `check` has run.
fn afterwards<T: 'static>(
    connection: T,
    check: impl FnOnce(&Nodes) -> Result<()> + 'static,
) -> Result<Check> {
    Ok(Box::new(move |nodes: &Nodes| {
        let _open = connection;
        check(nodes)
    }))
}

fn session_resends_with_the_same_id(nodes: &Nodes, topic: String) -> Result<Check> {
    let mut reader = nodes.subscriber(&topic, &topic, AtLeastOnce)?;
    nodes.publish(&topic, "in flight")?;
    let id = reader.expect_message("in flight")?.id;
    afterwards(reader, move |nodes| {
        nodes.publish(&topic, "while offline")?;
        let mut reader = nodes.resume(2, &topic)?;
        let resent = reader.expect_message("in flight")?;
        ensure!(
            resent.dup && resent.id == id,
            "{id} was resent as {resent:?}"
        );
        reader.expect_message("while offline").map(drop)
    })
}

fn repeated_qos_2_publish_is_dropped(nodes: &Nodes, topic: String) -> Result<Check> {
    nodes
        .subscriber(&topic, &topic, AtLeastOnce)?
        .disconnect()?;
    let writer_id = format!("{topic}-writer");
    let mut writer = nodes.connect(0, &Login::persistent(&writer_id))?;
    writer.publish(message(&topic, "once", ExactlyOnce))?;
    afterwards(writer, move |nodes| {
        let mut writer = nodes.resume(1, &writer_id)?;
        writer.publish(Publish {
            dup: true,
            ..message(&topic, "once", ExactlyOnce)
        })?;
        writer.release(1)?;
        writer.publish(message(&topic, "reuses the id", ExactlyOnce))?;
        let mut reader = nodes.resume(2, &topic)?;
        reader.expect_message("once")?;
        reader.expect_message("reuses the id").map(drop)
    })
}

fn received_qos_2_delivery_is_only_released(nodes: &Nodes, topic: String) -> Result<Check> {
    let mut reader = nodes.subscriber(&topic, &topic, ExactlyOnce)?;
    nodes.publish(&topic, "once")?;
    let id = reader.expect_message("once")?.id;
    reader.send(&Packet::PubRec(Ack::success(id)))?;
    reader.expect_ack(Kind::PubRel, id)?;
    afterwards(reader, move |nodes| {
        let mut reader = nodes.resume(2, &topic)?;
        reader.expect_ack(Kind::PubRel, id)?;
        reader.send(&Packet::PubComp(Ack::success(id)))?;
        nodes.publish(&topic, "later")?;
        reader.expect_message("later").map(drop)
    })
}

fn retained_message_matches_a_wildcard(nodes: &Nodes, topic: String) -> Result<Check> {
    let mut writer = nodes.connect(0, &Login::clean(""))?;
    for (level, body) in [("a", "deleted"), ("a", ""), ("b", "old"), ("b", "new")] {
        writer.publish(retained(&format!("{topic}/{level}"), body))?;
    }
    afterwards(writer, move |nodes| {
        let mut reader = nodes.connect(2, &Login::clean(""))?;
        reader.subscribe(&format!("{topic}/+"), AtLeastOnce)?;
        ensure!(reader.expect_message("new")?.retain, "RETAIN is not set");
        nodes.publish(&format!("{topic}/a"), "later")?;
        reader.expect_message("later").map(drop)
    })
}

fn shared_message_goes_to_another_member(nodes: &Nodes, topic: String) -> Result<Check> {
    let filter = format!("$share/group/{topic}");
    let mut member = nodes.subscriber(&format!("{topic}-first"), &filter, AtLeastOnce)?;
    nodes.publish(&topic, "in flight")?;
    member.expect_message("in flight")?;
    nodes
        .subscriber(&topic, &filter, AtLeastOnce)?
        .disconnect()?;
    afterwards(member, move |nodes| {
        nodes
            .resume(2, &topic)?
            .expect_message("in flight")
            .map(drop)
    })
}

fn durable_stomp_subscription_redelivers(nodes: &Nodes, topic: String) -> Result<Check> {
    let destination = format!("/topic/{topic}");
    let mut reader = stomp::Client::connect(&nodes.stomp[0])?;
    reader.subscribe(&destination, 1)?;
    reader.await_frame("RECEIPT")?;
    nodes.publish(&topic, "in flight")?;
    reader.await_frame("MESSAGE")?;
    afterwards(reader, move |nodes| {
        let mut reader = stomp::Client::connect(&nodes.stomp[2])?;
        reader.subscribe(&destination, 1)?;
        let frame = reader.await_frame("MESSAGE")?;
        ensure!(frame.body == b"in flight" && frame.header("redelivered") == "true");
        reader.send("ACK", &[("id", frame.header("ack"))], b"")?;
        nodes.publish(&topic, "later")?;
        ensure!(reader.await_frame("MESSAGE")?.body == b"later");
        Ok(())
    })
}

fn will_is_published_once(nodes: &Nodes, topic: String) -> Result<Check> {
    nodes
        .subscriber(&topic, &topic, AtLeastOnce)?
        .disconnect()?;
    let device_id = format!("{topic}-device");
    let mut login = Login::persistent(&device_id);
    login.will = Some(Will {
        qos: AtLeastOnce,
        retain: true,
        topic: &topic,
        payload: b"offline",
        ..Will::default()
    });
    let mut device = nodes.connect(0, &login)?;
    device.publish(retained(&topic, "online"))?;
    afterwards(device, move |nodes| {
        let mut watcher = nodes.resume(2, &topic)?;
        watcher.expect_message("online")?;
        watcher.expect_message("offline")?;
        let mut newcomer = nodes.connect(1, &Login::clean(""))?;
        newcomer.subscribe(&topic, AtLeastOnce)?;
        newcomer.expect_message("offline")?;
        nodes
            .resume(1, &device_id)?
            .publish(retained(&topic, "back"))?;
        watcher.expect_message("back").map(drop)
    })
}
