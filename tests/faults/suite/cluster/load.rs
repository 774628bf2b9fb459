//! Publishes and consumes at a steady rate with confirms, and records the fate of every message.
//!
//! Each queue has one publisher and one consumer, on nodes that the caller chooses and that must
//! stay connected. Nothing is republished, so any duplicate was created by the cluster.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures_lite::StreamExt as _;
use lapin::Confirmation;
use lapin::options::BasicAckOptions;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::client::{Client, Kind, send_when_unblocked};
use crate::flood::{body, number_of};
use crate::system::POLL;

/// The interval between two messages to a queue.
const PACE: Duration = Duration::from_millis(15);
/// The maximum number of unconfirmed messages per queue.
const WINDOW: usize = 1_000;
const BODY_BYTES: usize = 256;
/// The time limit for one confirm. It covers a fault and the recovery from it.
const CONFIRM_LIMIT: Duration = Duration::from_secs(120);
/// The time in which all confirmed messages must arrive.
const DRAIN_LIMIT: Duration = Duration::from_secs(60);

pub(crate) struct Load {
    shared: Arc<Shared>,
    publishers: Vec<JoinHandle<Result<()>>>,
    consumers: Vec<JoinHandle<Result<()>>>,
}

struct Shared {
    stops: AtomicBool,
    queues: Vec<Mutex<Record>>,
}

/// The history of one queue's messages, which are numbered from 0.
#[derive(Default)]
struct Record {
    /// The time at which each message was sent.
    sent: Vec<Instant>,
    /// The number of each confirmed message, and the time of its confirm.
    confirmed: Vec<(u64, Instant)>,
    refused: u64,
    /// The number, the `redelivered` flag and the time of each delivery, in order of arrival.
    found: Vec<(u64, bool, Instant)>,
}

/// The time from a fault to the first confirm and the first delivery of the slowest queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Firsts {
    pub(crate) confirm: Duration,
    pub(crate) delivery: Duration,
}

/// The totals of a load that has passed its checks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) confirmed: u64,
    pub(crate) refused: u64,
    /// Deliveries with the `redelivered` flag.
    pub(crate) redelivered: u64,
    /// The longest time from a publish to its confirm.
    pub(crate) longest_confirm: Duration,
}

impl Load {
    /// Declares `queues` queues and starts to publish at some nodes and consume at others.
    pub(crate) async fn start(
        name: &str,
        queues: usize,
        publish_at: &[String],
        consume_at: &[String],
    ) -> Result<Self> {
        let records = (0..queues).map(|_| Mutex::default()).collect();
        let mut load = Self {
            shared: Arc::new(Shared {
                stops: AtomicBool::new(false),
                queues: records,
            }),
            publishers: Vec::new(),
            consumers: Vec::new(),
        };
        let mut clients = Vec::new();
        for at in 0..queues {
            let queue = format!("{name}-{at}");
            let publisher = connect(&publish_at[at % publish_at.len()]).await?;
            publisher.declare(&queue, Kind::Durable).await?;
            let consumer = connect(&consume_at[(at + 1) % consume_at.len()]).await?;
            // The consumer's node may not know the queue yet.
            consumer.declare(&queue, Kind::Durable).await?;
            clients.push((queue, publisher, consumer));
        }
        // Traffic starts only now, because it would slow the setup down on a busy machine.
        for (at, (queue, publisher, consumer)) in clients.into_iter().enumerate() {
            let shared = Arc::clone(&load.shared);
            let consume = consume(consumer, queue.clone(), at, shared);
            load.consumers.push(tokio::spawn(consume));
            let shared = Arc::clone(&load.shared);
            let publish = publish(publisher, queue, at, shared);
            load.publishers.push(tokio::spawn(publish));
        }
        Ok(load)
    }

