//! A typed view of the cluster membership rows, and the transactions built from it.
//!
//! Every transaction requires the row versions that it read. The proposer can therefore tell the
//! outcome from the rows: either they contain its writes, or another transaction won.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::codec::{Value, grant_key, node_key, number, read_replicas_key, replicas_key, single};
use super::{
    AdminKey, Administrator, CertificateAuthority, Cluster, FormerCertificateAuthority,
    KEY_WAS_LOGGED, KEYS_SINCE, Next, Node, NodeState, ReadReplicas, Replicas, Versioned,
    all_shards, is_own, kind, steps,
};
use crate::ids::founding;
use crate::ids::{NodeId, ReplicaId, ShardId};
use crate::inbox::Input;
use crate::machine::Malformed;
use crate::rows::{Change, Precondition, RowKey, Transaction, Write};
use crate::status::ShardStatus;

/// The decoded rows of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Directory {
    pub cluster: Option<Versioned<Cluster>>,
    pub authority: Option<Versioned<CertificateAuthority>>,
    pub next: Option<Versioned<Next>>,
    pub nodes: BTreeMap<NodeId, Versioned<Node>>,
    /// The join tokens by id. Their grants are opaque here, and the join service interprets them.
    pub grants: BTreeMap<u64, Versioned<Bytes>>,
    pub replicas: BTreeMap<ShardId, Versioned<Replicas>>,
    pub read_replicas: BTreeMap<ShardId, Versioned<ReadReplicas>>,
    pub admins: BTreeMap<AdminKey, Versioned<Administrator>>,
}

/// The initial state of a new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bootstrap {
    pub cluster: Cluster,
    pub authority: CertificateAuthority,
    pub first: NodeId,
    pub node: Node,
}

/// The ids of a joining node, which are valid once the transaction has committed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Admission {
    pub node: NodeId,
    /// The node's replica of shard 0.
    pub replica: ReplicaId,
    pub transaction: Transaction,
}

/// The nodes that should host a shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Wanted {
    /// The first voter is the preferred leader.
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
}

impl Bootstrap {
    /// Writes the rows of a single-node cluster. It conflicts if a cluster already exists.
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        let shards = self.cluster.shards;
        let next = Next {
            node: NodeId(self.first.0 + 1),
            // The next replica number is above those of all the first node's initial replicas.
            replica: founding(ShardId(shards), self.first).0 as u32 + 1,
        };
        let mut writes = vec![
            put(single(kind::CLUSTER), &self.cluster),
            put(single(kind::AUTHORITY), &self.authority),
            put(single(kind::NEXT), &next),
            put(node_key(self.first), &self.node),
        ];
        writes.extend(all_shards(shards).map(|shard| {
            let replicas = Replicas {
                voters: vec![founding(shard, self.first)],
                ..Replicas::default()
            };
            put(replicas_key(shard), &replicas)
        }));
        Transaction {
            preconditions: vec![Precondition::Absent(single(kind::CLUSTER))],
            writes,
        }
    }
}

impl Directory {
    /// Applies the changes of shard 0 in order, and ignores the application's rows. Returns the
    /// shards whose replicas have changed.
    ///
    /// # Errors
    /// Reports the first row that this build cannot decode. That row keeps its previous value, and
    /// all other changes are still applied.
    pub fn apply(&mut self, changes: &[Change]) -> (BTreeSet<ShardId>, Result<(), Malformed>) {
        let mut moved = BTreeSet::new();
        let mut result = Ok(());
        for change in changes.iter().filter(|change| is_own(&change.row)) {
            if let Err(malformed) = self.apply_row(change, &mut moved) {
                result = result.and(Err(malformed));
            }
        }
        (moved, result)
    }

    /// Applies the changes of one step of this node's lane. Returns the inputs that add and remove
    /// the replicas of `node`.
    ///
    /// # Errors
    /// See [`Self::apply`].
    pub fn handle_changes<I, T>(
        &mut self,
        node: NodeId,
        changes: &[(ShardId, Vec<Change>)],
    ) -> (Vec<Input<I, T>>, Result<(), Malformed>) {
        let (mut replicas, mut result) = (Vec::new(), Ok(()));
        for (_, changes) in changes.iter().filter(|it| it.0 == ShardId::DEFINITIONS) {
            let (moved, applied) = self.apply(changes);
            result = result.and(applied);
            for shard in moved {
                let Some(row) = self.replicas.get(&shard) else {
                    continue;
                };
                let gone = { row.value.to_delete.iter() }.filter(|id| id.node() == node);
                let gone = gone.copied();
                replicas.extend(gone.map(|replica| Input::RemoveReplica { shard, replica }));
                let here = row.value.on(node);
                replicas.extend(here.map(|replica| Input::AddReplica { shard, replica }));
            }
        }
        (replicas, result)
    }

