//! The parts of `check`, `ci` and `ci-long`, in the order in which they start.
//!
//! A part should need at most about ten minutes on two cores, without its builds. `.ci/run`
//! installs the larger tools only for the parts that use them, so it repeats some of these names.

use std::ops::RangeInclusive;

use xtask_call::Call;

use super::runner::Part;
use super::steps::Step;
use super::{PROFILE, cargo, clippy, fmt, own, suites_directory, test, tidy};
use crate::released::{self, RELEASES, Release};
use crate::workspace::Workspace;
use crate::{counts, platforms, sim};

/// A mode of the simulator.
struct Mode {
    name: &'static str,
    flag: Option<&'static str>,
    gate_seeds: u64,
    /// The size of the ranges into which `ci-long` divides its seeds.
    seeds_per_part: u64,
}

const MODES: &[Mode] = &[
    Mode {
        name: "node",
        flag: None,
        gate_seeds: 50,
        seeds_per_part: 1_000,
    },
    Mode {
        name: "cluster",
        flag: Some("--cluster"),
        gate_seeds: 15,
        seeds_per_part: 250,
    },
    Mode {
        name: "streams",
        flag: Some("--streams"),
        gate_seeds: 5,
        seeds_per_part: 250,
    },
    Mode {
        name: "overload",
        flag: Some("--overload"),
        gate_seeds: 10,
        seeds_per_part: 1_000,
    },
    Mode {
        name: "links",
        flag: Some("--links"),
        gate_seeds: 20,
        seeds_per_part: 1_000,
    },
    Mode {
        name: "mqtt",
        flag: Some("--mqtt"),
        gate_seeds: 10,
        seeds_per_part: 500,
    },
    Mode {
        name: "amqp10",
        flag: Some("--amqp10"),
        gate_seeds: 5,
        seeds_per_part: 1_000,
    },
];
const LONG_SEEDS: u64 = 1_000;

/// Running time per fuzz target.
const GATE_FUZZ_MILLIS: u64 = 2_000;
const LONG_FUZZ_MILLIS: u64 = 30_000;

const FUZZ: &str = "warren-fuzz";
/// Packages whose tests have a part of their own.
const SUITES: [&str; 3] = ["warren-conformance", "warren-faults", FUZZ];
/// Selects the fault tests that need the binary of a released version.
const UPGRADES: &str = "rolling_upgrade";
/// A test program that is not a member of the workspace.
const API_CLIENT: &str = "tests/faults/clients/rust/Cargo.toml";

const DOCKER_PATHS: &[&str] = &["docker/", "broker/cli/", "broker/config/", "broker/node/"];
const DEPLOY_PATHS: &[&str] = &[
    "deploy/",
    "docker/",
    "docs/operate/",
    "tests/deploy/",
    "tests/kubernetes/",
    "broker/cli/",
    "broker/config/",
    "broker/http/",
    "broker/node/",
];
const CONSOLE_PATHS: &[&str] = &[
    "broker/console/",
    "broker/http/",
    "broker/runtime/",
    "tests/console/",
];

/// The parts of the gate that `cargo xtask check` runs. It is the README's test command, so these
/// must pass in a shallow clone with only Rust, a C compiler and Git.
const CHECK: [&str; 7] = [
    "style",
    "tests",
    "clippy",
    "features",
    "codegen",
    "sim-node",
    "sim-cluster",
];

pub(super) fn check(workspace: &Workspace) -> Vec<Part> {
    let position = |part: &Part| CHECK.iter().position(|name| *name == part.name);
    let mut parts = gate(workspace, PROFILE);
    parts.retain(|part| position(part).is_some());
    parts.sort_by_key(position);
    parts
}

