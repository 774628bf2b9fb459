//! Builds plausible AMQP 1.0 frames from the fuzzer's input, and checks the node's frames.

use bytes::{Buf as _, BytesMut};
use warren_protocol::amqp10::*;

use super::Choices;

/// The links of a new session. The client sends on even handles.
const LINKS: [&str; 4] = ["q", "q", "/management", "/management"];
const PATHS: [&str; 10] = [
    "q",
    "/queues/q",
    "/queues/r",
    "/queues/q/messages",
    "/exchanges/x",
    "/topic/a",
    "/management",
    "/bindings",
    "/bindings?src=x&dstq=q&key=",
    "/bindings/src=x;dstq=q;key=;args=",
];

pub(super) fn handshake(out: &mut BytesMut) {
    out.extend_from_slice(frame::SASL_HEADER);
    frame::encode_sasl(
        out,
        &sasl::Init {
            mechanism: Symbol("ANONYMOUS"),
            ..sasl::Init::default()
        },
    );
    out.extend_from_slice(frame::AMQP_HEADER);
    frame::encode(
        out,
        0,
        &Open {
            max_frame_size: Some(frame::SIZE_MIN),
            ..Open::default()
        },
    );
    begin(out);
}

fn begin(out: &mut BytesMut) {
    frame::encode(
        out,
        0,
        &Begin {
            incoming_window: 2,
            ..Begin::default()
        },
    );
    for (handle, address) in (0..).zip(LINKS) {
        frame::encode(out, 0, &attach(handle, Some(address), false));
    }
}

fn attach(handle: u32, address: Option<&str>, dynamic: bool) -> Attach<'_> {
    let capabilities = Symbols::of(if handle == 3 {
        &["rabbitmq:volatile-queue"]
    } else {
        &[]
    });
    Attach {
        handle,
        role: if handle.is_multiple_of(2) {
            Role::Sender
        } else {
            Role::Receiver
        },
        source: Some(Source {
            address,
            dynamic,
            capabilities,
            ..Source::default()
        }),
        target: Some(TargetKind::Node(Target {
            address,
            dynamic,
            ..Target::default()
        })),
        ..Attach::default()
    }
}

fn pick<T: Copy>(choices: &mut Choices<'_>, all: &[T]) -> T {
    all[choices.below(all.len())]
}

fn number(choices: &mut Choices<'_>) -> u32 {
    pick(choices, &[0, 0, 1, 2, 3, 9, 5000, 1 << 31, u32::MAX])
}

pub(super) fn any(choices: &mut Choices<'_>, out: &mut BytesMut) {
    let handle = choices.below(LINKS.len()) as u32;
    match choices.below(32) {
        0 => frame::encode(out, 0, &Close::default()),
        1 => {
            frame::encode(out, 0, &End::default());
            begin(out);
        }
        2..=5 => {
            frame::encode(
                out,
                0,
                &Detach {
                    handle,
                    closed: choices.flag(),
                    error: None,
                },
            );
            let address = PATHS.get(choices.below(PATHS.len() + 1)).copied();
            let attach = attach(handle, address, choices.below(4) == 0);
            frame::encode(
                out,
                0,
                &Attach {
                    snd_settle_mode: Some(choices.byte() % 3),
                    ..attach
                },
            );
        }
        6..=12 => {
            let flow = Flow {
                incoming_window: number(choices),
                handle: Some(handle),
                delivery_count: Some(number(choices)),
                link_credit: Some(number(choices)),
                drain: choices.flag(),
                echo: choices.flag(),
                ..Flow::default()
            };
            frame::encode(out, 0, &flow);
        }
        13..=17 => frame::encode(out, 0, &disposition(choices)),
        _ => {
            let (message, delivery_id) = (message(choices), Some(number(choices)));
            let mut transfer = Transfer {
                handle: handle & 2,
                delivery_id,
                settled: choices.flag(),
                ..Transfer::default()
            };
            let (first, last) = message.split_at(choices.below(3));
            if !first.is_empty() {
                frame::encode_with_payload(
                    out,
                    0,
                    &Transfer {
                        more: true,
                        ..transfer
                    },
                    first,
                );
            }
            (transfer.aborted, transfer.more) = (choices.below(32) == 1, choices.below(32) == 1);
            frame::encode_with_payload(out, 0, &transfer, last);
        }
    }
}

