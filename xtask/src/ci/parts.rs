//! The parts of `check`, `ci` and `ci-long`, in the order in which they start.
//!
//! A part should need at most about 20 minutes on two cores, without its builds. `.ci/run`
//! installs the larger tools only for the parts that use them, so it repeats some of these names.

use std::ops::RangeInclusive;

use xtask_call::Call;

use super::runner::Part;
use super::steps::Step;
use super::{OPTIMISED, PROFILE, cargo, clippy, fmt, own, seeded, suites_directory, test, tidy};
use crate::released::{self, RELEASES, Release};
use crate::workspace::Workspace;
use crate::{platforms, sim};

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
    Mode {
        name: "groups",
        flag: Some("--groups"),
        gate_seeds: 5,
        seeds_per_part: 1_000,
    },
    Mode {
        name: "stream-protocol",
        flag: Some("--stream-protocol"),
        gate_seeds: 5,
        seeds_per_part: 1_000,
    },
    Mode {
        name: "partial",
        flag: Some("--partial"),
        gate_seeds: 10,
        seeds_per_part: 1_000,
    },
    Mode {
        name: "quotas",
        flag: Some("--quotas"),
        gate_seeds: 5,
        seeds_per_part: 1_000,
    },
];
/// Only the gate runs this mode. It has no random faults, so further seeds would add little.
const LATENCY: Mode = Mode {
    name: "latency",
    flag: Some("--latency"),
    gate_seeds: 2,
    seeds_per_part: LONG_SEEDS,
};
const LONG_SEEDS: u64 = 1_000;
const LONG_SEEDS_PROFILE: &str = "seeds";
const BREAKS_PER_PART: usize = 12;

/// Running time per fuzz target.
const FUZZ_MILLIS: u64 = 30_000;

const FUZZ: &str = "warren-fuzz";
/// Packages whose tests have a part of their own.
const SUITES: [&str; 4] = ["warren-conformance", "warren-faults", "warren-sim", FUZZ];
/// `cargo quick-test` and the part `slow-tests` run all tests of these packages.
const CORES: [&str; 5] = [
    "warren-protocol",
    "warren-cluster-core",
    "warren-broker-model",
    "warren-broker-core",
    "warren-link-engine",
];
/// The conformance tests that only `ci-long` runs.
const OTHER_CLIENTS: [&str; 4] = ["amqplib::", "amqp091-go::", "java::", "frameworks::"];
/// Selects the fault tests that need the binary of a released version.
const UPGRADES: &str = "_upgrade_from_";
/// Selects the fault tests that run RabbitMQ's stream clients.
const STREAM_CLIENTS: &str = "protocol_client_stream_";
/// A test program that is not a member of the workspace.
const API_CLIENT: &str = "tests/faults/clients/rust/Cargo.toml";

