//! Declares, deletes and purges queues.

use std::borrow::Cow;
use std::fmt::Write as _;

use warren_cluster_core::ids::ShardId;
use warren_protocol::ReplyCode;

use super::removal::Removal;
use super::{Next, Stage, Step, mqtt, streams};
use crate::auth::access::{self, Access, Resource};
use crate::definitions::mqtt::{MARKER, client_of, client_of_clean_queue};
use crate::definitions::shard_choice::is_client_local;
use crate::definitions::{
    DeclareQueue, Owner, QueueKind, QueueRow, RowStore, arguments, changes, equivalence,
};
use crate::exception::{Exception, resource};
use crate::ids::QueueId;
use crate::names::strip_line_breaks;
use crate::operations::{Actor, Answer, Operation};
use crate::server_names;
use crate::shard::effect::Reply;
use crate::shard::input::Input;
use crate::shard::stream::StreamAnswer;
use crate::topology::object_limits::NewObjects;
use crate::topology::{Queue, Vhost};

impl Step<'_, '_> {
    pub(super) fn declare_queue(&mut self, declare: &DeclareQueue) -> Result<Next, Exception> {
        let name = strip_line_breaks(&declare.name);
        if declare.passive {
            return self.declare_queue_passive(&name);
        }
        if name.starts_with(b"amq.") {
            return Err(arguments::reserved("queue", &name));
        }
        let is_nameless = name.is_empty();
        let wanted = self.normalized(declare, name)?;
        self.require(Access::Configure, Resource::Queue(&wanted.name))?;
        self.refuse_false_session(&wanted)?;
        let vhost = self.vhost()?;
        let default = self.context.topology.default_queue_kind(vhost.row());
        if let Some(queue) = vhost.queue(&wanted.name).cloned() {
            let Actor {
                vhost: name,
                session,
                ..
            } = self.actor;
            equivalence::check_queue(name, default, &queue.row, &wanted, *session)?;
            // The declare goes to the queue's leader, even with `no-wait`. Only the leader has the
            // counts, renews `x-expires` and knows whether the queue is closed.
            return Ok(self.count(&queue));
        }
        let kind = arguments::check_queue(&self.actor.vhost, default, &wanted)?;
        if let Err(cause) = self.check_queue_limits(vhost, NewObjects::QUEUE) {
            let name = String::from_utf8_lossy(&wanted.name);
            return Err(Exception::precondition(format!(
                "cannot declare queue '{name}': {cause}"
            )));
        }
        if let Some(exchange) = wanted.arguments.get("x-dead-letter-exchange") {
            let exchange = exchange.as_long_str().unwrap_or_default();
            self.require(Access::Read, Resource::Queue(&wanted.name))?;
            self.require(Access::Write, Resource::Exchange(exchange))?;
        }
        let row = self.queue_row(vhost, kind, &wanted);
        // No other node can declare the same name if it is generated, or if this is the only node.
        let home = self.context.home.node;
        let unrivalled = is_nameless || self.context.topology.is_alone(home);
        // Local rows can cost a client its connection, which would publish an MQTT client's will.
        let may_be_local = unrivalled && wanted.arguments.get(MARKER).is_none();
        let store = RowStore::of_queue(wanted.exclusive, may_be_local);
        // Other nodes look a generated name up on demand, so the declare does not wait for them.
        let is_found_by_name = is_nameless && store == RowStore::Local;
        self.create_queue(wanted.name.clone(), store, is_found_by_name, &row)
    }

    /// Checks the limits of the cluster, and the vhost's limit on queues.
    pub(super) fn check_queue_limits(&self, vhost: &Vhost, new: NewObjects) -> Result<(), String> {
        self.context.topology.check_object_limits(new)?;
        let queues = vhost.queues().len() + new.queues;
        if let Some(limit) = vhost.limits().queues_max
            && queues as u64 > limit
            && (queues - vhost.own_queues().count()) as u64 > limit
        {
            let vhost = vhost.name();
            return Err(format!(
                "queue limit in vhost '{vhost}' ({limit}) is reached"
            ));
        }
        Ok(())
    }