pub(super) fn gate(workspace: &Workspace, sim_profile: &str) -> Vec<Part> {
    let features = Step::new("features", own(&["features", "--check"]));
    let lints = [
        Step::new("dependencies", own(&["deny"])),
        Step::new("console lints and bundle", own(&["console", "check"])),
    ];
    let codegen = Step::new("codegen", own(&["codegen", "--check"]));
    let contracts = Step::new("contracts", own(&["contracts"]));
    let conformance = suite(workspace, "conformance").env("WARREN_CLUSTER", "3");
    let faults = suite(workspace, "faults").args(["[gate]", "--skip", UPGRADES]);
    let real = |name, step, call| with_broker(workspace, name, step, call);
    let mut parts = vec![
        Part::first("style", [fmt(), tidy()]),
        real("conformance", "conformance on three nodes", conformance),
        real("faults", "main fault tests", faults),
        // This part must not overlap with the browser tests, because both run `npm ci`.
        Part::foreground("lints", lints),
        real("manual", "examples of the manual", own(&["manual"])),
        real("docker", "Docker files", own(&["docker"])).covers(DOCKER_PATHS),
        real("deploy", "deployment files", own(&["deploy"])).covers(DEPLOY_PATHS),
        real("console", "browser tests", own(&["console", "test"])).covers(CONSOLE_PATHS),
        Part::background("clippy", [clippy(&["--workspace"])]),
        Part::background("features", [features]),
        Part::background("codegen", [codegen]),
        Part::background("contracts", [contracts]),
        upgrades(workspace, "[gate]", &RELEASES[RELEASES.len() - 1..]),
        unit_and_integration_tests(),
    ];
    parts.extend(MODES.iter().map(|mode| {
        let name = format!("sim-{}", mode.name);
        simulation(workspace, sim_profile, &name, mode, 1..=mode.gate_seeds)
    }));
    let count = Step::new("instructions of hot paths", own(&["bench", "--check"]));
    let mut instructions = Part::background("instructions", [count]);
    instructions.skipped = (!counts::can_count()).then_some("no valgrind");
    parts.extend([instructions, fuzz(GATE_FUZZ_MILLIS)]);
    parts
}

pub(super) fn long(workspace: &Workspace, sim_profile: &str) -> Vec<Part> {
    let faults = suite(workspace, "faults").args(["--skip", UPGRADES]);
    let real = |name, step, call| with_broker(workspace, name, step, call);
    let mut parts = vec![
        real(
            "conformance",
            "conformance on one node",
            suite(workspace, "conformance"),
        ),
        real(
            "faults",
            "further fault tests",
            faults.clone().arg("[long]"),
        ),
        real(
            "external",
            "other servers and clients",
            faults.arg("[external]"),
        ),
        upgrades(workspace, "[long]", &RELEASES[..RELEASES.len() - 1]),
        real("docker", "Docker files", own(&["docker"])),
        real("auth", "authentication backends", own(&["auth"])),
        real("deploy-files", "deployment files", own(&["deploy"])),
        real(
            "deploy-servers",
            "slow deployment tests",
            own(&["deploy", "--long"]),
        ),
    ];
    for shard in 1..=2 {
        let call = own(&["console", "test", "--long", "--"]).arg(format!("--shard={shard}/2"));
        let step = format!("browser tests, half {shard}");
        parts.push(with_broker(
            workspace,
            &format!("console-{shard}"),
            &step,
            call,
        ));
    }
    parts.extend([
        benchmarks(),
        docs(),
        api_client(workspace),
        fuzz(LONG_FUZZ_MILLIS),
    ]);
    parts.extend(platforms::TARGETS.map(|(target, _)| {
        let step = Step::new(&format!("type-check {target}"), own(&["platforms", target]));
        Part::background(&format!("platform-{target}"), [step])
    }));
    for mode in MODES {
        let size = mode.seeds_per_part;
        parts.extend((0..LONG_SEEDS.div_ceil(size)).map(|index| {
            let name = format!("sim-{}-{}", mode.name, index + 1);
            let seeds = index * size + 1..=LONG_SEEDS.min((index + 1) * size);
            simulation(workspace, sim_profile, &name, mode, seeds)
        }));
    }
    parts
}

fn unit_and_integration_tests() -> Part {
    let select = |call: Call| {
        let excluded = SUITES.iter().flat_map(|name| ["--exclude", name]);
        call.args(["--workspace", "--tests"]).args(excluded)
    };
    let build = Step::new("build the tests", select(cargo("build")));
    let run = select(test()).arg("--no-fail-fast");
    Part::foreground("tests", [Step::new("unit and integration tests", run)]).needs(build)
}

fn suite(workspace: &Workspace, name: &str) -> Call {
    Call::new(suites_directory(workspace).join(name))
}

