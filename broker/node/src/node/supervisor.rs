//! Support for start scripts and service managers: the pid file and the readiness notification.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use socket2::{Domain, SockAddr, Socket, Type};

fn unwritable(path: &Path) -> String {
    format!("cannot write the pid file {}", path.display())
}

pub(crate) fn check_pid_file(path: &Path) -> anyhow::Result<()> {
    super::writable::check(path, b"1").with_context(|| unwritable(path))
}

/// A failed write can leave an empty file, which start scripts would mistake for a running node.
fn remove_if_empty(path: &Path) {
    if fs::symlink_metadata(path).is_ok_and(|it| it.is_file() && it.len() == 0) {
        // The caller reports the failed write, which is the more useful error.
        let _ = fs::remove_file(path);
    }
}

/// Removes the file when it is dropped.
pub(super) struct PidFile(PathBuf);

impl PidFile {
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(path, std::process::id().to_string()).inspect_err(|_| remove_if_empty(path))
        };
        write().with_context(|| unwritable(path))?;
        if path.is_file() {
            // Monitoring tools read it as other users. This fails if another user owns the file.
            let _ = fs::set_permissions(path, Permissions::from_mode(0o644));
        }
        Ok(Self(path.to_owned()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if fs::read_to_string(&self.0).is_ok_and(|it| it == std::process::id().to_string())
            && let Err(error) = fs::remove_file(&self.0)
        {
            tracing::warn!(%error, "cannot remove the pid file");
        }
    }
}

/// Reports readiness to systemd. RabbitMQ's unit has `Type=notify` and times out without this.
pub(super) fn notify_ready() {
    let Ok(mut address) = std::env::var("NOTIFY_SOCKET") else {
        return;
    };
    if address.starts_with('@') {
        // An address in the abstract namespace.
        address.replace_range(..1, "\0");
    }
    let sent = Socket::new(Domain::UNIX, Type::DGRAM, None)
        .and_then(|it| it.send_to(b"READY=1", &SockAddr::unix(address)?));
    if let Err(error) = sent {
        tracing::warn!(%error, "cannot report readiness to NOTIFY_SOCKET");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_and_failed_writes_leave_no_file_and_keep_another_pid() -> anyhow::Result<()> {
        let directory = std::env::temp_dir().join(format!("warren-pid-{}", std::process::id()));
        let path = directory.join("pid");
        fs::create_dir_all(&directory)?;
        check_pid_file(&path)?;
        assert_eq!(fs::read_dir(&directory)?.count(), 0);

        fs::write(&path, "7")?;
        check_pid_file(&path)?;
        remove_if_empty(&path);
        assert_eq!(fs::read_to_string(&path)?, "7");
        assert!(check_pid_file(&path.join("below-a-file")).is_err());

        fs::write(&path, "")?;
        remove_if_empty(&path);
        assert!(!path.exists());
        Ok(fs::remove_dir(directory)?)
    }
}
