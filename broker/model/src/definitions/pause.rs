//! An operator's pause of a queue's deliveries (decision 0194).
//!
//! A pause is stored as a parameter of the component `queue-pause`, without a vhost. Its name is
//! the queue's id, so a later queue with the same name is not paused.

use warren_cluster_core::rows::RowKey;
use warren_protocol::table::FieldTable;

use super::{ParameterKey, ParameterRow};
use crate::ids::QueueId;

const COMPONENT: &str = "queue-pause";

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pause {
    /// The vhost and the name of the queue, for the audit log.
    pub vhost: String,
    pub queue: String,
    pub reason: String,
    /// The user or the administrator that has paused the queue.
    pub user: String,
    /// In milliseconds since 1970.
    pub since_ms: u64,
    pub until_ms: Option<u64>,
}

impl Pause {
    #[must_use]
    pub fn row_key(queue: QueueId) -> RowKey {
        let key = ParameterKey {
            vhost: "",
            component: COMPONENT,
            name: &queue.0.to_string(),
        };
        key.encode()
    }

    /// The queue whose pause has this key. Returns `None` for any other parameter.
    #[must_use]
    pub fn queue_of(key: ParameterKey<'_>) -> Option<QueueId> {
        let is_pause = key.vhost.is_empty() && key.component == COMPONENT;
        is_pause.then(|| key.name.parse().ok().map(QueueId))?
    }

    #[must_use]
    pub fn has_ended(&self, now_ms: u64) -> bool {
        self.until_ms.is_some_and(|it| it <= now_ms)
    }

    #[must_use]
    pub fn to_row(&self) -> ParameterRow {
        let mut table = FieldTable::new()
            .with("vhost", self.vhost.as_str())
            .with("queue", self.queue.as_str())
            .with("reason", self.reason.as_str())
            .with("user", self.user.as_str())
            .with("since_ms", self.since_ms.cast_signed());
        if let Some(until_ms) = self.until_ms {
            table = table.with("until_ms", until_ms.cast_signed());
        }
        ParameterRow::new(table)
    }

    /// Returns `None` if the row is not a pause.
    #[must_use]
    pub fn of_row(row: &ParameterRow) -> Option<Self> {
        let table = row.value()?.as_table()?;
        let text = |field| Some(table.get(field)?.as_str()?.to_owned());
        let time = |field| Some(table.get(field)?.as_i64()?.cast_unsigned());
        Some(Self {
            vhost: text("vhost")?,
            queue: text("queue")?,
            reason: text("reason")?,
            user: text("user")?,
            since_ms: time("since_ms")?,
            until_ms: time("until_ms"),
        })
    }
}
