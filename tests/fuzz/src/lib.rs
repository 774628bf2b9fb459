//! Shared code of the fuzz targets in `tests/`, which cover the decoders of untrusted input. They
//! run briefly under `cargo test`, and for `BOLERO_RANDOM_TEST_TIME_MS` in `cargo xtask ci-long`.

use bolero::ValueGenerator;
use bolero::generator::TypeGeneratorWithParams;

/// Generates up to `len` arbitrary bytes, because bolero's own slices end at 64. All bytes after
/// the first 4,096 are zero.
#[must_use]
pub fn bytes_up_to(len: usize) -> impl ValueGenerator<Output = Vec<u8>> {
    Vec::<u8>::gen_with().len(0..=len)
}
