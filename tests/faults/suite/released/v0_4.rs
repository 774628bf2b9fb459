//! Release f0d1319d (cluster version 4), which added AMQP 1.0, MQTT and muted problems.

use anyhow::{Context as _, Result, bail, ensure};
use tokio::runtime::Runtime;
use warren_protocol::amqp10::{Sections, Value};
use warren_protocol::mqtt::{Ack, Kind, Packet, Publish, QoS, Will};

use super::v0_2::{check_queue_limit, upgrade_with_dead_letters};
use super::v0_3::{check_data_and_backup, check_stream_and_shovel, define_shovel};
use super::{binary_of, full_stop, node_with_data_of};
use crate::Context;
use crate::admin::done;
use crate::broker::{Node, Running};
use crate::folder::Folder;
use crate::http::Api;
use crate::links::Site;
use crate::message_backups::back_up;
use crate::protocols::mqtt::{Client, Event, Login, Message};
use crate::protocols::{address, amqp10};
use crate::system::eventually;
use crate::transient_objects::Trio;

const RELEASE: &str = "f0d1319d";
const BACKUP: &str = "warren-warren@vm-20261231T222655.280Z";
/// The number of AMQP 1.0 messages that each node takes with each mix of versions.
const BATCH: u32 = 3;

/// The fixture has the contents of the one for 0.3.0. It adds an AMQP 1.0 message, an MQTT session
/// that never expires, retained messages and a mute.
pub(crate) fn data_of_f0d1319d_opens(context: &Context, runtime: &Runtime) -> Result<()> {
    let mut node = node_with_data_of(context, RELEASE)?;
    let running = check_data_of_protocols(runtime, &mut node, BACKUP)?;
    check_queue_limit(&node)?;
    running.stop()
}

/// Starts the node and checks the contents that all fixtures since this release have.
pub(super) fn check_data_of_protocols(
    runtime: &Runtime,
    node: &mut Node,
    backup: &str,
) -> Result<Running> {
    node.enable_protocols();
    node.set(
        "WARREN_MQTT_MAX_SESSION_EXPIRY_INTERVAL_SECONDS",
        "infinity",
    );
    let running = check_data_and_backup(runtime, node, backup)?;
    check_amqp10_message(node)?;
    let mut client = resume(node, "away")?;
    check_session_messages(&mut client)?;
    check_retained_messages(&mut client)?;
    client.disconnect()?;
    let mutes = done(node, &["problem", "mutes"])?;
    ensure!(
        mutes.contains("no-consumers") && mutes.contains("ttl"),
        "the mute is lost: {mutes}"
    );
    Ok(running)
}

/// The fixture's vhost has 16 session stores, and a new vhost has 64.
pub(crate) fn sessions_are_restored_between_a_vhost_of_f0d1319d_and_a_new_one(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let backups = Folder::new("layout-backups")?;
    let mut old = node_with_data_of(context, RELEASE)?;
    let mut new = Node::new(context, "wide-layout")?;
    for node in [&mut old, &mut new] {
        node.enable_protocols();
        node.set("WARREN_BACKUP_TIME", "off");
        node.set("WARREN_BACKUP_FOLDER", backups.path().to_string_lossy());
    }
    let running = [old.start()?, new.start()?];
    copy_sessions(&old, &new, "out")?;
    copy_sessions(&new, &old, "back")?;
    let last_store = ["queue", "show", "amq.mqtt.sessions.3f"];
    done(&new, &last_store)?;
    ensure!(
        done(&old, &last_store).is_err(),
        "the old vhost has got further stores"
    );
    running.into_iter().try_for_each(|it| it.stop())
}

