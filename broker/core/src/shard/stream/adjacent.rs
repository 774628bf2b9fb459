//! Gets the blocks of a page as one range of the log.
//!
//! The read cache copies a single block, because it is small beside the cache's buffer (rule 14).
//! A page of adjacent blocks is usually large enough to share that buffer.

use bytes::Bytes;
use warren_cluster_core::ids::BodyLocation;
use warren_cluster_core::machine::Bodies;

use crate::shard::queue::stream::Block;

/// Blocks that follow each other in the log, with the bytes between them.
pub(super) struct Adjacent {
    start: BodyLocation,
    bytes: Bytes,
}

impl Adjacent {
    pub(super) fn get<'a>(
        blocks: impl Iterator<Item = &'a Block>,
        page_bytes: u32,
        bodies: &mut dyn Bodies,
    ) -> Option<Self> {
        let (start, len) = range(blocks.map(|it| (it.place, it.len)), page_bytes)?;
        let bytes = bodies.get_range(start, len)?;
        Some(Self { start, bytes })
    }

    /// The bytes of a block, if the range contains it.
    pub(super) fn block(&self, block: &Block) -> Option<Bytes> {
        let from = distance(self.start, block.place)? as usize;
        let to = from + block.len as usize;
        (to <= self.bytes.len()).then(|| self.bytes.slice(from..to))
    }
}

fn distance(from: BodyLocation, to: BodyLocation) -> Option<u32> {
    let bytes = to.offset.checked_sub(from.offset);
    bytes.filter(|_| from.segment == to.segment)
}

/// The range of the first blocks, if they fill a page and little else lies between them.
fn range(
    mut blocks: impl Iterator<Item = (BodyLocation, u32)>,
    page_bytes: u32,
) -> Option<(BodyLocation, u32)> {
    let (start, mut len) = blocks.next()?;
    while len < page_bytes {
        let (place, block_len) = blocks.next()?;
        let gap = distance(start.plus(len), place).filter(|gap| *gap <= block_len / 16)?;
        len += gap + block_len;
    }
    Some((start, len))
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::ids::{SegmentId, Time};

    use super::*;

    fn at(segment: u32, offset: u32) -> BodyLocation {
        let segment = SegmentId(segment);
        BodyLocation { segment, offset }
    }

    #[test]
    fn only_a_full_page_of_close_blocks_is_a_range() {
        let page = |second, bytes| range([(at(1, 5000), 1000), (second, 1000)].into_iter(), bytes);
        assert_eq!(page(at(1, 6032), 1000), Some((at(1, 5000), 1000)));
        assert_eq!(page(at(1, 6032), 1500), Some((at(1, 5000), 2032)));
        assert_eq!(page(at(1, 6032), 3000), None);
        for elsewhere in [at(1, 6500), at(1, 0), at(2, 6032)] {
            assert_eq!(page(elsewhere, 1500), None);
        }
    }

    #[test]
    fn range_has_only_the_blocks_within_it() {
        let adjacent = Adjacent {
            start: at(1, 10),
            bytes: Bytes::from_static(b"one two"),
        };
        let block = |place| Block {
            first: 0,
            time: Time(0),
            place,
            len: 3,
            count: 1,
            bytes: 3,
            is_packed: false,
        };
        assert_eq!(adjacent.block(&block(at(1, 14))), Some("two".into()));
        for outside in [at(1, 9), at(1, 15), at(2, 14)] {
            assert_eq!(adjacent.block(&block(outside)), None);
        }
    }
}
