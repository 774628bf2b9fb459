//! A value that takes time to get: got once for all who want it, and the more seldom the longer
//! that takes.
//!
//! Always holds: however often it is asked for, getting it takes a fiftieth of the time at most,
//! or is done once in [`AGE_MAX`].

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// A value is good for so many times what it took to get: more where that was not [`QUICK`], as
/// publishers notice it then. And for this at most: a period, whose end brings the next one.
const AGE_TIMES: u32 = 50;
const AGE_TIMES_SLOW: u32 = 300;
const AGE_MAX: Duration = Duration::from_secs(6);
/// Nobody waits for what took longer than this, while the last value is no older than the next.
const QUICK: Duration = Duration::from_millis(10);
const STALE: Duration = Duration::from_secs(7);
/// How long after an attempt began it is waited for.
const PATIENCE: Duration = Duration::from_secs(2);

pub(super) struct Cache<T>(watch::Sender<State<T>>);

struct State<T> {
    /// `None` when the last attempt has failed.
    value: Option<Arc<T>>,
    /// When that attempt ended, and what it took.
    got: Option<(Instant, Duration)>,
    /// When the attempt began that is under way.
    getting: Option<Instant>,
    /// When somebody last wanted it.
    wanted: Instant,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self(watch::Sender::new(State {
            value: None,
            got: None,
            getting: None,
            wanted: Instant::now(),
        }))
    }
}

impl<T: Send + Sync + 'static> Cache<T> {
    /// The value, by `getter` where the last one is too old.
    pub(super) async fn get<F>(&self, getter: impl FnOnce() -> F) -> Option<Arc<T>>
    where
        F: Future<Output = Option<Arc<T>>> + Send + 'static,
    {
        let now = Instant::now();
        let mut got = None;
        self.0.send_if_modified(|state| {
            (state.wanted, got) = (now, state.got);
            false
        });
        let is_good = got.is_some_and(|(at, took)| {
            let times = if took > QUICK {
                AGE_TIMES_SLOW
            } else {
                AGE_TIMES
            };
            now < at + (took * times).min(AGE_MAX)
        });
        if !is_good {
            let began = self.refresh(getter);
            if !got.is_some_and(|(at, took)| took > QUICK && now < at + STALE) {
                let mut state = self.0.subscribe();
                let over = state.wait_for(|state| state.getting != Some(began));
                // What there is has to do.
                let _ = tokio::time::timeout_at(began + PATIENCE, over).await;
            }
        }
        self.last()
    }

    /// The value, however old.
    pub(super) fn last(&self) -> Option<Arc<T>> {
        self.0.borrow().value.clone()
    }

    /// Begins to get the value, unless that is under way. Gives when it began.
    pub(super) fn refresh<F>(&self, getter: impl FnOnce() -> F) -> Instant
    where
        F: Future<Output = Option<Arc<T>>> + Send + 'static,
    {
        let mut began = Instant::now();
        let begins = self.0.send_if_modified(|state| {
            let begins = state.getting.is_none();
            began = *state.getting.get_or_insert(began);
            begins
        });
        if begins {
            let (state, getting) = (self.0.clone(), tokio::spawn(getter()));
            tokio::spawn(async move {
                let mut value = getting.await.ok().flatten();
                state.send_modify(|state| {
                    std::mem::swap(&mut state.value, &mut value);
                    state.got = Some((Instant::now(), began.elapsed()));
                    state.getting = None;
                });
                // Freeing thousands of rows is no work for a thread that serves clients.
                crate::background::spawn(move || drop(value));
            });
        }
        began
    }

    /// A value that was got for another reason.
    pub(super) fn put(&self, value: Arc<T>, took: Duration) {
        self.0.send_modify(|state| {
            state.value = Some(value);
            state.got = Some((Instant::now(), took));
        });
    }

    /// Whoever asks next waits for a new value.
    pub(super) fn expire(&self) {
        self.0.send_modify(|state| state.got = None);
    }

    pub(super) fn unwanted_for(&self) -> Duration {
        self.0.borrow().wanted.elapsed()
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    async fn get(cache: &Cache<u32>, next: u32) -> Option<u32> {
        let value = cache.get(|| async move { Some(Arc::new(next)) }).await;
        value.map(|it| *it)
    }

    #[tokio::test]
    async fn what_took_long_is_good_for_long_unless_it_expires() {
        let cache = Cache::default();
        assert_eq!(get(&cache, 1).await, Some(1));
        cache.put(Arc::new(2), Duration::ZERO);
        assert_eq!(get(&cache, 3).await, Some(3));
        cache.put(Arc::new(4), Duration::from_secs(1));
        assert_eq!(get(&cache, 5).await, Some(4));
        cache.expire();
        assert_eq!(get(&cache, 6).await, Some(6));
    }

    #[tokio::test]
    async fn all_who_ask_meanwhile_share_one_attempt() {
        let cache = Cache::default();
        let (give, given) = oneshot::channel();
        cache.refresh(|| async { given.await.ok() });
        let giving = async { give.send(Arc::new(1)).expect("is waited for") };
        let (first, second, ()) = tokio::join!(get(&cache, 2), get(&cache, 3), giving);
        assert_eq!((first, second), (Some(1), Some(1)));
    }
}
