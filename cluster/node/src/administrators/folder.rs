//! Maintains the local administrator certificate in `DATA/admin`.
//!
//! Invariants:
//! - It is created once, and becomes valid as soon as the definitions can be changed. Failures are
//!   retried while the node runs.
//! - The CA key is needed only to create a certificate, not to register an existing one.
//! - The ten-year certificates of version 0.1.0, and copies of them, are accepted only for the
//!   lifetime of a current certificate.

use warren_cluster_core::ids::{NodeId, Time};
use warren_cluster_core::members::{AdminKey, Administrator};

use super::{enter, enter_folder, is_full, key_of};
use crate::admission::Registrar;
use crate::tls::{Authority, Files, on_disk};

/// Sees to the certificate in the folder of this node. True when it was made.
pub(crate) async fn keep(
    registrar: &Registrar,
    files: &Files,
    node: NodeId,
) -> Result<bool, String> {
    let _turn = registrar.admin_folder.lock().await;
    on_disk(files, Files::restore_authority_of_admin).await?;
    // First, and whatever comes of the rest: what is there counts.
    let entered = match old_key(registrar, files)? {
        Some(key) => enter_old(registrar, key, node).await,
        None => enter_folder(registrar, files, node).await,
    };
    let made = make_or_renew(registrar, files, node).await;
    if made == Ok(true) {
        enter_folder(registrar, files, node).await?;
    }
    entered.and(made)
}

async fn make_or_renew(registrar: &Registrar, files: &Files, node: NodeId) -> Result<bool, String> {
    let authority = match registrar.authority(&registrar.directory()) {
        Ok(authority) => authority,
        Err(_) if !files.lacks_admin() => return Ok(false),
        Err(why) => return Err(why.to_string()),
    };
    let now = (registrar.wall)();
    let Some(old) = old_key(registrar, files)? else {
        return on_disk(files, move |files| {
            files.renew_admin(&authority, now)?;
            files.make_admin(&authority, now)
        })
        .await;
    };
    let directory = registrar.directory();
    let row = directory.admins.get(&old);
    if row.is_none_or(|row| row.value.revoked.is_some()) {
        return Ok(false);
    }
    let new = authority.issue_admin(now, Authority::ADMIN_LIFE_MS);
    let new = new.map_err(|error| error.to_string())?;
    // Ahead of the file: whoever reads that is let in.
    enter(registrar, key_of(&new)?, node).await?;
    on_disk(files, move |files| files.store_admin(&new)).await?;
    Ok(false)
}

/// The key in the folder, if its certificate is one of version 0.1.0.
fn old_key(registrar: &Registrar, files: &Files) -> Result<Option<AdminKey>, String> {
    let old = files.old_admin().map_err(|error| error.to_string())?;
    let old = old.filter(|old| old.cluster == registrar.cluster);
    old.as_ref().map(key_of).transpose()
}

/// Lets a folder's certificate of version 0.1.0, and copies of it, go on for a while.
async fn enter_old(registrar: &Registrar, key: AdminKey, node: NodeId) -> Result<(), String> {
    let directory = registrar.directory();
    if directory.admins.contains_key(&key) {
        return Ok(());
    }
    let now = (registrar.wall)();
    let row = of_before(Some(node), now);
    let entered = registrar.transact(directory.put_admin(key, &row, now), |directory| {
        directory.admins.contains_key(&key)
    });
    entered.await.map(drop)
}

/// The row of a key that version 0.1.0 made a certificate for.
fn of_before(node: Option<NodeId>, now: Time) -> Administrator {
    Administrator {
        name: "from before the upgrade".to_owned(),
        node,
        made: now,
        until: Some(Time(now.0.saturating_add(Authority::ADMIN_LIFE_MS))),
        revoked: None,
    }
}

/// Lets a copy of a folder's certificate go on when the cluster is upgraded: it is shown while some
/// nodes are still of version 0.1.0, for which the authority's signature is enough.
pub(super) fn enter_copy(registrar: &Registrar, key: AdminKey) {
    let directory = registrar.directory();
    let now = (registrar.wall)();
    if is_full(&directory, now) {
        return;
    }
    let row = of_before(None, now);
    registrar.lane.transact(directory.put_admin(key, &row, now));
}
