//! Remembers the logins of internal users that an earlier entry of the chain has denied, so that
//! they need not wait for a slow provider (decision 0140).
//!
//! Invariant: a denial never replaces a request. It only shortens the wait for the response.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::expiring_map::ExpiringMap;
use crate::lock::lock;

/// How long a login waits for a provider whose last response to it was a denial.
const WAIT_AFTER_DENIAL: Duration = Duration::from_millis(250);
/// How long an unused denial is remembered. Up to twice `DENIALS_MAX` are.
const REMEMBERED: Duration = Duration::from_secs(30 * 86_400);
const DENIALS_MAX: usize = 32_768;

/// The keys are keyed hashes of a login and an entry.
pub(super) struct Denials(Mutex<ExpiringMap<u64, ()>>);

impl Default for Denials {
    fn default() -> Self {
        Self(Mutex::new(ExpiringMap::new(REMEMBERED, DENIALS_MAX)))
    }
}

impl Denials {
    pub(super) fn remember(&self, key: u64) {
        lock(&self.0).insert(key, (), Instant::now());
    }

    pub(super) fn forget(&self, key: u64) {
        lock(&self.0).remove(&key);
    }

    /// The time for which a login waits for an entry.
    pub(super) fn wait_limit(&self, key: u64, usual: Duration) -> Duration {
        let was_denied = lock(&self.0).get(&key, Instant::now()).is_some();
        if was_denied {
            usual.min(WAIT_AFTER_DENIAL)
        } else {
            usual
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denied_login_has_a_short_wait() {
        let (denials, usual) = (Denials::default(), Duration::from_secs(5));
        denials.remember(1);
        assert_eq!(
            [1, 2].map(|it| denials.wait_limit(it, usual)),
            [WAIT_AFTER_DENIAL, usual]
        );
        denials.forget(1);
        assert_eq!(denials.wait_limit(1, usual), usual);
    }
}
