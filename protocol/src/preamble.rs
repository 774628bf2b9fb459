//! The protocol header: the first eight bytes that a client sends (AMQP 0-9-1, 4.2.2).

/// The header of AMQP 0-9-1. A client opens with it, and a server sends it in response to any
/// other.
pub const PROTOCOL_HEADER: [u8; 8] = *b"AMQP\x00\x00\x09\x01";

/// The headers of older clients, which are treated as 0-9-1. They use nothing in which 0-9 differs.
const OLDER_HEADERS: [[u8; 8]; 3] = [
    *b"AMQP\x01\x01\x00\x09",
    *b"AMQP\x01\x01\x08\x00",
    *b"AMQP\x01\x01\x09\x01",
];

/// The result of parsing the bytes that have arrived so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preamble {
    /// The client speaks AMQP 0-9-1, and its header has `consumed` bytes.
    Accepted { consumed: usize },
    /// The client speaks another protocol, such as AMQP 1.0, or sends garbage. Write `answer`, and
    /// close.
    Refused { answer: [u8; 8] },
    /// The bytes so far may be the start of a valid header.
    NeedMore,
}

/// Parses the start of a connection.
///
/// Input that does not begin with `AMQP` is refused at its first wrong byte. The header of another
/// version is refused only after all eight bytes, because clients read the response only after they
/// have sent their header.
#[must_use]
pub fn parse(input: &[u8]) -> Preamble {
    const NAME_BYTES: usize = 4;
    let refused = Preamble::Refused {
        answer: PROTOCOL_HEADER,
    };
    if let Some(header) = input.first_chunk::<8>() {
        if *header == PROTOCOL_HEADER || OLDER_HEADERS.contains(header) {
            return Preamble::Accepted {
                consumed: PROTOCOL_HEADER.len(),
            };
        }
        return refused;
    }
    let seen = input.len().min(NAME_BYTES);
    if input[..seen] == PROTOCOL_HEADER[..seen] {
        Preamble::NeedMore
    } else {
        refused
    }
}

/// Whether the input starts with a header of AMQP 1.0, with or without a security layer.
#[must_use]
pub fn is_amqp10(input: &[u8]) -> bool {
    matches!(input, [b'A', b'M', b'Q', b'P', 0 | 2 | 3, 1, 0, 0, ..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFUSED: Preamble = Preamble::Refused {
        answer: PROTOCOL_HEADER,
    };

    #[test]
    fn valid_header_is_accepted_with_any_fragmentation() {
        for cut in 0..8 {
            assert_eq!(
                parse(&PROTOCOL_HEADER[..cut]),
                Preamble::NeedMore,
                "{cut} bytes"
            );
        }
        assert_eq!(parse(&PROTOCOL_HEADER), Preamble::Accepted { consumed: 8 });
        assert_eq!(
            parse(b"AMQP\x00\x00\x09\x01\x01\x00"),
            Preamble::Accepted { consumed: 8 }
        );
    }

    #[test]
    fn headers_of_older_clients_are_accepted() {
        for header in OLDER_HEADERS {
            assert_eq!(parse(&header[..7]), Preamble::NeedMore);
            assert_eq!(parse(&header), Preamble::Accepted { consumed: 8 });
        }
    }

    #[test]
    fn other_protocols_and_garbage_are_refused() {
        assert_eq!(parse(b"AMQP\x00\x01\x00\x00"), REFUSED, "AMQP 1.0");
        assert_eq!(
            parse(b"AMQP\x03\x01\x00\x00"),
            REFUSED,
            "AMQP 1.0 with SASL"
        );
        assert_eq!(parse(b"AMQP\x00\x00\x09\x02"), REFUSED, "AMQP 0-9-2");
        assert_eq!(parse(b"GET / HTTP/1.1\r\n"), REFUSED);
        assert_eq!(parse(b"\x16\x03"), REFUSED, "a TLS hello");
        assert_eq!(parse(b"AMX"), REFUSED);
    }
}
