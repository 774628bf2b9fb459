//! Caches a digest of the password with which a user has logged in. The cache is local to this node
//! and is not stored in rows.

use std::fmt;
use std::sync::OnceLock;

/// The password by which somebody has logged in at this node, as a digest that nobody else can
/// make. It lasts until the user has another one.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct PasswordCache(OnceLock<[u8; 16]>);

impl PasswordCache {
    /// The password with this digest was right.
    pub fn give(&self, digest: [u8; 16]) {
        // There is one right password: the digest of a second login is the same.
        let _ = self.0.set(digest);
    }

    #[must_use]
    pub fn is(&self, digest: &[u8; 16]) -> bool {
        self.0.get() == Some(digest)
    }
}

impl fmt::Debug for PasswordCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proof").finish_non_exhaustive()
    }
}
