//! Limits how much of a trail one user can fill, so that a flood cannot erase earlier records.
//!
//! Each user has a token bucket of bytes per trail. It holds a sixteenth of the trail and gains
//! half of the trail per retention period. While it is empty, records go to [`Trail::Overflow`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::record::Trail;
use super::{Event, Outcome, Principal};

/// The maximum number of buckets per trail. Further accounts share one bucket.
const ACCOUNTS_MAX: usize = 4096;
/// The minimum time between two `audit.overflow` records of one account in one trail.
const NOTICE_PERIOD: Duration = Duration::from_secs(3600);

/// The party that a record is charged to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Account {
    User(Arc<str>),
    Network(IpAddr),
    Shared,
}

impl Account {
    pub(super) fn of(who: &Principal, event: Option<&Event>) -> Self {
        // A failed login can claim any name.
        let is_unproven =
            event.is_some_and(|it| it.action.0 == "login" && it.outcome != Outcome::Success);
        match (who.qualified_user(), who.address) {
            (Some(user), _) if !is_unproven => Self::User(user),
            (_, Some(address)) => Self::Network(warren_cluster::network(address.ip())),
            _ => Self::Shared,
        }
    }
}

pub(super) struct AuditQuotas {
    burst_bytes: f64,
    bytes_per_second: f64,
    buckets: [BTreeMap<Account, Bucket>; Trail::ALL.len()],
}

pub(super) struct Bucket {
    /// The balance is negative if the last record was larger than the remainder.
    bytes: f64,
    refilled: Instant,
    noticed: Option<Instant>,
}

impl AuditQuotas {
    pub(super) fn new(trail_bytes: u64, keep_days: u32) -> Self {
        Self {
            burst_bytes: trail_bytes as f64 / 16.0,
            bytes_per_second: trail_bytes as f64 / 2.0 / (f64::from(keep_days.max(1)) * 86_400.0),
            buckets: Default::default(),
        }
    }

    pub(super) fn bucket(
        &mut self,
        trail: Trail,
        mut account: Account,
        now: Instant,
    ) -> &mut Bucket {
        let buckets = &mut self.buckets[trail as usize];
        if buckets.len() >= ACCOUNTS_MAX && !buckets.contains_key(&account) {
            account = Account::Shared;
        }
        let full = Bucket {
            bytes: self.burst_bytes,
            refilled: now,
            noticed: None,
        };
        let bucket = buckets.entry(account).or_insert(full);
        bucket.bytes = bucket
            .balance(self.bytes_per_second, now)
            .min(self.burst_bytes);
        bucket.refilled = now;
        bucket
    }

    /// Forgets full buckets, which are the same as new ones.
    pub(super) fn forget_idle(&mut self, now: Instant) {
        for buckets in &mut self.buckets {
            buckets.retain(|_, it| it.balance(self.bytes_per_second, now) < self.burst_bytes);
        }
    }
}

impl Bucket {
    fn balance(&self, bytes_per_second: f64, now: Instant) -> f64 {
        self.bytes + bytes_per_second * (now - self.refilled).as_secs_f64()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes <= 0.0
    }

    pub(super) fn charge(&mut self, bytes: usize) {
        self.bytes -= bytes as f64;
    }

    /// Whether an `audit.overflow` record is due. If so, the caller must write it.
    pub(super) fn take_notice(&mut self, now: Instant) -> bool {
        let is_due = self.noticed.is_none_or(|at| now >= at + NOTICE_PERIOD);
        if is_due {
            self.noticed = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_flood_fills_nine_sixteenths_of_a_trail_per_retention_period() {
        let (mut shares, start, mut written) = (AuditQuotas::new(1_600_000, 10), Instant::now(), 0);
        for hour in 0..=240 {
            let now = start + Duration::from_secs(hour * 3600);
            shares.forget_idle(now);
            let bucket = shares.bucket(Trail::Clients, Account::Shared, now);
            while !bucket.is_empty() {
                bucket.charge(700);
                written += 700;
            }
        }
        assert!((900_000..900_700).contains(&written), "{written}");
    }
}
