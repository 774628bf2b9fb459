//! Unpredictable numbers and names, derived from a secret seed.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

/// A random number generator. Each number is a hash of the secret seed and a counter.
#[derive(Clone, Debug)]
pub(crate) struct Random {
    /// The alignment of a `u128` would add padding to every session.
    seed: [u8; 16],
    drawn: u64,
}

impl Random {
    pub(crate) fn new(seed: u128) -> Self {
        Self {
            seed: seed.to_le_bytes(),
            drawn: 0,
        }
    }

    fn bytes(&mut self) -> [u8; 16] {
        self.drawn += 1;
        let hash = Sha256::new()
            .chain_update(self.seed)
            .chain_update(self.drawn.to_le_bytes())
            .finalize();
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&hash[..16]);
        bytes
    }

    pub(crate) fn next_u64(&mut self) -> u64 {
        u128::from_le_bytes(self.bytes()) as u64
    }

    /// A name that consists of a prefix, such as `amq.ctag-`, and 22 random characters.
    pub(crate) fn name(&mut self, prefix: &str) -> String {
        let mut name = String::from(prefix);
        URL_SAFE_NO_PAD.encode_string(self.bytes(), &mut name);
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::splitmix;

    #[test]
    fn a_number_does_not_reveal_the_next_one() {
        let mut random = Random::new(7);
        let drawn: Vec<u64> = (0..100).map(|_| random.next_u64()).collect();
        for pair in drawn.windows(2) {
            // These would be equal for a generator whose output reveals its state.
            assert_ne!(pair[1], splitmix::mix(pair[0], 1));
            assert_ne!(pair[1], pair[0].wrapping_add(splitmix::STEP));
        }
        assert_ne!(random.name("a"), random.name("a"));
        assert_ne!(Random::new(8).next_u64(), drawn[0]);
    }
}