    /// Waits until each queue has confirmed and delivered a message that was sent at or after
    /// `since`.
    pub(crate) async fn goes_on(&mut self, since: Instant, limit: Duration) -> Result<Firsts> {
        loop {
            self.must_run().await?;
            let firsts = self.shared.queues.iter().map(|it| lock(it).firsts(since));
            let (confirms, deliveries): (Vec<_>, Vec<_>) = firsts.unzip();
            let last = |of: &[Option<Instant>]| -> Option<Duration> {
                let all: Option<Vec<Instant>> = of.iter().copied().collect();
                Some(all?.into_iter().max()? - since)
            };
            if let (Some(confirm), Some(delivery)) = (last(&confirms), last(&deliveries)) {
                return Ok(Firsts { confirm, delivery });
            }
            if since.elapsed() > limit {
                let silent = |of: &[Option<Instant>]| of.iter().filter(|it| it.is_none()).count();
                let (confirms, deliveries) = (silent(&confirms), silent(&deliveries));
                bail!(
                    "in {limit:?} no new confirm on {confirms} queues, no new delivery on \
                     {deliveries}"
                );
            }
            // tidy: allow sleep: this is the polling interval of a bounded wait
            tokio::time::sleep(POLL).await;
        }
    }

    /// Fails if a client has ended.
    async fn must_run(&mut self) -> Result<()> {
        for tasks in [&mut self.publishers, &mut self.consumers] {
            if let Some(at) = tasks.iter().position(JoinHandle::is_finished) {
                let ended = tasks.swap_remove(at).await?;
                ended.context("a client was to stay connected")?;
                bail!("a client has ended");
            }
        }
        Ok(())
    }

    /// Stops publishing, waits until all confirmed messages have arrived, and checks them.
    pub(crate) async fn finish(mut self) -> Result<Tally> {
        self.shared.stops.store(true, Ordering::Relaxed);
        for publisher in std::mem::take(&mut self.publishers) {
            publisher.await?.context("a publisher")?;
        }
        let deadline = Instant::now() + DRAIN_LIMIT;
        while self
            .shared
            .queues
            .iter()
            .any(|it| !lock(it).missing().is_empty())
        {
            self.must_run().await?;
            if Instant::now() > deadline {
                let queues = self.shared.queues.iter().enumerate();
                let missing = queues.map(|(at, it)| (at, lock(it).missing(), lock(it).sent.len()));
                let missing: Vec<_> = missing.filter(|(_, it, _)| !it.is_empty()).collect();
                bail!("not there after {DRAIN_LIMIT:?} (queue, missing, of): {missing:?}");
            }
            // tidy: allow sleep: this is the polling interval of a bounded wait
            tokio::time::sleep(POLL).await;
        }
        let mut tally = Tally::default();
        for (at, record) in self.shared.queues.iter().enumerate() {
            let judged = lock(record).judge(&mut tally);
            judged.with_context(|| format!("queue {at}"))?;
        }
        Ok(tally)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.consumers.iter().for_each(JoinHandle::abort);
        self.publishers.iter().for_each(JoinHandle::abort);
    }
}

impl Record {
    /// The times of the first confirm and the first delivery of messages sent at or after `since`.
    fn firsts(&self, since: Instant) -> (Option<Instant>, Option<Instant>) {
        let new = |number: &u64| {
            self.sent
                .get(*number as usize)
                .is_some_and(|at| *at >= since)
        };
        let confirms = self.confirmed.iter().rev();
        let confirms = confirms.take_while(|(number, _)| new(number));
        let found = self.found.iter().rev();
        let found = found.take_while(|(.., at)| *at >= since);
        let found = found.filter(|(number, ..)| new(number));
        (
            confirms.map(|(_, at)| *at).min(),
            found.map(|(.., at)| *at).min(),
        )
    }

    /// The confirmed messages that have not arrived.
    fn missing(&self) -> Vec<u64> {
        let found: BTreeSet<u64> = self.found.iter().map(|(number, ..)| *number).collect();
        let confirmed = self.confirmed.iter();
        let missing = confirmed.filter(|(it, _)| !found.contains(it));
        missing.map(|(it, _)| *it).collect()
    }

