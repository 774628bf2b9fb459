//! The user that an endpoint acts for, and the checks for reading a queue and for `user_id`.
//!
//! Write permissions are cached together with the routes, in `producer/routing.rs`.

use std::sync::Arc;

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::Version;
use warren_protocol::{Properties, ReplyCode};

use super::Endpoint;
use super::context::StepContext;
use super::event::{Deletion, UserVhosts, password_changed};
use super::external::ExternalAccess;
use crate::auth::access::{self, Access, Resource};
use crate::auth::need::{Need, OwnedNeed};
use crate::auth::subject::Subject;
use crate::definitions::QueueKind;
use crate::exception::{Exception, resource};
use crate::ids::QueueId;

/// The user and the vhost of a session.
#[derive(Debug, Default)]
pub(crate) struct Principal {
    /// The user's name. It is empty for an operator, and no user has the empty name.
    pub(crate) user: Arc<str>,
    /// With it, `user` need not be the name of an internal user.
    pub(crate) external: Option<Box<ExternalAccess>>,
    pub(crate) vhost: Arc<str>,
    /// The value of `{client_id}` in topic permissions, if the protocol has client ids.
    pub(crate) client_id: Option<Arc<str>>,
    /// The version of the definitions when the session was opened.
    pub(crate) definitions: Version,
    pub(crate) exemptions: Exemptions,
}

/// The rules that do not apply to an internal session or a link. A client has no exemptions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Exemptions {
    /// Plain requeues never count towards the delivery limit.
    pub(crate) is_internal: bool,
    /// No permission is needed.
    pub(crate) is_operator: bool,
    /// The default exchange ignores `CC` and `BCC`, and interceptors do not run.
    pub(crate) is_move: bool,
    /// See [`super::internal::InternalSession::begin_transfer`].
    pub(crate) is_transfer: bool,
}

impl Principal {
    /// `None` for an operator.
    pub(crate) fn subject(&self) -> Option<Subject> {
        match &self.external {
            _ if self.exemptions.is_operator => None,
            Some(access) => Some(Subject::External(Arc::clone(&access.user))),
            None => Some(Subject::Internal(Arc::clone(&self.user))),
        }
    }

    pub(crate) fn realm(&self) -> Option<&Arc<str>> {
        self.external.as_ref()?.user.realm.as_ref()
    }

    /// The internal user whose limits apply, and whose deletion ends the session.
    pub(crate) fn account(&self) -> Option<&str> {
        let has_account = self
            .external
            .as_ref()
            .is_none_or(|it| it.user.account.is_some());
        has_account.then_some(&*self.user)
    }

    /// Whether the session's permissions are among these.
    pub(crate) fn is_affected_by(&self, changed: &UserVhosts) -> bool {
        self.external_permissions().is_none()
            && changed.contains(&(Arc::clone(&self.user), Arc::clone(&self.vhost)))
    }
}

/// A queue that exists and that the session may read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FoundQueue {
    pub(crate) id: QueueId,
    pub(crate) shard: ShardId,
    /// Redeliveries carry a delivery count, as in a quorum queue.
    pub(crate) counts: bool,
    pub(crate) is_stream: bool,
}

/// The type of a queue, from the two properties of [`FoundQueue`] that its holders keep.
pub(crate) fn queue_kind(counts: bool, is_stream: bool) -> QueueKind {
    match (counts, is_stream) {
        (_, true) => QueueKind::Stream,
        (true, false) => QueueKind::Quorum,
        (false, false) => QueueKind::Classic,
    }
}

impl Endpoint {
    /// Finds a queue to read from.
    ///
    /// # Errors
    /// 403 without permission, 404 if it is missing, 405 if it is exclusive to another session.
    pub(crate) fn readable_queue(
        &self,
        cx: &StepContext<'_, '_>,
        name: &[u8],
    ) -> Result<FoundQueue, Exception> {
        self.may_read_queue(cx, name)?;
        self.find_queue(cx, name)
    }

    /// Like [`Self::readable_queue`], for a caller that has checked the permission.
    pub(crate) fn find_queue(
        &self,
        cx: &StepContext<'_, '_>,
        name: &[u8],
    ) -> Result<FoundQueue, Exception> {
        let vhost = cx.env.topology.vhost(self.vhost_name());
        let Some(queue) = vhost.and_then(|vhost| vhost.queue(name)) else {
            return Err(self.no_queue(name));
        };
        let home = cx.env.home;
        let others = queue.row.owner.as_ref().is_some_and(|owner| {
            (owner.session, owner.node, owner.incarnation) != (self.id, home.node, home.incarnation)
        });
        if others {
            let text = format!(
                "cannot obtain exclusive access to locked {}. It could be originally declared on \
                 another connection or the exclusive property value does not match that of the \
                 original declaration.",
                self.queue_text(name)
            );
            return Err(Exception::new(ReplyCode::ResourceLocked, text));
        }
        let destination = queue.destination();
        Ok(FoundQueue {
            id: destination.queue,
            shard: destination.shard,
            counts: queue.row.kind == QueueKind::Quorum,
            is_stream: queue.row.kind == QueueKind::Stream,
        })
    }

