//! Encodes the fields of packed records.
//!
//! Invariants:
//! - Encoded numbers sort like the numbers, and encoded strings by their length and then by their
//!   bytes, as in row keys.
//! - No encoding is a prefix of another.
//! - Only bytes that these functions have written are decoded, so decoding cannot fail.

use smallvec::SmallVec;

/// A record or a part of one. It holds the longest routing key without an allocation.
pub(crate) type Buffer = SmallVec<[u8; 512]>;

/// A number up to this is one byte. A larger first byte counts the big-endian bytes that follow.
const SMALL_MAX: u8 = u8::MAX - 8;

#[inline]
pub(crate) fn put_number(out: &mut Buffer, number: u64) {
    if number <= u64::from(SMALL_MAX) {
        return out.push(number as u8);
    }
    let bytes = &number.to_be_bytes()[number.leading_zeros() as usize / 8..];
    out.push(SMALL_MAX + bytes.len() as u8);
    out.extend_from_slice(bytes);
}

#[inline]
pub(crate) fn put_string(out: &mut Buffer, string: &[u8]) {
    put_number(out, string.len() as u64);
    out.extend_from_slice(string);
}

/// Appends the count of a key in a multiset, as the last field. The usual count of 1 is omitted.
pub(crate) fn put_count(out: &mut Buffer, count: u64) {
    if count != 1 {
        put_number(out, count);
    }
}

#[inline]
pub(crate) fn take_number(rest: &mut &[u8]) -> u64 {
    let first = take(rest, 1)[0];
    if first <= SMALL_MAX {
        return first.into();
    }
    let bytes = take(rest, usize::from(first - SMALL_MAX)).iter();
    bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[inline]
pub(crate) fn take_string<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let len = take_number(rest) as usize;
    take(rest, len)
}

/// Decodes the result of [`put_count`].
pub(crate) fn count(mut value: &[u8]) -> u64 {
    match value {
        [] => 1,
        _ => take_number(&mut value),
    }
}

#[inline]
fn take<'a>(rest: &mut &'a [u8], len: usize) -> &'a [u8] {
    let (taken, after) = rest.split_at(len);
    *rest = after;
    taken
}
