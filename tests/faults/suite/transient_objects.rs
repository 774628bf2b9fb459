//! Tests that exclusive and transient objects are reachable from all three nodes, and are deleted
//! with their own node.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures_lite::StreamExt;
use lapin::options::{
    BasicConsumeOptions, BasicPublishOptions, ExchangeDeclareOptions, QueueBindOptions,
    QueueDeclareOptions, QueueDeleteOptions, QueuePurgeOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Confirmation, Consumer, ExchangeKind, message};
use tokio::runtime::Runtime;

use crate::Context;
use crate::admin::json;
use crate::broker::{Node, Running};
use crate::client::{Client, Kind, answer};

/// The time limit for changes that take seconds, such as declaring a node down or fencing it.
const CLUSTER_LIMIT: Duration = Duration::from_secs(90);
const AGAIN: Duration = Duration::from_millis(50);
/// The smallest allowed value, in milliseconds.
const FENCE_AFTER: u64 = 3_000;

/// Three nodes of one cluster.
pub(crate) struct Trio {
    nodes: Vec<Node>,
    running: Vec<Option<Running>>,
}

impl Trio {
    pub(crate) fn start(context: &Context, name: &str) -> Result<Self> {
        Self::start_with(context, name, |_| {})
    }

    /// Starts the nodes, after calling `change` for each one.
    pub(crate) fn start_with(
        context: &Context,
        name: &str,
        change: impl Fn(&mut Node),
    ) -> Result<Self> {
        let mut nodes = Vec::new();
        let mut running = Vec::new();
        for number in 1..=3 {
            let mut node = Node::new(context, &format!("{name}-{number}"))?;
            let first = nodes.first().unwrap_or(&node);
            let token = first.folder().join("token").display().to_string();
            let join = first.address("cluster");
            if number > 1 {
                node.set("WARREN_JOIN", join);
            }
            node.set("WARREN_BOOTSTRAP_TOKEN_FILE", token);
            node.set("WARREN_CLUSTER_FENCE_AFTER", FENCE_AFTER.to_string());
            change(&mut node);
            running.push(Some(node.start()?));
            nodes.push(node);
        }
        Ok(Self { nodes, running })
    }

    pub(crate) fn node(&self, number: usize) -> &Node {
        &self.nodes[number]
    }

    /// Connects to a node. Nodes are numbered from 0.
    pub(crate) async fn client(&self, node: usize) -> Result<Client> {
        Client::connect(&self.nodes[node].uri()).await
    }

    pub(crate) fn kill(&mut self, node: usize) -> Result<()> {
        self.running[node].take().context("it runs")?.kill()
    }

    pub(crate) fn signal(&self, node: usize, signal: libc::c_int) -> Result<()> {
        self.running[node]
            .as_ref()
            .context("it runs")?
            .signal(signal)
    }

    pub(crate) fn start_again(&mut self, node: usize) -> Result<()> {
        self.running[node] = Some(self.nodes[node].start()?);
        Ok(())
    }

    /// Stops a node gracefully, and starts it again with another binary.
    pub(crate) fn replace(&mut self, node: usize, program: &Path) -> Result<()> {
        self.stop_for(node, program)?;
        self.start_again(node)
    }

    /// Stops a node gracefully, if it is running, and sets the binary of its next start.
    pub(crate) fn stop_for(&mut self, node: usize, program: &Path) -> Result<()> {
        self.nodes[node].set_program(program);
        self.running[node].take().map_or(Ok(()), Running::stop)
    }

    /// Starts these nodes concurrently, because none is ready before a majority is running.
    pub(crate) fn start_together(&mut self, nodes: &[usize]) -> Result<()> {
        let starting = nodes.iter().map(|node| self.nodes[*node].spawn());
        for (node, starting) in nodes.iter().zip(starting.collect::<Result<Vec<_>>>()?) {
            self.running[*node] = Some(starting.wait(self.nodes[*node].data())?);
        }
        Ok(())
    }

    pub(crate) fn stop(self) -> Result<()> {
        self.running
            .into_iter()
            .flatten()
            .try_for_each(Running::stop)
    }
}

