//! Tests cluster administration from the command line, from joining to removing nodes, while
//! clients keep running.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;

use super::load::Load;
use super::operator::{Events, Operator, Shards};
use super::{FAILOVER_LIMIT, SETTLE_LIMIT, SHARDS};
use crate::Context;
use crate::broker::{Node, Running};
use crate::client::Client;
use crate::lifecycle::must_be_forced;
use crate::{http, refusals, system};

/// The initial number of nodes. The load's clients use the first `LOADED` of them.
const FIRST: usize = 3;
const LOADED: usize = 2;
const QUEUES: usize = 12;
/// The time in which a health check must reach its expected status. A link can fail on an
/// overloaded machine, and the quorum check then distrusts it for 30 s.
const HEALTH_LIMIT: Duration = Duration::from_secs(60);
pub(crate) const CRITICAL: &str = "/api/health/checks/node-is-quorum-critical";
const READY: &str = "/api/health/checks/ready-to-serve-clients";

struct Member {
    id: u64,
    name: String,
    node: Node,
    running: Option<Running>,
    /// The `warren cluster events` that follows this node.
    events: Option<Events>,
}

/// A cluster on the loopback interface.
struct Site {
    /// In the order of joining. The first member has the administrator certificate.
    members: Vec<Member>,
}

pub(crate) fn cluster_is_operated(context: &Context, runtime: &Runtime) -> Result<()> {
    let mut seed = context.seed("cluster_is_operated");
    let mut clock = Instant::now();
    let mut took = |what: &str| {
        println!("{what}: {:.1} s", clock.elapsed().as_secs_f64());
        clock = Instant::now();
    };
    let mut site = Site::start(context)?;
    took("three nodes");
    let mut load = runtime.block_on(site.load("operated", &[0, 1]))?;
    site.add(context, "offered")?;
    site.join(context, "token")?;
    site.settle()?;
    took("two more by `node add` and by a token");
    let drained = LOADED + seed.below(site.members.len() - LOADED);
    runtime.block_on(site.drain_and_resume(drained))?;
    took("drain and resume");
    site.settle()?;
    took("all evened out again");
    site.move_a_replica()?;
    site.transfer_a_leadership()?;
    site.check_dry_runs()?;
    took("move, transfer, dry runs");
    runtime.block_on(load.goes_on(Instant::now(), FAILOVER_LIMIT))?;
    while site.members.len() > FIRST {
        let leaves = LOADED + seed.below(site.members.len() - LOADED);
        runtime.block_on(site.remove(leaves))?;
        took("remove");
    }
    // Each restart needs load on the other nodes. All nodes are restarted, so the load moves.
    runtime.block_on(site.restart(2, &mut load))?;
    took("restart");
    let mut confirmed = over(runtime, load)?;
    for (at, others) in [(1, [0, 2]), (0, [1, 2])] {
        let mut load = runtime.block_on(site.load("rolling", &others))?;
        runtime.block_on(site.restart(at, &mut load))?;
        confirmed += over(runtime, load)?;
        took("restart");
    }
    println!("{confirmed} messages confirmed");
    site.stop()
}

/// Ends a load, which must have seen neither a nack nor a redelivery.
fn over(runtime: &Runtime, mut load: Load) -> Result<u64> {
    runtime.block_on(load.goes_on(Instant::now(), FAILOVER_LIMIT))?;
    let tally = runtime.block_on(load.finish())?;
    ensure!(tally.refused == 0, "{} were refused", tally.refused);
    ensure!(tally.redelivered == 0, "redelivered: {}", tally.redelivered);
    Ok(tally.confirmed)
}

/// A node that has no settings for joining yet.
fn blank(context: &Context, name: &str) -> Result<Node> {
    let mut node = Node::new(context, &format!("operated-{name}"))?;
    node.set("WARREN_NODE_NAME", name);
    node.set("WARREN_CLUSTER_SHARDS", SHARDS.to_string());
    Ok(node)
}

