//! Checks the permissions of an operation's actor.
//!
//! If a backend has to be asked, the step fails before it has any effect. The operation then waits
//! for the decision and starts again.

use core::cell::OnceCell;
use std::sync::Arc;

use super::{Control, Next, OperationContext, Progress, Stage, Step};
use crate::auth::access::{Access, Resource};
use crate::auth::external::{self, Decision, Inquiry, Question};
use crate::auth::need::{Need, OwnedNeed};
use crate::dispatch::work::{Item, Work};
use crate::exception::Exception;

/// The decisions that a remote backend has made for one operation.
pub(super) type Decided = Vec<(Option<OwnedNeed>, bool)>;

/// The first question of a step that has no decision yet.
pub(super) type Undecided = OnceCell<Box<Inquiry>>;

impl Step<'_, '_> {
    /// Checks one permission of the actor.
    pub(super) fn require(&self, access: Access, resource: Resource<'_>) -> Result<(), Exception> {
        self.require_need(Need::Resource(access, resource))
    }

    /// Checks that the actor has any permission for the resource. A refusal names `configure`.
    pub(super) fn require_any(&self, resource: Resource<'_>) -> Result<(), Exception> {
        self.require(Access::Configure, resource)
            .or_else(|refusal| {
                let other = self.require(Access::Write, resource);
                other
                    .or_else(|_| self.require(Access::Read, resource))
                    .map_err(|_| refusal)
            })
    }

    pub(super) fn require_need(&self, need: Need<'_>) -> Result<(), Exception> {
        let (Some(user), vhost) = (&self.actor.user, &self.actor.vhost) else {
            return Ok(());
        };
        let is_allowed = user
            .allows(self.context.topology, vhost, need)
            .or_else(|authorizer| {
                let question = Question::new(vhost, Some(need.into()));
                let known = self
                    .decided
                    .iter()
                    .find(|it| it.0 == question.need)
                    .map(|it| it.1);
                let known = known.or_else(|| Some(authorizer.cached(&question)?.is_allowed));
                known.ok_or_else(|| {
                    let (authorizer, token) = (Arc::clone(authorizer), self.token);
                    self.undecided.get_or_init(|| {
                        Box::new(Inquiry {
                            authorizer,
                            question,
                            token,
                            is_review: false,
                        })
                    });
                    external::unavailable()
                })
            })?;
        is_allowed
            .then_some(())
            .ok_or_else(|| need.refusal(user.name(), vhost))
    }
}

impl Control {
    /// Waits for a decision. The failed step does not count as a conflict.
    pub(super) fn ask(mut self, inquiry: Box<Inquiry>, random: u64, work: &mut Work) -> Progress {
        self.tries -= 1;
        self.decided.push((inquiry.question.need.clone(), false));
        work.items.push(Item::Authorize(inquiry));
        self.settle(Ok(Next::Wait(Stage::Authorizing { random })))
    }

    pub(super) fn authorized(
        mut self,
        decision: Option<Decision>,
        context: &OperationContext<'_>,
        work: &mut Work,
    ) -> Progress {
        let (Some(decision), Some(asked)) = (decision, self.decided.last_mut()) else {
            return Progress::Done(Err(external::unavailable()));
        };
        asked.1 = decision.is_allowed;
        self.begin(context, work)
    }
}