const DOCKER_PATHS: &[&str] = &["docker/", "broker/cli/", "broker/config/", "broker/node/"];
const DEPLOY_PATHS: &[&str] = &[
    ".github/",
    "deploy/",
    "docker/",
    "docs/operate/",
    "tests/auth/",
    "tests/deploy/",
    "tests/differential/",
    "tests/package/",
    "tests/docker/",
    "tests/kubernetes/",
    "tests/linters.txt",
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
/// The code that defines stored formats and the messages between nodes.
const FORMAT_PATHS: &[&str] = &[
    "cluster/",
    "protocol/",
    "broker/admin/",
    "broker/api/",
    "broker/config/",
    "broker/core/",
    "broker/link-engine/",
    "broker/links/",
    "broker/model/",
    "broker/node/",
    "broker/runtime/",
    "tests/faults/",
    "tests/launcher/",
];

/// The parts of the gate that `cargo xtask check` runs. They must pass in a shallow clone with only
/// Rust, a C compiler and Git.
const CHECK: [&str; 9] = [
    "style",
    "quick-test",
    "slow-tests",
    "tests",
    "clippy",
    "features",
    "codegen",
    "sim-node",
    "sim-cluster",
];

pub(super) fn check(workspace: &Workspace) -> Vec<Part> {
    let position = |part: &Part| CHECK.iter().position(|name| *name == part.name);
    let mut parts = gate(workspace);
    parts.retain(|part| position(part).is_some());
    parts.sort_by_key(position);
    parts
}

pub(super) fn gate(workspace: &Workspace) -> Vec<Part> {
    let broker = Broker {
        workspace,
        profile: PROFILE,
    };
    let quick = Step::new("quick-test", seeded(Call::cargo("quick-test")));
    let lints = [
        Step::new("dependencies", own(&["deny"])),
        Step::new("console lints and bundle", own(&["console", "check"])),
    ];
    let conformance = broker.suite("conformance").env("WARREN_CLUSTER", "3");
    let conformance = conformance.args(OTHER_CLIENTS.iter().flat_map(|it| ["--skip", it]));
    let faults = broker.suite("faults").args(["[gate]", "--skip", UPGRADES]);
    let upgrades = broker.upgrades("[gate] rolling", &RELEASES[RELEASES.len() - 1..]);
    let browser = broker.part("console", own(&["console", "test"]));
    let mut parts = vec![
        Part::first("style", [fmt(), tidy()]),
        Part::first("quick-test", [quick]),
        broker.part("conformance", conformance),
        broker.part("faults", faults),
        // This part must not overlap with the browser tests, because both run `npm ci`.
        Part::foreground("lints", lints),
        broker.part("manual", own(&["manual"])),
        broker.part("docker", own(&["docker"])).covers(DOCKER_PATHS),
        broker.part("deploy", own(&["deploy"])).covers(DEPLOY_PATHS),
        browser.covers(CONSOLE_PATHS),
        unit_and_integration_tests(),
        upgrades.covers(FORMAT_PATHS),
    ];
    parts.extend(MODES.iter().chain([&LATENCY]).map(|mode| {
        let name = format!("sim-{}", mode.name);
        simulation(workspace, OPTIMISED, &name, mode, 1..=mode.gate_seeds)
    }));
    parts.extend([
        Part::background("clippy", [clippy(&["--workspace"])]),
        background(
            "slow-tests",
            core_tests().arg("--").args(skipped_by_quick_test()),
        ),
        background("instructions", own(&["bench", "--check"])),
        background("features", own(&["features", "--check"])),
        background("codegen", own(&["codegen", "--check"])),
        background("contracts", own(&["contracts"])),
        background("advisories", own(&["advisories"])).needs_internet(),
    ]);
    parts
}

pub(super) fn long(workspace: &Workspace) -> Vec<Part> {
    let mut parts = Vec::new();
    for mode in MODES {
        let size = mode.seeds_per_part;
        parts.extend((0..LONG_SEEDS.div_ceil(size)).map(|index| {
            let name = format!("sim-{}-{}", mode.name, index + 1);
            let seeds = index * size + 1..=LONG_SEEDS.min((index + 1) * size);
            simulation(workspace, LONG_SEEDS_PROFILE, &name, mode, seeds)
        }));
    }
    // Cluster seeds find the most faults.
    parts.sort_by_key(|part| !part.name.starts_with("sim-cluster"));
    parts.extend(long_with_broker(workspace));
    for (chunk, number) in sim::BREAKS.chunks(BREAKS_PER_PART).zip(1..) {
        let steps = chunk
            .iter()
            .map(|(name, _)| Step::new(&format!("without {name}"), own(&["sim", "--break", name])));
        parts.push(Part::background(
            &format!("breaks-{number}"),
            Vec::from_iter(steps),
        ));
    }
    parts.extend([
        background("all-cases", core_tests().env("WARREN_ALL_CASES", "1")),
        background(
            "sim-tests",
            test(OPTIMISED).args(["-p", "warren-sim", "--tests"]),
        ),
        benchmarks(),
        docs(),
        api_client(workspace),
        fuzz(),
    ]);
    for (target, _) in platforms::TARGETS {
        // The packages below compile the musl targets.
        if !target.ends_with("-musl") {
            let name = format!("platform-{target}");
            parts.push(background(&name, own(&["platforms", target])));
        }
    }
    parts.extend(["x86_64", "aarch64"].map(|architecture| {
        let name = format!("platform-packages-{architecture}");
        let call = own(&["platforms", "--run", architecture, "--profile", "release"]);
        Part::foreground(&name, [Step::new(&name, call)])
    }));
    parts
}

fn long_with_broker(workspace: &Workspace) -> Vec<Part> {
    let broker = Broker {
        workspace,
        profile: OPTIMISED,
    };
    let conformance = broker.suite("conformance");
    let faults = |filter: &str| broker.suite("faults").args([filter, "--skip", UPGRADES]);
    let [ledger, cluster] = ["[long] ledger_", "[long] cluster_"];
    let partial = "[long] ledger_partial_";
    let others = faults("[long]").args(["--skip", ledger, "--skip", cluster]);
    let build_client = api_client_cargo(workspace, "build").arg("--locked");
    let build_client = Step::new("build the API client", build_client);
    let client = workspace.binary(PROFILE, "http-client");
    let external = faults("[external]").env("WARREN_HTTP_CLIENT", client.to_string_lossy());
    let external = external.args(["--skip", STREAM_CLIENTS]);
    let browser = |shard| own(&["console", "test", "--long", "--", shard]);
    vec![
        broker.part("conformance-1", conformance.clone()),
        broker.part("conformance-3", conformance.env("WARREN_CLUSTER", "3")),
        broker.part("faults-ledger", faults(ledger).args(["--skip", partial])),
        broker.part("faults-partial", faults(partial)),
        broker.part("faults-cluster", faults(cluster)),
        broker.part("faults-others", others),
        broker.part("external", external).needs(build_client),
        broker.part("external-streams", faults(STREAM_CLIENTS)),
        broker.upgrades("", &RELEASES),
        broker.part("docker", own(&["docker"])),
        broker.part("auth", own(&["auth"])),
        broker.part("differential", own(&["differential"])),
        broker.part("deploy-files", own(&["deploy"])),
        broker.part("deploy-servers", own(&["deploy", "--long"])),
        broker.part("console-1", browser("--shard=1/2")),
        broker.part("console-2", browser("--shard=2/2")),
    ]
}

/// A background part with one step.
fn background(name: &str, call: Call) -> Part {
    Part::background(name, [Step::new(name, call)])
}

fn core_tests() -> Call {
    let packages = CORES.iter().flat_map(|name| ["-p", name]);
    test(PROFILE).args(packages).arg("--lib")
}

fn quick_test_arguments() -> Vec<String> {
    let config = include_str!("../../../.cargo/config.toml");
    let config: toml::Table = config.parse().expect("cargo has parsed it");
    let alias = config["alias"]["quick-test"].as_str().expect("a string");
    alias.split_whitespace().map(str::to_owned).collect()
}

fn skipped_by_quick_test() -> Vec<String> {
    let arguments = quick_test_arguments();
    let skips = arguments.windows(2).filter(|pair| pair[0] == "--skip");
    skips.map(|pair| pair[1].clone()).collect()
}

fn unit_and_integration_tests() -> Part {
    let select = |call: Call| {
        let excluded = SUITES
            .iter()
            .chain(&CORES)
            .flat_map(|name| ["--exclude", name]);
        call.args(["--workspace", "--tests"]).args(excluded)
    };
    let build = Step::new("build the tests", select(cargo("build", PROFILE)));
    let run = select(test(PROFILE)).arg("--no-fail-fast");
    Part::foreground("tests", [Step::new("unit and integration tests", run)]).needs(build)
}

/// A build of the broker, and of the suites that start it.
struct Broker<'a> {
    workspace: &'a Workspace,
    profile: &'static str,
}

