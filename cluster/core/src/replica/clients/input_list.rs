//! Packs a node's inputs for a leader into the items of their channel (decision 0172).
//!
//! An item starts with the version of the sender's definitions (u64). One input follows, unless the
//! version has the bit [`LIST`]. In that case, each of several inputs follows its length (u32).
//!
//! Invariant: the inputs of an item share its number, so a leader handles them in the same step.

use bytes::{Buf, BufMut, Bytes};

use super::INPUT_BYTES;
use crate::broken;
use crate::rows::Version;
use crate::send_buffer::{Parts, SendBuffer};

const LIST: u64 = 1 << 63;
/// A list of this size takes no further input, so that it stays a small part of the window.
const LIST_BYTES: usize = 4 << 10;

/// An item that is being written.
pub(super) struct InputList {
    out: SendBuffer,
    /// The next input of a list, until its length is known.
    scratch: SendBuffer,
    count: usize,
    capacity: usize,
}

impl InputList {
    /// Starts an item for up to `capacity` inputs. Nodes of all versions can read an item for one.
    pub(super) fn new(known: Version, capacity: usize) -> Self {
        let mut out = SendBuffer::default();
        out.open().reserve(LIST_BYTES.min(capacity * INPUT_BYTES));
        out.open()
            .put_u64_le(known.0 | if capacity > 1 { LIST } else { 0 });
        Self {
            out,
            scratch: SendBuffer::default(),
            count: 0,
            capacity,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= self.capacity || self.out.len() >= LIST_BYTES
    }

    pub(super) fn push(&mut self, encode: impl FnOnce(&mut SendBuffer)) {
        self.count += 1;
        if self.capacity == 1 {
            return encode(&mut self.out);
        }
        self.scratch.open().reserve(INPUT_BYTES);
        encode(&mut self.scratch);
        self.out.open().put_u32_le(self.scratch.len() as u32);
        self.out.append(&mut self.scratch);
    }

    /// The item's bytes, and the number of its inputs.
    pub(super) fn finish(self) -> (Parts, usize) {
        (self.out.into_parts(), self.count)
    }
}

/// Calls `each` with every input of an item, and the version of the definitions that it needs. A
/// truncated list ends with an empty input, which the machine reports as malformed.
pub(super) fn unpack(mut item: Bytes, mut each: impl FnMut(Version, Bytes)) {
    let head = item.try_get_u64_le().unwrap_or(0);
    let known = Version(head & !LIST);
    if head & LIST == 0 {
        return each(known, item);
    }
    while let Ok(len) = item.try_get_u32_le()
        && len as usize <= item.len()
    {
        each(known, item.split_to(len as usize));
        if item.is_empty() || broken!("input_list_truncated") {
            return;
        }
    }
    each(known, Bytes::new());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::send_buffer::joined;

    fn packed(inputs: &[Bytes]) -> Bytes {
        let mut list = InputList::new(Version(7), inputs.len());
        for input in inputs {
            assert!(!list.is_full());
            list.push(|out| out.attach(input));
        }
        assert!(list.is_full());
        joined(&list.finish().0)
    }

    fn unpacked(item: Bytes) -> Vec<Bytes> {
        let mut inputs = Vec::new();
        unpack(item, |known, input| {
            assert_eq!(known, Version(7));
            inputs.push(input);
        });
        inputs
    }

    #[test]
    fn single_input_has_the_format_of_earlier_versions() {
        let item = packed(&["ack".into()]);
        assert_eq!(item, "\x07\0\0\0\0\0\0\0ack");
        assert_eq!(unpacked(item), ["ack"]);
    }

    #[test]
    fn list_keeps_the_order_of_small_and_attached_inputs() {
        let inputs = ["a".into(), vec![1; 3000].into(), "bc".into()];
        assert_eq!(unpacked(packed(&inputs)), inputs);
    }

    #[test]
    fn large_input_ends_its_list() {
        let mut list = InputList::new(Version(7), 9);
        list.push(|out| out.open().put_bytes(0, LIST_BYTES));
        assert!(list.is_full());
    }

    #[test]
    fn truncated_list_ends_with_an_empty_input() {
        let item = packed(&["a".into(), "bc".into()]);
        for missing in 1..6 {
            assert_eq!(unpacked(item.slice(..item.len() - missing)), ["a", ""]);
        }
    }
}
