//! The counts of the queues that take turns. A shovel's own count is deleted together with it.
//!
//! The ledger is stored in pages, each of which is a global parameter. It does no I/O.
//!
//! Invariants:
//! - The caller stores a turn before it creates the shovel, and its count before it deletes it.
//! - Each turn has a shovel with a new name, so no message is counted twice after an interruption.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use warren_api::admin_v1::LinkTotals;

use super::queues::Key;
use super::record::{Baseline, Record};

/// With the longest names, a page has less than half of a parameter's maximum size.
const PAGE_QUEUES: usize = 128;

/// The vhost and the number of a page.
type PageId = (String, usize);

/// The turns of one queue.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(super) struct Turns {
    /// The figures from the start of the first turn.
    pub(super) record: Record,
    /// The number of the latest turn, from 1.
    pub(super) number: u64,
    /// The sum of the turns before the latest one.
    earlier: LinkTotals,
    /// The count of the latest turn, once it has ended.
    latest: Option<LinkTotals>,
}

#[derive(Default)]
pub(super) struct Ledger {
    queues: BTreeMap<Key, (usize, Turns)>,
    pages: BTreeMap<PageId, Vec<String>>,
    unsaved: BTreeSet<PageId>,
}

impl Turns {
    pub(super) fn has_ended(&self) -> bool {
        self.latest.is_some()
    }

    /// The sum of all turns. `running` is the count of the queue's shovel, if it has one.
    pub(super) fn totals(&self, running: Option<LinkTotals>) -> LinkTotals {
        let latest = running.or(self.latest).unwrap_or_default();
        LinkTotals {
            forwarded: self.earlier.forwarded + latest.forwarded,
            destination_losses: self.earlier.destination_losses + latest.destination_losses,
        }
    }

    /// A list, because the names of the fields would triple the size of the ledger.
    fn to_json(self, queue: &str) -> Value {
        let record = self.record;
        let totals = |it: LinkTotals| json!([it.forwarded, it.destination_losses]);
        json!([
            queue,
            self.number,
            record.backlog,
            record.was_shared,
            record.is_count_lost,
            record.destination.map(|it| [it.id, it.stored]),
            totals(self.earlier),
            self.latest.map(totals),
            record.destination.and_then(|it| it.migrated),
            record.destination.map(|it| it.held),
        ])
    }

    fn from_json(value: &Value) -> Option<(String, Self)> {
        let pair = |at: usize| value[at][0].as_u64().zip(value[at][1].as_u64());
        let totals = |(forwarded, destination_losses)| LinkTotals {
            forwarded,
            destination_losses,
        };
        let turns = Self {
            number: value[1].as_u64()?,
            record: Record {
                backlog: value[2].as_u64(),
                was_shared: value[3].as_bool()?,
                is_count_lost: value[4].as_bool()?,
                destination: pair(5).map(|(id, stored)| Baseline {
                    id,
                    stored,
                    migrated: value[8].as_u64(),
                    held: value[9].as_u64().unwrap_or(0),
                }),
            },
            earlier: totals(pair(6)?),
            latest: pair(7).map(totals),
        };
        Some((value[0].as_str()?.to_owned(), turns))
    }
}

impl Ledger {
    /// Adds a stored page. Returns `None` if the value is something else.
    pub(super) fn load(&mut self, value: &Value) -> Option<()> {
        let vhost = value["vhost"].as_str()?;
        let page = usize::try_from(value["page"].as_u64()?).ok()?;
        let entries = value["turns"].as_array()?.iter();
        let names = self.pages.entry((vhost.to_owned(), page)).or_default();
        for (name, turns) in entries.filter_map(Turns::from_json) {
            names.push(name.clone());
            self.queues.insert((vhost.to_owned(), name), (page, turns));
        }
        Some(())
    }

