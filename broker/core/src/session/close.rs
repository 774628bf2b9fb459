//! How channels and connections end: by the client, by an error, by the node, by silence.
//!
//! Invariants:
//! - a channel's error gives back what that channel held and nothing else;
//! - behind channel.close and connection.close nothing is said but their answers;
//! - who asked for the end closes the socket, or has had its time to do so;
//! - the client's own close is answered when all that it published before has its outcome, and the
//!   queues that were its own are gone.

use warren_cluster_core::ids::ShardId;
use warren_protocol::frame::Frame;
use warren_protocol::methods::{
    ChannelClose, ConnectionClose, ConnectionCloseOk, ConnectionUpdateSecretOk,
};
use warren_protocol::{FrameKind, Method, ReplyCode, ShortStr, reply_text};

use super::channels::Slot;
use super::common::{Common, Turn};
use super::fault::Fault;
use super::holders::Holding;
use super::{Phase, Session, lookup};
use crate::definitions::Store;
use crate::dispatch::work::Work;
use crate::exception::Scope;
use crate::ids::{MessageId, Token};
use crate::operations;
use crate::shard::input::{Input, Settle, Verdict};

impl Session {
    /// Says what went wrong and ends what it went wrong in.
    pub(super) fn fail(&mut self, channel: u16, fault: &Fault, turn: &mut Turn<'_, '_>) {
        match (fault.exception.scope, channel) {
            (Scope::Channel, 1..) => self.fail_channel(channel, fault, turn),
            (Scope::Channel, 0) | (Scope::Connection, _) => self.fail_connection(fault, turn),
        }
    }

    fn fail_channel(&mut self, number: u16, fault: &Fault, turn: &mut Turn<'_, '_>) {
        if let Some(channel) = self.channels.open_mut(number) {
            channel.release(&mut self.common, turn);
        }
        let text = reply_text(fault.exception.code, &fault.exception.text);
        let close = ChannelClose {
            reply_code: fault.exception.code.code(),
            reply_text: ShortStr::truncated(&text),
            class_id: fault.ids.0,
            method_id: fault.ids.1,
        };
        close.encode_frame(number, self.common.out());
        self.channels.set(number, Slot::Closing);
    }

    fn fail_connection(&mut self, fault: &Fault, turn: &mut Turn<'_, '_>) {
        match self.phase {
            Phase::Closing { .. } | Phase::Finished => return,
            // All is said: nobody has to wait for it.
            Phase::Leaving { .. } => {
                self.phase = Phase::Finished;
                return;
            }
            Phase::Handshake(_) | Phase::Open | Phase::Draining { .. } => {}
        }
        self.release_all(turn);
        let text = reply_text(fault.exception.code, &fault.exception.text);
        let close = ConnectionClose {
            reply_code: fault.exception.code.code(),
            reply_text: ShortStr::truncated(&text),
            class_id: fault.ids.0,
            method_id: fault.ids.1,
        };
        close.encode_frame(0, self.common.out());
        let deadline = turn.now.plus_millis(self.common.options.close_timeout_ms);
        let deaf = false;
        self.phase = Phase::Closing { deadline, deaf };
    }

    /// The node ends the connection.
    pub(super) fn force_close(&mut self, text: &str, turn: &mut Turn<'_, '_>) {
        if let Phase::Handshake(handshake) = &self.phase
            && !handshake.may_be_told()
        {
            self.finish(turn);
            return;
        }
        self.hand_back(turn);
        self.fail_connection(&Fault::new(ReplyCode::ConnectionForced, text), turn);
    }

    /// What the client has goes back, and it is not to blame for that: these deliveries have not
    /// failed. None of it comes to this connection again.
    fn hand_back(&mut self, turn: &mut Turn<'_, '_>) {
        if self.released {
            return;
        }
        let common = &mut self.common;
        common.settles.flush(turn.work);
        for holding in common.holders.iter() {
            common.give_back(holding, turn.work);
        }
    }

    /// The end, without another word.
    pub(super) fn finish(&mut self, turn: &mut Turn<'_, '_>) {
        self.release_all(turn);
        self.phase = Phase::Finished;
    }

    /// Answers the client's connection.close, and leaves it to the client to close the socket.
    pub(super) fn let_go(&mut self, turn: &mut Turn<'_, '_>) {
        self.release_all(turn);
        ConnectionCloseOk.encode_frame(0, self.common.out());
        let deadline = turn.now.plus_millis(self.common.options.close_timeout_ms);
        self.phase = Phase::Leaving { deadline };
    }

