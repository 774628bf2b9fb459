//! Runs the publishers and consumers of all flows, and records their results in the accounts.
//!
//! Each client is a thread that connects to any running node, and to the next one after an error.
//! A publisher never publishes a message again, and has one batch in flight.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::accounts::{self, Account, Published};
use super::clients::{Endpoint, Verdict};
use super::flow::{Flow, Site};
use crate::system;

const STEADY_BATCH: u64 = 5;
const BURST_BATCH: u64 = 20;
/// The pause after a batch of the steady load, and before a client connects again.
const PAUSE: Duration = Duration::from_millis(200);
const WAIT_LIMIT: Duration = Duration::from_secs(120);

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The running nodes of a cluster, which clients use in turn.
#[derive(Clone, Default)]
pub(super) struct Endpoints {
    nodes: Arc<Mutex<Vec<Endpoint>>>,
    turn: Arc<AtomicUsize>,
}

impl Endpoints {
    pub(super) fn set(&self, nodes: impl Iterator<Item = Endpoint>) {
        *lock(&self.nodes) = nodes.collect();
    }

    pub(super) fn next(&self) -> Result<Endpoint> {
        let (nodes, turn) = (lock(&self.nodes), self.turn.fetch_add(1, Ordering::Relaxed));
        let at = turn.checked_rem(nodes.len());
        let at = at.context("no node is running")?;
        Ok(nodes[at].beside(&nodes[(at + 1) % nodes.len()]))
    }
}

pub(super) struct Ledger {
    pub(super) published: Published,
    /// One account per outlet of the flow.
    pub(super) accounts: Vec<Account>,
    /// The latest error of any of the flow's clients.
    pub(super) last_error: String,
}

/// A flow with its ledger.
pub(super) struct Traffic {
    pub(super) flow: Flow,
    ledger: Mutex<Ledger>,
}

impl Traffic {
    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    /// Publishes until `is_stopped` is set. With `end`, it sends a burst up to that number instead.
    fn publish(&self, node: &Endpoint, end: Option<u64>, is_stopped: &AtomicBool) -> Result<()> {
        let mut publisher = (self.flow.publisher)(node)?;
        while !is_stopped.load(Ordering::Acquire) {
            let left = end.map(|end| end - self.ledger().published.end());
            if left == Some(0) {
                break;
            }
            let size = left.map_or(STEADY_BATCH, |it| it.min(BURST_BATCH));
            let numbers = self.ledger().published.begin_batch(size);
            let messages =
                Vec::from_iter(numbers.map(|it| (it, accounts::body(self.flow.name, it))));
            publisher.publish(&messages, &mut |number, is_confirmed| {
                self.ledger().published.answer(number, is_confirmed);
            })?;
            if end.is_none() {
                thread::park_timeout(PAUSE);
            }
        }
        Ok(())
    }

    fn consume(
        &self,
        node: &Endpoint,
        (outlet, reader): (usize, usize),
        is_stopped: &AtomicBool,
    ) -> Result<()> {
        let reader = &self.flow.outlets[outlet].readers[reader];
        let mut consumer = (reader.connect)(node)?;
        while !is_stopped.load(Ordering::Acquire) {
            let Some(body) = consumer.receive()? else {
                continue;
            };
            let number = accounts::number_in(self.flow.name, &body);
            let verdict = number.map_or(Verdict::Accept, reader.verdict);
            match (number, verdict) {
                (None, _) => self.ledger().accounts[outlet].receive_corrupt(&body),
                (Some(number), Verdict::Accept) => self.ledger().accounts[outlet].receive(number),
                (Some(_), Verdict::Reject | Verdict::Requeue) => {}
            }
            thread::park_timeout(reader.delay);
            consumer.settle(verdict)?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Publisher,
    /// With the index of its outlet, and of its reader in that outlet.
    Consumer(usize, usize),
}

/// Selects clients by their flow, their site and their role.
pub(super) trait Selection: Fn(&Flow, Site, Role) -> bool {}

impl<T: Fn(&Flow, Site, Role) -> bool> Selection for T {}

struct Client {
    traffic: Arc<Traffic>,
    site: Site,
    role: Role,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Client {
    fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|it| !it.is_finished())
    }

    /// With `burst`, a publisher sends this many messages and then ends.
    fn start(&mut self, endpoints: Endpoints, burst: Option<u64>) {
        self.is_stopped.store(false, Ordering::Release);
        let (traffic, is_stopped) = (Arc::clone(&self.traffic), Arc::clone(&self.is_stopped));
        let (role, end) = (
            self.role,
            burst.map(|it| traffic.ledger().published.end() + it),
        );
        self.thread = Some(thread::spawn(move || {
            while !is_stopped.load(Ordering::Acquire) {
                let result = endpoints.next().and_then(|node| match role {
                    Role::Publisher => traffic.publish(&node, end, &is_stopped),
                    Role::Consumer(outlet, reader) => {
                        traffic.consume(&node, (outlet, reader), &is_stopped)
                    }
                });
                let Err(error) = result else { break };
                traffic.ledger().last_error = format!("{error:#}");
                thread::park_timeout(PAUSE);
            }
        }));
    }

    fn ask_to_stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.thread.iter().for_each(|it| it.thread().unpark());
    }

