//! Decides which keys this node trusts. A peer is identified by the public key in its row, or by a
//! key that a member has announced. Other callers need the CA's signature, which never makes them
//! peers.
//!
//! Invariants:
//! - A caller that uses the name of a node with a row must have that row's key. The CA key is not
//!   enough to impersonate a current or former node.
//! - A wrong clock or an expired certificate does not disconnect such a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{Error, RootCertStore};
use sha2::{Digest as _, Sha256};
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::{AdminKey, Authority as AuthorityRow, Directory, KEYS_SINCE};

use super::verify::{checked, fault, node_of_chain};
use super::{ClusterId, Name, NameFault};
use crate::listener::Identity;

/// The cluster as this node knows it.
#[derive(Debug)]
pub(crate) struct Trust {
    pub(super) cluster: ClusterId,
    /// The authority that signed what this side shows.
    authority: ArcSwap<CertificateDer<'static>>,
    /// As the definitions have it: ahead of that one until this node has the new key.
    row: ArcSwapOption<AuthorityRow>,
    nodes: ArcSwap<BTreeMap<NodeId, Known>>,
    /// Administrators whose rows say until when they count.
    people: ArcSwap<BTreeSet<AdminKey>>,
    /// The keys of nodes without a row, as members have told them.
    newer: ArcSwap<BTreeMap<NodeId, Bytes>>,
}

/// A node that has a row.
#[derive(Debug)]
struct Known {
    key: Bytes,
    is_member: bool,
    /// No other key counts.
    is_pinned: bool,
}

impl Trust {
    /// Knows the authority alone.
    pub(super) fn new(
        cluster: ClusterId,
        authority: &CertificateDer<'static>,
    ) -> Result<Self, super::Error> {
        let readable = RootCertStore::empty().add(authority.clone());
        readable.map_err(super::Error::tls("trust the cluster CA"))?;
        Ok(Self {
            cluster,
            authority: ArcSwap::from_pointee(authority.clone()),
            row: ArcSwapOption::empty(),
            nodes: ArcSwap::default(),
            people: ArcSwap::default(),
            newer: ArcSwap::default(),
        })
    }

    pub(super) fn authority(&self) -> CertificateDer<'static> {
        CertificateDer::clone(&self.authority.load())
    }

    pub(super) fn set_authority(&self, authority: CertificateDer<'static>) {
        self.authority.store(Arc::new(authority));
    }

    /// What the former authority has signed for this one.
    pub(super) fn cross_signed(&self, authority: &[u8]) -> Option<CertificateDer<'static>> {
        let row = self
            .row
            .load_full()
            .filter(|row| row.certificate == authority)?;
        Some(row.former.as_ref()?.cross_signed.to_vec().into())
    }

    /// Whether its row alone decides, call by call: who is refused there is told why.
    pub(super) fn is_a_persons(&self, certificate: &CertificateDer<'_>) -> bool {
        public_key(certificate).is_ok_and(|key| self.people.load().contains(&admin_key(&key)))
    }

    /// Whose signatures get an administrator as far as the question for its row.
    pub(super) fn admin_roots(&self) -> RootCertStore {
        let mut all = vec![self.authority()];
        if let Some(row) = &*self.row.load() {
            all.push(row.certificate.to_vec().into());
            all.extend(row.former.iter().map(|it| it.certificate.to_vec().into()));
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(all);
        roots
    }

    /// Goes by these rows from now on. A cluster of version 1 may have nodes that lost the keys in
    /// theirs: there the authority's signature counts, too. The key does in any case: a node whose
    /// rows are old may have missed a rotation.
    pub(super) fn know(&self, directory: &Directory) {
        let version = directory.cluster.as_ref().map(|row| row.value.version);
        let is_pinned = version.is_some_and(|version| version >= KEYS_SINCE);
        let nodes = directory.nodes.iter().map(|(id, row)| {
            let known = Known {
                key: row.value.key.clone(),
                is_member: row.value.is_member(),
                is_pinned,
            };
            (*id, known)
        });
        self.nodes.store(Arc::new(nodes.collect()));
        let people = directory
            .admins
            .iter()
            .filter(|(_, row)| row.value.until.is_some());
        self.people
            .store(Arc::new(people.map(|(key, _)| *key).collect()));
        let row = directory.authority.as_ref();
        self.row.store(row.map(|row| Arc::new(row.value.clone())));
    }

    /// Goes by these keys where there is no row.
    pub(super) fn hear_of(&self, newer: BTreeMap<NodeId, Bytes>) {
        self.newer.store(Arc::new(newer));
    }

    /// Whether the cluster has removed this node: it is to learn that, and nothing else.
    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        let nodes = self.nodes.load();
        nodes.get(&node).is_some_and(|known| !known.is_member)
    }

    /// Whether the node has become known by another key since its handshake.
    pub(crate) fn is_forged(&self, shown: &Identity) -> bool {
        match self.nodes.load().get(&shown.node) {
            Some(known) => known.is_pinned && !shown.has_key(&known.key),
            None => self
                .newer
                .load()
                .get(&shown.node)
                .is_some_and(|key| !shown.has_key(key)),
        }
    }

    /// The node that a certificate is of.
    pub(super) fn node(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<NodeId, Error> {
        if let Name::Node { node, .. } = checked(certificate, self.cluster)? {
            let (nodes, newer) = (self.nodes.load(), self.newer.load());
            let key = nodes.get(&node).map(|known| (&known.key, known.is_pinned));
            match key.or_else(|| Some((newer.get(&node)?, true))) {
                Some((key, _)) if public_key(certificate).map_err(fault)? == *key => {
                    return Ok(node);
                }
                Some((_, true)) => return Err(fault(NameFault::WrongKey(node))),
                _ => {}
            }
        }
        node_of_chain(
            &self.authority.load(),
            self.cluster,
            certificate,
            intermediates,
            now,
        )
    }
}

/// What the rows call an administrator by, whose public key this is.
pub(crate) fn admin_key(public_key: &[u8]) -> AdminKey {
    AdminKey(Sha256::digest(public_key).into())
}

/// The public key that a certificate is for, as [`SignRequest::public_key`] gives it.
///
/// [`SignRequest::public_key`]: super::SignRequest::public_key
pub(crate) fn public_key(certificate: &CertificateDer<'_>) -> Result<Bytes, NameFault> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    let (_, parsed) = parsed.map_err(|_| NameFault::Unreadable)?;
    let key = &parsed.public_key().subject_public_key.data;
    Ok(Bytes::copy_from_slice(key))
}
