//! What the rest of the node tells a session, and what waits to be written.
//!
//! Invariant: an event for something that is gone (a channel, a consumer, a question) is harmless.

use bytes::Bytes;
use warren_cluster_core::batch::Outcome;
use warren_protocol::ReplyCode;

use super::channel::{Channel, Mode, Wait};
use super::common::{Common, Pending, Turn, channel_of};
use super::confirms::Range;
use super::deliver::Written;
use super::event::{Deletion, Event, mark, password_changed};
use super::fault::Fault;
use super::{Phase, Session};
use crate::discards::Discard;
use crate::dispatch::publish::ConfirmRun;
use crate::dispatch::reply_address::ReplyAddress;
use crate::ids::Token;
use crate::operations::Response;
use crate::shard::effect::{Effect, Reply};

impl Session {
    pub(super) fn take_event(&mut self, event: Event, turn: &mut Turn<'_, '_>) {
        match event {
            Event::Done { number, outcome } => self.done(number, outcome, turn),
            Event::Committed { token, committed } => {
                self.respond(token, Response::Committed(committed), turn);
            }
            Event::NotCommitted { token } => self.respond(token, Response::NotCommitted, turn),
            Event::CaughtUp { token, is_known } => {
                self.with_channel(token, turn, |channel, _, _| {
                    Ok(channel.has_caught_up(token, is_known))
                });
            }
            Event::Shard(effect) => self.effect(effect, turn),
            Event::TakenBack => self.taken_back(),
            Event::DirectReply { address, message } => {
                if !matches!(self.phase, Phase::Open) {
                    self.common.tally().discards[Discard::ConsumerGone] += 1;
                } else if let Err(fault) = self.common.take_reply(address, message) {
                    self.fail(0, &fault, turn);
                }
            }
            Event::LoggedIn(login) => self.hear_of_login(login, turn),
            Event::Blocked(Some(reason)) => self.common.raise_alarm(reason),
            Event::Blocked(None) => {
                self.common.flow.alarm = None;
                if std::mem::take(&mut self.common.flow.blocked) {
                    self.go_on(turn);
                }
                self.common.unblock();
            }
            Event::Close { text } => self.force_close(&text, turn),
            Event::Deleted(deletions) => self.look_at_deletions(&deletions, turn),
            Event::OtherRights(others) => self.look_at_rights(&others, turn),
        }
        self.drained(turn);
    }

    /// Before it is open, a connection finds out by itself; one that was opened behind a deletion
    /// needs another of that name.
    fn look_at_deletions(&mut self, deletions: &[Deletion], turn: &mut Turn<'_, '_>) {
        let Some(login) = self.common.login.as_deref() else {
            return;
        };
        let needs = |it: &&Deletion| {
            let own = if it.is_vhost {
                &login.vhost
            } else {
                &login.user
            };
            *own == it.name && login.definitions < it.version
        };
        if let Some(deletion) = deletions.iter().find(needs) {
            // One that was deleted and is there has got another password.
            let is_there = !deletion.is_vhost && turn.env.topology.user(&deletion.name).is_some();
            let text = if is_there {
                password_changed(&deletion.name)
            } else {
                deletion.to_string()
            };
            self.force_close(&text, turn);
        }
    }

    /// What waits to be written may be with others by now.
    fn taken_back(&mut self) {
        let gated = self.channels.iter_mut().flat_map(|it| &mut it.gated);
        for pending in self.common.deliveries.iter_mut().chain(gated) {
            if let Pending::Messages { messages, .. } = pending {
                mark(messages.as_mut_slice());
            }
        }
    }

    fn effect(&mut self, effect: Effect, turn: &mut Turn<'_, '_>) {
        match effect {
            Effect::Deliver {
                number, messages, ..
            } => {
                if self.common.holders.get(number).is_some() {
                    let messages = messages.into_iter();
                    let pending = Pending::Messages { number, messages };
                    self.common.deliveries.push_back(pending);
                }
            }
            Effect::Got {
                token,
                message,
                ready,
                ..
            } => self.with_channel(token, turn, |channel, common, turn| {
                Ok(channel.got(token, message.as_ref(), ready, common, turn))
            }),
            Effect::Attached { token, .. } => {
                self.with_channel(token, turn, |channel, common, turn| {
                    Ok(channel.attached(token, common, turn))
                });
            }
            Effect::Refused { token, refusal, .. } => {
                self.with_channel(token, turn, |channel, common, _| {
                    match channel.refused(token, refusal, common) {
                        Some(fault) => Err(fault),
                        None => Ok(false),
                    }
                });
            }
            Effect::Detached { token, .. } if self.has_ended(token) => {}
            Effect::Detached { token, .. } => {
                self.with_channel(token, turn, |channel, common, _| {
                    channel.detached(token, common);
                    Ok(false)
                });
            }
            Effect::Cancelled { number, .. } => {
                self.common
                    .deliveries
                    .push_back(Pending::Cancelled { number });
            }
            Effect::Overdue {
                number, timeout, ..
            } => self.held_too_long(number, timeout),
            Effect::Settled { token, .. } => {
                self.with_channel(token, turn, |channel, common, _| {
                    channel.settled(token, common)
                });
            }
            Effect::Reply { token, reply, .. } => self.shard_replied(token, reply, turn),
            Effect::Closed { .. }
            | Effect::Dropped { .. }
            | Effect::Outdated { .. }
            | Effect::Died(_)
            | Effect::CatchUp { .. }
            | Effect::Letters { .. }
            | Effect::Copies { .. } => {}
        }
    }