/// Repeats `ask` until it succeeds, for at most `CLUSTER_LIMIT`.
pub(crate) async fn eventually<F>(what: &str, mut ask: impl FnMut() -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let until = Instant::now() + CLUSTER_LIMIT;
    let mut period = tokio::time::interval(AGAIN);
    loop {
        period.tick().await;
        match ask().await {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() > until => return Err(error.context(what.to_owned())),
            Err(_) => {}
        }
    }
}

/// Declares an exclusive, server-named queue.
async fn reply_queue(client: &Client) -> Result<String> {
    let options = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    let declare = client
        .channel
        .queue_declare("".into(), options, FieldTable::default());
    let queue = answer("queue.declare-ok", declare).await?;
    Ok(queue.name().to_string())
}

async fn next(what: &str, consumer: &mut Consumer) -> Result<message::Delivery> {
    let next = async { consumer.next().await.transpose() };
    let delivery = answer(what, next).await?;
    delivery.with_context(|| format!("cancelled before {what}"))
}

async fn consume(client: &Client, queue: &str, no_ack: bool) -> Result<Consumer> {
    let options = BasicConsumeOptions {
        no_ack,
        ..BasicConsumeOptions::default()
    };
    let consume =
        client
            .channel
            .basic_consume(queue.into(), "".into(), options, FieldTable::default());
    answer("basic.consume-ok", consume).await
}

/// Publishes a mandatory message, and returns its confirm.
async fn publish(
    client: &Client,
    exchange: &str,
    key: &str,
    reply_to: Option<&str>,
    body: &[u8],
) -> Result<Confirmation> {
    let options = BasicPublishOptions {
        mandatory: true,
        ..BasicPublishOptions::default()
    };
    let mut properties = BasicProperties::default();
    if let Some(reply_to) = reply_to {
        properties = properties.with_reply_to(reply_to.into());
    }
    let publish =
        client
            .channel
            .basic_publish(exchange.into(), key.into(), options, body, properties);
    answer("a confirm", answer("a publish to be taken", publish).await?).await
}

/// Fails unless the message was confirmed and not returned.
fn must_be_stored(confirmation: &Confirmation) -> Result<()> {
    ensure!(
        matches!(confirmation, Confirmation::Ack(None)),
        "not stored: {confirmation:?}"
    );
    Ok(())
}

/// Fails unless the message was returned.
fn must_be_returned(confirmation: &Confirmation) -> Result<()> {
    ensure!(
        matches!(confirmation, Confirmation::Ack(Some(_))),
        "not returned: {confirmation:?}"
    );
    Ok(())
}

/// Fails unless the result is an error that contains this text.
pub(crate) fn must_fail<T>(what: &str, result: Result<T>, text: &str) -> Result<()> {
    let Err(error) = result else {
        bail!("{what} was allowed");
    };
    let shown = format!("{error:#}");
    ensure!(
        shown.contains(text),
        "{what}: expected `{text}`, got `{shown}`"
    );
    Ok(())
}

/// The requester is on the first node, and its server is on the second.
pub(crate) fn replies_reach_requesters_on_other_nodes(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "replies")?;
    runtime.block_on(async {
        let (requester, server) = (trio.client(0).await?, trio.client(1).await?);
        let other = trio.client(2).await?;
        other.declare("requests", Kind::Durable).await?;
        let mut requests = consume(&server, "requests", true).await?;
        let direct = "amq.rabbitmq.reply-to";
        let own = reply_queue(&requester).await?;
        // Once one node has responded to a declare, every other node routes to the queue.
        for number in 0..200 {
            let fresh = reply_queue(&requester).await?;
            let body = number.to_string();
            let key = fresh.as_str();
            must_be_stored(&publish(&server, "", key, None, body.as_bytes()).await?)?;
            let got = requester.get(&fresh).await?.context("it was stored")?;
            ensure!(got.data == body.as_bytes(), "another message");
        }
        let mut direct_replies = consume(&requester, direct, true).await?;
        let mut own_replies = consume(&requester, &own, false).await?;
        for number in 0..200 {
            let (reply_to, replies) = if number % 2 == 0 {
                (direct, &mut direct_replies)
            } else {
                (own.as_str(), &mut own_replies)
            };
            let body = format!("request {number}");
            let asked = publish(&requester, "", "requests", Some(reply_to), body.as_bytes());
            must_be_stored(&asked.await?)?;
            let request = next("a request", &mut requests).await?;
            let to = request.properties.reply_to().clone();
            let to = to.context("the request says where replies go")?;
            let answered = publish(&server, "", to.as_str(), None, &request.data).await?;
            must_be_stored(&answered)?;
            let reply = next("a reply", replies).await?;
            ensure!(
                reply.data == body.as_bytes(),
                "the reply to another request"
            );
        }
        requester.close().await?;
        // A reply to a requester that has disconnected is returned.
        eventually("the reply queue goes with its connection", || async {
            must_be_returned(&publish(&server, "", &own, None, b"late").await?)
        })
        .await?;
        server.close().await?;
        other.close().await
    })?;
    trio.stop()
}

