//! The AMQP 0-9-1 clients of the ledger test. Each is one blocking socket, which costs far less CPU
//! time than lapin in an unoptimised build.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::{Buf as _, BytesMut};
use warren_protocol::methods::{
    BasicAck, BasicConsume, BasicPublish, BasicQos, BasicReject, ConfirmSelect, ConnectionClose,
    ConnectionCloseOk,
};
use warren_protocol::{
    FieldTable, FrameKind, Method, Properties, PropertiesEditor, ShortStr, Table, content, frame,
    preamble,
};

use super::bounds::PREFETCH;
use super::clients::{Connect, Consumer, Endpoint, Publisher, Verdict};
use crate::amqp_handshake::{self, CHANNEL, FRAME_MAX};

const READ_LIMIT: Duration = Duration::from_millis(200);
/// The time for the response to a method other than a publish.
const RESPONSE_LIMIT: Duration = Duration::from_secs(20);

/// The frames that matter to the clients.
enum Event {
    Answered {
        tag: u64,
        multiple: bool,
        is_confirmed: bool,
    },
    Delivered(u64),
    Body(Vec<u8>),
    /// Any other method, by its name.
    Method(&'static str),
}

pub(super) struct Connection {
    socket: TcpStream,
    input: BytesMut,
    pub(super) output: BytesMut,
}

impl Connection {
    pub(super) fn open(endpoint: &Endpoint) -> Result<Self> {
        let mut connection = Self {
            socket: TcpStream::connect(endpoint.address("amqp")?)?,
            input: BytesMut::new(),
            output: BytesMut::from(&preamble::PROTOCOL_HEADER[..]),
        };
        connection.socket.set_nodelay(true)?;
        connection.socket.set_read_timeout(Some(READ_LIMIT))?;
        connection.await_method("channel.open-ok")?;
        Ok(connection)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(self.socket.write_all(&self.output.split())?)
    }

    pub(super) fn send<'a>(&mut self, method: impl Into<Method<'a>>) -> Result<()> {
        method.into().encode_frame(CHANNEL, &mut self.output);
        self.flush()
    }

