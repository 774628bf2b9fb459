//! Futures that go on in the background, and come back: a connection while it sends a long answer.
//!
//! Were only the answer's pieces made there, a thread of the message path would still be woken for
//! each, encrypt it and hand it to the socket, which is a third of the work.
//!
//! Always holds:
//! - a future that waits for long holds no thread;
//! - it is dropped where it began, unless its task is aborted.

use std::cell::Cell;
use std::future::poll_fn;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use tokio::task::JoinError;

use super::{Class, spawn_on};

/// A future that waits for longer goes back to its task.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Where a future is polled: `None` is its task.
type Place = Option<Class>;

tokio::task_local! {
    /// Where the future is that is being polled, and where it wants to be.
    static PLACES: (Place, Cell<Place>);
}

/// Runs a future that may call [`continue_on`].
pub async fn migrating<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, JoinError> {
    let (mut work, mut place) = (Box::pin(work), None);
    loop {
        let step;
        (step, work) = match place {
            None => (poll_fn(|cx| poll_at(None, work.as_mut(), cx)).await, work),
            Some(class) => spawn_on(class, move || (run_at(class, work.as_mut()), work)).await?,
        };
        match step {
            Break(output) => return Ok(output),
            Continue(next) => place = next,
        }
    }
}

/// Moves the whole future that [`migrating`] runs, until it next waits for long. Outside of one it
/// does nothing. See [`Class`] for what may be done there.
pub async fn continue_on(place: Place) {
    let ask = |(here, wanted): &(Place, Cell<Place>)| {
        wanted.set(place);
        match *here == place {
            true => Poll::Ready(()),
            // No waker: it is polled again as soon as it is there.
            false => Poll::Pending,
        }
    };
    poll_fn(|_| PLACES.try_with(ask).unwrap_or(Poll::Ready(()))).await;
}

/// Ready when the future has ended, or wants to move.
fn poll_at<F: Future>(
    here: Place,
    work: Pin<&mut F>,
    cx: &mut Context<'_>,
) -> Poll<ControlFlow<F::Output, Place>> {
    PLACES.sync_scope((here, Cell::new(here)), || {
        match (work.poll(cx), PLACES.with(|(_, wanted)| wanted.get())) {
            (Poll::Ready(output), _) => Poll::Ready(Break(output)),
            (Poll::Pending, wanted) if wanted != here => Poll::Ready(Continue(wanted)),
            (Poll::Pending, _) => Poll::Pending,
        }
    })
}

/// A waker without a lock, which a thread that gives way could hold for long.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn run_at<F: Future>(class: Class, mut work: Pin<&mut F>) -> ControlFlow<F::Output, Place> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut cx = Context::from_waker(&waker);
    loop {
        if let Poll::Ready(step) = poll_at(Some(class), work.as_mut(), &mut cx) {
            return step;
        }
        let began = Instant::now();
        thread::park_timeout(WAIT_MAX);
        if began.elapsed() >= WAIT_MAX {
            return Continue(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::CLASS;
    use super::*;

    #[tokio::test]
    async fn a_future_goes_where_it_asks_to_and_is_dropped_at_home() {
        struct Homely;
        impl Drop for Homely {
            fn drop(&mut self) {
                assert_eq!(CLASS.get(), None);
            }
        }
        let (idle, batch) = (Some(Class::Idle), Some(Class::Batch));
        let mut journey = Box::pin(async move {
            for place in [idle, idle, batch, None, None, batch, idle] {
                continue_on(place).await;
                assert_eq!(CLASS.get(), place);
            }
        });
        let homely = Homely;
        let work = poll_fn(move |cx| {
            let _kept = &homely;
            journey.as_mut().poll(cx)
        });
        migrating(work).await.expect("has not panicked");
    }

    #[tokio::test]
    async fn a_future_that_waits_gives_its_thread_back() {
        let work = migrating(async {
            continue_on(Some(Class::Idle)).await;
            poll_fn(|_| CLASS.get().map_or(Poll::Ready(()), |_| Poll::Pending)).await;
        });
        let ended = tokio::time::timeout(Duration::from_secs(60), work).await;
        ended.expect("has come back").expect("has not panicked");
    }

    #[tokio::test]
    async fn any_other_future_stays() {
        continue_on(Some(Class::Idle)).await;
        assert_eq!(CLASS.get(), None);
    }
}
