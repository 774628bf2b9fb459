//! Checks the backup storage at startup and periodically, so that a wrong key or an unreachable
//! bucket is reported before the daily backup needs it.

use std::time::Duration;

use bytes::Bytes;
use metrics::{describe_gauge, gauge};

use super::{Backups, Error};
use crate::lock::lock;

const STORAGE_UP: &str = "warren_backup_storage_up";
const PERIOD: Duration = Duration::from_secs(600);
/// After a failure, the time to the next check doubles from the first value up to the second.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

pub(super) async fn run(backups: &Backups) {
    describe_gauge!(STORAGE_UP, "Whether the backup storage can be used.");
    let (mut retry, mut tests_writing) = (RETRY_FIRST, true);
    loop {
        let fault = check(backups, tests_writing).await.err();
        report(backups, fault.as_ref());
        if fault.is_some() {
            tokio::time::sleep(retry).await;
            (retry, tests_writing) = (RETRY_MAX.min(retry * 2), true);
        } else {
            // Periodic checks only read, because a bucket with versioning would keep every probe.
            let failure = tokio::time::timeout(PERIOD, backups.state().failed.notified());
            (retry, tests_writing) = (RETRY_FIRST, failure.await.is_ok());
        }
    }
}

async fn check(backups: &Backups, tests_writing: bool) -> Result<(), Error> {
    backups.refresh_newest().await?;
    // A cluster without daily backups may have a read-only key, to restore another one's backups.
    if tests_writing && backups.broker.config().backup.time.is_some() {
        let key = format!(
            ".probe-{}-{}",
            backups.cluster,
            backups.broker.lane().node()
        );
        backups.store().put(&key, Bytes::from("probe\n")).await?;
        backups.store().get(&key, 1 << 10).await?;
        backups.store().delete(&key).await?;
    }
    if tests_writing {
        backups.delete_unfinished().await?;
    }
    Ok(())
}

fn report(backups: &Backups, error: Option<&Error>) {
    let fault = error.map(Error::to_string);
    let previous = std::mem::replace(&mut lock(&backups.state().status).fault, fault.clone());
    match &fault {
        _ if fault == previous => {}
        Some(error) => tracing::error!(error, "the backup storage cannot be used"),
        None => {
            tracing::info!("the backup storage works again");
            backups.state().recovered.notify_one();
        }
    }
    gauge!(STORAGE_UP).set(u8::from(fault.is_none()));
}
