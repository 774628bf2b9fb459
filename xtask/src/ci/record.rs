//! Records when each part last passed, in one file per part.
//!
//! Invariant: a pass counts only for the same files, including uncommitted and untracked ones, and
//! only until the part fails.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use xtask_call::Call;

use super::frozen::{git, resolve};
use super::runner::Part;

#[derive(Serialize, Deserialize)]
pub(super) struct Pass {
    pub(super) commit: String,
    tree: String,
    pub(super) ended: SystemTime,
    /// The time of the part's steps, without the builds that it shares.
    pub(super) duration: Duration,
    pub(super) has_failed_since: bool,
}

pub(super) struct Record {
    git: Call,
    directory: PathBuf,
    commit: String,
    /// Git's hash of the files that this run checks.
    tree: String,
}

impl Record {
    pub(super) fn of_commit(repository: &Path, revision: &str, directory: PathBuf) -> Result<Self> {
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {directory:?}"))?;
        let commit = resolve(repository, revision)?;
        let tree = git(repository).args(["rev-parse", &format!("{commit}^{{tree}}")]);
        Ok(Self {
            git: git(repository),
            directory,
            commit,
            tree: tree.output()?.trim().to_owned(),
        })
    }

    pub(super) fn of_working_tree(repository: &Path, directory: PathBuf) -> Result<Self> {
        let mut record = Self::of_commit(repository, "HEAD", directory)?;
        record.tree = hash_working_tree(&record.git, &record.directory.join("index"))?;
        Ok(record)
    }

    /// An unreadable file counts as no pass.
    pub(super) fn last_pass(&self, part: &Part) -> Option<Pass> {
        serde_json::from_slice(&fs::read(self.file(part)).ok()?).ok()
    }

    pub(super) fn has_passed(&self, part: &Part) -> bool {
        self.last_pass(part)
            .is_some_and(|pass| pass.tree == self.tree && !pass.has_failed_since)
    }

    pub(super) fn skip_passed(&self, parts: &mut [Part]) {
        for part in parts.iter_mut().filter(|part| self.has_passed(part)) {
            part.skipped = Some("passed earlier");
        }
    }

    /// Threads that call this concurrently must use different names.
    pub(super) fn ensure_unchanged(&self, name: &str) -> Result<()> {
        let tree = hash_working_tree(&self.git, &self.directory.join(name))?;
        ensure!(tree == self.tree, "files have changed during the run");
        Ok(())
    }

    pub(super) fn store_pass(&self, part: &Part, duration: Duration) -> Result<()> {
        self.ensure_unchanged(&part.name)?;
        let pass = Pass {
            commit: self.commit.clone(),
            tree: self.tree.clone(),
            ended: SystemTime::now(),
            duration,
            has_failed_since: false,
        };
        Ok(fs::write(self.file(part), serde_json::to_vec(&pass)?)?)
    }

    pub(super) fn store_failure(&self, part: &Part) -> Result<()> {
        if let Some(mut pass) = self.last_pass(part) {
            pass.has_failed_since = true;
            fs::write(self.file(part), serde_json::to_vec(&pass)?)?;
        }
        Ok(())
    }

    /// The paths in which the working tree differs from a commit.
    pub(super) fn changes_since(&self, base: &str) -> Result<Vec<String>> {
        let diff = self
            .git
            .clone()
            .args(["diff-tree", "-r", "-z", "--name-only"]);
        let paths = diff
            .args(["--end-of-options", base, &self.tree, "--"])
            .output()?;
        Ok(paths.split_terminator('\0').map(str::to_owned).collect())
    }

    fn file(&self, part: &Part) -> PathBuf {
        self.directory.join(&part.name)
    }
}

/// Uses a temporary index next to `scratch`, so that the user's staged changes stay as they are.
fn hash_working_tree(git: &Call, scratch: &Path) -> Result<String> {
    let index = scratch.with_extension(std::process::id().to_string());
    let git = git.clone().env("GIT_INDEX_FILE", index.to_string_lossy());
    git.clone().args(["read-tree", "HEAD"]).run()?;
    git.clone().args(["add", "--all"]).run()?;
    let tree = git.arg("write-tree").output()?;
    fs::remove_file(index)?;
    Ok(tree.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ci::frozen::tests::repository;

    #[test]
    fn pass_counts_only_for_the_same_files_and_until_a_failure() {
        let root = repository("record");
        let open = || Record::of_working_tree(&root, root.join("target")).unwrap();
        let [part, other] = ["a", "b"].map(|name| Part::foreground(name, []));
        let duration = Duration::from_secs(7);

        let record = open();
        record.store_pass(&part, duration).unwrap();
        assert!(open().has_passed(&part) && !open().has_passed(&other));
        record.store_failure(&part).unwrap();
        assert!(!open().has_passed(&part));
        assert_eq!(open().last_pass(&part).unwrap().duration, duration);

        record.store_pass(&part, duration).unwrap();
        fs::write(root.join("untracked"), "").unwrap();
        assert!(!open().has_passed(&part));
        assert!(record.store_pass(&part, duration).is_err());
        assert_eq!(open().changes_since("HEAD").unwrap(), ["untracked"]);
        assert!(open().changes_since("unknown").is_err());
        fs::remove_dir_all(root).unwrap();
    }
}
