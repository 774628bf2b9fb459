//! Keeps the upstream bindings of an exchange link equal to those of the federated exchange.
//!
//! The upstream exchange is bound to an internal exchange, and that one to the link's queue. AMQP
//! cannot list bindings, so a new connection removes stale ones by replacing the internal exchange.
//!
//! Invariants:
//! - An internal exchange is deleted only while the other one has all bindings.
//! - Links that share a queue replace its exchange one at a time. Otherwise each could delete the
//!   exchange that the other has just filled. An exclusive queue serves as the lock.

use std::collections::VecDeque;

use warren_broker_model::definitions::{ExchangeKind, ExchangeRow};
use warren_broker_model::topology::{Exchange, Topology};
use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_protocol::methods::{ExchangeBind, ExchangeUnbind};
use warren_protocol::{FieldTable, FieldValue, Method, ShortStr, ShortString, Table};

use super::client::Error;
use super::connection::Connection;
use super::methods::{self, QueueFlags};
use crate::bindings::{Bindings, Hop};
use crate::context::{Context, Facts};
use crate::forward::Place;
use crate::names::beside_queue;

const UPDATE_MILLIS: u64 = 200;
const LOCK_RETRY_MILLIS: u64 = 500;
const LOCK_TRIES_MAX: u32 = 60;
/// The pause before all bindings are sent again, per [`REPEAT_BINDINGS`] of them.
const REPEAT_MILLIS: u64 = 60_000;
const REPEAT_BINDINGS: usize = 1000;

