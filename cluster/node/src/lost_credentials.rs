//! Restores files that are missing from `DATA/tls`.
//!
//! - The CA certificate comes from the rows. A node with the CA key signs its own certificate.
//! - The CA key comes from another member ([`crate::renewal`]).
//! - The node's own key identifies it to its peers. Without that key, it must join again.
//! - A single node regenerates any missing file. If the CA key is lost, it creates a new CA.

use std::time::Duration;

use tokio::time::timeout;
use warren_cluster_core::machine::Machine;

use crate::handle::Handle;
use crate::signing::logged;
use crate::tls::{self, Authority, CertificateDer, Files, NodeKeys};

/// How long a node that is alone may take to lead itself.
const ALONE_WITHIN: Duration = Duration::from_secs(5);
const ALONE_PERIOD: Duration = Duration::from_millis(20);

/// What to do about a key that nobody has.
const JOIN_ANEW: &str = "the node's key is lost (tls/node.key), so other nodes cannot authenticate \
                         it: run `warren node remove` on another node, then join again with an \
                         empty data directory. If the other nodes have no majority without this \
                         node, as in a two-node cluster, recover their shards first (`warren shard \
                         recover`)";

/// What to do about certificates that nobody here can sign.
const NOBODY_SIGNS: &str = "the node's certificate and the cluster CA key are lost (tls/node.pem, \
                            tls/ca.key): copy tls/ca.key from another node, or start with --join \
                            and a token";

/// The keys of a node that has its place in a cluster.
///
/// # Errors
/// The cause, where they cannot be had.
pub(crate) async fn found_again<M, T>(
    handle: &Handle<M, T>,
    files: &Files,
) -> Result<NodeKeys, String>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    let text = |error: tls::Error| error.to_string();
    let (cluster, node, now) = (handle.cluster(), handle.node(), handle.now().wall);
    let directory = || handle.shared().peers.directory.borrow().clone();
    if let Some(row) = &directory().authority {
        let certificate = CertificateDer::from(row.value.certificate.to_vec());
        files.restore_authority(&certificate).map_err(text)?;
        // A rotation was cut short.
        if let Some(staged) = files.staged_authority(cluster, &certificate) {
            files.store_authority(&staged).map_err(text)?;
        }
        if let Some(logged) = logged(cluster, &row.value)?
            && matches!(files.authority(cluster), Ok(None))
        {
            files.store_authority(&logged).map_err(text)?;
        }
    }
    // One that cannot be read is not lost.
    let signs = || !matches!(files.authority(cluster), Ok(None));
    // There is no row yet where the founding was cut short.
    let is_alone = || match directory().members().count() {
        0 => handle.is_first(),
        count => count == 1,
    };
    let kept = match files.sign_again(cluster, node, now).map_err(text)? {
        Some(keys) if signs() || !is_alone() => return Ok(keys),
        kept => kept,
    };
    let leads = async {
        let mut period = tokio::time::interval(ALONE_PERIOD);
        while handle.is_behind() {
            period.tick().await;
        }
    };
    // Before it leads it may lack the rows of others.
    let leads = timeout(ALONE_WITHIN, leads).await.is_ok();
    if !leads || !is_alone() {
        let lost = if files.is_cut_short() {
            NOBODY_SIGNS
        } else {
            JOIN_ANEW
        };
        return kept.ok_or_else(|| lost.to_owned());
    }
    if let Some(authority) = files.authority(cluster).map_err(text)? {
        tracing::warn!("the node's key was lost; generating a new key");
        let key = files.node_key().map_err(text)?;
        return files.sign_node(&authority, node, key, now).map_err(text);
    }
    tracing::warn!("the cluster CA key was lost; generating a new CA");
    let authority = Authority::generate(cluster, now).map_err(text)?;
    files.found_by(&authority, node, now).map_err(text)
}
