//! MQTT sessions in definitions files (decisions 0160 and 0162).
//!
//! As in RabbitMQ, a file has a session's expiry as the `x-expires` of its queue. The client can
//! change it at each CONNECT, so imports and comparisons ignore it for an existing queue.

use std::collections::BTreeMap;

use warren_cluster_core::ids::Time;
use warren_protocol::FieldTable;

use crate::definitions::arguments::EXPIRY_MS_MAX;
use crate::definitions::mqtt::{MARKER, client_of};
use crate::ids::QueueId;

const EXPIRES: &str = "x-expires";

/// The expiry interval of each session in seconds, by its queue.
pub type SessionExpiries = BTreeMap<QueueId, u32>;

/// The source of definitions that MQTT clients may have changed since they were written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The cluster that the clients are leaving.
    OldCluster,
    /// A backup of this time. It restores a missing queue with all its subscriptions, because the
    /// queue's messages may follow.
    Backup(Time),
}

#[must_use]
pub fn skipped_subscriptions_note(count: usize, vhost: &str) -> String {
    format!(
        "skipped {count} MQTT subscriptions in vhost '{vhost}', because their clients have been \
         connected since and may have ended them; `--resubscribe` adds them"
    )
}

/// Replaces `x-expires`. An interval that this argument cannot express counts as unlimited.
pub(super) fn with_expiry(mut arguments: FieldTable, seconds: u32) -> FieldTable {
    let millis = i64::from(seconds.max(1)) * 1000;
    if millis <= EXPIRY_MS_MAX {
        return arguments.with(EXPIRES, millis);
    }
    arguments.remove(EXPIRES);
    arguments
}

/// The arguments of a new queue. A session without an expiry gets the longest one that a client
/// could ask for, because its client may never connect to this cluster.
pub(super) fn of_new_queue(name: &str, arguments: &FieldTable, seconds_max: u32) -> FieldTable {
    let is_session = client_of(name.as_bytes()).is_some() && arguments.get(MARKER).is_some();
    match is_session && arguments.get(EXPIRES).is_none() {
        true => with_expiry(arguments.clone(), seconds_max),
        false => arguments.clone(),
    }
}

/// Gives the `wanted` arguments of a session's queue the expiry of the `present` ones.
pub(super) fn keep_present_expiry(name: &str, wanted: &mut FieldTable, present: &FieldTable) {
    if client_of(name.as_bytes()).is_none() {
        return;
    }
    match present.get(EXPIRES) {
        Some(value) => *wanted = std::mem::take(wanted).with(EXPIRES, value.clone()),
        None => drop(wanted.remove(EXPIRES)),
    }
}

/// Removes the expiry if the queue belongs to a session.
pub(super) fn remove_expiry(name: &str, arguments: &mut FieldTable) {
    keep_present_expiry(name, arguments, &FieldTable::new());
}
