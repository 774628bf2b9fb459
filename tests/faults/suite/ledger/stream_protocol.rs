//! The stream protocol's features of the ledger test, and their clients.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use warren_protocol::stream::{ClientFrame, Compression, Entry, OffsetSpec, SubBatch};

use super::amqp::Publishing;
use super::clients::{Connect, Consumer, Endpoint, Publisher, Verdict};
use super::features::Feature;
use super::flow::Site::Home;
use super::flow::{Builder, Reader};
use super::load::lock;
use crate::protocols::stream::{Client, Event, body, message};

pub(super) const FEATURES: &[(&str, Feature)] =
    crate::tests![stream_to_amqp, stream_deduplication, stream_consumer_group];

/// The name of each producer, stored offset and group.
const NAME: &str = "ledger";
const GROUP: &[(&str, &str)] = &[("single-active-consumer", "true"), ("name", NAME)];

type Messages = Vec<(u64, Vec<u8>)>;

fn stream_to_amqp(it: &mut Builder<'_>) {
    let stream = it.stream(Home, "stream");
    it.stream_outlet(Home, &stream);
    let connect: Connect<dyn Publisher> = Box::new(move |node| {
        let client = Client::publisher(node.address("stream")?, &stream, "")?;
        Ok(Box::new(Compressor(client)))
    });
    it.publisher(Home, connect);
}

fn stream_deduplication(it: &mut Builder<'_>) {
    let stream = it.stream(Home, "stream");
    it.outlet(Home, &stream, reader(&stream, &[])).is_stream = true;
    let previous = Arc::new(Mutex::new(Messages::new()));
    let connect: Connect<dyn Publisher> = Box::new(move |node| {
        Ok(Box::new(Repeater {
            client: Client::publisher(node.address("stream")?, &stream, NAME)?,
            previous: Arc::clone(&previous),
        }))
    });
    it.publisher(Home, connect);
}

/// If both members were active, each message would arrive twice.
fn stream_consumer_group(it: &mut Builder<'_>) {
    let stream = it.stream(Home, "stream");
    it.publisher(Home, Publishing::to_queue(&stream));
    let outlet = it.outlet(Home, &stream, reader(&stream, GROUP));
    outlet.is_stream = true;
    outlet.consumed(true).readers.push(reader(&stream, GROUP));
}

pub(super) fn publisher(node: &Endpoint, stream: &str) -> Result<Box<dyn Publisher>> {
    Ok(Box::new(Client::publisher(
        node.address("stream")?,
        stream,
        "",
    )?))
}

impl Publisher for Client {
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        let encoded = Vec::from_iter(messages.iter().map(|it| (it.0, message(&it.1))));
        let entries = encoded.iter().map(|it| (it.0, Entry::Message(&it.1)));
        self.publish_entries(entries.collect(), answer)
    }
}

/// A publisher that sends half of its batches as one sub-batch each.
struct Compressor(Client);

impl Publisher for Compressor {
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        if messages.first().is_none_or(|it| it.0.is_multiple_of(2)) {
            return self.0.publish(messages, answer);
        }
        let encoded = Vec::from_iter(messages.iter().map(|it| message(&it.1)));
        let encoded = Vec::from_iter(encoded.iter().map(|it| &it[..]));
        let mut buffer = Vec::new();
        let batch = SubBatch::pack(Compression::Lz4, &encoded, &mut buffer);
        let entry = Entry::SubBatch(batch.context("the messages do not fit into a sub-batch")?);
        self.0
            .publish_entries(vec![(0, entry)], &mut |_, is_confirmed| {
                messages.iter().for_each(|it| answer(it.0, is_confirmed));
            })
    }
}

/// A named publisher that repeats its last confirmed batch, even on a new connection.
struct Repeater {
    client: Client,
    previous: Arc<Mutex<Messages>>,
}

impl Publisher for Repeater {
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        let mut previous = lock(&self.previous);
        let both = [previous.as_slice(), messages].concat();
        self.client.publish(&both, &mut |number, is_confirmed| {
            if messages.iter().any(|it| it.0 == number) {
                answer(number, is_confirmed);
            }
        })?;
        *previous = messages.to_vec();
        Ok(())
    }
}

/// A consumer that stores the offset of each message.
struct Tracker {
    client: Client,
    stream: String,
    /// The offset of the latest message.
    offset: u64,
}

fn reader(stream: &str, properties: &'static [(&'static str, &'static str)]) -> Reader {
    let stream = stream.to_owned();
    Reader::new(Box::new(move |node| consumer(node, &stream, properties)))
}

/// Resumes after the stored offset.
pub(super) fn consumer(
    node: &Endpoint,
    stream: &str,
    properties: &[(&str, &str)],
) -> Result<Box<dyn Consumer>> {
    let mut client = Client::connect(node.address("stream")?)?;
    let start = client.stored_position(stream, NAME)?;
    client.subscribe(stream, start, properties)?;
    Ok(Box::new(Tracker {
        client,
        stream: stream.to_owned(),
        offset: 0,
    }))
}

impl Consumer for Tracker {
    fn receive(&mut self) -> Result<Option<Vec<u8>>> {
        while let Some(event) = self.client.poll()? {
            match event {
                Event::Message(offset, message) => {
                    self.offset = offset;
                    return Ok(Some(body(&message).to_vec()));
                }
                Event::Role { id, is_active } => {
                    let start = match is_active {
                        true => self.client.stored_position(&self.stream, NAME)?,
                        false => OffsetSpec::None,
                    };
                    self.client.assume_role(id, start)?;
                }
            }
        }
        Ok(None)
    }

    fn settle(&mut self, _: Verdict) -> Result<()> {
        self.client.send(&ClientFrame::StoreOffset {
            name: NAME,
            stream: &self.stream,
            offset: self.offset,
        })?;
        // Storing has no response. Without the query, a lost connection could repeat a whole chunk.
        self.client.stored_position(&self.stream, NAME).map(drop)
    }
}
