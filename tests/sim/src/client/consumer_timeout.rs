//! A consumer that exceeds the consumer timeout. Its messages are requeued, and it is cancelled, or
//! loses its channel if it does not support cancel notifications. It then consumes again.

use warren_protocol::methods::ChannelClose;
use warren_protocol::{FieldTable, ReplyCode, ShortStr};

use super::queue_spec::{TAG, consume};
use super::{Client, QueueSpec, Role};
use crate::checker::{Checker, MessageKey};

impl Client {
    /// The client properties for `connection.start-ok`.
    pub(super) fn properties(&self) -> FieldTable {
        let capabilities =
            FieldTable::new().with("consumer_cancel_notify", self.supports_cancel_notify);
        FieldTable::new().with("capabilities", capabilities)
    }

    /// The queue from which the client receives messages.
    fn source(&self) -> Option<QueueSpec> {
        match self.role {
            Role::Consumer { queue, .. } | Role::Getter { queue, .. } => Some(queue),
            _ => None,
        }
    }

    fn timed_queue(&self) -> Option<QueueSpec> {
        self.source().filter(|queue| queue.is_timed())
    }

    /// Records that the node has noticed the lost connection. Each unacknowledged delivery counts
    /// as failed.
    pub fn fails(&self, checker: &mut Checker) {
        if let Some(queue) = self.source() {
            checker.consumer_failed(queue.number);
        }
    }

    pub(super) fn is_timed(&self, tag: ShortStr<'_>) -> bool {
        self.timed_queue().is_some() && tag.as_bytes() == TAG.as_bytes()
    }

    /// Whether the consumer timeout may have requeued the client's messages. In a cluster, only the
    /// queue's leader knows this.
    pub(super) fn may_be_overdue(&self) -> bool {
        self.is_overdue || (self.lenient && self.timed_queue().is_some())
    }

    /// Records that the client's node has learned that the consumer timeout requeued the client's
    /// messages.
    pub fn consumer_timed_out(&mut self, checker: &mut Checker) {
        self.is_overdue = true;
        if let (Some(queue), Some(consumer)) = (self.timed_queue(), self.consumer()) {
            checker.consumer_timed_out(consumer, queue.number);
        }
    }

    /// Handles the broker's cancel after a consumer timeout, and consumes again.
    pub(super) fn timed_out(&mut self, checker: &mut Checker) {
        self.finish_timeout(|key| !key.is_dead_letter(), checker);
        if let Role::Consumer {
            queue, auto_ack, ..
        } = self.role
        {
            self.send(|out| consume(&queue.name(), TAG, auto_ack, out));
            self.is_consuming_again = true;
        }
    }

    /// Returns true, and opens a new channel, if a consumer timeout closed the channel.
    pub(super) fn has_lost_its_channel(
        &mut self,
        close: &ChannelClose<'_>,
        checker: &mut Checker,
    ) -> bool {
        let is_late = close.reply_code == ReplyCode::PreconditionFailed.code()
            && self.timed_queue().is_some()
            && !self.supports_cancel_notify;
        if is_late {
            self.finish_timeout(|_| true, checker);
            self.getting = false;
            self.reopen();
        }
        is_late
    }

    fn finish_timeout(&mut self, is_gone: impl Fn(&MessageKey) -> bool, checker: &mut Checker) {
        self.held.retain(|(_, key)| !is_gone(key));
        self.late_settlements_until = self.sent;
        self.is_overdue = false;
        checker.overdue = self.may_be_overdue();
    }
}
