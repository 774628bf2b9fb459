//! The sessions of a connection: `begin`, `end`, link handles and transfer windows.
//!
//! The server uses the client's channel numbers and handles as its own.

use std::collections::BTreeSet;

use bytes::BytesMut;
use warren_protocol::amqp10::{Begin, End, Flow, condition, frame, serial_distance};

use super::Amqp10Session;
use super::fault::{Fault, Stop};
use super::link::Kind;
use super::send::Remainder;
use crate::client::channel_limit::Permit;
use crate::endpoint::consumer::unacked::UnackedTable;
use crate::endpoint::context::StepContext;

/// Link credit limits publishers, so the window is large unless an alarm closes it.
const WINDOW_FRAMES: u32 = 1 << 30;
/// The bytes that a connection may publish after an alarm has closed its windows. This covers the
/// transfers in the sockets' buffers, so that the dispositions behind them are still read.
const ALARM_ALLOWANCE_BYTES: usize = 8 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handle {
    Free,
    Link(u16),
    /// The server has detached the link, and ignores its frames until the client does too.
    Detaching,
}

#[derive(Default)]
pub(super) struct Session {
    pub(super) channel: u16,
    /// The server has ended the session, and ignores its frames until the client does too.
    pub(super) is_ending: bool,
    handles: Vec<Handle>,
    /// The handles of ended links whose unfinished message is already counted as discarded.
    pub(super) counted: BTreeSet<u32>,
    /// The number of links on which the client publishes.
    pub(super) publishers: u32,
    is_alarmed: bool,
    pub(super) next_incoming_id: u32,
    pub(super) next_outgoing_id: u32,
    /// The number of transfer frames that the client accepts.
    pub(super) remote_window: u32,
    /// The next delivery id is the lower half. The upper half counts its wraps, from 1.
    pub(super) next_delivery: u64,
    /// Maps each unsettled delivery to its link (`holder`) and its tag there (`message`).
    pub(super) unsettled: UnackedTable,
    pub(super) remainder: Option<Box<Remainder>>,
    _permit: Option<Permit>,
}

impl Session {
    #[inline]
    pub(super) fn handle(&self, handle: u32) -> Handle {
        self.handles
            .get(handle as usize)
            .copied()
            .unwrap_or(Handle::Free)
    }

    /// The caller has checked `handle` against the limit.
    pub(super) fn set_handle(&mut self, handle: u32, state: Handle) {
        let at = handle as usize;
        self.handles
            .resize(self.handles.len().max(at + 1), Handle::Free);
        self.handles[at] = state;
        self.counted.remove(&handle);
    }

    /// The number of the link that a frame names, or `None` if the frame is to be ignored.
    #[inline]
    pub(super) fn link(&self, handle: u32) -> Result<Option<u16>, Stop> {
        match self.handle(handle) {
            Handle::Link(number) => Ok(Some(number)),
            Handle::Detaching => Ok(None),
            Handle::Free => {
                let text = format!("no link has the handle {handle}");
                Err(Stop::session(condition::UNATTACHED_HANDLE, text))
            }
        }
    }

    pub(super) fn links(&self) -> impl Iterator<Item = u16> {
        self.handles.iter().filter_map(|handle| match handle {
            Handle::Link(number) => Some(*number),
            Handle::Free | Handle::Detaching => None,
        })
    }

    /// Whether the incoming window is closed. A session without publishers can still manage queues.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_alarmed && self.publishers > 0
    }

    /// A `flow` frame without a link.
    pub(super) fn flow(&self) -> Flow<'static> {
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: if self.is_blocked() { 0 } else { WINDOW_FRAMES },
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW_FRAMES,
            ..Flow::default()
        }
    }

    pub(super) fn write_flow(&self, out: &mut BytesMut) {
        frame::encode(out, self.channel, &self.flow());
    }
}

/// The sessions by their channel numbers.
#[derive(Default)]
pub(super) struct Sessions(Vec<Option<Box<Session>>>);

impl Sessions {
    #[inline]
    pub(super) fn get_mut(&mut self, channel: u16) -> Option<&mut Session> {
        self.0.get_mut(usize::from(channel))?.as_deref_mut()
    }

    #[inline]
    pub(super) fn require(&mut self, channel: u16) -> Result<&mut Session, Stop> {
        self.get_mut(channel).ok_or_else(|| {
            Stop::connection(
                condition::ILLEGAL_STATE,
                format!("channel {channel} has no session"),
            )
        })
    }

