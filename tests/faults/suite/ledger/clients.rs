//! The interface between the ledger test and the clients of a protocol.
//!
//! A client has one connection. After any error, the test drops it and connects to the next node.

use anyhow::Result;

/// A running node.
#[derive(Clone)]
pub(super) struct Endpoint {
    ready_line: String,
    /// The ready line of another running node.
    neighbour: Option<String>,
}

impl Endpoint {
    pub(super) fn new(ready_line: String) -> Self {
        let neighbour = None;
        Self {
            ready_line,
            neighbour,
        }
    }

    pub(super) fn beside(&self, other: &Self) -> Self {
        Self {
            neighbour: Some(other.ready_line.clone()),
            ..self.clone()
        }
    }

    /// Another node of the cluster, or this one if there is none.
    pub(super) fn neighbour(&self) -> Self {
        Self::new(self.neighbour.as_ref().unwrap_or(&self.ready_line).clone())
    }

    /// The address of a listener such as `amqp`.
    pub(super) fn address(&self, listener: &str) -> Result<&str> {
        warren_launcher::address(&self.ready_line, listener)
    }
}

pub(super) type Connect<Client> = Box<dyn Fn(&Endpoint) -> Result<Box<Client>> + Send + Sync>;

pub(super) trait Publisher {
    /// Publishes numbered bodies and waits for all answers. It reports each answer immediately,
    /// with `true` for a confirm, because the connection can fail before the next one.
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Accept,
    Reject,
    Requeue,
}

/// A consumer has at most [`super::bounds::PREFETCH`] unsettled messages.
pub(super) trait Consumer {
    /// Returns the next body, or `None` if none has arrived for a fraction of a second.
    fn receive(&mut self) -> Result<Option<Vec<u8>>>;

    /// Settles the message that was received last.
    fn settle(&mut self, verdict: Verdict) -> Result<()>;
}
