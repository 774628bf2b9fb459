//! Finds the limits that are reached or nearly reached.
//!
//! Every node knows the use of the limits of vhosts, users and the cluster. A node reports its own
//! connections, and the stores of retained messages that it leads.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_broker_core::definitions::Quota;
use warren_broker_core::definitions::mqtt::{StoreName, StoreOptions};
use warren_broker_core::quotas::Tenant;
use warren_broker_core::topology::{Topology, Vhost};

use super::assess::Assessor;
use super::finding::Object;
use super::kinds::Kind;
use super::mutes::Mutes;
use super::shortlist::Shortlist;
use crate::broker::statistics::report::Queues;

const WARNING_PERCENT: u64 = 90;
/// A lower limit on connections or channels is often meant to be used up, for example one
/// connection per device.
const CLIENT_LIMIT_MIN: u64 = 10;
/// A node reports this many stores, the fullest first.
const STORES_MAX: usize = 200;
const REMEDY_FOR_STORED_BYTES: &str = "Consume or purge the vhost's queues, lower the retention \
    limits of its streams, or raise `max-stored-bytes`.";

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Usage {
    pub(super) used: u64,
    pub(super) limit: u64,
}

impl Usage {
    pub(super) fn of((used, limit): (usize, usize)) -> Self {
        Self {
            used: used as u64,
            limit: limit as u64,
        }
    }

    /// A limit of 0 disables something on purpose, so it counts as unused.
    fn percent(self) -> u64 {
        self.used
            .saturating_mul(100)
            .checked_div(self.limit)
            .unwrap_or(0)
    }
}

/// The retained messages of one vhost.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RetainedStore {
    vhost: String,
    messages: Usage,
    bytes: Usage,
}

impl RetainedStore {
    /// The store is full if it would refuse one more message of the average size.
    fn is_out_of_bytes(&self) -> bool {
        let average = self.bytes.used / self.messages.used.max(1);
        self.bytes.used.saturating_add(average) > self.bytes.limit
    }

    fn percent(&self) -> u64 {
        let of_bytes = if self.is_out_of_bytes() {
            100
        } else {
            self.bytes.percent()
        };
        of_bytes.max(self.messages.percent())
    }
}

/// The nearly full stores among the queues that a node leads.
pub(super) fn retained_stores(topology: &Topology, queues: &Queues) -> Vec<RetainedStore> {
    let name = StoreName::Retained.queue();
    let stores = topology.vhosts().filter_map(|vhost| {
        let queue = vhost.queue(&name)?;
        let levels = queues.levels.get(queue.id())?;
        let StoreOptions::Retained { messages, bytes } = topology.options(queue).mqtt_store? else {
            return None;
        };
        let usage = |used, limit| Usage { used, limit };
        Some(RetainedStore {
            vhost: vhost.name().to_string(),
            messages: usage(levels.total(), messages),
            bytes: usage(levels.bytes, bytes),
        })
    });
    let mut stores = Vec::from_iter(stores.filter(|it| it.percent() >= WARNING_PERCENT));
    stores.sort_by_key(|it| std::cmp::Reverse(it.percent()));
    stores.truncate(STORES_MAX);
    stores
}

pub(super) fn nearly_full_vhosts(
    topology: &Topology,
    stored_bytes: impl Fn(&Tenant) -> u64,
) -> BTreeMap<String, u64> {
    let vhosts = topology.vhosts().filter_map(|vhost| {
        let limit = vhost.limits().quotas.limit(Quota::StoredBytes)?;
        let used = stored_bytes(&Tenant::Vhost(Arc::clone(vhost.name())));
        let is_near = Usage { used, limit }.percent() >= WARNING_PERCENT;
        is_near.then(|| (vhost.name().to_string(), used))
    });
    vhosts.collect()
}

/// The limits that are listed. An empty vhost stands for a limit that has none.
struct Limits<'a>(Shortlist<'a>);

