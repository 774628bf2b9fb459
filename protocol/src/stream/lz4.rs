//! Decodes an LZ4 frame with the smallest sufficient block size.
//!
//! The decoder clears a whole block for each frame, and RabbitMQ's Go client declares blocks of
//! 4 MiB even for a few bytes.

use std::io::{Chain, Cursor, Read as _};

use lz4_flex::frame::FrameDecoder;
use twox_hash::XxHash32;

/// The legacy format has another number. It is refused, because its blocks always have 8 MiB.
const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
const HAS_CONTENT_SIZE: u8 = 0x08;
const HAS_DICTIONARY: u8 = 0x01;
/// The values of the block descriptor, and their sizes.
const BLOCK_SIZES: [(u8, u64); 3] = [(0x40, 64 << 10), (0x50, 256 << 10), (0x60, 1 << 20)];

/// It reads the new header, and then the rest of the frame.
type Decoder<'a> = FrameDecoder<Chain<Cursor<Vec<u8>>, &'a [u8]>>;

/// The decoder may fail if the content exceeds `limit` bytes.
pub(super) fn decoder(frame: &[u8], limit: u64) -> Option<Decoder<'_>> {
    let (header, blocks) = reduce_block_size(frame, limit)?;
    Some(FrameDecoder::new(Cursor::new(header).chain(blocks)))
}

/// Returns the new header and the rest of the frame.
fn reduce_block_size(frame: &[u8], limit: u64) -> Option<(Vec<u8>, &[u8])> {
    let flags = *frame.strip_prefix(&MAGIC)?.first()?;
    let len = if flags & HAS_CONTENT_SIZE == 0 { 6 } else { 14 };
    let (header, rest) = frame.split_at_checked(len)?;
    let (sent, blocks) = rest.split_first()?;
    if flags & HAS_DICTIONARY != 0 || *sent != checksum(header) {
        return None;
    }
    let mut header = header.to_vec();
    // The size also limits a compressed block, which can be larger than its content.
    let needed = limit.max(blocks.len() as u64);
    if let Some(&(descriptor, _)) = BLOCK_SIZES.iter().find(|it| it.1 >= needed) {
        header[5] = header[5].min(descriptor);
    }
    header.push(checksum(&header));
    Some((header, blocks))
}

fn checksum(header: &[u8]) -> u8 {
    XxHash32::oneshot(0, &header[MAGIC.len()..]).to_le_bytes()[1]
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

    use super::{decoder, reduce_block_size};

    #[test]
    fn block_size_follows_the_content_and_the_header_is_still_checked() {
        for (size, descriptor) in [(100_u64, 0x40), (65_536, 0x40), (65_537, 0x50)] {
            for declared in [None, Some(size)] {
                let content = vec![7_u8; size as usize];
                let info = FrameInfo::new()
                    .block_size(BlockSize::Max4MB)
                    .content_size(declared);
                let mut encoder = FrameEncoder::with_frame_info(info, Vec::<u8>::new());
                encoder.write_all(&content).expect("writes");
                let mut frame = encoder.finish().expect("finishes");
                let (header, _) = reduce_block_size(&frame, size).expect("valid");
                assert_eq!(header[5], descriptor);
                let mut found = Vec::new();
                decoder(&frame, size)
                    .expect("valid")
                    .read_to_end(&mut found)
                    .expect("decodes");
                assert_eq!(found, content);
                frame[header.len() - 1] ^= 1;
                assert!(decoder(&frame, size).is_none());
            }
        }
    }
}
