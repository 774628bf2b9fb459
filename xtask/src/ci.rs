//! `check` and `ci`: lists of steps, run in order, that stop at the first failure. Tests with real
//! processes mostly wait, so `ci` runs what only computes beside them, at the lowest priority.
//!
//! A step whose package, target or script the workspace does not have is not in the list. All
//! steps build with one profile and the features of the whole workspace, so that dependencies
//! are built once for clippy and once for everything else.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::arguments::Arguments;
use crate::bench;
use crate::counts;
use crate::released;
use crate::run::Call;
use crate::sim;
use crate::workspace::{Package, Workspace};

/// The profile of everything that is not a measurement.
pub(crate) const PROFILE: &str = "ci";

const CHECK_SEEDS: u64 = 20;
const CI_SEEDS: u64 = 200;
/// How long each fuzz target runs.
const FUZZ_MILLIS: u64 = 10_000;

/// Read by proptest, for all of its tests.
const RANDOM_SEED: &str = "PROPTEST_RNG_SEED";

/// Packages whose tests have a step of their own.
const CONFORMANCE: &str = "warren-conformance";
const FAULTS: &str = "warren-faults";
const FUZZ: &str = "warren-fuzz";

/// A test program that is no member of the workspace.
const API_CLIENT: &str = "tests/faults/clients/rust/Cargo.toml";

/// What has a name, is run, and can be repeated by hand.
struct Step {
    name: &'static str,
    call: Call,
}

impl Step {
    fn new(name: &'static str, call: Call) -> Self {
        Self { name, call }
    }
}

/// Steps in order; then two lists side by side, each in its order.
#[derive(Default)]
struct Plan {
    first: Vec<Step>,
    waiting: Vec<Step>,
    computing: Vec<Step>,
}

/// Before every commit.
///
/// # Errors
/// When a step fails.
pub(crate) fn check(arguments: &mut Arguments) -> Result<()> {
    let names: Vec<String> = std::iter::from_fn(|| arguments.next_word()).collect();
    arguments.finish()?;
    let workspace = Workspace::load()?;
    let seed = random_seed();
    if !names.is_empty() {
        let selection = || names.iter().flat_map(|name| ["-p", name]);
        let clippy =
            cargo("clippy")
                .args(selection())
                .args(["--all-targets", "--", "-D", "warnings"]);
        let tests = cargo("test").args(selection()).arg("--tests");
        let tests = seed
            .iter()
            .fold(tests, |call, seed| call.env(RANDOM_SEED, seed));
        return run(&Plan {
            first: vec![
                fmt(),
                tidy(),
                Step::new("clippy", clippy),
                Step::new("tests", tests),
            ],
            ..Plan::default()
        });
    }
    let mut steps = vec![fmt(), Step::new("clippy", clippy()), tidy()];
    steps.push(Step {
        name: "unit tests",
        call: test(seed.as_deref()).args(["--lib", "--bins"]),
    });
    let wire: Vec<String> = test_flags(workspace.package("warren-protocol"));
    if !wire.is_empty() {
        steps.push(Step {
            name: "protocol tests",
            call: test(seed.as_deref()).args(wire),
        });
    }
    if sim::exists(&workspace) {
        steps.push(Step {
            name: "build the simulator",
            call: sim::build(PROFILE),
        });
        steps.push(Step {
            name: "simulator",
            call: sim::seeds(&workspace, PROFILE, CHECK_SEEDS),
        });
        steps.push(Step {
            name: "simulator of clusters",
            call: sim::cluster_seeds(&workspace, PROFILE, CHECK_SEEDS),
        });
    }
    run(&Plan {
        first: steps,
        ..Plan::default()
    })
}

