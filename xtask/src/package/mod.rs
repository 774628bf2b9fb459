//! `cargo xtask package`: builds an archive, a Debian package, an RPM package and an SBOM for each
//! architecture, and their checksums. The static files are in `deploy/package/`.
//!
//! All timestamps are those of the last commit, so the same binary gives the same archives.

mod binary;
mod notices;
mod sbom;
pub(crate) mod toolchain;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use xtask_call::Call;

use crate::workspace::Workspace;
use binary::Binary;
use notices::Musl;
use toolchain::Target;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The cargo profile of published binaries.
pub(crate) const PROFILE: &str = "dist";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Build only for this target
    #[arg(long)]
    pub(crate) target: Option<Target>,
    /// Build with this cargo profile
    #[arg(long, default_value = PROFILE)]
    pub(crate) profile: String,
    /// Package this `warren` instead of building one
    #[arg(long, value_name = "FILE", conflicts_with_all = ["target", "profile"])]
    pub(crate) binary: Option<PathBuf>,
    /// Write the packages here instead of to target/package
    #[arg(long, value_name = "DIR")]
    pub(crate) output: Option<PathBuf>,
}

/// The names of one architecture's files.
pub(crate) struct Names {
    /// The directory in the archive.
    pub(crate) directory: String,
    pub(crate) archive: String,
    pub(crate) deb: String,
    pub(crate) rpm: String,
    sbom: String,
}

impl Names {
    pub(crate) fn of(target: Target) -> Self {
        let directory = format!("warren-{VERSION}-linux-{}", target.architecture());
        Self {
            archive: format!("{directory}.tar.gz"),
            deb: format!("warren_{VERSION}_{}.deb", target.debian_architecture()),
            rpm: format!("warren-{VERSION}-1.{}.rpm", target.architecture()),
            sbom: format!("{directory}.cdx.json"),
            directory,
        }
    }
}

/// Builds the packages.
///
/// # Errors
/// If a tool is missing or fails, or `--binary` is not this version of Warren.
pub(crate) fn run(options: Options) -> Result<()> {
    toolchain::require(["nfpm", "readelf"])?;
    let workspace = Workspace::load()?;
    let binaries = match options.binary {
        Some(path) => vec![Binary::inspect(&path)?],
        None => {
            let mut targets = Target::value_variants().to_vec();
            targets.retain(|target| options.target.is_none_or(|only| only == *target));
            toolchain::require(targets.iter().filter_map(|target| target.emulator()))?;
            let build = |target| Binary::build(&workspace, target, &options.profile);
            targets.into_iter().map(build).collect::<Result<_>>()?
        }
    };
    let default = || workspace.target.join("package");
    let output = std::path::absolute(options.output.unwrap_or_else(default))?;
    let mut files = Vec::new();
    for binary in &binaries {
        files.extend(package(&workspace.root, binary, &output)?);
    }
    let sums = in_directory(&output, "sha256sum").args(&files).output()?;
    write(&output.join("SHA256SUMS"), &sums)?;
    println!("{} contains {}", output.display(), files.join(", "));
    Ok(())
}

/// Writes the packages' legal documents for the container images, which use glibc.
///
/// # Errors
/// If cargo fails, or a file cannot be written.
pub(crate) fn write_notices(directory: &Path) -> Result<()> {
    let root = Workspace::load()?.root;
    let triple = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let document = sbom::generate(&root, &triple, None)?;
    let notices = notices::generate(&document, &triple, None)?;
    install(&root.join("LICENSE"), "644", &directory.join("copyright"))?;
    write(&directory.join("sbom.cdx.json"), &format!("{document:#}\n"))?;
    write(&directory.join("third-party-notices"), &notices)
}

