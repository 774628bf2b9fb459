//! A disk whose writes can be made to hang.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::Ignored;
use crate::folder::Folder;

const IMAGE_BYTES: u64 = 1 << 30;

/// An ext4 file system in a file, which can be frozen.
pub(crate) struct HangingDisk {
    pub(crate) mounted: PathBuf,
    /// Deleted after the file system is unmounted.
    _folder: Folder,
}

impl HangingDisk {
    pub(crate) fn mount() -> Result<Self> {
        let folder = Folder::new("hanging-disk")?;
        let image = folder.path().join("image");
        let mounted = folder.path().join("disk");
        File::create(&image)?.set_len(IMAGE_BYTES)?;
        std::fs::create_dir_all(&mounted)?;
        let run = |program: &str, arguments: &[&Path]| {
            let output = Command::new(program).args(arguments).output();
            let reason = match output {
                Ok(output) if output.status.success() => return Ok(()),
                Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
                Err(error) => error.to_string(),
            };
            anyhow::Ok(Err(Ignored(format!(
                "no ext4 in a file: {program}: {reason}"
            )))?)
        };
        run("mkfs.ext4", &[Path::new("-q"), &image])?;
        run(
            "mount",
            &[Path::new("-o"), Path::new("loop"), &image, &mounted],
        )?;
        let disk = Self {
            mounted,
            _folder: folder,
        };
        // The test needs a file system that can be frozen.
        if disk.freeze().is_err() || disk.thaw().is_err() {
            return Err(Ignored("fsfreeze does not work here".to_owned()).into());
        }
        Ok(disk)
    }

    /// Makes all further writes and syncs hang.
    pub(crate) fn freeze(&self) -> Result<()> {
        self.fsfreeze("--freeze")
    }

    pub(crate) fn thaw(&self) -> Result<()> {
        self.fsfreeze("--unfreeze")
    }

    fn fsfreeze(&self, flag: &str) -> Result<()> {
        let status = Command::new("fsfreeze")
            .arg(flag)
            .arg(&self.mounted)
            .output()?;
        let said = String::from_utf8_lossy(&status.stderr);
        ensure!(status.status.success(), "fsfreeze: {}", said.trim());
        Ok(())
    }
}

impl Drop for HangingDisk {
    fn drop(&mut self) {
        // It is still frozen only after a failed test. The unmount is lazy, because files may be
        // open.
        let _ = self.thaw();
        let _ = Command::new("umount").arg("-l").arg(&self.mounted).status();
    }
}
