//! Drives the link engine on the nodes of the home cluster, as `warren-links` does with tokio.
//!
//! One node owns all links. It starts a link when no node that it can reach is still running it, so
//! a partitioned or paused node can leave two runs of one link.

use std::sync::Arc;

use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::Token;
use warren_broker_core::shard::effect::{Effect as ShardEffect, Reply};
use warren_cluster_core::rows::{Committed, Transaction};
use warren_link_engine::journal::Stored;
use warren_link_engine::link::{Environment, Link};
use warren_link_engine::plan::{self, Settings, Spec};
use warren_link_engine::{Effect, End};

use super::pipe::Pipe;
use super::{Forwarding, HOME, REMOTE};
use crate::cluster::Cluster;
use crate::node::Phase;

const STALE_MILLIS: u64 = 2500;
const DEMAND_MICROS: u64 = 2_000_000;
/// The longest random delay between the clusters, which keeps two links out of step.
const JITTER_MICROS: u64 = 30_000;
const ENDS: [End; 2] = [End::Source, End::Destination];

/// One run of a link on one node.
pub(super) struct Run {
    pub(super) link: Link,
    pub(super) spec: Arc<Spec>,
    pub(super) host: usize,
    incarnation: u64,
    /// Indexed by [`End`].
    pub(super) pipes: [Option<Pipe>; 2],
    storing: Option<Token>,
    /// With the time at which the request is given up.
    asking: Option<(Token, u64)>,
    pub(super) has_input: bool,
    is_stopping: bool,
}

impl Run {
    /// Returns false if the link is stopping already.
    pub(super) fn stop(&mut self) -> bool {
        self.link.stop();
        self.has_input = true;
        !std::mem::replace(&mut self.is_stopping, true)
    }

    fn take(&mut self, event: &Event) {
        let stored = match event {
            Event::Committed { token, committed } if Some(*token) == self.storing => {
                match committed {
                    Committed::Yes { first } => Stored::At(*first),
                    Committed::Conflict { .. } => Stored::Conflict,
                }
            }
            Event::NotCommitted { token } if Some(*token) == self.storing => Stored::Unavailable,
            Event::Shard(ShardEffect::Reply { token, reply, .. })
                if self.asking.is_some_and(|it| it.0 == *token) =>
            {
                let exists = matches!(
                    reply,
                    Reply::Counts {
                        ready: 0,
                        consumers: 1..,
                        ..
                    }
                );
                self.link.demand(exists);
                (self.asking, self.has_input) = (None, true);
                return;
            }
            _ => return,
        };
        self.link.stored(stored);
        (self.storing, self.has_input) = (None, true);
    }

    /// Moves the bytes of both ends. Returns whether any have moved.
    fn pump(&mut self, sites: &mut [Cluster; 2], closed: &mut Vec<Pipe>) -> bool {
        let mut has_moved = false;
        for end in ENDS {
            let pipe = &mut self.pipes[end as usize];
            match pipe
                .as_ref()
                .zip(self.link.wire(end))
                .map(|(it, wire)| it.pump(sites, wire))
            {
                Some(Some(moved)) => has_moved |= moved,
                Some(None) => {
                    closed.extend(pipe.take());
                    self.link.lost(end, "the peer closed the socket".to_owned());
                    has_moved = true;
                }
                None => {}
            }
        }
        has_moved
    }
}

impl Forwarding {
    /// Whether the node serves clients, and has had current definitions lately.
    fn accepts_links(&self, host: usize) -> bool {
        let (home, machine) = (&self.sites[HOME], &self.sites[HOME].hosts[host]);
        let now = machine.now(home.now).mono;
        machine.node.as_ref().is_some_and(|node| {
            let is_fresh = now < node.definitions_valid_until().plus_millis(STALE_MILLIS);
            node.phase() == Phase::Serving && is_fresh
        })
    }

    /// Stops and starts links, as each node's supervisor would.
    pub(super) fn supervise(&mut self) {
        let hosts = self.sites[HOME].hosts.len();
        let mut candidates = (0..hosts).map(|it| (self.preferred_host + it) % hosts);
        let is_able = |it: &usize| {
            self.accepts_links(*it) && self.sites[HOME].hosts[*it].is_running(self.sites[HOME].now)
        };
        let owner = candidates.find(is_able).filter(|_| !self.holds_links);
        for at in 0..self.runs.len() {
            let (home, run) = (&self.sites[HOME], &self.runs[at]);
            let host = &home.hosts[run.host];
            let Some(node) = host.node.as_ref().filter(|_| host.is_running(home.now)) else {
                continue;
            };
            let plan = plan::plan(node.definitions(), &Settings::default());
            if owner != Some(run.host) || plan.links.get(&run.spec.id) != Some(&run.spec) {
                self.ledger.stops += u64::from(self.runs[at].stop());
            }
        }
        owner.into_iter().for_each(|it| self.start_links(it));
    }