    fn apply_row(
        &mut self,
        change: &Change,
        moved: &mut BTreeSet<ShardId>,
    ) -> Result<(), Malformed> {
        match change.row.kind {
            kind::CLUSTER => self.cluster = read(change)?,
            kind::AUTHORITY => self.authority = read(change)?,
            kind::NEXT => self.next = read(change)?,
            kind::NODE => {
                let node = NodeId(u64::from_be_bytes(number(&change.row)?));
                set(&mut self.nodes, node, read(change)?);
            }
            kind::GRANT => {
                let token = u64::from_be_bytes(number(&change.row)?);
                let grant = change.value.clone().map(|value| Versioned {
                    value,
                    version: change.version,
                });
                set(&mut self.grants, token, grant);
            }
            kind::REPLICAS => {
                let shard = ShardId(u32::from_be_bytes(number(&change.row)?));
                set(&mut self.replicas, shard, read(change)?);
                moved.insert(shard);
            }
            kind::READ_REPLICAS => {
                let shard = ShardId(u32::from_be_bytes(number(&change.row)?));
                set(&mut self.read_replicas, shard, read(change)?);
            }
            kind::ADMIN => {
                let key = AdminKey(number(&change.row)?);
                set(&mut self.admins, key, read(change)?);
            }
            // The row is a `RowGap`, or belongs to a later version.
            _ => {}
        }
        Ok(())
    }