    pub(super) fn get(&self, channel: u16) -> Option<&Session> {
        self.0.get(usize::from(channel))?.as_deref()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Session> {
        self.0.iter().filter_map(Option::as_deref)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Session> {
        self.0.iter_mut().filter_map(Option::as_deref_mut)
    }

    fn set(&mut self, channel: u16, session: Option<Session>) {
        let at = usize::from(channel);
        self.0.resize_with(self.0.len().max(at + 1), || None);
        self.0[at] = session.map(Box::new);
    }
}

impl Amqp10Session {
    pub(super) fn handle_max(&self) -> u32 {
        u32::from(self.client.options.link_max).saturating_sub(1)
    }

    pub(super) fn begin_session(
        &mut self,
        channel: u16,
        begin: &Begin<'_>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let max = self.channel_max();
        if channel > max {
            let text = format!("channel {channel} exceeds channel-max ({max})");
            return Err(Stop::connection(condition::FRAMING_ERROR, text));
        }
        if self.sessions.get_mut(channel).is_some() {
            let text = format!("channel {channel} already has a session");
            return Err(Stop::connection(condition::ILLEGAL_STATE, text));
        }
        let permit = self.client.admit_channel(self.sessions.iter().count(), cx);
        let over_limit = |it| Stop::connection(condition::RESOURCE_LIMIT_EXCEEDED, it);
        let session = Session {
            channel,
            is_alarmed: self.client.wire.is_alarmed,
            next_incoming_id: begin.next_outgoing_id,
            remote_window: begin.incoming_window,
            next_delivery: 1 << 32,
            _permit: permit.map_err(|error| over_limit(error.text))?,
            ..Session::default()
        };
        self.sessions.set(channel, Some(session));
        let answer = Begin {
            remote_channel: Some(channel),
            incoming_window: WINDOW_FRAMES,
            outgoing_window: WINDOW_FRAMES,
            handle_max: Some(self.handle_max().min(begin.handle_max.unwrap_or(u32::MAX))),
            ..Begin::default()
        };
        frame::encode(self.client.out(), channel, &answer);
        Ok(())
    }

    pub(super) fn handle_end(
        &mut self,
        channel: u16,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        if !self.sessions.require(channel)?.is_ending {
            self.end_session(channel, None, cx);
        }
        self.sessions.set(channel, None);
        Ok(())
    }

    /// Sends `end`. The unsettled deliveries are requeued as failed ones.
    pub(super) fn end_session(
        &mut self,
        channel: u16,
        fault: Option<&Fault>,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.write_all_outcomes();
        let Some(session) = self.sessions.get_mut(channel) else {
            return;
        };
        for mut link in session
            .links()
            .filter_map(|number| self.links.remove(number))
        {
            link.abandon(&mut self.client, cx);
            link.release(&mut self.client, cx);
        }
        session.drop_remainder(&mut self.client);
        *session = Session {
            channel,
            is_ending: true,
            counted: std::mem::take(&mut session.counted),
            ..Session::default()
        };
        let error = fault.map(Fault::error);
        frame::encode(self.client.out(), channel, &End { error });
    }

    pub(super) fn handle_flow(&mut self, channel: u16, flow: &Flow<'_>) -> Result<(), Stop> {
        let session = self.sessions.require(channel)?;
        let was_closed = session.remote_window == 0;
        let seen = flow.next_incoming_id.unwrap_or(0);
        let in_flight = serial_distance(seen, session.next_outgoing_id);
        session.remote_window = flow.incoming_window.saturating_sub(in_flight);
        if was_closed && session.remote_window > 0 {
            session.send_remainder(self.client.wire.frame_max, &mut self.client.outbox);
            // The order varies, so that one busy link cannot take the whole window every time.
            let first = self.client.endpoint.random.next_u64() as usize;
            let first = first % session.links().count().max(1);
            let links = session
                .links()
                .skip(first)
                .chain(session.links().take(first));
            links.for_each(|number| self.links.mark_due(number));
        }
        let Some(handle) = flow.handle else {
            if flow.echo {
                session.write_flow(self.client.out());
            }
            return Ok(());
        };
        if let Some(number) = session.link(handle)?
            && let Some(link) = self.links.get_mut(number)
        {
            link.state.owes_flow |= flow.echo;
            if let Kind::Sending(sender) = &mut link.kind {
                sender.handle_flow(&mut link.state, flow);
            }
            self.links.mark_due(number);
        }
        Ok(())
    }

    /// Closes or opens the incoming windows if an alarm has begun or ended.
    #[inline]
    pub(super) fn follow_alarm(&mut self) {
        let is_alarmed = self.client.endpoint.flow.alarm.is_some();
        if std::mem::replace(&mut self.client.wire.is_alarmed, is_alarmed) == is_alarmed {
            return;
        }
        self.client.wire.alarm_allowance = if is_alarmed { ALARM_ALLOWANCE_BYTES } else { 0 };
        for session in self.sessions.iter_mut() {
            session.is_alarmed = is_alarmed;
            if session.publishers > 0 {
                session.write_flow(self.client.out());
            }
        }
        self.links.retry_stopped();
    }
}
