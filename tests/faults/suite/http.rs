//! HTTP requests, as far as tests need them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::broker::Node;

const ANSWER_LIMIT: Duration = Duration::from_secs(60);
/// `guest:guest`.
const GUEST: &str = "Z3Vlc3Q6Z3Vlc3Q=";

/// The status and the body of the answer. HTTP/1.0 spares it chunks.
pub(crate) fn send(address: &str, method: &str, path: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(ANSWER_LIMIT))?;
    write!(
        stream,
        "{method} {path} HTTP/1.0\r\nauthorization: Basic {GUEST}\r\n\r\n"
    )?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text
        .split_once("\r\n\r\n")
        .context("an answer without a head")?;
    let status = head.split(' ').nth(1).context("a head without a status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// The body of an answer that must be 200.
pub(crate) fn get(address: &str, path: &str) -> Result<String> {
    let (status, body) = send(address, "GET", path)?;
    ensure!(status == 200, "{path}: {status} {body}");
    Ok(body)
}

/// What the node's management API says to `guest`.
pub(crate) fn api(node: &Node, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&get(&node.address("http"), path)?)?)
}

/// Any text as a segment of a path, or a value of a query.
pub(crate) fn encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
