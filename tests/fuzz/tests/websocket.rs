//! Fuzzes the handshake and the frames of WebSockets.

use warren_fuzz::bytes_up_to;
use warren_protocol::websocket::{Close, Decoder, Request};

const REQUEST: &[u8] = b"GET /ws HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
    Origin: http://localhost\r\n\r\n";

/// The first two bytes of valid frames: a fragmented message with a ping in it, two whole messages,
/// a pong and a close frame.
const FRAMES: [[u8; 2]; 7] = [
    [0x01, 0x85],
    [0x89, 0x83],
    [0x80, 0x80],
    [0x82, 0xA1],
    [0x81, 0x81],
    [0x8A, 0x82],
    [0x88, 0x80],
];

/// Each pair of `edits` overwrites one byte. Random input would rarely pass the first check.
fn mutated(mut seed: Vec<u8>, edits: &[u8]) -> Vec<u8> {
    for edit in edits.chunks_exact(2) {
        let at = usize::from(edit[0]) % seed.len();
        seed[at] = edit[1];
    }
    seed
}

fn decoded(input: &[u8], step: usize) -> (Vec<u8>, Option<Vec<u8>>, Option<Close>) {
    let (mut decoder, mut payload) = (Decoder::new(true, None), Vec::new());
    let mut input = input.to_vec();
    for piece in input.chunks_mut(step) {
        let count = decoder.decode(piece);
        payload.extend_from_slice(&piece[..count]);
    }
    (payload, decoder.take_ping(), decoder.end())
}

#[test]
fn websocket_frames() {
    bolero::check!()
        .with_generator(bytes_up_to(24))
        .for_each(|edits: &Vec<u8>| {
            let mut seed = Vec::new();
            for header in FRAMES {
                seed.extend_from_slice(&header);
                seed.extend(1..=4 + (header[1] & 0x7F));
            }
            let input = mutated(seed, edits);
            let whole = decoded(&input, input.len());
            assert_eq!(decoded(&input, 1 + edits.len() % 7), whole);
            assert!(whole.1.is_none_or(|ping| ping.len() <= 125));
            assert!(whole.2.is_none_or(|close| close.reason.len() <= 123));
        });
}

#[test]
fn websocket_requests() {
    bolero::check!()
        .with_generator(bytes_up_to(8))
        .for_each(|edits: &Vec<u8>| {
            let input = mutated(REQUEST.to_vec(), edits);
            if let Ok(Some(request)) = Request::parse(&input) {
                assert!(request.key.len() == 24 && !request.path.contains('?'));
                assert!(matches!(
                    Request::parse(&input[..input.len() - 1]),
                    Ok(None)
                ));
            }
        });
}
