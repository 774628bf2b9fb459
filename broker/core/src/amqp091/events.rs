//! Passes the responses of shards to their channels, and writes queued confirms and deliveries.
//!
//! Invariant: an event for a channel, consumer or request that no longer exists is harmless.

use bytes::Bytes;
use warren_protocol::ReplyCode;

use super::Session;
use super::channel::{Channel, Mode, Wait};
use super::connection::ConnectionState;
use super::consume::deliver::FrameEncoder;
use super::fault::Fault;
use crate::client::Outgoing;
use crate::discards::Discard;
use crate::dispatch::publish::ConfirmRun;
use crate::dispatch::reply_address::ReplyAddress;
use crate::endpoint::channel_of;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::shard::effect::Effect;

impl Session {
    pub(super) fn handle_effect(&mut self, effect: Effect, cx: &mut StepContext<'_, '_>) {
        match effect {
            Effect::GetResult {
                token,
                message,
                ready,
                ..
            } => self.with_channel(token, cx, |channel, conn, cx| {
                Ok(channel.handle_get_response(token, message, ready, conn, cx))
            }),
            Effect::Attached { token, .. } => {
                self.with_channel(token, cx, |channel, conn, cx| {
                    Ok(channel.attached(token, conn, cx))
                });
            }
            Effect::Refused { token, refusal, .. } => {
                self.with_channel(token, cx, |channel, conn, _| {
                    match channel.refused(token, refusal, conn) {
                        Some(fault) => Err(fault),
                        None => Ok(false),
                    }
                });
            }
            Effect::Detached { token, .. } if self.has_ended(token) => {}
            Effect::Detached { token, .. } => {
                self.with_channel(token, cx, |channel, conn, _| {
                    channel.detached(token, conn);
                    Ok(false)
                });
            }
            Effect::ConsumerTimeout { number, .. } => self.gets_timed_out(number),
            Effect::Settled { token, .. } => {
                self.with_channel(token, cx, |channel, conn, cx| {
                    channel.settled(token, conn, cx)
                });
            }
            Effect::Reply { token, .. } => {
                self.with_channel(token, cx, |channel, conn, _| {
                    channel.get_refused(token, conn)
                });
            }
            Effect::Deliver { .. }
            | Effect::Cancelled { .. }
            | Effect::Closed { .. }
            | Effect::Dropped { .. }
            | Effect::Outdated { .. }
            | Effect::RouteRequest(_)
            | Effect::CatchUp { .. }
            | Effect::DeadLetters { .. }
            | Effect::StoredInHistory { .. }
            | Effect::Copies { .. } => {}
        }
    }

    /// Runs `act` on the channel that made the request. If `act` returns true, the channel's wait
    /// has ended and its held frames are handled.
    pub(super) fn with_channel(
        &mut self,
        token: Token,
        cx: &mut StepContext<'_, '_>,
        act: impl FnOnce(
            &mut Channel,
            &mut ConnectionState,
            &mut StepContext<'_, '_>,
        ) -> Result<bool, Fault>,
    ) {
        let number = channel_of(token);
        let Some(channel) = self.channels.open_mut(number) else {
            return;
        };
        match act(channel, &mut self.conn, cx) {
            Ok(true) => self.replay(number, cx),
            Ok(false) => {}
            Err(fault) => self.fail_and_replay(number, &fault, cx),
        }
    }

    /// Fails a channel and then handles its held frames, which may include the client's
    /// channel.close.
    pub(crate) fn fail_and_replay(
        &mut self,
        number: u16,
        fault: &Fault,
        cx: &mut StepContext<'_, '_>,
    ) {
        let held = match self.channels.open_mut(number) {
            Some(channel) => {
                self.conn.buffered.held_bytes -= channel.held.len();
                std::mem::take(&mut channel.held)
            }
            None => return,
        };
        self.fail_on(number, fault, cx);
        self.replay_frames(number, &held, cx);
    }

    /// Resumes the channels whose awaited publishes have their outcomes.
    pub(super) fn publishes_awaited(&mut self, cx: &mut StepContext<'_, '_>) {
        for number in std::mem::take(&mut self.conn.wire.awaiting) {
            let Some(channel) = self.channels.open_mut(number) else {
                continue;
            };
            match channel.wait.as_deref() {
                Some(Wait::Publishes) => {
                    if channel.producer.has_published(&self.conn.endpoint) {
                        channel.wait = None;
                    } else {
                        self.conn.await_publishes(number);
                    }
                }
                Some(Wait::Commit { .. }) => match channel.commit_progress(&mut self.conn, cx) {
                    Ok(()) => {
                        if channel.wait.is_some() {
                            self.conn.await_publishes(number);
                        }
                    }
                    Err(fault) => self.fail_and_replay(number, &fault, cx),
                },
                _ => {}
            }
            self.replay(number, cx);
        }
    }

    /// Resumes all channels after publishers are unblocked.
    pub(crate) fn resume_channels(&mut self, cx: &mut StepContext<'_, '_>) {
        let held: Vec<u16> = self
            .channels
            .iter()
            .filter(|channel| channel.wait.is_none() && !channel.held.is_empty())
            .map(|channel| channel.number)
            .collect();
        for number in held {
            self.replay(number, cx);
        }
    }

