//! Brings queues, bindings and consumers in line with changed subscriptions.
//!
//! The work has stages. The operations of one stage run concurrently, so a packet with many filters
//! needs no more round trips than a packet with one. Reading and deliveries pause meanwhile.
//!
//! Invariant: a changed subscription is bound again before its old binding is removed, so it misses
//! no message.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::Instant;
use warren_cluster_core::rows::Precondition;
use warren_protocol::mqtt::Reason;
use warren_protocol::{FieldTable, ReplyCode};

use super::deliver::SESSION_TAG;
use super::failure::Failure;
use super::subscribe::Response;
use super::subscriptions::{Subscription, binding_key, is_shared};
use super::{CHANNEL, MqttSession};
use crate::client::Started;
use crate::definitions::mqtt::{
    CLIENT_ID, MARKER, clean_queue_prefix, is_anonymous_clean_queue, session_queue,
};
use crate::definitions::{Bind, DeclareExchange, DeclareQueue, DestinationKind, QueueKind};
use crate::endpoint::context::StepContext;
use crate::endpoint::{consumer, short};
use crate::exception::{Exception, resource};
use crate::ids::Token;
use crate::operations::{Answer, Operation};
use crate::server_names;
use crate::shard::mqtt::PacketStep;
use crate::topology::{Queue, Vhost};

/// The connection closes if a change takes longer, because its keep-alive timer is suspended.
const TIMEOUT_MILLIS: u64 = 60_000;
/// How often a group is declared again because its last member has just deleted it.
const RETRIES_MAX: u8 = 4;

/// The new subscription for each filter, or `None` to remove it.
pub(super) type Changes = BTreeMap<Box<str>, Option<Subscription>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Stage {
    Start,
    DeclareQueue,
    FenceImport,
    Record,
    DeclareGroups,
    Bind,
    Unbind,
    DeclareGroupQueues,
    BindGroupQueues,
    Consume,
    RecordEnd,
}

impl Stage {
    fn next(self) -> Option<Self> {
        Some(match self {
            Self::Start => Self::DeclareQueue,
            Self::DeclareQueue => Self::FenceImport,
            Self::FenceImport => Self::Record,
            Self::Record => Self::DeclareGroups,
            Self::DeclareGroups => Self::Bind,
            Self::Bind => Self::Unbind,
            Self::Unbind => Self::DeclareGroupQueues,
            Self::DeclareGroupQueues => Self::BindGroupQueues,
            Self::BindGroupQueues => Self::Consume,
            Self::Consume => Self::RecordEnd,
            Self::RecordEnd => return None,
        })
    }
}

/// A change of subscriptions in progress.
pub(super) struct Reconciliation {
    pub(super) deadline: Instant,
    changes: Changes,
    response: Response,
    stage: Stage,
    /// The unanswered requests of the stage. The request for a new consumer has its number.
    awaited: BTreeMap<Token, Option<u32>>,
    /// The name of the session's new queue.
    declared: Option<Vec<u8>>,
    /// The precondition of a persistent session's binds and unbinds.
    guard: Option<Precondition>,
    error: Option<Exception>,
    retries: u8,
}

impl Reconciliation {
    pub(super) fn new(changes: Changes, response: Response, now: Instant) -> Self {
        Self {
            deadline: now.plus_millis(TIMEOUT_MILLIS),
            changes,
            response,
            stage: Stage::Start,
            awaited: BTreeMap::new(),
            declared: None,
            guard: None,
            error: None,
            retries: 0,
        }
    }

    fn added(&self) -> impl Iterator<Item = &Subscription> {
        self.changes.values().flatten()
    }

    fn fences_import(&self) -> bool {
        matches!(self.response, Response::UnsubAck { fences_import, .. } if fences_import)
    }

    fn groups(&self) -> impl Iterator<Item = (Vec<u8>, &Subscription)> {
        self.added().filter_map(|it| Some((it.group_name()?, it)))
    }

    fn record(&mut self, result: Result<Option<Answer>, Exception>) {
        match result {
            Ok(Some(Answer::QueueDeclared { name, .. })) if self.stage == Stage::DeclareQueue => {
                self.declared = Some(name);
            }
            Ok(_) => {}
            Err(error) => self.error = Some(error),
        }
    }

