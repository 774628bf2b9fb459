//! Generates STOMP frames that are mostly valid, and checks the server's frames.

use bytes::{Buf as _, BytesMut};
use warren_protocol::stomp::{self, Head, HeadWriter, Version};

use crate::Choices;

const COMMANDS: &str = "SEND SEND SEND SEND SEND SUBSCRIBE SUBSCRIBE SUBSCRIBE UNSUBSCRIBE \
                        UNSUBSCRIBE BEGIN BEGIN COMMIT ABORT ACK CONNECT DISCONNECT";
const DESTINATIONS: &str = "a /queue/a /queue/b /amq/queue/a /topic/a /topic/# \
                            /exchange/amq.fanout /reply-queue/b /temp-queue/t";
const HEADERS: &str = "receipt:r receipt: ack:client ack:client-individual transaction:t \
                       transaction:t durable:true durable:false auto-delete:false exclusive:true \
                       prefetch-count:1 reply-to:/temp-queue/t x-queue-name:a x-max-length:1 \
                       x-queue-type:stream x-queue-type:quorum x-stream-offset:first x-expires:50 \
                       expiration:1 priority:9 content-length:20000 CC:a";

fn pick(choices: &mut Choices<'_>, words: &'static str) -> &'static str {
    let words: Vec<_> = words.split(' ').collect();
    words[choices.below(words.len())]
}

pub(crate) fn handshake(out: &mut BytesMut) {
    out.extend_from_slice(b"CONNECT\naccept-version:1.2\nheart-beat:9000,1000\n\n\0");
}

pub(crate) fn any(choices: &mut Choices<'_>, out: &mut BytesMut) {
    let command = pick(choices, COMMANDS);
    let mut frame = HeadWriter::new(out, command, Version::V1_2);
    frame.name("destination").text(pick(choices, DESTINATIONS));
    frame
        .name("id")
        .text(pick(choices, "1 2 3 4 5 /temp-queue/t"));
    if matches!(command, "BEGIN" | "COMMIT" | "ABORT") {
        frame.name("transaction").text("t");
    }
    for _ in 0..choices.below(4) {
        let (name, value) = pick(choices, HEADERS).split_once(':').expect("has a colon");
        match choices.below(32) {
            0 => frame.name(name).text(choices.bytes()),
            _ => frame.name(name).text(value),
        };
    }
    frame.body(&vec![choices.byte(); 1 << choices.below(14)]);
}

/// Consumes the complete frames that a client has received, and settles some of its messages.
pub(crate) fn answer(heard: &mut BytesMut, out: &mut BytesMut) {
    loop {
        heard.advance(stomp::heartbeat_bytes(heard));
        let Some(head) = Head::parse(heard, Version::V1_2).expect("is well-formed") else {
            return;
        };
        let end = stomp::body_end(&heard[head.bytes..], head.content_length);
        let Some(end) = end.expect("has the announced length") else {
            return;
        };
        assert!(matches!(
            head.command,
            "CONNECTED" | "MESSAGE" | "RECEIPT" | "ERROR"
        ));
        assert_ne!(head.get("message"), Some(&b"Bad CONNECT"[..]));
        if let Some(id @ [.., digit @ b'0'..=b'7']) = head.get("ack") {
            let command = if *digit == b'2' { "NACK" } else { "ACK" };
            let mut frame = HeadWriter::new(out, command, Version::V1_2);
            if *digit == b'3' {
                frame.name("transaction").text("t");
            }
            frame.name("id").text(id).body(&[]);
        }
        let used = head.bytes + end + 1;
        heard.advance(used);
    }
}
