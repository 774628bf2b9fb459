//! An AMQP 0-9-1 connection with its channels, without the socket.
//!
//! The session translates between frames and [`crate::client`], which has the parts that all
//! protocols share. `connection/` has the handshake, framing and closing, `channel/` the method
//! dispatch and declarations, and `publish/` and `consume/` the two message paths.
//!
//! Invariant: a channel error does not affect other channels.

mod channel;
mod connection;
mod consume;
mod events;
mod fault;
mod port;
mod publish;

#[cfg(test)]
pub(crate) mod tests;

use warren_cluster_core::batch::Outcome;
use warren_protocol::frame::HEARTBEAT;
use warren_protocol::methods::ConnectionUpdateSecretOk;

use self::channel::Channel;
use self::channel::table::ChannelTable;
use self::connection::frames::PartialFrame;
use self::connection::handshake::Handshake;
use self::connection::{ConnectionState, WireState};
use self::fault::Fault;
use self::publish::publish_fault;
use crate::auth::LoginError;
use crate::client::{
    Ahead, Cause, Client, EntryError, Handler, Lifecycle as _, Outgoing, SessionInfo,
};
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::consumer::unacked::Unacked;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::Producer;
use crate::exception::Exception;
use crate::ids::Token;
use crate::operations::Answer;
use crate::shard::effect::Effect;

pub use self::port::{AmqpSession, OpenAmqp10};

/// A client connection that speaks AMQP 0-9-1.
pub(crate) struct Session {
    conn: ConnectionState,
    channels: ChannelTable,
    handshake: Option<Box<Handshake>>,
    partial_frame: Option<PartialFrame>,
}

impl Session {
    pub(crate) fn new(client: Client) -> Self {
        let wire = WireState {
            frame_max: client.options.initial_frame_max,
            channel_max: client.options.channel_max,
            ..WireState::default()
        };
        Self {
            conn: client.with(wire),
            channels: ChannelTable::default(),
            handshake: None,
            partial_frame: None,
        }
    }
}

impl Handler for Session {
    type State = WireState;

    const HEARTBEAT: &'static [u8] = &HEARTBEAT;

    #[inline]
    fn client(&self) -> &ConnectionState {
        &self.conn
    }

    #[inline]
    fn client_mut(&mut self) -> &mut ConnectionState {
        &mut self.conn
    }

    fn split(
        &mut self,
    ) -> (
        &mut ConnectionState,
        impl Iterator<Item = (&mut Producer, &mut Consumers)>,
    ) {
        let channels = self.channels.iter_mut().map(Channel::counted_halves);
        (&mut self.conn, channels)
    }

    fn describe(&self, info: &mut SessionInfo) {
        info.frame_max = self.conn.wire.frame_max;
        info.channel_max = self.conn.wire.channel_max;
        info.channels = self.channels.iter().map(Channel::info).collect();
    }

    fn read(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        self.conn.wire.close_ok_unsent &= !self.conn.outbox.is_empty();
        self.handle_frames(input, cx)
    }

