//! A client that sends exactly what a test says.

use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::broker::Node;

const ANSWER_LIMIT: Duration = Duration::from_secs(40);

#[derive(Clone)]
pub(super) struct Api {
    address: String,
    /// Lines that every request has.
    headers: String,
}

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    head: String,
    pub(super) text: String,
}

impl Api {
    /// One without credentials.
    pub(super) fn of(node: &Node) -> Self {
        let (address, headers) = (node.address("http"), String::new());
        Self { address, headers }
    }

    pub(super) fn with(&self, name: &str, value: &str) -> Self {
        let mut api = self.clone();
        let _ = write!(api.headers, "{name}: {value}\r\n");
        api
    }

    pub(super) fn login(&self, user: &str, password: &str) -> Self {
        let encoded = STANDARD.encode(format!("{user}:{password}"));
        self.with("authorization", &format!("Basic {encoded}"))
    }

    /// Sends the head of a request such as `GET /api/users`. HTTP/1.0 spares the answer chunks.
    pub(super) fn begin(&self, request: &str, bytes: usize) -> Result<TcpStream> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(ANSWER_LIMIT))?;
        stream.set_nodelay(true)?;
        let headers = &self.headers;
        let head = format!("{request} HTTP/1.0\r\n{headers}content-length: {bytes}\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        Ok(stream)
    }

    pub(super) fn send(&self, request: &str, body: &str) -> Result<Reply> {
        let mut stream = self.begin(request, body.len())?;
        stream.write_all(body.as_bytes())?;
        Reply::read(stream).with_context(|| request.to_owned())
    }

    /// Sends a request that must come to this status.
    pub(super) fn must(&self, status: u16, request: &str, body: &str) -> Result<Reply> {
        let reply = self.send(request, body)?;
        ensure!(reply.status == status, "{request}: {reply:?}");
        Ok(reply)
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        Ok(self.must(200, &format!("GET {path}"), "")?.json())
    }
}

impl Reply {
    pub(super) fn read(mut stream: TcpStream) -> Result<Self> {
        let mut bytes = Vec::new();
        // A node that has not read the body may reset the connection behind its answer.
        let _ = stream.read_to_end(&mut bytes);
        let text = String::from_utf8(bytes)?;
        let (head, text) = text.split_once("\r\n\r\n").context("no answer")?;
        Ok(Self {
            status: head.split(' ').nth(1).context("no status")?.parse()?,
            head: head.to_owned(),
            text: text.to_owned(),
        })
    }

    /// The body; `null` where it is no JSON.
    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_default()
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(key, _)| *key == name).map(|(_, it)| it)
    }
}
