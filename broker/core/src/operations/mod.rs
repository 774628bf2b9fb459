//! Runs operations such as declare, bind and delete in steps: check access, validate, commit rows,
//! notify the shard, respond.
//!
//! Sessions and the node's APIs both use this module. A step reads a topology and produces work
//! without blocking. Each transaction has the state that its step saw as its precondition. A lost
//! race is therefore a conflict, and the operation is retried on the newer topology.
//!
//! An operation that finds its work already done still waits until all nodes have that work
//! (`propagation.rs`).
//!
//! [`crate::dispatch::reconcile`] creates and drops queues in their shards, based on the rows.

mod bindings;
pub mod cleanups;
pub mod client_rules;
mod exchanges;
pub mod incarnations;
pub mod limits;
pub mod links;
mod mqtt;
pub mod mqtt_leftovers;
pub mod mutes;
pub mod orphans;
pub mod parameters;
pub mod pauses;
mod permissions;
pub mod policies;
mod propagation;
mod queues;
mod removal;
mod request;
mod streams;
pub mod super_streams;
pub mod users;
pub mod vhosts;

#[cfg(test)]
mod tests;

use warren_cluster_core::rows::{Committed, Precondition, Propagated};
use warren_protocol::ReplyCode;

use self::permissions::{Decided, Undecided};
pub use crate::definitions::NodeIncarnation;
use crate::definitions::shard_choice::QueueShards;
use crate::definitions::{IncarnationRow, RowStore, decode_check};
use crate::dispatch::work::{Item, Work};
use crate::exception::Exception;
use crate::ids::{QueueId, SessionId, Token};
use crate::names::Name;
use crate::shard::effect::Reply;
use crate::topology::{Topology, Vhost};
pub use request::{Actor, Answer, Operation, Response};

/// An operation fails after this many conflicts.
const TRIES_MAX: u32 = 16;

/// The node's state that a step of an operation reads.
#[derive(Clone, Copy)]
pub struct OperationContext<'a> {
    pub topology: &'a Topology,
    /// A new random number for each step.
    pub random: u64,
    /// The queue shards of the cluster.
    pub shards: &'a dyn QueueShards,
    pub home: NodeIncarnation,
    pub propagated: Propagated,
}

/// The result of one step of an operation.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "it is returned, and never stored"
)]
pub enum Progress {
    /// The operation waits for a response with its token.
    Waiting(Control),
    Done(Result<Answer, Exception>),
}

/// An operation in progress.
#[derive(Debug)]
pub struct Control {
    operation: Operation,
    actor: Actor,
    token: Token,
    tries: u32,
    /// The queue that this delete has closed.
    closed: Option<QueueId>,
    /// A further precondition for the replicated rows that each try writes first.
    guard: Option<Precondition>,
    decided: Decided,
    stage: Stage,
}

/// The response that an operation is waiting for.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    /// A backend's decision. The next step reuses `random`, so that it generates the same name.
    Authorizing { random: u64 },
    /// The commit of a new object's rows. After a conflict, the operation restarts.
    Writing(Answer),
    /// The other nodes, which may lack an earlier change that the result relies on.
    Propagating(Result<Answer, Exception>),
    /// The commit of a binding to an auto-delete exchange.
    Binding,
    /// The commit that rewrites the auto-delete exchange's row. A conflicting rewrite has the same
    /// effect.
    Keeping,
    /// The queue's counts for `declare-ok`.
    Counting { queue: QueueId, name: Name },
    /// The leader's decision whether the queue may be deleted.
    Closing { queue: QueueId },
    /// The deletion of rows. A conflict means that they have changed or are already deleted.
    Removing(Answer),
    /// The deletion of a closed queue's rows. The declare of its name then restarts, even if
    /// passive.
    FreeingName,
    /// A reply of the queue's leader, which becomes the operation's result.
    AwaitingLeader,
    /// The replay of a recent-history exchange to the new binding.
    Recalling(Option<bindings::Marker>),
}

/// The successful result of a step.
enum Next {
    Wait(Stage),
    Done(Answer),
}

/// The arguments that the steps of all operations share.
struct Step<'a, 's> {
    context: &'a OperationContext<'s>,
    actor: &'a Actor,
    decided: &'a Decided,
    undecided: Undecided,
    token: Token,
    work: &'a mut Work,
}