    /// Repeats the stages after a lost race, or starts to undo a SUBSCRIBE that has failed.
    fn recover(&mut self, error: Exception, session: &MqttSession) -> Result<(), Failure> {
        if error.code == ReplyCode::InternalError && self.stage == Stage::DeclareQueue {
            // The cause is temporary, such as a fence. Clients rarely retry a refused SUBSCRIBE.
            return Err(Failure::unavailable(error.text));
        }
        let is_race = error.code == ReplyCode::NotFound && self.stage >= Stage::Bind;
        self.stage = Stage::Record;
        self.retries += 1;
        if is_race && self.retries <= RETRIES_MAX {
            return Ok(());
        }
        let Response::SubAck {
            codes,
            denial: denial @ None,
            ..
        } = &mut self.response
        else {
            return Err(error.into());
        };
        for code in codes.iter_mut().filter(|it| !Reason(**it).is_error()) {
            *code = Reason::IMPLEMENTATION_ERROR.0;
        }
        *denial = Some(error);
        // A group that was joined only in part would make each resume of the session fail too.
        for (filter, subscription) in &mut self.changes {
            *subscription = session.any_subscription(filter).cloned();
        }
        Ok(())
    }
}

impl MqttSession {
    /// Handles the response to an operation, an attach or an adoption, if a stage waits for it.
    pub(super) fn handle_reconcile_response(
        &mut self,
        token: Token,
        result: Result<Option<Answer>, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        let Some(state) = &mut self.reconciliation else {
            return Ok(());
        };
        match state.awaited.remove(&token) {
            None => return Ok(()),
            Some(Some(consumer)) if result.is_ok() => {
                let window = self.terms.in_flight_max;
                self.client.consumer_started_within(consumer, window, cx);
            }
            Some(Some(consumer)) => self.channel.remove_consumer(consumer, &mut self.client, cx),
            Some(None) => {}
        }
        state.record(result);
        self.reconcile(cx)
    }