    fn start_links(&mut self, host: usize) {
        let home = &self.sites[HOME];
        let (machine, now) = (&home.hosts[host], home.hosts[host].now(home.now));
        let Some(node) = &machine.node else {
            return;
        };
        for spec in plan::plan(node.definitions(), &Settings::default())
            .links
            .into_values()
        {
            let responds =
                |run: &Run| run.host == host || !node.misses(home.hosts[run.host].id, now.mono);
            let is_taken = self
                .runs
                .iter()
                .any(|it| it.spec.id == spec.id && responds(it));
            let (Ok(job), false) = (spec.job.clone(), is_taken) else {
                continue;
            };
            home.trace
                .say(|| format!("{} starts on host {host}", spec.title()));
            let environment = Environment {
                cluster_name: "home".to_owned(),
                message_bytes_max: u64::MAX,
                inherited_offset: None,
            };
            self.ledger.has_two_consumers |= !self.runs.is_empty();
            self.runs.push(Run {
                link: Link::new(
                    (Arc::clone(&spec), job),
                    environment,
                    node.definitions(),
                    now,
                ),
                spec,
                host,
                incarnation: machine.incarnation,
                pipes: [None, None],
                storing: None,
                asking: None,
                has_input: true,
                is_stopping: false,
            });
        }
    }

    /// Gives each link a turn. Returns whether any of them has moved bytes.
    pub(super) fn turn_links(&mut self) -> bool {
        for (at, host) in self.sites[HOME].hosts.iter_mut().enumerate() {
            for event in host.node.iter_mut().flat_map(|it| it.take_link_events()) {
                let runs = self.runs.iter_mut().filter(|it| it.host == at);
                runs.for_each(|it| it.take(&event));
            }
        }
        let mut has_moved = false;
        for mut run in std::mem::take(&mut self.runs) {
            let host = &self.sites[HOME].hosts[run.host];
            if host.node.is_none() || host.incarnation != run.incarnation {
                self.abandon(run.pipes.into_iter().flatten());
                continue;
            }
            if host.is_running(self.sites[HOME].now) {
                for pipe in run
                    .pipes
                    .iter_mut()
                    .flatten()
                    .filter(|it| it.site == REMOTE)
                {
                    let delay = u64::from(self.rng.permille(100)) * self.rng.below(JITTER_MICROS);
                    pipe.stalled_until = pipe.stalled_until.max(self.sites[REMOTE].now + delay);
                }
                let moved = run.pump(&mut self.sites, &mut self.closed);
                run.has_input |= moved;
                has_moved |= moved | self.step(&mut run);
            }
            if !run.link.is_finished() {
                self.runs.push(run);
            }
        }
        has_moved
    }

    /// The nodes notice these closed sockets only after a while.
    pub(super) fn abandon(&mut self, pipes: impl Iterator<Item = Pipe>) {
        for mut pipe in pipes {
            pipe.stalled_until = self.sites[pipe.site].now + self.rng.below(1_500_000);
            self.closed.push(pipe);
        }
    }

    /// Steps the link only if it has an input or a deadline, so that a forgotten timer shows.
    fn step(&mut self, run: &mut Run) -> bool {
        let home = &self.sites[HOME];
        let (host, now) = (&home.hosts[run.host], home.hosts[run.host].now(home.now));
        if run.asking.take_if(|it| it.1 <= home.now).is_some() {
            run.link.demand(false);
            run.has_input = true;
        }
        let is_due = run.link.deadline().is_some_and(|at| at <= now.mono);
        let has_work = std::mem::take(&mut run.has_input) || is_due;
        let Some(node) = host.node.as_ref().filter(|_| has_work) else {
            return false;
        };
        let (mut effects, before) = (Vec::new(), run.link.state().0);
        run.link.step(now, node.definitions(), &mut effects);
        if run.link.state().0 != before {
            home.trace
                .say(|| format!("{}: {:?}", run.spec.title(), run.link.state()));
        }
        let has_effects = !effects.is_empty();
        effects.into_iter().for_each(|it| self.execute(run, it));
        has_effects
    }

    fn execute(&mut self, run: &mut Run, effect: Effect) {
        self.last_token += 1;
        let (token, home) = (Token(self.last_token), &mut self.sites[HOME]);
        home.trace
            .detail(|| format!("{}: {effect:?}", run.spec.title()));
        let (now, node) = (home.now, home.hosts[run.host].node.as_mut());
        match (effect, node) {
            (Effect::Connect(end, uri), _) => {
                let remote = uri.address.map(|it| it.host.replace("host", "").parse());
                let remote = remote.map(|host| (REMOTE, host.expect("a host of the scenario")));
                let place = remote.unwrap_or((HOME, run.host));
                run.pipes[end as usize] = Pipe::open(&mut self.sites, place, remote.is_none());
                if let Some(pipe) = &mut run.pipes[end as usize] {
                    pipe.round_bytes = self.scenario.round_bytes;
                } else {
                    run.link.lost(end, "cannot connect".to_owned());
                    run.has_input = true;
                }
            }
            (Effect::Disconnect(end), _) => self.closed.extend(run.pipes[end as usize].take()),
            (Effect::Store(store), Some(node)) => {
                let mut transaction = Transaction::default();
                store.add_to(&mut transaction);
                node.commit_for_link(transaction, token);
                run.storing = Some(token);
            }
            (Effect::AskDemand(queue), Some(node)) => {
                node.ask_demand(queue, token);
                run.asking = Some((token, now + DEMAND_MICROS));
            }
            _ => {}
        }
    }
}
