//! Reports the MQTT clients whose subscriptions are suspended, per vhost (decision 0160).

use std::collections::BTreeMap;

use super::assess::Assessor;
use super::finding::Object;
use super::kinds::Kind;

pub(super) fn assess(assessor: &mut Assessor<'_>) {
    let facts = assessor.facts;
    let mut vhosts = BTreeMap::new();
    for clients in facts.nodes.values().flat_map(|it| &it.suspensions) {
        let sums = vhosts
            .entry(&clients.vhost)
            .or_insert((0_u64, 0_u64, &clients.example));
        sums.0 = sums.0.saturating_add(clients.count);
        sums.1 = sums.1.saturating_add(clients.stopped);
    }
    for (vhost, (count, stopped, example)) in vhosts {
        let cause = format!(
            "Connected MQTT clients with a suspended subscription: {count}. Of those, clients \
             that receive no messages at all: {stopped}. For example, {example}."
        );
        let object = Object {
            node: None,
            vhost: Some(vhost.clone()),
            name: Some(b"permission".to_vec()),
        };
        assessor.add(Kind::SubscriptionsSuspended, object, cause);
    }
}