/// A transient queue and an exchange of one node are declared, bound, used and deleted on others.
pub(crate) fn transient_objects_are_usable_from_every_node(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "transient")?;
    runtime.block_on(async {
        let clients = [
            trio.client(0).await?,
            trio.client(1).await?,
            trio.client(2).await?,
        ];
        declare_everywhere(&trio, &clients).await?;
        use_everywhere(&clients).await
    })?;
    trio.stop()
}

async fn declare_everywhere(trio: &Trio, [one, two, three]: &[Client; 3]) -> Result<()> {
    one.declare("shared", Kind::Transient).await?;
    two.declare("shared", Kind::Transient).await?;
    three.declare("shared", Kind::Passive).await?;
    let text = "PRECONDITION_FAILED - inequivalent arg 'durable' for queue 'shared'";
    let other = trio.client(1).await?.declare("shared", Kind::Durable).await;
    must_fail("another kind of queue", other, text)?;
    for client in [one, two] {
        let declare = client.channel.exchange_declare(
            "events".into(),
            ExchangeKind::Topic,
            ExchangeDeclareOptions::default(),
            FieldTable::default(),
        );
        answer("exchange.declare-ok", declare).await?;
    }
    let bind = three.channel.queue_bind(
        "shared".into(),
        "events".into(),
        "a.*".into(),
        QueueBindOptions::default(),
        FieldTable::default(),
    );
    answer("queue.bind-ok", bind).await
}

async fn use_everywhere(clients: &[Client; 3]) -> Result<()> {
    let [one, two, three] = clients;
    for client in clients {
        must_be_stored(&publish(client, "events", "a.b", None, b"event").await?)?;
    }
    three.must_hold("shared", 3).await?;
    let got = two.get("shared").await?.context("there are three")?;
    ensure!(got.data == b"event", "another message");
    let ack = got.acker.ack(Default::default());
    answer("an ack to be taken", ack).await?;
    let mut consumer = consume(three, "shared", false).await?;
    for _ in 0..2 {
        let delivery = next("an event", &mut consumer).await?;
        let ack = delivery.acker.ack(Default::default());
        answer("an ack to be taken", ack).await?;
    }
    let tag = consumer.tag();
    let cancel = three.channel.basic_cancel(tag, Default::default());
    answer("basic.cancel-ok", cancel).await?;
    must_be_stored(&publish(two, "", "shared", None, b"left").await?)?;
    let options = QueuePurgeOptions::default();
    let purge = three.channel.queue_purge("shared".into(), options);
    ensure!(answer("queue.purge-ok", purge).await? == 1, "one was left");
    let options = QueueDeleteOptions::default();
    let delete = two.channel.queue_delete("shared".into(), options);
    answer("queue.delete-ok", delete).await?;
    let gone = publish(one, "", "shared", None, b"late").await?;
    must_be_returned(&gone)
}

