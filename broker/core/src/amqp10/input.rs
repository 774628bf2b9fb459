//! Splits the input into frames, and passes each to its session or link.

use warren_protocol::amqp10::frame::{self, Frame};
use warren_protocol::amqp10::{
    Attach, Begin, Detach, Disposition, Fields, Flow, Transfer, condition, descriptor,
};

use super::Amqp10Session;
use super::fault::Stop;
use super::link::delete_own_queue;
use crate::client::{Ahead, Behind, Deferred, Lifecycle as _};
use crate::endpoint::context::StepContext;

/// The number of links per connection for which a message in several frames is known as settled.
const SETTLED_PARTS_MAX: usize = 4096;

impl Amqp10Session {
    /// Returns the number of bytes consumed.
    pub(super) fn handle_frames(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        let mut at = 0;
        while at < input.len() && self.may_read(cx) {
            let taken = match self.handshake {
                Some(_) => self.handle_handshake(&input[at..], cx),
                None => self.handle_frame(&input[at..], cx),
            };
            match taken {
                Ok(size) => at += size,
                Err(Stop::Wait) => break,
                Err(Stop::Link(fault) | Stop::Session(fault) | Stop::Connection(fault)) => {
                    self.close(&fault, cx);
                }
            }
        }
        at
    }

    /// Handles a frame unless it publishes, or could end the link of a deferred transfer.
    pub(super) fn read_frame_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        let (frame, size) = match frame::parse(input, self.frame_max()) {
            Ok(Some((frame, size))) if frame.body.is_empty() => return Ahead::Handled(size),
            Ok(Some(parsed)) => parsed,
            Ok(None) => return Ahead::Incomplete,
            Err(_) => return Ahead::Stop,
        };
        let Ok((code, fields, _)) = Fields::parse(frame.body) else {
            return Ahead::Stop;
        };
        let channel = frame.channel;
        let defer = |kind| Ahead::Defer {
            size,
            channel,
            kind,
        };
        let publishes = self
            .sessions
            .get_mut(channel)
            .is_some_and(|it| it.publishers > 0);
        match (code, self.client.behind(channel)) {
            _ if self.client.is_retrying_ahead() => {}
            // An earlier attach is unfinished.
            _ if self.setup.is_some() => return Ahead::Stop,
            (descriptor::CLOSE, _) => return Ahead::Stop,
            (descriptor::TRANSFER, behind) if publishes || behind != Behind::Nothing => {
                let is_settled =
                    Transfer::from_fields(fields).is_ok_and(|it| self.ends_settled(channel, &it));
                return defer(Deferred::message(!is_settled));
            }
            (_, Behind::Barrier) | (descriptor::DETACH | descriptor::END, Behind::Publishes) => {
                return defer(Deferred::Barrier);
            }
            _ => {}
        }
        match self.handle_frame(input, cx) {
            Ok(_) if code == descriptor::DISPOSITION => return Ahead::Settled(size),
            Ok(_) => {}
            Err(Stop::Wait) => return Ahead::Retry,
            Err(Stop::Link(fault) | Stop::Session(fault) | Stop::Connection(fault)) => {
                self.close(&fault, cx);
            }
        }
        Ahead::Handled(size)
    }

    /// Counts the last transfers of settled messages.
    pub(super) fn unconfirmed_messages(&mut self, mut input: &[u8]) -> u64 {
        let mut count = 0;
        while let Ok(Some((frame, size))) = frame::parse(input, self.frame_max()) {
            if let Ok((descriptor::TRANSFER, fields, _)) = Fields::parse(frame.body) {
                let transfer = Transfer::from_fields(fields);
                count += u64::from(transfer.is_ok_and(|it| self.ends_settled(frame.channel, &it)));
            }
            input = &input[size..];
        }
        count
    }

    /// Whether this is the last frame of a settled message. Any of its frames can mark it as
    /// settled. The same frame may be passed again.
    pub(super) fn ends_settled(&mut self, channel: u16, transfer: &Transfer<'_>) -> bool {
        let (link, id) = ((channel, transfer.handle), transfer.delivery_id);
        let earlier = self.settled_parts.get(&link).copied();
        let continues = earlier.is_some_and(|of| id.is_none() || id == of);
        if !continues {
            self.settled_parts.remove(&link);
        }
        if transfer.more && transfer.settled && self.settled_parts.len() < SETTLED_PARTS_MAX {
            self.settled_parts.entry(link).or_insert(id);
        }
        !transfer.more && !transfer.aborted && (transfer.settled || continues)
    }

    #[inline]
    fn handle_frame(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Result<usize, Stop> {
        let Some((frame, size)) = frame::parse(input, self.frame_max())? else {
            return Err(Stop::Wait);
        };
        if !frame.body.is_empty() {
            match self.dispatch(frame, cx) {
                Err(Stop::Session(fault)) => self.end_session(frame.channel, Some(&fault), cx),
                other => other?,
            }
        }
        Ok(size)
    }

    #[inline]
    fn dispatch(&mut self, frame: Frame<'_>, cx: &mut StepContext<'_, '_>) -> Result<(), Stop> {
        let (code, fields, payload) = Fields::parse(frame.body)?;
        let channel = frame.channel;
        match code {
            descriptor::BEGIN => self.begin_session(channel, &Begin::from_fields(fields)?, cx),
            descriptor::END => self.handle_end(channel, cx),
            descriptor::CLOSE => {
                // The client would not read further deliveries.
                self.sessions.iter_mut().for_each(|it| it.remote_window = 0);
                self.begin_drain(cx);
                Ok(())
            }
            _ if self.sessions.require(channel)?.is_ending => match code {
                descriptor::TRANSFER => {
                    self.discard_transfer(channel, &Transfer::from_fields(fields)?)
                }
                descriptor::ATTACH => {
                    // The session may have ended while this frame was waiting for an operation.
                    let own_queue = self.setup.take().and_then(|it| it.own_queue);
                    delete_own_queue(own_queue, &mut self.client, cx);
                    Ok(())
                }
                _ => Ok(()),
            },
            descriptor::TRANSFER => {
                let transfer = Transfer::from_fields(fields)?;
                if transfer.more && !self.client.is_replaying() {
                    self.ends_settled(channel, &transfer);
                }
                self.handle_transfer(channel, &transfer, payload, cx)
            }
            descriptor::DISPOSITION => {
                self.handle_disposition(channel, &Disposition::from_fields(fields)?, cx)
            }
            descriptor::FLOW => self.handle_flow(channel, &Flow::from_fields(fields)?),
            descriptor::ATTACH => self.handle_attach(channel, &Attach::from_fields(fields)?, cx),
            descriptor::DETACH => self.handle_detach(channel, &Detach::from_fields(fields)?, cx),
            _ => {
                let text = format!("unexpected frame with the descriptor {code:#x}");
                Err(Stop::connection(condition::ILLEGAL_STATE, text))
            }
        }
    }
}
