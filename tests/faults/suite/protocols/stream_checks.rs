//! The stream protocol on a real node: other protocols, bad input, TLS and `warren perf`.
//!
//! The checks share one node, which keeps the gate short. The manual's example covers AMQP 0-9-1.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::BytesMut;
use memchr::memmem;
use tokio::runtime::Runtime;
use warren_protocol::mqtt::{Publish, QoS};
use warren_protocol::stream::{ClientFrame, Code, Compression, Entry, OffsetSpec, SubBatch};

use super::stream::{Client, body, message};
use super::{address, amqp10, configure, mqtt, stomp};
use crate::broker::Node;
use crate::http::Api;
use crate::perf::Perf;
use crate::{Context, tls};

const LOAD_LIMIT: Duration = Duration::from_secs(180);

pub(super) fn protocols_share_streams_with_stream_clients(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut node = tls::node_with_certificates(context, "stream-protocol")?;
    configure(&mut node);
    node.enable_stream_protocol();
    node.set("WARREN_STREAM_LISTENERS_SSL_DEFAULT", "127.0.0.1:0");
    let running = node.start()?;
    other_protocols_read_sub_batches(&node).context("messages to other protocols")?;
    other_protocols_publish(&node).context("messages from other protocols")?;
    bad_input_closes_only_its_connection(&node).context("bad input")?;
    loads_pass_with_and_without_tls(&node)?;
    running.stop()
}

/// Creates a stream, and subscribes to it.
fn reader(node: &Node, stream: &str) -> Result<Client> {
    let mut client = Client::connect(&address(node, "stream")?)?;
    client.create(stream)?;
    client.subscribe(stream, OffsetSpec::First, &[])?;
    Ok(client)
}

fn publish(client: &mut Client, entry: Entry<'_>) -> Result<()> {
    let mut outcome = None;
    client.publish_entries(vec![(7, entry)], &mut |id, it| outcome = Some((id, it)))?;
    ensure!(outcome == Some((7, true)), "the outcome is {outcome:?}");
    Ok(())
}

fn other_protocols_read_sub_batches(node: &Node) -> Result<()> {
    let mut reader = reader(node, "out")?;
    let mut publisher = Client::publisher(&address(node, "stream")?, "out", "")?;
    let filters = [("rabbitmq:stream-offset-spec", "first")];
    let mut amqp10 = amqp10::Client::receiver(&node.address("amqp"), "/queues/out", 20, &filters)?;
    let mut stomp = stomp::Client::connect(&address(node, "stomp")?)?;
    let headers = [
        ("destination", "/amq/queue/out"),
        ("id", "0"),
        ("ack", "client"),
        ("prefetch-count", "20"),
        ("x-stream-offset", "first"),
    ];
    stomp.send("SUBSCRIBE", &headers, b"")?;
    for compression in Compression::ALL {
        let text = format!("{compression:?}");
        let sections = message(text.as_bytes());
        // The second message is not AMQP 1.0, so all its bytes become the body.
        let messages = [sections.as_slice(), text.as_bytes()];
        let mut buffer = Vec::new();
        let batch = SubBatch::pack(compression, &messages, &mut buffer).context("cannot pack")?;
        publish(&mut publisher, Entry::SubBatch(batch))?;
        for published in messages {
            ensure!(reader.await_message()? == published);
            let converted = amqp10.await_message()?;
            ensure!(body(&converted) == text.as_bytes());
            ensure!(stomp.await_frame("MESSAGE")?.body == text.as_bytes());
        }
    }
    Ok(())
}

