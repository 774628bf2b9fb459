//! `cargo xtask ci-long`: runs the long suites on a frozen checkout, with the stalest parts first.
//!
//! The task runs twice. The first process prepares the checkout, and starts that commit's own
//! `xtask` there, so that the list of parts belongs to the commit too.

use std::time::Duration;

use anyhow::Result;
use xtask_call::Call;

use super::frozen::{self, Checkout};
use super::record::Record;
use super::runner::{Part, Runner};
use super::{Selection, list, parts};
use crate::workspace::Workspace;

/// This variable is set for the second process.
const FROZEN_VARIABLE: &str = "XTASK_FROZEN";

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    selection: Selection,
    /// Check this commit. Uncommitted changes are never checked
    #[arg(long, value_name = "REV", default_value = "HEAD")]
    commit: String,
    /// Start only the parts that are expected to end within this time
    #[arg(long, value_name = "MINUTES")]
    budget: Option<u32>,
    /// List the parts in their order, each with its last pass
    #[arg(long)]
    list: bool,
    /// Also run the parts that have already passed on this commit
    #[arg(long)]
    again: bool,
}

/// # Errors
/// If a part fails or cannot run. Parts that do not fit into the budget are no error.
pub(crate) fn run(options: &Options) -> Result<()> {
    let workspace = Workspace::load()?;
    let is_frozen = std::env::var_os(FROZEN_VARIABLE).is_some();
    let revision = if is_frozen { "HEAD" } else { &options.commit };
    let commit = frozen::resolve(&workspace.root, revision)?;
    let record = Record::of_commit(&workspace.root, &commit, workspace.cache().join("passed"))?;
    let mut selected = options.selection.apply(parts::long(&workspace))?;
    order(&mut selected, &record);
    if !options.again {
        record.skip_passed(&mut selected);
    }
    let outcome = if options.list {
        list(&selected, &record)?;
        Ok(())
    } else if is_frozen {
        let budget = options.budget.map(|it| Duration::from_mins(it.into()));
        Runner::new(&selected, true, Some(&record))
            .within(budget)
            .run()
            .and_then(|()| record.ensure_unchanged("index"))
    } else {
        return run_in_checkout(&workspace, &commit);
    };
    let all = parts::long(&workspace);
    let passed = all.iter().filter(|part| record.has_passed(part)).count();
    println!("\n{passed} of {} parts have passed on {commit}", all.len());
    outcome
}

/// Parts that have failed or never passed come first, and then the oldest passes.
fn order(parts: &mut [Part], record: &Record) {
    parts.sort_by_cached_key(|part| {
        let pass = record.last_pass(part).filter(|it| !it.has_failed_since);
        pass.map(|it| it.ended)
    });
}

fn run_in_checkout(workspace: &Workspace, commit: &str) -> Result<()> {
    let cache = workspace.cache();
    let directory = cache.join("checkout");
    let _checkout = Checkout::prepare(&workspace.root, commit, &directory)?;
    println!("checking {commit} in {}", directory.display());
    std::env::set_current_dir(&directory)?;
    Call::cargo("xtask")
        .args(std::env::args().skip(1))
        .env(FROZEN_VARIABLE, "1")
        .env("XTASK_CACHE", cache.to_string_lossy())
        .env(
            "CARGO_TARGET_DIR",
            directory.join("target").to_string_lossy(),
        )
        .env("CARGO_INCREMENTAL", "0")
        // Without this, the suites would ignore the tests whose tools are missing.
        .env("CI", "true")
        // A failed property test would write its case into the checkout, and no later pass would
        // be recorded. The gate replays the committed cases.
        .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
        .run()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_and_new_parts_come_before_the_oldest_pass() {
        let root = frozen::tests::repository("order");
        let record = Record::of_commit(&root, "HEAD", root.join("target")).unwrap();
        let mut parts = ["recent", "old", "failed", "new"].map(|it| Part::foreground(it, []));
        for index in [1, 0, 2] {
            record.store_pass(&parts[index], Duration::ZERO).unwrap();
        }
        record.store_failure(&parts[2]).unwrap();
        order(&mut parts, &record);
        assert_eq!(parts.map(|it| it.name), ["failed", "new", "old", "recent"]);
        std::fs::remove_dir_all(root).unwrap();
    }
}
