//! Restores MQTT's stores, and reports the parts of sessions that it cannot keep (decision 0160).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_broker_core::definitions::mqtt::{StoreLayout, StoreName, client_hash, client_of};
use warren_broker_core::dispatch::mqtt_restore::{SessionRestorer, marked_as_restored};
use warren_broker_core::interchange::Definitions;
use warren_broker_core::message::MessageParts;
use warren_broker_core::message::native::MqttPart;
use warren_broker_core::shard::mqtt::SessionRecord;
use warren_broker_core::topology::{Queue, Topology, Vhost};

use super::catalog::SavedQueue;
use crate::backup::Selection;

#[derive(Default)]
pub(super) struct MqttStores {
    /// Whether this cluster has created the backup.
    is_own_backup: bool,
    /// The selected session queues that the backup has and the cluster lacks, by vhost.
    missing: BTreeMap<String, BTreeSet<Vec<u8>>>,
    /// The state of each session store, by its id in the backup.
    sessions: BTreeMap<u64, SessionRestorer>,
    /// The messages that a store was forwarding when the backup began.
    in_transit: u64,
}

impl MqttStores {
    pub(super) fn new(is_own_backup: bool) -> Self {
        Self {
            is_own_backup,
            ..Self::default()
        }
    }

    /// Finds the sessions whose queues, and therefore subscriptions, are missing. Returns a fault
    /// per vhost.
    pub(super) fn find_missing_queues(
        &mut self,
        saved: &Definitions,
        selection: &Selection,
        topology: &Topology,
    ) -> Vec<String> {
        let mut faults = Vec::new();
        for (vhost, contents) in &saved.contents {
            let is_missing = |name: &&String| {
                let client = client_of(name.as_bytes());
                let client = client.filter(|it| selection.client().is_none_or(|only| only == *it));
                let store = client.map(|it| StoreLayout::Wide.store_of(it).queue());
                let store = store.and_then(|it| String::from_utf8(it).ok());
                let found = topology
                    .vhost(vhost)
                    .and_then(|it| it.queue(name.as_bytes()));
                found.is_none() && store.is_some_and(|it| selection.target(vhost, &it).is_some())
            };
            let names = Vec::from_iter(contents.queues.keys().filter(is_missing));
            if let Some(first) = names.first() {
                faults.push(format!(
                    "cannot restore {} MQTT sessions in vhost '{vhost}', because their queues and \
                     subscriptions are missing, such as '{first}'; restore the definitions first",
                    names.len()
                ));
                let names = names.iter().map(|it| it.as_bytes().to_vec());
                self.missing.insert(vhost.clone(), names.collect());
            }
        }
        faults
    }

    /// The message to restore in place of a store's saved one, if it differs.
    pub(super) fn convert(
        &mut self,
        topology: &Topology,
        (saved, target): (&SavedQueue, &Queue),
        (message, is_in_transit): (&[u8], bool),
    ) -> Option<Bytes> {
        let store = target.mqtt_store()?;
        // The original store has forwarded its messages and has handled its wills itself.
        let is_original = self.is_own_backup && target.id().0 == saved.id;
        if is_in_transit {
            self.in_transit += u64::from(!is_original);
            return None;
        }
        if store == StoreName::Retained {
            return marked_as_restored(message);
        }
        let missing = self.missing.get(&saved.vhost);
        let had_queue = |name: &[u8]| missing.is_some_and(|it| it.contains(name));
        let sessions = self.sessions.entry(saved.id).or_default();
        let record = sessions.record(topology.vhost(&saved.vhost)?, message, had_queue);
        if record.is_some() || is_original {
            return record;
        }
        sessions.will(message)
    }

    pub(super) fn note(&self) -> Option<String> {
        (self.in_transit > 0).then(|| {
            format!(
                "{} MQTT messages were being forwarded when the backup began, and are not \
                 published again; they were unacknowledged publishes or wills",
                self.in_transit
            )
        })
    }
}

/// The store of `vhost` for a saved record or will. The backup may have another number of stores.
pub(super) fn store_for<'a>(vhost: &'a Vhost, message: &[u8]) -> Option<&'a Queue> {
    let hash = match SessionRecord::decode(message) {
        Some(record) => client_hash(record.client_id),
        None => MqttPart::decode(MessageParts::decode(message)?.native)?.publisher,
    };
    vhost.mqtt_store(vhost.mqtt_layout()?.store_of_hash(hash))
}

/// Whether a message of a session store is this client's record, or was published by this client.
pub(super) fn belongs_to(client_id: &[u8], message: &[u8]) -> bool {
    if let Some(record) = SessionRecord::decode(message) {
        return record.client_id == client_id;
    }
    let part = MessageParts::decode(message).and_then(|it| MqttPart::decode(it.native));
    part.is_some_and(|it| it.publisher == client_hash(client_id))
}

#[cfg(test)]
mod tests {
    use warren_broker_core::interchange::parse;

    use super::*;

    const FILE: &str = r#"{"vhosts": [{"name": "a"}], "queues": [
        {"vhost": "a", "name": "orders", "durable": true},
        {"vhost": "a", "name": "mqtt-subscription-pumpqos1", "durable": true}]}"#;

    #[test]
    fn session_without_its_queue_is_a_fault_only_if_its_store_is_selected() {
        let saved = parse(FILE.as_bytes(), None).expect("parses");
        let faults = |vhost, queue| {
            let selection = Selection::new(vhost, queue, "").expect("is valid");
            MqttStores::new(false).find_missing_queues(&saved, &selection, &Topology::new(1))
        };
        let all = faults("", "").concat();
        assert!(all.contains("1 MQTT sessions in vhost 'a'"), "{all}");
        assert!(faults("a", "orders").is_empty() && faults("b", "").is_empty());
        assert_eq!(faults("a", "mqtt-subscription-pumpqos1").len(), 1);
    }
}
