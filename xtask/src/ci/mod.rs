//! The commands `check` (before a commit), `ci` (the gate) and `ci-long` (the long suites).
//!
//! `parts.rs` lists the contents of the last two. All steps share one profile and target directory,
//! so a dependency is compiled once for clippy and once for everything else.

mod parts;
mod record;
mod runner;
mod selection;
mod steps;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::arguments::Arguments;
use crate::run::Call;
use crate::sim;
use crate::workspace::Workspace;
use record::Record;
use runner::{Part, Runner};
use steps::Step;

/// The profile of everything that is not a measurement.
pub(crate) const PROFILE: &str = "ci";

/// Simulator seeds per mode (single node and cluster).
const CHECK_SEEDS: u64 = 20;

/// Read by proptest, for all of its tests.
const RANDOM_SEED: &str = "PROPTEST_RNG_SEED";

/// Checks the packages that the command line names, or the whole workspace.
///
/// # Errors
/// If a package is unknown or a step fails.
pub(crate) fn check(arguments: &mut Arguments) -> Result<()> {
    let names: Vec<String> = std::iter::from_fn(|| arguments.next_word()).collect();
    arguments.finish()?;
    let steps = check_steps(&Workspace::load()?, &names)?;
    Runner::new(&[Part::foreground("check", steps)], false, None).run()
}

fn check_steps(workspace: &Workspace, names: &[String]) -> Result<Vec<Step>> {
    let known: Vec<&str> = workspace.packages.iter().map(|it| &*it.name).collect();
    for name in names {
        ensure!(
            known.contains(&name.as_str()),
            "unknown package `{name}`; the packages are: {}",
            known.join(", ")
        );
    }
    let mut steps = vec![fmt(), tidy()];
    if names.is_empty() {
        let unit = test().args(["--workspace", "--lib", "--bins", "--test", "admin"]);
        let protocol = test().args(["-p", "warren-protocol", "--test", "*"]);
        steps.extend([
            clippy(&["--workspace"]),
            Step::new("unit tests", unit),
            Step::new("protocol tests", protocol),
        ]);
        let seeds = sim::seeds(workspace, PROFILE, CHECK_SEEDS);
        steps.extend([
            Step::new("build the simulator", sim::build(PROFILE)),
            Step::new("simulator", seeds.clone()),
            Step::new("simulator of clusters", seeds.arg("--cluster")),
        ]);
    } else {
        let selection: Vec<&str> = names.iter().flat_map(|name| ["-p", name]).collect();
        steps.push(clippy(&selection));
        steps.push(Step::new("tests", test().args(selection).arg("--tests")));
    }
    Ok(steps)
}

/// Runs the gate.
///
/// # Errors
/// If a step fails.
pub(crate) fn gate(arguments: &mut Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let parts = parts::gate(&workspace, arguments.profile(PROFILE)?);
    run_parts(&workspace, "ci", parts, arguments)
}

/// Runs the checks that the gate omits or shortens.
///
/// # Errors
/// If a step fails.
pub(crate) fn long(arguments: &mut Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let parts = parts::long(&workspace, arguments.profile(PROFILE)?);
    run_parts(&workspace, "ci-long", parts, arguments)
}

fn run_parts(
    workspace: &Workspace,
    task: &str,
    parts: Vec<Part>,
    arguments: &mut Arguments,
) -> Result<()> {
    let [list, resume, keep_going] =
        ["--list", "--resume", "--keep-going"].map(|flag| arguments.flag(flag));
    let base: Option<String> = arguments.value("--since")?;
    let names: Vec<String> = std::iter::from_fn(|| arguments.next_word()).collect();
    arguments.finish()?;
    let mut parts = selection::by_name(parts, &names)?;
    let record = Record::open(&workspace.root, workspace.target.join("passed").join(task))?;
    let changes = base.and_then(|base| {
        let changes = record.changes_since(&base);
        changes
            .inspect_err(|error| println!("--since skips nothing: {error:#}"))
            .ok()
    });
    for part in &mut parts {
        if (resume || list) && record.has_passed(part) {
            part.skipped = Some("passed earlier");
        } else if changes
            .as_ref()
            .is_some_and(|paths| !selection::is_affected(part, paths))
        {
            part.skipped = Some("paths unchanged");
        }
    }
    if !list {
        return Runner::new(&parts, keep_going, Some(&record)).run();
    }
    for part in &parts {
        let steps: Vec<&str> = part.steps.iter().map(|step| &*step.name).collect();
        let state = part.skipped.unwrap_or("to run");
        println!("{:<36} {state:<16} {}", part.name, steps.join(", "));
    }
    Ok(())
}

