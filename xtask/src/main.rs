//! The workspace's development tasks. `cargo xtask help` lists them.
//!
//! Every task prints each command before it runs it, so that any step can be repeated by hand.

mod auth;
mod bench;
mod ci;
mod codegen;
mod console;
mod contracts;
mod counts;
mod deny;
mod deploy;
mod differential;
mod docker;
mod features;
mod layers;
mod manual;
mod package;
mod platforms;
mod python;
mod released;
mod sim;
mod tidy;
mod unavailable;
mod workspace;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use xtask_call::Call;

use workspace::Workspace;

/// Warren's development tasks. See CONTRIBUTING.md for an introduction.
#[derive(Parser)]
#[command(bin_name = "cargo xtask", subcommand_value_name = "TASK")]
#[command(subcommand_help_heading = "Tasks")]
enum Task {
    /// Run the parts of the gate that need only Rust: lints, tests and the simulator
    Check(ci::CheckOptions),
    /// Run the gate: `check`, API contracts, real clients, the main fault tests and more
    Ci(ci::Options),
    /// Run the long suites on a frozen checkout of one commit, with the stalest parts first
    CiLong(ci::long::Options),
    /// Build the broker, and the conformance and fault tests in target/debug/suites
    Suites {
        /// Build with this cargo profile, and in its directory
        #[arg(long, default_value = ci::PROFILE)]
        profile: String,
    },
    /// Check the project's own rules: layers, banned imports, lengths, headers and links
    Tidy,
    /// Write the generated source files
    Codegen {
        /// Write nothing, and fail if a file is out of date
        #[arg(long)]
        check: bool,
    },
    /// Unify the features of dependencies. Run it after changing a dependency
    Features {
        /// Write nothing, and fail if the features differ between builds
        #[arg(long)]
        check: bool,
    },
    /// Check that the proto files and docs/openapi.json are backward compatible
    Contracts {
        /// Also record the current contracts in xtask/published.txt
        #[arg(long)]
        publish: bool,
    },
    /// Run the manual's examples against real nodes
    Manual {
        /// Test only the pages whose path contains this text
        page: Option<String>,
    },
    /// Build, lint or test the web console (needs Node.js)
    #[command(subcommand)]
    Console(console::Task),
    /// Type-check the broker for other platforms, or test its packages (see .ci/release-tools)
    Platforms(platforms::Options),
    /// Check the licences and sources of dependencies (needs cargo-deny)
    Deny,
    /// Check dependencies for security advisories (needs cargo-deny and the internet)
    Advisories,
    /// Lint docker/, and validate the command line of each service
    Docker,
    /// Validate deploy/ without a cluster (needs helm, tofu and shellcheck)
    Deploy(deploy::Options),
    /// Test OAuth 2, LDAP and HTTP logins against real servers (needs slapd)
    #[command(disable_help_flag = true)]
    Auth(Forwarded),
    /// Compare Warren with RabbitMQ on generated inputs (needs RabbitMQ and root)
    #[command(disable_help_flag = true)]
    Differential(Forwarded),
    /// Test the chart under load on the cluster in KUBECONFIG
    #[command(disable_help_flag = true)]
    Kubernetes(Forwarded),
    /// Build static archives, Debian and RPM packages, and SBOMs (see .ci/release-tools)
    Package(package::Options),
    /// Write the licence, the third-party notices and the SBOM of a native glibc build
    Notices {
        /// The directory for the files
        directory: PathBuf,
    },
    /// Run the simulator
    Sim(sim::Options),
    /// Run the Criterion benchmarks, or count the instructions of the hot paths
    Bench(bench::Options),
    /// Start brokers and measure them
    #[command(disable_help_flag = true)]
    Measure(Forwarded),
    /// Build released versions for the upgrade tests
    Released {
        /// Build only the release with this short commit hash
        name: Option<String>,
    },
}

/// The arguments of a task that another program implements.
#[derive(clap::Args)]
struct Forwarded {
    /// Run the task with --help to list its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

fn main() -> ExitCode {
    if let Some(code) = sim::run_as_compiler_wrapper() {
        return code;
    }
    ci::raise_descriptor_limit();
    match run(Task::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            if error.is::<unavailable::Unavailable>() {
                return unavailable::EXIT_CODE.into();
            }
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<()> {
    match task {
        Task::Check(options) => ci::check(&options),
        Task::Ci(options) => ci::gate(&options),
        Task::CiLong(options) => ci::long::run(&options),
        Task::Suites { profile } => ci::build_suites(&profile),
        Task::Tidy => tidy::run(),
        Task::Codegen { check } => codegen::run(check),
        Task::Features { check: true } => features::check(),
        Task::Features { check: false } => features::write(),
        Task::Contracts { publish } => contracts::run(publish),
        Task::Manual { page } => manual::run(page.as_deref()),
        Task::Console(task) => console::run(task),
        Task::Platforms(options) => platforms::run(options),
        Task::Deny => deny::licences_and_sources(),
        Task::Advisories => deny::advisories(),
        Task::Docker => docker::run(),
        Task::Deploy(options) => deploy::validate(&options),
        Task::Auth(Forwarded { arguments }) => auth::run(arguments),
        Task::Differential(Forwarded { arguments }) => differential::run(arguments),
        Task::Kubernetes(Forwarded { arguments }) => deploy::scenarios(arguments),
        Task::Package(options) => package::run(options),
        Task::Notices { directory } => package::write_notices(&directory),
        Task::Sim(options) => sim::run(&options),
        Task::Bench(options) => bench::run(options),
        Task::Measure(Forwarded { arguments }) => measure(arguments),
        Task::Released { name } => released::run(name.as_deref()),
    }
}

/// The measurements are a separate package, `benches/measure`, so that other tasks need not wait
/// for their build.
fn measure(arguments: Vec<String>) -> Result<()> {
    const PROGRAM: &str = "warren-measure";
    ci::build_program(PROGRAM).run()?;
    let program = Workspace::load()?.binary(ci::PROFILE, PROGRAM);
    Err(Call::new(program).args(arguments).exec())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    pub(crate) fn parse(line: &str) -> Result<Task, clap::Error> {
        Task::try_parse_from(["xtask"].into_iter().chain(line.split_whitespace()))
    }

    #[test]
    fn command_line_definition_is_consistent() {
        Task::command().debug_assert();
    }

    #[test]
    fn arguments_of_measure_are_forwarded_unchanged() {
        for line in ["", "--help", "--fast tls", "users --nodes 3 -- --rate 5"] {
            let Ok(Task::Measure(forwarded)) = parse(&format!("measure {line}")) else {
                panic!("`{line}` is refused");
            };
            assert_eq!(forwarded.arguments.join(" "), line);
        }
    }

    #[test]
    fn flag_that_would_have_no_effect_is_refused() {
        for line in [
            "bench --write",
            "bench --check wire",
            "check --resume warren-perf",
            "check --skip tests",
            "console build --long",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
