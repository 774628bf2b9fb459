//! Tests that drive STOMP sessions against real shards. Frames are written with `|` for a line
//! break, so that `||` precedes the body.

mod connecting;
mod flow;
mod sending;
mod subscribing;
mod transactions;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use super::{StompOptions, StompSession};
use crate::amqp091::tests::world::World;
use crate::client::Client;
use crate::protocol::Protocol;

const NOTHING: [&str; 0] = [];

struct Node {
    world: World,
    stomp: StompOptions,
}

impl Deref for Node {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Node {
    fn new() -> Self {
        let (world, stomp) = (World::new(), StompOptions::default());
        Self { world, stomp }
    }

    fn socket(&mut self, prepare: impl FnOnce(&mut Client)) -> usize {
        let options = Arc::new(self.stomp.clone());
        self.accept_with(Protocol::Stomp, |mut client| {
            prepare(&mut client);
            StompSession::new(client, options)
        })
    }

    fn client(&mut self) -> usize {
        self.client_with("accept-version:1.2")
    }

    fn client_with(&mut self, headers: &str) -> usize {
        let client = self.socket(|_| {});
        let reply = self.one(client, &format!("CONNECT|{headers}"));
        assert!(reply.starts_with("CONNECTED"), "{reply}");
        client
    }

    /// Sends frames in one read, and returns the frames that the client has then received.
    fn ask(&mut self, client: usize, frames: &[&str]) -> Vec<String> {
        let bytes: String = frames.iter().map(|it| encode(it)).collect();
        self.bytes(client, bytes.as_bytes());
        let received = self.raw(client);
        let received = String::from_utf8_lossy(&received);
        received
            .split_terminator("\0\n")
            .map(|it| it.replace('\n', "|"))
            .collect()
    }

    #[track_caller]
    fn one(&mut self, client: usize, frame: &str) -> String {
        let mut replies = self.ask(client, &[frame]);
        assert_eq!(replies.len(), 1, "{frame}: {replies:?}");
        replies.remove(0)
    }

    /// Like [`Self::ask`], with only a message's body, a receipt's id or an error's title.
    fn brief(&mut self, client: usize, frames: &[&str]) -> Vec<String> {
        let brief = |frame: &String| match frame.split('|').next() {
            Some("MESSAGE") => body(frame).to_owned(),
            Some("RECEIPT") => format!("receipt {}", header(frame, "receipt-id")),
            Some("ERROR") => format!("error {}", header(frame, "message")),
            command => command.unwrap_or_default().to_owned(),
        };
        self.ask(client, frames).iter().map(brief).collect()
    }

    /// Removes the ready messages of a queue, and returns their bodies.
    fn drain(&mut self, queue: &str) -> Vec<String> {
        let client = self.client();
        let bodies = self.brief(
            client,
            &[&format!("SUBSCRIBE|destination:/amq/queue/{queue}")],
        );
        self.disconnect(client);
        bodies
    }

    fn has_queue(&self, prefix: &str) -> bool {
        let mut queues = self.topology.vhost("/").expect("exists").queues();
        queues.any(|it| it.name.starts_with(prefix.as_bytes()))
    }
}

fn encode(frame: &str) -> String {
    let (head, body) = frame.split_once("||").unwrap_or((frame, ""));
    format!("{}\n\n{body}\0", head.replace('|', "\n"))
}

fn header<'a>(frame: &'a str, name: &str) -> &'a str {
    let value = |line: &'a str| line.strip_prefix(name)?.strip_prefix(':');
    frame.split('|').find_map(value).unwrap_or_default()
}

fn body(frame: &str) -> &str {
    frame.split_once("||").expect("has an empty line").1
}
