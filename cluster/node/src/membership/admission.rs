//! Admits new nodes to the cluster, based on the rows of shard 0. Any node can handle a request.
//!
//! Invariants:
//! - One transaction uses the token, allocates the node id and assigns the replica of shard 0. The
//!   response is sent after it commits.
//! - A key that was already admitted gets the same response without using the token again.
//! - A node that joins with the cluster secret replaces an unreachable member of the same name.
//! - A refused request changes nothing.

use std::collections::BTreeSet;
use std::future::Future;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId, Time};
use warren_cluster_core::members::{self, Directory, Node, NodeState, OLDEST_CLUSTER_VERSION};
use warren_cluster_core::rows::{Transaction, Version};

use crate::driver::weak_lane::Lane;
use crate::join::token::{ADDRESSES_LIMIT, Grant, IssueError, JoinToken, Secret};
use crate::join::{Admission, Admitted, Peer, Refusal, Request, Signed, not_a_member};
use crate::membership::announced::{Announced, Rows, member_addresses};
use crate::membership::secret::{ClusterSecret, Purpose, SECRET_TOKEN};
use crate::membership::vacancies::Vacancies;
use crate::tls::signer::Signer;
use crate::tls::{
    self, CertificateAuthority, CertificateDer, ClusterId, Fingerprint, Identity, SignRequest,
};

/// The time limit for a commit. It is short enough for a joining node to try another member.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of stored join tokens.
const TOKENS_MAX: usize = 1000;

/// Admits new nodes, and signs the certificates of members.
pub(crate) struct Registrar {
    pub(crate) lane: Arc<dyn Lane>,
    pub(crate) cluster: ClusterId,
    pub(crate) signer: Signer,
    pub(crate) directory: watch::Receiver<Arc<Directory>>,
    pub(crate) wall: Arc<dyn Fn() -> Time + Send + Sync>,
    pub(crate) reachable: watch::Receiver<BTreeSet<NodeId>>,
    pub(crate) secret: Option<ClusterSecret>,
    pub(crate) vacancies: Mutex<Vacancies>,
    /// Addresses that nodes have announced, and that shard 0 may not have yet.
    pub(crate) announced: watch::Sender<Announced>,
    /// Serialises this node's admissions, which would otherwise conflict with each other.
    pub(crate) admitting: tokio::sync::Mutex<()>,
    /// Serialises changes of the certificate in `DATA/admin`.
    pub(crate) local_admin: tokio::sync::Mutex<()>,
    /// Serialises CA rotations, because there is only one file for the next key.
    pub(crate) rotation: tokio::sync::Mutex<()>,
}

/// Why a join token could not be created.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("a join token needs at least 1 use and a lifetime above 0")]
    Useless,
    #[error(
        "the limit of {TOKENS_MAX} active join tokens is reached; revoke some with `warren cluster \
         token-revoke`"
    )]
    TooMany,
    #[error("cannot store the join token: {0}")]
    Unavailable(String),
}

