//! Tests the AMQP 1.0 codec with fixed bytes, round trips and malformed input.

use bytes::BytesMut;
use proptest::prelude::*;

use super::frame::TransferHead;
use super::*;

fn parse(input: &[u8]) -> Result<Value<'_>, DecodeError> {
    Value::parse(input).map(|(value, _)| value)
}

#[test]
fn simple_values_use_their_shortest_standard_encoding() {
    let cases: [(Value<'_>, &[u8]); 11] = [
        (Value::Bool(true), b"\x41"),
        (Value::Uint(0), b"\x43"),
        (Value::Uint(255), b"\x52\xff"),
        (Value::Uint(256), b"\x70\0\0\x01\0"),
        (Value::Long(-2), b"\x55\xfe"),
        (Value::Int(128), b"\x71\0\0\0\x80"),
        (Value::Short(-2), b"\x61\xff\xfe"),
        (Value::Float(1.0), b"\x72\x3f\x80\0\0"),
        (Value::Timestamp(1), b"\x83\0\0\0\0\0\0\0\x01"),
        (Value::String(b"hi"), b"\xa1\x02hi"),
        (Value::List(List::default()), b"\x45"),
    ];
    for (value, bytes) in cases {
        assert_eq!(parse(bytes), Ok(value));
        assert_eq!(Writer::collect(|w| _ = w.value(value)), bytes);
    }
}

#[test]
fn maps_round_trip_on_both_sides_of_the_short_size_limit() {
    for len in 240..270 {
        let text = vec![b'x'; len];
        let bytes = Writer::collect(|w| _ = w.map(|m| _ = m.symbol("k").string(&text)));
        assert_eq!(
            Map::parse(&bytes).unwrap().get("k"),
            Some(Value::String(&text))
        );
    }
}

#[test]
fn elements_of_an_array_share_its_descriptor() {
    let Ok(Value::Array(array)) = parse(b"\xe0\x07\x02\x00\x53\x09\x50\x01\x02") else {
        panic!("not an array");
    };
    let copies = Writer::collect(|w| array.iter().for_each(|item| _ = w.value(item)));
    assert_eq!(copies, b"\x00\x53\x09\x50\x01\x00\x53\x09\x50\x02"[..]);
}

#[test]
fn counts_beyond_the_input_are_refused() {
    assert_eq!(
        parse(b"\xf0\0\0\0\x05\xff\xff\xff\xff\x40"),
        Err(DecodeError::TooManyElements)
    );
    assert_eq!(
        parse(b"\xd0\0\0\0\x05\xff\xff\xff\xff\x40"),
        Err(DecodeError::Truncated)
    );
    let nested = [&b"\xe0\x11\x05\xe0"[..], &b"\x02\xff\x40".repeat(5)].concat();
    assert_eq!(parse(&nested), Err(DecodeError::TooManyElements));
}

#[test]
fn deep_nesting_is_refused() {
    let mut bytes = BytesMut::from(&b"\x40"[..]);
    for _ in 0..=DEPTH_MAX {
        assert!(parse(&bytes).is_ok());
        bytes = Writer::collect(|w| _ = w.list(|list| _ = list.raw(&bytes)));
    }
    assert_eq!(parse(&bytes), Err(DecodeError::TooDeep));
    assert_eq!(
        parse(&b"\x00\x44".repeat(100_000)),
        Err(DecodeError::TooDeep)
    );
    assert!(parse(&vec![0; 100_000]).is_err());
}

#[test]
fn attach_round_trips_through_a_frame() {
    let attach = Attach {
        name: "orders",
        role: Role::Receiver,
        source: Some(Source {
            address: Some("/queues/orders"),
            default_outcome: Some(DeliveryState::Released),
            capabilities: Symbols::of(&["queue", "shared"]),
            ..Source::default()
        }),
        target: Some(TargetKind::Coordinator),
        ..Attach::default()
    };
    let mut out = BytesMut::new();
    frame::encode(&mut out, 7, &attach);
    assert_eq!(frame::parse(&out[..out.len() - 1], 512), Ok(None));
    let (frame, size) = frame::parse(&out, 512).unwrap().unwrap();
    assert_eq!((frame.channel, size), (7, out.len()));
    assert_eq!(
        Performative::parse(frame.body).unwrap().0,
        Performative::Attach(attach)
    );
}

#[test]
fn missing_field_is_named_also_under_a_symbolic_descriptor() {
    let error = Performative::parse(b"\x00\xa3\x10amqp:detach:list\x45").unwrap_err();
    assert_eq!(error, DecodeError::Field("detach.handle"));
}

#[test]
fn oversized_frame_is_refused_from_its_header() {
    let error = frame::parse(b"\0\0\x02\x01\x02\0\0\0", 512).unwrap_err();
    assert_eq!(
        error,
        DecodeError::FrameTooLarge {
            size: 513,
            max: 512
        }
    );
}

#[test]
fn large_message_is_split_into_transfers() {
    let head = TransferHead {
        channel: 1,
        handle: 2,
        delivery_id: 3,
        settled: true,
    };
    let mut out = BytesMut::new();
    assert_eq!(head.encode_message(&mut out, &[9; 500], 512), 2);
    for (start, more, len) in [(0, true, 479), (512, false, 21)] {
        let (frame, _) = frame::parse(&out[start..], 512).unwrap().unwrap();
        let expected = Performative::Transfer(Transfer {
            handle: 2,
            delivery_id: Some(3),
            delivery_tag: Some(&[0, 0, 0, 3]),
            message_format: Some(0),
            settled: true,
            more,
            ..Transfer::default()
        });
        assert_eq!(
            Performative::parse(frame.body),
            Ok((expected, &[9; 500][..len]))
        );
    }
}

proptest! {
    #[test]
    fn flow_round_trips(window: u32, handle: Option<u32>, credit in 0..600_u32, drain: bool) {
        let link_credit = Some(credit);
        let flow = Flow { incoming_window: window, handle, link_credit, drain, ..Flow::default() };
        let bytes = Writer::collect(|w| flow.write(w));
        prop_assert_eq!(Performative::parse(&bytes).unwrap().0, Performative::Flow(flow));
    }
}
