//! The token that the first node writes at its start, for those that are to join it.
//!
//! Its file goes when it lets nobody in any more: it is used up, withdrawn, or its hour is over.
//! What stays, in a file beside it, is the cluster that others have joined. The data folder may be
//! lost, and the node started as before: it knows by that file alone that it is missed.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::timeout;
use warren_cluster::cluster::Cluster;
use warren_cluster::files;
use warren_cluster::tls::ClusterId;
use warren_cluster::token::JoinToken;

use crate::config::Config;

/// Where nobody says how many nodes there are to be.
const USES: u32 = 64;
const LIFE: Duration = Duration::from_secs(3600);

/// Writes a new token to `path` unless all `expected` nodes are there, and sees to it that it goes.
pub(crate) async fn begin(
    cluster: &Arc<Cluster>,
    path: &Path,
    expected: Option<u16>,
) -> anyhow::Result<()> {
    let directory = cluster.directory();
    let row = directory
        .cluster
        .as_ref()
        .context("there is no cluster yet")?;
    let cluster_id = ClusterId(row.value.id);
    let left = fs::read_to_string(path).ok();
    let left = left.and_then(|text| JoinToken::parse(&text).ok());
    // A token that an earlier start left there says as much, until it is written over.
    if let Some(left) = left.as_ref().filter(|left| left.cluster != cluster_id) {
        note(path, left.cluster);
    }
    let missing = |all: u16| usize::from(all).saturating_sub(directory.members().count()) as u32;
    let token = match expected.map_or(USES, missing) {
        0 => left,
        // A second one would be good on when all are there.
        uses if expected.is_some()
            && left.as_ref().is_some_and(|it| lets_in(cluster, it, uses)) =>
        {
            left
        }
        uses => {
            let token = cluster.create_join_token(uses, LIFE).await;
            let token = token.context("cannot make the bootstrap token")?;
            let written = files::write(path, format!("{token}\n").as_bytes());
            written.with_context(|| format!("cannot write {}", path.display()))?;
            Some(token)
        }
    };
    let mut members = cluster.watch();
    let beside = path.to_owned();
    tokio::spawn(async move {
        let joined = members.wait_for(|directory| directory.members().count() > 1);
        if joined.await.is_ok() {
            note(&beside, cluster_id);
        }
    });
    if let Some(token) = token {
        tokio::spawn(end(
            Arc::downgrade(cluster),
            path.to_owned(),
            token,
            expected,
        ));
    }
    Ok(())
}

fn lets_in(cluster: &Cluster, token: &JoinToken, nodes: u32) -> bool {
    let mut tokens = cluster.join_tokens().into_iter();
    tokens.any(|(grant, _)| grant.id == token.id && grant.uses_left >= nodes)
}

/// The file that says whose first node writes its tokens to `path`.
fn note_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".cluster");
    name.into()
}

fn note(path: &Path, cluster: ClusterId) {
    let path = note_path(path);
    if let Err(error) = files::write(&path, format!("{cluster}\n").as_bytes()) {
        let path = path.display();
        tracing::warn!(%error, "cannot write {path}: the node is not warned when its disk is lost");
    }
}

/// The cluster whose first node this was, as far as anything outside of its data folder says so.
pub(crate) fn noted_cluster(config: &Config) -> Option<ClusterId> {
    let path = note_path(config.bootstrap_token_file.as_ref()?);
    let text = fs::read_to_string(path).ok()?;
    ClusterId::parse(text.trim())
}

/// Makes [`noted_cluster`] know of none.
///
/// # Errors
/// When the file is there and cannot be removed.
pub(crate) fn forget_cluster(config: &Config) -> anyhow::Result<()> {
    let Some(path) = &config.bootstrap_token_file else {
        return Ok(());
    };
    let path = note_path(path);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

async fn end(cluster: Weak<Cluster>, path: PathBuf, token: JoinToken, expected: Option<u16>) {
    loop {
        let Some(node) = cluster.upgrade() else {
            return;
        };
        let mut changes = node.watch();
        changes.mark_unchanged();
        let is_whole = expected.is_some_and(|all| node.directory().members().count() >= all.into());
        // Some have come by other tokens. What fails is tried again at the next change.
        if is_whole && lets_in(&node, &token, 1) {
            let _ = node.revoke_join_token(token.id).await;
        }
        let tokens = node.join_tokens();
        drop(node);
        let good = tokens.iter().find(|(grant, _)| grant.id == token.id);
        let Some((_, left)) = good else {
            break;
        };
        if let Ok(Err(_)) = timeout(*left, changes.changed()).await {
            return;
        }
    }
    // An operator may have put another one there.
    let is_there = fs::read_to_string(&path).is_ok_and(|text| text.trim() == token.to_string());
    if is_there && let Err(error) = fs::remove_file(&path) {
        tracing::warn!(%error, path = %path.display(), "a token that is over cannot be removed");
    }
}
