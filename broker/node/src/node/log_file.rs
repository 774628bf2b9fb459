//! The log file, rotated by size or schedule. `NAME.0` is the newest rotated file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use warren_config::logging::Rotation;

pub(super) struct LogFile {
    path: PathBuf,
    rotation: Rotation,
    /// Stays open, so that logging continues when the process runs out of descriptors.
    file: File,
}

fn append_to(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)
}

fn unwritable(path: &Path) -> String {
    let path = path.display();
    format!("cannot write the log file {path} (change log.dir, or set log.file = false)")
}

/// Checks that the log file can be opened. A full disk is no reason to refuse a start.
pub(crate) fn check(path: &Path) -> anyhow::Result<()> {
    super::writable::check(path, b"").with_context(|| unwritable(path))
}

impl LogFile {
    pub(super) fn open(path: PathBuf, rotation: Rotation) -> anyhow::Result<Self> {
        let file = append_to(&path).with_context(|| unwritable(&path))?;
        Ok(Self {
            path,
            rotation,
            file,
        })
    }

    /// Starts a new file if rotation is due, or if a tool such as `logrotate` has moved the file.
    fn refresh(&mut self, now: i64) -> io::Result<()> {
        let open = self.file.metadata()?;
        let Rotation {
            max_bytes,
            schedule,
            ..
        } = self.rotation;
        if fs::metadata(&self.path).is_ok_and(|it| it.ino() == open.ino()) {
            let is_due = (1..=open.len()).contains(&max_bytes)
                || (open.len() > 0 && schedule.is_some_and(|it| it.is_due(open.mtime(), now)));
            // A link such as /dev/stdout must not be renamed.
            if !is_due || !fs::symlink_metadata(&self.path)?.is_file() {
                return Ok(());
            }
            self.rotate()?;
        }
        self.file = append_to(&self.path)?;
        Ok(())
    }

    fn rotate(&self) -> io::Result<()> {
        let rotated = |index: u64| self.path.with_added_extension(index.to_string());
        let Some(oldest) = self.rotation.kept_files.checked_sub(1) else {
            return fs::remove_file(&self.path);
        };
        let free = (0..oldest).find(|it| !rotated(*it).exists());
        for index in (0..free.unwrap_or(oldest)).rev() {
            fs::rename(rotated(index), rotated(index + 1))?;
        }
        fs::rename(&self.path, rotated(0))
    }
}

impl Write for LogFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        // If rotation fails, the lines go to the old file, and the next write tries again.
        let _ = self.refresh((super::wall_clock().0 / 1000).cast_signed());
        self.file.write(lines)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_config::logging::Schedule;

    #[test]
    fn file_is_rotated_by_size_and_schedule_and_reopened_after_a_move() -> anyhow::Result<()> {
        let directory = std::env::temp_dir().join(format!("warren-log-{}", std::process::id()));
        let read = |name| fs::read_to_string(directory.join(name)).unwrap_or_default();
        let rotation = Rotation {
            max_bytes: 2,
            schedule: None,
            kept_files: 2,
        };
        let mut log = LogFile::open(directory.join("a"), rotation)?;
        b"1234567".chunks(1).try_for_each(|it| log.write_all(it))?;
        assert_eq!(["a", "a.0", "a.1", "a.2"].map(read), ["7", "56", "34", ""]);
        fs::rename(directory.join("a"), directory.join("moved"))?;
        log.write_all(b"8")?;
        log.rotation.schedule = Schedule::parse("$D0");
        log.refresh(log.file.metadata()?.mtime() + 86_400)?;
        assert_eq!(["a", "a.0", "moved"].map(read), ["", "8", "7"]);
        check(&directory.join("new/a"))?;
        assert!(!directory.join("new").exists() && check(&directory.join("a/b")).is_err());
        Ok(fs::remove_dir_all(directory)?)
    }

    #[test]
    fn schedule_is_due_exactly_at_its_time() {
        // 1 January 1970 was a Thursday.
        for (text, hours) in [
            ("$H0", 1),
            ("$D0", 24),
            ("$W0D23", 95),
            ("$M2D1", 25),
            ("$ML", 720),
        ] {
            let schedule = Schedule::parse(text).expect(text);
            let due = [hours * 3600 - 1, hours * 3600].map(|to| schedule.is_due(0, to));
            assert_eq!(due, [false, true], "{text}");
        }
        assert!(Schedule::parse("$D24").is_none());
    }
}