/// Adding nodes.
impl Site {
    fn start(context: &Context) -> Result<Self> {
        let mut first = blank(context, "first")?;
        let token = first.folder().join("token").to_string_lossy().into_owned();
        first.add_flags(&["--bootstrap-token-file", &token]);
        let running = first.start()?;
        let mut site = Self {
            members: Vec::new(),
        };
        site.take("first", first, running)?;
        for name in ["second", "third"] {
            let mut node = blank(context, name)?;
            let to = site.members[0].node.address("cluster");
            node.add_flags(&["--bootstrap-token-file", &token, "--join", &to]);
            let running = node.start()?;
            site.take(name, node, running)?;
        }
        site.settle()?;
        Ok(site)
    }

    /// Records a node that has joined, and starts to follow its events.
    fn take(&mut self, name: &str, node: Node, running: Running) -> Result<()> {
        let certificate = self.members.first().map_or(&node, |first| &first.node);
        let operator = Operator::new(certificate, &node);
        let status = operator.json(&["cluster", "status"])?;
        let id = status["answered_by"].as_u64();
        let id = id.context("the status does not say whose it is")?;
        self.members.push(Member {
            id,
            name: name.to_owned(),
            events: Some(operator.watches()?),
            node,
            running: Some(running),
        });
        Ok(())
    }

    /// Adds a waiting node, which must require the right fingerprint and pairing code.
    fn add(&mut self, context: &Context, name: &str) -> Result<()> {
        let mut node = blank(context, name)?;
        node.add_flags(&["--await-join"]);
        let starting = node.spawn()?;
        let (line, _) = starting.line("waiting")?;
        let word = |name: &str| {
            let mut words = line.split(' ');
            words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        };
        let address = word("cluster").context("does not say where it waits")?;
        let fingerprint = word("fingerprint").context("does not say its fingerprint")?;
        ensure!(address == node.address("cluster"), "it waits at {address}");
        let operator = self.asks(0);
        let add = |fingerprint: &str| {
            ["node", "add", address, "--fingerprint", fingerprint].map(str::to_owned)
        };
        let (print, code) = fingerprint.split_once('-').context("has no code")?;
        let reversed = |part: &str| part.chars().rev().collect::<String>();
        let another_node = format!("{}-{code}", reversed(print));
        let another_code = format!("{print}-{}", reversed(code));
        for wrong in [&another_node, &another_code, print, "no fingerprint"] {
            let words = add(wrong);
            let reason = operator.is_refused(&words.each_ref().map(String::as_str))?;
            println!("refused: {}", reason.trim());
        }
        let status = operator.json(&["cluster", "status"])?;
        let members = status["nodes"].as_array().map(Vec::len);
        ensure!(members == Some(FIRST), "a stranger is in: {status}");
        let words = add(fingerprint);
        let said = operator.does(&words.each_ref().map(String::as_str))?;
        ensure!(
            said.out.contains(&format!("({name}) has joined")),
            "{}",
            said.out
        );
        self.record_and_expect_events(name, starting.wait(node.data())?, node)
    }

    /// Joins a node with a token from `warren cluster token`.
    fn join(&mut self, context: &Context, name: &str) -> Result<()> {
        let token = self.asks(1).does(&["cluster", "token"])?.out;
        let mut node = blank(context, name)?;
        let to = self.members[1].node.address("cluster");
        node.add_flags(&["--join", &to, "--token", token.trim()]);
        let running = node.start()?;
        self.record_and_expect_events(name, running, node)?;
        // The token was valid for only one node.
        let mut late = blank(context, "late")?;
        late.add_flags(&["--join", &to, "--token", token.trim()]);
        let refused = refusals::run(&mut late.command())?;
        let reason = String::from_utf8_lossy(&refused.stderr);
        ensure!(
            refused.status.code() == Some(1),
            "{}: {reason}",
            refused.status
        );
        ensure!(reason.contains("cannot join the cluster"), "{reason}");
        Ok(())
    }