    /// Refuses a get from a quorum queue with a single active consumer (405).
    pub(crate) fn may_get(&self, cx: &StepContext<'_, '_>, name: &[u8]) -> Result<(), Exception> {
        let vhost = cx.env.topology.vhost(self.vhost_name());
        let queue = vhost.and_then(|vhost| vhost.queue(name));
        let row = queue.map(|queue| &*queue.row);
        if row.is_none_or(|row| row.kind != QueueKind::Quorum || !row.is_single_active()) {
            return Ok(());
        }
        let text = format!(
            "cannot obtain access to locked {}. basic.get operations are not supported by quorum \
             queues with single active consumer",
            self.queue_text(name)
        );
        Err(Exception::new(ReplyCode::ResourceLocked, text))
    }

    /// The 404 error for a missing queue.
    pub(crate) fn no_queue(&self, name: &[u8]) -> Exception {
        Exception::no_such("queue", name, self.vhost_name())
    }

    /// The queue as RabbitMQ's texts name it.
    pub(crate) fn queue_text(&self, name: &[u8]) -> String {
        resource("queue", name, self.vhost_name())
    }

    /// Fails with 403 unless the user may read from the queue, whether or not it exists.
    pub(crate) fn may_read_queue(
        &self,
        cx: &StepContext<'_, '_>,
        name: &[u8],
    ) -> Result<(), Exception> {
        let principal = &self.principal;
        if principal.exemptions.is_operator {
            return Ok(());
        }
        let (Principal { user, vhost, .. }, queue) = (principal, Resource::Queue(name));
        match principal.external_permissions() {
            Some(external) => external.check(Need::Resource(Access::Read, queue), vhost)?,
            None => access::check(cx.env.topology, user, vhost, Access::Read, queue)?,
        }
        let vhost = cx.env.topology.vhost(&principal.vhost);
        if let Some(queue) = vhost.and_then(|vhost| vhost.queue(name)) {
            access::check_not_own(queue)?;
        }
        Ok(())
    }

    /// Refuses a `user_id` property that names another user (406).
    pub(crate) fn check_user_id(
        &self,
        properties: Properties<'_>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let Some(claimed) = properties.user_id() else {
            return Ok(());
        };
        let user = &self.principal.user;
        if claimed == **user
            || self
                .principal
                .subject()
                .is_none_or(|it| it.may_impersonate(cx.env.topology))
        {
            return Ok(());
        }
        let text =
            format!("user_id property set to '{claimed}' but authenticated user was '{user}'");
        Err(Exception::precondition(text))
    }

    /// The reason to close the session, if its user or vhost was deleted after it was opened.
    pub(crate) fn revoked_by(
        &self,
        deletions: &[Deletion],
        cx: &StepContext<'_, '_>,
    ) -> Option<String> {
        let Principal {
            user,
            vhost,
            definitions,
            ..
        } = &self.principal;
        let deletion = deletions.iter().find(|it| {
            let own = if it.is_vhost {
                Some(&**vhost)
            } else {
                self.principal.account()
            };
            own == Some(&*it.name) && *definitions < it.version
        })?;
        // A password change is reported as the deletion of a user that still exists.
        if !deletion.is_vhost && cx.env.topology.user(user).is_some() {
            return Some(password_changed(user));
        }
        Some(deletion.to_string())
    }

    /// The holder numbers of the consumers that have lost their read permission, with the errors.
    pub(crate) fn forbidden_consumers(&self, cx: &StepContext<'_, '_>) -> Vec<(u32, Exception)> {
        let forbidden = self.consumers().filter_map(|(number, queue)| {
            let name = &cx.env.topology.queue(queue)?.name;
            let error = self.may_read_queue(cx, name).err()?;
            (!self.is_undecided(read_need(name))).then_some((number, error))
        });
        forbidden.collect()
    }

    /// The permissions for the queues of the running consumers.
    pub(crate) fn consumer_needs(&self, cx: &StepContext<'_, '_>) -> Vec<OwnedNeed> {
        let queues = self
            .consumers()
            .filter_map(|it| cx.env.topology.queue(it.1));
        queues.map(|it| read_need(&it.name).into()).collect()
    }

    /// The holder number and the queue of each running consumer.
    fn consumers(&self) -> impl Iterator<Item = (u32, QueueId)> {
        let holders = self.holders.iter();
        let consumers = holders.filter(|it| !it.detached && !it.tag.as_bytes().is_empty());
        consumers.map(|it| (it.number, it.queue))
    }
}

fn read_need(queue: &[u8]) -> Need<'_> {
    Need::Resource(Access::Read, Resource::Queue(queue))
}
