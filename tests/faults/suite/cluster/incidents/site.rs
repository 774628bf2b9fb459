//! The cluster on which incidents are staged, and its publisher.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lapin::options::BasicPublishOptions;
use lapin::{BasicProperties, Channel, Confirmation};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::super::net::Net;
use super::super::{FAILOVER_LIMIT, NODES, PORTS, SETTLE_LIMIT, SHARDS};
use super::tools::Tools;
use crate::broker::{Node, Running};
use crate::client::{Client, Kind};
use crate::http::Api;
use crate::{Context, admin, system};

/// The vhost of the publisher's queues. They have no consumers, so that problem is muted there.
const VHOST: &str = "probes";
/// This many queues cover all shards.
const QUEUES: usize = 48;

pub(super) struct Site<'a> {
    // Declared first, so that the processes are killed before their network is removed.
    pub(super) running: Vec<Option<Running>>,
    /// The last one is not a member at first.
    pub(super) nodes: Vec<Node>,
    pub(super) net: Net,
    pub(super) tools: Tools,
    pub(super) api: Api,
    pub(super) runtime: &'a Runtime,
    /// A client that stays connected while an incident lasts, with its consumer.
    pub(super) client: Option<(Client, lapin::Consumer)>,
}

impl<'a> Site<'a> {
    pub(super) fn start(context: &Context, runtime: &'a Runtime) -> Result<Self> {
        let (net, mut nodes) = (Net::new(NODES + 1)?, Vec::<Node>::new());
        for at in 0..=NODES {
            let name = format!("incidents-{}", at + 1);
            let mut node = Node::at(context, &name, &Net::host(at), PORTS)?;
            node.run_under(&net.wrapper(at).each_ref().map(String::as_str));
            node.set("WARREN_NODE_NAME", format!("warren{}", at + 1));
            node.set("WARREN_LOOPBACK_USERS", "none");
            node.set("WARREN_CLUSTER_SHARDS", SHARDS.to_string());
            node.set("WARREN_STUCK_CONSUMER_SECONDS", "2");
            let token = nodes.first().unwrap_or(&node).folder().join("token");
            node.set("WARREN_BOOTSTRAP_TOKEN_FILE", token.to_string_lossy());
            if let Some(first) = nodes.first() {
                node.set("WARREN_JOIN", first.address("cluster"));
            }
            nodes.push(node);
        }
        let mut site = Self {
            running: nodes.iter().map(|_| None).collect(),
            tools: Tools::of(&nodes[0]),
            api: Api::of(&nodes[0]).login("guest", "guest"),
            nodes,
            net,
            runtime,
            client: None,
        };
        site.start_stopped()?;
        site.settle()?;
        site.prepare()?;
        Ok(site)
    }

    /// The mutes are created through another node, so the tools ignore these problems only if mutes
    /// are replicated, and still apply without a majority.
    fn prepare(&self) -> Result<()> {
        let all = r#"{"configure": ".*", "write": ".*", "read": ".*"}"#;
        self.request(&format!("PUT /api/vhosts/{VHOST}"), "{}")?;
        self.request(&format!("PUT /api/permissions/{VHOST}/guest"), all)?;
        for mute in [
            &["no-consumers", "--vhost", VHOST][..],
            // These depend on the machine and on the time of day.
            &["disk-filling"],
            &["backup-stale"],
        ] {
            let words = [&["problem", "mute"][..], mute].concat();
            admin::done(&self.nodes[1], &words)?;
        }
        let client = self.connect_publisher()?;
        self.runtime.block_on(async {
            for queue in 0..QUEUES {
                client.declare(&queue.to_string(), Kind::Durable).await?;
            }
            client.close().await
        })
    }

    /// Starts those of the initial members that do not run.
    pub(super) fn start_stopped(&mut self) -> Result<()> {
        for at in 0..NODES {
            if self.running[at].is_none() {
                self.running[at] = Some(self.nodes[at].start()?);
            }
        }
        Ok(())
    }

    pub(super) fn take(&mut self, at: usize) -> Result<Running> {
        self.running[at].take().context("the node does not run")
    }

    pub(super) fn signal(&self, at: usize, signal: libc::c_int) -> Result<()> {
        let running = self.running[at].as_ref();
        running.context("the node does not run")?.signal(signal)
    }

    /// Sends an HTTP request that must succeed.
    pub(super) fn request(&self, request: &str, body: &str) -> Result<()> {
        let reply = self.api.send(request, body)?;
        ensure!(reply.status < 300, "{request}: {reply:?}");
        Ok(())
    }

    /// Runs a subcommand that must succeed on the first node, and returns both its outputs.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        admin::ends_with(&self.nodes[0], &Vec::from_iter(line.split(' ')), 0)
    }

    pub(super) fn rabbitmqctl(&self, at: usize, line: &str) -> Result<()> {
        let node = &self.nodes[at];
        let output = Command::new(node.binary())
            .arg("rabbitmqctl")
            .args(line.split(' '))
            .env("WARREN_DATA_DIR", node.data())
            .output()?;
        ensure!(output.status.success(), "{line}: {}", admin::said(&output));
        Ok(())
    }

    pub(super) fn settle(&self) -> Result<()> {
        let running = self.running.iter().flatten().count();
        system::until("the cluster to settle", SETTLE_LIMIT, || {
            let cluster = self.api.get("/api/cluster")?;
            let members = cluster["nodes"].as_array().map(Vec::len);
            Ok(cluster["settled"] == true && members == Some(running))
        })
    }

    pub(super) fn connect_publisher(&self) -> Result<Client> {
        let uri = self.nodes[0].uri().replace("%2f", VHOST);
        self.runtime.block_on(Client::connect(&uri))
    }

    /// Starts to publish to all shards.
    pub(super) fn publish(&self, publisher: Client) -> JoinHandle<Result<()>> {
        self.runtime.spawn(async move {
            publish_to_all_shards(&publisher.channel).await?;
            publisher.close().await
        })
    }

    /// Fails unless all publishes are confirmed.
    pub(super) fn confirms(&self, publishing: JoinHandle<Result<()>>) -> Result<()> {
        self.runtime
            .block_on(within_limit(async { publishing.await? }))
    }

    pub(super) fn stop(mut self) -> Result<()> {
        for at in 0..NODES {
            let mut running = self.take(at)?;
            running.must_run()?;
            running.kill()?;
        }
        Ok(())
    }
}

pub(super) async fn within_limit(publishing: impl Future<Output = Result<()>>) -> Result<()> {
    let confirmed = tokio::time::timeout(FAILOVER_LIMIT, publishing).await;
    confirmed.context("the publisher still waits for confirms")?
}

/// Publishes to each queue, and waits for the confirms without a time limit.
pub(super) async fn publish_to_all_shards(channel: &Channel) -> Result<()> {
    let mut confirms = Vec::new();
    for queue in 0..QUEUES {
        let (key, options) = (queue.to_string(), BasicPublishOptions::default());
        let properties = BasicProperties::default().with_delivery_mode(2);
        let publish =
            channel.basic_publish("".into(), key.as_str().into(), options, b"", properties);
        confirms.push(publish.await?);
    }
    for confirm in confirms {
        let answer = confirm.await?;
        ensure!(matches!(answer, Confirmation::Ack(None)), "{answer:?}");
    }
    Ok(())
}