impl Control {
    /// Begins an operation. Its responses carry `token`.
    #[must_use]
    pub fn start(
        operation: Operation,
        actor: &Actor,
        context: &OperationContext<'_>,
        token: Token,
        work: &mut Work,
    ) -> Progress {
        Self::start_guarded((operation, None), actor, context, token, work)
    }

    /// Begins an operation that fails without an effect if its guard no longer holds.
    #[must_use]
    pub fn start_guarded(
        (operation, guard): (Operation, Option<Precondition>),
        actor: &Actor,
        context: &OperationContext<'_>,
        token: Token,
        work: &mut Work,
    ) -> Progress {
        let control = Self {
            operation,
            guard,
            actor: actor.clone(),
            token,
            tries: 0,
            closed: None,
            decided: Decided::new(),
            stage: Stage::AwaitingLeader,
        };
        control.begin(context, work)
    }

    /// Continues the operation with a response.
    #[must_use]
    pub fn resume(
        self,
        response: Response,
        context: &OperationContext<'_>,
        work: &mut Work,
    ) -> Progress {
        match (&self.stage, response) {
            (_, Response::NotCommitted) => Progress::Done(Err(unavailable())),
            (Stage::Writing(Answer::Done), Response::Committed(Committed::Yes { .. })) => {
                self.written(context, work)
            }
            (
                Stage::Writing(answer) | Stage::Removing(answer),
                Response::Committed(Committed::Yes { .. }),
            ) => Progress::Done(Ok(answer.clone())),
            (Stage::Propagating(result), Response::Committed(_)) => Progress::Done(result.clone()),
            (Stage::Binding, Response::Committed(Committed::Yes { .. })) => {
                self.keep_source(context, work)
            }
            (
                Stage::Keeping,
                Response::Committed(
                    Committed::Yes { .. } | Committed::Conflict { found: Some(_), .. },
                ),
            ) => self.written(context, work),
            (
                Stage::Writing(_) | Stage::Binding | Stage::Keeping,
                Response::Committed(Committed::Conflict { .. }),
            )
            | (Stage::FreeingName, Response::Committed(_)) => self.begin(context, work),
            (Stage::Removing(_), Response::Committed(Committed::Conflict { .. })) => {
                self.retry_removal(context, work)
            }
            (
                Stage::Counting { .. }
                | Stage::Closing { .. }
                | Stage::AwaitingLeader
                | Stage::Recalling(_),
                Response::Reply(reply),
            ) => self.replied(reply, context, work),
            (&Stage::Authorizing { random }, Response::Authorized(decision)) => {
                self.authorized(decision, &OperationContext { random, ..*context }, work)
            }
            // The response belongs to another request.
            (_, Response::Committed(_) | Response::Reply(_) | Response::Authorized(_)) => {
                Progress::Waiting(self)
            }
        }
    }

    fn step<'a, 's>(
        &'a self,
        context: &'a OperationContext<'s>,
        work: &'a mut Work,
    ) -> Step<'a, 's> {
        Step {
            context,
            actor: &self.actor,
            decided: &self.decided,
            undecided: Undecided::new(),
            token: self.token,
            work,
        }
    }

    fn begin(mut self, context: &OperationContext<'_>, work: &mut Work) -> Progress {
        self.tries += 1;
        if self.tries > TRIES_MAX {
            return Progress::Done(Err(unavailable()));
        }
        let earlier = work.items.len();
        let mut step = self.step(context, work);
        let next = match &self.operation {
            Operation::DeclareQueue(declare) => step.declare_queue(declare),
            Operation::DeleteQueue {
                name,
                if_unused,
                if_empty,
            } => step.delete_queue(name, *if_unused, *if_empty),
            Operation::PurgeQueue { name }
            | Operation::ListMessages { name, .. }
            | Operation::StreamRequest { name, .. }
            | Operation::DiscardMessages { name, .. } => {
                step.request_from_queue(name, &self.operation)
            }
            Operation::DeclareExchange(declare) => step.declare_exchange(declare),
            Operation::DeleteExchange { name, if_unused } => step.delete_exchange(name, *if_unused),
            Operation::Bind(bind) => step.bind(bind),
            Operation::Unbind(bind) => step.unbind(bind),
            Operation::CreateSuperStream(wanted) => step.create_super_stream(wanted),
            Operation::DeclareMqttStores => step.declare_mqtt_stores(),
            Operation::FenceQueue(id) => Ok(step.fence_queue(*id)),
            Operation::AwaitRows(version) => Ok(step.found(*version, Answer::Done)),
        };
        if let Some(inquiry) = step.undecided.take().filter(|_| next.is_err()) {
            work.items.truncate(earlier);
            return self.ask(inquiry, context.random, work);
        }
        for item in &mut work.items[earlier..] {
            if let Item::Transact {
                shard, transaction, ..
            } = item
                && *shard == RowStore::Replicated.shard()
                && !transaction.writes.is_empty()
            {
                transaction.preconditions.extend(self.guard.clone());
            }
        }
        let next = withdraw_unreadable(work, earlier).and(next);
        self.report_to_audit_log(&next, work);
        self.settle(next)
    }