    fn shard_replied(&mut self, token: Token, reply: Reply, turn: &mut Turn<'_, '_>) {
        let goes_on = self.common.take_length(token, &reply, turn);
        match goes_on.or_else(|| self.common.take_pending(token, &reply, turn.now)) {
            Some(true) => self.go_on(turn),
            Some(false) => {}
            None => self.respond(token, Response::Reply(reply), turn),
        }
    }

    /// Runs `act` on the channel that asked; when it says that the channel waits no more, what was
    /// held goes on.
    fn with_channel(
        &mut self,
        token: Token,
        turn: &mut Turn<'_, '_>,
        act: impl FnOnce(&mut Channel, &mut Common, &mut Turn<'_, '_>) -> Result<bool, Fault>,
    ) {
        let number = channel_of(token);
        let Some(channel) = self.channels.open_mut(number) else {
            return;
        };
        match act(channel, &mut self.common, turn) {
            Ok(true) => self.replay(number, turn),
            Ok(false) => {}
            Err(fault) => self.fail_and_replay(number, &fault, turn),
        }
    }

    /// What was held behind the failure is not lost on the client: it may be its channel.close.
    pub(super) fn fail_and_replay(&mut self, number: u16, fault: &Fault, turn: &mut Turn<'_, '_>) {
        let held = match self.channels.open_mut(number) {
            Some(channel) => {
                self.common.flow.held_bytes -= channel.held.len();
                std::mem::take(&mut channel.held)
            }
            None => return,
        };
        self.fail(number, fault, turn);
        self.replay_frames(number, &held, turn);
    }

    fn respond(&mut self, token: Token, response: Response, turn: &mut Turn<'_, '_>) {
        if matches!(&self.phase, Phase::Handshake(it) if it.counted_by() == Some(token)) {
            self.let_in();
            return;
        }
        if let Some(at) = self.common.leaving.iter().position(|it| *it == token) {
            self.common.leaving.swap_remove(at);
            return;
        }
        if self.common.orphans.iter().any(|(asked, _)| *asked == token) {
            self.common.resume_orphan(token, response, turn);
            if self.released {
                // It may have made a queue that nobody can own any more.
                self.give_up_queues(turn);
            }
            return;
        }
        self.with_channel(token, turn, |channel, common, turn| {
            channel.resume(token, response, common, turn)
        });
    }

    /// A batch of publishes has its outcome.
    fn done(&mut self, number: u64, outcome: Outcome, turn: &mut Turn<'_, '_>) {
        let refused = match outcome {
            Outcome::Stored => false,
            Outcome::Refused => true,
        };
        let reported = refused.then(|| self.common.batch_refused(number, turn));
        for run in self.common.publisher.done(number) {
            if let Some(channel) = self.channels.open_mut(run.channel)
                && channel.incarnation == run.incarnation
            {
                channel.published(&run, refused, &mut self.common);
            }
        }
        if let Some(Err(fault)) = reported {
            self.fail(0, &fault, turn);
        }
        if self.common.publisher.take_freed() {
            self.common.has_room();
        }
        self.publishes_awaited(turn);
    }

    /// Looks after the channels that wait for publishes.
    fn publishes_awaited(&mut self, turn: &mut Turn<'_, '_>) {
        for number in std::mem::take(&mut self.common.awaiting) {
            let Some(channel) = self.channels.open_mut(number) else {
                continue;
            };
            match channel.wait.as_deref() {
                Some(Wait::Publishes) => {
                    if channel.has_published(&self.common) {
                        channel.wait = None;
                    } else {
                        self.common.await_publishes(number);
                    }
                }
                Some(Wait::Commit { .. }) => match channel.commit_progress(&mut self.common) {
                    Ok(()) => {
                        if channel.wait.is_some() {
                            self.common.await_publishes(number);
                        }
                    }
                    Err(fault) => self.fail_and_replay(number, &fault, turn),
                },
                _ => {}
            }
            self.replay(number, turn);
        }
    }

    /// Whatever held publishers up has ended.
    pub(super) fn go_on(&mut self, turn: &mut Turn<'_, '_>) {
        self.common.unblock();
        let held: Vec<u16> = self
            .channels
            .iter()
            .filter(|channel| channel.wait.is_none() && !channel.held.is_empty())
            .map(|channel| channel.number)
            .collect();
        for number in held {
            self.replay(number, turn);
        }
    }

