//! The steps of `check` (before a commit), `ci` (the gate) and `ci-long` (the long suites).
//!
//! Tests with real processes mostly wait. They are therefore built first, and the remaining builds
//! and CPU-bound checks run in the background. All steps share one profile and target directory,
//! so a dependency is compiled once for clippy and once for everything else.

mod steps;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::arguments::Arguments;
use crate::released::{self, RELEASES, Release};
use crate::run::Call;
use crate::workspace::Workspace;
use crate::{counts, sim};
use steps::{Runner, Step};

/// The profile of everything that is not a measurement.
pub(crate) const PROFILE: &str = "ci";

/// Simulator seeds per mode (single node and cluster).
const CHECK_SEEDS: u64 = 20;
const GATE_SEEDS: u64 = 50;
const LONG_SEEDS: u64 = 1_000;
/// Running time per fuzz target.
const GATE_FUZZ_MILLIS: u64 = 2_000;
const LONG_FUZZ_MILLIS: u64 = 30_000;

/// Read by proptest, for all of its tests.
const RANDOM_SEED: &str = "PROPTEST_RNG_SEED";

const FUZZ: &str = "warren-fuzz";
/// Packages whose tests have a step of their own.
const SUITES: [&str; 3] = ["warren-conformance", "warren-faults", FUZZ];
/// Selects the fault tests that only `ci-long` runs.
const LONG_FAULTS: &str = "[long]";
/// Selects the fault tests that need the binary of a released version.
const UPGRADES: &str = "rolling_upgrade";

/// A test program that is not a member of the workspace.
const API_CLIENT: &str = "tests/faults/clients/rust/Cargo.toml";