    /// Records a node, and checks that the initial nodes report its joining.
    fn record_and_expect_events(&mut self, name: &str, running: Running, node: Node) -> Result<()> {
        self.take(name, node, running)?;
        let id = self.members.last().context("it is taken up")?.id;
        for at in 0..FIRST {
            let text = format!("node {id} ({name}) has joined");
            self.must_tell(at, 0, "node-joined", &text)?;
            self.must_tell(at, 0, "node-up", &format!("node {id} is reachable"))?;
        }
        Ok(())
    }
}

/// Helpers for all steps.
impl Site {
    /// An operator whose commands go to the member at this index.
    fn asks(&self, at: usize) -> Operator {
        Operator::new(&self.members[0].node, &self.members[at].node)
    }

    /// Waits until every node is reachable and the cluster is settled.
    fn settle(&self) -> Result<()> {
        let operator = self.asks(0);
        let mut last = None;
        let settled = system::until("the cluster to be settled", SETTLE_LIMIT, || {
            let status = operator.json(&["cluster", "status"])?;
            let nodes = status["nodes"].as_array().context("has no nodes")?;
            let all = nodes.len() == self.members.len();
            let there = all && nodes.iter().all(|node| node["reachable"] == true);
            let is_settled = there && status["settled"] == true;
            last = Some(status);
            Ok(is_settled)
        });
        settled.with_context(|| format!("{last:?}"))
    }

    async fn load(&self, name: &str, at: &[usize]) -> Result<Load> {
        let uris: Vec<_> = at.iter().map(|at| self.members[*at].node.uri()).collect();
        let name = super::unique(name);
        let mut load = Load::start(&name, QUEUES, &uris, &uris).await?;
        load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
        Ok(load)
    }

    fn health_becomes(&self, at: usize, check: &str, wanted: u16) -> Result<()> {
        let Member { id, node, .. } = &self.members[at];
        let what = format!("{wanted} from {check} of node {id}");
        let mut last = None;
        let reached = system::until(&what, HEALTH_LIMIT, || {
            let answer = last.insert(http::send(&node.address("http"), "GET", check));
            Ok(answer.as_ref().is_ok_and(|it| it.0 == wanted))
        });
        reached.with_context(|| format!("the last response was {last:?}"))
    }

    fn stop(self) -> Result<()> {
        for member in self.members {
            let mut running = member.running.context("it runs")?;
            running.must_run()?;
            running.stop()?;
        }
        Ok(())
    }

    fn events(&self, at: usize) -> Result<&Events> {
        let events = self.members[at].events.as_ref();
        events.context("nobody watches there")
    }

    fn must_tell(&self, at: usize, mark: usize, kind: &str, words: &str) -> Result<()> {
        let told = self.events(at)?.must_tell(mark, kind, words);
        told.with_context(|| format!("at node {}", self.members[at].id))
    }

    /// The number of events that each node has reported so far.
    fn marks(&self) -> Result<Vec<usize>> {
        let all = 0..self.members.len();
        all.map(|at| Ok(self.events(at)?.mark())).collect()
    }

    /// The index of the member with this id.
    fn place(&self, id: u64) -> Result<usize> {
        let at = self.members.iter().position(|member| member.id == id);
        at.with_context(|| format!("node {id} is no member"))
    }
}