    /// A queue that looks like that of a clean MQTT session would get the messages to its client.
    /// MQTT connections declare their queues without a user.
    fn refuse_false_session(&self, wanted: &DeclareQueue) -> Result<(), Exception> {
        if self.actor.user.is_some()
            && wanted.exclusive
            && wanted.arguments.get(MARKER).is_some()
            && client_of_clean_queue(&wanted.name).is_some()
        {
            let name = String::from_utf8_lossy(&wanted.name);
            return Err(Exception::precondition(format!(
                "cannot declare queue '{name}': only MQTT connections may set '{MARKER}' on it"
            )));
        }
        Ok(())
    }

    /// The declaration with its final name, and without `x-name-prefix`.
    fn normalized<'d>(
        &self,
        declare: &'d DeclareQueue,
        name: Cow<'_, [u8]>,
    ) -> Result<Cow<'d, DeclareQueue>, Exception> {
        let has_prefix = declare.arguments.get("x-name-prefix").is_some();
        if !name.is_empty() && *name == *declare.name && !has_prefix {
            return Ok(Cow::Borrowed(declare));
        }
        let mut wanted = declare.clone();
        let prefix = arguments::take_name_prefix(&self.actor.vhost, &mut wanted.arguments)?;
        wanted.name = if name.is_empty() {
            let default = self
                .context
                .topology
                .default_queue_kind(self.vhost()?.row());
            arguments::check_server_named(default, &wanted)?;
            let prefix = prefix.as_deref().unwrap_or(b"amq.gen");
            server_names::generate(prefix, self.context.home.node, self.context.random)
        } else {
            name.into_owned()
        };
        Ok(Cow::Owned(wanted))
    }

    fn declare_queue_passive(&mut self, name: &[u8]) -> Result<Next, Exception> {
        self.require_any(Resource::Queue(name))?;
        let queue = self.vhost()?.require_queue(name)?.clone();
        self.check_owner(&queue)?;
        Ok(self.count(&queue))
    }

    fn queue_row(&self, vhost: &Vhost, kind: QueueKind, wanted: &DeclareQueue) -> QueueRow {
        let home = self.context.home;
        let owner = self
            .actor
            .session
            .filter(|_| wanted.exclusive)
            .map(|session| {
                Box::new(Owner {
                    session,
                    node: home.node,
                    incarnation: home.incarnation,
                })
            });
        let is_kept = wanted.durable && !wanted.exclusive;
        let shard = if is_kept {
            self.choose_shard(vhost, kind, wanted)
        } else {
            ShardId::queues_of(home.node)
        };
        let transient = !is_kept && owner.is_none();
        QueueRow {
            kind,
            durable: is_kept,
            auto_delete: wanted.auto_delete,
            owner,
            home: transient.then(|| Box::new(home)),
            shard,
            created: None,
            arguments: wanted.arguments.clone(),
        }
    }

    fn choose_shard(&self, vhost: &Vhost, kind: QueueKind, wanted: &DeclareQueue) -> ShardId {
        let policy = vhost.queue_policy(&wanted.name, kind);
        let is_local = is_client_local(&wanted.arguments, policy.map(|it| &it.row.definition));
        let is_local = is_local.unwrap_or_else(|| self.context.shards.is_local_by_default());
        let turn = self.context.shards.next_turn(self.context.random);
        let mut chooser = self.context.shards.chooser(turn);
        let Some(client_id) = client_of(&wanted.name) else {
            return chooser.choose(vhost.name(), &wanted.arguments, is_local);
        };
        let layout = self
            .context
            .topology
            .choose_mqtt_layout(vhost.name(), &chooser);
        chooser.of_session(vhost.name(), layout, client_id)
    }

    fn create_queue(
        &mut self,
        name: Vec<u8>,
        store: RowStore,
        is_found_by_name: bool,
        row: &QueueRow,
    ) -> Result<Next, Exception> {
        let vhost = self.vhost()?;
        let mut transaction = changes::create_queue(vhost.name(), &name, store, row);
        self.add_stores_for_session(vhost, &name, row, &mut transaction);
        if store == RowStore::Replicated && row.owning_incarnation().is_some() {
            transaction.preconditions.extend(self.alive()?);
        }
        transaction
            .preconditions
            .extend(self.shared_subscription(&name, store, row)?);
        if is_found_by_name {
            self.work.transact_here(transaction, self.token);
        } else {
            self.work
                .transact(store.shard(), transaction, Some(self.token));
        }
        Ok(Next::Wait(Stage::Writing(Answer::QueueDeclared {
            name,
            ready: 0,
            consumers: 0,
        })))
    }

    fn count(&mut self, queue: &Queue) -> Next {
        let requester = self.requester();
        let input = Input::Count {
            queue: queue.id(),
            requester,
            token: self.token,
        };
        self.work.request(queue.row.shard, input);
        Next::Wait(Stage::Counting {
            queue: queue.id(),
            name: queue.name.clone(),
        })
    }

    pub(super) fn counted(
        &mut self,
        queue: QueueId,
        name: &[u8],
        reply: &Reply,
    ) -> Result<Next, Exception> {
        let Reply::Counts {
            ready, consumers, ..
        } = *reply
        else {
            // The queue was deleted meanwhile.
            return Err(Exception::no_such("queue", name, &self.actor.vhost));
        };
        let answer = Answer::QueueDeclared {
            name: name.to_vec(),
            ready,
            consumers,
        };
        Ok(self.found(queue.replicated_at(), answer))
    }

    pub(super) fn delete_queue(
        &mut self,
        name: &[u8],
        if_unused: bool,
        if_empty: bool,
    ) -> Result<Next, Exception> {
        let name = strip_line_breaks(name);
        self.require(Access::Configure, Resource::Queue(&name))?;
        let Some(queue) = self.vhost()?.queue(&name).cloned() else {
            return Ok(self.found_missing(RowStore::Replicated, Answer::QueueMissing));
        };
        self.check_owner(&queue)?;
        if queue.is_own() {
            let what = resource("queue", &name, &self.actor.vhost);
            let text = format!("deletion of system {what} not allowed");
            return Err(Exception::new(ReplyCode::AccessRefused, text));
        }
        let requester = self.requester();
        let id = queue.id();
        let input = Input::Close {
            queue: id,
            if_unused,
            if_empty,
            requester,
            token: self.token,
        };
        self.work.request(queue.row.shard, input);
        Ok(Next::Wait(Stage::Closing { queue: id }))
    }

    pub(super) fn closed(
        &mut self,
        queue: QueueId,
        operation: &Operation,
        reply: &Reply,
    ) -> Result<Next, Exception> {
        let refuse = |what: &str| {
            let name = match operation {
                Operation::DeleteQueue { name, .. } => strip_line_breaks(name),
                _ => Cow::default(),
            };
            let mut text = resource("queue", &name, &self.actor.vhost);
            let _ = write!(text, " {what}");
            Err(Exception::precondition(text))
        };
        let messages = match reply {
            Reply::Closed { messages } => *messages,
            Reply::InUse => return refuse("in use"),
            Reply::NotEmpty => return refuse("not empty"),
            Reply::NoQueue
            | Reply::Counts { .. }
            | Reply::Purged { .. }
            | Reply::Recalled
            | Reply::Groups(_)
            | Reply::Pending { .. }
            | Reply::Backup(_)
            | Reply::Stream(_)
            | Reply::Mqtt(_)
            | Reply::Messages(_) => 0,
        };
        Ok(self.remove_queue(queue, messages))
    }

    /// Whether the leader has closed or dropped the queue, so that its rows are obsolete. For an
    /// unlogged queue, `NoQueue` may only mean that its node is unreachable.
    pub(super) fn is_closed_or_dropped(&self, queue: QueueId, reply: &Reply) -> bool {
        let queue = self.context.topology.queue(queue);
        match reply {
            Reply::Closed { .. } => true,
            Reply::NoQueue => queue.is_none_or(|queue| !queue.row.shard.is_unlogged()),
            _ => false,
        }
    }

    /// Deletes the rows of a closed queue, which frees its name for the declare. Returns `None` if
    /// they are already deleted.
    pub(super) fn free_name(&mut self, queue: QueueId) -> Option<Stage> {
        let topology = self.context.topology;
        let queue = topology.queue(queue)?;
        let mut removal = Removal::new(topology);
        removal.queue(queue);
        removal.submit(Some((queue.store, self.token)), self.work);
        Some(Stage::FreeingName)
    }

    /// Deletes the rows of the closed queue, unless they are already deleted.
    pub(super) fn remove_queue(&mut self, queue: QueueId, messages: u64) -> Next {
        let answer = Answer::QueueDeleted { messages };
        let topology = self.context.topology;
        let Some(queue) = topology.queue(queue) else {
            return self.found_missing(RowStore::Replicated, answer);
        };
        let mut removal = Removal::new(topology);
        removal.queue(queue);
        removal.submit(Some((queue.store, self.token)), self.work);
        Next::Wait(Stage::Removing(answer))
    }

    /// Sends a purge, a listing, a discard or a stream request to the queue's leader.
    pub(super) fn request_from_queue(
        &mut self,
        name: &[u8],
        operation: &Operation,
    ) -> Result<Next, Exception> {
        let name = strip_line_breaks(name);
        self.require(Access::Read, Resource::Queue(&name))?;
        let queue = self.vhost()?.require_queue(&name)?.clone();
        self.check_owner(&queue)?;
        if self.actor.user.is_some() {
            access::check_not_own(&queue)?;
        }
        mqtt::check_removal(&queue, operation)?;
        if let Some(request) = streams::request(&queue, operation)? {
            return Ok(self.request_from_stream(&queue, request));
        }
        let (requester, token) = (self.requester(), self.token);
        let shard = queue.row.shard;
        let queue = queue.id();
        let input = match operation {
            Operation::ListMessages {
                from,
                limit,
                body_bytes,
                ..
            } => Input::List {
                queue,
                from: *from,
                limit: *limit,
                body_bytes: *body_bytes,
                requester,
                token,
            },
            Operation::DiscardMessages {
                messages,
                were_moved,
                ..
            } => Input::Discard {
                queue,
                messages: messages.clone(),
                were_moved: *were_moved,
                requester,
                token,
            },

            _ => Input::Purge {
                queue,
                requester,
                token,
            },
        };
        self.work.request(shard, input);
        Ok(Next::Wait(Stage::AwaitingLeader))
    }

    pub(super) fn answered(
        &mut self,
        operation: &Operation,
        reply: Reply,
    ) -> Result<Next, Exception> {
        match (reply, operation) {
            (Reply::Purged { messages }, _) => Ok(Next::Done(Answer::QueuePurged { messages })),
            (Reply::Messages(page), _) => Ok(Next::Done(Answer::Messages(page))),
            (Reply::Stream(reply), _) if reply.answer != StreamAnswer::Gone => {
                Ok(Next::Done(streams::answer(operation, reply.answer)))
            }
            (
                _,
                Operation::PurgeQueue { name }
                | Operation::ListMessages { name, .. }
                | Operation::StreamRequest { name, .. }
                | Operation::DiscardMessages { name, .. },
            ) => Err(Exception::no_such("queue", name, &self.actor.vhost)),
            _ => Ok(Next::Done(Answer::QueuePurged { messages: 0 })),
        }
    }

    /// Refuses access to another connection's exclusive queue.
    pub(super) fn check_owner(&self, queue: &Queue) -> Result<(), Exception> {
        let Actor { vhost, session, .. } = self.actor;
        equivalence::check_exclusive(vhost, &queue.name, &queue.row, *session)
    }
}
