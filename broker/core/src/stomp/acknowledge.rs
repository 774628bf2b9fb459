//! `ACK` and `NACK`, and the message ids that they refer to.
//!
//! Invariant: an id settles only messages of its own subscription and its own connection.

use warren_protocol::stomp::{self, Head, HeadWriter, Version};

use super::error::{Error, shown};
use super::headers::flag;
use super::subscribe::AckMode;
use super::transaction::Mode;
use super::{CHANNEL, StompSession};
use crate::endpoint::consumer::settle::unknown_tag;
use crate::endpoint::context::StepContext;
use crate::shard::input::Verdict;

const SEPARATOR: &[u8] = b"@@";

/// Writes a message id in RabbitMQ's format.
pub(super) fn write_message_id(
    frame: &mut HeadWriter<'_>,
    consumer_tag: &[u8],
    session: &str,
    tag: u64,
) {
    frame.text(consumer_tag).text(SEPARATOR);
    frame.text(session).text(SEPARATOR).number(tag);
}

/// The consumer tag and the delivery tag in a message id of this session.
fn parse_message_id<'a>(id: &'a [u8], session: &str) -> Option<(&'a [u8], u64)> {
    let (rest, tag) = id.split_at(id.iter().rposition(|it| *it == b'@')? + 1);
    let rest = rest
        .strip_suffix(SEPARATOR)?
        .strip_suffix(session.as_bytes())?;
    Some((rest.strip_suffix(SEPARATOR)?, stomp::number(tag)?))
}

impl StompSession {
    pub(super) fn acknowledge(
        &mut self,
        head: &Head<'_>,
        mut mode: Mode<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Error> {
        let header = if self.version >= Version::V1_2 {
            "id"
        } else {
            "message-id"
        };
        let Some(id) = head.get(header) else {
            let detail = format!("\"{}\" must include the \"{header}\" header", head.command);
            return Err(Error::new("Missing header", detail));
        };
        let (consumer_tag, tag) = parse_message_id(id, &self.name).ok_or_else(|| {
            Error::invalid_header(header, "the id of a message of this connection")
        })?;
        let verdict = match head.command {
            "ACK" => Verdict::Ack,
            _ if flag(head, "requeue")?.unwrap_or(self.options.nack_requeues) => {
                Verdict::Requeue { failed: false }
            }
            _ => Verdict::Reject,
        };
        let number = self.client.endpoint.holders.find(CHANNEL, consumer_tag);
        let Some(subscription) = number.and_then(|it| self.subscriptions.get_mut(&it)) else {
            let detail = format!("Message with id \"{}\" has no subscription", shown(id));
            return Err(Error::new("Subscription not found", detail));
        };
        if !subscription.unacked.contains(&tag) {
            return Err(unknown_tag(tag).into());
        }
        if matches!(mode, Mode::Check) {
            return Ok(());
        }
        let first = if subscription.ack == AckMode::Cumulative {
            0
        } else {
            tag
        };
        for tag in subscription.unacked.extract_if(first..=tag, |_| true) {
            if let Mode::Commit(settles) = &mut mode {
                let entry = self.channel.consumers.unacked.take(tag);
                settles.extend(entry.map(|entry| (entry, verdict)));
            } else {
                self.channel.settle(tag, verdict, &mut self.client, cx);
            }
        }
        self.answer(head);
        Ok(())
    }
}
