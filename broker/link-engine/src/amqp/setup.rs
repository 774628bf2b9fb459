//! Finds or declares the queue that a link consumes from, and binds it to a source exchange.
//!
//! Invariants:
//! - A queue of the link's own is bound only after its name is stored, so no queue can collect
//!   messages that the link's next run would not find.
//! - A restored link does not touch its queue while another cluster consumes from it.
//! - A shovel that keeps the order consumes only while its connection has an exclusive queue as a
//!   lock. Its earlier connections, also those of other nodes, have then returned their deliveries.

use std::collections::VecDeque;

use warren_broker_model::definitions::links::ShovelSource;
use warren_broker_model::definitions::{LinkState, OwnQueue, link_hash};
use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_protocol::{FieldTable, ShortStr, ShortString};

use super::client::{Declared, Error, Event};
use super::connection::Connection;
use super::methods::{self, QueueFlags};
use crate::context::{Context, Facts};
use crate::journal::Journal;
use crate::plan::Job;
use crate::{names, position};

const LOCK_RETRY_MILLIS: u64 = 500;
/// The link reports the wait for its lock as a failure after this many tries.
const LOCK_TRIES_MAX: u32 = 60;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    LogIn,
    /// The declaration of a static shovel with this index.
    Declaration(usize),
    FindExchange,
    DeclareExchange,
    FindQueue,
    DeclareQueue,
    /// For a user whose permissions allow only names such as `amq.gen-..`.
    DeclareServerNamed,
    BindQueue,
    Lock,
}

pub(super) struct Setup {
    steps: VecDeque<Step>,
    pub(super) queue: ShortString,
    /// The ready messages of the queue. `None` if the user may not see them.
    pub(super) backlog: Option<u32>,
    lock_tries: u32,
    lock_at: Instant,
}

impl Setup {
    pub(super) fn new(facts: &Facts, journal: &Journal) -> Self {
        let (spec, job) = (&*facts.spec, &facts.job);
        let declarations = job.shovel().map_or(0, |it| it.source_declarations.len());
        let has_exchange = names::source_exchange(spec, job).is_some();
        // Every node runs a static shovel, and a stream has no deliveries to return.
        let needs_lock = job.shovel().is_some_and(|it| it.keeps_order)
            && !(spec.is_static() || facts.reads_stream || broken!("link_consumes_unlocked"));
        let steps = std::iter::once(Step::LogIn)
            .chain((0..declarations).map(Step::Declaration))
            .chain(has_exchange.then_some(Step::FindExchange))
            .chain([Step::FindQueue])
            .chain((has_exchange && job.shovel().is_some()).then_some(Step::BindQueue))
            .chain(needs_lock.then_some(Step::Lock));
        let own = journal.state.queue.as_deref().unwrap_or_default();
        let own = || ShortStr::truncated(own).to_short_string();
        Self {
            steps: steps.collect(),
            queue: names::given_queue(spec, job).cloned().unwrap_or_else(own),
            backlog: None,
            lock_tries: 0,
            lock_at: Instant::default(),
        }
    }

    /// Continues as far as possible. Returns true when the queue is ready.
    pub(super) fn proceed(
        &mut self,
        connection: &mut Connection,
        (facts, journal): (&mut Facts, &mut Journal),
        cx: &mut Context<'_>,
    ) -> Result<bool, Error> {
        while let Some(&step) = self.steps.front() {
            if !connection.is_calling() {
                let may_bind = journal.state.queue.is_none() || journal.has_saved_identity();
                if !may_bind || !cx.is_due(self.lock_at) {
                    return Ok(false);
                }
                self.send(step, connection, facts, cx);
            }
            let Some(response) = connection.response(cx.now.mono) else {
                return Ok(false);
            };
            self.steps.pop_front();
            match response {
                Ok(_) if step == Step::LogIn => self.logged_in(connection, facts)?,
                Ok(_) if step == Step::Lock => cx.notes.push(("lock", String::new())),
                Err(error) if step == Step::Lock => self.lock_refused(error, cx)?,
                Ok(Event::Declared(queue)) => self.found(step, queue, (facts, journal), cx)?,
                Ok(_) => {}
                Err(error) => self.refused(step, error, (facts, journal))?,
            }
        }
        Ok(true)
    }