/// Writes the files of one binary to `output`, and returns their names.
fn package(root: &Path, binary: &Binary, output: &Path) -> Result<[String; 4]> {
    let version = binary.call().arg("--version").quiet().output()?;
    ensure!(
        version.trim() == format!("warren {VERSION}"),
        "{} is not warren {VERSION}, so the SBOM of this source tree would not describe it",
        binary.path.display()
    );
    let names = Names::of(binary.target);
    let sbom = output.join(&names.sbom);
    let musl = binary.glibc_minor.is_none().then(Musl::find).transpose()?;
    let musl_version = musl.as_ref().map(|it| it.version.as_str());
    let document = sbom::generate(root, &binary.triple(), musl_version)?;
    write(&sbom, &format!("{document:#}\n"))?;
    let notices = notices::generate(&document, &binary.triple(), musl.as_ref())?;
    let stage = output.join(".stage");
    stage_files(root, binary, &sbom, &notices, &stage)?;
    let epoch = in_directory(root, "git").args(["log", "-1", "--format=%ct"]);
    let epoch = epoch.quiet().output()?;

    in_directory(&stage, "tar")
        .args(["--create", "--gzip", "--file"])
        .arg(text(&output.join(&names.archive)))
        .args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner"])
        .arg(format!("--mtime=@{}", epoch.trim()))
        .arg(format!("--transform=s/^files/{}/", names.directory))
        .arg("files")
        .run()?;

    // nFPM takes the times of some entries from the disk.
    in_directory(&stage, "find")
        .args(["files", "-exec", "touch"])
        .args([&format!("--date=@{}", epoch.trim()), "{}", "+"])
        .run()?;
    let mut nfpm = in_directory(&stage, "nfpm")
        .args(["package", "--target"])
        .env("SOURCE_DATE_EPOCH", epoch.trim())
        .env("VERSION", VERSION)
        .env("ARCHITECTURE", binary.target.debian_architecture());
    if let Some(minor) = binary.glibc_minor {
        nfpm = nfpm
            .env("DEB_LIBRARIES", format!("libc6 (>= 2.{minor}), libgcc-s1"))
            .env("RPM_LIBC", format!("glibc >= 2.{minor}"))
            .env("RPM_LIBGCC", "libgcc");
    }
    for name in [&names.deb, &names.rpm] {
        nfpm.clone().arg(text(&output.join(name))).run()?;
    }
    fs::remove_dir_all(&stage)?;
    Ok([names.archive, names.deb, names.rpm, names.sbom])
}

/// Fills `stage` with nFPM's inputs, of which `stage/files` is the contents of the archive.
fn stage_files(
    root: &Path,
    binary: &Binary,
    sbom: &Path,
    notices: &str,
    stage: &Path,
) -> Result<()> {
    if stage.exists() {
        fs::remove_dir_all(stage)?;
    }
    let source = root.join("deploy/package");
    for name in ["nfpm.yaml", "postinst", "prerm"] {
        install(&source.join(name), "644", &stage.join(name))?;
    }
    let program = stage.join("files/bin/warren");
    install(&binary.path, "755", &program)?;
    toolchain::strip(&program)?;

    let share = stage.join("files/share");
    let doc = share.join("doc/warren");
    install(sbom, "644", &doc.join("sbom.cdx.json"))?;
    install(&root.join("LICENSE"), "644", &doc.join("copyright"))?;
    write(&doc.join("third-party-notices"), notices)?;
    for name in ["warren.service", "warren.toml"] {
        install(&source.join(name), "644", &doc.join(name))?;
    }
    let completions = binary.call().args(["completions", "bash"]).output()?;
    write(
        &share.join("bash-completion/completions/warren"),
        &completions,
    )?;
    let man = text(&share.join("man/man1"));
    binary.call().args(["man", &man]).output()?;
    let gzip = ["--recursive", "--no-name", "--best", &man];
    Call::new("gzip").args(gzip).run()?;
    // The modes of the generated files must not depend on the umask.
    let chmod = ["--recursive", "u=rwX,go=rX", &text(&share)];
    Call::new("chmod").args(chmod).run()
}

pub(crate) fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn in_directory(directory: &Path, program: &str) -> Call {
    Call::new("env").args(["-C", &text(directory), program])
}

/// Unlike a plain copy, `install` gives files and directories modes that ignore the umask.
fn install(source: &Path, mode: &str, target: &Path) -> Result<()> {
    let call = Call::new("install").args(["-D", "-m", mode, &text(source), &text(target)]);
    call.quiet().run()
}

fn write(path: &Path, contents: &str) -> Result<()> {
    let directory = path.parent().map_or(Ok(()), fs::create_dir_all);
    let written = directory.and_then(|()| fs::write(path, contents));
    written.with_context(|| format!("cannot write {}", path.display()))
}