    /// Rewrites the row of a new binding's auto-delete source. If the source was deleted meanwhile,
    /// the bind restarts and fails as if it had come later.
    fn keep_source(self, context: &OperationContext<'_>, work: &mut Work) -> Progress {
        let mut step = self.step(context, work);
        let stage = match &self.operation {
            Operation::Bind(bind) => step.keep_source(bind),
            _ => None,
        };
        match stage {
            Some(stage) => self.settle(Ok(Next::Wait(stage))),
            None => self.begin(context, work),
        }
    }

    /// Completes a change that all nodes have. A new binding to a recent-history exchange first
    /// gets the stored messages.
    fn written(self, context: &OperationContext<'_>, work: &mut Work) -> Progress {
        let mut step = self.step(context, work);
        let stage = match &self.operation {
            Operation::Bind(bind) => step.recall(bind),
            _ => None,
        };
        let next = stage.map_or(Next::Done(Answer::Done), Next::Wait);
        self.settle(Ok(next))
    }

    /// Retries a deletion after a conflict, for the rows that remain.
    fn retry_removal(mut self, context: &OperationContext<'_>, work: &mut Work) -> Progress {
        let (Stage::Removing(Answer::QueueDeleted { messages }), Some(queue)) =
            (&self.stage, self.closed)
        else {
            return self.begin(context, work);
        };
        let messages = *messages;
        self.tries += 1;
        if self.tries > TRIES_MAX {
            return Progress::Done(Err(unavailable()));
        }
        let mut step = self.step(context, work);
        let next = step.remove_queue(queue, messages);
        self.settle(Ok(next))
    }

    fn replied(
        mut self,
        reply: Reply,
        context: &OperationContext<'_>,
        work: &mut Work,
    ) -> Progress {
        if let Stage::Closing { queue } = self.stage {
            self.closed = Some(queue);
        }
        let mut step = self.step(context, work);
        let next = match &self.stage {
            // The queue was being closed, but the close had no effect, so the request is repeated.
            Stage::Counting { .. } if reply == Reply::NotEmpty => return self.begin(context, work),
            // A passive declare deletes the rows too, so that a queue reported as missing gets no
            // messages.
            Stage::Counting { queue, .. } if step.is_closed_or_dropped(*queue, &reply) => {
                let Some(stage) = step.free_name(*queue) else {
                    return self.begin(context, work);
                };
                Ok(Next::Wait(stage))
            }
            Stage::Counting { queue, name } => step.counted(*queue, name, &reply),
            Stage::Closing { queue } => step.closed(*queue, &self.operation, &reply),
            Stage::AwaitingLeader => step.answered(&self.operation, reply),
            Stage::Recalling(marker) => Ok(step.recalled(marker.clone())),
            Stage::Authorizing { .. }
            | Stage::Writing(_)
            | Stage::Propagating(_)
            | Stage::Binding
            | Stage::Keeping
            | Stage::Removing(_)
            | Stage::FreeingName => {
                return Progress::Waiting(self);
            }
        };
        self.report_to_audit_log(&next, work);
        self.settle(next)
    }

