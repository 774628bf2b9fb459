//! Response bodies that tell their writer when the data has left the node.
//!
//! hyper and TLS buffer up to a megabyte, which is lost if the process exits. The kernel buffers
//! several more, which are lost on a connection reset.
//!
//! This relies on hyper flushing its socket exactly when its own buffer is empty.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use futures_lite::stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{mpsc, oneshot};

use super::send_timeout::SendTimeout;

/// Between two looks at a socket with unsent bytes: no event tells when they have gone.
const UNSENT_PAUSE: Duration = Duration::from_millis(10);

/// A writer that is told at the next flush whether the kernel has unsent bytes.
type Waiter = oneshot::Sender<bool>;

tokio::task_local! {
    static WAITING: RefCell<Vec<Waiter>>;
}

/// Runs a connection whose socket is [`Watched`].
pub(super) fn watching<F: Future>(connection: F) -> impl Future<Output = F::Output> {
    WAITING.scope(RefCell::default(), connection)
}

enum Step {
    Piece(Vec<u8>),
    Flush(Waiter),
    End(Waiter),
}

/// The source of a body, which breaks off unless it is ended. `None`: the connection is gone.
pub(super) struct BodyWriter(mpsc::Sender<Step>);

impl BodyWriter {
    pub(super) fn new() -> (Self, Body) {
        let (sender, mut steps) = mpsc::channel(1);
        let pieces = stream::poll_fn(move |cx| {
            let (writer, polled) = match ready!(steps.poll_recv(cx)) {
                Some(Step::Piece(piece)) => return Poll::Ready(Some(Ok(piece))),
                Some(Step::Flush(writer)) => (writer, Poll::Pending),
                Some(Step::End(writer)) => (writer, Poll::Ready(None)),
                None => {
                    return Poll::Ready(Some(Err(io::Error::other(
                        "the response body was truncated",
                    ))));
                }
            };
            WAITING.with(|it| it.borrow_mut().push(writer));
            // Another round: hyper may have had this one's flush already.
            cx.waker().wake_by_ref();
            polled
        });
        (Self(sender), Body::from_stream(pieces))
    }

    pub(super) async fn write(&self, piece: Vec<u8>) -> Option<()> {
        self.0.send(Step::Piece(piece)).await.ok()
    }

    /// Waits until the kernel has sent all that was written.
    pub(super) async fn flush(&self) -> Option<()> {
        while self.wait(Step::Flush).await? {
            tokio::time::sleep(UNSENT_PAUSE).await;
        }
        Some(())
    }

    /// Ends the body, and waits until the kernel has that.
    pub(super) async fn end(self) -> Option<()> {
        self.wait(Step::End).await.map(drop)
    }

    async fn wait(&self, step: fn(Waiter) -> Step) -> Option<bool> {
        let (sender, flushed) = oneshot::channel();
        self.0.send(step(sender)).await.ok()?;
        flushed.await.ok()
    }
}

/// A socket that tells of its flushes, and gives up on a reader that trickles.
pub(super) struct Watched<S> {
    pub(super) socket: S,
    pub(super) has_unsent: fn(&S) -> bool,
    pub(super) timeout: SendTimeout,
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write_vectored(cx, slices);
        let bytes = ready!(self.timeout.limit(cx, written))?;
        self.timeout.sent(bytes);
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(cx);
        ready!(self.timeout.limit(cx, flushed))?;
        self.timeout.flushed();
        for writer in WAITING.with(RefCell::take) {
            // A writer may have run out of time.
            let _ = writer.send((self.has_unsent)(&self.socket));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut = Pin::new(&mut self.socket).poll_shutdown(cx);
        self.timeout.limit(cx, shut)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};

    use super::*;

    /// What a client gets of a connection that is dropped as soon as `write` is through. Its
    /// socket has little room, and a buffer as TLS has.
    async fn received(write: impl AsyncFnOnce(&mut Option<BodyWriter>) -> Option<()>) -> String {
        let (mut client, socket) = tokio::io::duplex(64);
        let request = client.write_all(b"GET / HTTP/1.1\r\nhost: here\r\n\r\n");
        request.await.expect("sent");
        let (writer, body) = BodyWriter::new();
        let (mut writer, body) = (Some(writer), Cell::new(body));
        let answer = |_| std::future::ready(io::Result::Ok(hyper::Response::new(body.take())));
        let socket = TokioIo::new(Watched {
            socket: BufWriter::new(socket),
            has_unsent: |_| false,
            timeout: SendTimeout::new(Duration::from_secs(60)),
        });
        let connection = http1::Builder::new().serve_connection(socket, service_fn(answer));
        let serving = async {
            tokio::select! {
                written = write(&mut writer) => written.expect("has a connection"),
                ended = watching(connection) => panic!("{ended:?}"),
            }
        };
        let mut text = String::new();
        let both = async { tokio::join!(serving, client.read_to_string(&mut text)) };
        let both = tokio::time::timeout(Duration::from_secs(60), both).await;
        both.expect("end").1.expect("is text");
        text
    }

    #[tokio::test]
    async fn what_was_flushed_outlives_its_connection() {
        let text = received(async |writer| {
            writer.as_ref()?.write(vec![b'#'; 5000]).await?;
            writer.as_ref()?.flush().await
        });
        assert_eq!(text.await.matches('#').count(), 5000);
    }

    #[tokio::test]
    async fn a_body_that_was_ended_has_its_last_chunk() {
        let text = received(async |writer| {
            writer.as_ref()?.write(vec![b'#'; 5000]).await?;
            writer.take()?.end().await
        });
        assert!(text.await.ends_with("#\r\n0\r\n\r\n"));
    }

    #[tokio::test]
    async fn a_write_does_not_wait_for_its_reader_for_ever() {
        let (_client, socket) = tokio::io::duplex(64);
        let mut socket = Watched {
            socket,
            has_unsent: |_| false,
            timeout: SendTimeout::new(Duration::ZERO),
        };
        socket.write_all(&[0; 64]).await.expect("has room");
        let written = tokio::time::timeout(Duration::from_secs(60), socket.write(b".")).await;
        assert!(written.expect("ends").is_err() && socket.timeout.has_expired());
    }

    #[tokio::test]
    async fn either_side_learns_that_the_other_is_gone() {
        let (writer, _) = BodyWriter::new();
        assert_eq!(writer.flush().await, None);
        let (_, body) = BodyWriter::new();
        assert!(axum::body::to_bytes(body, 1).await.is_err());
    }
}
