//! Quotas on a node's in-flight publishes per user, vhost and shard.
//!
//! Exceeding a quota slows only the affected publishers, before a memory alarm would block all of
//! them.
//!
//! Invariant: only sessions with many bytes in flight are counted, and they report in large
//! increments, so other sessions have no overhead.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};

use warren_cluster_core::ids::ShardId;

/// A session's limit of bytes in flight while one of its quotas is exceeded.
pub const THROTTLED_BYTES: usize = 64 * 1024;
/// The bytes in flight from which a session counts towards the quotas. It is also the increment in
/// which the session reports them.
pub const STEP_BYTES: usize = 256 * 1024;
/// The quota of bytes in flight for each user, vhost and shard.
const SHARE_BYTES_MAX: usize = 128 << 20;

/// The user, vhost or shard to which a quota applies.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum QuotaKey {
    User(Arc<str>),
    Vhost(Arc<str>),
    Shard(ShardId),
}

/// The quota counters of a node.
#[derive(Debug, Default)]
pub struct PublishQuotas {
    /// The bytes of the keys that have a charge.
    #[expect(
        clippy::disallowed_types,
        reason = "the sessions of all threads share the sums, and lock them only for a few lookups"
    )]
    sums: std::sync::Mutex<BTreeMap<QuotaKey, usize>>,
}

/// The user and the vhost of a publishing session.
#[derive(Debug)]
pub struct PublisherKey {
    shares: Arc<PublishQuotas>,
    user: QuotaKey,
    vhost: QuotaKey,
}

/// The bytes that one session counts towards its quotas. Dropping it subtracts them.
#[derive(Debug)]
pub struct QuotaCharge {
    shares: Arc<PublishQuotas>,
    of: [QuotaKey; 3],
    pub bytes: usize,
}

impl PublishQuotas {
    fn sums(&self) -> MutexGuard<'_, BTreeMap<QuotaKey, usize>> {
        self.sums.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PublisherKey {
    #[must_use]
    pub fn new(shares: &Arc<PublishQuotas>, user: &Arc<str>, vhost: &Arc<str>) -> Self {
        Self {
            shares: Arc::clone(shares),
            user: QuotaKey::User(Arc::clone(user)),
            vhost: QuotaKey::Vhost(Arc::clone(vhost)),
        }
    }

    /// Charges bytes in flight to the user, the vhost, and the shard that has most of them.
    #[must_use]
    pub fn count(&self, shard: ShardId, bytes: usize) -> QuotaCharge {
        let of = [
            QuotaKey::Shard(shard),
            self.user.clone(),
            self.vhost.clone(),
        ];
        let mut sums = self.shares.sums();
        for of in &of {
            *sums.entry(of.clone()).or_default() += bytes;
        }
        let shares = Arc::clone(&self.shares);
        QuotaCharge { shares, of, bytes }
    }
}

impl QuotaCharge {
    /// The first exceeded quota, as `connection.blocked` names it.
    #[must_use]
    pub fn full(&self) -> Option<String> {
        let sums = self.shares.sums();
        let is_full = |of: &&QuotaKey| sums.get(of).is_some_and(|it| *it > SHARE_BYTES_MAX);
        let full = self.of.iter().find(is_full)?;
        drop(sums);
        Some(match full {
            QuotaKey::User(name) => format!("user '{name}'"),
            QuotaKey::Vhost(name) => format!("vhost '{name}'"),
            QuotaKey::Shard(shard) => format!("shard {shard}"),
        })
    }
}

impl Drop for QuotaCharge {
    fn drop(&mut self) {
        let mut sums = self.shares.sums();
        for of in &self.of {
            match sums.get_mut(of) {
                Some(sum) if *sum > self.bytes => *sum -= self.bytes,
                _ => _ = sums.remove(of),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeded_quota_slows_only_its_own_publishers() {
        let shares = Arc::new(PublishQuotas::default());
        let publishing =
            |user, vhost| PublisherKey::new(&shares, &Arc::from(user), &Arc::from(vhost));
        let (greedy, other) = (publishing("greedy", "a"), publishing("other", "b"));
        let first = greedy.count(ShardId(1), SHARE_BYTES_MAX);
        assert_eq!(first.full(), None);
        let second = greedy.count(ShardId(2), 1);
        assert_eq!(second.full(), Some("user 'greedy'".to_owned()));
        assert_eq!(other.count(ShardId(2), 1).full(), None);
        let behind = other.count(ShardId(1), 1);
        assert_eq!(
            behind.full(),
            Some("shard 1".to_owned()),
            "it is slow for all"
        );
        drop((first, second));
        assert_eq!(behind.full(), None);
    }

    #[test]
    fn exceeded_quota_slows_none_of_many_other_names() {
        let shares = Arc::new(PublishQuotas::default());
        let charge = |name: String, shard, bytes| {
            let name = Arc::from(name);
            PublisherKey::new(&shares, &name, &name).count(ShardId(shard), bytes)
        };
        let greedy = charge("greedy".to_owned(), 0, 2 * SHARE_BYTES_MAX);
        assert!(greedy.full().is_some());
        for other in 1..20_000 {
            assert_eq!(charge(other.to_string(), other, 1).full(), None);
        }
        drop(greedy);
        assert!(shares.sums().is_empty());
    }
}
