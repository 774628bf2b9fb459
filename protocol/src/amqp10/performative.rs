//! The nine frame bodies of the transport layer. `None` stands for the field's default.

use super::field::composite;
use super::{
    DecodeError, DeliveryState, Error, Field, Fields, Map, Source, Symbols, TargetKind, Value,
    Writer, descriptor,
};

/// The values of `snd_settle_mode` and `rcv_settle_mode`.
pub mod settle_mode {
    pub const UNSETTLED: u8 = 0;
    pub const SETTLED: u8 = 1;
    /// The receiver settles only after the sender has settled.
    pub const SECOND: u8 = 1;
}

/// The role of the peer that sends the frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    #[default]
    Sender,
    Receiver,
}

impl Field<'_> for Role {
    #[inline]
    fn from_value(value: Value<'_>) -> Option<Self> {
        match value {
            Value::Bool(false) => Some(Self::Sender),
            Value::Bool(true) => Some(Self::Receiver),
            _ => None,
        }
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.bool(*self == Self::Receiver);
    }
}

composite! {
    Open("open", descriptor::OPEN) {
        container_id: &'a str,
        hostname: Option<&'a str>,
        max_frame_size: Option<u32>,
        channel_max: Option<u16>,
        /// In milliseconds.
        idle_time_out: Option<u32>,
        outgoing_locales: Symbols<'a>,
        incoming_locales: Symbols<'a>,
        offered_capabilities: Symbols<'a>,
        desired_capabilities: Symbols<'a>,
        properties: Option<Map<'a>>,
    }
}

composite! {
    Begin("begin", descriptor::BEGIN) {
        remote_channel: Option<u16>,
        next_outgoing_id: u32,
        incoming_window: u32,
        outgoing_window: u32,
        handle_max: Option<u32>,
        offered_capabilities: Symbols<'a>,
        desired_capabilities: Symbols<'a>,
        properties: Option<Map<'a>>,
    }
}

composite! {
    Attach("attach", descriptor::ATTACH) {
        name: &'a str,
        handle: u32,
        role: Role,
        snd_settle_mode: Option<u8>,
        rcv_settle_mode: Option<u8>,
        source: Option<Source<'a>>,
        target: Option<TargetKind<'a>>,
        unsettled: Option<Map<'a>>,
        incomplete_unsettled: bool,
        initial_delivery_count: Option<u32>,
        max_message_size: Option<u64>,
        offered_capabilities: Symbols<'a>,
        desired_capabilities: Symbols<'a>,
        properties: Option<Map<'a>>,
    }
}

composite! {
    Flow("flow", descriptor::FLOW) {
        next_incoming_id: Option<u32>,
        incoming_window: u32,
        next_outgoing_id: u32,
        outgoing_window: u32,
        handle: Option<u32>,
        delivery_count: Option<u32>,
        link_credit: Option<u32>,
        available: Option<u32>,
        drain: bool,
        echo: bool,
        properties: Option<Map<'a>>,
    }
}

composite! {
    Transfer("transfer", descriptor::TRANSFER) {
        handle: u32,
        delivery_id: Option<u32>,
        delivery_tag: Option<&'a [u8]>,
        message_format: Option<u32>,
        settled: bool,
        more: bool,
        rcv_settle_mode: Option<u8>,
        state: Option<DeliveryState<'a>>,
        resume: bool,
        aborted: bool,
        batchable: bool,
    }
}

composite! {
    Disposition("disposition", descriptor::DISPOSITION) {
        role: Role,
        first: u32,
        last: Option<u32>,
        settled: bool,
        state: Option<DeliveryState<'a>>,
        batchable: bool,
    }
}

composite! {
    Detach("detach", descriptor::DETACH) {
        handle: u32,
        closed: bool,
        error: Option<Error<'a>>,
    }
}

composite! {
    End("end", descriptor::END) {
        error: Option<Error<'a>>,
    }
}

composite! {
    Close("close", descriptor::CLOSE) {
        error: Option<Error<'a>>,
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "decoding must not allocate")]
pub enum Performative<'a> {
    Open(Open<'a>),
    Begin(Begin<'a>),
    Attach(Attach<'a>),
    Flow(Flow<'a>),
    Transfer(Transfer<'a>),
    Disposition(Disposition<'a>),
    Detach(Detach<'a>),
    End(End<'a>),
    Close(Close<'a>),
}

impl<'a> Performative<'a> {
    /// Decodes a frame body. Returns the performative and the payload that follows it.
    ///
    /// This enum is large. A hot path calls [`Fields::parse`] and then `from_fields` instead.
    pub fn parse(body: &'a [u8]) -> Result<(Self, &'a [u8]), DecodeError> {
        let (code, fields, payload) = Fields::parse(body)?;
        let performative = match code {
            descriptor::OPEN => Self::Open(Open::from_fields(fields)?),
            descriptor::BEGIN => Self::Begin(Begin::from_fields(fields)?),
            descriptor::ATTACH => Self::Attach(Attach::from_fields(fields)?),
            descriptor::FLOW => Self::Flow(Flow::from_fields(fields)?),
            descriptor::TRANSFER => Self::Transfer(Transfer::from_fields(fields)?),
            descriptor::DISPOSITION => Self::Disposition(Disposition::from_fields(fields)?),
            descriptor::DETACH => Self::Detach(Detach::from_fields(fields)?),
            descriptor::END => Self::End(End::from_fields(fields)?),
            descriptor::CLOSE => Self::Close(Close::from_fields(fields)?),
            _ => {
                return Err(DecodeError::Malformed(
                    "the frame body is not a performative",
                ));
            }
        };
        Ok((performative, payload))
    }

    pub fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Self::Open(body) => body.write(writer),
            Self::Begin(body) => body.write(writer),
            Self::Attach(body) => body.write(writer),
            Self::Flow(body) => body.write(writer),
            Self::Transfer(body) => body.write(writer),
            Self::Disposition(body) => body.write(writer),
            Self::Detach(body) => body.write(writer),
            Self::End(body) => body.write(writer),
            Self::Close(body) => body.write(writer),
        }
    }
}