/// Draining nodes and moving shards.
impl Site {
    async fn drain_and_resume(&self, at: usize) -> Result<()> {
        let (id, operator) = (self.members[at].id, self.asks(0));
        let (name, uri) = (id.to_string(), self.members[at].node.uri());
        let before = operator.shards()?;
        ensure!(
            leads(&before, id) > 0,
            "node {id} leads nothing: {before:?}"
        );
        let marks = self.marks()?;
        let guest = Client::connect(&uri).await?;
        let mut told = Box::pin(guest.connection.events_listener());
        operator.does_in_steps(&["node", "drain", &name])?;
        let after = operator.shards()?;
        ensure!(leads(&after, id) == 0, "it leads: {after:?}");
        must_be_forced(&mut told).await?;
        must_refuse_connections(&self.members[at].node.address("amqp"))?;
        self.health_becomes(at, READY, 503)?;
        self.must_be(at, "draining")?;
        self.must_tell(0, marks[0], "node-state", "drains")?;
        self.expect_leader_events(id, &before, &marks)?;
        operator.does_in_steps(&["node", "drain", &name])?;

        let mark = self.events(0)?.mark();
        for _ in 0..2 {
            operator.does(&["node", "resume", &name])?;
            self.must_be(at, "active")?;
        }
        self.must_tell(0, mark, "node-state", "is active again")?;
        self.health_becomes(at, READY, 200)?;
        Client::connect(&uri).await?.close().await
    }

    /// Each shard that node `id` led must have a `leader` event, both at its new leader and at the
    /// first node.
    fn expect_leader_events(&self, id: u64, before: &Shards, marks: &[usize]) -> Result<()> {
        for (shard, _) in before.iter().filter(|(_, it)| it.leader == id) {
            let mut leader = 0;
            system::until("a shard to be led", HEALTH_LIMIT, || {
                leader = self.asks(0).shards()?[shard].leader;
                Ok(leader != 0)
            })?;
            let text = format!("node {leader}: this node is now the leader of shard {shard}");
            for at in [self.place(leader)?, 0] {
                self.must_tell(at, marks[at], "leader", &text)?;
            }
        }
        Ok(())
    }

    fn must_be(&self, at: usize, state: &str) -> Result<()> {
        let status = self.asks(0).status_of(self.members[at].id)?;
        let status = status.context("it is no member")?;
        ensure!(status["state"] == state, "not {state}: {status}");
        Ok(())
    }

    /// Moves a replica to a node that has fewer replicas. Rebalancing would undo any other move.
    fn move_a_replica(&self) -> Result<()> {
        let operator = self.asks(1);
        let shards = operator.shards()?;
        let queues = shards.iter().filter(|(shard, _)| **shard != 0);
        let moves = queues.flat_map(|(shard, it)| {
            let to = self.ids().filter(|to| !it.voters.contains(to));
            let ways = to.flat_map(|to| it.voters.iter().map(move |from| (*from, to)));
            ways.map(|(from, to)| (*shard, from, to))
        });
        let gain = |(_, from, to): &(u64, u64, u64)| {
            replicas(&shards, *from).saturating_sub(replicas(&shards, *to))
        };
        let best = moves.max_by_key(gain).filter(|it| gain(it) > 0);
        let (shard, from, to) = best.with_context(|| format!("no way: {shards:?}"))?;
        println!("shard {shard} from node {from} to node {to}");
        let words = [shard, from, to].map(|it| it.to_string());
        let words = [
            "shard", "move", &words[0], "--from", &words[1], "--to", &words[2],
        ];
        let is_there = |shards: Shards| {
            let voters = &shards[&shard].voters;
            let is_there = voters.contains(&to) && !voters.contains(&from);
            ensure!(is_there, "shard {shard} is on {voters:?}");
            Ok(())
        };
        for _ in 0..2 {
            operator.does_in_steps(&words)?;
            is_there(operator.shards()?)?;
        }
        self.settle()?;
        is_there(operator.shards()?).context("once all is settled")
    }

