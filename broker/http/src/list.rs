//! Lists: filtered, sorted, cut into pages, and written as they are sent.
//!
//! Invariants:
//! - rows are gathered, sorted and written in the background, a piece at a time, and after the
//!   first piece sent from there: a client that reads slowly holds its rows, and no thread;
//! - only rows that go out are serialised, unless the sort is by a field that has no [`Row::key`];
//! - few long lists are under way at a time, none for ever, and none faster than [`ROW_TIME_MIN`].

mod order;
mod page;

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use axum::body::Body;
use futures_lite::future::yield_now;
use futures_lite::{StreamExt as _, stream};
use serde::Serialize;
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};

pub(super) use self::order::Key;
use self::order::Order;
use self::page::Page;
use super::answer::{self, Answer, blocking};
use super::call::Call;
use super::columns::Columns;
use super::error::Error;
use super::route::Gives;
use warren_runtime::background::{Class, Freed, continue_on, yield_point, yielding};

/// Bytes that are written and sent in one turn.
const PIECE_BYTES: usize = 256 << 10;
/// The same for the first turn of so few rows, which is to hold any usual page.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_ROWS: usize = 2000;
/// A turn ends after this, too: of rows with many samples a few columns make few bytes.
const PIECE_TIME_MAX: Duration = Duration::from_millis(200);
/// What a long list takes at least for each row, which is three times the work: at full speed it
/// takes a whole core from publishers. One that has fallen behind catches up.
const ROW_TIME_MIN: Duration = Duration::from_micros(12);
/// Until a list is so far behind that pace it is written on idle cores alone.
const BEHIND_MAX: Duration = Duration::from_millis(300);
/// How long a client may take to read a list.
const STREAM_TIME_MAX: Duration = Duration::from_secs(300);

/// Places for lists of more than one piece.
static STREAMS: Semaphore = Semaphore::const_new(16);

/// What a list is made of. A row should be a few references: all are made for each request.
/// Without a `sort`, rows go by vhost, then by name, then as they were given.
pub(super) trait Row: Serialize {
    /// The rows of a list are given in that order.
    const COME_IN_ORDER: bool = false;

    /// What the option `name` filters by.
    fn name(&self) -> &[u8];

    fn vhost(&self) -> &str {
        ""
    }

    /// The value of a field such as `messages_ready` or `message_stats.publish_details.rate`,
    /// where it can be had without serialising the row.
    fn key(&self, _field: &str) -> Option<Key<'_>> {
        None
    }
}

/// For lists that are never long.
impl Row for Value {
    fn name(&self) -> &[u8] {
        self["name"].as_str().unwrap_or_default().as_bytes()
    }

    fn vhost(&self) -> &str {
        self["vhost"].as_str().unwrap_or_default()
    }
}

/// Which rows a query wants.
pub(super) struct Choice {
    page: Option<Page>,
    order: Order,
}

/// The rows of an answer, and what stands around them.
pub(super) struct Chosen<R> {
    head: String,
    rows: Vec<R>,
    tail: &'static str,
}

impl Choice {
    /// Chooses among rows that may borrow; `keep` makes of each chosen one what is written.
    pub(super) fn among<R: Row, K>(
        &self,
        mut rows: Vec<R>,
        keep: impl FnMut(R) -> K,
    ) -> Result<Chosen<K>, Error> {
        let (head, tail, range) = match &self.page {
            Some(page) => {
                let (head, range) = page.cut(&mut rows)?;
                (head, "]}", range)
            }
            None => ("[".to_owned(), "]", 0..rows.len()),
        };
        let rows = yielding(self.order.select(rows, range)?)
            .map(keep)
            .collect();
        Ok(Chosen { head, rows, tail })
    }
}

/// Answers with the rows that `gather` gives, as the query wants them. `gather` runs on a blocking
/// thread.
pub(super) async fn list<R: Row + Send + 'static>(
    call: &Call,
    gather: impl FnOnce() -> Vec<R> + Send + 'static,
) -> Answer {
    list_chosen(call, |choice| choice.among(gather(), |row| row)).await
}

/// The same for rows that are too many to be made for one page.
pub(super) async fn list_chosen<R: Serialize + Send + 'static>(
    call: &Call,
    choose: impl FnOnce(&Choice) -> Result<Chosen<R>, Error> + Send + 'static,
) -> Answer {
    let page = match call.route.gives {
        Gives::Pages(_) => Page::of(call)?,
        _ => None,
    };
    let (order, columns) = (Order::of(call), Columns::of(call));
    let begun = blocking(move || {
        let Chosen { head, rows, tail } = choose(&Choice { page, order })?;
        let bytes = match rows.len() {
            ..=PAGE_ROWS => PAGE_BYTES,
            // A thread of the message path sends the first piece.
            _ => 0,
        };
        let writer = Writer {
            rows: Freed::new(rows.into_iter()),
            columns,
            tail,
        };
        writer.piece(head.into_bytes(), bytes)
    });
    let (first, writer) = match begun.await?? {
        (whole, None) => return Ok(answer::json(whole)),
        (first, Some(writer)) => (first, writer),
    };
    if let Ok(place) = STREAMS.try_acquire() {
        return Ok(answer::json(streamed(first, writer, place)));
    }
    // Many short rows need no place where they are no more than a page.
    match blocking(move || writer.piece(first, PAGE_BYTES)).await?? {
        (whole, None) => Ok(answer::json(whole)),
        _ => Err(Error::unavailable(
            "too many long lists are being read; ask for pages",
        )),
    }
}

