//! The task of one link. It connects, moves messages, reconnects after failures, and stops.
//!
//! Invariants:
//! - The source stays connected while the destination fails, so that its messages are not requeued.
//! - After a failure of the source, the link consumes again only when the destination works.

mod bookmark;
mod connection;
mod declare;
mod destination;
mod mirror;
mod source;
mod tls;
mod transfer;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};
use warren_broker_core::definitions::links::{Component, DeleteAfter, Uri};
use warren_broker_core::operations::{Refusal, links};
use warren_broker_core::topology::Topology;
use warren_runtime::broker::Broker;

use self::bookmark::Bookmark;
use self::connection::{Connection, alongside};
use self::destination::Destination;
use self::source::{Consumer, Source};
use self::transfer::Timers;
use crate::engine::client::Error;
use crate::engine::names;
use crate::engine::plan::{Job, Spec};
use crate::engine::window::Window;
use crate::status::{State, Status};

/// The links that one node runs. Each has two connections.
const LINKS_MAX: usize = 2000;
/// The time that a stopping link waits for its confirms.
const DRAIN_LIMIT: Duration = Duration::from_secs(2);
const DELETE_RETRY: Duration = Duration::from_secs(1);

/// Why a link stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stop {
    /// The link will continue, here or on another node.
    Pause,
    /// The link's own queue at the source is no longer needed.
    DeleteQueue,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    Source,
    Destination,
}

type Failure = (End, Error);

/// The parts of a link that never change.
struct Context {
    broker: Arc<Broker>,
    spec: Arc<Spec>,
    job: Job,
}

struct Link {
    context: Context,
    status: Arc<Status>,
    window: Window,
    source: Option<Source>,
    destination: Option<Destination>,
    /// The failures of each [`End`], which select its next URI.
    failures: [usize; 2],
    /// The number of messages after which a shovel deletes itself.
    limit: Option<u64>,
    bookmark: Option<Bookmark>,
    timers: Timers,
}

/// Runs a link until `stop` arrives.
pub(crate) async fn run(
    broker: Arc<Broker>,
    spec: Arc<Spec>,
    status: Arc<Status>,
    mut stop: oneshot::Receiver<Stop>,
) {
    let job = match &spec.job {
        Ok(job) => job.clone(),
        Err(cause) => {
            status.set_state(State::Failed, cause);
            return drop(stop.await);
        }
    };
    let mut link = Link {
        bookmark: Bookmark::of(&job),
        context: Context { broker, spec, job },
        status,
        window: Window::default(),
        source: None,
        destination: None,
        failures: [0; 2],
        limit: None,
        timers: Timers::new(),
    };
    let stop = tokio::select! {
        stop = &mut stop => stop.unwrap_or(Stop::Pause),
        never = link.work() => never,
    };
    // Messages that are still unconfirmed after this are redelivered.
    let _ = timeout(DRAIN_LIMIT, link.drain()).await;
    link.close().await;
    if stop == Stop::DeleteQueue {
        link.delete_queue().await;
    }
}

impl Context {
    async fn connect(&self, uri: &Uri) -> Result<Connection, Error> {
        Connection::open(&self.broker, uri, self.spec.title()).await
    }
}

impl Link {
    /// Never returns.
    async fn work(&mut self) -> Stop {
        static SLOTS: Semaphore = Semaphore::const_new(LINKS_MAX);
        if SLOTS.available_permits() == 0 {
            let text = format!("the node has reached its limit of {LINKS_MAX} links");
            self.status.set_state(State::Failed, &text);
        }
        let _slot = SLOTS.acquire().await;
        while let Err((end, error)) = self.attempt().await {
            // An oversized message would be requeued for ever, and use up its delivery limit.
            let can_recover = !matches!(error, Error::TooLarge { .. });
            self.fail(end, &error);
            let Some(seconds) = self.context.job.reconnect_seconds().filter(|_| can_recover) else {
                self.close().await;
                return pending().await;
            };
            let source = self.source.as_mut().map(|it| &mut it.connection);
            alongside(source, sleep(Duration::from_secs(seconds.into()))).await;
        }
        self.close().await;
        self.delete_shovel().await;
        pending().await
    }

    /// Returns `Ok` when a shovel has moved all messages of its `src-delete-after`.
    async fn attempt(&mut self) -> Result<(), Failure> {
        let uri = self.uri(End::Destination);
        self.status.set_uris(&self.uri(End::Source), &uri);
        let source = self.source.as_mut().map(|it| &mut it.connection);
        let opened = alongside(source, Destination::open(&self.context, &uri)).await;
        self.destination = Some(opened.map_err(|it| (End::Destination, it))?);
        self.timers = Timers::new();
        loop {
            self.step()?;
            if self.source.is_none() && self.window.is_empty() {
                self.open_source().await.map_err(|it| (End::Source, it))?;
            }
            let deadline = self.run_timers().await;
            let due = self.bookmark.as_ref().and_then(Bookmark::due);
            if due.is_some_and(|at| at <= Instant::now()) {
                self.store_offset()
                    .await
                    .map_err(|it| (End::Destination, it))?;
            }
            let deadline = due.map_or(deadline, |due| due.min(deadline));
            self.report();
            if self.remaining() == Some(0) {
                return Ok(());
            }
            self.wait(deadline).await;
        }
    }

