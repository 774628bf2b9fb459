//! Disables one safety mechanism per run, to prove that the simulator detects its absence.
//!
//! This works only in builds with `--cfg warren_breaks`. In all other builds
//! [`broken!`](crate::broken!) is the constant `false`.

use std::sync::OnceLock;

static TAKEN_OUT: OnceLock<String> = OnceLock::new();

/// Whether the safety with this name is taken out. `cargo xtask sim --break` knows all names.
#[macro_export]
macro_rules! broken {
    ($name:literal) => {
        cfg!(warren_breaks) && $crate::broken::taken_out() == Some($name)
    };
}

/// Takes out a safety until the process ends: `false` where that cannot be, or one is out already.
pub fn take_out(name: &str) -> bool {
    cfg!(warren_breaks) && TAKEN_OUT.set(name.to_owned()).is_ok()
}

/// The safety that this process does without.
#[must_use]
pub fn taken_out() -> Option<&'static str> {
    TAKEN_OUT.get().map(String::as_str)
}
