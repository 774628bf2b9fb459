//! Checks that a message backup has the confirmed messages of a stream, at their own offsets.

use std::collections::BTreeSet;

use warren_broker_core::message::MessageParts;

use super::Streams;
use super::ledger::{LIMITED, UNLIMITED};

#[derive(Debug)]
pub(in crate::cluster) struct SavedStreams {
    /// The messages that were confirmed at the time of the backup.
    needed: BTreeSet<u64>,
    /// The stream, offset and body of each saved message.
    saved: Vec<(&'static str, u64, Vec<u8>)>,
}

impl SavedStreams {
    /// Returns false if the message is not from a stream.
    pub(in crate::cluster) fn add(&mut self, id: u64, parts: &MessageParts<'_>) -> bool {
        let stream = [LIMITED, UNLIMITED]
            .into_iter()
            .find(|it| it.as_bytes() == parts.routing_key);
        self.saved
            .extend(stream.map(|it| (it, id - 1, parts.body.to_vec())));
        stream.is_some()
    }
}

impl Streams {
    pub(in crate::cluster) fn begin_backup(&self) -> SavedStreams {
        SavedStreams {
            needed: self.ledger.confirmed.clone(),
            saved: Vec::new(),
        }
    }

    pub(in crate::cluster) fn check_backup(&mut self, mut backup: SavedStreams) {
        for (stream, offset, body) in &backup.saved {
            backup
                .needed
                .remove(&self.ledger.deliver(stream, *offset, body));
        }
        if let Some(id) = backup.needed.first() {
            self.ledger
                .violate("stream-complete", format!("a backup lacks message {id}"));
        }
    }
}