    pub(super) fn call<'a>(&mut self, method: impl Into<Method<'a>>, response: &str) -> Result<()> {
        self.send(method)?;
        self.await_method(response)
    }

    /// Sends the output, and skips all events before the method with this name.
    pub(super) fn await_method(&mut self, name: &str) -> Result<()> {
        self.flush()?;
        let deadline = Instant::now() + RESPONSE_LIMIT;
        while !matches!(self.next_event()?, Some(Event::Method(found)) if found == name) {
            ensure!(Instant::now() < deadline, "the node did not send {name}");
        }
        Ok(())
    }

    /// Returns `None` if nothing arrives within [`READ_LIMIT`].
    fn next_event(&mut self) -> Result<Option<Event>> {
        loop {
            while let Some((frame, used)) = frame::parse(&self.input, FRAME_MAX)? {
                let event = match frame.kind {
                    FrameKind::Method => {
                        event(&self.socket, &Method::parse(frame.payload)?).map(Some)
                    }
                    FrameKind::Body => Ok(Some(Event::Body(frame.payload.to_vec()))),
                    FrameKind::Header | FrameKind::Heartbeat => Ok(None),
                };
                self.input.advance(used);
                if let Some(event) = event? {
                    return Ok(Some(event));
                }
            }
            let mut buffer = [0; 16_384];
            match self.socket.read(&mut buffer) {
                Ok(0) => bail!("the node closed the socket"),
                Ok(count) => self.input.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Answers the handshake. Fails if the method ends the connection, the channel or the consumer.
fn event(mut socket: &TcpStream, method: &Method<'_>) -> Result<Event> {
    Ok(match method {
        Method::BasicAck(ack) => Event::Answered {
            tag: ack.delivery_tag,
            multiple: ack.multiple,
            is_confirmed: true,
        },
        Method::BasicNack(nack) => Event::Answered {
            tag: nack.delivery_tag,
            multiple: nack.multiple,
            is_confirmed: false,
        },
        Method::BasicDeliver(deliver) => Event::Delivered(deliver.delivery_tag),
        Method::ConnectionClose(_) => {
            let mut output = BytesMut::new();
            ConnectionCloseOk.encode_frame(0, &mut output);
            socket.write_all(&output)?;
            socket.shutdown(Shutdown::Both)?;
            bail!("the node sent {method}")
        }
        Method::ChannelClose(_) | Method::BasicCancel(_) => bail!("the node sent {method}"),
        _ => {
            let mut output = BytesMut::new();
            amqp_handshake::respond(method, &mut output);
            socket.write_all(&output)?;
            Event::Method(method.name())
        }
    })
}

/// Closes the connection properly, so that the node processes the last acknowledgements.
impl Drop for Connection {
    fn drop(&mut self) {
        ConnectionClose {
            reply_code: 200,
            reply_text: ShortStr::EMPTY,
            class_id: 0,
            method_id: 0,
        }
        .encode_frame(0, &mut self.output);
        // The connection may have failed already.
        let _ = self.await_method("connection.close-ok");
    }
}

/// The place and the properties with which a flow publishes.
#[derive(Clone)]
pub(super) struct Publishing {
    exchange: String,
    key: String,
    properties: fn(u64, PropertiesEditor<'_>) -> PropertiesEditor<'_>,
}

impl Publishing {
    pub(super) fn to_queue(queue: &str) -> Self {
        Self::to_exchange("", queue)
    }

    pub(super) fn to_exchange(exchange: &str, key: &str) -> Self {
        Self {
            exchange: exchange.to_owned(),
            key: key.to_owned(),
            properties: |_, properties| properties,
        }
    }

    /// `properties` is called with the number of each message.
    pub(super) fn with(
        self,
        properties: fn(u64, PropertiesEditor<'_>) -> PropertiesEditor<'_>,
    ) -> Self {
        Self { properties, ..self }
    }
}

impl From<Publishing> for Connect<dyn Publisher> {
    fn from(publishing: Publishing) -> Self {
        Box::new(move |endpoint| Ok(Box::new(AmqpPublisher::open(endpoint, publishing.clone())?)))
    }
}

pub(super) struct AmqpPublisher {
    connection: Connection,
    pub(super) publishing: Publishing,
    last_tag: u64,
}

impl AmqpPublisher {
    pub(super) fn open(endpoint: &Endpoint, publishing: Publishing) -> Result<Self> {
        let mut connection = Connection::open(endpoint)?;
        connection.call(ConfirmSelect { nowait: false }, "confirm.select-ok")?;
        Ok(Self {
            connection,
            publishing,
            last_tag: 0,
        })
    }
}

impl Publisher for AmqpPublisher {
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        let (output, mut waiting) = (&mut self.connection.output, BTreeMap::new());
        for (number, body) in messages {
            // Without `mandatory`, a binding that has disappeared shows as lost messages.
            BasicPublish {
                exchange: ShortStr::truncated(&self.publishing.exchange),
                routing_key: ShortStr::truncated(&self.publishing.key),
                mandatory: false,
                immediate: false,
            }
            .encode_frame(CHANNEL, output);
            let persistent = Properties::EMPTY.edit().delivery_mode(2);
            let properties = (self.publishing.properties)(*number, persistent).finish();
            let properties = Properties::from_raw(&properties);
            content::encode(output, CHANNEL, properties, body, FRAME_MAX);
            self.last_tag += 1;
            waiting.insert(self.last_tag, *number);
        }
        self.connection.flush()?;
        while !waiting.is_empty() {
            if let Some(Event::Answered {
                tag,
                multiple,
                is_confirmed,
            }) = self.connection.next_event()?
            {
                let first = if multiple { 0 } else { tag };
                for (_, number) in waiting.extract_if(first..=tag, |_, _| true) {
                    answer(number, is_confirmed);
                }
            }
        }
        Ok(())
    }
}

pub(super) fn queue_consumer(queue: &str) -> Connect<dyn Consumer> {
    consumer(queue, FieldTable::new())
}

/// A consumer that starts at the stream's first message, and continues at its stored offset.
pub(super) fn stream_consumer(stream: &str) -> Connect<dyn Consumer> {
    let arguments = FieldTable::new()
        .with("x-stream-offset", "first")
        .with("x-stream-automatic-offset-tracking", true);
    consumer(stream, arguments)
}

fn consumer(queue: &str, arguments: FieldTable) -> Connect<dyn Consumer> {
    let queue = queue.to_owned();
    Box::new(move |endpoint| {
        let connection = Connection::open(endpoint)?;
        let consumer = AmqpConsumer::start(connection, &queue, PREFETCH, &arguments)?;
        Ok(Box::new(consumer))
    })
}

pub(super) struct AmqpConsumer {
    pub(super) connection: Connection,
    /// The tag of the latest delivery.
    pub(super) tag: u64,
}

impl AmqpConsumer {
    pub(super) fn start(
        mut connection: Connection,
        queue: &str,
        prefetch_count: u16,
        arguments: &FieldTable,
    ) -> Result<Self> {
        connection.send(BasicQos {
            prefetch_size: 0,
            prefetch_count,
            global: false,
        })?;
        let arguments = arguments.to_bytes();
        let consume = BasicConsume {
            queue: ShortStr::truncated(queue),
            consumer_tag: ShortStr::truncated("ledger"),
            no_local: false,
            no_ack: false,
            exclusive: false,
            nowait: false,
            arguments: Table::from_raw(&arguments),
        };
        connection.call(consume, "basic.consume-ok")?;
        Ok(Self { connection, tag: 0 })
    }
}

impl Consumer for AmqpConsumer {
    fn receive(&mut self) -> Result<Option<Vec<u8>>> {
        while let Some(event) = self.connection.next_event()? {
            match event {
                Event::Delivered(tag) => self.tag = tag,
                Event::Body(body) => return Ok(Some(body)),
                Event::Answered { .. } | Event::Method(_) => {}
            }
        }
        Ok(None)
    }

    fn settle(&mut self, verdict: Verdict) -> Result<()> {
        let (delivery_tag, output) = (self.tag, &mut self.connection.output);
        match verdict {
            Verdict::Accept => BasicAck {
                delivery_tag,
                multiple: false,
            }
            .encode_frame(CHANNEL, output),
            Verdict::Reject | Verdict::Requeue => BasicReject {
                delivery_tag,
                requeue: verdict == Verdict::Requeue,
            }
            .encode_frame(CHANNEL, output),
        }
        self.connection.flush()
    }
}
