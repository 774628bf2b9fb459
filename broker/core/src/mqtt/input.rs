//! Splits the input into packets, and passes each to its handler.
//!
//! Invariant: a packet that has to wait has had no effect, and at least its last byte is left
//! unconsumed. The driver therefore passes it again when reading resumes.

use bytes::BytesMut;
use warren_protocol::mqtt::{self, Header, Kind, Packet};

use super::failure::Failure;
use super::{CHANNEL, MqttSession};
use crate::client::{Ahead, Deferred, Direction, Lifecycle as _};
use crate::endpoint::context::StepContext;
use crate::endpoint::rejections::Rejection;

/// A larger packet is collected within the memory budget, and not in the driver's buffer.
const UNCOLLECTED_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of the packets other than CONNECT and PUBLISH.
const CONTROL_BYTES_MAX: usize = 2 << 20;
/// The QoS in the first byte of a PUBLISH.
const QOS_BITS: u8 = 0b110;
pub(super) const NO_CONNECT: &str = "the first packet is not an MQTT CONNECT; \
    TLS and WebSockets have their own ports, and a PROXY header needs proxy_protocol";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handled {
    Now,
    /// Reading has paused, and the packet is handled again afterwards.
    Later,
}

/// A large packet, without its last byte.
pub(super) struct PartialPacket {
    header: Header,
    bytes: BytesMut,
}

impl MqttSession {
    /// Handles packets while flow control allows it. Returns the number of bytes consumed.
    pub(super) fn read_packets(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        let mut at = 0;
        while at < input.len() && self.may_read(cx) {
            let consumed = match self.partial.take() {
                None => self.read_packet(&input[at..], cx),
                Some(partial) => self.collect(partial, &input[at..], cx),
            };
            match consumed {
                Ok(0) => break,
                Ok(bytes) => at += bytes,
                Err(failure) => self.close(&failure, cx),
            }
        }
        at
    }

