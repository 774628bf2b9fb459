//! The meters that one client charges: those of its vhost, its user and its connection.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;

use super::meter::Bucket;
use super::{Meter, MeterDirectory, Tenant, Tier};
use crate::auth::subject::Subject;
use crate::definitions::{DefaultQuotas, Quota};
use crate::ids::QueueId;
use crate::shard::stored::MESSAGE_OVERHEAD_BYTES;
use crate::topology::Topology;

/// The longest wait of a new connection or an HTTP request. Clients time out soon afterwards.
const WAIT_MILLIS_MAX: u64 = 5_000;

/// The quotas of a client. The connection's own meter has no tenant.
#[derive(Debug, Default)]
pub struct AppliedQuotas(Vec<(Option<Tenant>, Arc<Meter>)>);

impl AppliedQuotas {
    /// Finds the quotas of a vhost and of a user. An operator has no `user`.
    #[must_use]
    pub fn find(
        vhost: &Arc<str>,
        user: Option<&Subject>,
        topology: &Topology,
        defaults: &DefaultQuotas,
        meters: &dyn MeterDirectory,
    ) -> Self {
        let user = user.and_then(|user| match user.account() {
            Some(_) => Some(Tenant::User(Arc::clone(user.name()))),
            None => defaults.external_user.apply().then(|| {
                let realm = user.external().and_then(|it| it.realm.as_deref());
                Tenant::External(format!("{}:{}", realm.unwrap_or_default(), user.name()).into())
            }),
        });
        let mut found = Vec::new();
        for tenant in user.into_iter().chain([Tenant::Vhost(Arc::clone(vhost))]) {
            let quotas = tenant.quotas(topology, defaults);
            if quotas.apply() {
                let meter = meters.meter(&tenant);
                meter.set_limits(&quotas);
                found.push((Some(tenant), meter));
            }
        }
        Self(found)
    }

    /// Adds the connection's own rates, and keeps the meter that it had in `earlier`.
    pub(crate) fn add_own(&mut self, defaults: &DefaultQuotas, earlier: Option<&Self>) {
        let mut quotas = defaults.connection;
        for rate in Quota::RATES {
            let mut owners = self.buckets(rate).filter(|it| it.1.limit() != 0);
            if defaults.is_replaced_by_user
                && owners.any(|it| matches!(it.0, Some(Tenant::User(_))))
            {
                quotas = quotas.with(rate, None);
            }
        }
        if quotas.apply() {
            let own = earlier.and_then(|all| all.0.iter().find(|it| it.0.is_none()));
            let own = own.cloned().unwrap_or_default();
            own.1.set_limits(&quotas);
            self.0.push(own);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn buckets(&self, rate: Quota) -> impl Iterator<Item = (Option<&Tenant>, &Bucket)> {
        self.0
            .iter()
            .map(move |(tenant, meter)| (tenant.as_ref(), &meter.rates[rate as usize]))
    }

    /// The time at which all charges so far are within this rate.
    pub(crate) fn ready_at(&self, rate: Quota) -> Instant {
        let times = self.buckets(rate).map(|it| it.1.ready_at());
        times.max().unwrap_or_default()
    }

    /// The rate that delays the next publish most.
    pub(crate) fn slowest_publish_rate(&self) -> (Instant, Quota) {
        let of = |rate| (self.ready_at(rate), rate);
        of(Quota::Messages).max(of(Quota::Bytes))
    }

    pub(crate) fn charge(&self, rate: Quota, amount: u64, now: Instant) {
        self.buckets(rate).for_each(|it| it.1.charge(amount, now));
    }

    /// Returns the charge of a request that never ran.
    pub(crate) fn refund(&self, rate: Quota, amount: u64) {
        self.buckets(rate).for_each(|it| it.1.refund(amount));
    }

    /// Charges messages that are stored with this size, and go to this number of queues.
    pub(crate) fn charge_publish(&self, (messages, bytes): (u64, u64), queues: u64, now: Instant) {
        self.charge(Quota::Messages, messages, now);
        self.charge(Quota::Bytes, bytes, now);
        self.charge_copies(bytes, queues);
    }

    /// Charges only the space of a message's copies.
    pub(crate) fn charge_copies(&self, bytes: u64, queues: u64) {
        let queues = if broken!("quota_ignores_copies") {
            1
        } else {
            queues
        };
        for (_, meter) in &self.0 {
            if meter.storage.limit.load(Relaxed) != 0 {
                let stored = (bytes + MESSAGE_OVERHEAD_BYTES) * queues;
                meter.storage.admitted.fetch_add(stored, Relaxed);
            }
        }
    }

    /// Charges a request to one of [`Quota::RATES`], and returns the time at which it may start.
    ///
    /// # Errors
    /// If it would wait for too long. It is not charged then, so retries do not prolong the wait.
    pub fn reserve(&self, rate: Quota, amount: u64, now: Instant) -> Result<Instant, String> {
        let at = self.ready_at(rate);
        if at > now.plus_millis(WAIT_MILLIS_MAX) {
            return Err(self.rate_text(rate));
        }
        self.charge(rate, amount, now);
        Ok(at)
    }

    /// Names the owner of the rate that causes the longest wait.
    pub(crate) fn rate_text(&self, rate: Quota) -> String {
        let slowest = self.buckets(rate).max_by_key(|it| it.1.ready_at());
        let owner = slowest.and_then(|it| it.0);
        let owner = owner.map_or_else(|| "the connection".to_owned(), Tenant::to_string);
        let limit = slowest.map_or(0, |it| it.1.limit());
        format!("{} ({limit}) of {owner} is reached", rate.name())
    }

    /// Whether this node may store more for the vhost before the next measurement.
    pub(crate) fn has_space(&self, tier: Tier) -> bool {
        self.0.iter().all(|it| it.1.storage.has_space(tier))
    }

    pub(crate) fn is_full(&self, tier: Tier) -> bool {
        let mut meters = self.0.iter();
        meters.any(|it| it.1.storage.reached_quota(tier).is_some())
    }

    /// The queues that hold much of the vhost's limit.
    pub(crate) fn backlogs(&self) -> impl Iterator<Item = QueueId> {
        self.0.iter().flat_map(|it| it.1.storage.backlogs())
    }

    /// Records that a publisher waits for a measurement.
    pub(crate) fn note_slowed(&self) {
        for (_, meter) in &self.0 {
            meter.storage.has_slowed.store(true, Relaxed);
        }
    }

    /// Names the vhost's limit on stored bytes, if it has one.
    pub(crate) fn storage_text(&self) -> Option<String> {
        self.0.iter().find_map(|(tenant, meter)| {
            let (name, limit) = (Quota::StoredBytes.name(), meter.storage.limit.load(Relaxed));
            let tenant = tenant.as_ref().filter(|_| limit != 0)?;
            Some(format!("{name} ({limit}) of {tenant}"))
        })
    }
}
