//! The PROXY protocol, versions 1 and 2: a balancer says whose connection this is.
//!
//! Always holds:
//! - no byte behind the header is taken from the socket;
//! - an address out of a header is never the loopback address: that would let `guest` in.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

const TEXT_BEGIN: &[u8; 6] = b"PROXY ";
const TEXT_BYTES_MAX: usize = 107;
const BINARY_BEGIN: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Two addresses of IPv6 with their ports; what follows says nothing that matters here.
const ADDRESS_BYTES_MAX: usize = 36;

/// The client's address; `None` where the balancer speaks for itself, as in its health checks.
pub(super) async fn read_header(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut begin = [0; TEXT_BEGIN.len()];
    stream.read_exact(&mut begin).await?;
    let mut client = if begin == *TEXT_BEGIN {
        text(&read_line(stream).await?)?
    } else if BINARY_BEGIN.starts_with(&begin) {
        read_binary(stream).await?
    } else {
        return Err(io::Error::other(
            "proxy_protocol is on, and it sends no PROXY header",
        ));
    };
    if let Some(local) = client
        .as_mut()
        .filter(|it| it.ip().to_canonical().is_loopback())
    {
        local.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    Ok(client)
}

fn malformed() -> io::Error {
    io::Error::other("its PROXY header is malformed")
}

async fn read_line(stream: &mut TcpStream) -> io::Result<String> {
    let (mut line, mut length) = ([0; TEXT_BYTES_MAX - TEXT_BEGIN.len()], 0);
    while !line[..length].ends_with(b"\n") {
        let rest = &mut line[length..];
        let seen = if rest.is_empty() {
            0
        } else {
            stream.peek(rest).await?
        };
        let own = rest[..seen].split_inclusive(|byte| *byte == b'\n').next();
        let own = own.ok_or_else(malformed)?.len();
        length += stream.read_exact(&mut rest[..own]).await?;
    }
    String::from_utf8(line[..length].to_vec()).map_err(|_| malformed())
}

fn text(line: &str) -> io::Result<Option<SocketAddr>> {
    let words: Vec<&str> = line
        .strip_suffix("\r\n")
        .unwrap_or_default()
        .split(' ')
        .collect();
    let client = match words[..] {
        ["UNKNOWN", ..] => return Ok(None),
        ["TCP4" | "TCP6", ip, _, port, _] => ip.parse::<IpAddr>().ok().zip(port.parse().ok()),
        _ => None,
    };
    client.map(|it| Some(it.into())).ok_or_else(malformed)
}

async fn read_binary(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    let mut head = [0; 10];
    stream.read_exact(&mut head).await?;
    let [begin @ .., command, family, high, low] = head;
    if !BINARY_BEGIN.ends_with(&begin) || ![LOCAL, PROXY].contains(&command) {
        return Err(malformed());
    }
    let length = usize::from(u16::from_be_bytes([high, low]));
    let mut addresses = vec![0; length.min(ADDRESS_BYTES_MAX)];
    stream.read_exact(&mut addresses).await?;
    let mut rest = stream.take((length - addresses.len()) as u64);
    tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
    let client = match (command, family) {
        (PROXY, 0x11) => source::<4>(&addresses),
        (PROXY, 0x21) => source::<16>(&addresses),
        _ => return Ok(None),
    };
    client.map(Some).ok_or_else(malformed)
}

fn source<const N: usize>(addresses: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let port = u16::from_be_bytes(*addresses.get(2 * N..)?.first_chunk()?);
    Some(SocketAddr::new(
        IpAddr::from(*addresses.first_chunk::<N>()?),
        port,
    ))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    async fn heard(header: &[u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let mut client = TcpStream::connect(listener.local_addr().expect("bound"))
            .await
            .expect("connects");
        client
            .write_all(&[header, b"AMQP"].concat())
            .await
            .expect("sent");
        drop(client);
        let (mut stream, _) = listener.accept().await.expect("accepts");
        let Ok(address) = read_header(&mut stream).await else {
            return "refused".to_owned();
        };
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.expect("reads");
        assert_eq!(rest, b"AMQP");
        address.map_or_else(|| "the socket's".to_owned(), |it| it.to_string())
    }

    #[tokio::test]
    async fn a_header_names_the_client_or_nobody_or_is_refused() {
        let binary = |kind: [u8; 2], body: &[u8]| {
            [
                &BINARY_BEGIN[..],
                &kind,
                &(body.len() as u16).to_be_bytes(),
                body,
            ]
            .concat()
        };
        let v4 = [192, 0, 2, 1, 192, 0, 2, 2, 0, 7, 0, 8];
        let cases: [(&[u8], &str); 14] = [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 7 8\r\n", "192.0.2.1:7"),
            (b"PROXY TCP6 2001:db8::1 ::1 7 8\r\n", "[2001:db8::1]:7"),
            (b"PROXY TCP6 ::ffff:127.0.0.1 ::1 7 8\r\n", "0.0.0.0:7"),
            (b"PROXY UNKNOWN\r\n", "the socket's"),
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 70000 8\r\n", "refused"),
            (&[&b"PROXY "[..], &[b'x'; 200]].concat(), "refused"),
            (b"AMQP\0\0\x09\x01", "refused"),
            (&binary([0x21, 0x11], &v4), "192.0.2.1:7"),
            (
                &binary([0x21, 0x11], &[&v4[..], &[0xEA; 900]].concat()),
                "192.0.2.1:7",
            ),
            (
                &binary([0x21, 0x21], &[1; 36]),
                "[101:101:101:101:101:101:101:101]:257",
            ),
            (&binary([0x20, 0x11], &v4), "the socket's"),
            (&binary([0x21, 0x00], &[]), "the socket's"),
            (&binary([0x21, 0x21], &v4), "refused"),
            (&binary([0x31, 0x11], &v4), "refused"),
        ];
        for (header, expected) in cases {
            assert_eq!(heard(header).await, expected, "{}", header.escape_ascii());
        }
    }
}
