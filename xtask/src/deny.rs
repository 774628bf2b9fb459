//! `cargo xtask deny`: checks dependencies for advisories, licences and sources (`deny.toml`).
//!
//! If `cargo deny` is missing, the checks are ignored locally and fail in CI, where `.ci/run`
//! installs it. If the advisory database is unreachable, the task reports that and skips only the
//! advisories.

use anyhow::{Result, bail};

use crate::run::{Call, is_ci};

/// Runs the checks.
///
/// # Errors
/// When one fails.
pub(crate) fn run() -> Result<()> {
    let deny = || Call::cargo("deny");
    if !deny().arg("--version").quiet().status()?.success() {
        if is_ci() {
            bail!("cargo-deny is missing; .ci/run installs it");
        }
        println!("dependencies: ignored, cargo-deny is not installed");
        return Ok(());
    }
    deny()
        .args(["check", "bans", "licenses", "sources"])
        .run()?;
    if !deny().args(["fetch", "db"]).status()?.success() {
        println!("known faults of dependencies: ignored, their database cannot be reached");
        return Ok(());
    }
    deny()
        .args(["check", "--disable-fetch", "advisories"])
        .run()
}
