//! `platforms`: type-checks the broker for the supported targets other than this machine's. With
//! `--run`, it tests the packages of one target, under QEMU if the architecture differs.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use xtask_call::Call;

use crate::package::toolchain::{self, Target};
use crate::package::{self, Names, text};
use crate::unavailable::Unavailable;
use crate::workspace::Workspace;
use crate::{ci, python};

/// Each Rust target, and the suffix that selects its oldest supported glibc.
pub(crate) const TARGETS: [(&str, &str); 5] = [
    ("aarch64-apple-darwin", ""),
    ("x86_64-apple-darwin", ""),
    ("aarch64-unknown-linux-gnu", ".2.28"),
    ("aarch64-unknown-linux-musl", ""),
    ("x86_64-unknown-linux-musl", ""),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Type-check only this Rust target
    #[arg(conflicts_with_all = ["run", "profile", "packages"])]
    target: Option<String>,
    /// Build, install and start this target's packages, and run the conformance and fault tests
    #[arg(long, value_name = "TARGET")]
    run: Option<Target>,
    /// Build the packages with this cargo profile
    #[arg(long, default_value = package::PROFILE, requires = "run")]
    profile: String,
    /// Test the packages in this directory instead of building them
    #[arg(long, value_name = "DIR", requires = "run", conflicts_with = "profile")]
    packages: Option<PathBuf>,
}

/// # Errors
/// If a check fails, or [`Unavailable`] if a tool or a permission is missing.
pub(crate) fn run(options: Options) -> Result<()> {
    let workspace = Workspace::load()?;
    let Some(target) = options.run else {
        return type_check(&workspace, options.target.as_deref());
    };
    require_test_tools(target)?;
    let scratch = toolchain::directory(&workspace).join(target.architecture());
    if options.packages.is_none() {
        package::run(package::Options {
            target: Some(target),
            profile: options.profile,
            binary: None,
            output: Some(scratch.clone()),
        })?;
    }
    let packages = options.packages.as_ref().unwrap_or(&scratch);
    let names = Names::of(target);
    python::interpreter(&workspace, "package")?
        .arg(text(&workspace.root.join("tests/package/install.py")))
        .args(target.emulator().map(|name| format!("--emulator={name}")))
        .args([names.archive, names.deb, names.rpm].map(|name| text(&packages.join(name))))
        .env("QEMU_CPU", emulated_cpu(target))
        .run()?;

    let warren = extract(target, packages, &scratch)?;
    ci::build_suites(ci::PROFILE)?;
    let suites = workspace.binary(ci::PROFILE, "suites");
    run_suite(Call::new(suites.join("faults")).arg("data_of_"), &warren)?;
    // These tests trace system calls and limit memory, which would apply to an emulator instead.
    if target.emulator().is_none() {
        let filter = ["[gate]", "--skip", "data_of_", "--skip", "rolling_upgrade"];
        run_suite(Call::new(suites.join("faults")).args(filter), &warren)?;
    }
    run_suite(Call::new(suites.join("conformance")), &warren)
}

fn type_check(workspace: &Workspace, only: Option<&str>) -> Result<()> {
    let mut targets = TARGETS.to_vec();
    targets.retain(|(target, _)| only.is_none_or(|only| only == *target));
    let known = TARGETS.map(|(target, _)| target).join(", ");
    ensure!(
        !targets.is_empty(),
        "unknown target; the targets are: {known}"
    );
    for (target, glibc) in targets {
        toolchain::cargo(workspace, "check", target, glibc)?.run()?;
    }
    Ok(())
}

/// Fails before the long build if the tests could not run after it.
fn require_test_tools(target: Target) -> Result<()> {
    toolchain::require(target.emulator())?;
    toolchain::require(["dpkg", "rpm", "ip", "useradd", "unshare"])?;
    toolchain::require(["python3", "npm", "go", "javac", "mvn"])?;
    let probe = Call::new("unshare").args(["--net", "--pid", "--fork", "--mount-proc", "true"]);
    if probe.quiet().output().is_err() {
        let reason = "installing the packages needs root, with permission to create namespaces";
        return Err(Unavailable(reason.to_owned()).into());
    }
    Ok(())
}

/// Extracts the archive's binary, and returns a program that runs it on this machine.
fn extract(target: Target, packages: &Path, directory: &Path) -> Result<PathBuf> {
    let names = Names::of(target);
    fs::create_dir_all(directory)?;
    Call::new("tar")
        .args(["--extract", "--file", &text(&packages.join(names.archive))])
        .args(["--strip-components=2", "--directory", &text(directory)])
        .arg(format!("{}/bin/warren", names.directory))
        .run()?;
    let Some(emulator) = target.emulator() else {
        return Ok(directory.join("warren"));
    };
    // Unlike a binfmt_misc entry, a script changes nothing outside this directory.
    let cpu = emulated_cpu(target);
    let script = format!("#!/bin/sh\nexec {emulator} -cpu {cpu} \"${{0%/*}}/warren\" \"$@\"\n");
    let launcher = directory.join("emulated");
    fs::write(&launcher, script)?;
    fs::set_permissions(&launcher, fs::Permissions::from_mode(0o755))?;
    Ok(launcher)
}

/// QEMU's default for ARM has pointer authentication and SVE, which are very slow to emulate.
fn emulated_cpu(target: Target) -> &'static str {
    match target {
        Target::X86_64 => "max",
        Target::Aarch64 => "neoverse-n1",
    }
}

fn run_suite(suite: Call, warren: &Path) -> Result<()> {
    // With `CI`, a client that cannot be installed fails. `AMQP_URL` would select another broker.
    let suite = suite.env("CI", "true").env("AMQP_URL", "");
    let suite = suite.env("WARREN_BIN", text(warren));
    let mut is_empty = false;
    let status = suite.run_watched(|line| is_empty |= line.contains(". 0 passed;"))?;
    ensure!(status.success(), "`{suite}` failed: {status}");
    ensure!(!is_empty, "`{suite}` ran no test");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suite_that_fails_or_runs_no_test_is_an_error() {
        assert!(run_suite(Call::new("false").quiet(), Path::new("warren")).is_err());
        let run = |result| run_suite(Call::new("echo").arg(result).quiet(), Path::new("warren"));
        assert!(run("test result: ok. 10 passed; 0 failed").is_ok());
        assert!(run("test result: ok. 0 passed; 0 failed").is_err());
    }
}
