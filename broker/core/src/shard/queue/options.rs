//! Stores queue options in a shard. Queues with equal options share one copy.
//!
//! Logs and checkpoints encode options as tag-length-value fields ([`QueueOptions`]). Unknown
//! fields are preserved. Options that are not a valid field list are also preserved, and no fields
//! are added to them. In a checkpoint, the shard appends a field of its own ([`UndeliveredMark`]).

use std::ops::Deref;
use std::sync::Arc;

use warren_cluster_core::ids::Term;

use crate::definitions::{Overflow, QueueOptions};

const UNSEEN: u8 = 1;
const UNSEEN_BYTES: usize = 16;

/// So many different ones are shared: a policy gives all queues the same.
const SHARED_MAX: usize = 16;

/// See the module.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Options {
    bytes: Box<[u8]>,
    /// The bytes are a list of fields.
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
    /// As they came.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn are_fields(&self) -> bool {
        self.are_fields
    }
}

/// Options that queues have, the newest last.
#[derive(Debug, Default)]
pub(crate) struct SharedOptions {
    known: Vec<Arc<Options>>,
    /// Some queue got options by which it refuses what is published.
    some_refuse: bool,
}

impl SharedOptions {
    /// The options as they are kept: nothing for none.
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
        self.some_refuse |= options.overflow != Overflow::DropHead;
        if self.known.len() == SHARED_MAX {
            self.known.remove(0);
        }
        self.known.push(Arc::clone(&options));
        Some(options)
    }

    pub(crate) fn some_refuse(&self) -> bool {
        self.some_refuse
    }
}

/// From which message on none was ever handed out, as the leader of a term said when it gave its
/// lead away. Holds until another one leads: that one may hand out without a word in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UndeliveredMark {
    pub(crate) from: u64,
    pub(crate) term: Term,
}

/// Whether the options can have a field more.
pub(crate) fn takes_fields(options: Option<&Options>) -> bool {
    options.is_none_or(Options::are_fields)
}

/// Appends the options, and what is said of messages that were never handed out, behind their
/// length.
pub(crate) fn write(options: Option<&Options>, unseen: Option<UndeliveredMark>, out: &mut Vec<u8>) {
    let bytes = options.map_or(&[][..], |options| &options.bytes);
    let more = if unseen.is_some() {
        2 + UNSEEN_BYTES
    } else {
        0
    };
    let length = bytes.len() + more;
    out.extend_from_slice(&(length as u16).to_le_bytes());
    out.extend_from_slice(bytes);
    if let Some(UndeliveredMark { from, term }) = unseen {
        out.extend_from_slice(&[UNSEEN, UNSEEN_BYTES as u8]);
        out.extend_from_slice(&from.to_le_bytes());
        out.extend_from_slice(&term.0.to_le_bytes());
    }
}

/// Takes apart what [`write()`] put together.
pub(crate) fn split(bytes: &[u8]) -> (Vec<u8>, Option<UndeliveredMark>) {
    let Some(fields) = fields(bytes) else {
        return (bytes.to_vec(), None);
    };
    let mut options = Vec::with_capacity(bytes.len());
    let mut unseen = None;
    for (tag, value) in fields {
        let ([from, term], []) = value.as_chunks::<8>() else {
            put_field(&mut options, tag, value);
            continue;
        };
        if tag == UNSEEN {
            unseen = Some(UndeliveredMark {
                from: u64::from_le_bytes(*from),
                term: Term(u64::from_le_bytes(*term)),
            });
        } else {
            put_field(&mut options, tag, value);
        }
    }
    (options, unseen)
}

fn put_field(out: &mut Vec<u8>, tag: u8, value: &[u8]) {
    out.extend_from_slice(&[tag, value.len() as u8]);
    out.extend_from_slice(value);
}

/// `None` where the options are no list of fields.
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

    fn written(options: Option<&Options>, unseen: Option<UndeliveredMark>) -> Vec<u8> {
        let mut out = Vec::new();
        write(options, unseen, &mut out);
        assert_eq!(out[..2], ((out.len() - 2) as u16).to_le_bytes());
        out.split_off(2)
    }

    #[test]
    fn what_was_never_handed_out_stands_behind_other_fields() {
        let unseen = Some(UndeliveredMark {
            from: 5,
            term: Term(3),
        });
        let mut shared = SharedOptions::default();
        let other = [7, 2, 1, 1];
        let options = shared.keep(&other);
        let bytes = written(options.as_deref(), unseen);
        assert_eq!(split(&bytes), (other.to_vec(), unseen));
        assert_eq!(
            split(&written(options.as_deref(), None)),
            (other.to_vec(), None)
        );
        assert_eq!(split(&written(None, unseen)), (Vec::new(), unseen));
        assert!(written(None, None).is_empty());
    }

    #[test]
    fn options_that_are_no_fields_stay_as_they_are() {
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
