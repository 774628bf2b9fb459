//! Tests that drive stream sessions against real shards. Received frames are compared as text.

mod connecting;
mod consuming;
mod corruption;
mod managing;
mod publishing;
mod sub_batches;

use std::sync::Arc;

use bytes::BytesMut;
use warren_protocol::stream::{
    ClientFrame as Frame, Code, Entry, OffsetSpec, ServerFrame, frame_size,
};

use super::{StreamOptions, StreamSession};
use crate::amqp091::tests::world::World;
use crate::protocol::Protocol;

const NOTHING: [&str; 0] = [];

struct Node {
    world: World,
    /// The options of further connections.
    options: StreamOptions,
}

impl Node {
    /// A node with the stream `s`, and a client.
    fn start() -> (Self, usize) {
        let world = World::new();
        let options = StreamOptions::default();
        let mut node = Self { world, options };
        let client = node.client("guest");
        node.expect(client, &create("s", &[]), Code::OK);
        (node, client)
    }

    fn socket(&mut self) -> usize {
        let options = Arc::new(self.options.clone());
        self.world
            .accept_with(Protocol::Stream, |it| StreamSession::new(it, options))
    }

    fn log_in(&mut self, client: usize, user: &str, password: &str) -> Vec<String> {
        let data = format!("\0{user}\0{password}");
        let login = Frame::Authenticate {
            id: 1,
            mechanism: "PLAIN",
            data: data.as_bytes(),
        };
        self.ask(client, &login)
    }

    fn client(&mut self, user: &str) -> usize {
        let client = self.socket();
        self.log_in(client, user, "guest");
        self.expect(client, &Frame::Open { id: 1, vhost: "/" }, Code::OK);
        client
    }

    fn ask(&mut self, client: usize, frame: &Frame<'_>) -> Vec<String> {
        self.world.bytes(client, &encode(frame));
        self.received(client)
    }

    /// Checks the code of the first response, and returns the frames after it.
    #[track_caller]
    fn expect(&mut self, client: usize, frame: &Frame<'_>, code: Code) -> Vec<String> {
        let mut frames = self.ask(client, frame);
        assert!(has_code(&frames, code), "{frames:?}");
        frames.split_off(1)
    }

    fn received(&mut self, client: usize) -> Vec<String> {
        self.world.bytes(client, &[]);
        let mut bytes = self.world.raw(client);
        let mut frames = Vec::new();
        while let Some(size) = frame_size(&bytes) {
            frames.push(text(
                &ServerFrame::decode(&bytes.split_to(size)).expect("valid"),
            ));
        }
        frames
    }

    /// The chunks that a new consumer of `s` receives.
    fn contents(&mut self) -> Vec<String> {
        let client = self.client("guest");
        self.expect(client, &subscribe("s", 100, &[]), Code::OK)
    }
}

fn has_code(frames: &[String], code: Code) -> bool {
    frames
        .first()
        .is_some_and(|it| it.contains(&format!("{code:?}")))
}

fn encode(frame: &Frame<'_>) -> BytesMut {
    let mut out = BytesMut::new();
    frame.encode(&mut out);
    out
}

fn text(frame: &ServerFrame<'_>) -> String {
    match frame {
        ServerFrame::Deliver { chunk, .. } => {
            let messages = chunk.entries().map(|entry| match entry {
                Ok(Entry::Message(it)) => String::from_utf8_lossy(it).into_owned(),
                Ok(Entry::SubBatch(it)) => format!("({} {:?})", it.messages, it.compression),
                Err(error) => unreachable!("{error}"),
            });
            format!(
                "{}: {}",
                chunk.first_offset,
                Vec::from_iter(messages).join(" ")
            )
        }
        ServerFrame::DeliverV2 { committed, .. } => format!("committed {committed}"),
        ServerFrame::Confirm { ids, .. } => format!("confirm {ids:?}"),
        ServerFrame::ConsumerUpdate { is_active, .. } => format!("active {is_active}"),
        ServerFrame::MetadataUpdate { stream, .. } => format!("update {stream}"),
        other => format!("{other:?}"),
    }
}

fn create<'a>(stream: &'a str, arguments: &[(&'a str, &'a str)]) -> Frame<'a> {
    Frame::Create {
        id: 1,
        stream,
        arguments: arguments.to_vec(),
    }
}

fn create_super_stream(partitions: [&str; 2]) -> Frame<'_> {
    Frame::CreateSuperStream {
        id: 1,
        name: "x",
        partitions: partitions.to_vec(),
        keys: vec!["us", "eu"],
        arguments: Vec::new(),
    }
}

fn declare(name: &str) -> Frame<'_> {
    Frame::DeclarePublisher {
        id: 1,
        publisher: 0,
        name,
        stream: "s",
    }
}

fn publish<'a>(messages: &[(u64, &'a str)]) -> Frame<'a> {
    let entries = messages
        .iter()
        .map(|&(id, body)| (id, Entry::Message(body.as_bytes())));
    Frame::Publish {
        publisher: 0,
        entries: entries.collect(),
    }
}

fn subscribe<'a>(stream: &'a str, credit: u16, properties: &[(&'a str, &'a str)]) -> Frame<'a> {
    Frame::Subscribe {
        id: 1,
        subscription: 0,
        stream,
        start: OffsetSpec::First,
        credit,
        properties: properties.to_vec(),
    }
}

fn credit(credit: u16) -> Frame<'static> {
    Frame::Credit {
        subscription: 0,
        credit,
    }
}