    pub(super) fn get(&self, key: &Key) -> Option<&Turns> {
        self.queues.get(key).map(|it| &it.1)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.queues.keys()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (&Key, &Record)> {
        self.queues.iter().map(|(key, it)| (key, &it.1.record))
    }

    /// Begins the queue's next turn, and returns its number. `record` has the present figures.
    pub(super) fn begin(&mut self, key: &Key, record: Record) -> u64 {
        let turns = self.change(key, record);
        turns.earlier = turns.totals(None);
        turns.latest = None;
        turns.number += 1;
        turns.record.was_shared |= record.was_shared;
        if turns.earlier.forwarded == 0 {
            // An earlier turn may have ended because the destination queue was missing.
            turns.record.destination = record.destination;
        }
        turns.number
    }

    /// Notes the final count of the queue's shovel.
    pub(super) fn end(&mut self, key: &Key, totals: LinkTotals) {
        self.change(key, Record::default()).latest = Some(totals);
    }

    fn change(&mut self, key: &Key, record: Record) -> &mut Turns {
        let (page, turns) = self.queues.entry(key.clone()).or_insert_with(|| {
            let of_vhost = (key.0.clone(), 0)..=(key.0.clone(), usize::MAX);
            let last = self.pages.range(of_vhost).next_back();
            let page = last.map_or(0, |(id, names)| {
                id.1 + usize::from(names.len() >= PAGE_QUEUES)
            });
            let names = self.pages.entry((key.0.clone(), page)).or_default();
            names.push(key.1.clone());
            let turns = Turns {
                record,
                ..Turns::default()
            };
            (page, turns)
        });
        self.unsaved.insert((key.0.clone(), *page));
        turns
    }

    /// The pages that have changed since [`Self::mark_saved`].
    pub(super) fn unsaved(&self) -> impl Iterator<Item = (&PageId, Value)> {
        self.unsaved.iter().map(|id @ (vhost, page)| {
            let entries = self.pages[id].iter().map(|name| {
                let (_, turns) = self.queues[&(vhost.clone(), name.clone())];
                turns.to_json(name)
            });
            let turns = Vec::from_iter(entries);
            (id, json!({ "vhost": vhost, "page": page, "turns": turns }))
        })
    }

    pub(super) fn mark_saved(&mut self) {
        self.unsaved.clear();
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_model::interchange::{parameter_from_json, parameter_text};

    use super::*;

    fn key(number: usize) -> Key {
        ("v".to_owned(), format!("{number:0255}"))
    }

    fn count(forwarded: u64) -> LinkTotals {
        LinkTotals {
            forwarded,
            destination_losses: 0,
        }
    }

    /// The ledger of the next command.
    fn stored(ledger: &Ledger) -> Ledger {
        let mut next = Ledger::default();
        for (_, page) in ledger.unsaved() {
            let row = parameter_from_json(&page.to_string()).unwrap();
            next.load(&serde_json::from_str(&parameter_text(&row)).unwrap());
        }
        next
    }

    #[test]
    fn turns_add_up_and_an_interruption_counts_nothing_twice() {
        let mut ledger = Ledger::default();
        let record = |backlog| Record {
            backlog: Some(backlog),
            destination: Some(Baseline {
                id: 7,
                stored: 1,
                migrated: Some(1),
                held: 3,
            }),
            ..Record::default()
        };
        assert_eq!(ledger.begin(&key(0), record(5)), 1);
        ledger.end(&key(0), count(5));
        // The shovel was not deleted, and has moved another message.
        let mut ledger = stored(&ledger);
        assert_eq!(
            ledger.get(&key(0)).unwrap().totals(Some(count(6))),
            count(6)
        );
        ledger.end(&key(0), count(6));
        assert_eq!(ledger.begin(&key(0), record(2)), 2);
        // The second shovel was not created.
        let mut ledger = stored(&ledger);
        assert_eq!(ledger.begin(&key(0), record(2)), 3);
        ledger.end(&key(0), count(2));
        let turns = *stored(&ledger).get(&key(0)).unwrap();
        assert_eq!((turns.totals(None), turns.record), (count(8), record(5)));
    }

    #[test]
    fn change_rewrites_only_its_page_and_full_pages_fit_into_parameters() {
        let mut ledger = Ledger::default();
        for number in 0..1000 {
            ledger.begin(&key(number), Record::default());
        }
        let mut ledger = stored(&ledger);
        assert_eq!((ledger.keys().count(), ledger.pages.len()), (1000, 8));
        ledger.end(&key(200), count(1));
        ledger.begin(&key(1000), Record::default());
        assert_eq!(Vec::from_iter(ledger.unsaved().map(|it| it.0.1)), [1, 7]);
    }
}
