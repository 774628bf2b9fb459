//! A socket that carries a stream of bytes in WebSocket frames.
//!
//! Invariants:
//! - Input is decoded in the reader's buffer, and output is buffered only until it is sent.
//! - Nothing is encoded while earlier frames wait for the socket. A client that sends pings without
//!   reading therefore cannot make the buffer grow.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use warren_protocol::websocket::{Close, Decoder, Encoder, Framing};

use crate::records::Backlog;

pub struct WebSocket<S> {
    pub(crate) inner: S,
    decoder: Decoder,
    encoder: Encoder,
    unsent: Backlog,
    /// Whether this side has queued its close frame.
    is_closed: bool,
    /// The connection counts towards its port's `max_connections` until this is dropped.
    _permit: Option<OwnedSemaphorePermit>,
}

impl<S> WebSocket<S> {
    pub(crate) fn new(
        inner: S,
        framing: Framing,
        frame_bytes_max: Option<u64>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self {
            inner,
            decoder: Decoder::new(framing != Framing::Stream, frame_bytes_max),
            encoder: Encoder::new(framing),
            unsent: Backlog::default(),
            is_closed: false,
            _permit: permit,
        }
    }

    /// The reply that is due, if the client has sent a close frame or an invalid frame.
    pub(crate) fn end(&self) -> Option<Close> {
        self.decoder.end()
    }

    fn may_send_control(&self) -> bool {
        !self.is_closed && self.encoder.is_between_frames()
    }
}

impl<S: AsyncWrite + Unpin> WebSocket<S> {
    /// Sends the buffered frames, and then a pong if one is due.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if !self.unsent.is_empty() {
                match ready!(Pin::new(&mut self.inner).poll_write(cx, self.unsent.bytes()))? {
                    0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                    count => self.unsent.advance(count),
                }
            } else if self.may_send_control()
                && let Some(ping) = self.decoder.take_ping()
            {
                Encoder::pong(&ping, self.unsent.tail());
            } else {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WebSocket<S> {
    /// A close frame or an invalid frame ends the stream. The next write or flush answers a ping.
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.end().is_some() {
            return Poll::Ready(Ok(()));
        }
        let start = into.filled().len();
        ready!(Pin::new(&mut this.inner).poll_read(cx, into))?;
        let is_eof = into.filled().len() == start;
        let count = this.decoder.decode(&mut into.filled_mut()[start..]);
        into.set_filled(start + count);
        if count > 0 || is_eof || this.end().is_some() {
            return Poll::Ready(Ok(()));
        }
        // Reading again in a loop would let a client without payload occupy the thread.
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WebSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    /// The frames are sent by the next write or flush.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_send(cx))?;
        Poll::Ready(Ok(this.encoder.encode(slices, this.unsent.tail())))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.inner).poll_flush(cx)
    }

    /// A connection that ends in the middle of a frame gets no close frame.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.may_send_control() {
            this.is_closed = true;
            Encoder::close(this.end().unwrap_or(Close::NORMAL), this.unsent.tail());
        }
        ready!(this.poll_send(cx))?;
        Pin::new(&mut this.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::poll_once;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    const PING_AND_DATA: &[u8] = b"\x89\x81\0\0\0\0p\x82\x81\0\0\0\0d";

    #[tokio::test]
    async fn ping_and_close_are_answered_and_leave_no_buffer() -> io::Result<()> {
        let (mut client, server) = duplex(64);
        let mut server = WebSocket::new(server, Framing::Stream, None, None);
        client.write_all(PING_AND_DATA).await?;
        assert_eq!(server.read_u8().await?, b'd');
        server.write_all(b"hi").await?;
        server.flush().await?;
        assert_eq!(server.unsent.tail().capacity(), 0);

        client.write_all(b"\x88\x82\0\0\0\0\x03\xE9").await?;
        assert_eq!(server.read(&mut [0; 16]).await?, 0);
        server.shutdown().await?;
        let mut received = Vec::new();
        client.read_to_end(&mut received).await?;
        assert_eq!(received, b"\x8A\x01p\x82\x02hi\x88\x02\x03\xE9");
        Ok(())
    }

    #[tokio::test]
    async fn client_that_never_reads_its_pongs_has_only_one_buffered() -> io::Result<()> {
        let (mut client, server) = duplex(64);
        let mut server = WebSocket::new(server, Framing::Stream, None, None);
        for _ in 0..100 {
            client.write_all(PING_AND_DATA).await?;
            server.read_u8().await?;
            poll_once(server.flush()).await.transpose()?;
        }
        assert_eq!(server.unsent.tail().len(), 3);
        Ok(())
    }
}
