//! Finds or creates the queue or exchange that a new link names, and checks the permission for it.

use std::borrow::Cow;

use warren_cluster_core::broken;
use warren_protocol::amqp10::{Source, Target, condition};
use warren_protocol::{FieldTable, ReplyCode};

use super::Amqp10Session;
use super::address::{self, Address};
use super::fault::Stop;
use super::publish::Destination;
use crate::auth::access::{Access, Resource};
use crate::client::{Need, OwnedNeed, Started};
use crate::definitions::{Bind, DEFAULT_LIMITS, DeclareQueue, DestinationKind};
use crate::dispatch::{reply_address, subscribers};
use crate::endpoint::context::StepContext;
use crate::exception::Exception;
use crate::operations::{Answer, Operation};

/// The start of a dynamic queue's name. Permissions that were written for RabbitMQ rely on it.
const DYNAMIC_PREFIX: &str = "amq.dyn";
/// The length limit of a link's own queue, so that a stalled receiver causes no memory alarm.
const BACKLOG_MESSAGES_MAX: i64 = 100_000;

/// The progress of an `attach` frame, which is handled again after each of its operations.
#[derive(Default)]
pub(super) struct Setup {
    pub(super) results: Vec<Result<Answer, Exception>>,
    pub(super) own_queue: Option<Box<[u8]>>,
}

impl Amqp10Session {
    pub(super) fn resolve_target(
        &mut self,
        target: &Target<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Destination, Stop> {
        let (address, durable) = match target.address {
            _ if target.dynamic => {
                let name = self.create_own_queue(DYNAMIC_PREFIX, true, cx)?;
                return Ok(Destination::Queue {
                    name: name.into(),
                    checked: None,
                });
            }
            None => return Ok(Destination::Anonymous),
            Some(address::MANAGEMENT) => return Ok(Destination::Management(None)),
            Some(text) => (
                Address::parse_v2(text)
                    .or_else(|| self.address_v1(text))
                    .ok_or_else(|| invalid(text))?,
                target.durable,
            ),
        };
        let bytes = |text: &Cow<'_, str>| Box::from(text.as_bytes());
        let (exchange, key) = match &address {
            Address::Exchange(exchange, key) => (exchange.as_bytes(), key.as_ref()),
            Address::Queue(name) | Address::DeclaredQueue(name) => (&[][..], Some(name)),
        };
        let need = Need::Resource(Access::Write, Resource::Exchange(exchange));
        Stop::wait_unless(self.client.may_start_request(&[need], cx))?;
        self.client.check(need, cx)?;
        let vhost = cx.vhost(&self.client.endpoint, exchange)?;
        vhost.exchange_to_publish(exchange)?;
        let is_queue = |key: &&Cow<'_, str>| {
            exchange.is_empty() && !reply_address::is_reply_address(key.as_bytes())
        };
        let Some(name) = key.filter(is_queue).map(bytes) else {
            return Ok(Destination::Exchange {
                name: exchange.into(),
                key: key.map(bytes),
            });
        };
        Stop::wait_unless(self.client.may_find_queue(&name, cx))?;
        if matches!(address, Address::DeclaredQueue(_)) {
            self.declare_if_missing(&name, durable, cx)?;
        }
        vhost.require_queue(&name)?;
        Ok(Destination::Queue {
            name,
            checked: None,
        })
    }

