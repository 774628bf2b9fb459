//! Rotates the cluster's certificate authority (CA) without downtime.
//!
//! Links stay up, because nodes identify each other by their own keys. Each node fetches the new CA
//! key and signs its own certificate (`renewal.rs`).
//!
//! Invariants:
//! - The new key is on this node's disk before the rows refer to it, and is never stored in a row.
//! - A node gets the key only with the rows that refer to it, so it knows all previously removed
//!   nodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};
use warren_cluster_core::ids::{NodeId, Time};
use warren_cluster_core::members::{FormerAuthority, KEYS_SINCE};

use crate::administration::Refused;
use crate::cluster::Cluster;
use crate::tls::{self, Authority, CertificateDer, Fingerprint};

/// How long nodes that answer are waited for to show the new authority.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(15);
const SPREAD_PERIOD: Duration = Duration::from_millis(50);

const KEY_IS_LACKING: &str = "this node lacks the cluster CA key (tls/ca.key), so it cannot admit \
                              nodes or renew certificates until it has fetched the key from \
                              another node. If all nodes have lost the key, run `warren cluster \
                              rotate-authority`";

/// The cluster's authority, and how far it has spread.
#[derive(Debug)]
pub struct RotationStatus {
    pub certificate: CertificateDer<'static>,
    /// Members that do not answer, or show a former one.
    pub pending: Vec<NodeId>,
}

impl Cluster {
    /// The authority that the rows name.
    ///
    /// # Errors
    /// When this node has no definitions yet.
    pub async fn authority(&self) -> Result<RotationStatus, Refused> {
        let directory = self.directory();
        let unknown = || Refused::Unavailable("this node has no definitions yet".to_owned());
        let row = directory.authority.as_ref().ok_or_else(unknown)?;
        let certificate = CertificateDer::from(row.value.certificate.to_vec());
        let fingerprint = Fingerprint::of(&certificate);
        let mut asked = JoinSet::new();
        for (node, _) in directory.members() {
            let (rpc, answers) = (Arc::clone(&self.rpc), self.answers(node));
            asked.spawn(async move {
                let shows = answers && rpc.shows(node, fingerprint).await;
                (!shows).then_some(node)
            });
        }
        let mut pending: Vec<NodeId> = asked.join_all().await.into_iter().flatten().collect();
        pending.sort_unstable();
        Ok(RotationStatus {
            certificate,
            pending,
        })
    }

    /// What operators have to know of a node that cannot sign, if this is one.
    #[must_use]
    pub fn authority_warning(&self) -> Option<&'static str> {
        let lacks = self.registrar.signer.authority(&self.directory()).is_err();
        lacks.then_some(KEY_IS_LACKING)
    }

    /// Replaces the authority, and withdraws all join tokens. Waits for the nodes that answer.
    ///
    /// # Errors
    /// When not all nodes are upgraded, or the key or the rows cannot be written.
    pub async fn rotate_authority(&self) -> Result<RotationStatus, Refused> {
        let registrar = &self.registrar;
        let busy = || Refused::NotNow("another CA rotation is in progress".to_owned());
        let _turn = registrar.rotation.try_lock().map_err(|_| busy())?;
        let failed = |error: tls::Error| Refused::Unavailable(error.to_string());
        let now = (registrar.wall)();
        let next = Arc::new(Authority::generate(registrar.cluster, now).map_err(failed)?);
        let before = self.directory();
        // The one that is here and not the row's: that one's key may be lost with the node that
        // made it.
        let former = registrar
            .signer
            .held()
            .map(|held| former(&held, &next, now));
        let certificate = next.certificate().clone();
        let transaction =
            before.replace_authority(&certificate, former.transpose().map_err(failed)?);
        let is_upgraded = before
            .cluster
            .as_ref()
            .is_some_and(|it| it.value.version >= KEYS_SINCE);
        let mixed = || {
            Refused::NotNow(
                "CA rotation is not supported until all nodes of the cluster have been upgraded"
                    .to_owned(),
            )
        };
        let transaction = transaction.filter(|_| is_upgraded).ok_or_else(mixed)?;
        let replaces = before.authority.as_ref().ok_or_else(mixed)?.version;
        registrar
            .signer
            .stage(next, replaces)
            .await
            .map_err(Refused::Unavailable)?;
        let decided = registrar.transact(transaction, |it| it.authority != before.authority);
        let after = decided.await.map_err(Refused::Unavailable)?;
        if after
            .authority
            .as_ref()
            .is_none_or(|it| it.value.certificate != certificate[..])
        {
            return Err(busy());
        }
        // Nodes that take longer are named.
        let _ = timeout(SPREAD_TIMEOUT, self.until_spread()).await;
        self.authority().await
    }

    async fn until_spread(&self) {
        let mut period = interval(SPREAD_PERIOD);
        let is_on_its_way = |it: RotationStatus| it.pending.iter().any(|node| self.answers(*node));
        while self.authority().await.is_ok_and(is_on_its_way) {
            period.tick().await;
        }
    }
}

fn former(held: &Authority, next: &Authority, now: Time) -> Result<FormerAuthority, tls::Error> {
    Ok(FormerAuthority {
        certificate: Bytes::copy_from_slice(held.certificate()),
        cross_signed: Bytes::copy_from_slice(&held.cross_sign(next, now)?),
    })
}
