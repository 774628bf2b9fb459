//! Decides which subscriptions a session has: at SUBSCRIBE, at UNSUBSCRIBE, and when it is resumed.
//!
//! Invariant: the connection's user may read every subscription in the session's table. The others
//! are in `suspended.rs`.

use std::collections::{BTreeMap, BTreeSet};

use warren_protocol::mqtt::{
    Ack, Packet, Properties, Property, QoS, Reason, Results, RetainHandling, Subscribe,
    SubscriptionOptions, Unsubscribe, topic,
};

use super::failure::Failure;
use super::input::Handled;
use super::reconcile::{Changes, Reconciliation};
use super::subscriptions::{Subscription, SubscriptionTable, is_shared, is_valid_filter, shared};
use super::{MqttSession, keys};
use crate::auth::access::{Access, Resource};
use crate::client::{Need, OwnedNeed};
use crate::definitions::{DestinationKind, OptionalCheck};
use crate::endpoint::context::StepContext;
use crate::exception::Exception;
use crate::operations::Operation;
use crate::shard::mqtt::{Connected, PacketStep};
use crate::topology::Topology;

const TO_SUBSCRIBE: &[Access] = &[Access::Configure, Access::Write, Access::Read];
pub(super) const TO_RECEIVE: &[Access] = &[Access::Read];

/// The packets that the client gets once its subscriptions have changed.
#[expect(clippy::enum_variant_names, reason = "these are the packets' names")]
pub(super) enum Response {
    ConnAck {
        session_present: bool,
        /// The packet identifiers whose PUBREL is sent again.
        releases: Vec<u16>,
    },
    SubAck {
        id: u16,
        codes: Vec<u8>,
        /// The error with which the connection closes after SUBACK.
        denial: Option<Exception>,
    },
    UnsubAck {
        id: u16,
        codes: Vec<u8>,
        /// See [`MqttSession::must_fence_import`].
        fences_import: bool,
    },
}

/// The name of RabbitMQ's queue for this client and QoS, which existing permissions refer to.
pub(super) fn permission_name(client_id: &str, qos: QoS) -> Vec<u8> {
    format!("mqtt-subscription-{client_id}qos{}", (qos as u8).min(1)).into_bytes()
}

impl MqttSession {
    pub(super) fn subscription_needs(
        &self,
        subscription: &Subscription,
        on_queue: &[Access],
        topology: &Topology,
    ) -> Vec<OwnedNeed> {
        let queue = permission_name(&self.terms.client_id, subscription.options.qos);
        let (filter, mut key) = (topic::split_shared(&subscription.filter).1, Vec::new());
        keys::push_routing_key(filter, self.options.sparkplug, &mut key);
        let (access, exchange) = (Access::Read, self.options.exchange.as_bytes());
        let group = subscription.group_name();
        let needs = on_queue
            .iter()
            .map(|it| Need::Resource(*it, Resource::Queue(&queue)));
        let mut needs = Vec::from_iter(needs);
        needs.push(Need::Resource(access, Resource::Exchange(exchange)));
        needs.push(Need::Topic {
            access,
            exchange,
            key: &key,
        });
        if let Some(group) = &group
            && topology.enforces(OptionalCheck::SharedGroups)
        {
            let on_group = on_queue.iter().filter(|it| **it != Access::Write);
            needs.extend(on_group.map(|it| Need::Resource(*it, Resource::Queue(group))));
        }
        needs.into_iter().map(OwnedNeed::from).collect()
    }

    /// Checks the permissions for a subscription. Returns `None` if the check has to wait.
    pub(super) fn authorize(
        &mut self,
        subscription: &Subscription,
        on_queue: &[Access],
        cx: &mut StepContext<'_, '_>,
    ) -> Option<Result<(), Exception>> {
        let owned = self.subscription_needs(subscription, on_queue, cx.env.topology);
        let needs = Vec::from_iter(owned.iter().map(OwnedNeed::get));
        let may_start = self.client.may_start_request(&needs, cx);
        may_start.then(|| {
            needs
                .iter()
                .try_for_each(|need| self.client.check(*need, cx))
        })
    }