    /// Writes the confirms that are known.
    pub(super) fn write_confirms(&mut self) {
        for at in 0..self.common.unconfirmed.len() {
            let number = self.common.unconfirmed[at];
            if let Some(channel) = self.channels.open_mut(number) {
                channel.flush_confirms(&mut self.common);
            }
        }
        self.common.unconfirmed.clear();
    }

    /// Writes deliveries while the outbox has room.
    pub(super) fn write_deliveries(&mut self, turn: &mut Turn<'_, '_>) {
        while self.common.outbox.len() < self.common.options.outbox_bytes {
            let Some(pending) = self.common.deliveries.pop_front() else {
                break;
            };
            match pending {
                Pending::Messages { number, messages } => {
                    let Some(channel) = self.common.holders.get(number).map(|h| h.channel) else {
                        continue;
                    };
                    let Some(channel) = self.channels.open_mut(channel) else {
                        continue;
                    };
                    let mut messages = messages;
                    let common = &mut self.common;
                    match channel.write_messages(number, &mut messages, common, turn) {
                        Written::All => {}
                        Written::OutboxFull => {
                            let pending = Pending::Messages { number, messages };
                            self.common.deliveries.push_front(pending);
                            break;
                        }
                        Written::Gated => {
                            channel.gated.push(Pending::Messages { number, messages });
                        }
                    }
                }
                Pending::CancelOk { channel, number } => {
                    if let Some(open) = self.channels.open_mut(channel)
                        && open.cancelled(number, &mut self.common, turn)
                    {
                        self.replay(channel, turn);
                    }
                }
                Pending::Cancelled { number } => self.queue_gone(number, turn),
                Pending::Ended { number } => {
                    let channel = self.common.holders.get(number).map(|it| it.channel);
                    if let Some(open) = channel.and_then(|it| self.channels.open_mut(it)) {
                        open.ended(number, &mut self.common, turn);
                    }
                }
                Pending::Overdue { number, timeout } => self.overdue(number, timeout, turn),
                Pending::Reply { address, message } => self.write_reply(address, message),
            }
        }
        self.drained(turn);
    }

    fn queue_gone(&mut self, number: u32, turn: &mut Turn<'_, '_>) {
        let Some(channel) = self.common.holders.get(number).map(|h| h.channel) else {
            return;
        };
        if let Some(open) = self.channels.open_mut(channel)
            && !open.hears_later(number)
            && open.queue_gone(number, &mut self.common, turn)
        {
            self.replay(channel, turn);
        }
    }

    /// What `basic.get` took from a queue on one channel is others' by now, as some of it was not
    /// settled in time. The next message may be on its way: so the holder stays. A consumer hears
    /// of it behind its deliveries.
    fn held_too_long(&mut self, number: u32, timeout: u64) {
        let holding = self.common.holders.get_mut(number);
        let Some(holding) = holding.filter(|it| it.tag.as_bytes().is_empty()) else {
            let pending = Pending::Overdue { number, timeout };
            self.common.deliveries.push_back(pending);
            return;
        };
        holding.outstanding = 0;
        if let Some(channel) = self.channels.open_mut(holding.channel) {
            channel.disown(number);
        }
    }

    /// A consumer held a message for too long, which others have now. A client that cannot be told
    /// of the end of a consumer loses the channel, as in RabbitMQ: else nobody would know.
    fn overdue(&mut self, number: u32, timeout: u64, turn: &mut Turn<'_, '_>) {
        let Some(number_of_channel) = self.common.holders.get(number).map(|it| it.channel) else {
            return;
        };
        let channel = self.channels.open_mut(number_of_channel);
        let consumes = channel.is_some_and(|it| it.consumers.contains(&number));
        if self.common.cancel_notify || !consumes {
            self.queue_gone(number, turn);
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
        self.fail_and_replay(number_of_channel, &fault, turn);
    }

    fn write_reply(&mut self, address: ReplyAddress, message: Bytes) {
        self.common.reply_bytes -= message.len();
        if let Some(channel) = self.channels.open_mut(address.channel) {
            channel.write_reply(address, message, &mut self.common);
        } else {
            self.common.tally().discards[Discard::ConsumerGone] += 1;
        }
    }
}

impl Channel {
    /// A run of its publishes has the outcome of one batch.
    fn published(&mut self, run: &ConfirmRun, refused: bool, common: &mut Common) {
        match &mut self.mode {
            // Such publishes are in no run. `Common::batch_refused` reports their refusal.
            Mode::Plain => {}
            Mode::Confirm(confirms) if run.spread => confirms.settle_spread(run.first, refused),
            Mode::Confirm(confirms) => {
                let (first, end) = (run.first, run.first + u64::from(run.count));
                confirms.settle(Range { first, end }, refused);
            }
            Mode::Transaction(_) if refused => self.commit_refused(),
            Mode::Transaction(_) => {}
        }
        self.confirms_changed(common);
    }
}

impl Common {
    /// The channel is to be looked after when publishes have their outcome.
    pub(super) fn await_publishes(&mut self, channel: u16) {
        if !self.awaiting.contains(&channel) {
            self.awaiting.push(channel);
        }
    }
}