/// On every node, only its own connection may use an exclusive queue or declare its name.
pub(crate) fn exclusive_queues_are_locked_on_every_node(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "locked")?;
    runtime.block_on(async {
        let owner = trio.client(0).await?;
        let server_named = reply_queue(&owner).await?;
        owner.declare("mine", Kind::Exclusive).await?;
        for queue in [server_named.as_str(), "mine"] {
            let text = format!(
                "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue '{queue}' in \
                 vhost '/'. It could be originally declared on another connection or the exclusive \
                 property value does not match that of the original declaration."
            );
            for node in 0..3 {
                let passive = trio.client(node).await?.declare(queue, Kind::Passive).await;
                must_fail("declaring it", passive, &text)?;
                let client = trio.client(node).await?;
                must_fail("consuming", consume(&client, queue, true).await, &text)?;
            }
        }
        for kind in [Kind::Durable, Kind::Exclusive] {
            let other = trio.client(2).await?.declare("mine", kind).await;
            must_fail("its name", other, "RESOURCE_LOCKED")?;
        }
        owner.close().await?;
        eventually("the name is free", || async {
            trio.client(1).await?.declare("mine", Kind::Durable).await?;
            Ok(())
        })
        .await
    })?;
    trio.stop()
}

/// After a node is killed, publishes to its queues are returned, their consumers are cancelled, and
/// their names become free. The node restarts without these queues.
pub(crate) fn transient_and_exclusive_queues_are_deleted_when_their_node_is_killed(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let mut trio = Trio::start(context, "homes")?;
    let (server_named, mut consumer, other) = runtime.block_on(async {
        let (host, other) = (trio.client(2).await?, trio.client(0).await?);
        host.declare("transient", Kind::Transient).await?;
        host.declare("exclusive", Kind::Exclusive).await?;
        let server_named = reply_queue(&host).await?;
        for queue in ["transient", "exclusive", server_named.as_str()] {
            must_be_stored(&publish(&other, "", queue, None, b"before").await?)?;
        }
        let consumer = consume(&other, "transient", true).await?;
        // The client must not close its connection.
        std::mem::forget(host);
        Ok::<_, anyhow::Error>((server_named, consumer, other))
    })?;
    trio.kill(2)?;
    runtime.block_on(async {
        next("what was there", &mut consumer).await?;
        // A publish always gets a response, and is returned once the queue's rows are deleted.
        let queues = ["transient", "exclusive", server_named.as_str()];
        for queue in queues {
            eventually("the rows go", || {
                let confirm = publish(&other, "", queue, None, b"after");
                async { must_be_returned(&confirm.await?) }
            })
            .await?;
        }
        let ended = async { Ok::<_, lapin::Error>(consumer.next().await.is_none()) };
        ensure!(answer("basic.cancel", ended).await?, "the consumer goes on");
        eventually("the name is free", || async {
            let client = trio.client(1).await?;
            client.declare("exclusive", Kind::Transient).await?;
            client.publish("exclusive", b"again").await
        })
        .await
    })?;
    trio.start_again(2)?;
    runtime.block_on(async {
        let host = trio.client(2).await?;
        host.must_hold("exclusive", 1).await?;
        let passive = trio
            .client(2)
            .await?
            .declare("transient", Kind::Passive)
            .await;
        must_fail("an earlier life's queue", passive, "no queue 'transient'")?;
        let fresh = reply_queue(&host).await?;
        must_be_stored(&publish(&other, "", &fresh, None, b"new").await?)
    })?;
    trio.stop()
}

/// A paused node is fenced and then resumes. It closes the connections that owned exclusive queues,
/// and continues as a new incarnation.
pub(crate) fn fenced_node_continues_as_a_new_incarnation(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "fenced")?;
    let (server_named, owner, other) = runtime.block_on(async {
        let (owner, other) = (trio.client(2).await?, trio.client(0).await?);
        owner.declare("named", Kind::Exclusive).await?;
        let server_named = reply_queue(&owner).await?;
        must_be_stored(&publish(&other, "", &server_named, None, b"before").await?)?;
        Ok::<_, anyhow::Error>((server_named, owner, other))
    })?;
    trio.signal(2, libc::SIGSTOP)?;
    runtime.block_on(async {
        for queue in ["named", server_named.as_str()] {
            eventually("its rows go", || {
                let confirm = publish(&other, "", queue, None, b"after");
                async { must_be_returned(&confirm.await?) }
            })
            .await?;
        }
        Ok::<_, anyhow::Error>(())
    })?;
    trio.signal(2, libc::SIGCONT)?;
    runtime.block_on(async {
        eventually("the owner is told", || async {
            let connected = owner.connection.status().connected();
            ensure!(!connected, "it is still connected");
            Ok(())
        })
        .await?;
        eventually("a new reply queue is reached", || async {
            let client = trio.client(2).await?;
            let fresh = reply_queue(&client).await?;
            must_be_stored(&publish(&other, "", &fresh, None, b"new").await?)?;
            client.declare("named", Kind::Exclusive).await?;
            must_be_stored(&publish(&other, "", "named", None, b"new").await?)
        })
        .await
    })?;
    trio.stop()
}