    /// Reports purges and refusals to the audit log, which sees changed rows without help.
    fn report_to_audit_log(&self, next: &Result<Next, Exception>, work: &mut Work) {
        let result = match next {
            Ok(Next::Done(Answer::QueuePurged { messages })) => Ok(*messages),
            Err(refusal) if refusal.code == ReplyCode::AccessRefused => Err(refusal.clone()),
            Ok(_) | Err(_) => return,
        };
        let ended = self.operation.ended(&self.actor.vhost, result);
        work.items.extend(ended.map(Box::new).map(Item::Ended));
    }

    fn settle(mut self, next: Result<Next, Exception>) -> Progress {
        match next {
            Ok(Next::Wait(stage)) => {
                self.stage = stage;
                Progress::Waiting(self)
            }
            Ok(Next::Done(answer)) => Progress::Done(Ok(answer)),
            Err(exception) => Progress::Done(Err(exception)),
        }
    }
}

impl Step<'_, '_> {
    /// The actor's vhost. It can be deleted while a connection to it is open.
    fn vhost(&self) -> Result<&Vhost, Exception> {
        self.context
            .topology
            .vhost(&self.actor.vhost)
            .map(AsRef::as_ref)
            .ok_or_else(|| {
                Exception::new(
                    ReplyCode::NotAllowed,
                    format!("vhost {} not found", self.actor.vhost),
                )
            })
    }

    /// Rewrites an exchange's row, so that an auto-delete based on the old row fails. Returns false
    /// if the exchange does not exist.
    fn keep_exchange(&mut self, name: &[u8]) -> bool {
        let vhost = self.vhost().ok();
        let kept = vhost.and_then(|vhost| {
            let exchange = vhost.exchange(name)?;
            Some((exchange.store.shard(), exchange.kept(vhost)))
        });
        let Some((shard, transaction)) = kept else {
            return false;
        };
        self.work.transact(shard, transaction, Some(self.token));
        true
    }

    /// The precondition that this node's incarnation has not ended, for an object that ends with
    /// it. `None` if the node has never started an incarnation.
    fn alive(&self) -> Result<Option<Precondition>, Exception> {
        let NodeIncarnation { node, .. } = self.context.home;
        if self.context.topology.is_over(self.context.home) {
            return Err(unavailable());
        }
        let incarnation = self.context.topology.incarnation(node);
        Ok(incarnation
            .map(|(version, _)| Precondition::Unchanged(IncarnationRow::key(node), version)))
    }

    fn requester(&self) -> SessionId {
        // The shard's leader may be on another node, so the id must identify this node.
        let home = SessionId::of_node(self.context.home.node);
        self.actor.session.unwrap_or(home)
    }
}

/// Withdraws the items from index `first` on if one of them would write an unreadable row.
fn withdraw_unreadable(work: &mut Work, first: usize) -> Result<(), Exception> {
    let checked = work.items[first..].iter().try_for_each(|item| match item {
        Item::Transact { transaction, .. } => decode_check::check(transaction),
        _ => Ok(()),
    });
    checked.map_err(|error| {
        work.items.truncate(first);
        Exception::precondition(error.to_string())
    })
}

/// Deletes the exclusive queues of a session that ends. Returns the number of responses that
/// `token` will get, which is one per transaction on replicated rows.
///
/// Each queue has its own transaction, so that a conflict on one does not keep the others.
pub fn end_session(
    topology: &Topology,
    session: SessionId,
    token: Token,
    work: &mut Work,
) -> usize {
    let mut answers = 0;
    let mut removal = removal::Removal::new(topology);
    for queue in topology.queues_owned_by(session) {
        removal.queue(queue);
        let shared = queue.store == RowStore::Replicated || removal.takes_exchanges();
        answers += usize::from(shared);
        removal.submit(shared.then_some((RowStore::Replicated, token)), work);
    }
    answers
}

/// Deletes the rows of a queue that its leader has closed as unused, or whose connection has ended.
pub fn remove(topology: &Topology, queue: QueueId, work: &mut Work) {
    if let Some(queue) = topology.queue(queue) {
        let mut removal = removal::Removal::new(topology);
        removal.queue(queue);
        removal.submit(None, work);
    }
}

/// Why a change of users, permissions or vhosts is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Exists(String),
}

/// The error of an operation whose transaction cannot be committed now.
#[must_use]
pub fn unavailable() -> Exception {
    Exception::new(
        ReplyCode::InternalError,
        "the definitions cannot be changed at the moment",
    )
}
