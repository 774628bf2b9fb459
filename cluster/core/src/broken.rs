//! Disables one safety mechanism per run, to prove that the simulator detects its absence.
//!
//! This works only in builds with `--cfg warren_breaks`. In all other builds
//! [`broken!`](crate::broken!) is the constant `false`.

use std::sync::OnceLock;

static DISABLED: OnceLock<String> = OnceLock::new();

/// Whether the safety mechanism with this name is disabled. `cargo xtask sim --break` knows all
/// names.
#[macro_export]
macro_rules! broken {
    ($name:literal) => {
        cfg!(warren_breaks) && $crate::broken::disabled() == Some($name)
    };
}

/// Disables a safety mechanism until the process ends. Returns false in a normal build, or if one
/// is already disabled.
pub fn disable(name: &str) -> bool {
    cfg!(warren_breaks) && DISABLED.set(name.to_owned()).is_ok()
}

/// The name of the disabled safety mechanism, if there is one.
#[must_use]
pub fn disabled() -> Option<&'static str> {
    DISABLED.get().map(String::as_str)
}