/// The text is the suffix of an internal exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Lock,
    Find(&'static str),
    Declare(&'static str),
    BindQueue(&'static str),
    CopyBindings(&'static str),
    Delete(&'static str),
    Unlock,
}

pub(super) struct Mirror {
    queue: ShortString,
    max_hops: i16,
    steps: VecDeque<Step>,
    has_a: bool,
    lock_tries: u32,
    /// When to try the lock again, or to check the bindings.
    due_at: Instant,
    suffix: &'static str,
    bound: Bindings,
    /// The generation of the federated exchange that `bound` was computed from.
    generation: Option<u64>,
    /// When all bindings are sent again. No broker reports that one of them was deleted, and the
    /// deliveries of the others would hide that.
    repeat_at: Instant,
}

impl Mirror {
    pub(super) fn new(queue: ShortString, max_hops: i16) -> Self {
        let lock = (!broken!("link_skips_lock")).then_some(Step::Lock);
        let steps = lock.into_iter().chain([Step::Find("A"), Step::Find("B")]);
        Self {
            queue,
            max_hops,
            steps: steps.collect(),
            has_a: false,
            lock_tries: 0,
            due_at: Instant::default(),
            suffix: "",
            bound: Bindings::new(),
            generation: None,
            repeat_at: Instant::default(),
        }
    }

    /// Continues as far as possible. Returns true when the upstream has all bindings.
    pub(super) fn proceed(
        &mut self,
        connection: &mut Connection,
        facts: &mut Facts,
        cx: &mut Context<'_>,
    ) -> Result<bool, Error> {
        while let Some(&step) = self.steps.front() {
            if !connection.is_calling() {
                if !cx.is_due(self.due_at) {
                    return Ok(false);
                }
                self.send(step, connection, facts, cx);
            }
            let response = match connection.is_calling() {
                true => connection.response(cx.now.mono).map(|it| it.map(drop)),
                false => Some(Ok(())),
            };
            let Some(response) = response else {
                return Ok(false);
            };
            self.steps.pop_front();
            self.handle_response(step, response, facts, cx)?;
        }
        Ok(true)
    }

    fn send(&mut self, step: Step, connection: &mut Connection, facts: &Facts, cx: &Context<'_>) {
        let (queue, now) = (self.queue.clone(), cx.now.mono);
        let name = |suffix: &str| beside_queue(&queue, suffix);
        let purpose = FieldTable::new().with("x-internal-purpose", "federation");
        match step {
            Step::Lock => {
                let flags = QueueFlags {
                    durable: false,
                    exclusive: true,
                    auto_delete: false,
                };
                let arguments = purpose.with("x-queue-type", "classic");
                connection.declare_queue(&name("lock"), (flags, &arguments), now);
            }
            Step::Find(suffix) => connection.call(&methods::find_exchange(&name(suffix)), now),
            Step::Declare(suffix) => {
                let row = ExchangeRow {
                    kind: match facts.lacks_federation_type {
                        true => ExchangeKind::Fanout,
                        false => ExchangeKind::FederationUpstream,
                    },
                    durable: true,
                    auto_delete: true,
                    internal: true,
                    arguments: purpose
                        .with("x-max-hops", FieldValue::Long(self.max_hops.into()))
                        .with("x-downstream-name", facts.route.cluster.as_str())
                        .with("x-downstream-vhost", &*facts.spec.vhost),
                };
                connection.declare_exchange(&name(suffix), &row, now);
            }
            Step::BindQueue(suffix) => {
                let exchange = name(suffix);
                connection.call(
                    &methods::bind_queue(&queue, &exchange, ShortStr::EMPTY),
                    now,
                );
            }
            Step::CopyBindings(suffix) => {
                self.suffix = suffix;
                self.copy_all(facts, cx, |method| connection.call(method, now));
            }
            Step::Delete(suffix) => connection.call(&methods::delete_exchange(&name(suffix)), now),
            Step::Unlock => connection.call(&methods::delete_queue(&name("lock")), now),
        }
    }

    fn handle_response(
        &mut self,
        step: Step,
        response: Result<(), Error>,
        facts: &mut Facts,
        cx: &mut Context<'_>,
    ) -> Result<(), Error> {
        let code = response.as_ref().err().and_then(Error::channel_code);
        match (step, code, response) {
            (Step::Lock, _, Ok(())) => self.steps.push_back(Step::Unlock),
            (Step::Lock, Some(Error::LOCKED), _) if self.lock_tries < LOCK_TRIES_MAX => {
                self.lock_tries += 1;
                self.due_at = cx.after(LOCK_RETRY_MILLIS);
                self.steps.push_front(Step::Lock);
            }
            // The user's permissions or the vhost's limit of queues allow no lock.
            (Step::Lock, Some(Error::ACCESS_REFUSED | Error::PRECONDITION_FAILED), _) => {}
            (Step::Find(suffix), Some(Error::NOT_FOUND), _) => self.found(suffix, false),
            (Step::Find(suffix), Some(Error::ACCESS_REFUSED), _)
            | (Step::Find(suffix), _, Ok(())) => {
                self.found(suffix, true);
            }
            (Step::Declare(_), Some(Error::PRECONDITION_FAILED), _)
                if !facts.lacks_federation_type =>
            {
                facts.lacks_federation_type = true;
                self.steps.push_front(step);
            }
            (_, _, Err(error)) => {
                // RabbitMQ 3 closes the whole connection because of an unknown type.
                let is_unknown = matches!(
                    error,
                    Error::Connection {
                        code: 503 | 540,
                        ..
                    }
                );
                facts.lacks_federation_type |= is_unknown && matches!(step, Step::Declare(_));
                return Err(error);
            }
            (_, _, Ok(())) => {}
        }
        Ok(())
    }

    fn found(&mut self, suffix: &str, exists: bool) {
        use Step::{BindQueue, CopyBindings, Declare, Delete};
        if suffix == "A" {
            self.has_a = exists;
            return;
        }
        let fill = |new, old| [BindQueue(new), CopyBindings(new), Delete(old)];
        let create = |new, old| [&[Declare(new)][..], &fill(new, old)].concat();
        let steps = match (self.has_a, exists) {
            // An earlier switch was interrupted, so either exchange may be incomplete or stale.
            (true, true) => [fill("A", "B").to_vec(), create("B", "A")].concat(),
            (true, false) => create("B", "A"),
            (false, _) => create("A", "B"),
        };
        steps.iter().rev().for_each(|it| self.steps.push_front(*it));
    }

    /// Follows the changes of the federated exchange's bindings.
    pub(super) fn follow(
        &mut self,
        connection: &mut Connection,
        facts: &Facts,
        cx: &mut Context<'_>,
    ) {
        if !cx.is_due(self.due_at) {
            return;
        }
        self.due_at = cx.after(UPDATE_MILLIS);
        self.copy_changes(facts, cx.topology, |method| connection.send(method));
        if cx.is_due(self.repeat_at) {
            self.copy_all(facts, cx, |method| connection.send(method));
        }
    }

    /// Sends a bind for every binding.
    fn copy_all(&mut self, facts: &Facts, cx: &Context<'_>, send: impl FnMut(&Method<'_>)) {
        (self.bound, self.generation) = (Bindings::new(), None);
        self.copy_changes(facts, cx.topology, send);
        let pauses = self.bound.len().div_ceil(REPEAT_BINDINGS).max(1) as u64;
        self.repeat_at = cx.now.mono.plus_millis(pauses * REPEAT_MILLIS);
    }

    /// Sends the binds and unbinds for all changes since the last call.
    fn copy_changes(
        &mut self,
        facts: &Facts,
        topology: &Topology,
        mut send: impl FnMut(&Method<'_>),
    ) {
        let Some(wanted) = self.changed_bindings(facts, topology) else {
            return;
        };
        let internal = beside_queue(&self.queue, self.suffix);
        let destination = internal.as_short_str();
        let source = facts.route.source_name.as_short_str();
        // Binds go first, so that replacing a binding by a wider one leaves no gap.
        let binds = wanted.difference(&self.bound).map(|it| (true, it));
        let unbinds = self.bound.difference(&wanted).map(|it| (false, it));
        for (is_bind, (key, arguments)) in binds.chain(unbinds) {
            let (routing_key, arguments) = (key.as_short_str(), Table::from_raw(arguments));
            let nowait = false;
            send(&match is_bind {
                true => Method::ExchangeBind(ExchangeBind {
                    destination,
                    source,
                    routing_key,
                    nowait,
                    arguments,
                }),
                false => Method::ExchangeUnbind(ExchangeUnbind {
                    destination,
                    source,
                    routing_key,
                    nowait,
                    arguments,
                }),
            });
        }
        self.bound = wanted;
    }

    fn changed_bindings(&mut self, facts: &Facts, topology: &Topology) -> Option<Bindings> {
        let (spec, route) = (&facts.spec, &facts.route);
        let vhost = topology.vhost(&spec.vhost)?;
        let generation = Exchange::generation(vhost.exchange(spec.name.as_bytes())?);
        if self.generation.replace(generation) == Some(generation) {
            return None;
        }
        let hop = Hop {
            downstream: Place {
                cluster: &route.cluster,
                vhost: &spec.vhost,
            },
            upstream: Place {
                cluster: &route.source_cluster,
                vhost: &route.source_vhost,
            },
            exchange: &format!("{}:{} {}", spec.vhost, spec.name, self.suffix),
            max_hops: self.max_hops,
        };
        let bindings = vhost
            .bindings_of_source(spec.name.as_bytes())
            // The messages of other protocols match a dotted MQTT filter only by its flat key.
            .flat_map(|it| {
                [Some(it.routing_key.to_vec()), it.flat_key()].map(|key| (it.clone(), key))
            })
            .filter_map(|(it, key)| {
                let key = ShortString::try_from(&key?[..]).ok()?;
                Some((key, hop.arguments(&it.arguments)?.to_bytes()))
            });
        Some(bindings.collect())
    }
}
