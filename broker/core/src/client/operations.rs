//! Runs declares, binds, deletes and purges for a client.
//!
//! Invariant: an operation that has started runs to completion, even if its connection closes.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster_core::ids::Instant;
use warren_cluster_core::rows::Precondition;
use warren_protocol::ReplyCode;

use super::{Client, Handler};
use crate::auth::subject::Subject;
use crate::definitions::Quota;
use crate::dispatch::work::Item;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::DelayedOperation;
use crate::exception::Exception;
use crate::ids::Token;
use crate::operations::{Actor, Answer, Control, Operation, OperationContext, Progress, Response};

/// The state of an operation after its first step.
#[must_use]
pub(crate) enum Started {
    Done(Result<Answer, Exception>),
    /// `Handler::operation_done` gets the result, with this token.
    Waiting(Token),
}

impl<P> Client<P> {
    /// Starts an operation with the permissions of the client's user.
    pub(crate) fn start(
        &mut self,
        operation: Operation,
        channel: u16,
        cx: &mut StepContext<'_, '_>,
    ) -> Started {
        let user = self.endpoint.principal.subject();
        self.start_as(user, (operation, None), channel, cx)
    }

    /// Starts an operation whose permissions the caller has checked with [`Client::check`].
    pub(crate) fn start_unchecked(
        &mut self,
        operation: Operation,
        channel: u16,
        cx: &mut StepContext<'_, '_>,
    ) -> Started {
        self.start_guarded(operation, None, channel, cx)
    }

    /// Like [`Self::start_unchecked`], but the operation fails if `guard` no longer holds.
    pub(crate) fn start_guarded(
        &mut self,
        operation: Operation,
        guard: Option<Precondition>,
        channel: u16,
        cx: &mut StepContext<'_, '_>,
    ) -> Started {
        self.start_as(None, (operation, guard), channel, cx)
    }

    /// Records in the audit log that [`Client::check`] has denied an operation.
    pub(crate) fn audit_denial(
        &self,
        operation: &Operation,
        error: Exception,
        cx: &mut StepContext<'_, '_>,
    ) {
        let ended = operation.ended(&self.endpoint.principal.vhost, Err(error));
        cx.work.items.extend(ended.map(Box::new).map(Item::Ended));
    }

    /// Whether an operation has started and not ended.
    pub(crate) fn has_operations(&self) -> bool {
        !self.operations.is_empty() || self.delayed_until().is_some()
    }

    /// The time at which the first declaration that waits for its rate may start.
    #[inline]
    pub(super) fn delayed_until(&self) -> Option<Instant> {
        let quotas = self.endpoint.quotas.as_ref()?;
        // A change of the quota cancels the debt.
        Some(
            quotas
                .delayed
                .front()?
                .at
                .min(quotas.applied.ready_at(Quota::Declarations)),
        )
    }

    fn start_as(
        &mut self,
        user: Option<Subject>,
        (operation, guard): (Operation, Option<Precondition>),
        channel: u16,
        cx: &mut StepContext<'_, '_>,
    ) -> Started {
        if matches!(&operation, Operation::DeclareQueue(declare) if !declare.passive) {
            self.endpoint.counters().queues_declared += 1;
        }
        let token = self.endpoint.token(channel);
        if let Some(quotas) = &mut self.endpoint.quotas
            && let count @ 1.. = operation.declarations()
        {
            let at = quotas.applied.ready_at(Quota::Declarations);
            quotas.applied.charge(Quota::Declarations, count, cx.now);
            if at > cx.now || !quotas.delayed.is_empty() {
                quotas.delayed.push_back(DelayedOperation {
                    at,
                    token,
                    user,
                    operation: (operation, guard),
                });
                return Started::Waiting(token);
            }
        }
        let result = self.run_operation(user, (operation, guard), token, cx);
        result.map_or(Started::Waiting(token), Started::Done)
    }

    fn run_operation(
        &mut self,
        user: Option<Subject>,
        (operation, guard): (Operation, Option<Precondition>),
        token: Token,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<Result<Answer, Exception>> {
        let actor = Actor {
            user,
            vhost: Arc::clone(&self.endpoint.principal.vhost),
            session: Some(self.endpoint.id),
        };
        self.endpoint.settles.flush(cx.work);
        let context = self.operation_context(cx);
        let progress = Control::start_guarded((operation, guard), &actor, &context, token, cx.work);
        self.keep_if_waiting(token, progress)
    }

    /// Continues an operation with a response. Returns its result if it has ended.
    pub(super) fn resume_operation(
        &mut self,
        token: Token,
        response: Response,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<Result<Answer, Exception>> {
        let control = self.operations.remove(&token)?;
        let context = self.operation_context(cx);
        let result = self.keep_if_waiting(token, control.resume(response, &context, cx.work));
        if self.operations.is_empty() {
            // An emptied map keeps one node, and most connections declare only at their start.
            self.operations = BTreeMap::new();
        }
        if self.is_released {
            // The operation may have created an exclusive queue after its connection ended.
            self.delete_exclusive_queues(cx);
        }
        result
    }

    fn keep_if_waiting(
        &mut self,
        token: Token,
        progress: Progress,
    ) -> Option<Result<Answer, Exception>> {
        match progress {
            Progress::Done(result) => Some(result),
            Progress::Waiting(control) => {
                self.operations.insert(token, Box::new(control));
                None
            }
        }
    }

    fn operation_context<'a>(&mut self, cx: &StepContext<'a, '_>) -> OperationContext<'a> {
        OperationContext {
            topology: cx.env.topology,
            random: self.endpoint.random.next_u64(),
            shards: cx.env.shards,
            home: cx.env.home,
            propagated: cx.env.propagated,
        }
    }
}

/// Starts the delayed declarations that are due, or all of them if the client is closing in
/// order. Those of a lost connection are cancelled, because clients that time out and reconnect
/// would otherwise exceed the rate, and increase its debt without a limit.
#[cold]
pub(super) fn start_delayed(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    loop {
        let client = session.client_mut();
        let is_due = !client.is_open() || client.delayed_until().is_some_and(|at| at <= cx.now);
        let quotas = client.endpoint.quotas.as_mut().filter(|_| is_due);
        let Some(next) = quotas.and_then(|it| it.delayed.pop_front()) else {
            return;
        };
        let result = match &client.endpoint.quotas {
            Some(quotas) if client.is_released => {
                let count = next.operation.0.declarations();
                quotas.applied.refund(Quota::Declarations, count);
                let text = "the connection ended while it waited for max-declaration-rate";
                Some(Err(Exception::new(ReplyCode::PreconditionFailed, text)))
            }
            _ => client.run_operation(next.user, next.operation, next.token, cx),
        };
        if let Some(result) = result {
            session.operation_done(next.token, result, cx);
        }
    }
}
