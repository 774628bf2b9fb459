//! Tests migrations of MQTT sessions that take turns, and of retained messages.

use std::process::Stdio;

use warren_protocol::mqtt::{Properties, Property, Publish, QoS};

use super::*;
use crate::broker::{Process, Running};
use crate::protocols::mqtt::{Client as Device, Login, filters};

const SESSIONS: u64 = 24;
const MESSAGES: u64 = 20;

fn start(context: &Context, name: &str) -> Result<(Node, Running)> {
    let mut node = Node::new(context, name)?;
    node.enable_protocols();
    let running = node.start()?;
    Ok((node, running))
}

fn connect(node: &Running, login: &Login<'_>) -> Result<Device> {
    Device::connect(warren_launcher::address(&node.ready_line, "mqtt")?, login)
}

fn queue(session: u64) -> String {
    format!("mqtt-subscription-d{session}qos1")
}

fn length(site: &Site<'_>, session: u64) -> Result<u64> {
    let name = queue(session);
    let declare = site.client.declare(&name, Kind::Passive);
    Ok(site.runtime.block_on(declare)?.into())
}

/// Starts `move`, and returns it when `sessions` queues are empty at the source.
fn move_until(new: &Node, (old, site): (&Node, &Site<'_>), sessions: u64) -> Result<Process> {
    let (http, amqp) = (old.address("http"), old.address("amqp"));
    let mut command = command(new, (&http, &amqp), "move --max-shovels 2 --timeout 5m");
    let process = Process(
        command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );
    let api = Api::of(new).login("guest", "guest");
    system::until("the turns", 3 * LIMIT, || {
        let shovels = api.get("/api/parameters/shovel")?;
        ensure!(shovels[2].is_null(), "too many shovels: {shovels}");
        let lengths = (0..SESSIONS).map(|it| length(site, it));
        let lengths = lengths.collect::<Result<Vec<_>>>()?;
        Ok(lengths.iter().filter(|it| **it == 0).count() as u64 >= sessions)
    })?;
    Ok(process)
}

pub(crate) fn migration_in_turns_loses_nothing_when_the_command_and_the_node_are_killed(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let (old, old_running) = start(context, "migrate-turns-old")?;
    let (new, running) = start(context, "migrate-turns-new")?;
    let source = Site::of(runtime, &old, "%2F")?;
    for session in 0..SESSIONS {
        let mut device = connect(&old_running, &Login::persistent(&format!("d{session}")))?;
        device.subscribe(&format!("commands/{session}"), QoS::AtLeastOnce)?;
        device.disconnect()?;
        source.publish("amq.topic", &format!("commands.{session}"), 0..MESSAGES)?;
    }
    let (http, amqp) = (old.address("http"), old.address("amqp"));
    let run = |words| migrate(&new, (&http, &amqp), words, 0);
    run("definitions")?;

    move_until(&new, (&old, &source), 3)?.0.kill()?;
    let mut command = move_until(&new, (&old, &source), 9)?;
    running.kill()?;
    let running = new.start()?;
    ensure!(system::wait(&mut command.0, 5 * LIMIT)?.success());
    // This queue needs a second turn.
    source.publish("amq.topic", "commands.0", MESSAGES..MESSAGES + 1)?;
    let report = run("finish --quiet-period 6")?;
    let verified = format!("{SESSIONS} of {SESSIONS} queues were verified");
    ensure!(report.contains(&verified), "{report}");

    let (target, mut repeated) = (Site::of(runtime, &new, "%2F")?, 0);
    target.await_list("links", <[Value]>::is_empty)?;
    ensure!(connect(&running, &Login::persistent("d1"))?.is_resumed);
    for session in (0..SESSIONS).filter(|it| *it != 1) {
        let (sent, stored) = (
            MESSAGES + u64::from(session == 0),
            length(&target, session)?,
        );
        let mut inbox = target.consume(&queue(session))?;
        let numbers = (0..stored).map(|_| Ok(inbox.next()?.0));
        let numbers = numbers.collect::<Result<BTreeSet<_>>>()?;
        ensure!(numbers.into_iter().eq(0..sent), "d{session} lacks messages");
        repeated += u64::from(stored > sent);
    }
    // Only the shovels of the killed node may repeat messages.
    ensure!(repeated <= 2, "{repeated} queues have duplicates");
    Ok(())
}

pub(crate) fn late_subscription_is_copied_until_its_client_switches_and_is_then_a_loss(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let (old, old_running) = start(context, "migrate-late-old")?;
    let (new, running) = start(context, "migrate-late-new")?;
    let subscribe = |node: &Running, client: &str, filter: &str| -> Result<()> {
        let mut device = connect(node, &Login::persistent(client))?;
        device.subscribe(filter, QoS::AtLeastOnce)?;
        device.disconnect()
    };
    let (http, amqp) = (old.address("http"), old.address("amqp"));
    let run = |words, code| migrate(&new, (&http, &amqp), words, code);
    for client in ["waiting", "switched", "changed", "without-messages"] {
        subscribe(&old_running, client, "early")?;
    }
    run("definitions", 0)?;
    subscribe(&old_running, "waiting", "late")?;
    subscribe(&old_running, "switched", "late")?;
    subscribe(&old_running, "without-messages", "quiet")?;
    let mut backend = connect(&old_running, &Login::clean("backend"))?;
    backend.publish(Publish {
        qos: QoS::AtLeastOnce,
        topic: "late",
        id: 1,
        payload: b"on",
        ..Publish::default()
    })?;
    backend.disconnect()?;
    subscribe(&running, "switched", "early")?;
    subscribe(&running, "without-messages", "early")?;
    subscribe(&running, "changed", "other")?;

    ensure!(run("move", 0)?.contains("copying 1 MQTT subscriptions"));
    let mut device = connect(&running, &Login::persistent("waiting"))?;
    device.expect_message("on")?;
    device.disconnect()?;
    let report = run("finish --quiet-period 1", 3)?;
    let loss = "at least 2 MQTT sessions, such as that of client 'switched'";
    ensure!(report.contains(loss), "{report}");
    run("finish --quiet-period 1 --accept-mqtt-losses", 0).map(drop)
}

pub(crate) fn repeated_import_leaves_the_sessions_of_clients_that_have_switched(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let (old, old_running) = start(context, "migrate-again-old")?;
    let (new, running) = start(context, "migrate-again-new")?;
    let subscribe = |client: &str| -> Result<()> {
        let mut device = connect(&old_running, &Login::persistent(client))?;
        device.subscribe("a", QoS::AtLeastOnce)?;
        device.subscribe("b", QoS::AtLeastOnce)?;
        device.disconnect()
    };
    let (http, amqp) = (old.address("http"), old.address("amqp"));
    let run = |words| migrate(&new, (&http, &amqp), words, 0);
    for client in ["changed", "clean", "ended"] {
        subscribe(client)?;
    }
    run("definitions")?;
    let mut device = connect(&running, &Login::persistent("changed"))?;
    device.unsubscribe("a")?;
    device.disconnect()?;
    let _clean = connect(&running, &Login::clean("clean"))?;
    connect(&running, &Login::clean("ended"))?.disconnect()?;
    let api = Api::of(&new).login("guest", "guest");
    let has_queue = |client: &str| -> Result<bool> {
        let bindings = api.get("/api/bindings/%2F")?.to_string();
        Ok(bindings.contains(&format!("mqtt-subscription-{client}qos1")))
    };
    system::until("the clean starts", LIMIT, || {
        Ok(!has_queue("clean")? && !has_queue("ended")?)
    })?;

    run("definitions --with-links")?;
    ensure!(!has_queue("ended")?);
    subscribe("late")?;
    let report = run("definitions")?;
    ensure!(filters(&api, "late")? == ["a", "b"]);
    ensure!(!has_queue("clean")? && !has_queue("ended")?);
    ensure!(report.contains("skipped 2 MQTT sessions"), "{report}");
    run("definitions --recreate-sessions")?;
    ensure!(filters(&api, "ended")? == ["a", "b"]);
    ensure!(filters(&api, "changed")? == ["b"]);
    ensure!(!has_queue("clean")?);
    run("definitions --resubscribe")?;
    ensure!(filters(&api, "changed")? == ["a", "b"]);
    Ok(())
}

pub(crate) fn clean_start_does_not_delay_the_migration_of_other_sessions(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let (old, old_running) = start(context, "migrate-clean-old")?;
    let (new, running) = start(context, "migrate-clean-new")?;
    let source = Site::of(runtime, &old, "%2F")?;
    for session in 0..3 {
        let mut device = connect(&old_running, &Login::persistent(&format!("d{session}")))?;
        device.subscribe("commands", QoS::AtLeastOnce)?;
        device.disconnect()?;
    }
    source.publish("amq.topic", "commands", 0..MESSAGES)?;
    let (http, amqp) = (old.address("http"), old.address("amqp"));
    let run = |words, code| migrate(&new, (&http, &amqp), words, code);
    run("definitions", 0)?;
    connect(&running, &Login::clean("d0"))?.disconnect()?;
    run("move", 0)?;
    connect(&running, &Login::clean("d1"))?.disconnect()?;

    let report = run("finish --quiet-period 1", 3)?;
    let loss = "messages stay at the source for 1 MQTT sessions";
    ensure!(report.contains(loss), "{report}");
    let words = "finish --quiet-period 1 --accept-unverified --accept-mqtt-losses";
    ensure!(run(words, 0)?.contains("1 of 2 queues were verified"));
    ensure!(length(&source, 0)? == MESSAGES);
    ensure!(length(&Site::of(runtime, &new, "%2F")?, 2)? == MESSAGES);
    Ok(())
}

pub(crate) fn retained_messages_reach_connected_subscribers_and_are_not_moved_back(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let (old, old_running) = start(context, "migrate-retained-old")?;
    let (new, running) = start(context, "migrate-retained-new")?;
    let (mut buffer, list) = (Vec::new(), [Property::User("unit", "lux")]);
    let retained = Publish {
        qos: QoS::AtLeastOnce,
        retain: true,
        topic: "lamp/v1.2",
        id: 1,
        properties: Properties::write(&list, &mut buffer),
        payload: b"on",
        ..Publish::default()
    };
    let mut backend = connect(&old_running, &Login::clean("backend"))?;
    backend.publish(retained)?;
    backend.disconnect()?;
    Site::of(runtime, &old, "%2F")?.bind("amq.topic", "log", "#")?;
    let mut lamp = connect(&running, &Login::clean("lamp"))?;
    lamp.subscribe("lamp/+", QoS::AtLeastOnce)?;

    let (http, amqp) = (old.address("http"), old.address("amqp"));
    let run = |words, code| migrate(&new, (&http, &amqp), words, code);
    ensure!(run("check", 0)?.contains("1 retained MQTT messages are copied"));
    run("definitions", 0)?;
    ensure!(run("move", 0)?.contains("copied 1 retained"));
    let message = lamp.expect_message("on")?;
    ensure!(
        message.retain && message.topic == "lamp/v1.2",
        "{message:?}"
    );
    ensure!(message.user_properties == [("unit".to_owned(), "lux".to_owned())]);
    lamp.disconnect()?;
    ensure!(!run("finish --quiet-period 1", 0)?.contains("retained"));
    Site::of(runtime, &new, "%2F")?.await_length("log", 0)?;
    ensure!(run("check", 3)?.contains("this cluster has 1 retained"));

    ensure!(run("back", 0)?.contains("1 retained MQTT messages are not moved back"));
    run("finish --quiet-period 1", 3)?;
    run("finish --quiet-period 1 --accept-mqtt-losses", 0).map(drop)
}