    /// Runs stages until one has to wait.
    pub(super) fn reconcile(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Failure> {
        while let Some(mut state) = self.reconciliation.take_if(|it| it.awaited.is_empty()) {
            if let Some(error) = state.error.take() {
                state.recover(error, self)?;
            }
            let Some(stage) = state.stage.next() else {
                self.respond(state.changes, state.response, cx)?;
                self.write_retained(cx);
                self.submit_steps(cx);
                return Ok(());
            };
            state.stage = stage;
            for operation in self.begin_stage(&mut state, cx)? {
                let is_guarded = matches!(stage, Stage::Bind | Stage::Unbind);
                let guard = state.guard.clone().filter(|_| is_guarded);
                match self.client.start_guarded(operation, guard, CHANNEL, cx) {
                    Started::Done(result) => state.record(result.map(Some)),
                    Started::Waiting(token) => drop(state.awaited.insert(token, None)),
                }
            }
            self.reconciliation = Some(state);
        }
        Ok(())
    }

    /// Sends the requests of a stage, and returns its operations.
    fn begin_stage(
        &mut self,
        state: &mut Reconciliation,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<Operation>, Failure> {
        let (vhost, topology) = (self.vhost(cx)?, cx.env.topology);
        let default_kind = topology.default_queue_kind(vhost.row());
        if state.stage == Stage::Record {
            self.record_change(state, vhost, cx)?;
        }
        if state.stage == Stage::FenceImport && state.fences_import() {
            let queue = vhost.require_queue(&session_queue(self.terms.client_id.as_bytes()))?;
            return Ok(vec![Operation::FenceQueue(queue.id())]);
        }
        let Some(queue) = self.queue else {
            let needs_queue = state.added().next().is_some() || state.fences_import();
            if state.stage == Stage::DeclareQueue && needs_queue {
                return Ok(vec![self.declare_session_queue(vhost, default_kind, cx)]);
            }
            return Ok(Vec::new());
        };
        let deleted = || Failure::unavailable("the session's queue was deleted");
        let queue = topology.queue(queue).ok_or_else(deleted)?;
        let options = &self.options;
        Ok(match state.stage {
            Stage::Start | Stage::DeclareQueue | Stage::FenceImport | Stage::Record => Vec::new(),
            Stage::DeclareGroups => self.declare_groups(state, vhost),
            Stage::Bind => state
                .added()
                .map(|it| Operation::Bind(it.to_binding(queue, options)))
                .collect(),
            Stage::Unbind => {
                self.leave_groups(&state.changes, cx);
                self.outdated_bindings(&state.changes, vhost, queue)
            }
            Stage::DeclareGroupQueues => state
                .groups()
                .map(|(name, _)| declare_durable(name, vhost, default_kind))
                .collect(),
            Stage::BindGroupQueues => state
                .groups()
                .map(|(name, it)| Operation::Bind(it.route_to(&name, options)))
                .collect(),
            Stage::Consume => {
                state.error = self.consume(state, &queue.name, cx).err();
                if matches!(state.response, Response::SubAck { .. })
                    && let Some(token) = self.request_live_from(cx)
                {
                    state.awaited.insert(token, None);
                    let page = self.request_first_page(cx);
                    state.awaited.extend(page.map(|token| (token, None)));
                }
                Vec::new()
            }
            Stage::RecordEnd => {
                self.record_end(state, cx);
                Vec::new()
            }
        })
    }

    /// Logs that the bindings of a persistent session have changed.
    fn record_end(&mut self, state: &mut Reconciliation, cx: &mut StepContext<'_, '_>) {
        // A failed operation may still commit.
        if state.guard.is_some() && state.retries == 0 {
            self.steps.push(PacketStep::Rebinding(false));
        }
        if matches!(state.response, Response::SubAck { .. })
            && let Some(token) = self.commit_live_from(cx)
        {
            state.awaited.insert(token, None);
        }
    }

    /// Takes the new queue, if there is one. A persistent session then logs that queue, its unsent
    /// retained messages, and that its bindings will change.
    fn record_change(
        &mut self,
        state: &mut Reconciliation,
        vhost: &Vhost,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        let declared = state.declared.take();
        if let Some(name) = &declared {
            self.queue = Some(vhost.require_queue(name)?.id());
        }
        let topology = cx.env.topology;
        let queue = self.queue.and_then(|id| topology.queue(id));
        let Some(queue) = queue.filter(|_| self.terms.is_persistent) else {
            return Ok(());
        };
        if declared.is_some() {
            let token = self.client.endpoint.token(CHANNEL);
            let id = self.terms.client_id.as_bytes();
            self.store().adopt(id, queue.id(), token, cx.work);
            state.awaited.insert(token, None);
        }
        state.guard = self.guard(&state.changes, vhost, queue);
        if state.guard.is_some() {
            self.steps.push(PacketStep::Rebinding(true));
        }
        self.record_unsent_retained();
        if let Some(token) = self.submit_steps(cx) {
            state.awaited.insert(token, None);
        }
        Ok(())
    }

    /// Refuses a group whose name another queue has, because members would take its messages.
    fn declare_groups(&mut self, state: &mut Reconciliation, vhost: &Vhost) -> Vec<Operation> {
        let names = Vec::from_iter(state.groups().map(|it| it.0));
        for name in &names {
            if vhost
                .queue(name)
                .is_some_and(|it| !it.is_declared_by_mqtt())
            {
                let queue = resource("queue", name, vhost.name());
                let text = format!("{queue} was not declared by MQTT; use another group name");
                state.error = Some(Exception::precondition(text));
                return Vec::new();
            }
        }
        self.joining.extend_from_slice(&names);
        names.into_iter().map(declare_group).collect()
    }

    fn declare_session_queue(
        &mut self,
        vhost: &Vhost,
        default_kind: QueueKind,
        cx: &StepContext<'_, '_>,
    ) -> Operation {
        if self.terms.is_persistent {
            return declare_durable(
                session_queue(self.terms.client_id.as_bytes()),
                vhost,
                default_kind,
            );
        }
        // The name is generated, because the previous connection's queue may still exist.
        let prefix = clean_queue_prefix(self.terms.client_id.as_bytes());
        let random = self.client.endpoint.random.next_u64();
        let name = server_names::generate(&prefix, cx.env.home.node, random);
        let mut arguments = classic(default_kind)
            .with(MARKER, true)
            .with(
                "x-max-length",
                i64::from(self.options.clean_queue_messages_max),
            )
            .with(
                "x-max-length-bytes",
                i64::from(self.options.clean_queue_bytes_max),
            );
        if is_anonymous_clean_queue(&name) {
            arguments = arguments.with(CLIENT_ID, &*self.terms.client_id);
        }
        Operation::DeclareQueue(DeclareQueue {
            name,
            passive: false,
            durable: false,
            exclusive: true,
            auto_delete: false,
            arguments,
        })
    }

    /// The operations that remove the bindings of removed or changed subscriptions.
    pub(super) fn outdated_bindings(
        &self,
        changes: &Changes,
        vhost: &Vhost,
        queue: &Queue,
    ) -> Vec<Operation> {
        let keys = BTreeSet::from_iter(changes.keys().map(|it| binding_key(it, &self.options)));
        let bindings = vhost.bindings_of_destination(DestinationKind::Queue, &queue.name);
        let outdated = bindings
            .filter(|it| keys.contains(&*it.routing_key))
            .filter(|binding| {
                let bound = Subscription::from_binding(binding, queue, &self.options);
                let wanted = bound.as_ref().and_then(|it| changes.get(&it.filter));
                wanted.is_some_and(|wanted| *wanted != bound)
            });
        let unbinds = outdated.map(|binding| Bind {
            source: binding.source.to_vec(),
            destination: queue.name.to_vec(),
            destination_kind: DestinationKind::Queue,
            routing_key: binding.routing_key.to_vec(),
            arguments: FieldTable::clone(&binding.arguments),
        });
        unbinds.map(Operation::Unbind).collect()
    }

    /// The number of the consumer with this tag. A group's consumer has its filter as the tag.
    fn consumer(&self, tag: &str) -> Option<u32> {
        self.client.endpoint.holders.find(CHANNEL, tag.as_bytes())
    }

    /// Ends the consumers of removed shared subscriptions. Other members get their messages.
    fn leave_groups(&mut self, changes: &Changes, cx: &mut StepContext<'_, '_>) {
        for (filter, _) in changes
            .iter()
            .filter(|it| it.1.is_none() && is_shared(it.0))
        {
            if let Some(consumer) = self.consumer(filter) {
                self.channel.remove_consumer(consumer, &mut self.client, cx);
            }
        }
    }

    /// Starts the missing consumers, for the session's queue and for its groups.
    fn consume(
        &mut self,
        state: &mut Reconciliation,
        queue: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let groups = state.changes.values().flatten();
        let groups = groups.filter_map(|it| Some((it.group_name()?, &*it.filter)));
        for (name, tag) in std::iter::once((queue.to_vec(), SESSION_TAG)).chain(groups) {
            if self.consumer(tag).is_some() {
                continue;
            }
            let mut settings = consumer::Subscription {
                tag: short(tag.as_bytes()),
                ..Default::default()
            };
            match tag {
                SESSION_TAG => settings.timeout = Some(0),
                // A slow member must not hold messages that other members could take.
                _ => settings.prefetch = self.terms.in_flight_max.into(),
            }
            let endpoint = &mut self.client.endpoint;
            let found = endpoint.find_queue(cx, &name)?;
            let (number, token) = self.channel.consumers.attach(found, settings, endpoint, cx);
            state.awaited.insert(token, Some(number));
        }
        Ok(())
    }
}

/// The arguments of a classic queue.
fn classic(default_kind: QueueKind) -> FieldTable {
    match default_kind {
        QueueKind::Classic => FieldTable::new(),
        _ => FieldTable::new().with("x-queue-type", "classic"),
    }
}

pub(super) fn declare_durable(name: Vec<u8>, vhost: &Vhost, default_kind: QueueKind) -> Operation {
    // An existing queue may come from RabbitMQ's definitions, which give it other arguments.
    let existing = vhost
        .queue(&name)
        .filter(|it| it.row.kind != QueueKind::Stream);
    let existing = existing
        .map(|it| it.row.arguments.clone())
        .filter(|it| !it.is_empty());
    Operation::DeclareQueue(DeclareQueue {
        name,
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: existing
            .unwrap_or_else(|| classic(default_kind))
            .with(MARKER, true),
    })
}

/// Declares the exchange whose bindings are the members of a group. The group's queue is deleted
/// together with it.
fn declare_group(name: Vec<u8>) -> Operation {
    Operation::DeclareExchange(DeclareExchange {
        name,
        kind: b"fanout".to_vec(),
        passive: false,
        durable: true,
        auto_delete: true,
        internal: true,
        arguments: FieldTable::new(),
    })
}