    /// The nodes that have not been removed.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        let nodes = self.nodes.iter().map(|(id, node)| (*id, &node.value));
        nodes.filter(|(_, node)| node.is_member())
    }

    /// The node that joined with this public key.
    #[must_use]
    pub fn node_of(&self, key: &[u8]) -> Option<(NodeId, &Node)> {
        let mut nodes = self.nodes.iter();
        let found = nodes.find(|(_, node)| node.value.key == key);
        found.map(|(id, node)| (*id, &node.value))
    }

    /// The replicas that are assigned to a node.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        let rows = self.replicas.iter();
        rows.filter_map(move |(shard, row)| Some((*shard, row.value.on(node)?)))
    }

    /// Admits `node` with a join token, whose grant is replaced with `grant`. The node gets an id
    /// and a learner of shard 0. Returns `None` if there is no cluster or no such token.
    #[must_use]
    pub fn admit(&self, node: &Node, token: u64, grant: Bytes) -> Option<Admission> {
        let (row, granted) = (grant_key(token), self.grants.get(&token)?);
        let mut admission = self.admit_in_place_of(node, None)?;
        let transaction = &mut admission.transaction;
        let unchanged = Precondition::Unchanged(row.clone(), granted.version);
        transaction.preconditions.push(unchanged);
        transaction.writes.push(Write::Put { row, value: grant });
        Some(admission)
    }

    /// Admits `node` without a token. The same transaction starts the removal of `predecessor`,
    /// whose replicas are then rebuilt. Returns `None` if there is no cluster.
    #[must_use]
    pub fn admit_in_place_of(&self, node: &Node, predecessor: Option<NodeId>) -> Option<Admission> {
        let next = self.next.as_ref()?;
        let row = self.replicas.get(&ShardId::DEFINITIONS)?;
        let id = next.value.node;
        let replica = ReplicaId::new(id, next.value.replica);
        let after = Next {
            node: NodeId(id.0 + 1),
            replica: next.value.replica.checked_add(1)?,
        };
        let mut replicas = row.value.clone();
        replicas.learners.push(replica);
        let (next_key, replicas_key) = (single(kind::NEXT), replicas_key(ShardId::DEFINITIONS));
        let mut transaction = Transaction {
            preconditions: vec![
                Precondition::Unchanged(next_key.clone(), next.version),
                Precondition::Unchanged(replicas_key.clone(), row.version),
                Precondition::Absent(node_key(id)),
            ],
            writes: vec![
                put(next_key, &after),
                put(replicas_key, &replicas),
                put(node_key(id), node),
            ],
        };
        if let Some(removal) = predecessor.and_then(|it| self.put_state(it, NodeState::Leaving)) {
            transaction.preconditions.extend(removal.preconditions);
            transaction.writes.extend(removal.writes);
        }
        Some(Admission {
            node: id,
            replica,
            transaction,
        })
    }

    /// Deletes a join token. Returns `None` if it is unknown.
    #[must_use]
    pub fn drop_grant(&self, token: u64) -> Option<Transaction> {
        self.grants.get(&token)?;
        Some(Transaction {
            preconditions: Vec::new(),
            writes: vec![Write::Delete {
                row: grant_key(token),
            }],
        })
    }

    /// Stores the grant of a new join token, and deletes the `forgotten` tokens.
    #[must_use]
    pub fn put_grant(&self, token: u64, grant: Bytes, forgotten: &[u64]) -> Transaction {
        let row = grant_key(token);
        let put = Write::Put {
            row: row.clone(),
            value: grant,
        };
        let forgotten = forgotten.iter().map(|token| Write::Delete {
            row: grant_key(*token),
        });
        Transaction {
            preconditions: vec![Precondition::Absent(row)],
            writes: std::iter::once(put).chain(forgotten).collect(),
        }
    }

    /// Replaces a node's row. Returns `None` if the node is unknown.
    #[must_use]
    pub fn put_node(&self, id: NodeId, node: &Node) -> Option<Transaction> {
        let before = self.nodes.get(&id)?;
        let row = node_key(id);
        Some(Transaction {
            preconditions: vec![Precondition::Unchanged(row.clone(), before.version)],
            writes: vec![put(row, node)],
        })
    }

    /// A transaction without writes, which fails if the node's row has changed. Returns `None` if
    /// the node is unknown.
    #[must_use]
    pub fn keep_node(&self, id: NodeId) -> Option<Transaction> {
        let version = self.nodes.get(&id)?.version;
        Some(Transaction {
            preconditions: vec![Precondition::Unchanged(node_key(id), version)],
            writes: Vec::new(),
        })
    }

    /// Changes a node's state. Returns `None` if the node is unknown or already has that state.
    #[must_use]
    pub fn put_state(&self, id: NodeId, state: NodeState) -> Option<Transaction> {
        let before = &self.nodes.get(&id)?.value;
        let node = Node {
            state,
            ..before.clone()
        };
        (before.state != state).then(|| self.put_node(id, &node))?
    }

    /// Raises the cluster version. Returns `None` if there is no cluster.
    #[must_use]
    pub fn put_version(&self, version: u32) -> Option<Transaction> {
        let before = self.cluster.as_ref()?;
        let row = single(kind::CLUSTER);
        let mut cluster = before.value.clone();
        cluster.version = version;
        Some(Transaction {
            preconditions: vec![Precondition::Unchanged(row.clone(), before.version)],
            writes: vec![put(row, &cluster)],
        })
    }

    /// Replaces the read replicas of all shards. `None` if the rows already match.
    #[must_use]
    pub fn put_read_replicas(
        &self,
        wanted: &BTreeMap<ShardId, ReadReplicas>,
    ) -> Option<Transaction> {
        let mut transaction = Transaction::default();
        for shard in BTreeSet::from_iter(self.read_replicas.keys().chain(wanted.keys())) {
            let (row, before) = (read_replicas_key(*shard), self.read_replicas.get(shard));
            if before.map(|it| &it.value) != wanted.get(shard) {
                transaction.preconditions.push(match before {
                    Some(before) => Precondition::Unchanged(row.clone(), before.version),
                    None => Precondition::Absent(row.clone()),
                });
                transaction.writes.push(match wanted.get(shard) {
                    Some(value) => put(row, value),
                    None => Write::Delete { row },
                });
            }
        }
        (!transaction.writes.is_empty()).then_some(transaction)
    }

    /// Replaces the cluster's CA, and deletes all join tokens, because they name the old CA. The
    /// marker that a key was logged stays, because that key must still be erased.
    #[must_use]
    pub fn replace_authority(
        &self,
        certificate: &[u8],
        former: Option<FormerCertificateAuthority>,
    ) -> Option<Transaction> {
        let was_logged = !self.authority.as_ref()?.value.key.is_empty();
        let mut transaction = self.put_authority(&CertificateAuthority {
            certificate: Bytes::copy_from_slice(certificate),
            key: Bytes::from_static(if was_logged { KEY_WAS_LOGGED } else { b"" }),
            former,
        })?;
        let tokens = self.grants.keys().map(|token| grant_key(*token));
        transaction
            .writes
            .extend(tokens.map(|row| Write::Delete { row }));
        Some(transaction)
    }

    /// Replaces the CA's row. Returns `None` if there is none.
    #[must_use]
    pub fn put_authority(&self, authority: &CertificateAuthority) -> Option<Transaction> {
        let before = self.authority.as_ref()?;
        let row = single(kind::AUTHORITY);
        Some(Transaction {
            preconditions: vec![Precondition::Unchanged(row.clone(), before.version)],
            writes: vec![put(row, authority)],
        })
    }

    /// Removes the CA's key from its row. Returns `None` if the row has no key, or if nodes of
    /// version 1 may need it.
    #[must_use]
    pub fn withdraw_key(&self) -> Option<Transaction> {
        let cluster = self.cluster.as_ref()?;
        let authority = &self.authority.as_ref()?.value;
        let is_needed = cluster.value.version < KEYS_SINCE;
        authority.logged_key().filter(|_| !is_needed)?;
        self.put_authority(&CertificateAuthority {
            key: Bytes::from_static(KEY_WAS_LOGGED),
            ..authority.clone()
        })
    }

    /// Cleans up the rows of up to `shards_max` shards. Replicas that are no longer members are
    /// marked for deletion, and replicas that their nodes do not have are dropped from the row.
    /// Returns `None` if nothing changes.
    ///
    /// `known` has the leaders' reports. `has` says whether a node has a replica, if that is known.
    #[must_use]
    pub fn clean_up_replicas(
        &self,
        known: &BTreeMap<ShardId, ShardStatus>,
        has: impl Fn(ShardId, ReplicaId) -> Option<bool>,
        shards_max: usize,
    ) -> Option<Transaction> {
        let mut transaction = Transaction::default();
        for (shard, row) in &self.replicas {
            let mut after = row.value.clone();
            let is_member =
                |id: ReplicaId| self.nodes.get(&id.node()).map(|it| it.value.is_member());
            after.to_delete.retain(|id| {
                let is_there = has(*shard, *id).unwrap_or(true);
                is_there && is_member(*id) == Some(true)
            });
            if let Some(status) = known.get(shard) {
                let settled = steps::is_settled(&row.value, status);
                let leaves = |id: &ReplicaId| settled && status.members.all().all(|it| it != *id);
                let old = after.retired.iter().chain(&after.abandoned);
                let left: Vec<ReplicaId> = old.copied().filter(leaves).collect();
                after.retired.retain(|id| !left.contains(id));
                after.abandoned.retain(|id| !left.contains(id));
                after.to_delete.extend(left);
            }
            if after != row.value {
                let key = replicas_key(*shard);
                let unchanged = Precondition::Unchanged(key.clone(), row.version);
                transaction.preconditions.push(unchanged);
                transaction.writes.push(put(key, &after));
                if transaction.writes.len() == shards_max {
                    break;
                }
            }
        }
        (!transaction.writes.is_empty()).then_some(transaction)
    }

    /// Records a forced recovery: `replica` becomes the shard's only replica, and the others are
    /// never assigned again. Returns `None` if the shard is unknown.
    #[must_use]
    pub fn recovered(&self, shard: ShardId, replica: ReplicaId) -> Option<Transaction> {
        let row = self.replicas.get(&shard)?;
        let before = &row.value;
        let others = before.all().chain(before.retired.iter().copied());
        let mut lost: Vec<ReplicaId> = before.abandoned.clone();
        lost.extend(others);
        lost.retain(|id| *id != replica);
        let after = Replicas {
            voters: vec![replica],
            abandoned: lost,
            to_delete: before.to_delete.clone(),
            ..Replicas::default()
        };
        let key = replicas_key(shard);
        Some(Transaction {
            preconditions: vec![Precondition::Unchanged(key.clone(), row.version)],
            writes: vec![put(key, &after)],
        })
    }

    /// Like [`Self::recovered`], for a shard that has lost all replicas and starts empty on `node`.
    #[must_use]
    pub fn emptied(&self, shard: ShardId, node: NodeId) -> Option<Transaction> {
        let row = &self.replicas.get(&shard)?.value;
        // The node's existing replica is reused, because a node hosts only one per shard. It may be
        // a replica that never received any state.
        let lost = || row.abandoned.iter().copied().find(|id| id.node() == node);
        if let Some(replica) = row.of(node).or_else(lost) {
            return self.recovered(shard, replica);
        }
        let next = self.next.as_ref()?;
        let after = Next {
            replica: next.value.replica.checked_add(1)?,
            ..next.value
        };
        let mut transaction = self.recovered(shard, ReplicaId::new(node, next.value.replica))?;
        let unchanged = Precondition::Unchanged(single(kind::NEXT), next.version);
        transaction.preconditions.push(unchanged);
        transaction.writes.push(put(single(kind::NEXT), &after));
        Some(transaction)
    }

    /// Whether a majority of the shard's voters is on reachable nodes.
    #[must_use]
    pub fn has_majority(&self, shard: ShardId, is_reachable: impl Fn(NodeId) -> bool) -> bool {
        self.replicas.get(&shard).is_some_and(|row| {
            let voters = &row.value.voters;
            voters.iter().filter(|id| is_reachable(id.node())).count() > voters.len() / 2
        })
    }

    /// Assigns the replicas of up to `shards_max` shards. A node that has no replica of a shard
    /// gets a new id. Returns `None` if the rows already match, or if there is no cluster.
    #[must_use]
    pub fn assign(
        &self,
        wanted: &BTreeMap<ShardId, Wanted>,
        shards_max: usize,
    ) -> Option<Transaction> {
        let next = self.next.as_ref()?;
        let mut after = next.value;
        let next_key = single(kind::NEXT);
        let mut transaction = Transaction {
            preconditions: vec![Precondition::Unchanged(next_key.clone(), next.version)],
            writes: Vec::new(),
        };
        for (shard, wanted) in wanted {
            let Some(row) = self.replicas.get(shard) else {
                continue;
            };
            let mut number = after.replica;
            let replicas = assigned(&row.value, wanted, &mut number)?;
            if replicas == row.value {
                continue;
            }
            after.replica = number;
            let key = replicas_key(*shard);
            let unchanged = Precondition::Unchanged(key.clone(), row.version);
            transaction.preconditions.push(unchanged);
            transaction.writes.push(put(key, &replicas));
            if transaction.writes.len() == shards_max {
                break;
            }
        }
        if transaction.writes.is_empty() {
            return None;
        }
        // This row is always written, because its version shows that the transaction has committed.
        transaction.writes.push(put(next_key, &after));
        Some(transaction)
    }
}

