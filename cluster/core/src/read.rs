//! Reads little-endian integers from bytes that may be truncated.

use bytes::Buf;

/// The reason that decoders give for truncated input.
pub(crate) const TRUNCATED: &str = "ends too early";

macro_rules! readers {
    ($($integer:ident: $method:ident),*) => {$(
        #[inline]
        pub(crate) fn $integer(rest: &mut impl Buf) -> Result<$integer, &'static str> {
            rest.$method().map_err(|_| TRUNCATED)
        }
    )*};
}

readers!(u8: try_get_u8, u16: try_get_u16_le, u32: try_get_u32_le);
readers!(u64: try_get_u64_le, u128: try_get_u128_le);
