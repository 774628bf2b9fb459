//! Renews this node's certificate before it expires, and after a CA rotation. The node signs it
//! with the CA key, which it fetches from another member if necessary.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use warren_cluster_core::ids::{NodeId, Time};

use crate::administrators::folder;
use crate::admission::{Registrar, whereabouts};
use crate::clock::until_next_look;
use crate::join;
use crate::tls::{Credentials, Files, on_disk};

/// How often the ages of the certificates are looked at; the node's own is when it is due, too.
const RENEW_PERIOD: Duration = Duration::from_secs(3600);
/// What could not be renewed is tried again after this.
const RENEW_AGAIN: Duration = Duration::from_secs(60);
/// At first after this, and twice as long each time.
const RENEW_AGAIN_FIRST: Duration = Duration::from_millis(50);
/// How long another node may take to give the authority's key.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// A clock that is off by more than this from what it was to show has been set.
const CLOCK_SET_MILLIS: u64 = 60_000;

/// Replaces the folder's certificates at two thirds of their lives, or when they do not count by
/// the clock.
pub(crate) async fn renew(registrar: Arc<Registrar>, credentials: Arc<Credentials>, files: Files) {
    let mut directory = registrar.directory.clone();
    let (mut told, mut again) = (String::new(), RENEW_AGAIN_FIRST);
    loop {
        let row = registrar.directory().authority.clone();
        let found = find_authority(&registrar, &credentials, &files).await;
        if let Err(error) = &found
            && again == RENEW_AGAIN
        {
            tracing::warn!(error, "cannot fetch the cluster CA key from another node");
        }
        let now = (registrar.wall)();
        let decided = row.as_ref().filter(|_| found.is_ok()).map(|it| it.version);
        let renew = move |files: &Files| {
            if let Some(version) = decided {
                files.discard_staged(version);
            }
            files.renew(now)
        };
        match on_disk(&files, renew).await {
            Ok(Some(keys)) => match credentials.replace(&keys) {
                Ok(()) => tracing::info!("the node's certificate was renewed"),
                Err(error) => tracing::error!(%error, "cannot activate the node's new certificate"),
            },
            Ok(None) => {}
            Err(error) => tracing::error!(error, "the node's certificate cannot be renewed"),
        }
        let admin = keep_admin(&registrar, &files, credentials.node()).await;
        if let Err(error) = &admin
            && told != *error
        {
            tracing::error!(
                error,
                "cannot renew or register the administrator certificate in admin/"
            );
            told.clone_from(error);
        }
        let due = renew_in(credentials.renew_at(), (registrar.wall)());
        let next = match (&found, admin) {
            (Ok(()), Ok(true)) => due,
            _ => due.min(again),
        };
        again = (again * 2).min(RENEW_AGAIN);
        let row_changes = async {
            if directory.wait_for(|it| it.authority != row).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = until_clock_is_set(&*registrar.wall, next) => {}
            () = row_changes => again = RENEW_AGAIN_FIRST,
        }
    }
}

/// Sees to the administrator of this folder; false while nobody could be told of it.
async fn keep_admin(registrar: &Registrar, files: &Files, me: NodeId) -> Result<bool, String> {
    if registrar.lane.is_behind() {
        return Ok(false);
    }
    folder::keep(registrar, files, me).await.map(|_| true)
}

/// Sees to it that the key of the authority that the rows name is here: this node has staged it,
/// or another member has it.
async fn find_authority(
    registrar: &Registrar,
    credentials: &Arc<Credentials>,
    files: &Files,
) -> Result<(), String> {
    let (directory, signer) = (registrar.directory(), &registrar.signer);
    if signer.keeps(&directory) {
        return Ok(());
    }
    if signer.held().is_some() && registrar.lane.is_behind() {
        // The rows may name an authority from before the one whose key is here.
        return Err("this node cannot reach the definitions leader".to_owned());
    }
    let mut missing = match signer.authority(&directory) {
        Ok(logged) => return signer.take(logged).await,
        Err(missing) => missing,
    };
    let row = directory.authority.as_ref();
    let wanted = row.map_or_else(
        || credentials.authority(),
        |row| row.value.certificate.to_vec().into(),
    );
    if let Some(staged) = files.staged_authority(signer.cluster, &wanted) {
        return signer.take(Arc::new(staged)).await;
    }
    let mut others = whereabouts(&directory, &registrar.announced.borrow());
    others.remove(&credentials.node());
    // All at once: one may be away, another one as new to the authority as this node.
    let mut asked = JoinSet::new();
    for at in others.into_values() {
        let key = files.node_key().map_err(|error| error.to_string())?;
        let (credentials, wanted) = (Arc::clone(credentials), wanted.clone());
        asked.spawn(async move { join::renew(&credentials, &wanted, &at, key, ASK_TIMEOUT).await });
    }
    while let Some(Ok(answer)) = asked.join_next().await {
        match answer {
            Ok((_, Some(authority))) => return signer.take(Arc::new(authority)).await,
            Ok((_, None)) => {}
            Err(error) => missing = format!("{missing}; {error}"),
        }
    }
    Err(missing)
}

/// Waits until the clock on the wall is set, for `most` at the longest: what counted by it may not
/// any more. Also ends when the machine slept.
async fn until_clock_is_set(wall: &(dyn Fn() -> Time + Send + Sync), most: Duration) {
    let (began, shown) = (Instant::now(), wall());
    loop {
        let passed = began.elapsed();
        let expected = shown.0 + u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
        if passed >= most || wall().0.abs_diff(expected) > CLOCK_SET_MILLIS {
            return;
        }
        tokio::time::sleep(until_next_look().min(most.saturating_sub(passed))).await;
    }
}

/// The time until the certificates are looked at again, unless the clock is set.
fn renew_in(due: Time, now: Time) -> Duration {
    match due.0.saturating_sub(now.0) {
        0 => RENEW_AGAIN,
        millis => Duration::from_millis(millis).min(RENEW_PERIOD),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_clock_that_is_set_is_noticed_at_once() {
        const HOUR: Duration = Duration::from_secs(3600);
        for millis in [1, 50 * 365 * 24 * 3_600_000] {
            let looks = AtomicU64::new(0);
            // Right at the first look, set from the third one on.
            let wall = || match looks.fetch_add(1, Ordering::Relaxed) {
                0 | 1 => Time(25 * 365 * 24 * 3_600_000),
                _ => Time(millis),
            };
            let waited = timeout(HOUR / 60, until_clock_is_set(&wall, HOUR)).await;
            assert!(waited.is_ok());
            assert_eq!(looks.into_inner(), 3);
        }
        let right = Time(7);
        until_clock_is_set(&|| right, Duration::from_millis(5)).await;
    }
}