    fn read_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        self.read_frame_ahead(input, cx)
    }

    fn count_unconfirmed(&mut self, input: &[u8]) -> u64 {
        self.unconfirmed_messages(input)
    }

    fn logged_in(&mut self, result: Result<(), LoginError>, cx: &mut StepContext<'_, '_>) {
        self.answer_login(result, cx);
    }

    fn entered(&mut self, _cx: &mut StepContext<'_, '_>) {
        self.complete_handshake();
    }

    fn entry_refused(&mut self, _: &str, refusal: EntryError, cx: &mut StepContext<'_, '_>) {
        self.fail_on(0, &Fault::from(refusal.error).of((10, 40)), cx);
    }

    fn renewed(&mut self, result: Result<(), Exception>, cx: &mut StepContext<'_, '_>) {
        match result {
            Ok(()) => ConnectionUpdateSecretOk.encode_frame(0, self.conn.out()),
            Err(error) => {
                self.requeue_all(cx);
                self.fail_on(0, &Fault::from(error).of((10, 70)), cx);
            }
        }
    }

    fn operation_done(
        &mut self,
        token: Token,
        result: Result<Answer, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.with_channel(token, cx, |channel, conn, _| {
            channel.operation_done(token, result, conn)
        });
    }

    #[inline]
    fn published(&mut self, run: &ConfirmRun, is_refused: bool) {
        if let Some(channel) = self.channels.open_mut(run.channel)
            && channel.producer.incarnation == run.incarnation
        {
            channel.published(run, is_refused, &mut self.conn);
        }
    }

    fn effect(&mut self, effect: Effect, cx: &mut StepContext<'_, '_>) {
        self.handle_effect(effect, cx);
    }

    #[inline]
    fn write_confirms(&mut self, _cx: &mut StepContext<'_, '_>) {
        self.flush_confirms();
    }

    #[inline]
    fn write(&mut self, next: Outgoing, cx: &mut StepContext<'_, '_>) {
        self.write_outgoing(next, cx);
    }

    fn fail(&mut self, error: Exception, cause: Cause, cx: &mut StepContext<'_, '_>) {
        match cause {
            Cause::Forced | Cause::Other => self.fail_on(0, &error.into(), cx),
            Cause::Publish => self.fail_connection(&publish_fault(error), cx),
            Cause::Stream { channel } => {
                self.fail_and_replay(channel, &Fault::from(error).of((60, 20)), cx);
            }
        }
    }

    fn release(&mut self, cx: &mut StepContext<'_, '_>) {
        // The rest of a partial frame is discarded together with the other deferred input.
        self.partial_frame.take_if(|_| self.conn.defers_rest());
        self.fail_deliveries(cx);
        self.release_channels(cx);
    }

    fn uncommitted_deliveries(&self) -> Vec<Unacked> {
        self.channels
            .iter()
            .flat_map(Channel::uncommitted_deliveries)
            .collect()
    }

    fn is_busy(&self) -> bool {
        self.channels.iter().any(Channel::is_busy)
    }

    fn resume(&mut self, cx: &mut StepContext<'_, '_>) {
        self.resume_channels(cx);
    }

    fn batch_done(&mut self, _number: u64, _outcome: Outcome, cx: &mut StepContext<'_, '_>) {
        self.publishes_awaited(cx);
        if self.conn.buffered.held_bytes > 0 && !self.conn.endpoint.publisher.is_at_limit() {
            self.wake(cx);
        }
    }

    fn caught_up(&mut self, token: Token, is_known: bool, cx: &mut StepContext<'_, '_>) {
        self.with_channel(token, cx, |channel, _, _| {
            Ok(channel.has_caught_up(token, is_known))
        });
    }

    fn poll(&mut self, cx: &mut StepContext<'_, '_>) {
        self.check_waits(cx);
    }

    fn drained(&mut self, cx: &mut StepContext<'_, '_>) {
        self.send_close_ok(cx);
    }

    fn consumer_forbidden(&mut self, number: u32, error: Exception, cx: &mut StepContext<'_, '_>) {
        self.end_consumer(number, error.into(), cx);
    }

    fn unblock(&mut self) {
        self.conn.unblock();
    }

    fn partial_message(&self) -> Option<u16> {
        let begun = self.channels.iter().find(|it| it.has_begun_body());
        begun.map(|it| it.number)
    }

    fn channel_count(&self) -> u32 {
        self.channels.iter().count() as u32
    }

    #[inline]
    fn changed_reply_consumers(&mut self) -> Option<Vec<(u16, u64)>> {
        std::mem::take(&mut self.conn.wire.replies_changed).then(|| {
            let channels = self.channels.iter();
            let consumers = channels.filter_map(|it| Some((it.number, it.reply.as_ref()?.nonce)));
            consumers.collect()
        })
    }

    #[inline]
    fn step_ended(&mut self) {
        self.conn.notify_blocked();
        if !self.conn.wire.catching_up.is_empty() {
            self.record_received_frames();
        }
    }

    fn trim(&mut self) {
        self.conn.wire.unconfirmed.shrink_to_fit();
        self.channels.iter_mut().for_each(Channel::trim);
    }
}
