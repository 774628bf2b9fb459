//! Quotas on a node's in-flight publishes per user, vhost and shard.
//!
//! Exceeding a quota slows only the affected publishers, before a memory alarm would block all of
//! them.
//!
//! Invariant: only sessions with many bytes in flight are counted, and they report in large
//! increments, so other sessions have no overhead.

use std::hash::{BuildHasher, Hash};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use warren_cluster_core::ids::ShardId;

use crate::topology::Seed;

/// Bytes that a session may have on its way where something is full.
pub const LEAST_BYTES: usize = 64 * 1024;
/// Sessions with more on their way count, in such steps.
pub const STEP_BYTES: usize = 256 * 1024;
/// Bytes on their way with which one user, vhost or shard is full.
const SHARE_BYTES_MAX: usize = 128 << 20;
/// Sums that there are. Two names with one sum slow each other: of few that are busy hardly any do.
const SUMS: usize = 4096;

/// A user, vhost or shard.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum QuotaKey {
    User(Arc<str>),
    Vhost(Arc<str>),
    Shard(ShardId),
}

/// The sums of a node.
#[derive(Debug)]
pub struct PublishQuotas {
    sums: Box<[AtomicUsize]>,
    seed: Seed,
}

/// Who a session publishes as.
#[derive(Debug)]
pub struct PublisherKey {
    shares: Arc<PublishQuotas>,
    user: QuotaKey,
    vhost: QuotaKey,
}

/// Bytes of one session that count; taken off when this is dropped.
#[derive(Debug)]
pub struct QuotaCharge {
    shares: Arc<PublishQuotas>,
    of: [QuotaKey; 3],
    pub bytes: usize,
}

impl PublishQuotas {
    /// `seed` is different for each node: nobody is to choose a name for its sum.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            sums: (0..SUMS).map(|_| AtomicUsize::new(0)).collect(),
            seed: Seed(seed),
        }
    }

    fn sum(&self, of: &QuotaKey) -> &AtomicUsize {
        &self.sums[self.seed.hash_one(of) as usize % SUMS]
    }
}

impl Default for PublishQuotas {
    fn default() -> Self {
        Self::new(0)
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

    /// Counts so many bytes, most of them for this shard.
    #[must_use]
    pub fn count(&self, shard: ShardId, bytes: usize) -> QuotaCharge {
        let of = [
            QuotaKey::Shard(shard),
            self.user.clone(),
            self.vhost.clone(),
        ];
        for of in &of {
            self.shares.sum(of).fetch_add(bytes, Ordering::Relaxed);
        }
        let shares = Arc::clone(&self.shares);
        QuotaCharge { shares, of, bytes }
    }
}

impl QuotaCharge {
    /// What is full of that which it counts for, as clients are told.
    #[must_use]
    pub fn full(&self) -> Option<String> {
        let is_full =
            |of: &&QuotaKey| self.shares.sum(of).load(Ordering::Relaxed) > SHARE_BYTES_MAX;
        Some(match self.of.iter().find(is_full)? {
            QuotaKey::User(name) => format!("user '{name}'"),
            QuotaKey::Vhost(name) => format!("vhost '{name}'"),
            QuotaKey::Shard(shard) => format!("shard {shard}"),
        })
    }
}

impl Drop for QuotaCharge {
    fn drop(&mut self) {
        for of in &self.of {
            self.shares.sum(of).fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_full_slows() {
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
}
