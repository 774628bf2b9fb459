//! Support for start scripts and service managers: the pid file and the readiness notification.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use socket2::{Domain, SockAddr, Socket, Type};

/// Removes the file when it is dropped.
pub(super) struct PidFile(PathBuf);

impl PidFile {
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let write = || {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(path, std::process::id().to_string())
        };
        write().with_context(|| format!("cannot write the pid file {}", path.display()))?;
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