/// Builds the broker and the suites that start it, and links the suites to fixed paths. They are
/// run directly, because `cargo test` would wait for background builds to release their lock.
///
/// # Errors
/// If the build fails.
pub(crate) fn build_suites() -> Result<()> {
    let directory = suites_directory(&Workspace::load()?);
    let build = build_program("warren").args(["--test", "conformance", "--test", "faults"]);
    let messages = build
        .arg("--message-format=json-render-diagnostics")
        .output()?;
    fs::create_dir_all(&directory)?;
    for name in ["conformance", "faults"] {
        let link = Call::new("ln").args(["-sf", &executable(&messages, name)?]);
        link.arg(directory.join(name).to_string_lossy()).run()?;
    }
    Ok(())
}

fn suites_directory(workspace: &Workspace) -> PathBuf {
    workspace.target.join(PROFILE).join("suites")
}

/// Finds the path of a target's executable in cargo's JSON messages.
fn executable(messages: &str, target: &str) -> Result<String> {
    messages
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|message| message["target"]["name"] == target)
        .find_map(|message| message["executable"].as_str().map(str::to_owned))
        .with_context(|| format!("cargo built no executable for the target `{target}`"))
}

fn fmt() -> Step {
    Step::new("fmt", Call::cargo("fmt").args(["--all", "--check"]))
}

fn tidy() -> Step {
    Step::new("tidy", own(&["tidy"]))
}

fn clippy(selection: &[&str]) -> Step {
    let call = cargo("clippy").args(selection.iter().copied());
    Step::new(
        "clippy",
        call.args(["--all-targets", "--", "-D", "warnings"]),
    )
}

/// Builds one of the workspace's binaries.
pub(crate) fn build_program(program: &str) -> Call {
    cargo("build").args(["--workspace", "--bin", program])
}

/// The `warren` that `WARREN_BIN` names. Without that variable, it is built.
///
/// # Errors
/// If the build fails.
pub(crate) fn program_under_test(workspace: &Workspace) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("WARREN_BIN") {
        return Ok(std::path::absolute(path)?);
    }
    build_program("warren").run()?;
    Ok(workspace.binary(PROFILE, "warren"))
}

fn cargo(subcommand: &str) -> Call {
    Call::cargo(subcommand).args(["--profile", PROFILE])
}

fn test() -> Call {
    match random_seed() {
        Some(seed) => cargo("test").env(RANDOM_SEED, seed),
        None => cargo("test"),
    }
}

/// The seed of randomised tests. By default it is derived from the committed tree, so that the
/// same tree gives the same result on every machine.
fn random_seed() -> Option<String> {
    if let Ok(seed) = std::env::var(RANDOM_SEED) {
        return Some(seed);
    }
    let tree = Call::new("git").args(["rev-parse", "HEAD^{tree}"]).quiet();
    seed_of(tree.output().ok()?.trim()).map(|seed| seed.to_string())
}

fn seed_of(tree: &str) -> Option<u64> {
    u64::from_str_radix(tree.get(..15)?, 16).ok()
}

/// A task of this program.
fn own(task: &[&str]) -> Call {
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("xtask"));
    Call::new(program).args(task.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_is_derived_from_the_tree_hash() {
        assert_eq!(seed_of("00000000000001ff0"), Some(0x1f));
        assert_eq!(seed_of("not a tree at all"), None);
        assert_eq!(seed_of(""), None);
    }

    #[test]
    fn package_check_selects_only_that_package_and_rejects_unknown_names() {
        let workspace = Workspace::load().unwrap();
        let steps = check_steps(&workspace, &["warren-perf".to_owned()]).unwrap();
        let lines: String = steps.iter().map(|step| step.call.to_string()).collect();
        assert!(lines.contains("clippy --profile ci -p warren-perf"));
        assert!(lines.contains("test --profile ci -p warren-perf"));
        assert!(!lines.contains("--workspace"), "{lines}");
        let error = check_steps(&workspace, &["perf".to_owned()]).unwrap_err();
        assert!(error.to_string().contains("warren-perf"), "{error}");
    }

    #[test]
    fn executable_is_found_although_a_library_has_the_same_name() {
        let messages = r#"{"target": {"name": "a"}, "executable": null}
            {"target": {"name": "b"}, "executable": "/t/b"}
            {"target": {"name": "a"}, "executable": "/t/a"}"#;
        assert_eq!(executable(messages, "a").unwrap(), "/t/a");
        assert!(executable(messages, "c").is_err());
    }
}
