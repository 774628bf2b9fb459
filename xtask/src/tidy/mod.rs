//! `cargo xtask tidy`: checks the project rules that the compiler and clippy do not cover.
//!
//! Each rule is a function from a file or the workspace to findings, and has a test with a failing
//! sample. Untracked files are checked too, unless Git ignores them.

mod breaks;
mod cycles;
mod guarantees;
mod manifests;
mod pages;
mod rules;
mod shape;
mod source;
mod tokens;
mod words;

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, Result, bail};
use xtask_call::Call;

use crate::features;
use crate::layers;
use crate::sim::BREAKS;
use crate::workspace::Workspace;
use source::Source;

/// A violation of a rule.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Finding {
    pub(crate) path: String,
    /// Counted from 0; printed from 1.
    pub(crate) line: usize,
    pub(crate) rule: &'static str,
    pub(crate) text: String,
}

impl Finding {
    fn new(source: &Source, line: usize, rule: &'static str, text: String) -> Self {
        Self {
            path: source.path.clone(),
            line,
            rule,
            text,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}: [{}] {}",
            self.path,
            self.line + 1,
            self.rule,
            self.text
        )
    }
}

/// Checks the whole workspace.
///
/// # Errors
/// If a rule is violated. Each finding is printed.
pub(crate) fn run() -> Result<()> {
    let workspace = Workspace::load()?;
    let mut findings = layers::check(&workspace);
    let mut sources = Vec::new();
    let files = files()?;
    let mut markdown = BTreeMap::new();
    let safety = std::fs::read_to_string(workspace.root.join(rules::PAGE));
    let rules = rules::numbers(&safety.with_context(|| format!("cannot read {}", rules::PAGE))?);
    for path in &files {
        let bytes = match std::fs::read(workspace.root.join(path)) {
            Ok(bytes) => bytes,
            // The file is a dangling link, or its deletion is not committed yet.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error).with_context(|| format!("cannot read {path}")),
        };
        let Ok(text) = String::from_utf8(bytes) else {
            continue;
        };
        shape::machine_paths(path, &text, &mut findings);
        if path.ends_with(".rs") && !path.starts_with("xtask/") {
            rules::check(path, &text, &rules, &mut findings);
        }
        // Test clients are not workspace members, and the feature list is generated.
        if path.ends_with("/Cargo.toml")
            && !path.contains("/clients/")
            && path != features::MANIFEST
        {
            manifests::check(path, &text, &mut findings);
        }
        if path.ends_with(".md") {
            markdown.insert(path.as_str(), text.clone());
        }
        if path.ends_with(".rs") {
            sources.push(Source::parse(path, &text)?);
        }
    }
    pages::check(&markdown, &files, &mut findings);
    check_sources(&mut sources, &mut findings);
    let broken = Vec::from_iter(BREAKS.iter().map(|(name, _)| *name));
    breaks::check(&sources, broken.iter().copied(), &mut findings);
    let page = markdown.get(guarantees::PAGE);
    let page = page.with_context(|| format!("cannot read {}", guarantees::PAGE))?;
    guarantees::check(page, &sources, &broken, &mut findings);
    findings.sort();
    findings.iter().for_each(|finding| println!("{finding}"));
    if !findings.is_empty() {
        bail!("tidy has {} findings", findings.len());
    }
    println!("tidy: no findings in {} files", files.len());
    Ok(())
}

fn files() -> Result<Vec<String>> {
    let list = Call::new("git")
        .args([
            "ls-files",
            "--cached",
            "--others",
            "--exclude-standard",
            "-z",
        ])
        .quiet()
        .output()
        .context("tidy needs Git to list the files")?;
    Ok(list.split_terminator('\0').map(str::to_owned).collect())
}

fn check_sources(sources: &mut [Source], findings: &mut Vec<Finding>) {
    mark_test_modules(sources);
    for source in sources.iter() {
        shape::check(source, findings);
        words::check(source, findings);
        allowances(source, findings);
    }
    cycles::check(sources, findings);
}

/// Marks the files that are declared with `#[cfg(test)] mod name;` as test code.
fn mark_test_modules(sources: &mut [Source]) {
    let mut modules = Vec::new();
    for source in sources.iter() {
        let (directory, file) = source.path.rsplit_once('/').unwrap_or(("", &source.path));
        let stem = file.trim_end_matches(".rs");
        let parent = match stem {
            "mod" | "lib" | "main" => directory.to_owned(),
            _ => format!("{directory}/{stem}"),
        };
        let names = source.test_modules.iter();
        modules.extend(names.map(|name| format!("{parent}/{name}")));
    }
    for source in sources {
        let is_in = |module: &String| {
            let rest = source.path.strip_prefix(module.as_str());
            rest.is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
        };
        if modules.iter().any(is_in) {
            source.mark_as_tests();
        }
    }
}

/// Checks that each allowance names a rule that may be overridden, gives a reason, and is used.
fn allowances(source: &Source, findings: &mut Vec<Finding>) {
    for allowance in &source.allowances {
        let rule = &allowance.rule;
        let text = if !words::allowable().any(|name| name == rule) {
            format!("there is no rule `{rule}` that could be allowed")
        } else if allowance.reason.is_empty() {
            format!("`tidy: allow {rule}: ` needs a reason")
        } else if !allowance.used.get() {
            format!("this allowance of `{rule}` is unused")
        } else {
            continue;
        };
        findings.push(Finding::new(source, allowance.written, "allowance", text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(files: &[(&str, &str)]) -> Vec<String> {
        let mut sources: Vec<Source> = files
            .iter()
            .map(|(path, text)| Source::new(path, text))
            .collect();
        let mut findings = Vec::new();
        check_sources(&mut sources, &mut findings);
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn findings_name_file_line_and_rule() {
        let found = check(&[("broker/core/src/a.rs", "//! A.\n\nuse std::fs;\n")]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(
            found[0].starts_with("broker/core/src/a.rs:3: [words] `std::fs`"),
            "{found:?}"
        );
    }

    #[test]
    fn modules_declared_for_tests_are_test_code() {
        let parent = (
            "broker/core/src/queue/mod.rs",
            "//! Q.\n#[cfg(test)]\nmod model;\n",
        );
        let child = "//! M.\nuse std::fs;\n";
        let file = ("broker/core/src/queue/model.rs", child);
        assert_eq!(check(&[parent, file]), Vec::<String>::new());
        let nested = ("broker/core/src/queue/model/deep.rs", child);
        assert_eq!(check(&[parent, nested]), Vec::<String>::new());
        let sibling = ("broker/core/src/queue/models.rs", child);
        assert_eq!(check(&[parent, sibling]).len(), 1);
    }

    #[test]
    fn allowance_that_is_unknown_unused_or_without_a_reason_is_reported() {
        let found = check(&[(
            "a/src/b.rs",
            "//! B.\n// tidy: allow everything: why\nx();\n",
        )]);
        assert!(found[0].contains("no rule `everything`"), "{found:?}");
        let found = check(&[("a/src/b.rs", "//! B.\n// tidy: allow sleep: why\nx();\n")]);
        assert!(found[0].contains("is unused"), "{found:?}");
        let sleeps = "//! B.\n// tidy: allow sleep\nstd::thread::sleep(d);\n";
        let found = check(&[("tests/b.rs", sleeps)]);
        assert!(found[0].contains("needs a reason"), "{found:?}");
    }
}