    /// Transfers a leadership to a node that leads fewer shards. Rebalancing would undo any other.
    fn transfer_a_leadership(&self) -> Result<()> {
        let operator = self.asks(1);
        let shards = operator.shards()?;
        let ways = shards.iter().flat_map(|(shard, it)| {
            let to = it.voters.iter().filter(|to| **to != it.leader);
            to.map(|to| (*shard, it.leader, *to))
        });
        let gain = |(_, from, to): &(u64, u64, u64)| {
            leads(&shards, *from).saturating_sub(leads(&shards, *to))
        };
        let best = ways.max_by_key(gain).filter(|it| gain(it) > 0);
        let (shard, from, to) = best.with_context(|| format!("no way: {shards:?}"))?;
        println!("the lead of shard {shard} from node {from} to node {to}");
        let (at, marks) = (self.place(to)?, self.marks()?);
        let words = [shard, to].map(|it| it.to_string());
        let words = ["shard", "transfer", &words[0], "--to", &words[1]];
        let is_there = |shards: Shards| {
            let leader = shards[&shard].leader;
            ensure!(leader == to, "node {leader} leads shard {shard}");
            Ok(())
        };
        for _ in 0..2 {
            operator.does_in_steps(&words)?;
            is_there(operator.shards()?)?;
        }
        let text = format!("is now the leader of shard {shard}");
        self.must_tell(at, marks[at], "leader", &text)?;
        self.settle()?;
        is_there(operator.shards()?).context("once all is settled")
    }

    /// Checks the commands that only report, and change nothing.
    fn check_dry_runs(&self) -> Result<()> {
        let operator = self.asks(LOADED);
        let before = operator.shards()?;
        let plan = operator.does(&["cluster", "rebalance", "--dry-run"])?.out;
        ensure!(plan.trim() == "all is where it belongs", "{plan}");
        let after = operator.shards()?;
        ensure!(before == after, "{before:?} became {after:?}");
        for id in self.ids() {
            let said = operator
                .does(&["cluster", "quorum-check", &id.to_string()])?
                .out;
            ensure!(said.trim() == "every shard keeps its majority", "{said}");
        }
        let pair = before.values().find(|shard| shard.voters.len() == 3);
        let pair = pair.context("no shard has three voters")?.voters[..2].iter();
        let pair: Vec<_> = pair.map(ToString::to_string).collect();
        let said = operator.is_told_no(&["cluster", "loss", &pair[0], &pair[1]])?;
        ensure!(said.contains("would lose their majority"), "{said}");
        Ok(())
    }

    fn ids(&self) -> impl Iterator<Item = u64> {
        self.members.iter().map(|member| member.id)
    }
}

/// The number of shards that a node leads.
fn leads(shards: &Shards, id: u64) -> usize {
    shards.values().filter(|it| it.leader == id).count()
}

/// The number of shards in which a node votes.
fn replicas(shards: &Shards, id: u64) -> usize {
    shards.values().filter(|it| it.voters.contains(&id)).count()
}

/// Removing and restarting nodes.
impl Site {
    async fn remove(&mut self, at: usize) -> Result<()> {
        let id = self.members[at].id;
        let number = id.to_string();
        let operator = self.asks(0);
        ensure!(
            replicas(&operator.shards()?, id) > 1,
            "node {id} has nothing"
        );
        let guest = Client::connect(&self.members[at].node.uri()).await?;
        let mut told = Box::pin(guest.connection.events_listener());
        let said = operator.does_in_steps(&["node", "remove", &number])?;
        let wanted = format!("node {id} has left the cluster");
        ensure!(said.out.trim() == wanted, "{}", said.out);
        let Member {
            name,
            node,
            running,
            events,
            ..
        } = self.members.remove(at);
        let status = running.context("it runs")?.wait()?;
        ensure!(status.code() == Some(0), "it ended with {status}");
        must_be_forced(&mut told).await?;
        events.context("somebody watches there")?.must_end()?;
        let shards = operator.shards()?;
        ensure!(replicas(&shards, id) == 0, "it has some: {shards:?}");
        let left = operator.status_of(id)?;
        ensure!(left.is_none(), "it is a member: {left:?}");
        for at in 0..self.members.len() {
            let text = format!("node {id} ({name}) has left");
            self.must_tell(at, 0, "node-removed", &text)?;
        }
        operator.does_in_steps(&["node", "remove", &number])?;
        must_not_start(&node)?;
        self.settle()
    }

