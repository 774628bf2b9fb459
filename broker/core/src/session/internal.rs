//! Sessions that the node opens for a caller of its APIs, whose messages so go the way of a
//! client's.
//!
//! Invariant: such a session is no connection. It has no login, counts towards no limit of
//! connections or channels, and the event exchange hears nothing of it.

use std::sync::Arc;

use warren_protocol::ReplyCode;

use super::common::Login;
use super::{Phase, Session};
use crate::definitions::Store;
use crate::dispatch::publish_quotas::PublisherKey;
use crate::exception::Exception;
use crate::operations::limits;
use crate::topology::Topology;

/// What an internal session is opened with.
#[derive(Clone, Debug)]
pub struct InternalLogin {
    /// Whose permissions hold; `None` for an operator, who needs none.
    pub user: Option<Arc<str>>,
    pub vhost: Arc<str>,
    /// The default exchange goes by the routing key alone, whatever the header `CC` says.
    pub ignores_cc: bool,
}

impl Session {
    /// Opens a new session without a handshake.
    ///
    /// # Errors
    /// 404 if the vhost does not exist, and 530 if the vhost or the user may have no connections.
    pub fn open_internal(
        &mut self,
        login: InternalLogin,
        topology: &Topology,
    ) -> Result<(), Exception> {
        let Some(vhost) = topology.vhost(&login.vhost) else {
            let text = format!("no vhost '{}'", login.vhost);
            return Err(Exception::new(ReplyCode::NotFound, text));
        };
        if let Some(user) = &login.user {
            let of_user = topology
                .user(user)
                .and_then(|it| it.row.limits.connections_max);
            // Operators set a limit of 0 to close a vhost or to lock a user out.
            if [vhost.limits().connections_max, of_user].contains(&Some(0)) {
                limits::check_connection(topology, vhost, user)?;
            }
        }
        let common = &mut self.common;
        // No user has the empty name.
        let user = login.user.clone().unwrap_or_default();
        let publishing = PublisherKey::new(&common.options.shares, &user, &login.vhost);
        common.publisher.publish_as(publishing);
        common.frame_max = common.options.frame_max;
        common.flow.notify = true;
        common.login = Some(Box::new(Login {
            user,
            vhost: login.vhost,
            mechanism: "",
            client_properties: Default::default(),
            definitions: topology.version(Store::Replicated),
            channels_told: None,
            internal: Some(Internal {
                is_operator: login.user.is_none(),
                ignores_cc: login.ignores_cc,
            }),
        }));
        self.phase = Phase::Open;
        Ok(())
    }

    /// Whether a publish is on its way that has no outcome yet.
    #[must_use]
    pub fn has_unconfirmed(&self) -> bool {
        self.common.publisher.newest().is_some()
    }
}

/// How an internal session differs from a client's.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Internal {
    pub(super) is_operator: bool,
    pub(super) ignores_cc: bool,
}

impl Login {
    /// Whether no permission is needed.
    pub(super) fn is_operator(&self) -> bool {
        self.internal.is_some_and(|it| it.is_operator)
    }
}
