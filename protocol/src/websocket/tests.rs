//! Tests the handshake and the framing of WebSockets.

use bytes::BytesMut;

use super::*;
use crate::stomp::{FRAME_END, HeadWriter, Version};

const REQUEST: &str = "GET /ws/?a=b HTTP/1.1\r\nConnection: keep-alive, Upgrade\r\n\
    Upgrade: WebSocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
    let (mut frame, mask) = (vec![first], [1_u8, 20, 33, 200]);
    let length = (payload.len() as u64).to_be_bytes();
    let (marker, extended): (u8, &[u8]) = match payload.len() {
        0..=125 => (length[7], &[]),
        126..=0xFFFF => (126, &length[6..]),
        _ => (127, &length[..]),
    };
    frame.push(0x80 | marker);
    frame.extend_from_slice(extended);
    frame.extend_from_slice(&mask);
    frame.extend(
        payload
            .iter()
            .enumerate()
            .map(|(at, it)| *it ^ mask[at % 4]),
    );
    frame
}

#[test]
fn payload_passes_through_fragments_and_control_frames_however_the_input_is_split() {
    let large = Vec::from_iter((0..70_000_u32).map(|it| it as u8));
    let frames = [
        masked(TEXT, b"abc"),
        masked(FINAL | PING, b"old"),
        masked(CONTINUATION, b""),
        masked(FINAL | PING, b"latest"),
        masked(FINAL, &large[..126]),
        masked(FINAL | PONG, b"x"),
        masked(FINAL | BINARY, &large),
        masked(FINAL | CLOSE, &4000_u16.to_be_bytes()),
        masked(FINAL | BINARY, b"late"),
    ];
    for step in [1, 3, 7, 1000, 100_000] {
        let (mut decoder, mut payload) = (Decoder::new(true, None), Vec::<u8>::new());
        for piece in frames.concat().chunks_mut(step) {
            let count = decoder.decode(piece);
            payload.extend_from_slice(&piece[..count]);
        }
        assert!(
            payload == [&b"abc"[..], &large[..126], &large[..]].concat(),
            "{step}"
        );
        assert_eq!(decoder.take_ping(), Some(b"latest".to_vec()));
        assert_eq!(decoder.end(), Some(Close::new(4000, "")));
    }
}

#[test]
fn invalid_frames_end_the_input_with_their_close_code() {
    for (mut bytes, code) in [
        (vec![FINAL | BINARY, 1, 0], 1002),
        (masked(FINAL | 0x40 | BINARY, b"x"), 1002),
        (masked(FINAL | 3, b"x"), 1002),
        (masked(FINAL, b"x"), 1002),
        ([masked(BINARY, b""), masked(BINARY, b"x")].concat(), 1002),
        (masked(PING, b""), 1002),
        (masked(FINAL | PING, &[0; 126]), 1002),
        (masked(FINAL | CLOSE, b"x"), 1002),
        (masked(FINAL | CLOSE, &1005_u16.to_be_bytes()), 1002),
        (masked(FINAL | TEXT, b"x"), 1003),
        (masked(FINAL | BINARY, &[0; 201]), 1009),
    ] {
        let mut decoder = Decoder::new(false, Some(200));
        assert_eq!(decoder.decode(&mut bytes), 0);
        assert_eq!(decoder.end().map(|it| it.code), Some(code), "{bytes:?}");
    }
}

#[test]
fn each_stomp_frame_is_one_message_which_is_text_only_if_it_is_utf8() {
    let (mut all, mut expected) = (vec![b'\n'], vec![FINAL | TEXT, 1, b'\n']);
    let bodies: [(&[u8], u8); 3] = [(b"", TEXT), (b"\xFF", BINARY), (b"\0\n\n\xC3\xA9", TEXT)];
    for (body, opcode) in bodies {
        let mut frame = BytesMut::new();
        HeadWriter::new(&mut frame, "MESSAGE", Version::V1_2).body(body);
        all.extend_from_slice(&frame);
        expected.extend_from_slice(&[FINAL | opcode, frame.len() as u8]);
        expected.extend_from_slice(&frame);
    }
    let mut encoder = Encoder::new(Framing::Stomp { prefers_text: true });
    let mut out = Vec::new();
    // The last frame waits until all of it is offered.
    let taken = encoder.encode(&[&all[..all.len() - 2]], &mut out);
    assert_eq!(
        encoder.encode(&[&all[taken..]], &mut out),
        all.len() - taken
    );
    assert_eq!(out, expected);
}

#[test]
fn large_message_is_copied_in_parts_and_admits_no_control_frame_between_them() {
    let (mut head, body) = (BytesMut::new(), vec![b'x'; 100_000]);
    HeadWriter::new(&mut head, "MESSAGE", Version::V1_2).end(body.len());
    let slices = [&head[..], &body[..], FRAME_END];
    let (frame, mut out) = (slices.concat(), Vec::new());
    let mut encoder = Encoder::new(Framing::Stomp { prefers_text: true });
    let taken = encoder.encode(&slices, &mut out);
    assert!(taken < frame.len() && !encoder.is_between_frames());
    encoder.encode(&[&frame[taken..]], &mut out);
    assert!(encoder.is_between_frames() && out[10..] == frame[..]);
    assert_eq!(out[..2], [FINAL | TEXT, 127]);
    assert_eq!(out[2..10], (frame.len() as u64).to_be_bytes());
}

#[test]
fn request_is_incomplete_until_its_last_byte() {
    let bytes = REQUEST.as_bytes();
    assert!((0..bytes.len()).all(|end| matches!(Request::parse(&bytes[..end]), Ok(None))));
    let request = Request::parse(bytes)
        .expect("is valid")
        .expect("is complete");
    assert_eq!(request.path, "/ws");
}

#[test]
fn other_requests_get_an_http_error() {
    for (text, status) in [
        (REQUEST.replace("GET", "POST"), "426"),
        (REQUEST.replace("13", "8"), "426"),
        (REQUEST.replace("==", ""), "400"),
        (format!("{REQUEST}early"), "400"),
        ("\x10\x0c\0\x04MQTT".to_owned(), "400"),
        (
            REQUEST.replace("a=b", &"a".repeat(REQUEST_BYTES_MAX)),
            "431",
        ),
        (
            format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101)),
            "431",
        ),
    ] {
        let refusal = Request::parse(text.as_bytes()).err().expect("is refused");
        assert!(refusal.status.starts_with(status), "{refusal:?}");
    }
}