/// The shard's row for the nodes in `wanted`. A node gets its retired replica back, because that
/// data is intact and a node holds at most one replica per shard.
fn assigned(before: &Replicas, wanted: &Wanted, next: &mut u32) -> Option<Replicas> {
    let mut replica = |node: &NodeId| match before.of(*node) {
        Some(replica) => Some(replica),
        None => {
            let replica = ReplicaId::new(*node, *next);
            *next = next.checked_add(1)?;
            Some(replica)
        }
    };
    let voters = wanted.voters.iter().map(&mut replica);
    let voters: Vec<_> = voters.collect::<Option<_>>()?;
    let learners = wanted.learners.iter().map(&mut replica);
    let learners: Vec<_> = learners.collect::<Option<_>>()?;
    let known = before.all().chain(before.retired.iter().copied());
    let retired = known.filter(|id| !voters.contains(id) && !learners.contains(id));
    let mut retired: Vec<_> = retired.collect();
    retired.sort_unstable();
    Some(Replicas {
        voters,
        learners,
        retired,
        abandoned: before.abandoned.clone(),
        to_delete: before.to_delete.clone(),
    })
}

pub(super) fn put(row: RowKey, value: &impl Value) -> Write {
    Write::Put {
        row,
        value: value.encode(),
    }
}

fn read<V: Value>(change: &Change) -> Result<Option<Versioned<V>>, Malformed> {
    let Some(value) = &change.value else {
        return Ok(None);
    };
    Ok(Some(Versioned {
        value: V::decode(value)?,
        version: change.version,
    }))
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
