//! Tests that a backup contains MQTT sessions and retained messages.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;
use warren_protocol::mqtt::{Packet, Publish, QoS, Will};

use super::{back_up, node};
use crate::admin::done;
use crate::broker::Node;
use crate::folder::Folder;
use crate::http::Api;
use crate::links::LIMIT;
use crate::protocols::mqtt::{Client, Login, filters};
use crate::{Context, system};

const CONNECT_PERSISTENT: &[u8] = b"\x10\x0d\0\x04MQTT\x04\0\0\0\0\x01p";
const CONNECT_CLEAN: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01c";
const NEW_SESSION: &[u8] = b"\x20\x02\0\0";
const RESUMED_SESSION: &[u8] = b"\x20\x02\x01\0";
const SUBSCRIBE: &[u8] = b"\x82\x08\0\x01\0\x03t/+\x01";
const SUBSCRIBED: &[u8] = b"\x90\x03\0\x01\x01";
/// Only the message's native part can tell the dot in this topic from a slash.
const PUBLISH_RETAINED: &[u8] = b"\x33\x0a\0\x05t/a.b\0\x01x";
const PUBLISHED: &[u8] = b"\x40\x02\0\x01";
const RETAIN: u8 = 1;
const DUP: u8 = 8;

struct Device(TcpStream);

impl Device {
    fn connect(port: u16, connect: &[u8], reply: &[u8]) -> Result<Self> {
        let mut device = Self(TcpStream::connect(("127.0.0.1", port))?);
        device.0.set_read_timeout(Some(LIMIT))?;
        device.request(connect, reply).map(|()| device)
    }

    fn request(&mut self, packet: &[u8], expected: &[u8]) -> Result<()> {
        let mut reply = vec![0; expected.len()];
        self.0.write_all(packet)?;
        self.0.read_exact(&mut reply)?;
        ensure!(reply == expected, "{reply:?} instead of {expected:?}");
        Ok(())
    }

    /// Receives the published message under any packet id, and returns its retain flag.
    fn receive(&mut self) -> Result<bool> {
        let mut packet = [0; PUBLISH_RETAINED.len()];
        self.0.read_exact(&mut packet)?;
        let [flags, .., id_high, id_low, _] = &mut packet;
        let is_retained = *flags & RETAIN != 0;
        (*flags, *id_high, *id_low) = ((*flags | RETAIN) & !DUP, 0, 1);
        ensure!(packet == PUBLISH_RETAINED, "{packet:?}");
        Ok(is_retained)
    }
}

fn mqtt_node(context: &Context, name: &str, backups: &Folder) -> Result<(Node, u16)> {
    let (mut node, port) = (node(context, name, backups)?, system::free_port()?);
    node.set("WARREN_PROTOCOLS", "mqtt");
    node.set(
        "WARREN_MQTT_LISTENERS_TCP_DEFAULT",
        format!("127.0.0.1:{port}"),
    );
    Ok((node, port))
}

pub(crate) fn mqtt_sessions_and_retained_messages_survive_a_kill_and_a_restore(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let backups = Folder::new("mqtt-backups")?;
    let (source, port) = mqtt_node(context, "mqtt-source", &backups)?;
    let running = source.start()?;
    Device::connect(port, CONNECT_PERSISTENT, NEW_SESSION)?.request(SUBSCRIBE, SUBSCRIBED)?;
    Device::connect(port, CONNECT_CLEAN, NEW_SESSION)?.request(PUBLISH_RETAINED, PUBLISHED)?;
    running.kill()?;
    let running = source.start()?;
    let (name, _) = back_up(&source)?;
    running.stop()?;

    let (mut target, port) = mqtt_node(context, "mqtt-target", &backups)?;
    target.set("WARREN_CLUSTER_SHARDS", "3");
    let running = target.start()?;
    done(&target, &["backup", "restore", &name])?;
    let mut resumed = Device::connect(port, CONNECT_PERSISTENT, RESUMED_SESSION)?;
    ensure!(
        !resumed.receive()?,
        "the queued message has the retain flag"
    );
    let mut clean = Device::connect(port, CONNECT_CLEAN, NEW_SESSION)?;
    clean.request(SUBSCRIBE, SUBSCRIBED)?;
    ensure!(clean.receive()?, "the retained message lacks its flag");
    clean.request(PUBLISH_RETAINED, &[])?;
    resumed.receive()?;
    drop((resumed, clean));
    running.stop()
}

