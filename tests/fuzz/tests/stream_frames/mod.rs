//! Generates frames of the stream protocol that are mostly valid, and checks the server's frames.

use bytes::BytesMut;
use warren_protocol::stream::{
    ClientFrame as Frame, Code, Compression, Entry, OffsetSpec, ServerFrame, SubBatch, frame_size,
    key,
};

use crate::Choices;

/// The correlation id of the handshake's requests.
const HANDSHAKE: u32 = u32::MAX;
const STREAMS: [&str; 6] = ["a", "a", "a", "x-0", "x-1", ""];
const NAMES: [&str; 3] = ["", "p", "q"];
const STARTS: [OffsetSpec; 7] = [
    OffsetSpec::None,
    OffsetSpec::First,
    OffsetSpec::Last,
    OffsetSpec::Next,
    OffsetSpec::Offset(3),
    OffsetSpec::Offset(u64::MAX),
    OffsetSpec::Timestamp(i64::MIN),
];
const PROPERTIES: [(&str, &str); 5] = [
    ("name", "p"),
    ("single-active-consumer", "true"),
    ("super-stream", "x"),
    ("filter.0", "p"),
    ("match-unfiltered", "true"),
];

fn pick<T: Copy>(choices: &mut Choices<'_>, values: &[T]) -> T {
    values[choices.below(values.len())]
}

fn log_in(id: u32) -> Frame<'static> {
    Frame::Authenticate {
        id,
        mechanism: "PLAIN",
        data: b"\0guest\0guest",
    }
}

/// Also declares a publisher, so that most publishes reach a stream.
pub(crate) fn handshake(out: &mut BytesMut) {
    let id = HANDSHAKE;
    for frame in [
        log_in(id),
        Frame::Open { id, vhost: "/" },
        Frame::Create {
            id,
            stream: "a",
            arguments: Vec::new(),
        },
        Frame::DeclarePublisher {
            id,
            publisher: 0,
            name: "",
            stream: "a",
        },
    ] {
        frame.encode(out);
    }
}

pub(crate) fn any(choices: &mut Choices<'_>, out: &mut BytesMut) {
    let id = 1;
    let publisher = choices.byte() % 2;
    let subscription = choices.byte() % 3;
    let stream = pick(choices, &STREAMS);
    let name = pick(choices, &NAMES);
    let credit = pick(choices, &[0, 1, 5, u16::MAX]);
    let frame = match choices.below(24) {
        0..=2 => Frame::DeclarePublisher {
            id,
            publisher,
            name,
            stream,
        },
        3..=5 => Frame::Subscribe {
            id,
            subscription,
            stream,
            start: pick(choices, &STARTS),
            credit,
            properties: PROPERTIES.into_iter().filter(|_| choices.flag()).collect(),
        },
        6 | 7 => Frame::Credit {
            subscription,
            credit,
        },
        8 => Frame::DeletePublisher { id, publisher },
        9 => Frame::Unsubscribe { id, subscription },
        10 => Frame::StoreOffset {
            name,
            stream,
            offset: pick(choices, &[0, 3, u64::MAX - 1, u64::MAX]),
        },
        11 => Frame::QueryOffset { id, name, stream },
        12 => Frame::QuerySequence { id, name, stream },
        13 => Frame::ConsumerUpdated {
            id: choices.below(4) as u32,
            code: pick(choices, &[Code::OK, Code::INTERNAL_ERROR]),
            start: pick(choices, &STARTS),
        },
        14..=17 => management(choices, stream),
        _ => return publish(choices, publisher, out),
    };
    frame.encode(out);
}

fn management(choices: &mut Choices<'_>, stream: &'static str) -> Frame<'static> {
    let id = 1;
    let name = "x";
    let arguments = vec![pick(
        choices,
        &[("max-age", "1s"), ("max-length-bytes", "5000")],
    )];
    match choices.below(14) {
        0 => Frame::Delete { id, stream },
        1 => Frame::DeleteSuperStream { id, name },
        2 => Frame::Stats { id, stream },
        3 => Frame::Partitions { id, name },
        4 => Frame::Route {
            id,
            routing_key: "0",
            name,
        },
        5 => Frame::Metadata {
            id,
            streams: STREAMS.to_vec(),
        },
        6 => Frame::CommandVersions {
            id,
            commands: vec![(key::DELIVER, 1, 2)],
        },
        7 => Frame::Close {
            id,
            code: Code::OK,
            reason: "",
        },
        8 => log_in(id),
        9 | 10 => Frame::CreateSuperStream {
            id,
            name,
            partitions: vec!["x-0", "x-1"],
            keys: vec!["0", "1"],
            arguments,
        },
        _ => Frame::Create {
            id,
            stream,
            arguments,
        },
    }
}

fn publish(choices: &mut Choices<'_>, publisher: u8, out: &mut BytesMut) {
    let body = vec![choices.byte(); (1_usize << choices.below(14)) - 1];
    let id = u64::from(choices.byte());
    let ids = id..id + choices.below(4) as u64;
    if choices.below(4) == 0 {
        let mut buffer = Vec::new();
        let compression = pick(choices, &Compression::ALL);
        let batch = SubBatch::pack(compression, &[body.as_slice(); 2], &mut buffer).expect("fits");
        let entries = ids.map(|it| (it, Entry::SubBatch(batch))).collect();
        Frame::Publish { publisher, entries }.encode(out);
    } else {
        let entries = ids
            .map(|it| (it, pick(choices, &NAMES), Entry::Message(&body)))
            .collect();
        Frame::PublishV2 { publisher, entries }.encode(out);
    }
}

/// Consumes the complete frames that a client has received, and answers most consumer updates.
pub(crate) fn answer(heard: &mut BytesMut, out: &mut BytesMut) {
    while let Some(size) = frame_size(heard).filter(|it| *it <= heard.len()) {
        let bytes = heard.split_to(size);
        match ServerFrame::decode(&bytes).expect("is well-formed") {
            ServerFrame::Opened {
                id: HANDSHAKE,
                code,
                ..
            } => assert_eq!(code, Code::OK),
            ServerFrame::Deliver { chunk, .. } | ServerFrame::DeliverV2 { chunk, .. } => {
                assert!(chunk.entries().all(|it| it.is_ok()));
            }
            ServerFrame::ConsumerUpdate { id, .. } if !id.is_multiple_of(3) => {
                let code = Code::OK;
                let start = OffsetSpec::First;
                Frame::ConsumerUpdated { id, code, start }.encode(out);
            }
            _ => {}
        }
    }
}
