//! A non-blocking AMQP connection with one channel. Unlike lapin, it can stop reading its socket.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, bail, ensure};
use bytes::{Buf as _, BytesMut};
use warren_protocol::methods::{ChannelOpen, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk};
use warren_protocol::{FrameKind, LongStr, Method, ShortStr, Table, frame, preamble};

use super::WAIT_LIMIT;
use crate::system;

pub(super) const CHANNEL: u16 = 1;
/// Every body in these tests fits into one frame.
pub(super) const FRAME_MAX: u32 = 131_072;

pub(super) enum Received<'a> {
    Method(Method<'a>),
    Body(&'a [u8]),
}

pub(super) struct Connection {
    socket: TcpStream,
    input: BytesMut,
    pub(super) output: BytesMut,
}

impl Connection {
    pub(super) fn open(address: &str) -> Result<Self> {
        let mut connection = Self {
            socket: TcpStream::connect(address)?,
            input: BytesMut::new(),
            output: BytesMut::from(&preamble::PROTOCOL_HEADER[..]),
        };
        connection.socket.set_nonblocking(true)?;
        let mut is_open = false;
        system::until("the AMQP handshake", WAIT_LIMIT, || {
            connection.poll(|received, output| {
                if let Received::Method(method) = received {
                    is_open |= matches!(method, Method::ChannelOpenOk(_));
                    continue_handshake(&method, output);
                }
                Ok(())
            })?;
            Ok(is_open)
        })?;
        Ok(connection)
    }

    /// Handles all frames that have arrived, and writes as much output as the socket accepts.
    pub(super) fn poll(
        &mut self,
        mut handle: impl FnMut(Received<'_>, &mut BytesMut) -> Result<()>,
    ) -> Result<()> {
        let mut buffer = vec![0; 1 << 16];
        while let Some(count) = unless_blocked(self.socket.read(&mut buffer))? {
            ensure!(count > 0, "the node closed the socket");
            self.input.extend_from_slice(&buffer[..count]);
            while let Some((frame, used)) = frame::parse(&self.input, FRAME_MAX)? {
                match frame.kind {
                    FrameKind::Method => match Method::parse(frame.payload)? {
                        method @ (Method::ConnectionClose(_)
                        | Method::ChannelClose(_)
                        | Method::BasicNack(_)) => bail!("the node sent {method:?}"),
                        method => handle(Received::Method(method), &mut self.output)?,
                    },
                    FrameKind::Body => handle(Received::Body(frame.payload), &mut self.output)?,
                    FrameKind::Header | FrameKind::Heartbeat => {}
                }
                self.input.advance(used);
            }
        }
        let written = unless_blocked(self.socket.write(&self.output))?;
        self.output.advance(written.unwrap_or(0));
        Ok(())
    }
}

fn unless_blocked(result: std::io::Result<usize>) -> std::io::Result<Option<usize>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

fn continue_handshake(method: &Method<'_>, output: &mut BytesMut) {
    match method {
        Method::ConnectionStart(_) => ConnectionStartOk {
            client_properties: Table::EMPTY,
            mechanism: ShortStr::truncated("PLAIN"),
            response: LongStr(b"\0guest\0guest"),
            locale: ShortStr::truncated("en_US"),
        }
        .encode_frame(0, output),
        Method::ConnectionTune(_) => {
            let tune = ConnectionTuneOk {
                channel_max: 1,
                frame_max: FRAME_MAX,
                heartbeat: 0,
            };
            tune.encode_frame(0, output);
            let virtual_host = ShortStr::truncated("/");
            ConnectionOpen { virtual_host }.encode_frame(0, output);
        }
        Method::ConnectionOpenOk(_) => ChannelOpen.encode_frame(CHANNEL, output),
        _ => {}
    }
}