    fn send(&self, step: Step, connection: &mut Connection, facts: &Facts, cx: &Context<'_>) {
        let (exchange, now) = (&facts.route.source_name, cx.now.mono);
        match (step, &facts.job) {
            (Step::Declaration(at), Job::Shovel(shovel, _)) => {
                connection.call(&shovel.source_declarations[at].method(), now);
            }
            (Step::FindExchange, _) => connection.call(&methods::find_exchange(exchange), now),
            (Step::DeclareExchange, Job::Exchange(_, row)) => {
                connection.declare_exchange(exchange, row, now);
            }
            (Step::FindQueue, _) => connection.call(&methods::find_queue(&self.queue), now),
            (Step::DeclareQueue, _) => {
                let (flags, arguments) = declaration(facts).unwrap_or_else(plain);
                connection.declare_queue(&self.queue, (flags, &arguments), now);
            }
            (Step::DeclareServerNamed, _) => {
                let (flags, arguments) = declaration(facts).unwrap_or_else(plain);
                // Queues of the other types need a name.
                let arguments = arguments.with("x-queue-type", "classic");
                connection.declare_queue(&ShortString::default(), (flags, &arguments), now);
            }
            (Step::BindQueue, Job::Shovel(shovel, _)) => {
                let key = match &shovel.source {
                    ShovelSource::Exchange { key, .. } => key.as_short_str(),
                    ShovelSource::Queue(_) | ShovelSource::Address { .. } => ShortStr::EMPTY,
                };
                connection.call(&methods::bind_queue(&self.queue, exchange, key), now);
            }
            (Step::Lock, _) => {
                let flags = QueueFlags {
                    durable: false,
                    exclusive: true,
                    auto_delete: false,
                };
                let arguments = FieldTable::new().with("x-internal-purpose", "shovel");
                let arguments = arguments.with("x-queue-type", "classic");
                connection.declare_queue(&self.lock_name(facts), (flags, &arguments), now);
            }
            _ => unreachable!("{step:?} is not sent for this kind of link"),
        }
    }

    /// Other shovels of the same queue, also in other clusters, have other locks.
    fn lock_name(&self, facts: &Facts) -> ShortString {
        let id = link_hash(&[facts.route.cluster.as_bytes(), &facts.spec.id.to_le_bytes()]);
        names::lock_of(&self.queue, id)
    }

    fn lock_refused(&mut self, error: Error, cx: &mut Context<'_>) -> Result<(), Error> {
        match error.channel_code() {
            Some(Error::LOCKED) if self.lock_tries < LOCK_TRIES_MAX => {
                self.lock_tries += 1;
                self.lock_at = cx.after(LOCK_RETRY_MILLIS);
                self.steps.push_front(Step::Lock);
                let text = "the shovel waits until the source has closed its previous connection, \
                            which may still hold earlier messages";
                cx.notes.push(("lock", text.to_owned()));
            }
            Some(Error::LOCKED) => {
                let text = "the source has not closed the shovel's previous connection, which may \
                            still hold earlier messages; wait, or close it at the source";
                return Err(Error::Other(text.to_owned()));
            }
            Some(Error::ACCESS_REFUSED | Error::PRECONDITION_FAILED) => {
                let text = format!(
                    "the shovel cannot declare its lock queue at the source, so a lost connection \
                     or node can change the order: {error}"
                );
                cx.notes.push(("lock", text));
            }
            _ => return Err(error),
        }
        Ok(())
    }

    /// Binds the queue of a shovel to its source exchange again, without waiting for the response.
    pub(super) fn bind_again(&self, connection: &mut Connection, facts: &Facts) {
        let source = facts.job.shovel().map(|it| &it.source);
        if let Some(ShovelSource::Exchange { name, key }) = source {
            connection.send(&methods::bind_queue(&self.queue, name, key.as_short_str()));
        }
    }

    fn logged_in(&self, connection: &Connection, facts: &mut Facts) -> Result<(), Error> {
        let (client, spec, route) = (&connection.client, &*facts.spec, &mut facts.route);
        let (uri, queue) = (client.uri(), &self.queue);
        if uri.address.is_none() && OwnQueue::is_internal_name(queue.as_bytes()) {
            let text = format!("access to system queue '{queue}' is not allowed");
            return Err(Error::Other(text));
        }
        route.source_cluster = client.cluster_name.clone().unwrap_or_default();
        (route.source_vhost, route.source_uri) = (uri.vhost().to_owned(), uri.to_string());
        route.source_name = names::source_exchange(spec, &facts.job)
            .unwrap_or(queue)
            .clone();
        let is_here = route.cluster == route.source_cluster && route.source_vhost == *spec.vhost;
        if !is_here || route.source_name != spec.name || facts.job.shovel().is_some() {
            return Ok(());
        }
        Err(Error::Other(format!(
            "federation loop: the upstream is this same {}; if it is in another cluster, that \
             cluster must not also be named '{}'",
            spec.kind.name(),
            route.cluster
        )))
    }

    fn found(
        &mut self,
        step: Step,
        declared: Declared,
        (facts, journal): (&Facts, &mut Journal),
        cx: &mut Context<'_>,
    ) -> Result<(), Error> {
        let state = &mut journal.state;
        if let Step::Declaration(_) = step {
            let given = names::given_queue(&facts.spec, &facts.job);
            if given.is_some_and(|it| it.as_bytes().is_empty()) {
                self.queue = declared.queue;
                let text = "the shovel declares a new source queue for each connection, so it \
                            misses the messages that are published while it is disconnected";
                cx.notes.push(("temporary queue", text.to_owned()));
            }
            return Ok(());
        }
        self.backlog = Some(declared.messages);
        if step == Step::FindQueue {
            return match declared.consumers {
                0 => Ok(()),
                _ => check_takeover(state, facts, cx),
            };
        }
        self.note_missing_queue(state, facts, cx);
        position::restart(state, cx);
        if step == Step::DeclareServerNamed {
            state.queue = Some(declared.queue.to_string());
            self.queue = declared.queue;
        }
        Ok(())
    }

