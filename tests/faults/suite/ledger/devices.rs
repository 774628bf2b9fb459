//! The operations on MQTT sessions, and the checks of rule 23 for wills and retained messages.
//!
//! The flows' accounts show whether a session has kept its subscriptions and its messages. Wills
//! and retained messages have no accounts, so a few extra clients check them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, ensure};
use serde_json::json;
use warren_protocol::mqtt::{Ack, Packet, Publish, QoS, Will};

use super::bounds::Disruption;
use super::cluster::Cluster;
use super::run::Run;
use crate::protocols::mqtt::{Client, Event, Login};
use crate::system::eventually;

/// The user of the flows' persistent sessions.
pub(super) const USER: &str = "device";

/// The persistent session of a flow's consumer.
#[derive(Default)]
pub(super) struct Session {
    pub(super) client_id: String,
    /// The numbers of connection attempts with each result.
    pub(super) accepted: AtomicU64,
    pub(super) refused: AtomicU64,
}

impl Run<'_> {
    fn sessions(&self) -> Vec<Arc<Session>> {
        let flows = self.load.traffic.iter().map(|it| &it.flow);
        flows.flat_map(|it| it.sessions.clone()).collect()
    }

    /// Runs `act`, and waits until this count has risen for every session.
    fn await_effect(
        &self,
        count: fn(&Session) -> &AtomicU64,
        act: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let (sessions, read) = (self.sessions(), |it: &Session| {
            count(it).load(Ordering::Relaxed)
        });
        eventually(|| self.require_complete_sessions())?;
        let before = Vec::from_iter(sessions.iter().map(|it| read(it)));
        act()?;
        sessions.iter().zip(before).try_for_each(|(it, before)| {
            eventually(|| {
                ensure!(read(it) > before, "{} was not affected", it.client_id);
                Ok(())
            })
        })
    }

    /// Fails unless the operator sees each session as connected and subscribed.
    fn require_complete_sessions(&self) -> Result<()> {
        for Session { client_id, .. } in self.sessions().iter().map(|it| &**it) {
            let found = self.home.get(&format!("mqtt/%2F/clients/{client_id}"))?;
            let is_complete = found["connected"] == true && found["subscription_count"] == 1;
            ensure!(is_complete, "{found}");
        }
        Ok(())
    }

    /// The sessions reconnect while their permission is wrong, and receive nothing meanwhile.
    pub(super) fn mistype_permission(&self, is_for_topics: bool) -> Result<Disruption> {
        let set = |read: &str| {
            let (kind, body) = match is_for_topics {
                true => (
                    "topic-",
                    json!({ "exchange": "amq.topic", "write": "", "read": read }),
                ),
                false => (
                    "",
                    json!({ "configure": ".*", "write": ".*", "read": read }),
                ),
            };
            let path = format!("{kind}permissions/%2F/{USER}");
            self.home.request("PUT", &path, &body)
        };
        self.await_effect(|it| &it.accepted, || set("^typo"))?;
        let arrived = || {
            let flows = self.load.traffic.iter();
            let flows = flows.filter(|it| !it.flow.sessions.is_empty());
            Vec::from_iter(flows.map(|it| it.ledger().accounts[0].arrived()))
        };
        eventually(|| {
            let before = arrived();
            self.load.await_progress()?;
            ensure!(arrived() == before, "denied messages are delivered");
            self.require_complete_sessions()
        })?;
        set(".*").map(|()| Disruption::graceful(2))
    }

    pub(super) fn disconnect_devices(&self) -> Result<Disruption> {
        let disconnect = |session: &Arc<Session>| {
            let path = format!("mqtt/%2F/clients/{}/connection", session.client_id);
            self.home.request("DELETE", &path, &serde_json::Value::Null)
        };
        let all = || self.sessions().iter().try_for_each(disconnect);
        self.await_effect(|it| &it.accepted, all)?;
        Ok(Disruption::graceful(1))
    }

    /// The second ban replaces the first one, so its length does not depend on the machine's speed.
    pub(super) fn ban_devices(&self) -> Result<Disruption> {
        let ban = |seconds: u64| {
            self.sessions().iter().try_for_each(|it| {
                let ban = json!({ "type": "client-id", "value": it.client_id, "seconds": seconds });
                self.home.request("POST", "mqtt/%2F/bans", &ban)
            })
        };
        self.await_effect(|it| &it.refused, || ban(600))?;
        self.load.await_progress()?;
        ban(1)?;
        eventually(|| self.require_complete_sessions())?;
        Ok(Disruption::graceful(1))
    }
}

