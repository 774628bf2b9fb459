//! A client of the stream protocol for tests. It has at most one publisher and one subscription.

use std::collections::VecDeque;

use anyhow::{Result, bail, ensure};
use bytes::BytesMut;
use warren_protocol::amqp10::{Sections, Writer, descriptor};
use warren_protocol::stream::{ClientFrame, Code, Entry, OffsetSpec, ServerFrame, frame_size};

use super::socket::{Socket, await_some};

/// The correlation id of all requests, of which only one is in flight.
const ID: u32 = 1;

pub(crate) enum Event {
    /// An offset and its message.
    Message(u64, Vec<u8>),
    /// The client must answer with [`Client::assume_role`].
    Role { id: u32, is_active: bool },
}

pub(crate) struct Client {
    socket: Socket,
    /// The code of the latest response, and its offset if it has one.
    response: Option<(Code, u64)>,
    outcomes: VecDeque<(u64, bool)>,
    events: VecDeque<Event>,
    /// Credit is renewed only when all events are taken, which limits their number.
    used_credit: u16,
    close_code: Option<Code>,
}

/// An AMQP 1.0 message that has only this body.
pub(crate) fn message(body: &[u8]) -> Vec<u8> {
    Writer::collect(|it| _ = it.described(descriptor::DATA).binary(body)).to_vec()
}

/// The body of an AMQP 1.0 message. It is empty if the message is malformed.
pub(crate) fn body(message: &[u8]) -> &[u8] {
    Sections::scan(message)
        .ok()
        .and_then(|it| it.data)
        .unwrap_or_default()
}

impl Client {
    /// Connects without a handshake.
    pub(super) fn dial(address: &str) -> Result<Self> {
        Ok(Self {
            socket: Socket::connect(address)?,
            response: None,
            outcomes: VecDeque::new(),
            events: VecDeque::new(),
            used_credit: 0,
            close_code: None,
        })
    }

    pub(crate) fn connect(address: &str) -> Result<Self> {
        let mut client = Self::dial(address)?;
        client.call(&ClientFrame::Authenticate {
            id: ID,
            mechanism: "PLAIN",
            data: b"\0guest\0guest",
        })?;
        client.send(&ClientFrame::Tuned {
            frame_max: 1 << 20,
            heartbeat: 0,
        })?;
        client.call(&ClientFrame::Open { id: ID, vhost: "/" })?;
        Ok(client)
    }

    /// An empty name disables deduplication.
    pub(crate) fn publisher(address: &str, stream: &str, name: &str) -> Result<Self> {
        let mut client = Self::connect(address)?;
        client.call(&ClientFrame::DeclarePublisher {
            id: ID,
            publisher: 0,
            name,
            stream,
        })?;
        Ok(client)
    }

    pub(crate) fn create(&mut self, stream: &str) -> Result<()> {
        self.call(&ClientFrame::Create {
            id: ID,
            stream,
            arguments: Vec::new(),
        })
    }

    pub(crate) fn subscribe(
        &mut self,
        stream: &str,
        start: OffsetSpec,
        properties: &[(&str, &str)],
    ) -> Result<()> {
        self.call(&ClientFrame::Subscribe {
            id: ID,
            subscription: 0,
            stream,
            start,
            credit: 2,
            properties: properties.to_vec(),
        })
    }