    fn await_end(&self) -> Result<()> {
        let what = format!("a client of {} to finish", self.traffic.flow.name);
        system::until(&what, WAIT_LIMIT, || Ok(!self.is_running()))
    }
}

pub(super) struct Load {
    pub(super) traffic: Vec<Arc<Traffic>>,
    clients: Vec<Client>,
    /// The nodes for clients that start from now on. Running clients keep their cluster.
    pub(super) home: Endpoints,
    remote: Endpoints,
}

impl Load {
    pub(super) fn new(flows: Vec<Flow>, home: Endpoints, remote: Endpoints) -> Self {
        let (mut all, mut clients) = (Vec::new(), Vec::new());
        for flow in flows {
            let mut roles = vec![(flow.entry, Role::Publisher)];
            for (at, outlet) in flow.outlets.iter().enumerate() {
                let readers = 0..outlet.readers.len();
                roles.extend(readers.map(|reader| (outlet.site, Role::Consumer(at, reader))));
            }
            let ledger = Mutex::new(Ledger {
                published: Published::default(),
                accounts: Vec::from_iter(
                    flow.outlets
                        .iter()
                        .map(|it| Account::new(it.discard, it.group_of)),
                ),
                last_error: String::new(),
            });
            let traffic = Arc::new(Traffic { flow, ledger });
            clients.extend(roles.into_iter().map(|(site, role)| Client {
                traffic: Arc::clone(&traffic),
                site,
                role,
                is_stopped: Arc::default(),
                thread: None,
            }));
            all.push(traffic);
        }
        Self {
            traffic: all,
            clients,
            home,
            remote,
        }
    }

    fn start_with(&mut self, selection: &impl Selection, burst: Option<u64>) {
        for client in &mut self.clients {
            if !client.is_running() && selection(&client.traffic.flow, client.site, client.role) {
                let endpoints = match client.site {
                    Site::Home => &self.home,
                    Site::Remote => &self.remote,
                };
                client.start(endpoints.clone(), burst);
            }
        }
    }

    /// Starts the selected clients that are not running. Publishers send the steady load.
    pub(super) fn start(&mut self, selection: impl Selection) {
        self.start_with(&selection, None);
    }

    /// Stops the selected clients. A publisher first waits for the answers to its batch.
    pub(super) fn stop(&self, selection: impl Selection) -> Result<()> {
        let is_selected = |it: &&Client| selection(&it.traffic.flow, it.site, it.role);
        let selected = Vec::from_iter(self.clients.iter().filter(is_selected));
        selected.iter().for_each(|it| it.ask_to_stop());
        selected.into_iter().try_for_each(Client::await_end)
    }

    fn publishers(&self) -> impl Iterator<Item = &Client> {
        self.clients.iter().filter(|it| it.role == Role::Publisher)
    }

    /// Publishes this many messages per flow as fast as possible. No publisher may be running.
    pub(super) fn burst(&mut self, messages: u64) -> Result<()> {
        self.start_with(&publishers, Some(messages));
        self.publishers().try_for_each(Client::await_end)
    }

    /// Waits until each running publisher has had two more batches confirmed, of which at least one
    /// was sent after this call.
    pub(super) fn await_progress(&self) -> Result<()> {
        let progress = |traffic: &Traffic| {
            let published = &traffic.ledger().published;
            let refused = u64::from(traffic.flow.may_refuse) * published.refused;
            published.confirmed.len() as u64 + refused
        };
        let running = self.publishers().filter(|it| it.is_running());
        let goals = running.map(|it| (&it.traffic, progress(&it.traffic) + 2 * STEADY_BATCH));
        for (traffic, goal) in Vec::from_iter(goals) {
            let what = format!("confirms for {}", traffic.flow.name);
            system::until(&what, WAIT_LIMIT, || Ok(progress(traffic) >= goal))?;
        }
        Ok(())
    }

    /// Reads one number from the record of each flow's publisher.
    pub(super) fn marks(&self, mark: impl Fn(&Published) -> u64) -> Vec<u64> {
        Vec::from_iter(self.traffic.iter().map(|it| mark(&it.ledger().published)))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.clients.iter().for_each(Client::ask_to_stop);
    }
}

pub(super) fn publishers(_: &Flow, _: Site, role: Role) -> bool {
    role == Role::Publisher
}

/// The consumers that run during the operations.
pub(super) fn consumers(flow: &Flow, _: Site, role: Role) -> bool {
    matches!(role, Role::Consumer(outlet, _) if flow.outlets[outlet].path.is_consumed)
}
