//! A consumer that exceeds the consumer timeout. Its messages are requeued, and it is cancelled, or
//! loses its channel if it does not support cancel notifications. It then consumes again.

use warren_protocol::methods::ChannelClose;
use warren_protocol::{FieldTable, ReplyCode, ShortStr};

use super::queue_spec::{TAG, consume};
use super::{Client, QueueSpec, Role};
use crate::checker::{Checker, MessageKey};

impl Client {
    /// What it says of itself.
    pub(super) fn properties(&self) -> FieldTable {
        let capabilities = FieldTable::new().with("consumer_cancel_notify", self.hears_cancels);
        FieldTable::new().with("capabilities", capabilities)
    }

    /// The queue that it gets messages from.
    fn source(&self) -> Option<QueueSpec> {
        match self.role {
            Role::Consumer { queue, .. } | Role::Getter { queue, .. } => Some(queue),
            _ => None,
        }
    }

    fn timed_queue(&self) -> Option<QueueSpec> {
        self.source().filter(|queue| queue.is_timed())
    }

    /// Its node has noticed that its connection is gone: what it held has failed.
    pub fn fails(&self, checker: &mut Checker) {
        if let Some(queue) = self.source() {
            checker.consumer_failed(queue.number);
        }
    }

    pub(super) fn is_timed(&self, tag: ShortStr<'_>) -> bool {
        self.timed_queue().is_some() && tag.as_bytes() == TAG.as_bytes()
    }

    /// Whether others may have what it holds. In a cluster only the queue's leader knows.
    pub(super) fn may_be_overdue(&self) -> bool {
        self.is_overdue || (self.lenient && self.timed_queue().is_some())
    }

    /// Its node was told that others have what it held.
    pub fn goes_overdue(&mut self, checker: &mut Checker) {
        self.is_overdue = true;
        if let (Some(queue), Some(consumer)) = (self.timed_queue(), self.consumer()) {
            checker.goes_overdue(consumer, queue.number);
        }
    }

    /// It was cancelled, and consumes again.
    pub(super) fn timed_out(&mut self, checker: &mut Checker) {
        self.hear_of_it(|key| !key.is_letter(), checker);
        if let Role::Consumer {
            queue, auto_ack, ..
        } = self.role
        {
            self.send(|out| consume(&queue.name(), TAG, auto_ack, out));
        }
    }

    /// Whether that is why its channel is closed; it opens another one.
    pub(super) fn has_lost_its_channel(
        &mut self,
        close: &ChannelClose<'_>,
        checker: &mut Checker,
    ) -> bool {
        let is_late = close.reply_code == ReplyCode::PreconditionFailed.code()
            && self.timed_queue().is_some()
            && !self.hears_cancels;
        if is_late {
            self.hear_of_it(|_| true, checker);
            self.getting = false;
            self.reopen();
        }
        is_late
    }

    fn hear_of_it(&mut self, is_gone: impl Fn(&MessageKey) -> bool, checker: &mut Checker) {
        self.held.retain(|(_, key)| !is_gone(key));
        self.vain_until = self.sent;
        self.is_overdue = false;
        checker.overdue = self.may_be_overdue();
    }
}
