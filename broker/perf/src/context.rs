//! The state that the workers of a load test share.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::sync::{mpsc, watch};

use super::check;
use super::client::Connection;
use super::clock::Clock;
use super::gauge::Gauge;
use super::plan::Plan;
use super::uri::Uri;

/// The channel that each worker opens on its connection.
pub(super) const CHANNEL: u16 = 1;

/// The phases of a load, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// The workers connect.
    Setup,
    /// The schedule starts at `start_ns`.
    Publish {
        start_ns: u64,
    },
    /// No new messages are published, but outstanding ones may still be confirmed and received.
    Drain,
    Stop,
}

/// A worker's notification to the coordinator.
#[derive(Debug)]
pub(super) enum Event {
    Ready,
    /// A producer has published its share and all of it is confirmed.
    Finished,
    /// The worker has stopped with an error.
    Failed(anyhow::Error),
}

/// Shared by all workers of a load.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) plan: Plan,
    pub(super) clock: Clock,
    /// Messages that are due before this time belong to the warm-up, and their latency is not
    /// recorded.
    measured_from_ns: AtomicU64,
    /// One per producer, followed by one per consumer.
    gauges: Vec<Gauge>,
    /// One per queue. Empty without `--check`.
    checks: Vec<Mutex<check::Queue>>,
}

impl Context {
    pub(super) fn new(plan: Plan, clock: Clock) -> Self {
        let workers = plan.producers + plan.consumers;
        let checks = if plan.check { plan.queues } else { 0 };
        Self {
            clock,
            measured_from_ns: AtomicU64::new(u64::MAX),
            gauges: (0..workers).map(|_| Gauge::default()).collect(),
            checks: (0..checks)
                .map(|_| Mutex::new(check::Queue::new(plan.groups)))
                .collect(),
            plan,
        }
    }

    pub(super) fn producer_gauge(&self, producer: u32) -> &Gauge {
        &self.gauges[producer as usize]
    }

    pub(super) fn consumer_gauge(&self, consumer: u32) -> &Gauge {
        &self.gauges[(self.plan.producers + consumer) as usize]
    }

    pub(super) fn gauges(&self) -> impl Iterator<Item = &Gauge> {
        self.gauges.iter()
    }

    /// `None` without `--check`, or if there is no such queue.
    pub(super) fn check(&self, queue: u32) -> Option<&Mutex<check::Queue>> {
        self.checks.get(queue as usize)
    }

    pub(super) fn measured_from_ns(&self) -> u64 {
        self.measured_from_ns.load(Ordering::Relaxed)
    }

    pub(super) fn measure_from(&self, time_ns: u64) {
        self.measured_from_ns.store(time_ns, Ordering::Relaxed);
    }

    /// Opens an AMQP connection and its channel.
    ///
    /// # Errors
    /// If the broker is unreachable or refuses the connection.
    pub(super) async fn connect(&self, uri: &Uri) -> Result<Connection> {
        let mut connection = Connection::open(uri, self.plan.options()).await?;
        connection.open_channel(CHANNEL).await?;
        Ok(connection)
    }
}

/// A worker's handle to the coordinator, through which it receives phases and sends events.
#[derive(Debug)]
pub(super) struct Control {
    pub(super) phase: watch::Receiver<Phase>,
    pub(super) events: mpsc::Sender<Event>,
}

impl Control {
    pub(super) fn phase(&mut self) -> Phase {
        *self.phase.borrow_and_update()
    }

    /// Waits for the next phase. If the coordinator is gone, it waits until the runtime shuts down.
    pub(super) async fn changed(&mut self) {
        if self.phase.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits for the end of the load, and then for `delay`.
    pub(super) async fn after_stop(&mut self, delay: Duration) {
        while self.phase() != Phase::Stop {
            self.changed().await;
        }
        tokio::time::sleep(delay).await;
    }

    pub(super) async fn notify(&self, event: Event) {
        // The receiver is dropped only after the load has ended.
        let _ = self.events.send(event).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn time_limit_for_closing_does_not_run_while_consumers_drain() {
        let (coordinator, phase) = watch::channel(Phase::Drain);
        let (events, _) = mpsc::channel(1);
        let mut control = Control { phase, events };
        let mut limit = std::pin::pin!(control.after_stop(Duration::ZERO));
        let early = tokio::time::timeout(Duration::from_millis(5), &mut limit).await;
        assert!(early.is_err());
        coordinator.send_replace(Phase::Stop);
        limit.await;
    }
}