impl Registrar {
    pub(crate) fn new(
        lane: Arc<dyn Lane>,
        signer: Signer,
        directory: watch::Receiver<Arc<Directory>>,
        reachable: watch::Receiver<BTreeSet<NodeId>>,
        secret: Option<ClusterSecret>,
        wall: Arc<dyn Fn() -> Time + Send + Sync>,
    ) -> Self {
        Self {
            lane,
            cluster: signer.cluster,
            signer,
            directory,
            wall,
            reachable,
            secret,
            vacancies: Mutex::default(),
            announced: watch::Sender::default(),
            admitting: tokio::sync::Mutex::default(),
            local_admin: tokio::sync::Mutex::default(),
            rotation: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn directory(&self) -> Arc<Directory> {
        self.directory.borrow().clone()
    }

    /// Proposes a transaction and waits until `decided` holds.
    pub(crate) async fn transact(
        &self,
        transaction: Transaction,
        decided: impl FnMut(&Directory) -> bool,
    ) -> Result<Arc<Directory>, String> {
        let mut decided = decided;
        let mut directory = self.directory.clone();
        self.lane.transact(transaction);
        let waited = directory.wait_for(|directory| decided(directory));
        match tokio::time::timeout(DECISION_TIMEOUT, waited).await {
            Ok(Ok(directory)) => Ok(directory.clone()),
            Ok(Err(_)) => Err("the node is shutting down".to_owned()),
            Err(_) => Err("a majority of the voters of shard 0 does not respond".to_owned()),
        }
    }

    /// Creates a token that admits `uses` nodes within `lifetime`.
    pub(crate) async fn create_token(
        &self,
        uses: u32,
        lifetime: Duration,
        own: &[String],
    ) -> Result<JoinToken, TokenError> {
        let millis = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        if uses == 0 || millis == 0 {
            return Err(TokenError::Useless);
        }
        let directory = self.directory();
        let unavailable = || TokenError::Unavailable("this node has no definitions yet".to_owned());
        let authority = directory.authority.as_ref().ok_or_else(unavailable)?;
        let authority = CertificateDer::from(&authority.value.certificate[..]);
        let mut addresses = own.to_vec();
        let others = directory.members().flat_map(|(_, node)| &node.addresses);
        for address in others {
            if !addresses.contains(address) && addresses.len() < ADDRESSES_LIMIT {
                addresses.push(address.clone());
            }
        }
        let token = JoinToken::issue(self.cluster, Fingerprint::of(&authority), addresses)?;
        let now = (self.wall)();
        let grant = Grant::new(&token, uses, Time(now.0.saturating_add(millis)));
        let tokens_to_delete = tokens_to_delete(&directory, now).ok_or(TokenError::TooMany)?;
        let id = token.id.0;
        let transaction = directory.put_grant(id, grant.encode().into(), &tokens_to_delete);
        self.transact(transaction, |directory| directory.grants.contains_key(&id))
            .await
            .map_err(TokenError::Unavailable)?;
        Ok(token)
    }

    /// The cluster's CA, including its private key.
    pub(crate) fn authority(
        &self,
        directory: &Directory,
    ) -> Result<Arc<CertificateAuthority>, Refusal> {
        let authority = self.signer.authority(directory);
        authority.map_err(Refusal::Unavailable)
    }

    /// Signs a member's certificate.
    fn sign(&self, node: NodeId, key: &SignRequest) -> Result<Signed, Refusal> {
        let directory = self.directory();
        let authority = self.authority(&directory)?;
        match directory.nodes.get(&node) {
            Some(row) if row.value.is_member() => {}
            _ => return Err(not_a_member(node)),
        }
        let signed = authority.sign_node(
            node,
            key,
            (self.wall)(),
            CertificateAuthority::NODE_LIFETIME_MS,
        );
        let signed = signed.map_err(|error: tls::Error| Refusal::Unavailable(error.to_string()))?;
        Ok((signed, authority))
    }

    async fn decide(&self, request: Request) -> Result<Admitted, Refusal> {
        let _guard = self.admitting.lock().await;
        loop {
            let directory = self.directory();
            let Some(next) = &directory.next else {
                let cause = "this node has no definitions yet".to_owned();
                return Err(Refusal::Unavailable(cause));
            };
            if let Some((node, row)) = directory.node_of(request.key.public_key()) {
                if !row.is_member() {
                    return Err(not_a_member(node));
                }
                return self.admitted(node, &request.key, &directory);
            }
            check_version(&directory, request.cluster_version)?;
            let admission = match request.token {
                SECRET_TOKEN => self.admit_by_secret(&directory, &request)?,
                _ => self.admit_by_token(&directory, &request)?,
            };
            let Some(admission) = admission else {
                return Err(Refusal::Unavailable(
                    "the cluster has run out of node IDs".to_owned(),
                ));
            };
            let (token, before) = (request.token.0, versions(&directory, request.token.0));
            debug_assert!(before[0] == Some(next.version));
            // Either this transaction commits or a conflicting one does. The next iteration finds
            // out.
            self.transact(admission.transaction, |directory| {
                versions(directory, token) != before
            })
            .await
            .map_err(Refusal::Unavailable)?;
        }
    }

    fn admit_by_token(
        &self,
        directory: &Directory,
        request: &Request,
    ) -> Result<Option<members::Admission>, Refusal> {
        let grant = directory.grants.get(&request.token.0);
        let grant = grant.and_then(|row| Grant::decode(&row.value));
        let grant = grant.ok_or(Refusal::UnknownToken)?;
        let spent = grant.spend(&request.secret, (self.wall)())?;
        Ok(directory.admit(
            &self.row_of(request),
            request.token.0,
            spent.encode().into(),
        ))
    }

    fn admit_by_secret(
        &self,
        directory: &Directory,
        request: &Request,
    ) -> Result<Option<members::Admission>, Refusal> {
        if !self.accepts(Purpose::Join, &request.secret) {
            return Err(Refusal::UnknownToken);
        }
        // A node without a leader refuses. It may be partitioned, and would not know that a member
        // with the same name is running.
        if self.lane.is_behind() {
            let cause = "the definitions have no leader; start a majority of the nodes, or run \
                         `warren cluster recover` if their data is lost";
            return Err(Refusal::Unavailable(cause.to_owned()));
        }
        let own = self.lane.definitions().and_then(|it| it.replica);
        let is_running =
            |id| own.is_some_and(|own| own.node() == id) || self.reachable.borrow().contains(&id);
        let predecessor = predecessor(directory, &request.name, is_running)?;
        Ok(directory.admit_in_place_of(&self.row_of(request), predecessor))
    }

    /// Whether `proof` was derived from this node's cluster secret.
    pub(crate) fn accepts(&self, purpose: Purpose, proof: &Secret) -> bool {
        let secret = self.secret.as_ref();
        secret.is_some_and(|secret| secret.proof(purpose, self.cluster) == *proof)
    }

    fn row_of(&self, request: &Request) -> Node {
        Node {
            name: request.name.clone(),
            zone: request.zone.clone(),
            addresses: request.addresses.clone(),
            amqp: Vec::new(),
            http: Vec::new(),
            state: NodeState::Active,
            joined: (self.wall)(),
            key: Bytes::copy_from_slice(request.key.public_key()),
        }
    }

    fn admitted(
        &self,
        node: NodeId,
        key: &SignRequest,
        directory: &Directory,
    ) -> Result<Admitted, Refusal> {
        let unavailable =
            |what: &str| Refusal::Unavailable(format!("this node has no record of {what} yet"));
        let cluster = directory.cluster.as_ref();
        let cluster = cluster.ok_or_else(|| unavailable("the cluster"))?;
        let row = directory.replicas.get(&ShardId::DEFINITIONS);
        let replica: Option<ReplicaId> = row.and_then(|row| row.value.on(node));
        let peers = directory.members().filter(|(id, _)| *id != node);
        let (certificate, authority) = self.sign(node, key)?;
        Ok(Admitted {
            node,
            replica: replica.ok_or_else(|| unavailable("the node's replica"))?,
            authority,
            certificate,
            shards: cluster.value.shards,
            peers: peers
                .map(|(id, node)| (id, node.addresses.clone()))
                .collect(),
        })
    }
}

impl Registrar {
    /// Records the peers that a member has reported.
    pub(crate) fn record_peers(&self, mut reported: Vec<Peer>, me: NodeId) {
        reported.retain(|peer| peer.node != me);
        // The rows are read second, so that they are at least as new as this flag implies.
        let may_be_old = self.lane.is_behind();
        let directory = &self.directory();
        let rows = Rows {
            directory,
            may_be_old,
        };
        self.announced
            .send_if_modified(|announced| announced.record_peers(reported, &rows));
    }

    /// Records the addresses of an authenticated node, and returns the other members. The caller
    /// may have been down when the current leader of the definitions joined.
    pub(crate) fn record_announcement(
        &self,
        caller: Identity,
        addresses: Vec<String>,
        source: Option<IpAddr>,
    ) -> Result<Vec<Peer>, Refusal> {
        let may_be_old = self.lane.is_behind();
        let directory = &self.directory();
        let rows = Rows {
            directory,
            may_be_old,
        };
        let (node, mut recorded) = (caller.node, Ok(false));
        self.announced.send_if_modified(|announced| {
            let is_anothers = rows.have_keys()
                && announced
                    .keys()
                    .get(&node)
                    .is_some_and(|key| !caller.has_key(key));
            recorded = if is_anothers || caller.is_forged(directory) {
                Err(not_a_member(node))
            } else {
                announced.record_announcement(node, addresses, &rows)
            };
            let has_moved =
                recorded.is_ok() && source.is_some_and(|it| announced.observe(node, it));
            has_moved || matches!(recorded, Ok(true))
        });
        recorded?;
        let announced = self.announced.borrow();
        let mut others = member_addresses(directory, &announced);
        others.remove(&node);
        let others = others.into_iter().map(|(node, addresses)| {
            // The caller and this peer may both have moved, and not find each other through DNS.
            let mut addresses = announced.with_observed(node, addresses);
            addresses.truncate(ADDRESSES_LIMIT);
            let row = directory.nodes.get(&node);
            let key = row.map_or_else(Bytes::new, |row| row.value.key.clone());
            Peer {
                node,
                addresses,
                key,
            }
        });
        Ok(others.collect())
    }

    /// Forgets the nodes without a row once this node has all rows.
    pub(crate) fn forget_newer(&self) {
        if !self.lane.is_behind() {
            let directory = self.directory();
            self.announced
                .send_modify(|announced| announced.forget_rowless(&directory));
        }
    }
}

/// The member that a new node of this name replaces. A name that is in use is refused.
fn predecessor(
    directory: &Directory,
    name: &str,
    is_running: impl Fn(NodeId) -> bool,
) -> Result<Option<NodeId>, Refusal> {
    let namesakes = directory.members().filter(|(_, row)| row.name == name);
    let namesakes =
        namesakes.filter(|(id, row)| row.state != NodeState::Leaving || is_running(*id));
    match Vec::from_iter(namesakes.map(|(id, _)| id))[..] {
        [] => Ok(None),
        [id] if !is_running(id) => Ok(Some(id)),
        [id, ..] => Err(Refusal::NotAdmitted(format!(
            "node {id} is already named {name}; stop that node, or set another warren.node_name"
        ))),
    }
}

/// The tokens to delete so that a new one fits, or `None` if too few have expired or are used up.
/// The oldest go first, and only if necessary, because the clock may be wrong.
fn tokens_to_delete(directory: &Directory, now: Time) -> Option<Vec<u64>> {
    let excess = (directory.grants.len() + 1).saturating_sub(TOKENS_MAX);
    let known = directory.grants.iter();
    let known = known.map(|(token, row)| (Grant::decode(&row.value), *token));
    let over = known.filter_map(|(grant, token)| match grant {
        Some(grant) if grant.expires > now && grant.uses_left > 0 => None,
        Some(grant) => Some((grant.expires, token)),
        None => Some((Time(0), token)),
    });
    let mut over: Vec<_> = over.collect();
    over.sort_unstable();
    let tokens_to_delete: Vec<u64> = over.into_iter().take(excess).map(|it| it.1).collect();
    (tokens_to_delete.len() == excess).then_some(tokens_to_delete)
}

/// The versions of the rows that an admission depends on. If one changes, the admission has either
/// committed or is in conflict.
fn versions(directory: &Directory, token: u64) -> [Option<Version>; 4] {
    let replicas = directory.replicas.get(&ShardId::DEFINITIONS);
    [
        directory.next.as_ref().map(|row| row.version),
        directory.grants.get(&token).map(|row| row.version),
        replicas.map(|row| row.version),
        directory.nodes.values().map(|row| row.version).max(),
    ]
}

/// Checks that a node which supports cluster versions up to `theirs` may join.
fn check_version(directory: &Directory, theirs: u32) -> Result<(), Refusal> {
    let version = directory.cluster.as_ref().map(|row| row.value.version);
    let ours = version.unwrap_or(0).max(OLDEST_CLUSTER_VERSION);
    if theirs < ours {
        return Err(Refusal::TooOld { ours, theirs });
    }
    Ok(())
}

impl Admission for Registrar {
    fn admit<'a>(
        &'a self,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Admitted, Refusal>> + Send + 'a>> {
        Box::pin(self.decide(request))
    }

    fn renew<'a>(
        &'a self,
        caller: Identity,
        key: SignRequest,
    ) -> Pin<Box<dyn Future<Output = Result<Signed, Refusal>> + Send + 'a>> {
        Box::pin(async move {
            let signed = self.sign(caller.node, &key)?;
            // This is checked after signing, because the node's row may arrive between the two
            // checks.
            if caller.is_forged(&self.directory()) {
                return Err(not_a_member(caller.node));
            }
            Ok(signed)
        })
    }