/// Everything.
///
/// # Errors
/// When a step fails.
pub(crate) fn ci() -> Result<()> {
    let workspace = Workspace::load()?;
    let (fuzz, mut waiting): (Vec<_>, Vec<_>) = tests(&workspace, random_seed().as_deref())
        .into_iter()
        .partition(|step| step.name == "fuzz");
    let warren = workspace.binary(PROFILE, "warren");
    let docker = own(&["docker"]).env("WARREN_BIN", warren.to_string_lossy());
    waiting.push(Step::new("docker", docker));
    // A target folder of their own: cargo would keep the tests out of theirs.
    let apart = workspace.target.join("lints");
    let apart = |call: Call| call.env("CARGO_TARGET_DIR", apart.to_string_lossy());
    let doc = cargo("doc").args(["--workspace", "--no-deps", "--document-private-items"]);
    let mut computing = vec![
        Step::new("clippy", apart(clippy())),
        Step::new("docs", apart(doc).env("RUSTDOCFLAGS", "-D warnings")),
    ];
    let client = workspace.root.join(API_CLIENT);
    if client.exists() {
        let manifest = ["--manifest-path", API_CLIENT];
        let fmt = Call::cargo("fmt").args(manifest).arg("--check");
        let clippy = Call::cargo("clippy").args(manifest);
        let clippy = apart(clippy.args(["--locked", "--", "-D", "warnings"]));
        computing.push(Step::new("fmt of the API client", fmt));
        computing.push(Step::new("clippy of the API client", clippy));
    }
    if sim::exists(&workspace) {
        let seeds = sim::seeds(&workspace, PROFILE, CI_SEEDS);
        let clusters = sim::cluster_seeds(&workspace, PROFILE, CI_SEEDS);
        computing.push(Step::new("simulator", seeds));
        computing.push(Step::new("simulator of clusters", clusters));
    }
    computing.extend(fuzz);
    run(&Plan {
        first: builds(&workspace),
        waiting,
        computing,
    })
}

/// What is quick, and all that builds in the target folder.
fn builds(workspace: &Workspace) -> Vec<Step> {
    // Benchmarks only have to build: with the profile at hand, not the one that measures.
    let build = cargo("build").args(["--workspace", "--all-targets"]);
    let mut steps = vec![
        fmt(),
        tidy(),
        Step::new("dependencies", own(&["deny"])),
        Step::new("build", build),
        Step::new("codegen", own(&["codegen", "--check"])),
        Step::new("contracts", own(&["contracts"])),
    ];
    if workspace.package(FAULTS).is_some() {
        steps.push(Step::new("build the released version", own(&["released"])));
    }
    if bench::exists(workspace) && counts::can_count() {
        let count = own(&["bench", "--check"]);
        steps.push(Step::new("instructions of hot paths", count));
    } else if bench::exists(workspace) {
        println!("instructions of hot paths: ignored, valgrind is not installed");
    }
    steps
}

fn fmt() -> Step {
    Step::new("fmt", Call::cargo("fmt").args(["--all", "--check"]))
}

fn tidy() -> Step {
    Step::new("tidy", own(&["tidy"]))
}

fn clippy() -> Call {
    cargo("clippy").args(["--workspace", "--all-targets", "--", "-D", "warnings"])
}

/// All tests: those without a special need at once, then package by package.
///
/// Targets are selected by name and never by package: `-p` and `--exclude` would change which
/// features the dependencies have, and build them again.
fn tests(workspace: &Workspace, seed: Option<&str>) -> Vec<Step> {
    let special = [CONFORMANCE, FAULTS, FUZZ].map(|name| workspace.package(name));
    let is_special = |package: &Package| [CONFORMANCE, FAULTS, FUZZ].contains(&&*package.name);
    let ordinary = workspace
        .packages
        .iter()
        .filter(|package| !is_special(package));
    let flags = ordinary.flat_map(|package| test_flags(Some(package)));
    let mut steps = vec![
        Step {
            name: "tests",
            call: test(seed).args(["--lib", "--bins"]).args(flags),
        },
        Step {
            name: "doc tests",
            call: test(seed).arg("--doc"),
        },
    ];
    let warren = workspace
        .binary(PROFILE, "warren")
        .to_string_lossy()
        .into_owned();
    let fuzz_millis = FUZZ_MILLIS.to_string();
    let [conformance, faults, fuzz] = special;
    let wanted = [
        ("conformance", conformance, ("WARREN_BIN", warren.as_str())),
        ("faults", faults, ("WARREN_BIN", warren.as_str())),
        (
            "fuzz",
            fuzz,
            ("BOLERO_RANDOM_TEST_TIME_MS", fuzz_millis.as_str()),
        ),
    ];
    for (name, package, (variable, value)) in wanted {
        let flags = test_flags(package);
        if !flags.is_empty() {
            let mut call = test(seed).args(flags).env(variable, value);
            if name == "faults" {
                let released = released::binary(workspace);
                call = call.env("WARREN_RELEASED_BIN", released.to_string_lossy());
            }
            if name == "conformance" {
                steps.push(Step {
                    name: "conformance on three nodes",
                    call: call.clone().env("WARREN_CLUSTER", "3"),
                });
            }
            steps.push(Step { name, call });
        }
    }
    steps
}

