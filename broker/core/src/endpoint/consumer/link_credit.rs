//! Consumers whose client grants an exact number of deliveries, as in AMQP 1.0 (decision 0131).
//!
//! The shard gets no more credit than the client has granted. A *recall* asks the shard to use its
//! credit now and to give up the rest. It serves both a drain and a reduction of the credit.
//!
//! Invariant: between the start of a recall and [`Consumers::end_recall`], the protocol does not
//! call [`Endpoint::set_link_credit`].

use warren_cluster_core::broken;

use super::Consumers;
use crate::dispatch::settle::single;
use crate::dispatch::work::Work;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::shard::input::{Input, Verdict};

impl Endpoint {
    /// Passes on the credit that the client has left. Call it after every change, including
    /// deliveries. Returns a token if a recall has started.
    pub(crate) fn set_link_credit(
        &mut self,
        number: u32,
        credit: u32,
        drains: bool,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<Token> {
        let (window, holder) = (self.options.window, self.holder(number));
        let holding = self.holders.get_mut(number)?;
        let (queue, shard, channel) = (holding.queue, holding.shard, holding.channel);
        if holding.stream.is_some() {
            // A read needs free capacity, so the recall waits until the last page is written.
            let recalls = drains && holding.window == 0;
            self.set_stream_credit(number, credit, recalls);
            return recalls.then(|| self.token(channel));
        }
        let recalls = drains || holding.window > credit;
        let messages = credit.min(window.messages).saturating_sub(holding.window);
        let least = if credit > window.messages {
            window.messages / 2
        } else {
            1
        };
        if drains || messages >= least || holding.written_bytes >= window.bytes / 2 {
            holding.window += messages;
            let bytes = std::mem::take(&mut holding.written_bytes);
            self.request(
                shard,
                Input::Credit {
                    queue,
                    holder,
                    messages,
                    bytes,
                },
                cx.work,
            );
        }
        let token = recalls.then(|| self.token(channel))?;
        self.request(
            shard,
            Input::Drain {
                queue,
                holder,
                token,
            },
            cx.work,
        );
        Some(token)
    }
}

impl Consumers {
    /// Ends a recall of the channel's only consumer, after all deliveries that preceded its answer.
    /// Requeues the messages for which the client has no credit, and returns their number.
    pub(crate) fn end_recall(
        &mut self,
        number: u32,
        endpoint: &mut Endpoint,
        work: &mut Work,
    ) -> u64 {
        let holder = endpoint.holder(number);
        // The held messages of a stream stay, because they are not withheld from other consumers.
        let Some(holding) = endpoint
            .holders
            .get_mut(number)
            .filter(|it| it.stream.is_none())
        else {
            return 0;
        };
        if !broken!("amqp10_recalled_credit_kept") {
            holding.window = 0;
        }
        let mut count = 0;
        for message in self
            .held
            .take()
            .into_iter()
            .flat_map(|it| it.deliveries)
            .flat_map(|it| it.1)
        {
            holding.written_bytes += message.message.len() as u64;
            let requeue = single(holding.queue, holder, message.id, Verdict::Unsent);
            endpoint.settles.add(holding.shard, requeue, work);
            count += 1;
        }
        count
    }
}
