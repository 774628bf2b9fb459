//! Callers who get large messages over HTTP and do not read them.

use std::io::Read as _;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;

use crate::Context;
use crate::broker::Node;
use crate::client::{Client, Kind};
use crate::homes::eventually;
use crate::http::Api;

/// As many as a node answers at a time.
const READERS: usize = 4;
/// What each asks for: more than the buffers of a connection hold.
const EACH: usize = 10;
const BODY_BYTES: usize = 2 << 20;
const MESSAGES: usize = READERS * EACH + 1;

fn taking(count: usize) -> String {
    format!(r#"{{"count":{count},"ackmode":"ack_requeue_false","encoding":"auto"}}"#)
}

pub(crate) fn management_bounds_unread_gets_and_loses_nothing_to_them(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let node = Node::new(context, "large-gets")?;
    let running = node.start()?;
    let client = runtime.block_on(async {
        let client = Client::connect(&node.uri()).await?;
        client.declare("small", Kind::Durable).await?;
        client.publish("small", b"small").await?;
        client.declare("large", Kind::Durable).await?;
        for _ in 0..MESSAGES {
            client.publish("large", &vec![b'x'; BODY_BYTES]).await?;
        }
        anyhow::Ok(client)
    })?;
    let api = Api::of(&node).login("guest", "guest");
    let (large, mut unread) = ("POST /api/queues/%2F/large/get", Vec::new());
    for _ in 0..READERS {
        let mut stream = api.ask(large, &taking(EACH))?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        ensure!(status.ends_with(b"200"), "{}", status.escape_ascii());
        unread.push(stream);
    }
    let small = api.must(200, "POST /api/queues/%2F/small/get", &taking(1))?;
    ensure!(small.json()[0]["payload"] == "small", "{small:?}");
    let refused = api.must(503, large, &taking(1))?;
    ensure!(refused.text.contains("too many large"), "{refused:?}");

    drop(unread);
    runtime.block_on(eventually("all messages are back", || {
        client.must_hold("large", MESSAGES as u64)
    }))?;
    let got = api.must(200, large, &taking(1))?.json();
    ensure!(got[0]["payload_bytes"] == BODY_BYTES);
    runtime.block_on(client.close())?;
    running.stop()
}