fn disposition(choices: &mut Choices<'_>) -> Disposition<'static> {
    let modified = Modified {
        delivery_failed: choices.flag(),
        undeliverable_here: choices.flag(),
        message_annotations: Map::parse(b"\xc1\x07\x02\xa3\x03x-a\x41"),
    };
    let states = [
        DeliveryState::Accepted,
        DeliveryState::Released,
        DeliveryState::Rejected(Rejected::default()),
        DeliveryState::Modified(modified),
    ];
    let first = number(choices);
    Disposition {
        role: Role::Receiver,
        first,
        last: Some(first.wrapping_add(number(choices))),
        settled: choices.flag(),
        state: states.get(choices.below(5)).copied(),
        batchable: false,
    }
}

/// A message that is also a management request.
fn message(choices: &mut Choices<'_>) -> BytesMut {
    Writer::collect(|sections| {
        sections.composite(descriptor::PROPERTIES, |it| {
            it.ulong(1).null().string(pick(choices, &PATHS));
            it.string(pick(choices, &["PUT", "PUT", "GET", "POST", "DELETE"]));
        });
        sections.described(descriptor::AMQP_VALUE).map(|body| {
            let kind = pick(choices, &["classic", "quorum", "stream"]);
            body.string("arguments")
                .map(|it| _ = it.string("x-queue-type").string(kind));
            body.string("source")
                .string("x")
                .string("destination_queue")
                .string("q");
            body.string("padding")
                .string_array(vec!["padding"; pick(choices, &[0, 1, 99])]);
        });
    })
}

/// Checks the node's frames, and begins a new session if one has failed.
pub(super) fn answer(heard: &mut BytesMut, out: &mut BytesMut) {
    while heard.len() >= frame::AMQP_HEADER.len() {
        if heard.starts_with(b"AMQP") {
            heard.advance(frame::AMQP_HEADER.len());
            continue;
        }
        let Some((frame, size)) = frame::parse(heard, frame::SIZE_MIN).expect("a valid frame")
        else {
            return;
        };
        if !frame.is_sasl
            && let (Performative::End(end), _) = Performative::parse(frame.body).expect("valid")
            && end.error.is_some()
        {
            frame::encode(out, 0, &End::default());
            begin(out);
        }
        heard.advance(size);
    }
}

pub(super) fn decode_mutated(choices: &mut Choices<'_>) {
    let mut bytes = BytesMut::new();
    any(choices, &mut bytes);
    for _ in 0..choices.below(4) {
        let at = choices.below(bytes.len());
        bytes[at] = choices.byte();
    }
    let _ = frame::parse(&bytes, u32::MAX);
    for input in (0..bytes.len().min(256))
        .map(|at| &bytes[at..])
        .chain([choices.0])
    {
        let _ = (
            Performative::parse(input),
            sasl::Sasl::parse(input),
            Sections::scan(input),
        );
        if let Ok((value, _)) = Value::parse(input) {
            walk(value);
        }
    }
}

/// Each part of an accepted value must be readable, and valid when it is written by itself.
fn walk(value: Value<'_>) {
    let copy = Writer::collect(|it| _ = it.value(value));
    assert!(Value::parse(&copy).expect("a valid copy").1.is_empty());
    let (items, count) = match value {
        Value::List(it) => (it.iter().collect(), it.len()),
        Value::Array(it) => (it.iter().collect(), it.len()),
        Value::Map(it) => (it.iter().flat_map(<[_; 2]>::from).collect(), 2 * it.len()),
        Value::Described(it) => (vec![it.descriptor(), it.value()], 2),
        _ => return,
    };
    let items: Vec<Value<'_>> = items;
    assert_eq!(items.len(), count);
    items.into_iter().for_each(walk);
}
