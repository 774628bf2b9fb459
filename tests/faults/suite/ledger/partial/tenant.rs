//! A vhost whose clients exceed all its quotas on every node. All other clients are its bystanders.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::super::cluster::Cluster;
use super::NODES;
use crate::client::{Client, Kind, answer, send_when_unblocked};
use crate::flood::{body, number_of};
use crate::system;

const VHOST: &str = "noisy";
const QUEUE: &str = "backlog";
const RESULTS: &str = "results";
const BODY_BYTES: usize = 8 << 10;
const STORED_BYTES: u64 = 1 << 20;
const QUOTAS: [(&str, u64); 5] = [
    ("max-stored-bytes", STORED_BYTES),
    ("max-message-rate", 8),
    ("max-byte-rate", 64 << 10),
    ("max-declaration-rate", 2),
    ("max-connection-rate", 1),
];
const MESSAGES_PER_CONNECTION: u64 = 8;
const RETRY_PERIOD: Duration = Duration::from_millis(500);
const FILL_LIMIT: Duration = Duration::from_secs(120);

pub(super) struct NoisyTenant {
    publishers: JoinSet<()>,
    confirmed: Receiver<u64>,
}

impl NoisyTenant {
    pub(super) fn start(cluster: &Cluster<'_>, runtime: &Runtime) -> Result<Self> {
        cluster.request("PUT", &format!("vhosts/{VHOST}"), &json!({}))?;
        let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
        cluster.request("PUT", &format!("permissions/{VHOST}/guest"), &all)?;
        for (name, value) in QUOTAS {
            cluster.request(
                "PUT",
                &format!("vhost-limits/{VHOST}/{name}"),
                &json!({ "value": value }),
            )?;
        }
        let (sender, confirmed) = mpsc::channel();
        let mut publishers = JoinSet::new();
        for node in 0..NODES {
            let publisher =
                publish_forever(uri(cluster, node), (node as u64) << 32, sender.clone());
            publishers.spawn_on(publisher, runtime.handle());
        }
        Ok(Self {
            publishers,
            confirmed,
        })
    }

    /// Checks that the vhost has stopped at its limit, and has all its confirmed messages. A worker
    /// must be able to drain it, although it publishes a result before each acknowledgement.
    pub(super) fn finish(mut self, cluster: &Cluster<'_>, runtime: &Runtime) -> Result<()> {
        let is_full = |it: &Value| it["quota"] == "max-stored-bytes" && it["reached"] == true;
        system::until("a full vhost", FILL_LIMIT, || {
            let quotas = cluster.get("quotas")?;
            Ok(quotas["items"]
                .as_array()
                .is_some_and(|it| it.iter().any(is_full)))
        })?;
        runtime.block_on(self.publishers.shutdown());
        let mut missing = BTreeSet::from_iter(self.confirmed.try_iter());
        let stored = (missing.len() * BODY_BYTES) as u64;
        // The faulty node can use its part of the space after the others have divided it again.
        let most = STORED_BYTES * 11 / 10 + STORED_BYTES / NODES as u64;
        ensure!(
            (1..=most).contains(&stored),
            "the noisy vhost has confirmed {stored} bytes"
        );
        let path = format!("vhost-limits/{VHOST}/max-message-rate");
        cluster.request("DELETE", &path, &Value::Null)?;
        runtime.block_on(async {
            let consumer = Client::connect(&uri(cluster, 0)).await?;
            consumer.declare(RESULTS, Kind::Durable).await?;
            while let Some(message) = consumer.get(QUEUE).await? {
                missing.remove(&number_of(&message.delivery.data));
                let confirm = send_when_unblocked(&consumer.channel, RESULTS, b"done").await?;
                ensure!(
                    answer("a confirm", confirm).await?.is_ack(),
                    "a result was refused"
                );
                answer("an ack", message.delivery.acker.ack(Default::default())).await?;
            }
            consumer.close().await
        })?;
        ensure!(missing.is_empty(), "the noisy vhost has lost {missing:?}");
        cluster.request("DELETE", &format!("vhosts/{VHOST}"), &Value::Null)
    }
}

fn uri(cluster: &Cluster<'_>, node: usize) -> String {
    cluster.node(node).uri().replace("%2f", VHOST)
}

async fn publish_forever(uri: String, mut first: u64, confirmed: Sender<u64>) {
    let mut retries = tokio::time::interval(RETRY_PERIOD);
    loop {
        // The faults and the quotas both end connections.
        if visit(&uri, first, &confirmed).await.is_err() {
            retries.reset();
            retries.tick().await;
        }
        first += MESSAGES_PER_CONNECTION;
    }
}

async fn visit(uri: &str, first: u64, confirmed: &Sender<u64>) -> Result<()> {
    let client = Client::connect(uri).await?;
    for _ in 0..2 {
        client.declare(QUEUE, Kind::Durable).await?;
    }
    for number in first..first + MESSAGES_PER_CONNECTION {
        let confirm =
            send_when_unblocked(&client.channel, QUEUE, &body(number, BODY_BYTES)).await?;
        if answer("a confirm", confirm).await?.is_ack() {
            confirmed.send(number)?;
        }
    }
    client.close().await
}