    /// Reports a queue that the link has declared although it has used it before.
    fn note_missing_queue(&self, state: &LinkState, facts: &Facts, cx: &mut Context<'_>) {
        let queue = &self.queue;
        let text = if state.source_cluster.as_ref() != Some(&facts.route.source_cluster) {
            return;
        } else if state.queue.is_some() {
            format!(
                "the link's queue '{queue}' was deleted at the source, so messages were missed \
                 until the link declared it again"
            )
        } else if facts.job.shovel().is_some() {
            format!(
                "the source queue '{queue}' was deleted, and the shovel has declared it again \
                 without its bindings"
            )
        } else {
            return;
        };
        cx.notes.push(("missing queue", text));
    }

    fn refused(
        &mut self,
        step: Step,
        error: Error,
        (facts, journal): (&Facts, &Journal),
    ) -> Result<(), Error> {
        let is_server_named = journal.state.queue.is_some() && is_generated(&self.queue);
        // A queue that was ready once may hold messages, so the link never gives it up.
        let may_fall_back = self.backlog.is_none()
            && journal.state.source_cluster.is_none()
            && (facts.job.shovel().is_some() && journal.state.queue.is_some())
            && !is_server_named;
        let next: &[Step] = match (step, error.channel_code()) {
            // A user who may only read has no permission for a passive declare.
            (Step::FindExchange | Step::FindQueue, Some(Error::ACCESS_REFUSED)) => &[],
            (Step::FindExchange, Some(Error::NOT_FOUND)) if facts.job.shovel().is_none() => {
                &[Step::DeclareExchange]
            }
            (Step::FindQueue, Some(Error::NOT_FOUND)) if is_server_named => {
                &[Step::DeclareServerNamed]
            }
            (Step::FindQueue, Some(Error::NOT_FOUND)) if declaration(facts).is_some() => {
                &[Step::DeclareQueue]
            }
            (Step::DeclareQueue, Some(Error::ACCESS_REFUSED)) if may_fall_back => {
                &[Step::DeclareServerNamed]
            }
            // The user may be allowed to bind the usual queue, but not to find or declare it.
            (Step::BindQueue, Some(Error::ACCESS_REFUSED | Error::NOT_FOUND)) if may_fall_back => {
                &[Step::DeclareServerNamed, Step::BindQueue]
            }
            _ => return Err(error),
        };
        next.iter().rev().for_each(|it| self.steps.push_front(*it));
        Ok(())
    }
}

/// Checks that a restored link may share its queue with the queue's consumers. It may if another
/// link of this cluster has already taken the queue over.
fn check_takeover(state: &LinkState, facts: &Facts, cx: &Context<'_>) -> Result<(), Error> {
    let has_taken_over = |(_, other): (_, &LinkState)| {
        let is_same_broker = other.source_cluster.as_ref() == Some(&facts.route.source_cluster);
        !other.is_restored && other.queue == state.queue && is_same_broker
    };
    let mut others = cx.topology.link_states_of(&facts.spec.vhost);
    if !state.is_restored || others.any(has_taken_over) {
        return Ok(());
    }
    Err(Error::Other(format!(
        "the restored link's queue '{}' has a consumer, probably in the cluster that made the \
         backup; the link takes the queue over when that consumer is gone",
        state.queue.as_deref().unwrap_or_default()
    )))
}

/// Whether a broker has chosen this name.
pub(super) fn is_generated(queue: &ShortString) -> bool {
    queue.as_bytes().starts_with(b"amq.")
}

fn plain() -> (QueueFlags, FieldTable) {
    (QueueFlags::DURABLE, FieldTable::new())
}

/// How to declare the missing queue. `None` if the link must wait for it.
fn declaration(facts: &Facts) -> Option<(QueueFlags, FieldTable)> {
    let shovel = match &facts.job {
        Job::Shovel(shovel, _) => shovel,
        Job::Exchange(upstream, _) => {
            return Some((QueueFlags::DURABLE, upstream.queue_arguments.clone()));
        }
        Job::Queue(_, _, row) => {
            let flags = QueueFlags {
                durable: row.durable,
                exclusive: false,
                auto_delete: row.auto_delete,
            };
            let arguments = row.arguments.clone().with("x-queue-type", row.kind.name());
            return Some((flags, arguments));
        }
    };
    let mut arguments = match (&shovel.source, shovel.source_arguments.clone()) {
        (ShovelSource::Queue(_), arguments) => arguments?,
        (_, arguments) => arguments
            .unwrap_or_default()
            .with("x-internal-purpose", "shovel"),
    };
    // Otherwise a deleted stream would come back as a classic queue.
    if facts.reads_stream && arguments.get("x-queue-type").is_none() {
        arguments = arguments.with("x-queue-type", "stream");
    }
    Some((QueueFlags::DURABLE, arguments))
}