impl Broker<'_> {
    fn suite(&self, name: &str) -> Call {
        Call::new(suites_directory(self.workspace, self.profile).join(name))
    }

    /// A part with one step, which starts real nodes.
    fn part(&self, name: &str, call: Call) -> Part {
        let warren = self.workspace.binary(self.profile, "warren");
        // Without `CI`, suites skip the tests that lack a tool. `AMQP_URL` selects another broker.
        let call = call.env("CI", "true").env("AMQP_URL", "");
        let step = Step::new(name, call.env("WARREN_BIN", warren.to_string_lossy()));
        let build = own(&["suites", "--profile", self.profile]);
        Part::foreground(name, [step]).needs(Step::new("build the broker", build))
    }

    fn upgrades(&self, prefix: &str, releases: &[Release]) -> Part {
        let mut call = self.suite("faults").arg(format!("{prefix}{UPGRADES}"));
        for release in releases {
            let binary = released::binary(self.workspace, release);
            call = call.env(&release.variable(), binary.to_string_lossy());
        }
        let builds = releases.iter().map(|Release { name, .. }| {
            Step::new(&format!("build release {name}"), own(&["released", name]))
        });
        builds.fold(self.part("upgrades", call), Part::needs)
    }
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

fn fuzz() -> Part {
    let call = test(OPTIMISED).args(["-p", FUZZ, "--tests", "--no-fail-fast"]);
    let call = call.env("BOLERO_RANDOM_TEST_TIME_MS", FUZZ_MILLIS.to_string());
    background("fuzz", call)
}

