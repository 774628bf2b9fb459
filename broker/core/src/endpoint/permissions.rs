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
use crate::auth::access::{self, Access, Resource};
use crate::definitions::QueueKind;
use crate::exception::{Exception, resource};
use crate::ids::QueueId;

/// The user and the vhost of a session.
#[derive(Debug, Default)]
pub(crate) struct Principal {
    /// The user's name. It is empty for an operator, and no user has the empty name.
    pub(crate) user: Arc<str>,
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
}

/// A permission that a request needs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need<'a> {
    Resource(Access, Resource<'a>),
    Topic {
        access: Access,
        exchange: &'a [u8],
        key: &'a [u8],
    },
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
        access::check(
            cx.env.topology,
            &principal.user,
            &principal.vhost,
            Access::Read,
            Resource::Queue(name),
        )?;
        let vhost = cx.env.topology.vhost(&principal.vhost);
        if let Some(queue) = vhost.and_then(|vhost| vhost.queue(name)) {
            access::check_not_own(queue)?;
        }
        Ok(())
    }

    /// Refuses a `user_id` property that names another user (406).
    pub(super) fn check_user_id(
        &self,
        properties: Properties<'_>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let Some(claimed) = properties.user_id() else {
            return Ok(());
        };
        let user = &self.principal.user;
        let known = || cx.env.topology.user(user);
        if claimed == **user
            || self.principal.exemptions.is_operator
            || known().is_some_and(|it| it.row.has_tag("impersonator"))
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
            let own = if it.is_vhost { vhost } else { user };
            *own == it.name && *definitions < it.version
        })?;
        // A password change is reported as the deletion of a user that still exists.
        if !deletion.is_vhost && cx.env.topology.user(user).is_some() {
            return Some(password_changed(user));
        }
        Some(deletion.to_string())
    }

    /// The holder numbers of the consumers that have lost their read permission, with the errors.
    pub(crate) fn forbidden_consumers(
        &self,
        changed: &UserVhosts,
        cx: &StepContext<'_, '_>,
    ) -> Vec<(u32, Exception)> {
        let Principal { user, vhost, .. } = &self.principal;
        if !changed.contains(&(Arc::clone(user), Arc::clone(vhost))) {
            return Vec::new();
        }
        let holders = self.holders.iter();
        let consumers = holders.filter(|it| !it.detached && !it.tag.as_bytes().is_empty());
        let forbidden = consumers.filter_map(|it| {
            let queue = cx.env.topology.queue(it.queue)?;
            Some((it.number, self.may_read_queue(cx, &queue.name).err()?))
        });
        forbidden.collect()
    }
}