/// Backs up connected devices, and checks their sessions and wills after a restore.
fn copy_sessions(from: &Node, to: &Node, prefix: &str) -> Result<()> {
    let ids = Vec::from_iter((10..34).map(|number| format!("{prefix}-{number}")));
    let mut devices = Vec::new();
    for id in &ids {
        let will = Will {
            qos: QoS::AtLeastOnce,
            topic: prefix,
            payload: id.as_bytes(),
            ..Will::default()
        };
        let login = Login {
            expiry_seconds: 7777,
            will: Some(will),
            ..Login::persistent(id)
        };
        devices
            .push_mut(connect(from, &login)?)
            .subscribe(prefix, QoS::AtLeastOnce)?;
    }
    let (backup, _) = back_up(from)?;
    // A repeated restore must find each store complete.
    for _ in 0..2 {
        done(to, &["backup", "restore", &backup, "--allow-duplicates"])?;
    }
    let api = Api::of(to).login("guest", "guest");
    for id in &ids {
        let found = api.get(&format!("/api/mqtt/%2F/clients/{id}"))?;
        ensure!(
            found["expiry_seconds"] == 7777 && found["imported"] == false,
            "{found}"
        );
        let mut device = resume(to, id)?;
        let mut wills = receive(&mut device, ids.len())?;
        wills.sort_by(|left, right| left.body.cmp(&right.body));
        let senders = wills.iter().map(|it| &it.body[..]);
        ensure!(
            senders.eq(ids.iter().map(String::as_bytes)),
            "{id} got {wills:?}"
        );
    }
    Ok(())
}

fn check_amqp10_message(node: &Node) -> Result<()> {
    let mut receiver = amqp10::Client::receiver(&node.address("amqp"), "/queues/native", 1, &[])?;
    let message = receiver.await_message()?;
    let sections = Sections::scan(&message)?;
    ensure!(sections.properties().subject == Value::String(b"total"));
    ensure!(sections.properties().group_id == Value::String(b"g"));
    ensure!(sections.annotations.get("x-opt-note") == Some(Value::String(b"kept")));
    let Some(Value::Map(body)) = sections.value() else {
        bail!("the body is not a map: {:x?}", sections.body);
    };
    let Some(Value::List(sum)) = body.get("sum") else {
        bail!("the body has no list `sum`: {body:?}");
    };
    let expected = [Value::Long(1), Value::Double(2.5)];
    ensure!(
        body.len() == 1 && sum.iter().eq(expected),
        "the body differs: {body:?}"
    );
    Ok(())
}

/// The session has 20 orders that alternate between QoS 1 and 2. Its shared subscription has 20
/// jobs.
fn check_session_messages(client: &mut Client) -> Result<()> {
    let messages = receive(client, 40)?.into_iter();
    let (jobs, orders): (Vec<_>, Vec<_>) = messages.partition(|it| it.topic == "jobs/a");
    ensure!(jobs.len() == 20);
    for (number, (job, order)) in jobs.iter().zip(&orders).enumerate() {
        let body = number.to_string().into_bytes();
        ensure!(job.body == body, "job {number} is {job:?}");
        let is_intact = order.body == body
            && order.topic == format!("orders/v1.{number}")
            && order.qos == [QoS::AtLeastOnce, QoS::ExactlyOnce][number % 2]
            && order.user_properties == [("unit".to_owned(), "kg".to_owned())];
        ensure!(is_intact, "order {number} is {order:?}");
    }
    Ok(())
}

/// Ten topics had the values 0 to 9, which were replaced with 10 to 19.
fn check_retained_messages(client: &mut Client) -> Result<()> {
    client.subscribe("state/+", QoS::AtLeastOnce)?;
    let mut messages = receive(client, 10)?;
    messages.sort_by(|left, right| left.topic.cmp(&right.topic));
    for (number, message) in messages.iter().enumerate() {
        let is_intact = message.retain
            && message.topic == format!("state/{number}")
            && message.body == (number + 10).to_string().as_bytes();
        ensure!(is_intact, "retained message {number} is {message:?}");
    }
    Ok(())
}

/// An MQTT session, a retained message and AMQP 1.0 messages survive the upgrade.
pub(crate) fn full_stop_upgrade_from_f0d1319d(context: &Context, runtime: &Runtime) -> Result<()> {
    let released = binary_of(RELEASE)?;
    let mut trio = Trio::start_with(context, "upgraded", |node| {
        node.set_program(&released);
        node.enable_protocols_in_any_binary();
    })?;
    begin_session(runtime, trio.node(0), "first")?;
    full_stop::upgrade(context, runtime, &mut trio)?;
    consume_messages(trio.node(1), "first", 0)?;
    trio.stop()
}

pub(crate) fn rolling_upgrade_from_f0d1319d_is_refused(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let released = binary_of(RELEASE)?;
    let mut trio = Trio::start_with(context, "refused", |node| node.set_program(&released))?;
    full_stop::must_refuse_rolling_upgrade(context, runtime, &mut trio, &released)?;
    trio.stop()
}