/// A node is paused until it is declared down. Its consumers continue when it resumes.
pub(crate) fn consumers_continue_after_their_node_was_paused(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "pause")?;
    runtime.block_on(async {
        let (host, paused) = (trio.client(0).await?, trio.client(2).await?);
        host.declare("transient", Kind::Transient).await?;
        host.declare("durable", Kind::Durable).await?;
        let mut consumers = Vec::new();
        for queue in ["transient", "durable"] {
            consumers.push((queue, consume(&paused, queue, true).await?));
        }
        trio.signal(2, libc::SIGSTOP)?;
        eventually("it is ruled out", || async {
            let options = QueueDeclareOptions {
                passive: true,
                ..QueueDeclareOptions::default()
            };
            let name = "transient".into();
            let declare = host
                .channel
                .queue_declare(name, options, FieldTable::default());
            let queue = answer("queue.declare-ok", declare).await?;
            ensure!(queue.consumer_count() == 0, "it has a consumer");
            Ok(())
        })
        .await?;
        trio.signal(2, libc::SIGCONT)?;
        for (queue, consumer) in &mut consumers {
            must_be_stored(&publish(&host, "", queue, None, b"on").await?)?;
            next("a message after the pause", consumer).await?;
        }
        Ok::<_, anyhow::Error>(())
    })?;
    trio.stop()
}

/// An import on the first node deletes the vhost of one client and the user of another. Both
/// clients are connected to other nodes.
pub(crate) fn deleting_a_vhost_or_user_closes_its_connections_on_all_nodes(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "deleted")?;
    let import = |name: &str, vhost: &str, user: &str| -> Result<()> {
        let file = trio.nodes[0].folder().join(name);
        let users = r#"{"name":"guest","password":"guest","tags":"administrator"}"#;
        let text = format!(r#"{{"vhosts":[{{"name":"/"}}{vhost}],"users":[{users}{user}]}}"#);
        std::fs::write(&file, text)?;
        let file = file.to_str().context("a plain name")?;
        json(&trio.nodes[0], &["definitions", "import", "--prune", file])?;
        Ok(())
    };
    let rights = r#"{"configure":"","write":"","read":""}"#;
    let vhost = r#",{"name":"v"}"#;
    let user =
        format!(r#",{{"name":"u","password":"u","permissions":{{"/":{rights},"v":{rights}}}}}"#);
    import("with.json", vhost, &user)?;
    runtime.block_on(async {
        let uri = |node: usize, user: &str, vhost: &str| {
            let address = trio.nodes[node].address("amqp");
            format!("amqp://{user}:{user}@{address}/{vhost}")
        };
        // The other nodes receive the definitions a moment later.
        eventually("both are known", || async {
            Client::connect(&uri(1, "u", "v")).await?;
            Client::connect(&uri(2, "u", "v")).await.map(drop)
        })
        .await?;
        let stays = trio.client(1).await?;
        let of_vhost = Client::connect(&uri(1, "u", "v")).await?;
        let of_user = Client::connect(&uri(2, "u", "%2f")).await?;
        let is_gone = |client: &Client| !client.connection.status().connected();
        import(
            "without-vhost.json",
            "",
            &user.replace(&format!(",\"v\":{rights}"), ""),
        )?;
        eventually("the vhost's client is sent away", || async {
            ensure!(is_gone(&of_vhost), "it is connected");
            Ok(())
        })
        .await?;
        ensure!(!is_gone(&of_user), "the user is still there");
        import("without-both.json", "", "")?;
        eventually("the user is sent away", || async {
            ensure!(is_gone(&of_user), "it is connected");
            Ok(())
        })
        .await?;
        ensure!(!is_gone(&stays), "nothing of this one's was deleted");
        stays.close().await
    })?;
    trio.stop()
}