    /// The numbers of the deliveries around a message, with `*` for the `redelivered` flag.
    fn around(&self, message: u64) -> String {
        let at = self.found.iter().position(|it| it.0 == message);
        let at = at.unwrap_or_default();
        let near = &self.found[at.saturating_sub(20)..self.found.len().min(at + 20)];
        let near = near.iter().map(|(number, again, _)| {
            let mark = if *again { "*" } else { "" };
            format!("{number}{mark}")
        });
        near.collect::<Vec<_>>().join(" ")
    }

    fn judge(&self, tally: &mut Tally) -> Result<()> {
        let mut seen = BTreeSet::new();
        let mut firsts = Vec::new();
        for (number, redelivered, _) in &self.found {
            if seen.insert(*number) {
                firsts.push(*number);
            } else {
                ensure!(*redelivered, "message {number} was doubled");
                tally.redelivered += 1;
            }
        }
        let backwards = firsts.windows(2).find(|pair| pair[0] > pair[1]);
        if let Some(&[before, late]) = backwards {
            bail!("{late} came after {before}: {}", self.around(late));
        }
        for (number, at) in &self.confirmed {
            let waited = at.duration_since(self.sent[*number as usize]);
            tally.longest_confirm = tally.longest_confirm.max(waited);
        }
        tally.confirmed += self.confirmed.len() as u64;
        tally.refused += self.refused;
        Ok(())
    }
}

/// Negotiates small frames, because lapin zeroes buffers of many frames for each connection, which
/// is slow in an unoptimised build.
async fn connect(uri: &str) -> Result<Client> {
    Client::connect(&format!("{uri}?frame_max=8192")).await
}

async fn publish(client: Client, queue: String, at: usize, shared: Arc<Shared>) -> Result<()> {
    let (sender, mut sent) = mpsc::channel(WINDOW);
    let publish = async {
        // Moves the sender into this future, so that the channel closes when publishing ends.
        let sender = sender;
        for number in 0.. {
            if shared.stops.load(Ordering::Relaxed) {
                break;
            }
            lock(&shared.queues[at]).sent.push(Instant::now());
            // A partitioned node blocks its publishers for as long as the fault lasts.
            let body = body(number, BODY_BYTES);
            let send = send_when_unblocked(&client.channel, &queue, &body);
            let confirm = tokio::time::timeout(CONFIRM_LIMIT, send).await;
            let confirm = confirm.with_context(|| format!("message {number} stayed blocked"))??;
            sender.send((number, confirm)).await?;
            // tidy: allow sleep: this sets the rate of the load
            tokio::time::sleep(PACE).await;
        }
        anyhow::Ok(())
    };
    let confirm = async {
        while let Some((number, confirm)) = sent.recv().await {
            let confirmed = tokio::time::timeout(CONFIRM_LIMIT, confirm).await;
            let confirmed = confirmed.with_context(|| format!("no confirm for {number}"))??;
            let mut record = lock(&shared.queues[at]);
            match confirmed {
                Confirmation::Ack(None) => record.confirmed.push((number, Instant::now())),
                Confirmation::Nack(_) => record.refused += 1,
                other => bail!("message {number}: {other:?}"),
            }
        }
        Ok(())
    };
    let (published, confirmed) = tokio::join!(publish, confirm);
    confirmed?;
    published
}

async fn consume(client: Client, queue: String, at: usize, shared: Arc<Shared>) -> Result<()> {
    let mut deliveries = client.consume(&queue).await?;
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery?;
        let number = number_of(&delivery.data);
        let found = (number, delivery.redelivered, Instant::now());
        lock(&shared.queues[at]).found.push(found);
        delivery.acker.ack(BasicAckOptions::default()).await?;
    }
    bail!("the consumer of '{queue}' was cancelled")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