    /// Stops a node with SIGTERM, and starts it again once the other nodes have noticed.
    async fn restart(&mut self, at: usize, load: &mut Load) -> Result<()> {
        let others: Vec<_> = (0..self.members.len()).filter(|it| *it != at).collect();
        self.await_all_healthy()?;
        let (id, marks) = (self.members[at].id, self.marks()?);
        let guest = Client::connect(&self.members[at].node.uri()).await?;
        let mut told = Box::pin(guest.connection.events_listener());
        let member = &mut self.members[at];
        let running = member.running.take().context("it runs")?;
        running.signal(libc::SIGTERM)?;
        must_be_forced(&mut told).await?;
        let status = running.wait()?;
        ensure!(status.code() == Some(0), "it ended with {status}");
        let events = member.events.take();
        events.context("somebody watches there")?.must_end()?;
        let since = Instant::now();
        for other in &others {
            self.health_becomes(*other, CRITICAL, 503)?;
            self.health_becomes(*other, READY, 200)?;
            self.must_tell(
                *other,
                marks[*other],
                "node-down",
                &format!("node {id} is unreachable"),
            )?;
        }
        load.goes_on(since, FAILOVER_LIMIT).await?;

        let marks = others.iter().map(|it| Ok(self.events(*it)?.mark()));
        let marks = marks.collect::<Result<Vec<_>>>()?;
        self.members[at].running = Some(self.members[at].node.start()?);
        self.members[at].events = Some(self.asks(at).watches()?);
        for (other, mark) in others.iter().zip(marks) {
            self.must_tell(*other, mark, "node-up", &format!("node {id} is reachable"))?;
        }
        self.await_all_healthy()?;
        load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
        Client::connect(&self.members[at].node.uri())
            .await?
            .close()
            .await
    }

    /// Waits until every node is ready and none is quorum critical.
    fn await_all_healthy(&self) -> Result<()> {
        for at in 0..self.members.len() {
            self.health_becomes(at, READY, 200)?;
            self.health_becomes(at, CRITICAL, 200)?;
        }
        Ok(())
    }
}

/// A new connection must be refused, or closed before the login. This uses a raw socket, because
/// lapin can hang if a connection ends that early.
fn must_refuse_connections(address: &str) -> Result<()> {
    const TUNE: [u8; 4] = [0, 10, 0, 30];
    let Ok(mut peer) = TcpStream::connect(address) else {
        return Ok(());
    };
    peer.set_read_timeout(Some(HEALTH_LIMIT))?;
    // The node may close the connection before this write, or before it responds.
    let _ = peer.write_all(b"AMQP\x00\x00\x09\x01");
    let mut answer = Vec::new();
    let ended = peer.read_to_end(&mut answer);
    let ended = ended.or_else(|error| match error.kind() {
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Ok(0),
        _ => Err(error),
    });
    ended.context("a node in maintenance leaves whoever comes waiting")?;
    let is_in = answer.windows(TUNE.len()).any(|part| part == TUNE);
    ensure!(!is_in, "a node in maintenance lets clients in");
    Ok(())
}

/// A removed node that is restarted must exit with an error that says it was removed.
fn must_not_start(node: &Node) -> Result<()> {
    let output = refusals::run(&mut node.command())?;
    let (out, err) = (&output.stdout, &output.stderr);
    let (out, err) = (String::from_utf8_lossy(out), String::from_utf8_lossy(err));
    ensure!(output.status.code() == Some(1), "{}: {err}", output.status);
    let last = err.lines().last().unwrap_or_default();
    ensure!(last.contains("was removed from its cluster"), "{err}");
    ensure!(!out.contains("ready "), "it was ready: {out}");
    Ok(())
}
