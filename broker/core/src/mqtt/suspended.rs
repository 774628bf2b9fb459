//! Keeps the subscriptions of a resumed session that its user may not read (decision 0160).
//!
//! Invariants:
//! - a permission never removes a subscription, and its messages are never sent without one;
//! - the queue sets those messages aside, and delivers the later ones;
//! - they are sent in order once the permission returns, if necessary by a new connection.

use warren_cluster_core::ids::Instant;

use super::MqttSession;
use super::failure::Failure;
use super::subscribe::TO_RECEIVE;
use super::subscriptions::{Subscription, SubscriptionTable, is_shared};
use crate::client::Suspension;
use crate::endpoint::context::StepContext;

/// Before cluster version 6, withheld messages stay unacknowledged. A connection pauses at this
/// number of them, so that the queue's length limit applies.
pub(super) const WITHHELD_MAX: u32 = 4096;
/// A remote backend cannot announce a new permission, so it is asked again after this time.
const RECHECK_MILLIS: u64 = 30_000;

#[derive(Default)]
pub(super) struct Suspended {
    pub(super) subscriptions: SubscriptionTable,
    /// This connection has passed over a message.
    pub(super) has_withheld: bool,
    /// The number of withheld messages that are unacknowledged.
    pub(super) unsettled: u32,
    /// The hashes of the filters whose retained messages are unsent.
    pub(super) unsent: Vec<u32>,
    pub(super) recheck_at: Option<Instant>,
}

impl MqttSession {
    pub(super) fn suspend(&mut self, subscription: Subscription, now: Instant) {
        let suspended = self.suspended.get_or_insert_default();
        suspended.subscriptions.insert(subscription, &self.options);
        let asks_backend = self.client.endpoint.asks_backend();
        suspended.recheck_at = asks_backend.then(|| now.plus_millis(RECHECK_MILLIS));
    }

    pub(super) fn suspended_subscriptions(&self) -> &[Subscription] {
        self.suspended
            .as_ref()
            .map_or(&[], |it| it.subscriptions.all())
    }

    pub(super) fn describe_suspension(&self) -> Option<Box<Suspension>> {
        let suspended = self.suspended.as_ref()?;
        Some(Box::new(Suspension {
            filter: suspended.subscriptions.all().first()?.filter.clone(),
            stops_all: suspended.unsettled >= WITHHELD_MAX || self.subscriptions.all().is_empty(),
        }))
    }

    /// The subscription with this filter, whether or not it is suspended.
    pub(super) fn any_subscription(&self, filter: &str) -> Option<&Subscription> {
        let suspended = || self.suspended.as_ref()?.subscriptions.get(filter);
        self.subscriptions.get(filter).or_else(suspended)
    }

    /// Ends the suspension of a filter that the client has subscribed to again or has removed.
    pub(super) fn end_suspension(&mut self, filter: &str, is_kept: bool) -> Result<(), Failure> {
        let Some(suspended) = &mut self.suspended else {
            return Ok(());
        };
        if is_kept && suspended.has_withheld && suspended.subscriptions.get(filter).is_some() {
            return Err(permitted_again(filter));
        }
        suspended.subscriptions.remove(filter);
        self.suspended
            .take_if(|it| it.subscriptions.all().is_empty());
        Ok(())
    }

    /// Continues the subscriptions whose permission has returned. Returns false if a check has to
    /// wait.
    pub(super) fn recheck_suspended(
        &mut self,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<bool, Failure> {
        let has_unsent = self
            .suspended
            .as_ref()
            .is_some_and(|it| !it.unsent.is_empty());
        for subscription in self.suspended_subscriptions().to_vec() {
            let filter = &subscription.filter;
            match self.authorize(&subscription, TO_RECEIVE, cx) {
                None => return Ok(false),
                Some(Err(_)) => {}
                // Resuming a session joins its groups and continues its retained messages.
                Some(Ok(())) if has_unsent || is_shared(filter) => {
                    return Err(permitted_again(filter));
                }
                Some(Ok(())) => {
                    self.end_suspension(filter, true)?;
                    self.subscriptions.insert(subscription, &self.options);
                }
            }
        }
        Ok(true)
    }

    /// Checks all permissions again if the backend is due to be asked.
    pub(super) fn poll_suspended(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Failure> {
        let timer = self
            .suspended
            .as_mut()
            .and_then(|it| it.recheck_at.as_mut());
        let Some(at) = timer.filter(|at| **at <= cx.now) else {
            return Ok(());
        };
        *at = cx.now.plus_millis(RECHECK_MILLIS);
        self.must_recheck = true;
        self.recheck_subscriptions(cx)
    }
}

fn permitted_again(filter: &str) -> Failure {
    Failure::unavailable(format!(
        "the subscription to '{filter}' is permitted again; reconnect to receive its messages"
    ))
}
