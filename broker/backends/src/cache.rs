//! A bounded cache of a provider's responses, with one request per key in flight.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ring::hmac;
use ring::rand::SystemRandom;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::provider::lock;

/// A keyed digest of a request, so that the cache holds no password.
pub(crate) type Key = [u8; 16];

type Slot<V> = Arc<OnceCell<Cached<Result<V, String>>>>;

#[derive(Clone)]
pub(crate) struct Cached<V> {
    pub(crate) value: V,
    expires: Instant,
}

impl<V> Cached<V> {
    pub(crate) fn valid_ms(&self) -> u64 {
        (self.expires - Instant::now()).as_millis() as u64
    }
}

impl<V: Clone> Cached<Result<V, String>> {
    fn result(&self) -> Result<Cached<V>, String> {
        let expires = self.expires;
        self.value.clone().map(|value| Cached { value, expires })
    }
}

pub(crate) struct Cache<V> {
    secret: hmac::Key,
    ttl: Duration,
    entries_max: usize,
    /// The newer and the older half. When the newer half is full, the older one is dropped.
    halves: Mutex<[HashMap<Key, Slot<V>>; 2]>,
}

impl<V: Clone> Cache<V> {
    pub(crate) fn new(ttl_ms: u64, entries_max: usize) -> Self {
        let secret = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Self {
            secret: secret.expect("the system has a random generator"),
            ttl: Duration::from_millis(ttl_ms),
            entries_max,
            halves: Mutex::default(),
        }
    }

    pub(crate) fn key(&self, parts: &[&[u8]]) -> Key {
        let mut digest = hmac::Context::with_key(&self.secret);
        for part in parts {
            digest.update(&part.len().to_le_bytes());
            digest.update(part);
        }
        *digest
            .sign()
            .as_ref()
            .first_chunk()
            .expect("it has 32 bytes")
    }

    pub(crate) fn get(&self, key: &Key) -> Option<Cached<V>> {
        let halves = lock(&self.halves);
        let cached = halves.iter().find_map(|it| it.get(key))?.get()?;
        cached
            .result()
            .ok()
            .filter(|it| Instant::now() < it.expires)
    }

    /// Returns the cached response, or the result of `request`. An error is never cached, and a
    /// response only if `is_kept` accepts it.
    pub(crate) async fn fetch(
        &self,
        key: Key,
        request: impl Future<Output = Result<V, String>>,
        is_kept: impl FnOnce(&V) -> bool,
    ) -> Result<Cached<V>, String> {
        let slot = self.slot(key);
        let filled = slot.get_or_init(|| async {
            let value = request.await;
            let ttl = self.ttl * u32::from(value.as_ref().is_ok_and(is_kept));
            Cached {
                value,
                expires: Instant::now() + ttl,
            }
        });
        filled.await.result()
    }

    fn slot(&self, key: Key) -> Slot<V> {
        let mut halves = lock(&self.halves);
        if let Some(slot) = halves.iter().find_map(|it| it.get(&key))
            && is_live(slot, Instant::now())
        {
            return Arc::clone(slot);
        }
        if halves[0].len() >= self.entries_max / 2 {
            halves[1] = std::mem::take(&mut halves[0]);
        }
        let slot = Slot::default();
        halves[0].insert(key, Arc::clone(&slot));
        slot
    }

    /// Frees the outdated responses.
    pub(crate) fn sweep(&self) {
        let now = Instant::now();
        for half in &mut *lock(&self.halves) {
            half.retain(|_, slot| is_live(slot, now));
            half.shrink_to(half.len() * 2);
        }
    }
}

/// Whether the slot has a valid response, or a caller that is requesting one.
fn is_live<V>(slot: &Slot<V>, now: Instant) -> bool {
    slot.get()
        .map_or_else(|| Arc::strong_count(slot) > 1, |it| now < it.expires)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn concurrent_callers_share_one_request() {
        let cache = Cache::new(0, 10);
        let slow = async {
            tokio::task::yield_now().await;
            Ok(1)
        };
        let (first, second) = (
            cache.fetch([0; 16], slow, |_| true),
            cache.fetch([0; 16], ready(Ok(2)), |_| true),
        );
        let (_, second) = futures_util::future::join(first, second).await;
        assert_eq!(second.map(|it| it.value), Ok(1));
        assert!(cache.get(&[0; 16]).is_none());
        cache.sweep();
        assert!(lock(&cache.halves)[0].is_empty());
    }

    #[tokio::test]
    async fn cache_is_bounded_and_keeps_no_error() {
        let cache = Cache::new(3_600_000, 10);
        for number in 0..100 {
            assert!(
                cache
                    .fetch([number; 16], ready(Err(String::new())), |_| true)
                    .await
                    .is_err()
            );
            assert!(
                cache
                    .fetch([number; 16], ready(Ok(number)), |_| true)
                    .await
                    .is_ok()
            );
            assert_eq!(cache.get(&[number; 16]).map(|it| it.value), Some(number));
        }
        assert!(lock(&cache.halves).iter().map(HashMap::len).sum::<usize>() <= 10);
    }
}
