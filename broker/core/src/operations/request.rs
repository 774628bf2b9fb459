//! The request and response types of operations on definitions and whole queues. Sessions and the
//! admin API both use them.

use std::sync::Arc;

use warren_cluster_core::rows::{Committed, Version};

use super::super_streams::{NEW_PARTITIONS_MAX, SuperStream};
use crate::auth::external::Decision;
use crate::auth::subject::Subject;
use crate::definitions::{Bind, DeclareExchange, DeclareQueue};
use crate::dispatch::work::Ended;
use crate::exception::Exception;
use crate::ids::{MessageId, QueueId, SessionId};
use crate::shard::effect::{MessagePage, Reply};
use crate::shard::stream::{StreamAnswer, StreamRequest};

/// The client of an operation, whose permissions are checked.
#[derive(Clone, Debug)]
pub struct Actor {
    /// The user, or `None` for the cluster's operators, who have all permissions.
    pub user: Option<Subject>,
    pub vhost: Arc<str>,
    /// The connection that exclusive queues belong to; `None` for the HTTP API and imports.
    pub session: Option<SessionId>,
}

/// Names are as the client sent them. Where AMQP requires it, the session has replaced an empty
/// name with the channel's last declared queue.
#[derive(Clone, Debug)]
pub enum Operation {
    DeclareQueue(DeclareQueue),
    DeleteQueue {
        name: Vec<u8>,
        if_unused: bool,
        if_empty: bool,
    },
    PurgeQueue {
        name: Vec<u8>,
    },
    /// Lists the queued messages, starting at this id.
    ListMessages {
        name: Vec<u8>,
        from: MessageId,
        limit: u32,
        /// Requests the contents too, with at most this many bytes of each body.
        body_bytes: Option<u32>,
    },
    /// Deletes these messages if they are queued. The answer is that of a purge.
    DiscardMessages {
        name: Vec<u8>,
        messages: Vec<MessageId>,
        /// Another queue has confirmed copies of the messages, so they do not count as discarded.
        were_moved: bool,
    },
    /// Describes a stream, finds a position in it, or changes a stored offset.
    StreamRequest {
        name: Vec<u8>,
        request: StreamRequest,
    },
    DeclareExchange(DeclareExchange),
    DeleteExchange {
        name: Vec<u8>,
        if_unused: bool,
    },
    Bind(Bind),
    Unbind(Bind),
    CreateSuperStream(SuperStream),
    /// Creates the internal queues for the vhost's MQTT sessions and retained messages.
    DeclareMqttStores,
    /// Rewrites a queue's row, so that the operations that its earlier version guards fail.
    FenceQueue(QueueId),
    /// Waits until the write with this version has propagated. It is for a request that needs no
    /// other operation, because the session has found its work already done.
    AwaitRows(Version),
}

impl Operation {
    /// The number of objects that the operation counts towards `max-declaration-rate`.
    #[must_use]
    pub fn declarations(&self) -> u64 {
        match self {
            Self::DeclareQueue(it) => (!it.passive).into(),
            Self::DeclareExchange(it) => (!it.passive).into(),
            Self::Bind(_) => 1,
            // Each partition is a stream and a binding.
            Self::CreateSuperStream(it) => {
                1 + 2 * it.partitions.len().min(NEW_PARTITIONS_MAX) as u64
            }
            _ => 0,
        }
    }

    /// The audit record for this operation and its result. `None` for an operation that only reads.
    pub(crate) fn ended(&self, vhost: &Arc<str>, result: Result<u64, Exception>) -> Option<Ended> {
        let (action, name, source) = match self {
            Self::DeclareQueue(it) if !it.passive => (("queue", "create"), &it.name, None),
            Self::DeleteQueue { name, .. } => (("queue", "delete"), name, None),
            Self::PurgeQueue { name } => (("queue", "purge"), name, None),
            Self::DiscardMessages { name, .. } => (("queue", "discard"), name, None),
            Self::DeclareExchange(it) if !it.passive => (("exchange", "create"), &it.name, None),
            Self::CreateSuperStream(it) => (("exchange", "create"), &it.name, None),
            Self::DeleteExchange { name, .. } => (("exchange", "delete"), name, None),
            Self::Bind(it) => (("binding", "create"), &it.destination, Some(&it.source)),
            Self::Unbind(it) => (("binding", "delete"), &it.destination, Some(&it.source)),
            Self::DeclareQueue(_)
            | Self::DeclareExchange(_)
            | Self::DeclareMqttStores
            | Self::FenceQueue(_)
            | Self::AwaitRows(_)
            | Self::ListMessages { .. }
            | Self::StreamRequest { .. } => {
                return None;
            }
        };
        Some(Ended {
            action,
            vhost: Arc::clone(vhost),
            name: name.clone(),
            source: source.cloned(),
            result,
        })
    }
}

/// The result of a successful operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    QueueDeclared {
        name: Vec<u8>,
        ready: u64,
        consumers: u32,
    },
    QueueDeleted {
        messages: u64,
    },
    /// The queue to delete did not exist, which is no error in AMQP.
    QueueMissing,
    QueuePurged {
        messages: u64,
    },
    Messages(Box<MessagePage>),
    Stream(Box<StreamAnswer>),
    Done,
}

/// A response to an operation in progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    Committed(Committed),
    /// The node could not take the transaction (it is stopping, or its log is full).
    NotCommitted,
    Reply(Reply),
    /// A backend's decision, or `None` if the backend is unavailable.
    Authorized(Option<Decision>),
}
