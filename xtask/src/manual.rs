//! `manual`: runs the manual's examples against real nodes. See `tests/manual/README.md`.

use anyhow::{Result, ensure};

use crate::ci::{PROFILE, build_program};
use crate::run::{Call, is_ci};
use crate::workspace::Workspace;

/// Succeeds if this machine has the tools and permissions that the examples need.
const PROBE: &str = "curl --version && jq --version && openssl version \
    && python3 -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 11))' \
    && unshare --map-root-user --net --pid --mount-proc --kill-child ip link set lo up";

/// Tests the pages whose path contains `selection`, or all pages.
///
/// # Errors
/// If an example or a lint fails, or if a prerequisite is missing in CI.
pub(crate) fn run(selection: Option<&str>) -> Result<()> {
    let probe = Call::new("sh").args(["-c", PROBE]).quiet();
    if probe.output().is_err() {
        let missing = "the manual's examples need Python 3.11 with venv, curl, jq, openssl, ip \
                       and permission to create Linux namespaces";
        ensure!(!is_ci(), "{missing}");
        println!("ignored: {missing}");
        return Ok(());
    }
    let workspace = Workspace::load()?;
    let warren = if let Some(path) = std::env::var_os("WARREN_BIN") {
        path.into()
    } else {
        build_program("warren").run()?;
        workspace.binary(PROFILE, "warren")
    };
    let venv = workspace.target.join("tmp/manual");
    if !venv.join("bin/pip").exists() {
        let create = Call::new("python3").args(["-m", "venv"]);
        create.arg(venv.to_string_lossy()).run()?;
    }
    let tests = workspace.root.join("tests/manual");
    Call::new(venv.join("bin/pip"))
        .args(["install", "--quiet", "--disable-pip-version-check", "-r"])
        .arg(tests.join("requirements.txt").to_string_lossy())
        .run()?;
    Call::new(venv.join("bin/python"))
        .arg(tests.join("run.py").to_string_lossy())
        .arg(warren.to_string_lossy())
        .args(selection)
        .run()
}
