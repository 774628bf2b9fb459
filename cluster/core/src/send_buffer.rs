//! A scatter-gather buffer for data sent to a peer. Small items are copied into one buffer, and
//! large ones are attached by reference.

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

/// The parts of a message, which usually has only one.
pub type Parts = SmallVec<[Bytes; 1]>;

/// Bytes of at least this length are attached by reference instead of being copied.
const ATTACH_BYTES_MIN: usize = 2048;

/// Prepares a slice of a buffer of `whole` bytes for being kept. It is copied if it is less than a
/// quarter of that buffer, so that it does not keep the buffer alive (rule 14).
#[must_use]
pub fn detached(part: Bytes, whole: usize) -> Bytes {
    if part.len() * 4 < whole {
        return Bytes::copy_from_slice(&part);
    }
    part
}

/// The parts as one buffer. A single part is not copied.
pub(crate) fn joined(parts: &[Bytes]) -> Bytes {
    match parts {
        [one] => one.clone(),
        many => many.concat().into(),
    }
}

/// A sequence of bytes that is assembled from copied and attached parts.
#[derive(Debug, Default)]
pub struct SendBuffer {
    done: Vec<Bytes>,
    open: BytesMut,
    len: usize,
}

impl SendBuffer {
    /// The buffer to which small items are written.
    pub fn open(&mut self) -> &mut BytesMut {
        &mut self.open
    }

    /// Reserves capacity for the bytes that [`Self::attach`] will copy from items of these lengths,
    /// plus `beside` bytes per item.
    pub fn reserve(&mut self, lengths: impl Iterator<Item = usize>, beside: usize) {
        let copied = |len: usize| if len < ATTACH_BYTES_MIN { len } else { 0 };
        self.open
            .reserve(lengths.map(|len| copied(len) + beside).sum());
    }

    /// Appends bytes, by reference if they are large.
    pub fn attach(&mut self, bytes: &Bytes) {
        if bytes.len() < ATTACH_BYTES_MIN {
            self.open.put_slice(bytes);
            return;
        }
        self.close();
        self.len += bytes.len();
        self.done.push(bytes.clone());
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.len += self.open.len();
            self.done.push(self.open.split().freeze());
        }
    }

    /// The capacity of the buffer for small items, including its used part.
    #[must_use]
    pub fn buffer_capacity(&self) -> usize {
        self.open.capacity()
    }

    /// The total length of all parts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len + self.open.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Moves the contents of `other` to the end. If they were small, `other` keeps its allocation.
    pub fn append(&mut self, other: &mut Self) {
        if other.open.len() >= ATTACH_BYTES_MIN {
            other.close();
        }
        for part in other.done.drain(..) {
            self.attach(&part);
        }
        other.len = 0;
        self.open.put_slice(&other.open);
        other.open.clear();
    }

    /// Removes and returns all parts, in order.
    pub fn take(&mut self) -> Vec<Bytes> {
        self.close();
        self.len = 0;
        std::mem::take(&mut self.done)
    }

    /// Like [`Self::take`], but allocates no list for a single part.
    #[must_use]
    pub fn into_parts(mut self) -> Parts {
        match self.done.is_empty() {
            true => [self.open.freeze()].into(),
            false => self.take().into(),
        }
    }

    /// Joins all parts into one buffer.
    #[must_use]
    pub fn into_bytes(mut self) -> Bytes {
        joined(&self.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_keeps_the_order_and_the_allocation_of_its_source() {
        let large = Bytes::from(vec![7; ATTACH_BYTES_MIN]);
        let (mut parts, mut other) = (SendBuffer::default(), SendBuffer::default());
        for small in [&b"a"[..], b"b"] {
            other.open().put_slice(small);
            parts.append(&mut other);
            assert!(other.is_empty() && other.buffer_capacity() > 0);
        }
        other.open().put_slice(b"c");
        other.attach(&large);
        other.open().put_slice(b"d");
        parts.append(&mut other);
        assert!(other.is_empty());
        other.open().put_slice(&large);
        parts.append(&mut other);
        assert_eq!(parts.len(), 4 + 2 * ATTACH_BYTES_MIN);
        let taken = parts.take();
        let lengths: Vec<_> = taken.iter().map(Bytes::len).collect();
        assert_eq!(lengths, [3, ATTACH_BYTES_MIN, 1, ATTACH_BYTES_MIN]);
        assert_eq!(taken[1].as_ptr(), large.as_ptr(), "not copied");
    }

    #[test]
    fn large_parts_are_attached_by_reference_and_in_order() {
        let large = Bytes::from(vec![7; ATTACH_BYTES_MIN]);
        let mut parts = SendBuffer::default();
        parts.open().put_slice(b"head");
        parts.attach(&Bytes::from_static(b"small"));
        parts.attach(&large);
        parts.open().put_slice(b"tail");
        assert_eq!(parts.len(), 4 + 5 + ATTACH_BYTES_MIN + 4);
        let taken = parts.take();
        assert_eq!(&taken[0][..], b"headsmall");
        assert_eq!(taken[1].as_ptr(), large.as_ptr());
        assert_eq!(&taken[2][..], b"tail");
        assert!(parts.is_empty());
    }
}