pub(crate) fn restore_of_one_queue_keeps_the_expiry_and_the_will_of_only_its_session(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let backups = Folder::new("mqtt-session-backups")?;
    let (source, port) = mqtt_node(context, "mqtt-session-source", &backups)?;
    let running = source.start()?;
    let connect = |id: &str| {
        let will = Will {
            qos: QoS::AtLeastOnce,
            topic: "wills",
            payload: id.as_bytes(),
            ..Will::default()
        };
        let login = Login {
            expiry_seconds: 7777,
            will: Some(will),
            ..Login::persistent(id)
        };
        let mut device = Client::connect(&format!("127.0.0.1:{port}"), &login)?;
        device
            .subscribe("commands", QoS::AtLeastOnce)
            .map(|()| device)
    };
    // With this many sessions, several share a store.
    let devices = (0..48).map(|it| connect(&format!("d{it}")));
    let devices = devices.collect::<Result<Vec<_>>>()?;
    let (name, _) = back_up(&source)?;
    running.kill()?;
    drop(devices);

    let (target, port) = mqtt_node(context, "mqtt-session-target", &backups)?;
    let running = target.start()?;
    let mut watcher = Client::connect(&format!("127.0.0.1:{port}"), &Login::clean("watcher"))?;
    watcher.subscribe("wills", QoS::AtMostOnce)?;
    for id in ["d30", "d30", "d7"] {
        let queue = format!("--queue=mqtt-subscription-{id}qos1");
        done(&target, &["backup", "restore", &name, "--vhost=/", &queue])?;
    }
    watcher.expect_message("d30")?;
    watcher.expect_message("d7")?;
    watcher.send(&Packet::Publish(Publish {
        topic: "wills",
        payload: b"end",
        ..Publish::default()
    }))?;
    watcher.expect_message("end")?;
    let api = Api::of(&target).login("guest", "guest");
    let found = api.get("/api/mqtt/%2F/clients/d30")?;
    let is_whole = found["expiry_seconds"] == 7777 && found["subscription_count"] == 1;
    ensure!(is_whole && found["imported"] == false, "{found}");
    running.stop()
}

pub(crate) fn restore_leaves_the_subscriptions_of_a_device_that_was_connected_since_the_backup(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let backups = Folder::new("mqtt-in-use-backups")?;
    let (node, port) = mqtt_node(context, "mqtt-in-use", &backups)?;
    let running = node.start()?;
    let connect = |id| Client::connect(&format!("127.0.0.1:{port}"), &Login::persistent(id));
    let api = Api::of(&node).login("guest", "guest");
    for id in ["active", "idle"] {
        let mut device = connect(id)?;
        device.subscribe("old", QoS::AtLeastOnce)?;
        device.disconnect()?;
        let path = format!("/api/mqtt/%2F/clients/{id}");
        system::until("the disconnect", LIMIT, || {
            Ok(api.get(&path)?["connected"] == false)
        })?;
    }
    let (name, _) = back_up(&node)?;
    let mut device = connect("active")?;
    device.unsubscribe("old")?;
    device.subscribe("new", QoS::AtLeastOnce)?;
    device.disconnect()?;
    let binding = "/api/bindings/%2F/e/amq.topic/q/mqtt-subscription-idleqos1/old";
    api.must(204, &format!("DELETE {binding}"), "")?;
    ensure!(filters(&api, "idle")?.is_empty());

    let restore = |flag| {
        done(
            &node,
            &["backup", "restore", &name, "--definitions-only", flag],
        )
    };
    restore("--prune")?;
    ensure!(filters(&api, "active")? == ["new"]);
    ensure!(filters(&api, "idle")? == ["old"]);
    restore("--resubscribe")?;
    ensure!(filters(&api, "active")? == ["new", "old"]);
    running.stop()
}