/// Checks the packages that the command line names, or the whole workspace.
///
/// # Errors
/// If a package is unknown or a step fails.
pub(crate) fn check(arguments: &mut Arguments) -> Result<()> {
    let names: Vec<String> = std::iter::from_fn(|| arguments.next_word()).collect();
    arguments.finish()?;
    let steps = check_steps(&Workspace::load()?, &names)?;
    Runner::run(|runner| runner.stage(&steps, &[]))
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
        steps.extend(simulations(workspace, CHECK_SEEDS));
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
pub(crate) fn gate() -> Result<()> {
    let workspace = Workspace::load()?;
    let [.., latest] = &RELEASES;
    let quick = [
        fmt(),
        tidy(),
        Step::new("features", own(&["features", "--check"])),
        Step::new("dependencies", own(&["deny"])),
        Step::new("codegen", own(&["codegen", "--check"])),
        Step::new("contracts", own(&["contracts"])),
        Step::new("console lints and bundle", own(&["console", "check"])),
    ];
    let build = cargo("build").args(["--workspace", "--bins", "--tests"]);
    let builds = [
        clippy(&["--workspace"]),
        Step::new("build the other tests", build),
        build_release(latest),
    ];
    let mut computing = Vec::from(simulations(&workspace, GATE_SEEDS));
    if counts::can_count() {
        let count = own(&["bench", "--check"]);
        computing.push(Step::new("instructions of hot paths", count));
    } else {
        println!("instructions of hot paths: ignored, valgrind is not installed");
    }
    computing.push(fuzz(GATE_FUZZ_MILLIS));
    Runner::run(|runner| {
        runner.stage(&quick, &[])?;
        let Suites {
            conformance,
            faults,
        } = Suites::build(runner, &workspace)?;
        let faults = faults.args(["--skip", LONG_FAULTS]);
        let waiting = [
            Step::new(
                "conformance on three nodes",
                conformance.env("WARREN_CLUSTER", "3"),
            ),
            Step::new("faults", faults.clone().args(["--skip", UPGRADES])),
            Step::new("docker", with_broker(&workspace, &["docker"])),
            Step::new("deployment files", with_broker(&workspace, &["deploy"])),
            Step::new(
                "examples of the manual",
                with_broker(&workspace, &["manual"]),
            ),
            browser_tests(&workspace, &[]),
        ];
        runner.stage(&waiting, &builds)?;
        let others = SUITES.iter().flat_map(|name| ["--exclude", name]);
        let waiting = [
            Step::new(
                "tests",
                test().args(["--workspace", "--tests"]).args(others),
            ),
            Step::new("rolling upgrade", faults.arg(UPGRADES)),
        ];
        runner.stage(&waiting, &computing)
    })
}

/// Runs the checks that the gate omits or shortens.
///
/// # Errors
/// If a step fails.
pub(crate) fn long() -> Result<()> {
    let workspace = Workspace::load()?;
    let doc = cargo("doc").args(["--workspace", "--no-deps", "--document-private-items"]);
    let client = |subcommand| Call::cargo(subcommand).args(["--manifest-path", API_CLIENT]);
    let client_clippy = client("clippy")
        .args(["--locked", "--", "-D", "warnings"])
        .env("CARGO_TARGET_DIR", workspace.target.to_string_lossy());
    let benchmarks = cargo("build").args(["--workspace", "--bench", "*"]);
    Runner::run(|runner| {
        let Suites {
            conformance,
            faults,
        } = Suites::build(runner, &workspace)?;
        let conformance = Step::new("conformance on one node", conformance);
        runner.stage(&[conformance], &RELEASES.each_ref().map(build_release))?;
        let foreground = [
            Step::new("long faults", faults.arg(LONG_FAULTS)),
            browser_tests(&workspace, &["--long"]),
            Step::new(
                "deployment files",
                with_broker(&workspace, &["deploy", "--long"]),
            ),
            Step::new("docs", doc.env("RUSTDOCFLAGS", "-D warnings")),
            Step::new("doc tests", test().args(["--workspace", "--doc"])),
            Step::new("build the benchmarks", benchmarks),
            Step::new(
                "one round of the end-to-end benchmarks",
                test().args(["--workspace", "--bench", "end_to_end"]),
            ),
            Step::new("fmt of the API client", client("fmt").arg("--check")),
            Step::new("clippy of the API client", client_clippy),
            Step::new("other platforms", own(&["platforms"])),
            fuzz(LONG_FUZZ_MILLIS),
        ];
        let streams = sim::seeds(&workspace, PROFILE, LONG_SEEDS).arg("--streams");
        let mut simulations = Vec::from(simulations(&workspace, LONG_SEEDS));
        simulations.push(Step::new("simulator of streams", streams));
        runner.stage(&foreground, &simulations)
    })
}

/// The suites that start real brokers. They are run directly, because `cargo test` would wait for
/// a background build to unlock the target directory.
struct Suites {
    conformance: Call,
    faults: Call,
}

impl Suites {
    fn build(runner: &mut Runner, workspace: &Workspace) -> Result<Self> {
        let build = build_program("warren").args(["--test", "conformance", "--test", "faults"]);
        runner.stage(&[Step::new("build the broker", build.clone())], &[])?;
        let messages = build.arg("--message-format=json").quiet().output()?;
        let warren = executable(&messages, "warren")?;
        let suite = |name| {
            executable(&messages, name).map(|path| Call::new(path).env("WARREN_BIN", &warren))
        };
        let faults = RELEASES.iter().fold(suite("faults")?, |call, release| {
            let binary = released::binary(workspace, release);
            call.env(&release.variable(), binary.to_string_lossy())
        });
        Ok(Self {
            conformance: suite("conformance")?,
            faults,
        })
    }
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

fn simulations(workspace: &Workspace, count: u64) -> [Step; 3] {
    let seeds = sim::seeds(workspace, PROFILE, count);
    [
        Step::new("build the simulator", sim::build(PROFILE)),
        Step::new("simulator", seeds.clone()),
        Step::new("simulator of clusters", seeds.arg("--cluster")),
    ]
}

fn browser_tests(workspace: &Workspace, flags: &[&str]) -> Step {
    let call = with_broker(workspace, &["console", "test"]);
    Step::new("console in a browser", call.args(flags.iter().copied()))
}

fn fuzz(millis: u64) -> Step {
    let call = test().args(["-p", FUZZ, "--tests"]);
    Step::new(
        "fuzz",
        call.env("BOLERO_RANDOM_TEST_TIME_MS", millis.to_string()),
    )
}

fn build_release(release: &Release) -> Step {
    let name = format!("build release {}", release.name);
    Step::new(&name, own(&["released", release.name]))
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

/// A task of this program that tests the broker which an earlier step has built.
fn with_broker(workspace: &Workspace, task: &[&str]) -> Call {
    let warren = workspace.binary(PROFILE, "warren");
    own(task).env("WARREN_BIN", warren.to_string_lossy())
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