    /// Returns the name of the queue to consume from.
    pub(super) fn resolve_source(
        &mut self,
        source: &Source<'_>,
        acknowledges: bool,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<u8>, Stop> {
        if source.dynamic {
            return self.create_own_queue(DYNAMIC_PREFIX, acknowledges, cx);
        }
        let text = source.address.unwrap_or_default();
        match (Address::parse_v2(text), self.address_v1(text)) {
            (Some(Address::Queue(name)), _) | (_, Some(Address::Queue(name))) => {
                Ok(name.as_bytes().to_vec())
            }
            (_, Some(Address::DeclaredQueue(name))) => {
                Stop::wait_unless(self.client.may_find_queue(name.as_bytes(), cx))?;
                self.declare_if_missing(name.as_bytes(), source.durable, cx)?;
                Ok(name.as_bytes().to_vec())
            }
            (_, Some(Address::Exchange(..))) if source.durable > Some(0) => {
                let text = "durable subscriptions are not supported; bind a durable queue instead";
                Err(Stop::link(condition::NOT_IMPLEMENTED, text))
            }
            (_, Some(Address::Exchange(exchange, key))) if !exchange.is_empty() => {
                let name = self.create_own_queue("amq.gen", acknowledges, cx)?;
                let bind = Bind {
                    source: exchange.as_bytes().to_vec(),
                    destination: name.clone(),
                    destination_kind: DestinationKind::Queue,
                    routing_key: key.unwrap_or_default().as_bytes().to_vec(),
                    arguments: FieldTable::new(),
                };
                self.run_once(1, Operation::Bind(bind), cx)?;
                Ok(name)
            }
            _ => Err(invalid(text)),
        }
    }

    /// The permissions for the exchanges and topics that are sources of links.
    pub(super) fn exchange_needs(&self, cx: &StepContext<'_, '_>) -> Vec<OwnedNeed> {
        let mut needs = Vec::new();
        for link in self.links.iter().filter(|it| it.state.own_queue.is_some()) {
            if let Some((exchange, key)) = bound_source(&link.state.address) {
                needs.extend(
                    self.client
                        .source_needs(exchange.as_bytes(), key.as_bytes(), cx),
                );
            }
        }
        needs
    }

    /// Detaches the links whose source is an exchange or topic that the user may no longer read.
    pub(super) fn recheck_exchange_sources(&mut self, cx: &mut StepContext<'_, '_>) {
        let links = self.links.iter().filter(|it| it.state.own_queue.is_some());
        let sources = Vec::from_iter(links.map(|it| (it.state.number(), it.state.address.clone())));
        for (link, address) in sources {
            if let Some((exchange, key)) = bound_source(&address)
                && let Err(error) =
                    self.client
                        .check_source(exchange.as_bytes(), key.as_bytes(), cx)
            {
                self.fail_link(link, &error.into(), cx);
            }
        }
    }

    /// Detaches the links whose target the user may no longer write to. Otherwise an idle publisher
    /// would learn that only with its next message.
    pub(super) fn recheck_targets(&mut self, cx: &mut StepContext<'_, '_>) {
        let forbidden = self.links.iter_mut().filter_map(|link| {
            let (state, receiver) = link.receiver()?;
            let exchange: &[u8] = match &receiver.destination {
                Destination::Queue { .. } => &[],
                Destination::Exchange { name, .. } => name,
                Destination::Anonymous | Destination::Management(_) => return None,
            };
            let need = Need::Resource(Access::Write, Resource::Exchange(exchange));
            Some((state.number(), self.client.recheck(need, cx).err()?))
        });
        for (link, error) in Vec::from_iter(forbidden) {
            self.fail_link(link, &error.into(), cx);
        }
    }

    fn address_v1<'a>(&self, text: &'a str) -> Option<Address<'a>> {
        Address::parse_v1(text).filter(|_| self.client.options.permits_address_v1)
    }

    fn declare_if_missing(
        &mut self,
        name: &[u8],
        durability: Option<u32>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let operation = match cx.vhost(&self.client.endpoint, b"")?.queue(name) {
            Some(queue) => {
                // A concurrent client may have declared the queue with other properties.
                let results = &mut self.setup.get_or_insert_default().results;
                results.retain(|it| !matches!(it, Err(it) if it.code != ReplyCode::InternalError));
                Operation::AwaitRows(queue.id().replicated_at())
            }
            None => declaration(name, durability > Some(0), FieldTable::new()),
        };
        self.run_once(0, operation, cx).map(drop)
    }

    fn create_own_queue(
        &mut self,
        prefix: &str,
        acknowledges: bool,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<u8>, Stop> {
        let bytes_max = match broken!("amqp10_own_queue_unlimited") {
            true => i64::MAX,
            false => self.client.options.link_backlog_bytes_max,
        };
        let arguments = subscribers::marked(FieldTable::new(), acknowledges)
            .with("x-name-prefix", prefix)
            .with(DEFAULT_LIMITS, true)
            .with("x-max-length", BACKLOG_MESSAGES_MAX)
            .with("x-max-length-bytes", bytes_max);
        let answer = self.run_once(0, declaration(b"", false, arguments), cx)?;
        let Answer::QueueDeclared { name, .. } = answer else {
            return Err(Stop::link(
                condition::INTERNAL_ERROR,
                "the queue was not declared",
            ));
        };
        self.setup.get_or_insert_default().own_queue = Some(name[..].into());
        Ok(name)
    }

    /// Returns the result of the frame's operation number `step`, and starts it if necessary.
    fn run_once(
        &mut self,
        step: usize,
        operation: Operation,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Answer, Stop> {
        let results = &mut self.setup.get_or_insert_default().results;
        if results.len() == step && self.client.may_start_request(&[], cx) {
            match self.client.start(operation, 0, cx) {
                Started::Done(result) => results.push(result),
                Started::Waiting(token) => self.awaited = Some(token),
            }
        }
        Ok(results.get(step).ok_or(Stop::Wait)?.clone()?)
    }
}

/// The exchange and the key to which the queue of a link with this source is bound.
fn bound_source(address: &str) -> Option<(Cow<'_, str>, Cow<'_, str>)> {
    match Address::parse_v1(address)? {
        Address::Exchange(exchange, key) => Some((exchange, key.unwrap_or_default())),
        Address::Queue(_) | Address::DeclaredQueue(_) => None,
    }
}

/// An empty name declares an exclusive queue with a generated name.
fn declaration(name: &[u8], durable: bool, arguments: FieldTable) -> Operation {
    Operation::DeclareQueue(DeclareQueue {
        name: name.to_vec(),
        passive: false,
        durable,
        exclusive: name.is_empty(),
        auto_delete: false,
        arguments,
    })
}

fn invalid(address: &str) -> Stop {
    let text = format!(
        "expected the address /queues/NAME, or /exchanges/NAME/KEY for a target, with \
         percent-encoded parts of at most 255 bytes, but got '{address}'"
    );
    Stop::link(condition::INVALID_FIELD, text)
}
