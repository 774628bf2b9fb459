//! The connections and publishes that this node has refused recently, by reason.
//!
//! Invariant: the size of the log does not depend on the number of clients.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use warren_broker_core::endpoint::rejections::{Rejected, Rejection};
use warren_broker_core::printable::printable;
use warren_protocol::Table;

use super::SessionReport;
use crate::broker::{Broker, events};
use crate::lock::lock;

/// A series of refusals has ended after this time without another one.
const QUIET_MS: u64 = 120_000;
/// Beyond this number of series, the publishes of further vhosts share a series without a vhost.
const SERIES_MAX: usize = 200;
pub(in crate::broker) const NAMED_CLIENTS_MAX: usize = 3;
const NAME_BYTES_MAX: usize = 100;
/// The client properties that name a client, in the order of preference.
const NAME_KEYS: [&[u8]; 2] = [b"connection_name", b"container_id"];
const CONNECTIONS: &str = "warren_client_connections_refused_total";
const PUBLISHES: &str = "warren_client_publishes_refused_total";

/// A series of refusals for one reason. Nodes exchange it as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::broker) struct RejectionSeries {
    /// See [`Rejection::name`].
    pub reason: String,
    /// It is empty for connections, because an unauthenticated client can name any vhost.
    pub vhost: String,
    pub count: u64,
    pub since_ms: u64,
    pub last_ms: u64,
    /// The latest error.
    pub detail: String,
    /// The latest client comes first.
    pub clients: Vec<String>,
}

#[derive(Default)]
pub(in crate::broker) struct RejectionLog(BTreeMap<(Rejection, String), RejectionSeries>);

impl RejectionLog {
    pub(in crate::broker) fn add(
        &mut self,
        rejected: &Rejected,
        vhost: &str,
        client: String,
        now_ms: u64,
    ) {
        let mut key = (rejected.reason, vhost.to_owned());
        let has_room = self.0.len() < SERIES_MAX || self.0.contains_key(&key);
        if !has_room || !rejected.reason.is_of_publish() {
            key.1.clear();
        }
        let series = self.0.entry(key.clone()).or_default();
        if series.count == 0 || now_ms.abs_diff(series.last_ms) >= QUIET_MS {
            *series = RejectionSeries {
                reason: rejected.reason.name().to_owned(),
                vhost: key.1,
                since_ms: now_ms,
                ..RejectionSeries::default()
            };
        }
        series.count += rejected.count;
        series.last_ms = now_ms;
        series.detail = printable(&rejected.detail);
        series.clients.retain(|it| *it != client);
        series.clients.truncate(NAMED_CLIENTS_MAX - 1);
        series.clients.insert(0, client);
    }

    /// Forgets the series that have ended, and returns the others.
    pub(in crate::broker) fn current(&mut self, now_ms: u64) -> Vec<RejectionSeries> {
        self.0
            .retain(|_, it| now_ms.abs_diff(it.last_ms) < QUIET_MS);
        self.0.values().cloned().collect()
    }
}

pub(super) fn shown(name: &[u8]) -> String {
    printable(&String::from_utf8_lossy(
        &name[..name.len().min(NAME_BYTES_MAX)],
    ))
}

/// The port is omitted, so that a client keeps its description when it retries.
fn describe_client(SessionReport { info, tally, .. }: &SessionReport) -> String {
    let (user, properties) = match &tally.applicant {
        Some(it) => (&*it.user, &it.client_properties),
        None => (&*info.user, &info.client_properties),
    };
    let address = info.peer.address.to_canonical();
    let origin = match user {
        "" => address.to_string(),
        user => format!("user '{}' at {address}", shown(user.as_bytes())),
    };
    let property = |key| Table::from_raw(properties).get(key).ok()??.as_long_str();
    let client_id = info.client_id.as_deref().map(str::as_bytes);
    match client_id.or_else(|| NAME_KEYS.into_iter().find_map(property)) {
        None | Some([]) => origin,
        Some(name) => format!("{} ({origin})", shown(name)),
    }
}

fn counter(reason: Rejection) -> metrics::Counter {
    let name = if reason.is_of_publish() {
        PUBLISHES
    } else {
        CONNECTIONS
    };
    metrics::counter!(name, "reason" => reason.name())
}

/// The counters start at 0, because Prometheus sees no increase in the first sample of a series.
pub(super) fn register_metrics() {
    metrics::describe_counter!(CONNECTIONS, "Refused connections of messaging clients.");
    metrics::describe_counter!(PUBLISHES, "Publishes that were answered with an error.");
    for reason in Rejection::ALL {
        counter(reason).increment(0);
    }
}

impl Broker {
    /// Records a connection that was refused before it had a session. `source` is `None` if the
    /// node could not accept it.
    pub fn count_refused_connection(&self, reason: Rejection, source: Option<IpAddr>, error: &str) {
        let client = source.map_or_else(|| "unknown".to_owned(), |it| it.to_string());
        self.log_rejected(&Rejected::new(reason, 1, error), "", client);
    }

    pub(super) fn count_rejections(&self, report: &SessionReport) {
        for rejected in &report.tally.rejected {
            self.log_rejected(rejected, &report.info.vhost, describe_client(report));
        }
    }

    fn log_rejected(&self, rejected: &Rejected, vhost: &str, client: String) {
        counter(rejected.reason).increment(rejected.count);
        // An operator wants a banned client to be refused, so that is no health finding.
        if rejected.reason != Rejection::Banned {
            lock(&self.statistics.rejections).add(rejected, vhost, client, events::now_millis());
        }
    }

    pub(in crate::broker) fn recent_rejections(&self) -> Vec<RejectionSeries> {
        lock(&self.statistics.rejections).current(events::now_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_stays_small_and_counts_every_refusal_of_many_clients_and_vhosts() {
        let mut log = RejectionLog::default();
        for number in 0..1000 {
            for reason in [Rejection::Invalid, Rejection::Vhost] {
                let name = number.to_string();
                log.add(&Rejected::new(reason, 1, ""), &name, name.clone(), 0);
            }
        }
        let all = log.current(QUIET_MS - 1);
        assert_eq!(all.len(), SERIES_MAX + 1);
        assert_eq!(all.iter().map(|it| it.count).sum::<u64>(), 2000);
        assert_eq!(all[0].clients, ["999", "998", "997"]);
        assert!(log.current(QUIET_MS).is_empty());
    }

    #[test]
    fn occasional_refusals_do_not_add_up() {
        let mut log = RejectionLog::default();
        let rejected = Rejected::new(Rejection::Credentials, 1, "");
        log.add(&rejected, "", String::new(), 0);
        log.add(&rejected, "", String::new(), QUIET_MS);
        assert_eq!(log.current(QUIET_MS)[0].count, 1);
    }
}
