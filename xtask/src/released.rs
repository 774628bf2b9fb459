//! The released version, built from the repository's history: tests begin with its nodes and
//! replace them by today's.
//!
//! Dependencies are those of today's build wherever both have the same, so it comes after that.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};

use crate::ci::PROFILE;
use crate::run::Call;
use crate::workspace::Workspace;

const COMMIT: &str = "ace249d0ca448abcbe3365eb52df853f75054106";
/// Those of its packages that are in `warren`.
const PACKAGES: [&str; 5] = [
    "warren",
    "warren-broker-core",
    "warren-cluster",
    "warren-cluster-core",
    "warren-protocol",
];

/// Where the released `warren` is once it is built.
pub(crate) fn binary(workspace: &Workspace) -> PathBuf {
    folder(workspace).join(PROFILE).join("warren")
}

fn folder(workspace: &Workspace) -> PathBuf {
    workspace.target.join("released")
}

/// Builds it and says where it is.
///
/// # Errors
/// When the repository lacks the commit, or the build fails.
pub(crate) fn run() -> Result<()> {
    let workspace = Workspace::load()?;
    let source = source(&workspace)?;
    build(&workspace, &source.to_string_lossy()).run()?;
    println!("WARREN_RELEASED_BIN={}", binary(&workspace).display());
    Ok(())
}

/// Unpacks its tree and says where that is.
///
/// # Errors
/// When the repository lacks the commit.
pub(crate) fn source(workspace: &Workspace) -> Result<PathBuf> {
    let root = workspace.root.to_string_lossy();
    let git = |args: &[&str]| {
        Call::new("git")
            .args(["-C", &root])
            .args(args.iter().copied())
    };
    if git(&["cat-file", "-e", COMMIT]).quiet().run().is_err() {
        bail!(
            "the released version is commit {COMMIT}, which this clone does not have; where it is \
             a shallow one, `git fetch --unshallow` brings it"
        );
    }
    let source = folder(workspace).join("source");
    std::fs::create_dir_all(&source).with_context(|| source.display().to_string())?;
    let source = source.to_string_lossy().into_owned();
    let archive = format!("{source}.tar");
    git(&["archive", "--output", &archive, COMMIT]).run()?;
    Call::new("tar")
        .args(["xf", &archive, "-C", &source])
        .run()?;
    Ok(source.into())
}

/// The build. What it needs of others is the same as today's, and there already, if its features
/// are those of a whole workspace with a test in it, and its profile today's. Its own packages are
/// built as quickly as it goes.
fn build(workspace: &Workspace, source: &str) -> Call {
    let quick = PACKAGES.iter().flat_map(|package| {
        let profile = format!("profile.{PROFILE}.package.{package}");
        [
            format!("{profile}.opt-level=0"),
            format!("{profile}.debug=false"),
        ]
    });
    Call::cargo("build")
        .args(["--profile", PROFILE])
        .args(quick.flat_map(|setting| ["--config".to_owned(), setting]))
        .args(["--manifest-path", &format!("{source}/Cargo.toml")])
        .args(["--workspace", "--bin", "warren", "--test", "malformed"])
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_BUILD_BUILD_DIR", workspace.target.to_string_lossy())
        .env("CARGO_TARGET_DIR", folder(workspace).to_string_lossy())
}