    /// Reports the outcome of each publishing id, with `true` for a confirm.
    pub(crate) fn publish_entries(
        &mut self,
        entries: Vec<(u64, Entry<'_>)>,
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        let count = entries.len();
        self.send(&ClientFrame::Publish {
            publisher: 0,
            entries,
        })?;
        for _ in 0..count {
            let (id, is_confirmed) = self.wait(|it| it.outcomes.pop_front())?;
            answer(id, is_confirmed);
        }
        Ok(())
    }

    /// The position after the stored offset, or else the start of the stream.
    pub(crate) fn stored_position(&mut self, stream: &str, name: &str) -> Result<OffsetSpec> {
        self.send(&ClientFrame::QueryOffset {
            id: ID,
            name,
            stream,
        })?;
        match self.wait(|it| it.response.take())? {
            (Code::OK, offset) => Ok(OffsetSpec::Offset(offset + 1)),
            (Code::NO_OFFSET, _) => Ok(OffsetSpec::First),
            (code, _) => bail!("the query of an offset got {code:?}"),
        }
    }

    pub(crate) fn assume_role(&mut self, id: u32, start: OffsetSpec) -> Result<()> {
        let code = Code::OK;
        self.send(&ClientFrame::ConsumerUpdated { id, code, start })
    }

    /// Returns `None` if no event arrives for a fraction of a second.
    pub(crate) fn poll(&mut self) -> Result<Option<Event>> {
        while self.events.is_empty() {
            if let credit @ 1.. = std::mem::take(&mut self.used_credit) {
                self.send(&ClientFrame::Credit {
                    subscription: 0,
                    credit,
                })?;
            }
            if !self.read_frame()? {
                break;
            }
        }
        Ok(self.events.pop_front())
    }

    pub(crate) fn await_message(&mut self) -> Result<Vec<u8>> {
        match await_some(|| self.poll())? {
            Event::Message(_, message) => Ok(message),
            Event::Role { .. } => bail!("expected a message, but received a consumer update"),
        }
    }

    /// Sends bad input, and returns the code with which the node closes the connection.
    pub(super) fn refusal_of(mut self, input: &[u8]) -> Result<Code> {
        self.socket.write(input)?;
        let result = self.wait(|it| it.close_code);
        let code = self.close_code.map_or(result, Ok)?;
        self.socket.await_end()?;
        Ok(code)
    }

    pub(crate) fn send(&mut self, frame: &ClientFrame<'_>) -> Result<()> {
        let mut out = BytesMut::new();
        frame.encode(&mut out);
        self.socket.write(&out)
    }

    pub(crate) fn call(&mut self, request: &ClientFrame<'_>) -> Result<()> {
        self.send(request)?;
        let (code, _) = self.wait(|it| it.response.take())?;
        ensure!(code == Code::OK, "{request:?} got {code:?}");
        Ok(())
    }

    fn wait<T>(&mut self, take: fn(&mut Self) -> Option<T>) -> Result<T> {
        await_some(|| match take(self) {
            None => self.read_frame().map(|_| None),
            value => Ok(value),
        })
    }

    /// Handles one buffered frame, or else reads once. Returns false if nothing has arrived.
    fn read_frame(&mut self) -> Result<bool> {
        let input = &self.socket.input;
        let Some(size) = frame_size(input).filter(|it| *it <= input.len()) else {
            return self.socket.read();
        };
        let bytes = self.socket.input.split_to(size);
        match ServerFrame::decode(&bytes)? {
            ServerFrame::Tune { .. } => {}
            ServerFrame::Authenticated { code, .. }
            | ServerFrame::Opened { code, .. }
            | ServerFrame::Created { code, .. }
            | ServerFrame::PublisherDeclared { code, .. }
            | ServerFrame::Subscribed { code, .. } => self.response = Some((code, 0)),
            ServerFrame::Offset { code, offset, .. } => self.response = Some((code, offset)),
            ServerFrame::Confirm { ids, .. } => {
                self.outcomes.extend(ids.into_iter().map(|id| (id, true)));
            }
            ServerFrame::PublishError { errors, .. } => {
                self.outcomes.extend(errors.iter().map(|it| (it.0, false)));
            }
            ServerFrame::ConsumerUpdate { id, is_active, .. } => {
                self.events.push_back(Event::Role { id, is_active });
            }
            ServerFrame::Deliver { chunk, .. } => {
                self.used_credit += 1;
                for (offset, entry) in (chunk.first_offset..).zip(chunk.entries()) {
                    let Entry::Message(message) = entry? else {
                        bail!("the node delivered a sub-batch");
                    };
                    self.events
                        .push_back(Event::Message(offset, message.to_vec()));
                }
            }
            ServerFrame::Close { code, reason, .. } => {
                self.close_code = Some(code);
                bail!("the node closed the connection with {code:?}: {reason}");
            }
            frame => bail!("the node sent {frame:?}"),
        }
        Ok(true)
    }
}
