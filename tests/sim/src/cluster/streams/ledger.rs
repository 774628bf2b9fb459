//! Records what the stream clients have seen, and checks the invariants of streams.

use std::collections::{BTreeMap, BTreeSet};

pub(super) const UNLIMITED: &str = "stream.unlimited";
pub(super) const LIMITED: &str = "stream.limited";

/// Publishers stop after this many bytes, which bounds the time of a run.
const PUBLISHED_BYTES_MAX: usize = 3 << 20;

#[derive(Default)]
pub(super) struct Ledger {
    /// The stream and the size of each published message. Its index is its id.
    published: Vec<(&'static str, usize)>,
    published_bytes: usize,
    /// The confirmed messages of the unlimited stream.
    pub(super) confirmed: BTreeSet<u64>,
    ids: BTreeMap<(&'static str, u64), u64>,
    offsets: BTreeMap<u64, u64>,
    /// The named consumer has acknowledged every offset below this one.
    pub(super) acknowledged: u64,
    pub(super) delivered: u64,
    pub(super) violations: Vec<(&'static str, String)>,
}

fn body(id: u64, size: usize) -> Vec<u8> {
    let mut body = id.to_le_bytes().to_vec();
    body.resize(size, id as u8);
    body
}

impl Ledger {
    pub(super) fn violate(&mut self, invariant: &'static str, text: String) {
        self.violations.push((invariant, text));
    }

    /// The id and the body of a new message, unless enough has been published.
    pub(super) fn publish(&mut self, stream: &'static str, size: usize) -> Option<(u64, Vec<u8>)> {
        if self.published_bytes >= PUBLISHED_BYTES_MAX {
            return None;
        }
        let id = self.published.len() as u64;
        self.published.push((stream, size));
        self.published_bytes += size;
        Some((id, body(id, size)))
    }

    pub(super) fn confirm(&mut self, id: u64) {
        if self.published[id as usize].0 == UNLIMITED {
            self.confirmed.insert(id);
        }
    }

    /// Checks a delivery, and returns the id of its message.
    pub(super) fn deliver(&mut self, stream: &'static str, offset: u64, found: &[u8]) -> u64 {
        self.delivered += 1;
        let id = found
            .first_chunk()
            .map_or(u64::MAX, |it| u64::from_le_bytes(*it));
        let published = self.published.get(id as usize);
        if published.is_none_or(|&(of, size)| of != stream || body(id, size) != found) {
            self.violate(
                "no-ghosts",
                format!("offset {offset} of {stream} was never published"),
            );
        }
        let before = *self.ids.entry((stream, offset)).or_insert(id);
        if before != id {
            let text = format!("offset {offset} of {stream} is message {before} and message {id}");
            self.violate("stream-offset-is-permanent", text);
        }
        let before = *self.offsets.entry(id).or_insert(offset);
        if before != offset {
            let text = format!("message {id} has the offsets {before} and {offset} in {stream}");
            self.violate("once-in", text);
        }
        id
    }
}
