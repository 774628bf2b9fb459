//! Merges the sorted listings of a vhost's session stores into one page.
//!
//! Invariant: a session is taken only after every store has been read up to its client id.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_broker_core::shard::mqtt::{Listing, SessionSummary};

/// The number of sessions that a search examines without a yield. One round can read thousands.
const TAKEN_MAX: usize = 256;

pub(super) struct Merge {
    stores: Vec<Cursor>,
}

struct Cursor {
    sessions: VecDeque<SessionSummary>,
    /// The client id up to which the store has been read, or `None` after its end.
    read_to: Option<Bytes>,
}

impl Merge {
    pub(super) fn new(stores: usize, after: &Bytes) -> Self {
        let cursor = |_| Cursor {
            sessions: VecDeque::new(),
            read_to: Some(after.clone()),
        };
        Self {
            stores: (0..stores).map(cursor).collect(),
        }
    }

    /// The stores that have fewer than `batch` sessions left, each with the place to read from.
    pub(super) fn wanted(&self, batch: usize) -> Vec<(usize, Bytes)> {
        let stores = self.stores.iter().enumerate();
        let low = stores.filter(|(_, it)| it.sessions.len() < batch);
        low.filter_map(|(at, it)| Some((at, it.read_to.clone()?)))
            .collect()
    }

    pub(super) fn add(&mut self, store: usize, listing: Listing) {
        let cursor = &mut self.stores[store];
        cursor.sessions.extend(listing.sessions);
        cursor.read_to = listing.next;
    }

    /// The client id up to which all stores have been read, or `None` after their ends.
    pub(super) fn read_to(&self) -> Option<Bytes> {
        let places = self.stores.iter().filter_map(|it| it.read_to.as_ref());
        places.min().cloned()
    }

    /// Takes some of the sessions up to [`Self::read_to`], in no particular order. Returns `None`
    /// once all of them are taken.
    pub(super) fn take(&mut self) -> Option<Vec<SessionSummary>> {
        let (last, mut taken) = (self.read_to(), Vec::new());
        for cursor in &mut self.stores {
            let is_final = |it: &SessionSummary| last.as_ref().is_none_or(|id| it.client_id <= id);
            let end = cursor.sessions.partition_point(is_final);
            let end = end.min(TAKEN_MAX - taken.len());
            taken.extend(cursor.sessions.drain(..end));
        }
        (!taken.is_empty()).then_some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(ids: &[&'static str], next: Option<&'static str>) -> Listing {
        let session = |id: &&'static str| SessionSummary {
            client_id: Bytes::from(*id),
            ..SessionSummary::default()
        };
        Listing {
            sessions: ids.iter().map(session).collect(),
            next: next.map(Bytes::from),
            ..Listing::default()
        }
    }

    fn take(merge: &mut Merge) -> Vec<Bytes> {
        let sessions = merge.take().unwrap_or_default();
        sessions.into_iter().map(|it| it.client_id).collect()
    }

    #[test]
    fn large_round_is_taken_in_bounded_chunks() {
        let mut merge = Merge::new(3, &Bytes::new());
        for store in 0..3 {
            merge.add(store, listing(&["a"; TAKEN_MAX - 1], None));
        }
        let sizes = std::iter::from_fn(|| merge.take()).map(|it| it.len());
        assert_eq!(Vec::from_iter(sizes), [TAKEN_MAX, TAKEN_MAX, TAKEN_MAX - 3]);
    }

    #[test]
    fn session_waits_until_the_slowest_store_has_passed_it() {
        let mut merge = Merge::new(2, &Bytes::from("a"));
        assert_eq!(merge.wanted(1), [(0, "a".into()), (1, "a".into())]);
        merge.add(0, listing(&["b", "d", "f"], None));
        merge.add(1, listing(&[], Some("c")));
        assert_eq!(take(&mut merge), ["b"]);
        assert_eq!(merge.wanted(1), [(1, "c".into())]);
        merge.add(1, listing(&["e"], Some("e")));
        assert_eq!(take(&mut merge), ["d", "e"]);
        merge.add(1, listing(&[], None));
        assert_eq!(
            (take(&mut merge), merge.read_to()),
            (vec!["f".into()], None)
        );
    }
}
