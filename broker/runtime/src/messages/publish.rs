//! Publishes messages and waits for the confirm of each.

use std::sync::Arc;

use warren_broker_core::endpoint::internal::{Confirm, NewMessage, Request, Response};
use warren_cluster::task::BoxFuture;
use warren_protocol::limits::FRAME_OVERHEAD_BYTES;
use warren_protocol::{DecodeError, FrameKind, ShortString, content};

use super::driver::Driver;
use super::{Caller, Error, Message, permit, short};
use crate::broker::Broker;

/// Publishes a message and waits until its queues have stored it. Returns whether it was routed.
///
/// # Errors
/// After [`Error::Rejected`] and [`Error::TimedOut`], some queues may have the message.
pub fn publish<'a>(
    broker: &'a Arc<Broker>,
    caller: &'a Caller,
    message: Message,
) -> BoxFuture<'a, Result<bool, Error>> {
    Box::pin(async move {
        let mut publisher = Publisher::open(broker, caller, false)?;
        // A throttled caller waits without a permit, because all tenants share those.
        if let Some(at) = publisher.driver.session.short_quota_wait(broker.now()) {
            tokio::time::sleep_until(broker.tokio_instant(at)).await;
        }
        let _permit = permit(broker, caller).await?;
        match publisher.publish(&[message]).await.remove(0) {
            Ok(()) => Ok(true),
            Err(Error::Unroutable) => Ok(false),
            Err(error) => Err(error),
        }
    })
}

pub(super) struct Publisher {
    pub(super) driver: Driver,
    frame_max: u32,
    /// If set, every message goes to this queue and keeps its own exchange and routing key.
    pub(super) queue: Option<ShortString>,
}

impl Publisher {
    /// With `is_move`, `CC` headers and interceptors do not apply.
    pub(super) fn open(
        broker: &Arc<Broker>,
        caller: &Caller,
        is_move: bool,
    ) -> Result<Self, Error> {
        Ok(Self {
            driver: Driver::open(broker, caller, is_move)?,
            frame_max: broker.config().connections.frame_max,
            queue: None,
        })
    }

    /// Returns one result per message. The publisher must not be used again after any error.
    pub(super) async fn publish(&mut self, messages: &[Message]) -> Vec<Result<(), Error>> {
        let mut confirms = vec![None; messages.len()];
        let ended = self.send(messages, &mut confirms).await;
        let unconfirmed = ended.err().unwrap_or(Error::TimedOut);
        let result = |confirm| match confirm {
            Some(Confirm::Stored) => Ok(()),
            Some(Confirm::Unroutable) => Err(Error::Unroutable),
            Some(Confirm::Refused) => Err(Error::Rejected),
            None => Err(unconfirmed.clone()),
        };
        confirms.into_iter().map(result).collect()
    }

    /// Publishes up to the first message that AMQP cannot carry, and collects the confirms.
    async fn send(
        &mut self,
        messages: &[Message],
        confirms: &mut [Option<Confirm>],
    ) -> Result<(), Error> {
        let mut sent = 0;
        let checked = messages.iter().try_for_each(|message| {
            let mut message = checked(message, self.frame_max)?;
            if let Some(queue) = &self.queue {
                message.stored_address = Some((message.exchange, message.routing_key));
                (message.exchange, message.routing_key) = (ShortString::default(), queue.clone());
            }
            self.driver.submit(Request::Publish { id: sent, message });
            sent += 1;
            Ok(())
        });
        for _ in 0..sent {
            if let Response::Published { id, confirm } = self.driver.response().await? {
                confirms[id as usize] = Some(confirm);
            }
        }
        checked
    }
}

/// Refuses a message that could not be delivered over AMQP, where the properties fill one frame.
fn checked(message: &Message, frame_max: u32) -> Result<NewMessage, Error> {
    let exchange = short("exchange's name", &message.exchange)?.to_short_string();
    let routing_key = short("routing key", &message.routing_key)?.to_short_string();
    let header_bytes = content::HEADER_BYTES + message.properties.len();
    if header_bytes > frame_max as usize {
        let error = DecodeError::FrameTooLarge {
            kind: FrameKind::Header as u8,
            payload_bytes: u32::try_from(header_bytes).unwrap_or(u32::MAX),
            payload_bytes_limit: frame_max.saturating_sub(FRAME_OVERHEAD_BYTES),
        };
        return Err(Error::refused(error.reply_code(), &error.to_string()));
    }
    Ok(NewMessage {
        stored_address: None,
        is_migrated: false,
        exchange,
        routing_key,
        properties: message.properties.clone(),
        native: message.native.clone(),
        body: message.body.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn properties_larger_than_a_frame_are_refused() {
        let check = |bytes| {
            let message = Message {
                properties: vec![0; bytes].into(),
                ..Message::default()
            };
            checked(&message, 4096)
                .map(drop)
                .map_err(|it| it.to_string())
        };
        assert_eq!(check(4084), Ok(()));
        assert!(check(4085).is_err_and(|it| it.contains("frame_too_large,4097,4088")));
    }
}
