//! Splits the input into frames and dispatches them.
//!
//! Invariant: the NUL byte that ends a frame stays unconsumed until the frame is handled. The
//! driver therefore retries a frame that had to wait, even if its body was collected here.

use bytes::BytesMut;
use warren_protocol::stomp::{self, Head};

use super::error::Error;
use super::send::Mode;
use super::{CHANNEL, StompSession};
use crate::client::{Ahead, Behind, Deferred, Lifecycle as _};
use crate::endpoint::context::StepContext;
use crate::protocol::LOGIN_BYTES_MAX;

/// An incomplete frame is collected once this many of its bytes have arrived.
const PARTIAL_BYTES: usize = 16 * 1024;
/// A shorter incomplete head is parsed after every read.
const LONG_HEAD_BYTES: usize = 1024;

/// A frame whose body has arrived only in part.
pub(super) struct PartialFrame {
    bytes: BytesMut,
    head_bytes: usize,
    content_length: Option<usize>,
}

impl PartialFrame {
    /// `None` if a null byte ends the body.
    fn missing_bytes(&self) -> Option<usize> {
        Some(self.content_length? - (self.bytes.len() - self.head_bytes))
    }
}

/// A complete frame.
pub(super) struct Frame<'a> {
    pub(super) head: Head<'a>,
    /// The head and the body, as the client sent them.
    pub(super) raw: &'a [u8],
}

impl Frame<'_> {
    pub(super) fn body(&self) -> &[u8] {
        &self.raw[self.head.bytes..]
    }
}

/// The reason why a frame has not taken effect.
pub(super) enum Stop {
    /// Reading has paused, and the frame has to be handled again afterwards.
    Later,
    Failed(Error),
}

impl Stop {
    /// Lets a failure close the connection.
    pub(super) fn fatal(self) -> Self {
        match self {
            Self::Later => Self::Later,
            Self::Failed(error) => Self::Failed(error.fatal()),
        }
    }
}

impl<E: Into<Error>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Postpones the frame unless the gate is open.
pub(super) fn pass(is_open: bool) -> Result<(), Stop> {
    is_open.then_some(()).ok_or(Stop::Later)
}

impl StompSession {
    /// Handles the complete frames in the input, and returns the number of bytes consumed.
    pub(super) fn handle_frames(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        let mut rest = input;
        while !rest.is_empty() && self.may_read(cx) {
            let used = match (self.partial.take(), stomp::heartbeat_bytes(rest)) {
                (Some(mut partial), _) => {
                    let used = self.continue_frame(&mut partial, rest, cx);
                    self.partial = (!partial.bytes.is_empty()).then_some(partial);
                    used
                }
                (None, 0) => self.handle_frame(rest, cx),
                (None, line_breaks) => Ok(line_breaks),
            };
            match used {
                Ok(0) => break,
                Ok(used) => rest = &rest[used..],
                Err(error) => {
                    // An oversized or malformed frame is nearly always a message.
                    self.count_refusal("SEND", &error);
                    self.refuse(&error.fatal(), None, cx);
                }
            }
        }
        input.len() - rest.len()
    }

    fn handle_frame(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Result<usize, Error> {
        let Some(head) = self.parse_head(input)? else {
            return Ok(0);
        };
        if self.options.implicit_connect && !self.client.is_open() && !is_connect(&head) {
            self.connect_implicitly(cx);
            if !self.client.is_open() {
                return Ok(0);
            }
        }
        let (body, content_length) = (&input[head.bytes..], head.content_length);
        let end = stomp::body_end(body, content_length)?;
        self.check_size(head.bytes, content_length.or(end).unwrap_or(body.len()))?;
        if let Some(end) = end {
            let raw = &input[..head.bytes + end];
            let is_handled = self.handle(&Frame { head, raw }, cx);
            return Ok(if is_handled { raw.len() + 1 } else { 0 });
        }
        if input.len() < PARTIAL_BYTES || !self.client.is_open() {
            return Ok(0);
        }
        let mut partial = Box::new(PartialFrame {
            bytes: BytesMut::new(),
            head_bytes: head.bytes,
            content_length,
        });
        self.collect(&mut partial, input, cx)?;
        self.partial = Some(partial);
        Ok(input.len())
    }

    /// Handles `SUBSCRIBE`, and acknowledgements outside of transactions, before deferred messages.
    pub(super) fn read_frame_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        if !self.results.is_empty() && !self.client.is_retrying_ahead() {
            // The results belong to an earlier frame.
            return Ahead::Stop;
        }
        self.try_frame_ahead(input, cx).unwrap_or(Ahead::Stop)
    }

