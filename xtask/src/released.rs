//! Builds released versions from the repository's history, for upgrade tests and contract checks.
//!
//! The binaries are cached by commit outside the clone, so a machine builds each release once.

use std::env::consts::{ARCH, OS};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use xtask_call::Call;

use crate::ci::PROFILE;
use crate::workspace::Workspace;

/// A version with which the current code must stay compatible.
pub(crate) struct Release {
    pub(crate) name: &'static str,
    commit: &'static str,
    /// Must differ between releases. Cargo names build outputs by package, version and profile, so
    /// with equal profiles it would take one release's libraries for those of another.
    codegen_units: u32,
}

/// Oldest first.
pub(crate) const RELEASES: [Release; 5] = [
    Release {
        name: "ace249d",
        commit: "ace249d0ca448abcbe3365eb52df853f75054106",
        codegen_units: 17,
    },
    Release {
        name: "a58e50cd",
        commit: "a58e50cda23ba368a20f447a1d50a48d915deb97",
        codegen_units: 18,
    },
    Release {
        name: "45fa73ee",
        commit: "45fa73ee81e28daaa2ec44c91f17eb8aeb62d9c2",
        codegen_units: 19,
    },
    Release {
        name: "f0d1319d",
        commit: "f0d1319de15a2f4bfe0f0b246a77b7124cde4ee7",
        codegen_units: 20,
    },
    Release {
        name: "eed8ec44",
        commit: "eed8ec446416ed5512cbcbed09a5a5bdd6d6998c",
        codegen_units: 21,
    },
];

impl Release {
    /// The environment variable in which the fault tests expect the path of the binary.
    pub(crate) fn variable(&self) -> String {
        format!("WARREN_BIN_{}", self.name.to_uppercase())
    }
}

/// The path of a release's `warren` once it is built.
pub(crate) fn binary(workspace: &Workspace, release: &Release) -> PathBuf {
    let cache = workspace.cache();
    cache.join(format!("released/{}-{ARCH}-{OS}/warren", release.commit))
}

/// Copies a binary into the cache. The rename keeps other runs from seeing a partial file.
fn store(built: &Path, cached: &Path) -> std::io::Result<()> {
    cached.parent().map(fs::create_dir_all).transpose()?;
    let partial = cached.with_extension(std::process::id().to_string());
    fs::copy(built, &partial)?;
    fs::rename(partial, cached)
}

fn directory(workspace: &Workspace, release: &Release) -> PathBuf {
    workspace.target.join("released").join(release.name)
}

/// Builds the named release, or all of them, unless cached. Prints the paths of the binaries.
///
/// # Errors
/// If the name is unknown, the repository lacks the commit, or the build fails.
pub(crate) fn run(name: Option<&str>) -> Result<()> {
    let names = RELEASES.map(|release| release.name);
    if let Some(name) = name.filter(|name| !names.contains(name)) {
        bail!(
            "unknown release `{name}`; the releases are: {}",
            names.join(", ")
        );
    }
    let workspace = Workspace::load()?;
    for release in &RELEASES {
        if name.is_none_or(|name| name == release.name) {
            let binary = binary(&workspace, release);
            if !binary.exists() {
                build(&workspace, release)?;
                let built = directory(&workspace, release).join("debug/warren");
                store(&built, &binary).with_context(|| {
                    format!("cannot write {binary:?}; set XTASK_CACHE to another directory")
                })?;
            }
            println!("{}={}", release.variable(), binary.display());
        }
    }
    Ok(())
}

/// Unpacks a release's source tree and returns its path.
///
/// # Errors
/// If the repository lacks the commit.
pub(crate) fn source(workspace: &Workspace, release: &Release) -> Result<PathBuf> {
    let commit = release.commit;
    let root = workspace.root.to_string_lossy();
    let git = |args: &[&str]| {
        Call::new("git")
            .args(["-C", &root])
            .args(args.iter().copied())
    };
    if git(&["cat-file", "-e", commit]).quiet().run().is_err() {
        bail!("this clone lacks the released commit {commit}; run `git fetch --unshallow`");
    }
    let source = directory(workspace, release).join("source");
    if source.exists() {
        return Ok(source);
    }
    // The contract check and a build may get here concurrently. Only one rename succeeds.
    let partial = format!("{}.{}", source.display(), std::process::id());
    fs::create_dir_all(&partial).with_context(|| format!("cannot create {partial}"))?;
    let archive = format!("{partial}.tar");
    git(&["archive", "--output", &archive, commit]).run()?;
    Call::new("tar")
        .args(["xf", &archive, "-C", &partial])
        .run()?;
    fs::remove_file(archive)?;
    match fs::rename(&partial, &source) {
        Err(_) if source.exists() => fs::remove_dir_all(partial)?,
        renamed => renamed?,
    }
    Ok(source)
}

/// Builds in the workspace's own build directory, to reuse the compiled dependencies. That needs
/// the same profile and the same features; selecting a small test enables the features of
/// dev-dependencies.
fn build(workspace: &Workspace, release: &Release) -> Result<()> {
    let manifest = source(workspace, release)?.join("Cargo.toml");
    let manifest = ["--manifest-path", &manifest.to_string_lossy()];
    let mut settings = vec![format!("profile.{PROFILE}.debug=false")];
    for package in Workspace::load_with(&manifest)?.packages {
        let profile = format!("profile.{PROFILE}.package.{}", package.name);
        settings.push(format!("{profile}.codegen-units={}", release.codegen_units));
    }
    let target = directory(workspace, release);
    Call::cargo("build")
        .args(["--profile", PROFILE])
        .args(settings.iter().flat_map(|setting| ["--config", setting]))
        .args(manifest)
        .args(["--workspace", "--bin", "warren", "--test", "conformance"])
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_BUILD_BUILD_DIR", workspace.target.to_string_lossy())
        .env("CARGO_TARGET_DIR", target.to_string_lossy())
        .run()
}
