//! The blocking socket of the test clients.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use bytes::BytesMut;

const READ_LIMIT: Duration = Duration::from_millis(200);
/// The time for a response, which can include a failover.
const RESPONSE_LIMIT: Duration = Duration::from_secs(90);

pub(super) struct Socket {
    stream: TcpStream,
    pub(super) input: BytesMut,
}

impl Socket {
    pub(super) fn connect(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(READ_LIMIT))?;
        stream.set_write_timeout(Some(RESPONSE_LIMIT))?;
        Ok(Self {
            stream,
            input: BytesMut::new(),
        })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stream.write_all(bytes)?)
    }

    /// Extends the input. Returns false if nothing arrives within [`READ_LIMIT`].
    pub(super) fn read(&mut self) -> Result<bool> {
        let mut buffer = [0_u8; 16_384];
        match self.stream.read(&mut buffer) {
            Ok(0) => bail!("the node closed the socket"),
            Ok(count) => self.input.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    /// Discards the input until the connection ends.
    pub(super) fn await_end(&mut self) -> Result<()> {
        await_some(|| {
            self.input.clear();
            Ok(self.read().is_err().then_some(()))
        })
    }
}

/// Repeats a blocking `poll` until it returns a value, for at most [`RESPONSE_LIMIT`].
pub(super) fn await_some<T>(mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + RESPONSE_LIMIT;
    while Instant::now() < deadline {
        if let Some(value) = poll()? {
            return Ok(value);
        }
    }
    bail!("the node did not respond within {RESPONSE_LIMIT:?}")
}
