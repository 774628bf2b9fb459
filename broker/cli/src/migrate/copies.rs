//! Remembers which MQTT sessions a migration has copied, and with which topic filters.
//!
//! Neither the end of a session nor an UNSUBSCRIBE leaves a trace. Only this record tells a session
//! that has ended here from a new one at the source, and a filter that a client has removed here
//! from one that it has added at the source.
//!
//! The record is stored in pages, each of which is a global parameter. It outlasts `finish`,
//! because `definitions` can be repeated afterwards.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::{Map, Value, json};
use warren_broker_model::definitions::link_hash;

use super::local::{Local, stable_name};
use super::queues::{Key, Queues};
use super::retained::store_key;

const PARAMETER_PREFIX: &str = "internal_copied_sessions:";
/// The average page has at most this many sessions, and less than half of a parameter's limit.
const PAGE_SESSIONS: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CopiedSession {
    /// Until this time in seconds since 1970, the source may have the session although its client
    /// has switched and has ended it here. `None` if the session never expires.
    pub(super) outdated_until: Option<u64>,
    /// The hash of the filters that both clusters last had in common, if that is known.
    pub(super) filters: Option<u32>,
}

#[derive(Default)]
struct VhostCopies {
    /// The id of the vhost's store of retained messages, which differs in a new vhost of this name.
    store: Option<u64>,
    /// By the hash of the client id.
    sessions: BTreeMap<u64, CopiedSession>,
}

#[derive(Default)]
pub(super) struct Copies {
    vhosts: BTreeMap<String, VhostCopies>,
    /// The stored pages by their names.
    pages: BTreeMap<String, Value>,
}

fn client_hash(client: &str) -> u64 {
    link_hash(&[client.as_bytes()])
}

impl CopiedSession {
    /// A client can resume the copy for one expiry interval. The source keeps its session for a
    /// second one after that. A session that it has for longer was used after the copy had expired.
    pub(super) fn new(now: u64, expiry_seconds: Option<u64>, filters: Option<u32>) -> Self {
        Self {
            outdated_until: expiry_seconds.map(|it| now.saturating_add(it.saturating_mul(2))),
            filters,
        }
    }

    pub(super) fn may_be_outdated(self, now: u64) -> bool {
        self.outdated_until.is_none_or(|end| now <= end)
    }
}

impl Copies {
    pub(super) async fn load(local: &Local) -> Result<Self> {
        let mut pages = local.parameters_with(PARAMETER_PREFIX).await?;
        pages.retain(|_, it| it["vhost"].as_str().is_some_and(|it| local.is_selected(it)));
        Ok(Self::from_pages(pages))
    }

    /// Writes the changed pages. Old pages are deleted last, so an interruption loses no session.
    pub(super) async fn save(self, local: &Local) -> Result<()> {
        let (mut pages, mut old) = (self.to_pages(), self.pages);
        pages.retain(|name, page| old.remove(name).as_ref() != Some(page));
        local.set_parameters(pages).await?;
        local.clear_parameters(old.into_keys()).await
    }

    pub(super) fn get(&self, (vhost, client): &Key) -> Option<CopiedSession> {
        let sessions = &self.vhosts.get(vhost)?.sessions;
        sessions.get(&client_hash(client)).copied()
    }

    pub(super) fn insert(&mut self, (vhost, client): &Key, copy: CopiedSession) {
        let sessions = &mut self.vhosts.entry(vhost.clone()).or_default().sessions;
        sessions.insert(client_hash(client), copy);
    }

    /// Forgets the sessions that the source can no longer have from the time of their copy.
    pub(super) fn forget_expired(&mut self, now: u64) {
        for vhost in self.vhosts.values_mut() {
            vhost.sessions.retain(|_, it| it.may_be_outdated(now));
        }
    }