    /// Handles a packet before the publishes that wait, unless it depends on them.
    pub(super) fn read_packet_ahead(
        &mut self,
        input: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Ahead {
        let is_first = !self.client.has_deferred();
        let limit = self.options.packet_bytes_max as usize;
        let (header, collected) = match (&self.partial, Header::parse(input, limit)) {
            (Some(partial), _) if is_first => (partial.header, &partial.bytes[..]),
            (_, Ok(Some(header))) => (header, &[][..]),
            (_, Ok(None)) => return Ahead::Incomplete,
            (_, Err(_)) => return Ahead::Stop,
        };
        let size = header.size - collected.len();
        let defer = |kind| Ahead::Defer {
            size,
            channel: CHANNEL,
            kind,
        };
        let handled = match header.kind {
            _ if size > input.len() => return Ahead::Incomplete,
            Kind::Publish => {
                let flags = collected.first().unwrap_or(&input[0]);
                return defer(Deferred::message(flags & QOS_BITS != 0));
            }
            _ if !collected.is_empty() => return Ahead::Stop,
            Kind::Disconnect if !is_first => return Ahead::Stop,
            // A deferred repeat of the released publish would count as a new message.
            Kind::PubRel if !is_first => return defer(Deferred::Publish),
            Kind::PubAck | Kind::PubRec => Ahead::Settled(size),
            _ => Ahead::Handled(size),
        };
        self.is_overtaking = true;
        let result = self.handle(header, input, cx);
        self.is_overtaking = false;
        match result {
            Ok(Handled::Now) => {}
            Ok(Handled::Later) => return Ahead::Retry,
            Err(failure) => self.close(&failure, cx),
        }
        handled
    }

    /// Frees a partial packet, but keeps what [`Self::unconfirmed_messages`] needs to skip it.
    pub(super) fn release_partial(&mut self) {
        self.partial.take_if(|_| self.client.defers_rest());
        if let Some(partial) = &mut self.partial {
            let flags = BytesMut::from(partial.bytes.get(..1).unwrap_or_default());
            partial.header.size -= partial.bytes.len() - flags.len();
            partial.bytes = flags;
        }
    }

    /// Counts the PUBLISH packets at QoS 0.
    pub(super) fn unconfirmed_messages(&self, mut input: &[u8]) -> u64 {
        let mut partial = self
            .partial
            .as_ref()
            .filter(|_| !self.client.has_deferred());
        let next = || {
            let (header, collected) = match partial.take() {
                Some(it) => (it.header, &it.bytes[..]),
                None => (Header::parse(input, usize::MAX).ok()??, &[][..]),
            };
            let flags = collected.first().or_else(|| input.first())?;
            input = input.get(header.size - collected.len()..)?;
            Some(u64::from(
                header.kind == Kind::Publish && flags & QOS_BITS == 0,
            ))
        };
        std::iter::from_fn(next).sum()
    }

    #[inline]
    fn read_packet(
        &mut self,
        input: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<usize, Failure> {
        let limit = self.options.packet_bytes_max as usize;
        let limit = match (Kind::of(input[0]), self.handshake.is_some()) {
            (Some(Kind::Publish), false) => limit,
            (_, false) => limit.min(CONTROL_BYTES_MAX),
            (Some(Kind::Connect), true) => {
                self.terms.version = mqtt::connect_version(input).unwrap_or_default();
                self.options.connect_bytes_max as usize
            }
            (_, true) => return Err(Failure::protocol(NO_CONNECT)),
        };
        let header = Header::parse(input, limit).inspect_err(|error| {
            if Kind::of(input[0]) == Some(Kind::Publish) {
                let endpoint = &mut self.client.endpoint;
                endpoint.count_rejected(Rejection::Invalid, 1, &error.to_string());
            }
        });
        match header? {
            Some(header) if header.size <= input.len() => match self.handle(header, input, cx)? {
                Handled::Now => Ok(header.size),
                Handled::Later => Ok(0),
            },
            Some(header) if header.size > UNCOLLECTED_BYTES_MAX => {
                let bytes = BytesMut::new();
                self.collect(Box::new(PartialPacket { header, bytes }), input, cx)
            }
            Some(_) | None => Ok(0),
        }
    }

    #[inline(never)]
    fn collect(
        &mut self,
        mut partial: Box<PartialPacket>,
        input: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<usize, Failure> {
        let PartialPacket { header, bytes } = &mut *partial;
        let (collected, collected_max) = (bytes.len(), header.size - 1);
        let (piece, rest) = input.split_at(input.len().min(collected_max - collected));
        let appended = self.client.collect(bytes, piece, header.size, cx);
        let handled = appended.map_err(Failure::from).and_then(|()| {
            let Some(last) = rest.first() else {
                return Ok(Handled::Later);
            };
            bytes.extend_from_slice(&[*last]);
            self.handle(*header, bytes, cx)
        });
        if matches!(handled, Ok(Handled::Now)) {
            self.client.free_collected(collected_max);
            return Ok(piece.len() + 1);
        }
        // After an error, the piece stays unconsumed and is counted with the packets behind it.
        let consumed = handled.as_ref().map_or(0, |_| piece.len());
        bytes.truncate(collected + consumed);
        self.partial = Some(partial);
        handled.map(|_| consumed)
    }

    #[inline]
    fn handle(
        &mut self,
        header: Header,
        input: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        let packet = &header.decode(input, self.terms.version)?;
        if self.tap.is_some() || header.kind == Kind::Connect {
            return self.dispatch_and_trace(packet, header.size, cx);
        }
        self.dispatch(packet, cx)
    }

    /// The packet is recorded afterwards, because CONNECT names the trace.
    #[inline(never)]
    fn dispatch_and_trace(
        &mut self,
        packet: &Packet<'_>,
        size: usize,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        if let Some(tap) = &mut self.tap {
            tap.record_output(&self.client.outbox, self.terms.version);
        }
        let result = self.dispatch(packet, cx);
        if let Some(tap) = &mut self.tap
            && !matches!(result, Ok(Handled::Later))
        {
            tap.record(Direction::Received, packet, size);
        }
        result
    }

    #[inline]
    fn dispatch(
        &mut self,
        packet: &Packet<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Handled, Failure> {
        match packet {
            Packet::Publish(publish) => return self.handle_publish(publish, cx),
            Packet::Subscribe(subscribe) => return self.handle_subscribe(subscribe, cx),
            Packet::Unsubscribe(unsubscribe) => return self.handle_unsubscribe(unsubscribe, cx),
            Packet::PubAck(ack) => self.handle_puback(ack, cx)?,
            Packet::PubRec(ack) => self.handle_pubrec(ack, cx)?,
            Packet::PubRel(ack) => self.handle_pubrel(ack.id),
            Packet::PubComp(ack) => self.handle_pubcomp(ack.id, cx),
            Packet::PingReq => self.send(&Packet::PingResp),
            Packet::Disconnect(status) => self.handle_disconnect_packet(status, cx)?,
            Packet::Connect(connect) if self.handshake.is_some() => {
                self.handle_connect(connect, cx)?;
            }
            other => {
                let text = format!("a connected client must not send {}", other.kind().name());
                return Err(Failure::protocol(text));
            }
        }
        Ok(Handled::Now)
    }
}
