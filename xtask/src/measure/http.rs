//! HTTP requests to a node that is measured.

use std::io::{self, BufRead as _, BufReader, Write};
use std::net::TcpStream;

use anyhow::{Context as _, Result, ensure};

use super::brokers::Broker;

/// `guest:guest`.
const GUEST: &str = "Z3Vlc3Q6Z3Vlc3Q=";

/// Asks a node, from 0, at its port `http` or `metrics`; copies the body of the answer, and gives
/// its bytes.
///
/// # Errors
/// When the answer is not 200.
pub(super) fn get(
    broker: &Broker,
    (node, port): (usize, &str),
    path: &str,
    into: &mut impl Write,
) -> Result<u64> {
    let address = broker.address(node, port);
    let address = address.context("the node has no such port")?;
    let mut socket = TcpStream::connect(&address)?;
    let request = format!("GET {path} HTTP/1.0\r\nauthorization: Basic {GUEST}\r\n\r\n");
    socket.write_all(request.as_bytes())?;
    let (mut answer, mut status) = (BufReader::with_capacity(256 << 10, socket), String::new());
    answer.read_line(&mut status)?;
    ensure!(status.contains(" 200 "), "{path}: {status}");
    let mut line = String::new();
    while answer.read_line(&mut line)? > "\r\n".len() {}
    let bytes = io::copy(&mut answer, into)?;
    ensure!(bytes > 0, "{path}: the answer is empty");
    Ok(bytes)
}
