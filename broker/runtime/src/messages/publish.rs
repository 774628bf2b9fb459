//! Publishing with confirms, and what became of each message.

use std::sync::Arc;

use warren_protocol::methods::{BasicPublish, ConfirmSelect};
use warren_protocol::{Properties, content};

use super::client::{CHANNEL, Client, Reply};
use super::{Caller, Error, Message, place, short};
use crate::broker::Broker;

/// Publishes a message and waits until its queues have it; gives whether there were any.
///
/// # Errors
/// After [`Error::Rejected`] and [`Error::TimedOut`] some queues may have it.
pub async fn publish(
    broker: &Arc<Broker>,
    caller: &Caller,
    message: Message,
) -> Result<bool, Error> {
    let _place = place(broker, caller).await?;
    let mut publisher = Publisher::new(Client::open(broker, caller, false)?);
    match publisher.publish(&[message]).await.remove(0) {
        Ok(()) => Ok(true),
        Err(Error::Unroutable) => Ok(false),
        Err(error) => Err(error),
    }
}

pub(super) struct Publisher {
    client: Client,
    /// How many have been published.
    published: u64,
}

impl Publisher {
    pub(super) fn new(mut client: Client) -> Self {
        ConfirmSelect { nowait: true }.encode_frame(CHANNEL, &mut client.input);
        Self {
            client,
            published: 0,
        }
    }

    /// Gives for each message whether its queues have it. After an error this is of no more use.
    pub(super) async fn publish(&mut self, messages: &[Message]) -> Vec<Result<(), Error>> {
        let (mut confirms, mut returned) = (vec![None; messages.len()], Vec::new());
        let ended = self.send(messages, &mut confirms, &mut returned).await;
        let unconfirmed = ended.err().unwrap_or(Error::TimedOut);
        let outcome = |confirm| match confirm {
            Some(true) => Ok(()),
            Some(false) => Err(Error::Rejected),
            None => Err(unconfirmed.clone()),
        };
        let mut outcomes: Vec<_> = confirms.into_iter().map(outcome).collect();
        // A return has no number and is confirmed too. Of equal messages any can stand for it.
        for message in returned {
            let mut all = messages.iter().zip(&mut outcomes);
            if let Some((_, outcome)) =
                all.find(|(it, outcome)| outcome.is_ok() && same(it, &message))
            {
                *outcome = Err(Error::Unroutable);
            }
        }
        outcomes
    }

    async fn send(
        &mut self,
        messages: &[Message],
        confirms: &mut [Option<bool>],
        returned: &mut Vec<Message>,
    ) -> Result<(), Error> {
        let before = self.published;
        for message in messages {
            self.encode(message)?;
        }
        while confirms.contains(&None) {
            match self.client.reply().await? {
                Reply::Returned(message) => returned.push(message),
                Reply::Confirm {
                    tag,
                    multiple,
                    is_ack,
                } => {
                    let numbered = (before + 1..).zip(confirms.iter_mut());
                    for (_, confirm) in
                        numbered.filter(|(it, _)| *it == tag || multiple && *it < tag)
                    {
                        confirm.get_or_insert(is_ack);
                    }
                }
                Reply::Got(_) | Reply::Empty | Reply::Committed => {}
            }
        }
        Ok(())
    }

    fn encode(&mut self, message: &Message) -> Result<(), Error> {
        let publish = BasicPublish {
            exchange: short("exchange's name", &message.exchange)?,
            routing_key: short("routing key", &message.routing_key)?,
            mandatory: true,
            immediate: false,
        };
        let frame_max = self.client.frame_max();
        let (out, properties) = (
            &mut self.client.input,
            Properties::from_raw(&message.properties),
        );
        publish.encode_frame(CHANNEL, out);
        content::encode(out, CHANNEL, properties, &message.body, frame_max);
        self.published += 1;
        Ok(())
    }
}

/// Whether a return is that of this message: it has the properties as they were published.
fn same(message: &Message, returned: &Message) -> bool {
    message.routing_key == returned.routing_key
        && message.body == returned.body
        && Properties::from_raw(&message.properties) == Properties::from_raw(&returned.properties)
}