    fn announced(
        &self,
        caller: Identity,
        addresses: Vec<String>,
        source: Option<IpAddr>,
    ) -> Result<Vec<Peer>, Refusal> {
        self.record_announcement(caller, addresses, source)
    }
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::members::{Cluster, Versioned};

    use super::*;

    #[test]
    fn expired_tokens_are_deleted_only_at_the_limit() {
        let mut directory = Directory::default();
        let authority = Fingerprint([7; 32]);
        let mut add = |id: u64, uses: u32, expires: u64| {
            let token = JoinToken::issue(ClusterId(7), authority, vec!["a:1".to_owned()]);
            let grant = Grant::new(&token.expect("a token"), uses, Time(expires));
            let value = Bytes::from(grant.encode());
            let version = Version(1);
            let row = Versioned { value, version };
            directory.grants.insert(id, row);
            // Even a clock that is far ahead deletes no token before the limit is reached.
            (
                tokens_to_delete(&directory, Time(u64::MAX)),
                tokens_to_delete(&directory, Time(500)),
            )
        };
        for id in 1..TOKENS_MAX as u64 {
            let kept = Some(Vec::new());
            assert_eq!(add(id, 1, 2000 - id), (kept.clone(), kept));
        }
        let full = add(5000, 1, 9000);
        assert_eq!(full, (Some(vec![999]), None));
        assert_eq!(add(5, 0, 9000).1, Some(vec![5]), "it is used up");
    }

    #[test]
    fn admission_is_retried_when_the_replicas_of_shard_0_change() {
        let mut directory = Directory::default();
        let before = versions(&directory, 1);
        let (value, version) = (members::Replicas::default(), Version(2));
        let row = Versioned { value, version };
        directory.replicas.insert(ShardId::DEFINITIONS, row);
        assert_ne!(versions(&directory, 1), before);
    }

    #[test]
    fn node_older_than_the_previous_release_is_refused_by_an_older_cluster() {
        let version = Version(1);
        let value = Cluster {
            id: 7,
            name: "c".to_owned(),
            shards: 1,
            version: 3,
            created_at: Time(0),
        };
        let directory = Directory {
            cluster: Some(Versioned { value, version }),
            ..Directory::default()
        };
        let (ours, theirs) = (OLDEST_CLUSTER_VERSION, OLDEST_CLUSTER_VERSION - 1);
        let too_old = Refusal::TooOld { ours, theirs };
        assert_eq!(check_version(&directory, theirs), Err(too_old));
        assert_eq!(check_version(&directory, ours), Ok(()));
        assert_eq!(check_version(&directory, ours + 1), Ok(()));
    }
}