    async fn open_source(&mut self) -> Result<(), Error> {
        let (uri, destination_uri) = (self.uri(End::Source), self.uri(End::Destination));
        let opening = Source::open(&self.context, &uri);
        let mut source = alongside(
            self.destination.as_mut().and_then(Destination::connection),
            opening,
        )
        .await?;
        if let Some(bookmark) = &mut self.bookmark {
            let place = (&self.context, &destination_uri);
            bookmark.resume(place, &mut source.arguments).await?;
        }
        source.route.destination_uri = destination_uri.to_string();
        if let (Job::Shovel(shovel, _), None) = (&self.context.job, self.limit) {
            let unknown = || Error::Other("the user may not read the queue's length".to_owned());
            self.limit = match shovel.delete_after {
                DeleteAfter::Never => None,
                DeleteAfter::Messages(messages) => Some(messages),
                DeleteAfter::QueueLength => Some(source.backlog.ok_or_else(unknown)?.into()),
            };
        }
        let (job, remaining) = (&self.context.job, self.remaining().unwrap_or(u64::MAX));
        source.set_prefetch(job, remaining).await?;
        if remaining > 0 && !matches!(job, Job::Queue(..)) {
            source.consume();
        }
        self.source = Some(source);
        Ok(())
    }

    async fn store_offset(&mut self) -> Result<(), Error> {
        let uri = self.uri(End::Destination);
        match self.bookmark.as_mut().filter(|it| it.due().is_some()) {
            Some(bookmark) => bookmark.store(&self.context, &uri).await,
            None => Ok(()),
        }
    }

    fn uri(&self, end: End) -> Uri {
        let uris = match (end, &self.context.job) {
            (End::Source, job) => job.source_uris(),
            (End::Destination, Job::Shovel(shovel, _)) => &shovel.uris,
            (End::Destination, _) => return Uri::local(&self.context.spec.vhost),
        };
        uris[self.failures[end as usize] % uris.len()].clone()
    }

    fn remaining(&self) -> Option<u64> {
        Some(self.limit?.saturating_sub(self.window.acknowledged()))
    }

    fn connections(&mut self) -> impl Iterator<Item = &mut Connection> {
        let source = self.source.iter_mut().map(|it| &mut it.connection);
        source.chain(self.destination.as_mut().and_then(Destination::connection))
    }

    fn fail(&mut self, end: End, error: &Error) {
        let name = if end == End::Source {
            "source"
        } else {
            "destination"
        };
        let text = format!("{name} {}: {error}", self.uri(end));
        self.failures[end as usize] += 1;
        if let (Some(bookmark), Error::Cancelled) = (&mut self.bookmark, error) {
            bookmark.forget();
        }
        if let Some(destination) = self.destination.take() {
            tokio::spawn(destination.close());
        }
        match end {
            End::Source => {
                self.source = None;
                self.window.source_lost();
            }
            End::Destination => self.window.destination_lost(),
        }
        self.status
            .set_levels(self.window.unconfirmed(), None, self.remaining());
        self.status.count_failure();
        self.status.set_state(State::Failed, &text);
    }

    /// Cancels the consumer and forwards the remaining deliveries, so that a stop causes neither
    /// duplicates nor redeliveries.
    async fn drain(&mut self) -> Result<(), Failure> {
        self.source.iter_mut().for_each(Source::cancel);
        loop {
            self.step()?;
            let is_busy = |it: &Source| it.consumer != Consumer::Absent || !self.window.is_empty();
            if self.destination.is_none() || !self.source.as_ref().is_some_and(is_busy) {
                return Ok(());
            }
            self.wait(Instant::now() + DRAIN_LIMIT).await;
        }
    }

    async fn close(&mut self) {
        // If this fails, the latest messages are forwarded again.
        let _ = timeout(DRAIN_LIMIT, self.store_offset()).await;
        let source = OptionFuture::from(self.source.take().map(|it| it.connection.close()));
        let destination = OptionFuture::from(self.destination.take().map(Destination::close));
        tokio::join!(source, destination);
    }

    async fn delete_queue(&self) {
        let (Context { broker, spec, job }, uri) = (&self.context, self.uri(End::Source));
        let queue = names::source_queue(spec, job, &uri, &broker.cluster_name());
        let deleting = async {
            let mut connection = self.context.connect(&uri).await?;
            connection.delete_queue(&queue).await?;
            connection.close().await;
            Ok::<_, Error>(())
        };
        if let Err(error) = deleting.await {
            tracing::warn!(
                link = ?spec.title(), vhost = ?spec.vhost, %uri, ?queue, error = ?error.to_string(),
                "cannot delete the source queue of a deleted link; delete it yourself"
            );
        }
    }

    /// Deletes the parameter of a shovel that has finished, unless it has been replaced.
    async fn delete_shovel(&self) {
        let Context {
            broker,
            spec,
            job: Job::Shovel(_, version),
        } = &self.context
        else {
            return;
        };
        let name = String::from_utf8_lossy(spec.name.as_bytes());
        let is_current = |topology: &Topology| {
            let vhost = topology.vhost(&spec.vhost);
            let found = vhost.and_then(|it| it.link_parameters().get(Component::Shovel, &name));
            found.is_some_and(|it| it.version == *version)
        };
        let change = |topology: &Topology| match is_current(topology) {
            true => links::clear(topology, (&spec.vhost, Component::Shovel, &name)),
            false => Err(Refusal::NotFound("the shovel has been replaced".to_owned())),
        };
        while broker.change(change).await.is_err() && is_current(&broker.topology()) {
            sleep(DELETE_RETRY).await;
        }
        let messages = self.window.acknowledged();
        tracing::info!(link = ?spec.title(), vhost = ?spec.vhost, messages, "shovel finished");
    }
}