fn benchmarks() -> Part {
    let build = cargo("build", OPTIMISED).args(["--workspace", "--bench", "*"]);
    let round = test(OPTIMISED).args(["--workspace", "--bench", "end_to_end"]);
    let round = Step::new("one round of the end-to-end benchmarks", round);
    Part::foreground("benchmarks", [round]).needs(Step::new("build the benchmarks", build))
}

fn docs() -> Part {
    let doc =
        cargo("doc", OPTIMISED).args(["--workspace", "--no-deps", "--document-private-items"]);
    let doc = doc.arg("--keep-going").env("RUSTDOCFLAGS", "-D warnings");
    let tests = Step::new("doc tests", test(OPTIMISED).args(["--workspace", "--doc"]));
    Part::background("docs", [Step::new("rustdoc", doc), tests])
}

fn api_client_cargo(workspace: &Workspace, subcommand: &str) -> Call {
    Call::cargo(subcommand)
        .args(["--manifest-path", API_CLIENT])
        .env("CARGO_TARGET_DIR", workspace.target.to_string_lossy())
}

fn api_client(workspace: &Workspace) -> Part {
    let client = |subcommand| api_client_cargo(workspace, subcommand);
    let clippy = client("clippy").args(["--locked", "--", "-D", "warnings"]);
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
    fn quick_test_selects_every_test_program_of_the_cores() {
        let arguments = quick_test_arguments();
        let words = Vec::from_iter(arguments.iter().map(String::as_str));
        let workspace = Workspace::load().unwrap();
        for name in CORES {
            assert!(words.contains(&name), "{name}");
            let package = workspace.packages.iter().find(|it| it.name == name);
            let tests = workspace
                .root
                .join(&package.unwrap().directory)
                .join("tests");
            for entry in std::fs::read_dir(tests).into_iter().flatten() {
                let path = entry.unwrap().path();
                let program = path.file_stem().unwrap().to_str().unwrap();
                assert!(
                    program == "testdata" || words.contains(&program),
                    "{path:?}"
                );
            }
        }
    }

    #[test]
    fn names_are_unique_and_covered_paths_exist() {
        let workspace = Workspace::load().unwrap();
        for parts in [gate(&workspace), long(&workspace)] {
            let names: BTreeSet<&str> = parts.iter().map(|part| &*part.name).collect();
            assert_eq!(names.len(), parts.len());
            for path in parts.iter().flat_map(|part| part.paths) {
                assert!(workspace.root.join(path).exists(), "{path}");
            }
        }
    }
}
