//! Publishes, gets and moves messages for the HTTP and gRPC APIs.
//!
//! Each call drives an internal session, so it has the same routing, permissions, alarms, limits
//! and confirms as an AMQP client.
//!
//! Invariants:
//! - a message leaves its queue only after the caller has received it or the target has confirmed
//!   it;
//! - a call that ends in any other way requeues its messages without counting a failed delivery;
//! - a call holds a bounded number of bytes, for a bounded time.

mod driver;
mod get;
mod mover;
pub mod properties;
mod publish;
mod transfer;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use warren_broker_core::auth::subject::Subject;
use warren_broker_core::exception::Exception;
use warren_protocol::{ReplyCode, ShortStr};

pub use self::get::{AckMode, FetchedMessage, Getter};
pub use self::mover::Mover;
pub use self::publish::publish;
pub use self::transfer::{Target, Transfer};
pub(crate) use self::transfer::{copy_to, copy_to_queue};
use crate::audit;
use crate::broker::Broker;

/// How long a call waits for a permit.
const PERMIT_WAIT: Duration = Duration::from_secs(10);

/// The user and the vhost of a call.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The user whose permissions apply. `None` for an operator, who needs none.
    pub user: Option<Subject>,
    pub vhost: Arc<str>,
    pub address: SocketAddr,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Message {
    pub exchange: Bytes,
    pub routing_key: Bytes,
    /// In wire form.
    pub properties: Bytes,
    /// The native part, which a move keeps. Only a message from a queue can have one.
    pub native: Bytes,
    pub body: Bytes,
}

impl Message {
    /// The audit event for publishing this message.
    pub fn event(&self, vhost: &str) -> audit::Event {
        let routing_key = String::from_utf8_lossy(&self.routing_key);
        publishing(vhost, &self.exchange).with("routing_key", routing_key)
    }
}

/// The audit event for a publish whose message has not been read yet.
pub fn publishing(vhost: &str, exchange: &[u8]) -> audit::Event {
    let event = audit::Event::new("message", "publish").vhost(vhost);
    event.name(String::from_utf8_lossy(exchange))
}

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The error that an AMQP client would get. The text begins with the code's name.
    #[error("{text}")]
    Refused { code: ReplyCode, text: String },
    #[error("publishers are blocked: {0}")]
    Blocked(String),
    #[error("a queue rejected the message because the queue is full or unreachable")]
    Rejected,
    #[error("the message was not routed to any queue")]
    Unroutable,
    #[error("too many concurrent publish, get or move calls on this node; try again later")]
    Busy,
    #[error("timed out waiting for a queue to respond")]
    TimedOut,
}

impl Error {
    fn refused(code: ReplyCode, explanation: &str) -> Self {
        let text = warren_protocol::reply_text(code, explanation);
        Self::Refused { code, text }
    }
}

impl From<Exception> for Error {
    fn from(error: Exception) -> Self {
        Self::refused(error.code, &error.text)
    }
}

/// Checks that a name fits into an AMQP short string.
fn short<'a>(what: &str, name: &'a [u8]) -> Result<ShortStr<'a>, Error> {
    ShortStr::new(name).map_err(|_| {
        let text = format!("the {what} is longer than 255 bytes");
        Error::refused(ReplyCode::SyntaxError, &text)
    })
}

/// Waits until fewer than the maximum number of calls are running.
async fn permit(broker: &Broker, caller: &Caller) -> Result<OwnedSemaphorePermit, Error> {
    let permits = match caller.user {
        Some(_) => &broker.internal_permits.users,
        None => &broker.internal_permits.operators,
    };
    let permit = tokio::time::timeout(PERMIT_WAIT, Arc::clone(permits).acquire_owned()).await;
    permit.ok().and_then(Result::ok).ok_or(Error::Busy)
}