    /// Gives back all that the session holds of the node's.
    fn release_all(&mut self, turn: &mut Turn<'_, '_>) {
        if self.released {
            return;
        }
        self.released = true;
        let common = &mut self.common;
        common.announce_consumers_gone(None, turn);
        for number in std::mem::take(&mut common.unconfirmed) {
            if let Some(channel) = self.channels.open_mut(number) {
                channel.flush_confirms(common);
            }
        }
        common.settles.flush(turn.work);
        let mut shards: Vec<ShardId> = common.holders.iter().map(|h| h.shard).collect();
        shards.sort_unstable();
        shards.dedup();
        let session = common.id;
        for shard in shards {
            turn.work.ask(shard, Input::SessionGone { session });
        }
        common.count_undelivered(None);
        common.holders.extract(|_| true);
        common.deliveries = std::collections::VecDeque::new();
        common.routing = None;
        for channel in self.channels.iter_mut() {
            channel.release(common, turn);
        }
        self.channels.clear();
        if self.common.login.is_some() {
            self.common
                .announce("connection.closed", turn, |_, headers| headers);
        }
        if std::mem::take(&mut self.common.is_counted) {
            operations::limits::tell(self.common.id, None, None, turn.work);
        }
        self.give_up_queues(turn);
    }

    /// Deletes the connection's own queues, as far as the topology shows them.
    pub(super) fn give_up_queues(&mut self, turn: &mut Turn<'_, '_>) {
        let common = &mut self.common;
        if common.login.is_some() {
            let token = common.token(0);
            let topology = turn.env.topology;
            let answers = operations::end_session(topology, common.id, token, turn.work);
            common.leaving.extend(std::iter::repeat_n(token, answers));
        }
    }

    /// A frame on channel 0 of an open connection.
    pub(super) fn connection_frame(
        &mut self,
        frame: &Frame<'_>,
        turn: &mut Turn<'_, '_>,
    ) -> Result<(), Fault> {
        if frame.kind != FrameKind::Method {
            let text = "expected method frame, got non method frame instead";
            return Err(Fault::new(ReplyCode::UnexpectedFrame, text));
        }
        let method = Method::parse(frame.payload)?;
        match &method {
            Method::ConnectionClose(_) => {
                let deadline = turn.now.plus_millis(self.common.options.close_timeout_ms);
                self.phase = Phase::Draining { deadline };
                // Publishes that a full queue holds back would be lost at the deadline.
                self.common.is_draining = true;
                if self.common.gates.take().is_some() {
                    self.go_on(turn);
                }
                self.common.publisher.flush(turn.work);
                self.drained(turn);
                Ok(())
            }
            Method::ConnectionCloseOk(_) => Ok(()),
            // The secrets of users that are rows do not expire: any new one is as good as the old.
            Method::ConnectionUpdateSecret(_) => {
                ConnectionUpdateSecretOk.encode_frame(0, self.common.out());
                Ok(())
            }
            other if other.ids().0 == 10 => {
                let text = "unexpected method in connection state running";
                Err(Fault::new(ReplyCode::ChannelError, text).of(other.ids()))
            }
            other => Err(lookup::unexpected(other).of(other.ids())),
        }
    }

    /// A frame behind our connection.close.
    pub(super) fn closing_frame(&mut self, frame: &Frame<'_>) {
        if frame.channel != 0 || frame.kind != FrameKind::Method {
            return;
        }
        match Method::parse(frame.payload) {
            // Both close at once: its answer to ours still comes.
            Ok(Method::ConnectionClose(_)) => {
                ConnectionCloseOk.encode_frame(0, self.common.out());
            }
            Ok(Method::ConnectionCloseOk(_)) => self.phase = Phase::Finished,
            _ => {}
        }
    }

    /// Answers the client's connection.close when nothing of it is under way any more.
    pub(super) fn drained(&mut self, turn: &mut Turn<'_, '_>) {
        if !matches!(self.phase, Phase::Draining { .. }) {
            return;
        }
        let busy = self.common.publisher.newest().is_some()
            || !self.common.orphans.is_empty()
            || self.common.flow_is_shut()
            || self.channels.iter().any(|channel| channel.is_busy());
        if busy {
            return;
        }
        if let Err(fault) = self.common.check_missed(turn) {
            return self.fail_connection(&fault, turn);
        }
        self.release_all(turn);
        // Whoever is told that the connection is closed may have others look for its queues: on
        // nodes that share their rows. Those of this node alone are gone before anybody can ask.
        let mut owned = turn.env.topology.queues_owned_by(self.common.id);
        let shared = owned.any(|queue| queue.store == Store::Replicated);
        if shared || !self.common.leaving.is_empty() {
            return;
        }
        self.let_go(turn);
    }
}

impl Common {
    /// Nothing more comes to the holder, and what it has goes back without blame.
    pub(super) fn give_back(&self, holding: &Holding, work: &mut Work) {
        let queue = holding.queue;
        let holder = self.holder(holding.number);
        let detach = Input::Detach {
            queue,
            holder,
            token: Token(0),
        };
        let give_back = Settle {
            queue,
            holder,
            first: MessageId(0),
            last: MessageId(u64::MAX),
            verdict: Verdict::Requeue { failed: false },
        };
        work.ask(holding.shard, detach);
        work.ask(holding.shard, Input::Settle(give_back));
    }
}
