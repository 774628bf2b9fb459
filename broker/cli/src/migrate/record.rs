//! The figures that a migration stores when it starts to move a queue, for `finish` to compare.
//!
//! Each record is a global parameter of this cluster. Its name begins with `internal`, so that
//! imports and restores skip it: the figures are not valid in another cluster.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::held;
use super::queues::{Key, Queue, Queues};

pub(super) const PARAMETER_PREFIX: &str = "internal_migration:";

pub(super) type Records = BTreeMap<Key, Record>;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Record {
    /// The ready messages of the queue that the shovel empties.
    pub(super) backlog: Option<u64>,
    /// That queue had other consumers, which may take a part of the backlog.
    pub(super) was_shared: bool,
    /// Only a queue of this cluster has these figures.
    pub(super) destination: Option<Baseline>,
    /// An earlier shovel of this migration was deleted, together with its count.
    pub(super) is_count_lost: bool,
}

/// The destination queue before its shovel started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Baseline {
    pub(super) id: u64,
    pub(super) stored: u64,
    pub(super) migrated: Option<u64>,
    /// The moved messages that the vhost's holding queue had stored.
    pub(super) held: u64,
}

impl Baseline {
    fn of(key: &Key, queues: &Queues) -> Option<Self> {
        let (queue, holding) = (queues.get(key)?, queues.get(&held::holding_queue(&key.0)));
        Some(Self {
            held: holding.and_then(|it| it.migrated).unwrap_or(0),
            id: queue.id?,
            stored: queue.stored?,
            migrated: queue.migrated,
        })
    }
}

impl Record {
    /// The present figures of a queue, whose counts must come from a passive declare.
    pub(super) fn of(key: &Key, origin: &Queue, destinations: &Queues) -> Self {
        Self {
            backlog: origin.ready,
            was_shared: origin.consumers.is_some_and(|it| it > 0),
            destination: Baseline::of(key, destinations),
            is_count_lost: false,
        }
    }

    /// The record of an MQTT session that has ended at the origin, which deletes its messages.
    pub(super) fn of_ended_session(self) -> Self {
        Self {
            backlog: self.backlog.or(Some(0)),
            was_shared: true,
            ..self
        }
    }

    /// The record for a shovel that is created although an `earlier` record exists. If nothing has
    /// arrived since that one, no count is missing.
    pub(super) fn replacing(self, earlier: Self) -> Self {
        let own = |it: Self| it.destination.map(|it| (it.id, it.stored, it.migrated));
        let is_unchanged = own(self).is_some() && own(self) == own(earlier);
        Self {
            is_count_lost: earlier.is_count_lost || !is_unchanged,
            ..self
        }
    }

    pub(super) fn to_json(self, (vhost, queue): &Key) -> Value {
        json!({
            "vhost": vhost,
            "queue": queue,
            "backlog": self.backlog,
            "shared": self.was_shared,
            "destination_id": self.destination.map(|it| it.id),
            "destination_stored": self.destination.map(|it| it.stored),
            "destination_migrated": self.destination.and_then(|it| it.migrated),
            "destination_held": self.destination.map(|it| it.held),
            "count_lost": self.is_count_lost,
        })
    }

    pub(super) fn from_json(value: &Value) -> Option<(Key, Self)> {
        let text = |field: &str| value[field].as_str().map(str::to_owned);
        let number = |field: &str| value[field].as_u64();
        let destination = number("destination_id").zip(number("destination_stored"));
        let record = Self {
            backlog: number("backlog"),
            was_shared: value["shared"].as_bool()?,
            destination: destination.map(|(id, stored)| Baseline {
                id,
                stored,
                migrated: number("destination_migrated"),
                held: number("destination_held").unwrap_or(0),
            }),
            is_count_lost: value["count_lost"].as_bool()?,
        };
        Some(((text("vhost")?, text("queue")?), record))
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_model::interchange::{parameter_from_json, parameter_text};

    use super::*;

    fn record(stored: u64) -> Record {
        Record {
            backlog: Some(5),
            destination: Some(Baseline {
                id: 7,
                stored,
                migrated: Some(1),
                held: 3,
            }),
            ..Record::default()
        }
    }

    #[test]
    fn known_and_unknown_figures_survive_being_stored_as_a_parameter() {
        let key = ("/".to_owned(), "a\n\"b".to_owned());
        for record in [record(1 << 40), Record::default()] {
            let row = parameter_from_json(&record.to_json(&key).to_string()).unwrap();
            let value = serde_json::from_str(&parameter_text(&row)).unwrap();
            assert_eq!(Record::from_json(&value), Some((key.clone(), record)));
        }
        assert_eq!(Record::from_json(&json!("edited")), None);
    }

    #[test]
    fn count_is_lost_with_a_shovel_unless_nothing_has_arrived() {
        assert!(!record(1).replacing(record(1)).is_count_lost);
        let lost = record(2).replacing(record(1));
        assert!(lost.is_count_lost && record(2).replacing(lost).is_count_lost);
        let remote = Record::default();
        assert!(remote.replacing(remote).is_count_lost);
    }
}
