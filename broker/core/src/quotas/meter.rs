//! The counters of one tenant on one node, which its sessions share without a lock.
//!
//! Invariant: a charge is never refused. It becomes a debt, for which later requests wait.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use warren_cluster_core::ids::Instant;

use super::storage::Storage;
use crate::definitions::{Quota, Quotas};

/// Rates count thousandths, so that ten nodes can share a rate of 1.
pub(super) const SCALE: u64 = 1000;
const SECOND_NANOS: u64 = 1_000_000_000;
/// An idle tenant may use the rate of this time at once.
const BURST_NANOS: u64 = SECOND_NANOS;
/// The time over which the use of a rate is averaged.
const AVERAGE_MICROS: u64 = 2_000_000;

/// One node's use of a rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Demand {
    /// The recent use per second, in thousandths.
    pub rate: u64,
    /// The node's share was used up, so its clients may want more.
    pub is_limited: bool,
}

/// A token bucket, in the form of the generic cell rate algorithm.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    /// The rate of the whole cluster, or 0 if there is none.
    limit: AtomicU64,
    /// This node's part of the rate, in thousandths.
    share: AtomicU64,
    /// The time at which the bucket is full again, in nanoseconds.
    full_at: AtomicU64,
    /// The charges of the current period.
    used: AtomicU64,
    average: AtomicU64,
    was_limited: AtomicBool,
}

impl Bucket {
    pub(super) fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// A change cancels the debt, so that a corrected limit takes effect immediately.
    fn set_limit(&self, limit: u64) {
        if self.limit.swap(limit, Relaxed) != limit {
            self.set_share(limit.saturating_mul(SCALE));
            self.full_at.store(0, Relaxed);
        }
    }

    pub(super) fn set_share(&self, share: u64) {
        self.share.store(share, Relaxed);
    }

    /// The time at which all charges so far are within the rate.
    pub(super) fn ready_at(&self) -> Instant {
        Instant(self.full_at.load(Relaxed).saturating_sub(BURST_NANOS) / 1000)
    }

    pub(super) fn charge(&self, amount: u64, now: Instant) {
        let share = self.share.load(Relaxed);
        if share == 0 {
            return;
        }
        let nanos = scaled(amount, SECOND_NANOS * SCALE, share);
        let start = now.0.saturating_mul(1000);
        let add = |at: u64| Some(at.max(start).saturating_add(nanos));
        _ = self.full_at.fetch_update(Relaxed, Relaxed, add);
        self.used.fetch_add(amount, Relaxed);
        if self.ready_at() > now {
            self.was_limited.store(true, Relaxed);
        }
    }

    pub(super) fn refund(&self, amount: u64) {
        if let Some(nanos) = (SECOND_NANOS * SCALE).checked_div(self.share.load(Relaxed)) {
            let subtract = |at: u64| Some(at.saturating_sub(nanos.saturating_mul(amount)));
            _ = self.full_at.fetch_update(Relaxed, Relaxed, subtract);
        }
    }

    /// Ends a period of this length.
    pub(super) fn take_demand(&self, micros: u64, now: Instant) -> Demand {
        let window = micros.max(AVERAGE_MICROS);
        let old = scaled(self.average.load(Relaxed), window - micros, window);
        let new = scaled(self.used.swap(0, Relaxed), 1_000_000 * SCALE, window);
        let rate = old.saturating_add(new);
        self.average.store(rate, Relaxed);
        let is_limited = self.was_limited.swap(false, Relaxed) || self.ready_at() > now;
        Demand { rate, is_limited }
    }
}

/// Computes `value * factor / divisor` without an overflow.
pub(super) fn scaled(value: u64, factor: u64, divisor: u64) -> u64 {
    let exact = u128::from(value) * u128::from(factor) / u128::from(divisor);
    u64::try_from(exact).unwrap_or(u64::MAX)
}

/// A tenant's use of its quotas on one node.
#[derive(Debug, Default)]
pub struct Meter {
    pub(super) rates: [Bucket; Quota::RATES.len()],
    pub(super) storage: Storage,
}

impl Meter {
    pub(super) fn set_limits(&self, quotas: &Quotas) {
        for (bucket, rate) in self.rates.iter().zip(Quota::RATES) {
            bucket.set_limit(quotas.limit(rate).unwrap_or(0));
        }
        let limit = quotas.limit(Quota::StoredBytes).unwrap_or(0);
        self.storage.limit.store(limit, Relaxed);
    }

    /// The bytes that the vhost stored in the whole cluster at the last measurement.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.storage.stored.load(Relaxed)
    }

    /// Whether a new meter would behave like this one. Reconnecting must not cancel a debt.
    #[must_use]
    pub fn is_idle(&self, now: Instant) -> bool {
        let is_full = |it: &Bucket| it.full_at.load(Relaxed) / 1000 <= now.0;
        let is_unused = |it: &Bucket| it.used.load(Relaxed) == 0 && it.average.load(Relaxed) == 0;
        self.storage.limit.load(Relaxed) == 0
            && self.rates.iter().all(|it| is_full(it) && is_unused(it))
    }
}