    /// Fails if the user has lost the permission for a subscription. The next connection of the
    /// session then suspends that subscription.
    pub(super) fn recheck_subscriptions(
        &mut self,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        if !self.must_recheck || self.reconciliation.is_some() {
            return Ok(());
        }
        for at in 0..self.subscriptions.all().len() {
            let subscription = self.subscriptions.all()[at].clone();
            match self.authorize(&subscription, TO_RECEIVE, cx) {
                Some(allowed) => allowed?,
                None => return Ok(()),
            }
        }
        if !self.recheck_suspended(cx)? {
            return Ok(());
        }
        self.must_recheck = false;
        self.resume_deliveries(cx);
        Ok(())
    }

    /// Whether a packet with this many filters may change the subscriptions now.
    fn may_change(
        &mut self,
        filters: usize,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<bool, Failure> {
        let max = self.options.subscriptions_max;
        if filters > max {
            let text = format!("a packet has {filters} topic filters, but the limit is {max}");
            return Err(Failure::new(Reason::QUOTA_EXCEEDED, text));
        }
        // The client's earlier publishes are routed by its earlier subscriptions.
        let is_in_turn = self.is_overtaking || !self.unconfirmed.wait_for_stores();
        Ok(is_in_turn && self.client.may_start_request(&[], cx))
    }

    /// The options that a subscription gets, and when it gets retained messages.
    fn grant(
        &self,
        filter: &str,
        mut options: SubscriptionOptions,
    ) -> Result<(SubscriptionOptions, RetainHandling), Failure> {
        let mut handling = std::mem::take(&mut options.retain_handling);
        if is_shared(filter) {
            if options.no_local {
                return Err(Failure::protocol(
                    "a shared subscription must not set No Local",
                ));
            }
            (options.qos, handling) = (options.qos.min(QoS::AtLeastOnce), RetainHandling::Never);
        } else if self.terms.is_bridge {
            (options.no_local, options.retain_as_published) = (true, true);
        }
        Ok((options, handling))
    }

    /// The numbers of subscriptions and of groups that the session may still add.
    fn remaining_quota(&self, topology: &Topology) -> (usize, usize) {
        let all = [self.subscriptions.all(), self.suspended_subscriptions()];
        let total = all.iter().map(|it| it.len()).sum();
        let groups = all.iter().map(|it| shared(it).len()).sum();
        let groups_max = match topology.enforces(OptionalCheck::SharedGroups) {
            true => self.options.groups_max,
            false => usize::MAX,
        };
        let remaining = self.options.subscriptions_max.saturating_sub(total);
        (remaining, groups_max.saturating_sub(groups))
    }

    /// The filter under which the session has this one, if that subscription comes from RabbitMQ.
    fn imported_as(&self, filter: &str) -> Option<Box<str>> {
        let mut key = Vec::new();
        keys::push_routing_key(filter, self.options.sparkplug, &mut key);
        let found = self.any_subscription(&keys::filter_of(&key)?)?;
        found.is_imported.then(|| found.filter.clone())
    }

    pub(super) fn handle_subscribe(
        &mut self,
        packet: &Subscribe<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        if !self.may_change(packet.subscriptions.iter().count(), cx)? {
            return Ok(Handled::Later);
        }
        let id = packet.properties.iter().find_map(|it| match it {
            Property::SubscriptionId(id) => Some(id),
            _ => None,
        });
        let (mut changes, mut codes, mut retained) = (Changes::new(), Vec::new(), BTreeSet::new());
        let (mut remaining, mut remaining_groups) = self.remaining_quota(cx.env.topology);
        let mut denied = Vec::new();
        for (filter, requested) in packet.subscriptions.iter() {
            let (options, handling) = self.grant(filter, requested)?;
            let is_new = self.any_subscription(filter).is_none() && !changes.contains_key(filter);
            let is_new_group = is_new && is_shared(filter);
            if !is_valid_filter(filter, &self.options) {
                codes.push(Reason::TOPIC_FILTER_INVALID.0);
                continue;
            }
            let subscription = Subscription {
                filter: filter.into(),
                options,
                id: id.unwrap_or(0),
                is_imported: false,
            };
            codes.push(match self.authorize(&subscription, TO_SUBSCRIBE, cx) {
                None => return Ok(Handled::Later),
                Some(Err(error)) => {
                    denied.push((subscription, error));
                    Reason::NOT_AUTHORIZED.0
                }
                Some(Ok(()))
                    if is_new && remaining == 0 || is_new_group && remaining_groups == 0 =>
                {
                    Reason::QUOTA_EXCEEDED.0
                }
                Some(Ok(())) => {
                    if handling == RetainHandling::Always
                        || handling == RetainHandling::IfNew && is_new
                    {
                        retained.insert(filter.into());
                    }
                    remaining -= usize::from(is_new);
                    remaining_groups -= usize::from(is_new_group);
                    changes.insert(filter.into(), Some(subscription));
                    options.qos as u8
                }
            });
        }
        let (id, denial) = (packet.id, self.report_denials(denied, cx));
        self.request_retained(retained);
        self.change(changes, Response::SubAck { id, codes, denial }, cx)
    }

    /// Records denied subscriptions in the audit log. Returns the error that closes the connection.
    fn report_denials(
        &self,
        mut denied: Vec<(Subscription, Exception)>,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<Exception> {
        for (subscription, error) in &denied {
            let queue = permission_name(&self.terms.client_id, subscription.options.qos);
            let bind = Operation::Bind(subscription.route_to(&queue, &self.options));
            self.client.audit_denial(&bind, error.clone(), cx);
        }
        let (_, error) = denied.pop()?;
        self.options.disconnect_on_unauthorized.then_some(error)
    }

    pub(super) fn handle_unsubscribe(
        &mut self,
        packet: &Unsubscribe<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        if !self.may_change(packet.filters.iter().count(), cx)? {
            return Ok(Handled::Later);
        }
        let Some(fences_import) = self.must_fence_import(cx) else {
            return Ok(Handled::Later);
        };
        let mut changes = Changes::new();
        let codes = packet.filters.iter().map(|filter| {
            if !is_valid_filter(filter, &self.options) {
                return Reason::TOPIC_FILTER_INVALID.0;
            }
            // An unknown filter is unbound too, because an operator may have bound it.
            let existed =
                self.any_subscription(filter).is_some() || self.imported_as(filter).is_some();
            match changes.insert(filter.into(), None) {
                None if existed => Reason::SUCCESS.0,
                _ => Reason::NO_SUBSCRIPTION_EXISTED.0,
            }
        });
        let (id, codes) = (packet.id, codes.collect());
        self.cancel_retained(|filter| changes.contains_key(filter));
        let response = Response::UnsubAck {
            id,
            codes,
            fences_import,
        };
        self.change(changes, response, cx)
    }

    fn change(
        &mut self,
        mut changes: Changes,
        response: Response,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        // The client's own spelling of a filter replaces the subscription from RabbitMQ.
        for filter in Vec::from_iter(changes.keys().filter_map(|it| self.imported_as(it))) {
            changes.entry(filter).or_insert(None);
        }
        self.reconciliation = Some(Box::new(Reconciliation::new(changes, response, cx.now)));
        self.reconcile(cx).map(|()| Handled::Now)
    }

    /// Continues the session that the store has described.
    pub(super) fn restore_session(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Failure> {
        let Some(connected) = self.handshake.as_mut().and_then(|it| it.connected.take()) else {
            return Ok(());
        };
        let Some(changes) = self.restore_subscriptions(&connected, cx)? else {
            self.handshake.get_or_insert_default().connected = Some(connected);
            return Ok(());
        };
        self.queue = connected.queue;
        self.terms.is_persistent |= connected.is_present;
        self.unconfirmed.unreleased = connected.incoming.iter().map(|id| (*id, false)).collect();
        if connected.has_forwarded {
            self.follow_previous_connection(cx);
        }
        let (session_present, releases) = (
            connected.is_present,
            self.window.restore(&connected.outgoing),
        );
        self.schedule_interrupted_check(cx.now);
        self.restore_retained(connected.retained, connected.unsent);
        if connected.is_rebinding {
            self.steps.push(PacketStep::Rebinding(false));
        }
        self.change(
            changes,
            Response::ConnAck {
                session_present,
                releases,
            },
            cx,
        )
        .map(drop)
    }

    /// Fills the table from the queue's bindings. Returns the groups to join again, or `None` if
    /// the fence or a permission check has to wait.
    fn restore_subscriptions(
        &mut self,
        connected: &Connected,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Option<Changes>, Failure> {
        let (mut changes, vhost) = (Changes::new(), self.vhost(cx)?);
        if !self.client.may_start_request(&[], cx) || !self.fence(connected, cx)? {
            return Ok(None);
        }
        let Some(queue) = connected.queue.and_then(|id| cx.env.topology.queue(id)) else {
            return Ok(Some(changes));
        };
        let mut bindings =
            Vec::from_iter(vhost.bindings_of_destination(DestinationKind::Queue, &queue.name));
        // An interrupted change of options leaves two bindings, of which the newer one applies.
        bindings.sort_by_key(|it| it.version);
        let bound = bindings
            .iter()
            .filter_map(|it| Subscription::from_binding(it, queue, &self.options));
        let bound = BTreeMap::from_iter(bound.map(|it| (it.filter.clone(), it)));
        let (mut table, mut denied) = (SubscriptionTable::default(), Vec::new());
        for (filter, subscription) in bound {
            match self.authorize(&subscription, TO_RECEIVE, cx) {
                None => return Ok(None),
                Some(Err(error)) => denied.push((subscription, error)),
                Some(Ok(())) if is_shared(&filter) => {
                    drop(changes.insert(filter, Some(subscription)));
                }
                Some(Ok(())) => table.insert(subscription, &self.options),
            }
        }
        self.subscriptions = table;
        // One record per connection tells the operator, however many subscriptions are denied.
        self.report_denials(denied.iter().take(1).cloned().collect(), cx);
        for (subscription, _) in denied {
            self.suspend(subscription, cx.now);
        }
        Ok(Some(changes))
    }

    /// Applies changes that all nodes know, and answers the client.
    pub(super) fn respond(
        &mut self,
        changes: Changes,
        response: Response,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        for (filter, subscription) in changes {
            self.end_suspension(&filter, subscription.is_some())?;
            match subscription {
                Some(subscription) => self.subscriptions.insert(subscription, &self.options),
                None => self.subscriptions.remove(&filter),
            }
        }
        // The specification discards a packet that exceeds the client's limit.
        let properties = Properties::EMPTY;
        match response {
            Response::ConnAck {
                session_present,
                releases,
            } => {
                self.accept(session_present, cx.now)?;
                for id in releases {
                    self.send(&Packet::PubRel(Ack::success(id)));
                }
            }
            Response::SubAck {
                id,
                ref codes,
                denial,
            } => {
                self.send_if_it_fits(&Packet::SubAck(Results {
                    id,
                    properties,
                    codes,
                }));
                denial.map_or(Ok(()), Err)?;
            }
            Response::UnsubAck { id, ref codes, .. } => {
                self.send_if_it_fits(&Packet::UnsubAck(Results {
                    id,
                    properties,
                    codes,
                }));
            }
        }
        self.joining = Vec::new();
        self.resume_deliveries(cx);
        self.recheck_subscriptions(cx)
    }
}