    /// Forgets the vhosts that were deleted. `present` has the queues of this cluster.
    pub(super) fn follow_stores(&mut self, present: &Queues) {
        self.vhosts.retain(|name, vhost| {
            let Some(store) = present.get(&store_key(name)) else {
                return false;
            };
            vhost.store = vhost.store.or(store.id);
            store.id.is_none_or(|id| vhost.store == Some(id))
        });
    }

    fn from_pages(pages: BTreeMap<String, Value>) -> Self {
        let mut vhosts = BTreeMap::<String, VhostCopies>::new();
        for page in pages.values() {
            let name = page["vhost"].as_str().unwrap_or_default();
            let vhost = vhosts.entry(name.to_owned()).or_default();
            vhost.store = page["store"].as_u64();
            let entries = page["sessions"].as_object().into_iter().flatten();
            vhost.sessions.extend(entries.filter_map(|(hash, fields)| {
                let copy = CopiedSession {
                    outdated_until: fields[0].as_u64(),
                    filters: fields[1].as_u64().map(|it| it as u32),
                };
                Some((u64::from_str_radix(hash, 16).ok()?, copy))
            }));
        }
        Self { vhosts, pages }
    }

    fn to_pages(&self) -> BTreeMap<String, Value> {
        let mut pages = BTreeMap::new();
        for (name, vhost) in &self.vhosts {
            let count = vhost.sessions.len().div_ceil(PAGE_SESSIONS);
            let count = count.next_power_of_two() as u64;
            let mut parts = BTreeMap::<u64, Map<_, _>>::new();
            for (hash, copy) in &vhost.sessions {
                let fields = json!([copy.outdated_until, copy.filters]);
                let part = parts.entry(hash % count).or_default();
                part.insert(format!("{hash:x}"), fields);
            }
            let prefix = format!("{PARAMETER_PREFIX}{}:{count}", stable_name(name));
            for (at, sessions) in parts {
                let page = json!({ "vhost": name, "store": vhost.store, "sessions": sessions });
                pages.insert(format!("{prefix}:{at}"), page);
            }
        }
        pages
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_model::interchange::{parameter_from_json, parameter_text};

    use super::super::queues::Queue;
    use super::*;

    fn client(number: usize) -> Key {
        ("v".to_owned(), format!("device-{number}"))
    }

    #[test]
    fn sessions_of_a_fleet_fit_into_parameters() {
        let (mut copies, copy) = (
            Copies::default(),
            CopiedSession::new(1 << 31, Some(9), Some(!0)),
        );
        (0..8 * PAGE_SESSIONS).for_each(|it| copies.insert(&client(it), copy));
        let mut pages = copies.to_pages();
        for page in pages.values_mut() {
            let row = parameter_from_json(&page.to_string()).unwrap();
            *page = serde_json::from_str(&parameter_text(&row)).unwrap();
        }
        assert_eq!((pages.len(), &pages), (8, &copies.to_pages()));
        assert_eq!(Copies::from_pages(pages).get(&client(7)), Some(copy));
    }

    #[test]
    fn copy_is_forgotten_after_two_expiry_intervals() {
        let mut copies = Copies::default();
        copies.insert(&client(0), CopiedSession::new(100, Some(10), None));
        copies.insert(&client(1), CopiedSession::new(100, None, None));
        let known = [120, 121].map(|now| {
            copies.forget_expired(now);
            [0, 1].map(|it| copies.get(&client(it)).is_some())
        });
        assert_eq!(known, [[true, true], [false, true]]);
    }

    #[test]
    fn copies_are_forgotten_with_their_vhost() {
        let stores = |id| {
            let store = Queue {
                id: Some(id),
                ..Queue::default()
            };
            Queues::from([(store_key("v"), store)])
        };
        for (later, is_known) in [
            (stores(1), true),
            (stores(2), false),
            (Queues::new(), false),
        ] {
            let mut copies = Copies::default();
            copies.insert(&client(0), CopiedSession::new(0, None, None));
            copies.follow_stores(&stores(1));
            copies.follow_stores(&later);
            assert_eq!(copies.get(&client(0)).is_some(), is_known);
        }
    }
}
