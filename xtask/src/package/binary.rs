//! Builds the `warren` for a package, and finds out what a given one needs in order to run.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use xtask_call::Call;

use super::toolchain::{self, Target};
use super::{PROFILE, text};
use crate::workspace::Workspace;

pub(super) struct Binary {
    pub(super) path: PathBuf,
    pub(super) target: Target,
    /// The binary needs glibc 2.N or later. A static binary has `None`.
    pub(super) glibc_minor: Option<u32>,
}

impl Binary {
    pub(super) fn build(workspace: &Workspace, target: Target, profile: &str) -> Result<Self> {
        let triple = target.triple();
        let build = toolchain::cargo(workspace, "build", &triple, "")?;
        let mut build = build.args(["--profile", profile]);
        let profile = if profile == "dev" { "debug" } else { profile };
        let directory = toolchain::directory(workspace).join(triple).join(profile);
        let path = directory.join("warren");
        // Under an emulator, `warren dev` could not start the nodes for the sample loads.
        if profile == PROFILE && target.emulator().is_none() {
            let script = workspace.root.join("xtask/profile-guided.sh");
            build = build.wrapped(script, &[&text(&path)]);
        }
        build.run()?;
        Self::inspect(&path)
    }

    pub(super) fn inspect(path: &Path) -> Result<Self> {
        let description = Call::new("readelf")
            .args(["--file-header", "--dynamic", "--version-info", &text(path)])
            .env("LC_ALL", "C")
            .quiet()
            .output()?;
        let binary = Self::parse(std::path::absolute(path)?, &description)
            .with_context(|| format!("cannot package {}", path.display()))?;
        toolchain::require(binary.target.emulator())?;
        Ok(binary)
    }

    fn parse(path: PathBuf, description: &str) -> Result<Self> {
        let machine = description.lines().find(|line| line.contains("Machine:"));
        let target = match machine.and_then(|line| line.split_whitespace().last()) {
            Some("X86-64") => Target::X86_64,
            Some("AArch64") => Target::Aarch64,
            _ => bail!("its architecture is neither x86-64 nor aarch64"),
        };
        let glibc_minor = description
            .split_whitespace()
            .filter_map(|word| word.strip_prefix("GLIBC_2.")?.split('.').next())
            .filter_map(|minor| minor.parse().ok())
            .max();
        ensure!(
            glibc_minor.is_some() || !description.contains("(NEEDED)"),
            "it is neither static nor linked with glibc"
        );
        Ok(Self {
            path,
            target,
            glibc_minor,
        })
    }

    /// The Rust target that the binary was built for.
    pub(super) fn triple(&self) -> String {
        match self.glibc_minor {
            Some(_) => format!("{}-unknown-linux-gnu", self.target.architecture()),
            None => self.target.triple(),
        }
    }

    pub(super) fn call(&self) -> Call {
        match self.target.emulator() {
            Some(emulator) => Call::new(emulator).arg(text(&self.path)),
            None => Call::new(&self.path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(description: &str) -> Result<Binary> {
        Binary::parse(PathBuf::new(), description)
    }

    #[test]
    fn dynamic_binary_needs_the_newest_glibc_that_it_names() {
        let description = "Machine: Advanced Micro Devices X86-64\n(NEEDED) [libc.so.6]\n\
                           Name: GLIBC_2.2.5\nName: GLIBC_2.34\nName: GLIBC_2.9";
        let binary = parse(description).unwrap();
        assert_eq!(binary.glibc_minor, Some(34));
        assert_eq!(binary.triple(), "x86_64-unknown-linux-gnu");
    }

    #[test]
    fn binary_without_glibc_must_be_static_and_of_a_known_architecture() {
        let binary = parse("Machine: AArch64").unwrap();
        assert_eq!(binary.triple(), "aarch64-unknown-linux-musl");
        assert!(parse("Machine: AArch64\n(NEEDED) [libc.so]").is_err());
        assert!(parse("Machine: RISC-V").is_err());
    }
}
