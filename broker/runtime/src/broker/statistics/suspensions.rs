//! The MQTT clients of this node that have suspended subscriptions (decision 0160).
//!
//! Invariant: a client has an entry only while its latest report names a suspension.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use warren_broker_core::client::{SessionInfo, State};
use warren_broker_core::ids::SessionId;

use super::rejections::shown;

/// The maximum number of vhosts in one node's health report.
const VHOSTS_MAX: usize = 200;

/// The clients of one vhost. Nodes exchange it as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::broker) struct SuspendedClients {
    pub vhost: String,
    pub count: u64,
    /// The number of those clients that receive no messages at all.
    pub stopped: u64,
    pub example: String,
}

struct Entry {
    vhost: Arc<str>,
    stops_all: bool,
    description: String,
}

#[derive(Default)]
pub(in crate::broker) struct Suspensions(BTreeMap<SessionId, Entry>);

impl Suspensions {
    pub(in crate::broker) fn enter(&mut self, id: SessionId, info: &SessionInfo) {
        let is_open = !matches!(info.state, State::Closing | State::Closed);
        let Some(suspension) = info.suspension.as_ref().filter(|_| is_open) else {
            self.0.remove(&id);
            return;
        };
        let client_id = info.client_id.as_deref().unwrap_or_default();
        let [client, user, filter] =
            [client_id, &info.user, &suspension.filter].map(|it| shown(it.as_bytes()));
        let entry = Entry {
            vhost: Arc::clone(&info.vhost),
            stops_all: suspension.stops_all,
            description: format!("client '{client}' of user '{user}' may not read '{filter}'"),
        };
        self.0.insert(id, entry);
    }

    pub(in crate::broker) fn by_vhost(&self) -> Vec<SuspendedClients> {
        let mut vhosts = BTreeMap::new();
        for entry in self.0.values() {
            let clients = vhosts
                .entry(&entry.vhost)
                .or_insert_with(|| SuspendedClients {
                    vhost: entry.vhost.to_string(),
                    example: entry.description.clone(),
                    ..SuspendedClients::default()
                });
            clients.count += 1;
            clients.stopped += u64::from(entry.stops_all);
        }
        vhosts.into_values().take(VHOSTS_MAX).collect()
    }
}
