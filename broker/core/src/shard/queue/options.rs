//! Stores queue options in a shard. Queues with equal options share one copy.
//!
//! Logs and checkpoints encode options as tag-length-value fields ([`QueueOptions`]). Unknown
//! fields are preserved. Options that are not a valid field list are also preserved, and no fields
//! are added to them. In a checkpoint, the shard appends a field of its own ([`UndeliveredMark`]).

use std::ops::Deref;
use std::sync::Arc;

use warren_cluster_core::ids::Term;

use crate::definitions::mqtt::StoreOptions;
use crate::definitions::{Overflow, QueueOptions};

const UNSEEN: u8 = 1;
const UNSEEN_BYTES: usize = 16;

/// The number of distinct options that are shared. A policy gives many queues the same ones.
const SHARED_MAX: usize = 16;

/// A queue's options, both encoded and decoded.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Options {
    bytes: Box<[u8]>,
    /// Whether `bytes` is a valid list of fields.
    are_fields: bool,
    options: QueueOptions,
}

impl Deref for Options {
    type Target = QueueOptions;

    fn deref(&self) -> &QueueOptions {
        &self.options
    }
}

impl Options {
    /// The encoding that the shard received.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn are_fields(&self) -> bool {
        self.are_fields
    }
}

/// The most recently added options, oldest first.
#[derive(Debug, Default)]
pub(crate) struct SharedOptions {
    known: Vec<Arc<Options>>,
    /// At least one queue has had options with which it can refuse publishes.
    some_refuse: bool,
    /// At least one queue has had options that keep a deduplication value only with its message.
    some_deduplicate_while_queued: bool,
}

impl SharedOptions {
    /// Returns the shared form of encoded options, or `None` if they are empty.
    pub(crate) fn keep(&mut self, bytes: &[u8]) -> Option<Arc<Options>> {
        if bytes.is_empty() {
            return None;
        }
        if let Some(known) = self.known.iter().find(|known| *known.bytes == *bytes) {
            return Some(Arc::clone(known));
        }
        let options = Arc::new(Options {
            bytes: Box::from(bytes),
            are_fields: fields(bytes).is_some(),
            options: QueueOptions::decode(bytes),
        });
        self.some_refuse |= options.overflow != Overflow::DropHead
            || matches!(options.mqtt_store, Some(StoreOptions::Retained { .. }));
        let window = options.deduplication.as_ref();
        self.some_deduplicate_while_queued |= window.is_some_and(|it| it.size == 0);
        if self.known.len() == SHARED_MAX {
            self.known.remove(0);
        }
        self.known.push(Arc::clone(&options));
        Some(options)
    }

    pub(crate) fn some_refuse(&self) -> bool {
        self.some_refuse
    }

    pub(crate) fn some_deduplicate_while_queued(&self) -> bool {
        self.some_deduplicate_while_queued
    }
}

/// A resigning leader's record that no message from `from` on was ever delivered. It is valid only
/// until the next leader, which may deliver without logging that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UndeliveredMark {
    pub(crate) from: u64,
    pub(crate) term: Term,
}

/// Whether a field can be appended to the options.
pub(crate) fn takes_fields(options: Option<&Options>) -> bool {
    options.is_none_or(Options::are_fields)
}

/// Appends the total length, the options and the mark.
pub(crate) fn write(
    options: Option<&Options>,
    undelivered_mark: Option<UndeliveredMark>,
    out: &mut Vec<u8>,
) {
    let bytes = options.map_or(&[][..], |options| &options.bytes);
    let more = if undelivered_mark.is_some() {
        2 + UNSEEN_BYTES
    } else {
        0
    };
    let length = bytes.len() + more;
    out.extend_from_slice(&(length as u16).to_le_bytes());
    out.extend_from_slice(bytes);
    if let Some(UndeliveredMark { from, term }) = undelivered_mark {
        out.extend_from_slice(&[UNSEEN, UNSEEN_BYTES as u8]);
        out.extend_from_slice(&from.to_le_bytes());
        out.extend_from_slice(&term.0.to_le_bytes());
    }
}

/// Separates the options and the mark that [`write()`] has combined.
pub(crate) fn split(bytes: &[u8]) -> (Vec<u8>, Option<UndeliveredMark>) {
    let Some(fields) = fields(bytes) else {
        return (bytes.to_vec(), None);
    };
    let mut options = Vec::with_capacity(bytes.len());
    let mut undelivered_mark = None;
    for (tag, value) in fields {
        let ([from, term], []) = value.as_chunks::<8>() else {
            put_field(&mut options, tag, value);
            continue;
        };
        if tag == UNSEEN {
            undelivered_mark = Some(UndeliveredMark {
                from: u64::from_le_bytes(*from),
                term: Term(u64::from_le_bytes(*term)),
            });
        } else {
            put_field(&mut options, tag, value);
        }
    }
    (options, undelivered_mark)
}

fn put_field(out: &mut Vec<u8>, tag: u8, value: &[u8]) {
    out.extend_from_slice(&[tag, value.len() as u8]);
    out.extend_from_slice(value);
}

/// Splits encoded options into tags and values. Returns `None` if they are not a valid list of
/// fields.
fn fields(mut options: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut fields = Vec::new();
    while !options.is_empty() {
        let [tag, len, rest @ ..] = options else {
            return None;
        };
        let (value, rest) = rest.split_at_checked(usize::from(*len))?;
        fields.push((*tag, value));
        options = rest;
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(options: Option<&Options>, undelivered_mark: Option<UndeliveredMark>) -> Vec<u8> {
        let mut out = Vec::new();
        write(options, undelivered_mark, &mut out);
        assert_eq!(out[..2], ((out.len() - 2) as u16).to_le_bytes());
        out.split_off(2)
    }

    #[test]
    fn undelivered_mark_is_stored_after_the_other_fields() {
        let undelivered_mark = Some(UndeliveredMark {
            from: 5,
            term: Term(3),
        });
        let mut shared = SharedOptions::default();
        let other = [7, 2, 1, 1];
        let options = shared.keep(&other);
        let bytes = written(options.as_deref(), undelivered_mark);
        assert_eq!(split(&bytes), (other.to_vec(), undelivered_mark));
        assert_eq!(
            split(&written(options.as_deref(), None)),
            (other.to_vec(), None)
        );
        assert_eq!(
            split(&written(None, undelivered_mark)),
            (Vec::new(), undelivered_mark)
        );
        assert!(written(None, None).is_empty());
    }

    #[test]
    fn invalid_field_list_is_preserved() {
        let mut shared = SharedOptions::default();
        let odd = shared.keep(b"options");
        assert!(!takes_fields(odd.as_deref()));
        assert_eq!(split(b"options"), (b"options".to_vec(), None));
        assert_eq!(**odd.expect("kept"), QueueOptions::default());
        assert_eq!(split(&[UNSEEN, 1, 0]), (vec![UNSEEN, 1, 0], None));
    }

    #[test]
    fn equal_options_are_shared() {
        let mut shared = SharedOptions::default();
        let first = shared.keep(&[7, 0]).expect("some");
        for number in 0..=u8::MAX {
            let again = shared.keep(&[7, 0]).expect("some");
            assert!(number > 15 || Arc::ptr_eq(&first, &again));
            shared.keep(&[8, 1, number]);
        }
        assert_eq!(shared.known.len(), SHARED_MAX);
        assert_eq!(shared.keep(&[]), None);
    }
}
