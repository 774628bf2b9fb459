//! Operating system helpers for the tests: processes, ports, programs and memory.

use std::process::{Command, Stdio};

use anyhow::Result;
pub(crate) use warren_launcher::{POLL, free_port, signal, until, wait};

/// Whether a program can be run at all.
pub(crate) fn runs(program: &str, arguments: &[&str]) -> bool {
    let status = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}

/// Bytes as people read them.
pub(crate) fn mib(bytes: u64) -> String {
    format!("{:.0} MiB", bytes as f64 / f64::from(1 << 20))
}

/// Lets this process have so many files open; the test is ignored where the system does not.
pub(crate) fn allow_descriptors(count: u64) -> Result<()> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limit` is ours, and of the type that the one call fills in and the other reads.
    let failed = unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        limit.rlim_cur = limit.rlim_cur.max(count);
        libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) != 0
    };
    if failed {
        return Err(crate::Ignored(format!("it wants {count} descriptors (ulimit -n)")).into());
    }
    Ok(())
}