    /// Writes the confirms for all known outcomes.
    pub(crate) fn flush_confirms(&mut self) {
        for at in 0..self.conn.wire.unconfirmed.len() {
            let number = self.conn.wire.unconfirmed[at];
            if let Some(channel) = self.channels.open_mut(number) {
                channel.flush_confirms(&mut self.conn);
            }
        }
        self.conn.wire.unconfirmed.clear();
    }

    /// Writes an entry of the delivery queue.
    #[inline]
    pub(super) fn write_outgoing(&mut self, next: Outgoing, cx: &mut StepContext<'_, '_>) {
        let (conn, channels) = (&mut self.conn, &mut self.channels);
        match next {
            Outgoing::Messages { number, messages } => {
                if let Some(channel) = conn.endpoint.holders.get(number).map(|it| it.channel)
                    && let Some(open) = channels.open_mut(channel)
                {
                    let encoder = &mut FrameEncoder::new(conn, channel);
                    conn.deliver(&mut open.consumers, number, messages, encoder, cx);
                }
            }
            Outgoing::Resume { channel } => {
                if let Some(open) = channels.open_mut(channel) {
                    let encoder = &mut FrameEncoder::new(conn, channel);
                    conn.deliver_held(&mut open.consumers, encoder, cx);
                }
            }
            Outgoing::Detached { channel, number } => {
                if let Some(open) = self.channels.open_mut(channel)
                    && open.cancelled(number, &mut self.conn, cx)
                {
                    self.replay(channel, cx);
                }
            }
            Outgoing::Cancelled { number } => self.queue_gone(number, cx),
            Outgoing::Drained { number, .. } => {
                let channel = conn.endpoint.holders.get(number).map(|it| it.channel);
                if let Some(open) = channel.and_then(|it| channels.open_mut(it)) {
                    conn.end_recall(&mut open.consumers, number, cx);
                }
            }
            Outgoing::Ended { number } => {
                let channel = self.conn.endpoint.holders.get(number).map(|it| it.channel);
                if let Some(open) = channel.and_then(|it| self.channels.open_mut(it)) {
                    open.ended(number, &mut self.conn, cx);
                }
            }
            Outgoing::Overdue { number, timeout } => self.overdue(number, timeout, cx),
            Outgoing::Reply { address, message } => self.write_reply(address, message),
        }
    }

    fn queue_gone(&mut self, number: u32, cx: &mut StepContext<'_, '_>) {
        let Some(channel) = self.conn.endpoint.holders.get(number).map(|h| h.channel) else {
            return;
        };
        if let Some(open) = self.channels.open_mut(channel)
            && !open.defer_cancel(number)
            && open.queue_gone(number, &mut self.conn, cx)
        {
            self.replay(channel, cx);
        }
    }

    /// Handles the timeout of messages from `basic.get`, which the shard has requeued. The holder
    /// stays, because another message may be in flight.
    fn gets_timed_out(&mut self, number: u32) {
        let Some(holding) = self.conn.endpoint.holders.get_mut(number) else {
            return;
        };
        holding.outstanding = 0;
        holding.spans = Default::default();
        if let Some(channel) = self.channels.open_mut(holding.channel) {
            channel.disown(number);
        }
    }

    /// Cancels a consumer that has timed out. If the client does not support cancel notifications,
    /// its channel is closed instead, as in RabbitMQ. Otherwise it would never notice.
    fn overdue(&mut self, number: u32, timeout: u64, cx: &mut StepContext<'_, '_>) {
        let Some(number_of_channel) = self.conn.endpoint.holders.get(number).map(|it| it.channel)
        else {
            return;
        };
        let consumes = self.conn.endpoint.holders.is_active(number);
        if self.conn.wire.cancel_notify || !consumes {
            self.queue_gone(number, cx);
            return;
        }
        let text = if timeout == Effect::REVOKED {
            "unacknowledged deliveries were revoked because the queue lost its replicas".to_owned()
        } else {
            format!(
                "delivery acknowledgement on channel {number_of_channel} timed out. Timeout value \
                 used: {timeout} ms. This timeout value can be configured, see consumers doc guide \
                 to learn more"
            )
        };
        let fault = Fault::new(ReplyCode::PreconditionFailed, text);
        self.fail_and_replay(number_of_channel, &fault, cx);
    }

    fn write_reply(&mut self, address: ReplyAddress, message: Bytes) {
        if let Some(channel) = self.channels.open_mut(address.channel) {
            channel.write_reply(address, message, &mut self.conn);
        } else {
            self.conn.endpoint.counters().discards[Discard::ConsumerGone] += 1;
        }
    }
}

impl Channel {
    /// Applies the outcome of a batch to a run of this channel's publishes.
    pub(super) fn published(
        &mut self,
        run: &ConfirmRun,
        refused: bool,
        conn: &mut ConnectionState,
    ) {
        match &mut self.mode {
            // Publishes without confirms are in no run. `Endpoint::batch_refused` reports their
            // refusal.
            Mode::Plain => {}
            Mode::Confirm(confirms) => confirms.tracker.batch_done(run, refused),
            Mode::Transaction(_) if refused => self.commit_refused(),
            Mode::Transaction(_) => {}
        }
        self.confirms_changed(conn);
    }
}

impl ConnectionState {
    /// Registers a channel to be checked whenever a batch of publishes has its outcome.
    pub(crate) fn await_publishes(&mut self, channel: u16) {
        if !self.wire.awaiting.contains(&channel) {
            self.wire.awaiting.push(channel);
        }
    }
}