fn connect(cluster: &Cluster<'_>, login: &Login<'_>) -> Result<Client> {
    eventually(|| Client::connect(cluster.endpoints.next()?.address("mqtt")?, login))
}

fn retain_with(client: &mut Client, topic: &str, value: &str) -> Result<()> {
    client.publish(Publish {
        qos: QoS::AtLeastOnce,
        retain: true,
        topic,
        id: 1,
        payload: value.as_bytes(),
        ..Publish::default()
    })
}

/// Sets retained values. An empty value deletes its topic.
fn retain(cluster: &Cluster<'_>, values: &[(&str, &str)]) -> Result<()> {
    eventually(|| {
        let mut client = connect(cluster, &Login::clean("backend"))?;
        for (topic, value) in values {
            retain_with(&mut client, topic, value)?;
        }
        client.disconnect()
    })
}

/// Connects a device that is `online` in the retained topic of its name, until its will is due.
fn online(cluster: &Cluster<'_>, topic: &str) -> Result<Client> {
    let will = Will {
        qos: QoS::AtLeastOnce,
        retain: true,
        topic,
        payload: b"offline",
        ..Will::default()
    };
    let login = Login {
        will: Some(will),
        ..Login::persistent(topic)
    };
    let mut client = connect(cluster, &login)?;
    retain_with(&mut client, topic, "online").map(|()| client)
}

/// A subscriber that keeps the latest value of each topic.
struct Watcher {
    client: Client,
    values: BTreeMap<String, String>,
}

impl Watcher {
    fn new(cluster: &Cluster<'_>, filter: &str) -> Result<Self> {
        let mut client = connect(cluster, &Login::clean("watcher"))?;
        client.subscribe(filter, QoS::AtLeastOnce)?;
        let values = BTreeMap::new();
        Ok(Self { client, values })
    }

    /// Waits until it has exactly these values, which must be sorted by topic.
    fn expect(mut self, expected: &[(&str, &str)]) -> Result<()> {
        eventually(|| {
            while let Some(Event::Message(message)) = self.client.poll()? {
                self.client
                    .send(&Packet::PubAck(Ack::success(message.id)))?;
                let value = String::from_utf8(message.body)?;
                self.values.insert(message.topic, value);
            }
            let found = Vec::from_iter(self.values.iter().map(|it| (&**it.0, &**it.1)));
            ensure!(found == expected, "{found:?} instead of {expected:?}");
            Ok(())
        })?;
        self.client.disconnect()
    }
}

/// The devices that are online while the backup is created.
pub(super) fn before_backup(old: &Cluster<'_>) -> Result<[Client; 2]> {
    retain(old, &[("restore/setting", "saved")])?;
    Ok([online(old, "restore/absent")?, online(old, "restore/back")?])
}

/// One device returns before the restore, and a subscriber waits for the restored values.
pub(super) fn around_restore(
    new: &Cluster<'_>,
    restore: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (watcher, mut back) = (
        Watcher::new(new, "restore/#")?,
        online(new, "restore/back")?,
    );
    restore()?;
    let expected = [
        ("restore/absent", "offline"),
        ("restore/back", "online"),
        ("restore/setting", "saved"),
    ];
    watcher.expect(&expected)?;
    Watcher::new(new, "restore/#")?.expect(&expected)?;
    back.disconnect()
}

pub(super) fn before_move(old: &Cluster<'_>, new: &Cluster<'_>) -> Result<()> {
    let topics = ["move/changed", "move/deleted", "move/own", "move/v1.0"];
    retain(old, &topics.map(|it| (it, "old")))?;
    retain(new, &[("move/own", "new")])
}

pub(super) fn before_finish(old: &Cluster<'_>) -> Result<()> {
    retain(old, &[("move/changed", "later"), ("move/deleted", "")])
}

pub(super) fn after_finish(new: &Cluster<'_>) -> Result<()> {
    Watcher::new(new, "move/#")?.expect(&[
        ("move/changed", "later"),
        ("move/own", "new"),
        ("move/v1.0", "old"),
    ])
}