    fn try_frame_ahead(
        &mut self,
        input: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Ahead, Error> {
        let defer = |size, kind| Ahead::Defer {
            size,
            channel: CHANNEL,
            kind,
        };
        if let Some(partial) = self
            .partial
            .as_ref()
            .filter(|_| !self.client.has_deferred())
        {
            let end = stomp::body_end(input, partial.missing_bytes())?;
            let head = Head::parse(&partial.bytes, self.version)?;
            return Ok(match (end, head) {
                (None, _) => Ahead::Incomplete,
                (Some(end), Some(head)) if head.command == "SEND" => {
                    defer(end + 1, Deferred::message(head.get("receipt").is_some()))
                }
                _ => Ahead::Stop,
            });
        }
        if let line_breaks @ 1.. = stomp::heartbeat_bytes(input) {
            return Ok(Ahead::Handled(line_breaks));
        }
        // This position would be applied to the deferred frames too.
        self.head_bytes_seen = 0;
        let Some(head) = Head::parse(input, self.version)? else {
            return Ok(if input.len() < LONG_HEAD_BYTES {
                Ahead::Incomplete
            } else {
                Ahead::Stop
            });
        };
        let Some(end) = stomp::body_end(&input[head.bytes..], head.content_length)? else {
            return Ok(Ahead::Incomplete);
        };
        self.check_size(head.bytes, end)?;
        let raw = &input[..head.bytes + end];
        let size = raw.len() + 1;
        let transaction = head.get("transaction");
        let open = transaction.and_then(|id| self.transactions.get(id));
        let handled = match (head.command, self.client.behind(CHANNEL)) {
            ("DISCONNECT", _) => return Ok(Ahead::Stop),
            ("SEND", _) => {
                let is_confirmed = head.get("receipt").or(transaction).is_some();
                return Ok(defer(size, Deferred::message(is_confirmed)));
            }
            ("BEGIN" | "COMMIT" | "ABORT", _) if open.is_none_or(|it| !it.acknowledges()) => {
                return Ok(defer(size, Deferred::Publish));
            }
            // The client could take this receipt as a confirm of its earlier messages.
            ("ACK" | "NACK", Behind::Publishes) if head.get("receipt").is_some() => {
                return Ok(defer(size, Deferred::Barrier));
            }
            ("ACK" | "NACK", Behind::Nothing | Behind::Publishes) if transaction.is_none() => {
                Ahead::Settled(size)
            }
            ("SUBSCRIBE", Behind::Nothing | Behind::Publishes) => Ahead::Handled(size),
            _ => return Ok(defer(size, Deferred::Barrier)),
        };
        Ok(match self.handle(&Frame { head, raw }, cx) {
            true => handled,
            false => Ahead::Retry,
        })
    }

    /// Frees a partial frame, but keeps what [`Self::unconfirmed_messages`] needs to skip its rest.
    pub(super) fn release_partial(&mut self) {
        self.partial.take_if(|_| self.client.defers_rest());
        if let Some(partial) = &mut self.partial {
            partial.content_length = partial.missing_bytes();
            partial.bytes = BytesMut::from(&partial.bytes[..partial.head_bytes]);
        }
    }

    /// Counts the `SEND` frames that have neither a receipt nor a transaction.
    pub(super) fn unconfirmed_messages(&self, mut input: &[u8]) -> u64 {
        let mut partial = self
            .partial
            .as_ref()
            .filter(|_| !self.client.has_deferred());
        let next = || {
            let (head, body, missing) = if let Some(it) = partial.take() {
                let head = Head::parse(&it.bytes, self.version).ok()??;
                (head, input, it.missing_bytes())
            } else {
                let frame = &input[stomp::heartbeat_bytes(input)..];
                let head = Head::parse(frame, self.version).ok()??;
                let (body, missing) = (&frame[head.bytes..], head.content_length);
                (head, body, missing)
            };
            input = &body[stomp::body_end(body, missing).ok()?? + 1..];
            let is_plain = head.get("receipt").is_none() && head.get("transaction").is_none();
            Some(u64::from(head.command == "SEND" && is_plain))
        };
        std::iter::from_fn(next).sum()
    }

    /// Parses a long head at most once per line, because a slow client would cost quadratic time.
    #[inline]
    fn parse_head<'a>(&mut self, input: &'a [u8]) -> Result<Option<Head<'a>>, Error> {
        let is_same_line = |new: &[u8]| !new.contains(&b'\n');
        let is_unchanged = self.head_bytes_seen >= LONG_HEAD_BYTES
            && input.len() < stomp::HEAD_BYTES_MAX
            && input.get(self.head_bytes_seen..).is_some_and(is_same_line);
        let head = match is_unchanged {
            true => None,
            false => Head::parse(input, self.version)?,
        };
        self.head_bytes_seen = if head.is_none() { input.len() } else { 0 };
        Ok(head)
    }

    /// Empties `partial` once the frame is handled.
    fn continue_frame(
        &mut self,
        partial: &mut PartialFrame,
        input: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<usize, Error> {
        let received = partial.bytes.len() - partial.head_bytes;
        let end = stomp::body_end(input, partial.missing_bytes())?;
        let piece = &input[..end.unwrap_or(input.len())];
        self.check_size(partial.head_bytes, received + piece.len())?;
        self.collect(partial, piece, cx)?;
        let raw = &partial.bytes[..];
        if end.is_some()
            && let Some(head) = Head::parse(raw, self.version)?
            && self.handle(&Frame { head, raw }, cx)
        {
            self.client.free_collected(raw.len());
            partial.bytes.clear();
            return Ok(piece.len() + 1);
        }
        Ok(piece.len())
    }

    fn collect(
        &mut self,
        partial: &mut PartialFrame,
        piece: &[u8],
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Error> {
        let largest = self.client.endpoint.options.max_message_size as usize;
        let size = partial.head_bytes + partial.content_length.unwrap_or(largest);
        Ok(self.client.collect(&mut partial.bytes, piece, size, cx)?)
    }

    fn check_size(&self, head_bytes: usize, body_bytes: usize) -> Result<(), Error> {
        let limit = match self.client.is_open() {
            true => self.options.frame_bytes_max,
            false => LOGIN_BYTES_MAX,
        };
        if head_bytes.saturating_add(body_bytes) > limit {
            let detail = format!("the frame exceeds {limit} bytes");
            return Err(Error::new("Frame too large", detail).fatal());
        }
        Ok(self.client.endpoint.check_size(body_bytes as u64)?)
    }

    /// Handles a frame and any error from it. Returns false if the frame has to wait.
    fn handle(&mut self, frame: &Frame<'_>, cx: &mut StepContext<'_, '_>) -> bool {
        match self.dispatch(frame, cx) {
            Ok(()) => {}
            Err(Stop::Later) => return false,
            Err(Stop::Failed(error)) => {
                self.count_refusal(frame.head.command, &error);
                self.refuse(&error, frame.head.get("receipt"), cx);
            }
        }
        self.results.clear();
        true
    }

    fn dispatch(&mut self, frame: &Frame<'_>, cx: &mut StepContext<'_, '_>) -> Result<(), Stop> {
        let head = &frame.head;
        match head.command {
            _ if is_connect(head) => Ok(self.connect(head, cx)?),
            _ if !self.client.is_open() => {
                Err(Error::new("Illegal command", "You must log in using CONNECT first").into())
            }
            "SEND" | "ACK" | "NACK" => match head.get("transaction") {
                Some(id) => self.add_to_transaction(id, frame, cx),
                None if head.command == "SEND" => self.send(frame, Mode::Now, cx),
                None => Ok(self.acknowledge(head, cx)?),
            },
            "SUBSCRIBE" => self.subscribe(head, cx),
            "UNSUBSCRIBE" => self.unsubscribe(head, cx),
            "BEGIN" => self.begin(head),
            "COMMIT" => self.commit(head, cx),
            "ABORT" => self.roll_back(head),
            "DISCONNECT" => {
                self.receipts.last = head.get("receipt").map(Box::from);
                self.begin_drain(cx);
                Ok(())
            }
            other => {
                let detail = format!("Could not interpret command \"{other}\"");
                Err(Error::new("Bad command", detail).into())
            }
        }
    }
}

fn is_connect(head: &Head<'_>) -> bool {
    matches!(head.command, "CONNECT" | "STOMP")
}