/// Uses `name` for a queue, an MQTT session and the topic of that session, and publishes to them.
fn begin_session(runtime: &Runtime, node: &Node, name: &str) -> Result<()> {
    Site::of(runtime, node, "%2F")?.declare(name)?;
    let mut client = connect(node, &Login::persistent(name))?;
    client.subscribe(name, QoS::ExactlyOnce)?;
    client.disconnect()?;
    publish_messages(node, name, 0)
}

/// With every mix of versions, each node takes MQTT and AMQP 1.0 messages. Another node delivers
/// them after the next node's upgrade. Streams and shovels are checked as for 0.3.0. `check_more`
/// runs for each mix, with the number of upgraded nodes.
pub(super) fn upgrade_with_sessions(
    context: &Context,
    runtime: &Runtime,
    trio: Trio,
    released_version: u64,
    check_more: impl Fn(&Trio, usize) -> Result<()>,
) -> Result<()> {
    define_shovel(runtime, trio.node(0))?;
    let names = ["first", "second", "third"];
    for name in names {
        begin_session(runtime, trio.node(0), name)?;
    }
    let check = |trio: &Trio, upgraded: usize| {
        for (index, name) in names.into_iter().enumerate() {
            let node = trio.node((index + upgraded) % 3);
            consume_messages(node, name, upgraded)
                .with_context(|| format!("`{name}` with {upgraded} upgraded nodes"))?;
            publish_messages(node, name, upgraded + 1)?;
            if upgraded == 3 {
                consume_messages(node, name, upgraded + 1)?;
            }
        }
        check_stream_and_shovel(runtime, trio, upgraded)?;
        check_more(trio, upgraded)
    };
    upgrade_with_dead_letters(context, runtime, trio, released_version, check)
}

fn publish_messages(node: &Node, name: &str, round: usize) -> Result<()> {
    let mut client = connect(node, &Login::clean(""))?;
    client.publish(Publish {
        qos: QoS::ExactlyOnce,
        retain: true,
        topic: name,
        id: 1,
        payload: round.to_string().as_bytes(),
        ..Publish::default()
    })?;
    client.release(1)?;
    client.disconnect()?;
    amqp10::Client::sender(&node.address("amqp"), &format!("/queues/{name}"))?.publish(&[], BATCH)
}

fn consume_messages(node: &Node, name: &str, round: usize) -> Result<()> {
    let body = round.to_string();
    let mut session = resume(node, name)?;
    let queued = receive(&mut session, 1)?;
    ensure!(
        queued[0].body == body.as_bytes(),
        "the session has {queued:?}"
    );
    session.disconnect()?;

    let mut newcomer = connect(node, &Login::clean(""))?;
    newcomer.subscribe(name, QoS::AtLeastOnce)?;
    ensure!(newcomer.expect_message(&body)?.retain, "RETAIN is not set");
    newcomer.disconnect()?;

    let queue = format!("/queues/{name}");
    amqp10::Client::receiver(&node.address("amqp"), &queue, 1, &[])?.expect(0..BATCH)
}

/// A node refuses MQTT connections during an election.
fn connect(node: &Node, login: &Login<'_>) -> Result<Client> {
    let address = address(node, "mqtt")?;
    eventually(|| Client::connect(&address, login))
}

fn resume(node: &Node, client_id: &str) -> Result<Client> {
    let client = connect(node, &Login::persistent(client_id))?;
    ensure!(client.is_resumed, "the session {client_id} is lost");
    Ok(client)
}

/// Receives exactly `count` messages at QoS 1 or 2, and completes their acknowledgements.
fn receive(client: &mut Client, count: usize) -> Result<Vec<Message>> {
    let mut messages = Vec::new();
    let mut unreleased = Vec::new();
    while messages.len() < count || !unreleased.is_empty() {
        match client.await_event()? {
            Event::Message(message) if messages.len() < count => {
                let ack = Ack::success(message.id);
                if message.qos == QoS::ExactlyOnce {
                    unreleased.push(message.id);
                    client.send(&Packet::PubRec(ack))?;
                } else {
                    client.send(&Packet::PubAck(ack))?;
                }
                messages.push(message);
            }
            Event::Ack(Kind::PubRel, id, _) => {
                unreleased.retain(|it| *it != id);
                client.send(&Packet::PubComp(Ack::success(id)))?;
            }
            event => bail!("received {event:?} after {} messages", messages.len()),
        }
    }
    Ok(messages)
}
