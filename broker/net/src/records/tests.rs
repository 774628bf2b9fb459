//! Tests TLS records against a rustls client with arbitrary fragmentation, and the TLS stream over
//! a socket with small buffers.

use std::io::{Read as _, Write as _};

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ClientConnection, RootCertStore, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use warren_cluster::tls::{Authority, CertificateDer, ClusterId, Key, Name, SignRequest};
use warren_cluster_core::ids::{NodeId, Time};

use super::*;
use crate::lingering_close::LingeringClose;
use crate::socket::Socket;
use crate::tls_stream::TlsStream;

fn certified() -> anyhow::Result<(Name, Authority, CertificateDer<'static>, Key)> {
    let (node, cluster) = (NodeId(1), ClusterId(1));
    let now = Time(warren_runtime::broker::events::now_millis());
    let (authority, key) = (Authority::generate(cluster, now)?, Key::generate()?);
    let request = SignRequest::parse(&key.sign_request()?)?;
    let certificate = authority.sign_node(node, &request, now, Authority::NODE_LIFE_MS)?;
    Ok((Name::Node { node, cluster }, authority, certificate, key))
}

fn ends(
    version: &'static SupportedProtocolVersion,
    record_bytes: Option<usize>,
) -> (ClientConnection, Arc<ServerConfig>) {
    let (name, authority, certificate, key) = certified().expect("a certificate");
    let key = PrivatePkcs8KeyDer::from_pem_slice(key.to_pem().as_bytes()).expect("a key");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[version])
        .expect("is known")
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key.into());
    let mut roots = RootCertStore::empty();
    roots.add(authority.certificate().clone()).expect("is read");
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .expect("is known")
        .with_root_certificates(roots)
        .with_no_client_auth();
    client.max_fragment_size = record_bytes;
    let name = name.to_string().try_into().expect("a name");
    let mut client = ClientConnection::new(client.into(), name).expect("begins");
    client.set_buffer_limit(None);
    (client, server.expect("fits").into())
}

struct Pair {
    client: ClientConnection,
    node: Records,
    reads: usize,
}

impl Pair {
    fn new(
        version: &'static SupportedProtocolVersion,
        record_bytes: Option<usize>,
        cut: usize,
    ) -> Self {
        let (client, config) = ends(version, record_bytes);
        let node = Records::new(config).expect("begins");
        let mut pair = Self {
            client,
            node,
            reads: 0,
        };
        for _ in 0..2 {
            let wire = pair.client_says(b"");
            pair.node_hears(&wire, cut);
            pair.client_hears(b"").expect("a handshake");
        }
        assert!(!pair.node.session().is_handshaking());
        pair
    }

    fn client_says(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut wire = Vec::new();
        self.client.writer().write_all(bytes).expect("is taken");
        while self.client.wants_write() {
            self.client.write_tls(&mut wire).expect("has room");
        }
        wire
    }

    /// Both ways to decrypt take turns.
    fn node_hears(&mut self, wire: &[u8], cut: usize) -> Vec<u8> {
        let mut heard = Vec::new();
        for piece in wire.chunks(cut) {
            self.reads += 1;
            if self.reads.is_multiple_of(3) {
                self.node.decrypt(piece);
            } else {
                let mut buffer = [&vec![0xEE; self.node.headroom()], piece].concat();
                let filled = self.node.decrypt_in_place(&mut buffer);
                heard.extend_from_slice(&buffer[..filled]);
            }
            heard.extend_from_slice(std::mem::take(&mut self.node.unread).bytes());
        }
        heard
    }

    fn node_says(&mut self, bytes: &[u8], cut: usize) -> Vec<u8> {
        let mut slices = Vec::from_iter(
            bytes
                .chunks(cut)
                .flat_map(|it| <[_; 2]>::from(it.split_at(1)))
                .map(IoSlice::new),
        );
        let (mut rest, mut out, mut wire) = (&mut slices[..], vec![0xEE; 10], Vec::new());
        while !rest.is_empty() {
            let (taken, length) = self.node.encrypt(rest, &mut out).expect("is open");
            assert!(taken <= WRITE_BYTES);
            wire.extend_from_slice(&out[..length]);
            IoSlice::advance_slices(&mut rest, taken);
        }
        wire
    }