/// Builds a program. A small test beside it gives libraries the features that they have in tests,
/// so that none is built twice.
pub(crate) fn build_with_tests_features(program: &str) -> Call {
    cargo("build").args(["--workspace", "--bin", program, "--test", "malformed"])
}

fn cargo(subcommand: &str) -> Call {
    Call::cargo(subcommand).args(["--profile", PROFILE])
}

fn test(seed: Option<&str>) -> Call {
    let call = cargo("test").arg("--workspace");
    match seed {
        Some(seed) => call.env(RANDOM_SEED, seed),
        None => call,
    }
}

/// What randomised tests begin with, where nobody said so: each tree its own, so that a tree that
/// passed here passes elsewhere, and one that fails can be tried again.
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

/// `--test NAME` for each of a package's test targets: with `--workspace` in front this selects
/// the same features as everything else, which `-p` would not.
fn test_flags(package: Option<&Package>) -> Vec<String> {
    let names = package
        .into_iter()
        .flat_map(|package| package.targets("test"));
    names
        .flat_map(|name| ["--test".to_owned(), name.to_owned()])
        .collect()
}

/// A task of this program.
fn own(task: &[&str]) -> Call {
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("xtask"));
    Call::new(program).args(task.iter().copied())
}

fn run(plan: &Plan) -> Result<()> {
    let (began, has_failed) = (Instant::now(), AtomicBool::new(false));
    let (mut results, mut beside) = (Results::default(), Results::default());
    results.run(&plan.first, false, &has_failed);
    thread::scope(|scope| {
        scope.spawn(|| beside.run(&plan.computing, true, &has_failed));
        results.run(&plan.waiting, false, &has_failed);
    });
    results.lines.extend(beside.lines);
    results.times.extend(beside.times);
    results.print();
    if let Some(failure) = results.failure.or(beside.failure) {
        bail!(failure);
    }
    let count = results.times.len();
    println!("\nall {count} steps passed in {}", seconds(began.elapsed()));
    Ok(())
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

/// What cargo's tests said, to be said again at the end.
#[derive(Default)]
struct Results {
    running: String,
    lines: Vec<String>,
    times: Vec<(&'static str, Duration)>,
    failure: Option<String>,
}

impl Results {
    /// Runs steps until one fails, here or elsewhere. What one says `beside` others is printed at
    /// its end.
    fn run(&mut self, steps: &[Step], beside: bool, has_failed: &AtomicBool) {
        for Step { name, call } in steps {
            if has_failed.load(Ordering::Relaxed) {
                return;
            }
            let (began, mut kept) = (Instant::now(), String::new());
            let outcome = if beside {
                let outcome = call.clone().niced().quiet().run_watched(|line| {
                    self.take(line);
                    kept.extend([line, "\n"]);
                });
                print!("\n== {name}\n+ {call}\n{kept}");
                outcome
            } else {
                println!("\n== {name}");
                call.run_watched(|line| self.take(line))
            };
            self.times.push((name, began.elapsed()));
            println!("== {name}: {}", seconds(began.elapsed()));
            if let Err(error) = outcome {
                has_failed.store(true, Ordering::Relaxed);
                self.failure = Some(format!("step `{name}`: {error:#}\nrepeat with: {call}"));
            }
        }
    }

    fn take(&mut self, line: &str) {
        let line = without_colours(line);
        let line = line.trim();
        if line.starts_with("Running ") || line.starts_with("Doc-tests ") {
            line.clone_into(&mut self.running);
        } else if line.starts_with("test result:") {
            if !self.running.is_empty() {
                self.lines.push(std::mem::take(&mut self.running));
            }
            self.lines.push(line.to_owned());
        }
    }

    fn print(&self) {
        println!("\n== results");
        self.lines.iter().for_each(|line| println!("{line}"));
        println!("\n== times");
        for (name, time) in &self.times {
            println!("{:>9}  {name}", seconds(*time));
        }
    }
}

/// `text` without the escape sequences that colour it.
fn without_colours(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut in_escape = false;
    for c in text.chars() {
        match c {
            '\u{1b}' => in_escape = true,
            'a'..='z' | 'A'..='Z' if in_escape => in_escape = false,
            _ if in_escape => {}
            _ => plain.push(c),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Target;

    fn workspace(packages: &[(&str, &[(&str, &str)])]) -> Workspace {
        let packages = packages.iter().map(|(name, targets)| Package {
            name: (*name).to_owned(),
            targets: targets
                .iter()
                .map(|(kind, name)| Target {
                    name: (*name).to_owned(),
                    kind: (*kind).to_owned(),
                })
                .collect(),
            ..Package::default()
        });
        Workspace {
            root: PathBuf::from("/w"),
            target: PathBuf::from("/t"),
            packages: packages.collect(),
        }
    }

    #[test]
    fn a_tree_has_a_seed() {
        assert_eq!(seed_of("00000000000001ff0"), Some(0x1f));
        assert!(seed_of("4b825dc642cb6eb9a060e54bf8d69288fbee4904").is_some());
        assert_eq!(seed_of("not a tree at all"), None);
        assert_eq!(seed_of(""), None);
    }

    #[test]
    fn steps_are_those_that_the_workspace_has() {
        let names = |workspace: &Workspace| -> Vec<&str> {
            let steps = tests(workspace, None);
            steps.iter().map(|step| step.name).collect()
        };
        let small: &[(&str, &[(&str, &str)])] = &[("warren", &[("bin", "warren")])];
        assert_eq!(names(&workspace(small)), ["tests", "doc tests"]);
        let full: &[(&str, &[(&str, &str)])] = &[
            (
                "warren-protocol",
                &[("lib", "warren_protocol"), ("test", "codec")],
            ),
            (CONFORMANCE, &[("test", "clients")]),
            (FUZZ, &[("test", "frames"), ("test", "records")]),
            (FAULTS, &[("lib", "faults")]),
        ];
        let seeded = &tests(&workspace(small), Some("31"))[0].call;
        let seeded = seeded.to_string();
        assert!(
            seeded.starts_with("PROPTEST_RNG_SEED=31 cargo test"),
            "{seeded}"
        );
        let steps = tests(&workspace(full), None);
        let lines: Vec<String> = steps.iter().map(|step| step.call.to_string()).collect();
        assert_eq!(
            lines,
            [
                "cargo test --profile ci --workspace --lib --bins --test codec",
                "cargo test --profile ci --workspace --doc",
                "WARREN_BIN=/t/ci/warren WARREN_CLUSTER=3 cargo test --profile ci --workspace \
                 --test clients",
                "WARREN_BIN=/t/ci/warren cargo test --profile ci --workspace --test clients",
                "BOLERO_RANDOM_TEST_TIME_MS=10000 cargo test --profile ci --workspace \
                 --test frames --test records",
            ]
        );
    }

    #[test]
    fn results_are_kept_with_what_they_are_of() {
        let mut results = Results::default();
        let lines = [
            "\u{1b}[1m\u{1b}[32m     Running\u{1b}[0m unittests src/lib.rs (t/x)",
            "test a ... ok",
            "test result: ok. 1 passed; 0 failed",
            "   Doc-tests x",
            "test result: ok. 0 passed; 0 failed",
        ];
        lines.iter().for_each(|line| results.take(line));
        assert_eq!(
            results.lines,
            [
                "Running unittests src/lib.rs (t/x)",
                "test result: ok. 1 passed; 0 failed",
                "Doc-tests x",
                "test result: ok. 0 passed; 0 failed"
            ]
        );
    }

    #[test]
    fn a_failing_step_ends_the_run() {
        let step = |name, code: &str| Step {
            name,
            call: Call::new("sh").args(["-c", code]).quiet(),
        };
        let plan = |first, computing| Plan {
            first: vec![step("one", first)],
            waiting: vec![step("two", "true")],
            computing: vec![step("three", computing), step("four", "true")],
        };
        run(&plan("true", "true")).unwrap();
        for (plan, name) in [
            (plan("false", "exit 7"), "one"),
            (plan("true", "false"), "three"),
        ] {
            let error = run(&plan).unwrap_err().to_string();
            assert!(error.starts_with(&format!("step `{name}`")), "{error}");
        }
    }
}
