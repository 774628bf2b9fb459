//! Asks a queue's leader about a message that seems to have expired in the connection.
//!
//! Invariant: deliveries wait for the answer. A wrong clock therefore neither drops a message nor
//! lets later ones overtake it (rule 12).

use super::{CHANNEL, MqttSession};
use crate::endpoint::context::StepContext;
use crate::ids::{MessageId, Token};
use crate::shard::mqtt::LIFETIMES_SINCE;
use crate::topology::Destination;

/// The latest question, and then its answer.
pub(super) struct ExpiryCheck {
    consumer_tag: Box<[u8]>,
    first: MessageId,
    state: State,
}

enum State {
    Unsent,
    Asked(Token),
    /// The remaining milliseconds of the ids from `first` on, and this node's time of arrival.
    Answered(Vec<u32>, u64),
}

/// Whether the message has expired. `None` means that it waits for the leader's answer.
#[cold]
pub(super) fn has_expired(
    check: &mut Option<Box<ExpiryCheck>>,
    (consumer_tag, id): (&[u8], MessageId),
    now: u64,
) -> Option<bool> {
    if let Some(known) = check {
        let State::Answered(lifetimes, at) = &known.state else {
            return None;
        };
        let offset = id.0.checked_sub(known.first.0);
        let offset = offset.filter(|_| *known.consumer_tag == *consumer_tag);
        match offset.and_then(|it| lifetimes.get(usize::try_from(it).ok()?)) {
            Some(0) => return Some(true),
            Some(millis) if now.abs_diff(*at) < u64::from(*millis) => return Some(false),
            _ => {}
        }
    }
    *check = Some(Box::new(ExpiryCheck {
        consumer_tag: consumer_tag.into(),
        first: id,
        state: State::Unsent,
    }));
    None
}

impl MqttSession {
    /// Sends the question at which deliveries have just stopped.
    #[cold]
    pub(super) fn ask_about_expiry(&mut self, cx: &mut StepContext<'_, '_>) {
        let check = self.window.expiry_check.as_mut();
        let Some(check) = check.filter(|it| matches!(it.state, State::Unsent)) else {
            return;
        };
        let (first, token) = (check.first, self.client.endpoint.token(CHANNEL));
        check.state = State::Asked(token);
        let holders = &self.client.endpoint.holders;
        let number = holders.find(CHANNEL, &check.consumer_tag);
        match number.and_then(|it| holders.get(it)) {
            Some(it) if cx.env.topology.cluster_version() >= LIFETIMES_SINCE => {
                let (shard, queue) = (it.shard, it.queue);
                self.store()
                    .lifetimes(Destination { shard, queue }, first, token, cx.work);
            }
            // An older leader redelivers the message if it has not expired.
            _ => self.handle_lifetimes(token, vec![0], cx),
        }
    }

    pub(super) fn handle_lifetimes(
        &mut self,
        token: Token,
        lifetimes: Vec<u32>,
        cx: &mut StepContext<'_, '_>,
    ) {
        if let Some(check) = &mut self.window.expiry_check
            && matches!(check.state, State::Asked(asked) if asked == token)
        {
            check.state = State::Answered(lifetimes, (self.client.endpoint.options.clock)());
            self.resume_deliveries(cx);
        }
    }

    /// Frees an answer, which an idle connection does not need.
    pub(super) fn trim_expiry_check(&mut self) {
        let check = &mut self.window.expiry_check;
        check.take_if(|it| matches!(it.state, State::Answered(..)));
    }
}
