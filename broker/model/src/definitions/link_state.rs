//! The durable state of a shovel or of an exchange's federation link (decision 0082).
//!
//! Key: vhost, link id u64. Value, version 1: source, start time, forwarded messages and
//! destination losses (u64 each), flags u8 (1 static, 2 the position's message is forwarded, 4
//! restored, 8 has read its stream), the position's offset and checksum and the stream's id
//! (optional u64 each), and the queue and the source's cluster (lists of at most one string).

use std::sync::Arc;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use warren_cluster_core::rows::{RowKey, Write};

use super::codec::{Reader, RowError, Writer};
use super::kind;

const VERSION: u8 = 1;
const STATIC: u8 = 1;
const FORWARDED: u8 = 2;
const RESTORED: u8 = 4;
const HAS_READ_STREAM: u8 = 8;

/// The cluster version from which links store their state. The command line checks it, because it
/// can manage older clusters.
pub const LINK_STATE_SINCE: u32 = 4;

/// The key of a link's stored state. The id depends only on names, so it is the same after a
/// restore.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LinkKey {
    pub vhost: Arc<str>,
    pub id: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LinkState {
    /// The messages that the destination has confirmed and that the link has finished with.
    pub forwarded: u64,
    /// How often the destination queue was missing after the link had forwarded a message.
    pub destination_losses: u64,
    /// A hash of the keys that select the source. The other fields apply only to that source.
    pub source: u64,
    /// When the link first started, in milliseconds since 1970.
    pub since: u64,
    /// Where the link continues in a source stream.
    pub position: Option<StreamPosition>,
    /// The queue id of a source stream in this cluster.
    pub stream: Option<u64>,
    /// The queue that the link has declared for itself at the source.
    pub queue: Option<String>,
    /// The cluster name of the source. `None` until the link has prepared its source once.
    pub source_cluster: Option<String>,
    /// The shovel is in one node's configuration, so other nodes cannot tell whether it exists.
    pub is_static: bool,
    /// `queue` comes from a backup, and the cluster that made the backup may still be using it.
    pub is_restored: bool,
    /// The link has had a consumer of its source stream, even if no message has arrived.
    pub has_read_stream: bool,
}

/// A message of a source stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StreamPosition {
    pub offset: u64,
    /// The checksum of the message's body, if the link has seen the message. It reveals a replaced
    /// stream.
    pub checksum: Option<u64>,
    /// Whether the message was forwarded, so that the link continues after it. Otherwise the link
    /// continues with this message.
    pub is_forwarded: bool,
}

/// The hash for link ids and checksums. All nodes and all versions must compute the same value.
#[must_use]
pub fn link_hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    let digest = hasher.finalize();
    u64::from_be_bytes(std::array::from_fn(|at| digest[at]))
}

impl LinkKey {
    #[must_use]
    pub fn of_shovel(vhost: &str, name: &str) -> Self {
        let name = name.as_bytes();
        Self {
            vhost: vhost.into(),
            id: link_hash(&[vhost.as_bytes(), b"shovel", name, b"", name]),
        }
    }

    #[must_use]
    pub fn encode(&self) -> RowKey {
        let key = Writer::key().bytes(self.vhost.as_bytes()).u64(self.id);
        RowKey {
            kind: kind::LINK_STATE,
            key: key.finish(),
        }
    }

    /// # Errors
    /// If the bytes are not such a key.
    pub fn decode(key: &[u8]) -> Result<Self, RowError> {
        let mut reader = Reader::key(key);
        let (vhost, id) = (reader.text("vhost")?.into(), reader.u64("link")?);
        reader.finish()?;
        Ok(Self { vhost, id })
    }
}

impl StreamPosition {
    /// The offset of the first message that is not forwarded.
    #[must_use]
    pub fn next(self) -> u64 {
        self.offset.saturating_add(self.is_forwarded.into())
    }
}

impl LinkState {
    /// Writes a state from a backup. A restored stream has a new id, so the old one is dropped.
    #[must_use]
    pub fn restore(&self, key: &LinkKey) -> Write {
        let state = Self {
            stream: None,
            is_restored: self.queue.is_some(),
            ..self.clone()
        };
        Write::Put {
            row: key.encode(),
            value: state.encode(),
        }
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let is_forwarded = self.position.is_some_and(|it| it.is_forwarded);
        let flags = u8::from(self.is_static) * STATIC
            + u8::from(is_forwarded) * FORWARDED
            + u8::from(self.is_restored) * RESTORED
            + u8::from(self.has_read_stream) * HAS_READ_STREAM;
        Writer::value(VERSION)
            .u64(self.source)
            .u64(self.since)
            .u64(self.forwarded)
            .u64(self.destination_losses)
            .u8(flags)
            .optional(self.position.map(|it| it.offset))
            .optional(self.position.and_then(|it| it.checksum))
            .optional(self.stream)
            .strings(self.queue.as_slice())
            .strings(self.source_cluster.as_slice())
            .finish()
    }

    /// # Errors
    /// If the bytes are not such a row.
    pub fn decode(value: &[u8]) -> Result<Self, RowError> {
        let mut reader = Reader::value(value, VERSION)?;
        let (source, since) = (reader.u64("source")?, reader.u64("start time")?);
        let (forwarded, destination_losses) = (reader.u64("forwarded")?, reader.u64("losses")?);
        let flags = reader.u8("flags")?;
        let (offset, checksum) = (reader.optional("offset")?, reader.optional("checksum")?);
        let state = Self {
            forwarded,
            destination_losses,
            source,
            since,
            position: offset.map(|offset| StreamPosition {
                offset,
                checksum,
                is_forwarded: flags & FORWARDED != 0,
            }),
            stream: reader.optional("stream")?,
            queue: reader.strings("queue")?.pop(),
            source_cluster: reader.strings("source cluster")?.pop(),
            is_static: flags & STATIC != 0,
            is_restored: flags & RESTORED != 0,
            has_read_stream: flags & HAS_READ_STREAM != 0,
        };
        reader.finish()?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full() -> LinkState {
        LinkState {
            forwarded: 1,
            destination_losses: 2,
            source: 3,
            since: 4,
            position: Some(StreamPosition {
                offset: 5,
                checksum: Some(6),
                is_forwarded: true,
            }),
            stream: Some(7),
            queue: Some("queue".to_owned()),
            source_cluster: Some(String::new()),
            is_static: true,
            is_restored: false,
            has_read_stream: true,
        }
    }

    #[test]
    fn key_and_state_are_decoded_as_they_were_encoded() {
        let key = LinkKey::of_shovel("/", "move");
        assert_eq!(LinkKey::decode(&key.encode().key), Ok(key));
        for state in [LinkState::default(), full()] {
            let bytes = state.encode();
            assert_eq!(LinkState::decode(&bytes), Ok(state));
            assert!((0..bytes.len()).all(|end| LinkState::decode(&bytes[..end]).is_err()));
        }
    }

    #[test]
    fn restored_state_is_marked_and_loses_the_id_of_its_stream() {
        let key = LinkKey::of_shovel("/", "move");
        let expected = LinkState {
            stream: None,
            is_restored: true,
            ..full()
        };
        assert_eq!(LinkState::decode(&expected.encode()), Ok(expected.clone()));
        let (row, value) = (key.encode(), expected.encode());
        assert_eq!(full().restore(&key), Write::Put { row, value });
    }
}