impl Limits<'_> {
    /// `describe` returns the name of the limit and the subject of the cause. It rarely runs,
    /// although there can be a limit for each of 100,000 users.
    fn check(
        &mut self,
        vhost: &str,
        (used, limit): (u64, Option<u64>),
        noun: &str,
        describe: impl FnOnce() -> (String, String),
    ) {
        let limit = limit.unwrap_or(0);
        let percent = Usage { used, limit }.percent();
        let (kind, effect) = match percent {
            ..WARNING_PERCENT => return,
            WARNING_PERCENT..100 => (Kind::LimitNear, ""),
            _ if noun == "stored bytes" => {
                (Kind::LimitReached, " Its publishers wait or are refused.")
            }
            _ => (Kind::LimitReached, " Further ones are refused."),
        };
        let (name, owner) = describe();
        let cause = format!("{owner} has {used} {noun}, with a limit of {limit}.{effect}");
        self.offer(kind, (vhost, &name), percent, cause);
    }

    fn offer(&mut self, kind: Kind, (vhost, name): (&str, &str), percent: u64, cause: String) {
        if let Some(symptom) = self
            .0
            .offer(kind, (&Arc::from(vhost), name.as_bytes()), percent)
        {
            symptom.detail = cause;
        }
    }

    fn check_vhost(&mut self, topology: &Topology, vhost: &Vhost) {
        let name = vhost.name();
        let limits = vhost.limits();
        let describe = |key: &str| (key.to_owned(), "The vhost".to_owned());
        if let limit @ Some(CLIENT_LIMIT_MIN..) = limits.connections_max {
            let used = topology.open_in_vhost(name).connections;
            self.check(name, (used, limit), "connections", || {
                describe("max-connections")
            });
        }
        if let limit @ Some(_) = limits.queues_max {
            let used = (vhost.queues().len() - vhost.own_queues().count()) as u64;
            self.check(name, (used, limit), "queues", || describe("max-queues"));
        }
    }

    fn check_users(&mut self, topology: &Topology) {
        for user in topology.users() {
            let name = &user.name;
            let describe = |key: &str| (format!("{key} of {name}"), format!("The user '{name}'"));
            if let limit @ Some(CLIENT_LIMIT_MIN..) = user.row.limits.connections_max {
                let used = topology.open_of_user(name).connections;
                self.check("", (used, limit), "connections", || {
                    describe("max-connections")
                });
            }
            if let limit @ Some(CLIENT_LIMIT_MIN..) = user.row.limits.channels_max {
                let used = topology.open_of_user(name).channels;
                self.check("", (used, limit), "channels", || describe("max-channels"));
            }
        }
    }

    fn check_cluster(&mut self, topology: &Topology) {
        let limits = topology.object_limits();
        let sum = |count: fn(&Vhost) -> usize| topology.vhosts().map(|it| count(it) as u64).sum();
        for (key, noun, limit, used) in [
            ("vhost_max", "vhosts", limits.vhosts, sum(|_| 1)),
            (
                "cluster_queue_limit",
                "queues",
                limits.queues,
                sum(|it| it.queues().len()),
            ),
            (
                "cluster_exchange_limit",
                "exchanges",
                limits.exchanges,
                sum(|it| it.exchanges().len()),
            ),
        ] {
            let describe = || (key.to_owned(), "The cluster".to_owned());
            self.check("", (used, limit.map(|it| it as u64)), noun, describe);
        }
    }

    fn check_store(&mut self, store: &RetainedStore) {
        let percent = store.percent();
        let (key, noun, Usage { used, limit }) = match percent == store.messages.percent() {
            true => (
                "warren.mqtt.max_retained_messages",
                "retained messages",
                store.messages,
            ),
            false => (
                "warren.mqtt.max_retained_bytes",
                "retained bytes",
                store.bytes,
            ),
        };
        let (kind, effect) = match percent {
            ..100 => (Kind::LimitNear, ""),
            _ => (
                Kind::RetainedStoreFull,
                " Retained publishes to new topics are refused.",
            ),
        };
        let cause = format!("The vhost has {used} {noun}, with a limit of {limit}.{effect}");
        self.offer(kind, (&store.vhost, key), percent, cause);
    }
}

pub(super) fn assess(assessor: &mut Assessor<'_>, mutes: &Mutes) {
    let facts = assessor.facts;
    let mut limits = Limits(Shortlist::new(mutes));
    for vhost in facts.topology.vhosts() {
        limits.check_vhost(facts.topology, vhost);
        let reports = facts.nodes.values();
        if let Some(used) = reports
            .filter_map(|it| it.stored_bytes.get(&**vhost.name()))
            .max()
        {
            let limit = vhost.limits().quotas.limit(Quota::StoredBytes);
            let describe = || (Quota::StoredBytes.name().to_owned(), "The vhost".to_owned());
            limits.check(vhost.name(), (*used, limit), "stored bytes", describe);
        }
    }
    limits.check_users(facts.topology);
    limits.check_cluster(facts.topology);
    for (id, report) in facts.nodes {
        let node = facts.node_name(*id);
        for (key, noun, usage) in [
            ("connection_max", "connections", report.connections),
            ("channel_max_per_node", "channels", report.channels),
        ] {
            let describe = || (format!("{key} of {node}"), format!("The node {node}"));
            limits.check("", (usage.used, Some(usage.limit)), noun, describe);
        }
    }
    // While a leadership moves, two nodes can report the same store.
    let mut stores = Vec::from_iter(facts.nodes.values().flat_map(|it| &it.symptoms.retained));
    stores.sort_by_key(|it| &it.vhost);
    stores.dedup_by_key(|it| &it.vhost);
    for store in stores {
        limits.check_store(store);
    }
    let symptoms = limits.0.finish();
    for symptom in symptoms.listed {
        let is_storage = symptom.name == Quota::StoredBytes.name().as_bytes();
        let object = Object {
            node: None,
            vhost: Some(symptom.vhost).filter(|it| !it.is_empty()),
            name: Some(symptom.name),
        };
        let finding = assessor.add(symptom.kind, object, symptom.detail);
        if is_storage {
            finding.remedy = REMEDY_FOR_STORED_BYTES.into();
        }
    }
    for mut omitted in symptoms.omitted {
        omitted.vhost.take_if(|it| it.is_empty());
        assessor.health.omitted.push(omitted);
    }
}