    fn client_hears(&mut self, wire: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let wire = [std::mem::take(&mut self.node.unsent).bytes(), wire].concat();
        let (mut wire, mut heard) = (&wire[..], Vec::new());
        while !wire.is_empty() {
            assert_ne!(self.client.read_tls(&mut wire).expect("has room"), 0);
            self.client.process_new_packets()?;
            // The end of what has come is an error, with all of it read.
            let _ = self.client.reader().read_to_end(&mut heard);
        }
        Ok(heard)
    }
}

fn text(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

#[test]
fn bytes_pass_however_they_are_cut_and_through_new_keys() {
    for (version, record_bytes) in [
        (&TLS12, None),
        (&TLS13, None),
        (&TLS12, Some(64)),
        (&TLS13, Some(64)),
    ] {
        for cut in [
            1,
            7,
            5000,
            RECORD_BYTES + 1,
            RECORD_BYTES + 22,
            100_000,
            1 << 20,
        ] {
            let mut pair = Pair::new(version, record_bytes, cut);
            let text = text((cut * 300).min(400_000));
            for _ in 0..3 {
                assert_eq!(
                    pair.client.refresh_traffic_keys().is_ok(),
                    version == &TLS13
                );
                let wire = pair.client_says(&text);
                let (first, second) = wire.split_at(wire.len() / 2);
                let mut heard = pair.node_hears(first, cut);
                let answer = pair.node_says(&text, cut);
                heard.extend(pair.node_hears(second, cut));
                let answered = pair.client_hears(&answer).expect("is sound");
                assert!(
                    heard == text && answered == text,
                    "{version:?} {record_bytes:?} {cut}"
                );
                assert!(answer.len() < text.len() + text.len() / 100 + 100);
                assert_eq!(pair.node.partial.capacity(), 0);
            }
        }
    }
}

#[test]
fn a_damaged_record_ends_all_behind_what_was_sound() {
    for version in [&TLS12, &TLS13] {
        let mut pair = Pair::new(version, None, 100);
        let mut wire = [b"one", b"two", b"end"].map(|it| pair.client_says(it));
        let sound = wire[1].clone();
        wire[1][20] ^= 1;
        assert_eq!(pair.node_hears(&wire.concat(), 1000), b"one");
        assert_eq!(pair.node_hears(&sound, 1000), b"");
        assert!(pair.node.has_ended().is_err());
        assert!(
            pair.node
                .encrypt(&[IoSlice::new(b"no")], &mut Vec::new())
                .is_err()
        );
        pair.node.close();
        let alert = rustls::Error::AlertReceived(rustls::AlertDescription::BadRecordMac);
        assert_eq!(pair.client_hears(b""), Err(alert));
    }
}

#[test]
fn a_client_that_has_closed_is_answered_and_heard_no_more() {
    let mut pair = Pair::new(&TLS13, None, 100);
    let last = pair.client_says(b"last");
    pair.client.send_close_notify();
    let wire = [last, pair.client_says(b""), text(100_000)].concat();
    assert_eq!(pair.node_hears(&wire, 1 << 20), b"last");
    assert!(pair.node.has_ended().expect("in order"));
    let answer = pair.node_says(b"bye", 3);
    assert_eq!(pair.client_hears(&answer), Ok(b"bye".to_vec()));
    pair.node.close();
    pair.node.close();
    pair.client_hears(b"").expect("is sound");
    assert_eq!(pair.client.reader().read(&mut [0]).expect("the end"), 0);
}

#[test]
fn a_hello_in_records_of_one_byte_is_not_kept_beyond_the_limit() {
    let mut node = Records::new(ends(&TLS13, None).1).expect("begins");
    node.decrypt(b"\x16\x03\x01\0\x04\x01\0\xff\xff");
    for is_over in [false, true] {
        node.decrypt(&b"\x16\x03\x01\0\x01\0".repeat(PARTIAL_BYTES_MAX / 10));
        assert_eq!(
            (node.has_ended().is_err(), node.partial.is_empty()),
            (is_over, is_over)
        );
    }
}

#[tokio::test]
async fn a_stream_echoes_through_a_narrow_socket_and_tells_a_cut_from_a_close() {
    for (read_bytes, closes) in [
        (1000, true),
        (256 << 10, true),
        (1000, false),
        (256 << 10, false),
    ] {
        let (client, config) = ends(&TLS13, None);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let tcp = std::net::TcpStream::connect(listener.local_addr().expect("an address"));
        let mut client = rustls::StreamOwned::new(client, tcp.expect("connects"));
        let echo = tokio::task::spawn_blocking(move || {
            client.write_all(&text(1 << 20))?;
            if closes {
                client.conn.send_close_notify();
            }
            client.flush()?;
            client.sock.shutdown(std::net::Shutdown::Write)?;
            let mut echo = Vec::new();
            client.read_to_end(&mut echo).map(|_| echo)
        });
        let tcp = listener.accept().await.expect("accepts").0;
        socket2::SockRef::from(&tcp)
            .set_send_buffer_size(64 << 10)
            .expect("is set");
        let mut stream = TlsStream::accept(tcp, config).await.expect("a handshake");
        let (mut heard, mut buffer) = (Vec::new(), vec![0; read_bytes]);
        let end = loop {
            match stream.read(&mut buffer).await {
                Ok(count @ 1..) => heard.extend_from_slice(&buffer[..count]),
                end => break end,
            }
        };
        assert_eq!(end.is_ok(), closes);
        stream.write_all(&heard).await.expect("writes");
        let mut lingering_close = LingeringClose::begin(Socket::Tls(stream));
        std::future::poll_fn(|cx| lingering_close.poll(cx)).await;
        drop(lingering_close);
        assert!(echo.await.expect("runs").expect("ends in order") == text(1 << 20));
    }
}

#[tokio::test]
async fn a_damaged_record_during_a_farewell_is_thrown_away() {
    let (stream, mut client) = accepted(|_| Ok(())).await;
    let damaged = [&b"\x17\x03\x03\0\x20"[..], &[0; 32]].concat();
    client.write_all(&damaged).expect("sent");
    client.shutdown(std::net::Shutdown::Write).expect("is shut");
    let mut lingering_close = LingeringClose::begin(Socket::Tls(stream));
    std::future::poll_fn(|cx| lingering_close.poll(cx)).await;
}

/// A stream, and the socket of its client, who has said this behind the handshake.
async fn accepted(
    say: fn(&mut ClientConnection) -> anyhow::Result<()>,
) -> (Box<TlsStream>, std::net::TcpStream) {
    let (client, config) = ends(&TLS13, None);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let tcp = std::net::TcpStream::connect(listener.local_addr().expect("an address"));
    let sending = tokio::task::spawn_blocking(move || {
        let (mut client, mut tcp) = (client, tcp?);
        client.complete_io(&mut tcp)?;
        say(&mut client)?;
        while client.wants_write() {
            client.write_tls(&mut tcp)?;
        }
        anyhow::Ok(tcp)
    });
    let tcp = listener.accept().await.expect("accepts").0;
    let stream = TlsStream::accept(tcp, config).await.expect("a handshake");
    (stream, sending.await.expect("runs").expect("sends"))
}

#[tokio::test]
async fn a_client_that_sends_mostly_new_keys_does_not_keep_the_thread() {
    const BYTES: usize = 1000;
    let accepting = accepted(|client| {
        for _ in 0..BYTES {
            client.refresh_traffic_keys()?;
            client.writer().write_all(b".")?;
        }
        Ok(())
    });
    let (mut stream, _client) = accepting.await;
    stream.tcp.readable().await.expect("has come");
    let mut heard = [0; BYTES];
    let mut reading = std::pin::pin!(stream.read_exact(&mut heard));
    assert!(
        futures_lite::future::poll_once(&mut reading)
            .await
            .is_none()
    );
    reading.await.expect("goes on");
}
