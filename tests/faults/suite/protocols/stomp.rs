//! A STOMP 1.2 client for tests.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::{Buf as _, BytesMut};
use warren_protocol::stomp::{self, Head, HeadWriter, Version};

use super::socket::{Socket, await_some};

pub(crate) struct Frame {
    pub(crate) command: String,
    headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

impl Frame {
    /// A missing header is empty.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

pub(crate) struct Client(Socket);

impl Client {
    pub(crate) fn connect(address: &str) -> Result<Self> {
        let mut client = Self(Socket::connect(address)?);
        let headers = [
            ("accept-version", "1.2"),
            ("host", "/"),
            ("login", "guest"),
            ("passcode", "guest"),
        ];
        client.send("CONNECT", &headers, b"")?;
        client.await_frame("CONNECTED")?;
        Ok(client)
    }

    pub(crate) fn send(
        &mut self,
        command: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<()> {
        let mut out = BytesMut::new();
        let mut frame = HeadWriter::new(&mut out, command, Version::V1_2);
        for (name, value) in headers {
            frame.name(name).text(value);
        }
        frame.body(body);
        self.0.write(&out)
    }

    /// Asks for a durable subscription with individual acknowledgements. A receipt follows.
    pub(crate) fn subscribe(&mut self, destination: &str, prefetch: u16) -> Result<()> {
        let prefetch = prefetch.to_string();
        let headers = [
            ("destination", destination),
            ("id", "test"),
            ("durable", "true"),
            ("auto-delete", "false"),
            ("ack", "client-individual"),
            ("prefetch-count", prefetch.as_str()),
            ("receipt", "subscribed"),
        ];
        self.send("SUBSCRIBE", &headers, b"")
    }

    /// Returns `None` if nothing arrives for a fraction of a second. An ERROR frame is an error.
    pub(crate) fn poll(&mut self) -> Result<Option<Frame>> {
        loop {
            if let Some((frame, bytes)) = parse(&self.0.input)? {
                self.0.input.advance(bytes);
                ensure!(
                    frame.command != "ERROR",
                    "the node sent an error: {}: {}",
                    frame.header("message"),
                    frame.body.escape_ascii()
                );
                return Ok(Some(frame));
            }
            if !self.0.read()? {
                return Ok(None);
            }
        }
    }

    /// Skips all frames before the next one with this command.
    pub(crate) fn await_frame(&mut self, command: &str) -> Result<Frame> {
        await_some(|| Ok(self.poll()?.filter(|it| it.command == command)))
    }

    /// Returns after the node has read all earlier frames.
    pub(crate) fn disconnect(&mut self) -> Result<()> {
        self.send("DISCONNECT", &[("receipt", "disconnected")], b"")?;
        while self.await_frame("RECEIPT")?.header("receipt-id") != "disconnected" {}
        Ok(())
    }
}

/// The first frame and the position of its end, if it is complete.
fn parse(input: &[u8]) -> Result<Option<(Frame, usize)>> {
    let start = stomp::heartbeat_bytes(input);
    let Some(head) = Head::parse(&input[start..], Version::V1_2)? else {
        return Ok(None);
    };
    let rest = &input[start + head.bytes..];
    let Some(end) = stomp::body_end(rest, head.content_length)? else {
        return Ok(None);
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let frame = Frame {
        command: head.command.to_owned(),
        headers: head.headers().map(|it| (text(it.0), text(it.1))).collect(),
        body: rest[..end].to_vec(),
    };
    Ok(Some((frame, start + head.bytes + end + 1)))
}
