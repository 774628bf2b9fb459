//! Runs declares, binds, deletes and purges for a client.
//!
//! Invariant: an operation that has started runs to completion, even if its connection closes.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_cluster_core::rows::Precondition;

use super::Client;
use crate::auth::subject::Subject;
use crate::dispatch::work::Item;
use crate::endpoint::context::StepContext;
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
        !self.operations.is_empty()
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
        let actor = Actor {
            user,
            vhost: Arc::clone(&self.endpoint.principal.vhost),
            session: Some(self.endpoint.id),
        };
        let token = self.endpoint.token(channel);
        self.endpoint.settles.flush(cx.work);
        let context = self.operation_context(cx);
        let progress = Control::start_guarded((operation, guard), &actor, &context, token, cx.work);
        let result = self.keep_if_waiting(token, progress);
        result.map_or(Started::Waiting(token), Started::Done)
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
        }
    }
}