/// A part with one step, which starts real nodes.
fn with_broker(workspace: &Workspace, name: &str, step: &str, call: Call) -> Part {
    let warren = workspace.binary(PROFILE, "warren");
    let step = Step::new(step, call.env("WARREN_BIN", warren.to_string_lossy()));
    Part::foreground(name, [step]).needs(Step::new("build the broker", own(&["suites"])))
}

fn upgrades(workspace: &Workspace, kind: &str, releases: &[Release]) -> Part {
    let mut call = suite(workspace, "faults").arg(format!("{kind} {UPGRADES}"));
    for release in releases {
        let binary = released::binary(workspace, release);
        call = call.env(&release.variable(), binary.to_string_lossy());
    }
    let part = with_broker(workspace, "upgrades", "rolling upgrades", call);
    releases.iter().fold(part, |part, Release { name, .. }| {
        part.needs(Step::new(
            &format!("build release {name}"),
            own(&["released", name]),
        ))
    })
}

fn simulation(
    workspace: &Workspace,
    profile: &str,
    name: &str,
    mode: &Mode,
    seeds: RangeInclusive<u64>,
) -> Part {
    let (first, last) = seeds.into_inner();
    let call = sim::seeds(workspace, profile, last - first + 1);
    let call = call.args(["--start", &first.to_string()]).args(mode.flag);
    let step = Step::new(&format!("{} seeds {first} to {last}", mode.name), call);
    Part::background(name, [step]).needs(Step::new("build the simulator", sim::build(profile)))
}

fn fuzz(millis: u64) -> Part {
    let call = test().args(["-p", FUZZ, "--tests"]);
    let call = call.env("BOLERO_RANDOM_TEST_TIME_MS", millis.to_string());
    Part::background("fuzz", [Step::new("fuzz targets", call)])
}

fn benchmarks() -> Part {
    let build = cargo("build").args(["--workspace", "--bench", "*"]);
    let round = test().args(["--workspace", "--bench", "end_to_end"]);
    let round = Step::new("one round of the end-to-end benchmarks", round);
    Part::foreground("benchmarks", [round]).needs(Step::new("build the benchmarks", build))
}

fn docs() -> Part {
    let doc = cargo("doc").args(["--workspace", "--no-deps", "--document-private-items"]);
    let doc = doc.arg("--keep-going").env("RUSTDOCFLAGS", "-D warnings");
    let tests = Step::new("doc tests", test().args(["--workspace", "--doc"]));
    Part::background("docs", [Step::new("rustdoc", doc), tests])
}

fn api_client(workspace: &Workspace) -> Part {
    let client = |subcommand| Call::cargo(subcommand).args(["--manifest-path", API_CLIENT]);
    let clippy = client("clippy")
        .args(["--locked", "--", "-D", "warnings"])
        .env("CARGO_TARGET_DIR", workspace.target.to_string_lossy());
    let steps = [
        Step::new("fmt of the API client", client("fmt").arg("--check")),
        Step::new("clippy of the API client", clippy),
    ];
    Part::background("api-client", steps)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_part_of_check_exists_in_the_gate() {
        let parts = check(&Workspace::load().unwrap());
        assert_eq!(Vec::from_iter(parts.iter().map(|part| &*part.name)), CHECK);
    }

    #[test]
    fn ci_script_skips_only_parts_that_check_runs() {
        let script = include_str!("../../../.ci/run");
        let (_, gate) = script.split_once("\ncargo xtask ci ").unwrap();
        let flags = gate.split("--skip ").skip(1);
        let skipped = Vec::from_iter(flags.filter_map(|rest| rest.split(' ').next()));
        assert!(!skipped.is_empty());
        assert!(skipped.iter().all(|it| CHECK.contains(it)), "{skipped:?}");
    }

    #[test]
    fn names_are_unique_and_covered_paths_exist() {
        let workspace = Workspace::load().unwrap();
        for parts in [gate(&workspace, PROFILE), long(&workspace, PROFILE)] {
            let names: BTreeSet<&str> = parts.iter().map(|part| &*part.name).collect();
            assert_eq!(names.len(), parts.len());
            for path in parts.iter().flat_map(|part| part.paths) {
                assert!(workspace.root.join(path).exists(), "{path}");
            }
        }
    }
}
