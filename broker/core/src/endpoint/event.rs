//! The events that the rest of the node sends to a session.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::batch::Outcome;
use warren_cluster_core::rows::{Change, Committed, Version};

use crate::auth::LoginError;
use crate::auth::identity::Identity;
use crate::definitions::{UserKey, VhostKey, kind};
use crate::dispatch::reply_address::ReplyAddress;
use crate::ids::Token;
use crate::shard::effect::{Delivered, Effect};

/// An event for one session. Those of one shard come in that shard's order; the topology that
/// the session is shown with an event is at least as new as the event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A batch of publishes has its outcome.
    Done { number: u64, outcome: Outcome },
    /// A transaction has its outcome.
    Committed { token: Token, committed: Committed },
    /// The node could not take a transaction (it is stopping, or its log is full).
    NotCommitted { token: Token },
    /// Whether the rows that were asked for are in the topology: their node may be out of reach.
    CaughtUp { token: Token, is_known: bool },
    /// From a queue's leader.
    Shard(Effect),
    /// Leaders may have given to others what came before this and is not written yet.
    TakenBack,
    /// For a channel's reply consumer; dropped when the nonce is not that of the present one.
    DirectReply {
        address: ReplyAddress,
        message: Bytes,
    },
    /// Who has logged in, or why nobody did: what was asked by [`Session::take_login`].
    ///
    /// [`Session::take_login`]: crate::session::Session::take_login
    LoggedIn(Result<Identity, LoginError>),
    /// Publishers must wait (`Some(reason)`, e.g. "low on memory"), or may go on.
    Blocked(Option<Arc<str>>),
    /// The server closes the connection: 320 CONNECTION_FORCED with this text.
    Close { text: Arc<str> },
    /// The same to whoever needs one of these. Every session of the node is told.
    Deleted(Arc<[Deletion]>),
    /// Consumers of these users may not be allowed any more. Every session of the node is told.
    PermissionsChanged(UserVhosts),
}

/// Pairs of a user and a vhost.
pub type UserVhosts = Arc<BTreeSet<(Arc<str>, Arc<str>)>>;

/// A vhost or a user that connections cannot go on without.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deletion {
    pub name: Arc<str>,
    pub is_vhost: bool,
    /// Of the definitions, without it.
    pub version: Version,
}

impl Deletion {
    /// What a change of the definitions takes away from connections.
    #[must_use]
    pub fn of(change: &Change) -> Option<Self> {
        if change.value.is_some() {
            return None;
        }
        let key = &change.row.key;
        let (name, is_vhost) = match change.row.kind {
            kind::VHOST => (VhostKey::decode(key).ok()?.name, true),
            kind::USER => (UserKey::decode(key).ok()?.name, false),
            _ => return None,
        };
        Some(Self {
            name: name.into(),
            is_vhost,
            version: change.version,
        })
    }
}

/// RabbitMQ's reply text.
impl fmt::Display for Deletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_vhost { "vhost" } else { "user" };
        write!(f, "{kind} '{}' is deleted", self.name)
    }
}

/// What those are told who logged in with a password that is no more.
pub(crate) fn password_changed(user: &str) -> String {
    format!("password of user '{user}' was changed")
}

impl Event {
    /// Others may have got what it brings: whoever gets it now is told so.
    pub fn mark_redelivered(&mut self) {
        match self {
            Self::Shard(Effect::Deliver { messages, .. }) => mark(messages),
            Self::Shard(Effect::Got { message, .. }) => mark(message.as_mut_slice()),
            _ => {}
        }
    }
}

/// Says of messages that they may have been delivered before.
pub(crate) fn mark(messages: &mut [Delivered]) {
    messages.iter_mut().for_each(|it| it.redelivered = true);
}