/// The rows that are still to be written.
struct Writer<R: Send + 'static> {
    rows: Freed<std::vec::IntoIter<R>>,
    columns: Columns,
    /// What follows the last one.
    tail: &'static str,
}

impl<R: Serialize + Send> Writer<R> {
    /// Fills a piece; gives itself back while there are more.
    fn piece(mut self, mut piece: Vec<u8>, bytes: usize) -> Result<(Vec<u8>, Option<Self>), Error> {
        let began = Instant::now();
        while let [row, rest @ ..] = self.rows.as_slice() {
            self.columns.write(row, &mut piece)?;
            // The last row stays to be freed in the background: it may hold a whole view.
            if rest.is_empty() {
                break;
            }
            self.rows.next();
            piece.push(b',');
            yield_point();
            if piece.len() >= bytes || began.elapsed() > PIECE_TIME_MAX {
                return Ok((piece, Some(self)));
            }
        }
        piece.extend_from_slice(self.tail.as_bytes());
        Ok((piece, None))
    }
}

/// A body whose pieces are written when the connection has room for them. An error ends the
/// connection, so that no client takes a part for the whole.
fn streamed<R: Serialize + Send + 'static>(
    first: Vec<u8>,
    writer: Writer<R>,
    place: SemaphorePermit<'static>,
) -> Body {
    let pace = Pace {
        began: Instant::now(),
        rows: writer.rows.len(),
        is_behind: false,
        _place: place,
    };
    let rest = stream::try_unfold((Some(writer), pace), |(writer, mut pace)| async move {
        let Some(writer) = writer else {
            continue_on(None).await;
            return Ok::<_, io::Error>(None);
        };
        // The connection sends the last piece when it finds no further one.
        yield_now().await;
        let (class, turn) = match pace.is_behind {
            true => {
                // An idle thread that starves would keep its turn from all other requests.
                continue_on(Some(Class::Batch)).await;
                (Class::Batch, answer::turn().await)
            }
            false => (Class::Idle, None),
        };
        continue_on(Some(class)).await;
        let left = writer.rows.len();
        // Room for the row that fills it: else each piece is copied as it grows.
        let piece = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 8);
        let cut_short = |_| io::Error::other("a list was cut short");
        let (piece, writer) = writer.piece(piece, PIECE_BYTES).map_err(cut_short)?;
        drop(turn);
        // A timer would wake a thread of the message path, twice.
        thread::sleep(pace.pause(left)?);
        Ok(Some((piece, (writer, pace))))
    });
    Body::from_stream(stream::once(Ok(first)).chain(rest))
}

/// How a long list gets on.
struct Pace {
    began: Instant,
    /// That were left then.
    rows: usize,
    /// It has been, by more than [`BEHIND_MAX`]: no core is idle, or its reader is slow.
    is_behind: bool,
    _place: SemaphorePermit<'static>,
}

impl Pace {
    /// How long it is until a piece is due that begins with so many rows left.
    fn pause(&mut self, left: usize) -> io::Result<Duration> {
        let sent = u32::try_from(self.rows - left).unwrap_or(u32::MAX);
        let (due, taken) = (ROW_TIME_MIN * sent, self.began.elapsed());
        self.is_behind |= taken > due + BEHIND_MAX;
        if taken > due.max(STREAM_TIME_MAX) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(due.saturating_sub(taken))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_runtime::background::migrating;

    #[tokio::test]
    async fn a_list_that_was_behind_waits_for_no_idle_core_again() {
        let mut pace = Pace {
            began: Instant::now() + STREAM_TIME_MAX,
            rows: 1,
            is_behind: false,
            _place: STREAMS.acquire().await.expect("is open"),
        };
        let (early, late) = (pace.began, Instant::now().checked_sub(2 * BEHIND_MAX));
        for (began, is_behind) in [
            (early, false),
            (late.expect("is a time"), true),
            (early, true),
        ] {
            pace.began = began;
            pace.pause(1).expect("is in time");
            assert_eq!(pace.is_behind, is_behind);
        }
    }

    /// A number that is not written on a thread of the message path; the first one on an idle core.
    struct Aside(u64);

    const ROWS: u32 = 100_000;
    const FIRST: u64 = u64::MAX - ROWS as u64;

    impl Serialize for Aside {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let here = thread::current();
            let may_be_behind = self.0 > FIRST && here.name() == Some("background");
            assert!(here.name() == Some("idle") || may_be_behind, "{here:?}");
            self.0.serialize(serializer)
        }
    }

    #[tokio::test]
    async fn a_long_list_comes_whole_from_the_background_and_keeps_its_pace() {
        let rows = (FIRST..u64::MAX).map(Aside);
        let writer = Writer {
            rows: Freed::new(Vec::from_iter(rows).into_iter()),
            columns: Columns::All,
            tail: "]",
        };
        let (place, began) = (STREAMS.acquire().await.expect("is open"), Instant::now());
        let reading = axum::body::to_bytes(streamed(b"[".to_vec(), writer, place), usize::MAX);
        let text = migrating(reading).await.expect("has not panicked");
        // The last piece, an eighth of all at most, is not waited for.
        assert!(began.elapsed() >= ROW_TIME_MIN * ROWS * 3 / 4);
        let rows: Vec<u64> = serde_json::from_slice(&text.expect("is whole")).expect("is JSON");
        assert_eq!((rows.len(), rows.is_sorted()), (ROWS as usize, true));
    }
}