fn other_protocols_publish(node: &Node) -> Result<()> {
    let mut reader = reader(node, "in")?;
    let api = Api::of(node).login("guest", "guest");
    api.must(
        201,
        "POST /api/bindings/%2F/e/amq.topic/q/in",
        r#"{"routing_key":"a.b"}"#,
    )?;
    let mut expect = |text: &str| -> Result<()> {
        let found = reader.await_message()?;
        let annotations = ["x-exchange", "amq.topic", "x-routing-key", "a.b"];
        let has_route = annotations
            .iter()
            .all(|it| memmem::find(&found, it.as_bytes()).is_some());
        ensure!(
            has_route && body(&found) == text.as_bytes(),
            "{text}: {}",
            found.escape_ascii()
        );
        Ok(())
    };
    let mut amqp10 = amqp10::Client::sender(&node.address("amqp"), "/exchanges/amq.topic/a.b")?;
    amqp10.send(&message(b"AMQP 1.0"))?;
    amqp10.await_outcome()?;
    expect("AMQP 1.0")?;
    let mut stomp = stomp::Client::connect(&address(node, "stomp")?)?;
    stomp.send("SEND", &[("destination", "/topic/a.b")], b"STOMP")?;
    expect("STOMP")?;
    let mut mqtt = mqtt::Client::connect(&address(node, "mqtt")?, &mqtt::Login::clean(""))?;
    mqtt.publish(Publish {
        qos: QoS::AtLeastOnce,
        topic: "a/b",
        id: 1,
        payload: b"MQTT",
        ..Publish::default()
    })?;
    expect("MQTT")
}

fn bad_input_closes_only_its_connection(node: &Node) -> Result<()> {
    let mut reader = reader(node, "bad")?;
    let address = address(node, "stream")?;
    let mut bystander = Client::publisher(&address, "bad", "")?;
    let mut buffer = Vec::new();
    let zeros = vec![0; 10_000];
    let valid = SubBatch::pack(Compression::Gzip, &[zeros.as_slice()], &mut buffer)
        .context("cannot pack")?;
    let frame = |size: u32, data: &[u8]| {
        let entries = vec![(
            1,
            Entry::SubBatch(SubBatch {
                compression: Compression::Gzip,
                messages: 1,
                size,
                data,
            }),
        )];
        let mut out = BytesMut::new();
        ClientFrame::Publish {
            publisher: 0,
            entries,
        }
        .encode(&mut out);
        out.to_vec()
    };
    // Gzip ends with a checksum and a size, of four bytes each.
    let mut corrupt = valid.data.to_vec();
    corrupt[valid.data.len() - 8] ^= 1;
    for (name, input, expected) in [
        (
            "unknown key",
            b"\0\0\0\x04\0\x63\0\x01".to_vec(),
            Code::UNKNOWN_FRAME,
        ),
        (
            "large frame",
            b"\x7f\0\0\0\0\x02".to_vec(),
            Code::FRAME_TOO_LARGE,
        ),
        ("checksum", frame(valid.size, &corrupt), Code::UNKNOWN_FRAME),
        (
            "understated size",
            frame(10, valid.data),
            Code::UNKNOWN_FRAME,
        ),
    ] {
        let code = Client::publisher(&address, "bad", "")?
            .refusal_of(&input)
            .context(name)?;
        ensure!(code == expected, "{name} got {code:?}");
    }
    let size = 1 << 30;
    let large = vec![(9, Entry::SubBatch(SubBatch { size, ..valid }))];
    let mut is_confirmed = true;
    bystander.publish_entries(large, &mut |_, it| is_confirmed = it)?;
    ensure!(!is_confirmed, "a sub-batch of 1 GiB was confirmed");
    let code = Client::dial(&address)?.refusal_of(b"\0\x02\0\0")?;
    ensure!(
        code == Code::FRAME_TOO_LARGE,
        "128 KiB before the login got {code:?}"
    );
    publish(&mut bystander, Entry::Message(b"first"))?;
    ensure!(
        reader.await_message()? == b"first",
        "a refused message was stored"
    );
    Ok(())
}

fn loads_pass_with_and_without_tls(node: &Node) -> Result<()> {
    let authorities = node.folder().join("authorities.pem");
    let secure = format!(
        "streams://{}/%2F?cacertfile={}",
        address(node, "stream_tls")?,
        authorities.display()
    );
    let plain = format!("stream://{}", address(node, "stream")?);
    for (uri, load, flags) in [
        (secure, "throughput", "--size 5000"),
        (plain, "backlog", "--queues 2 --confirm 50 --prefetch 1"),
    ] {
        let flags = format!("{flags} --check --messages 200 --patience 60");
        let summary = Perf::start_at(node, &[uri], load, &flags)?
            .wait(LOAD_LIMIT)
            .context(load)?;
        ensure!(summary.count("confirmed")? == 200);
        ensure!(summary.count("received")? == 200);
    }
    Ok(())
}
