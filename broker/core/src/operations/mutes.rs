//! Creates and deletes the mutes of health findings.
//!
//! Invariant: the number of mutes is limited. Creating one deletes those that can no longer match,
//! so no background task is needed.

use warren_cluster_core::rows::{Transaction, Write};

use super::Refusal;
use crate::definitions::Mute;
use crate::topology::Topology;

const MUTES_MAX: usize = 1000;
/// This keeps the policymakers of one vhost from using up [`MUTES_MAX`].
const MUTES_PER_VHOST_MAX: usize = 200;
/// Each pattern is compared with the name of every object that has a problem.
const PATTERNS_PER_SCOPE_MAX: usize = 20;
/// A name that is not UTF-8 takes up to three times its 255 bytes as text.
const TEXT_BYTES_MAX: usize = 1000;

/// Creates a mute, or replaces the one that matches the same findings.
///
/// # Errors
/// If its vhost does not exist, a text is too long, or there are too many mutes.
pub fn set(topology: &Topology, mute: &Mute) -> Result<Transaction, Refusal> {
    let name = mute.name.as_deref().unwrap_or_default();
    for (field, text) in [("name", name), ("reason", mute.reason.as_str())] {
        if text.len() > TEXT_BYTES_MAX {
            return Err(Refusal::Invalid(format!(
                "the mute's {field} is longer than {TEXT_BYTES_MAX} bytes"
            )));
        }
    }
    let is_gone = |vhost: &&str| topology.vhost(vhost).is_none();
    if let Some(vhost) = mute.vhost.as_deref().filter(is_gone) {
        return Err(Refusal::NotFound(format!("no vhost '{vhost}'")));
    }
    if mute.is_pattern {
        check_pattern(topology, mute)?;
    }
    let (id, mut writes) = (mute.id(), Vec::new());
    let (mut all, mut in_vhost) = (0, 0);
    for (other_id, other) in topology.mutes().filter(|it| it.0 != id) {
        if other.has_expired(mute.created_ms) || other.vhost.as_deref().filter(is_gone).is_some() {
            let row = Mute::key(other_id).encode();
            writes.push(Write::Delete { row });
        } else {
            all += 1;
            in_vhost += usize::from(other.vhost.is_some() && other.vhost == mute.vhost);
        }
    }
    for (place, count, limit) in [
        ("vhost", in_vhost, MUTES_PER_VHOST_MAX),
        ("cluster", all, MUTES_MAX),
    ] {
        if count >= limit {
            return Err(Refusal::Invalid(format!(
                "the {place} has reached its limit of {limit} mutes; delete some, or mute all \
                 objects of a kind with one mute that has no name"
            )));
        }
    }
    writes.push(Write::Put {
        row: Mute::key(&id).encode(),
        value: mute.to_row().encode(),
    });
    Ok(Transaction {
        preconditions: Vec::new(),
        writes,
    })
}

fn check_pattern(topology: &Topology, mute: &Mute) -> Result<(), Refusal> {
    let others = topology.mutes().map(|it| it.1).filter(|it| {
        it.is_pattern
            && (&it.kind, &it.vhost) == (&mute.kind, &mute.vhost)
            && it.name != mute.name
            && !it.has_expired(mute.created_ms)
    });
    if others.count() >= PATTERNS_PER_SCOPE_MAX {
        return Err(Refusal::Invalid(format!(
            "the kind {} has reached its limit of {PATTERNS_PER_SCOPE_MAX} patterns per vhost; \
             delete some, or use a wider pattern",
            mute.kind
        )));
    }
    Ok(())
}

/// Deletes a mute. If `vhost` is given, the mute must belong to it.
///
/// # Errors
/// If there is no such mute.
pub fn clear(topology: &Topology, id: &str, vhost: Option<&str>) -> Result<Transaction, Refusal> {
    let found = topology.mute(id);
    if !found.is_some_and(|it| vhost.is_none() || it.vhost.as_deref() == vhost) {
        return Err(Refusal::NotFound(format!("no mute '{id}'")));
    }
    let row = Mute::key(id).encode();
    Ok(Transaction {
        preconditions: Vec::new(),
        writes: vec![Write::Delete { row }],
    })
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::rows::{Change, Version};

    use super::*;
    use crate::definitions::{RowStore, VhostKey, VhostRow};

    fn commit(topology: &mut Topology, writes: Vec<Write>) {
        let version = Version(topology.version(RowStore::Replicated).0 + 1);
        let changes = Vec::from_iter(writes.into_iter().map(|write| {
            let (row, value) = match write {
                Write::Put { row, value } => (row, Some(value)),
                Write::Delete { row } => (row, None),
                Write::Leap(_) => unreachable!("a mute changes only rows"),
            };
            Change {
                row,
                value,
                version,
            }
        }));
        topology.apply(RowStore::Replicated, &changes).unwrap();
    }

    fn topology() -> Topology {
        let mut topology = Topology::new(1);
        let vhosts = ["a", "b"].map(|name| Write::Put {
            row: VhostKey { name }.encode(),
            value: VhostRow::default().encode(),
        });
        commit(&mut topology, vhosts.into());
        topology
    }

    fn mute(vhost: &str, name: usize, created_ms: u64) -> Mute {
        Mute {
            kind: "no-consumers".to_owned(),
            vhost: Some(vhost.to_owned()),
            name: Some(name.to_string()),
            created_ms,
            expires_ms: Some(created_ms + 10),
            ..Mute::default()
        }
    }

    fn add(topology: &mut Topology, mute: &Mute) -> Result<(), Refusal> {
        let writes = set(topology, mute)?.writes;
        commit(topology, writes);
        Ok(())
    }

    #[test]
    fn mute_is_stored_and_cannot_be_deleted_through_another_vhost() {
        let (mut topology, mute) = (topology(), mute("a", 1, 5));
        add(&mut topology, &mute).unwrap();
        assert_eq!(topology.mute(&mute.id()).map(|it| &**it), Some(&mute));
        assert_eq!(topology.global_parameters().count(), 0);
        assert!(clear(&topology, &mute.id(), Some("b")).is_err());
        let writes = clear(&topology, &mute.id(), Some("a")).unwrap().writes;
        commit(&mut topology, writes);
        assert_eq!(topology.mutes().count(), 0);
    }

    #[test]
    fn deleting_a_vhost_deletes_only_its_own_mutes() {
        let (mut topology, mutes) = (topology(), [mute("a", 1, 0), mute("b", 1, 0)]);
        for mute in &mutes {
            add(&mut topology, mute).unwrap();
        }
        let transactions = crate::operations::vhosts::delete(&topology, "a");
        let is_deleted = |mute: Mute| {
            let key = Mute::key(&mute.id()).encode();
            let mut writes = transactions.iter().flat_map(|it| &it.writes);
            writes.any(|it| matches!(it, Write::Delete { row } if *row == key))
        };
        assert_eq!(mutes.map(is_deleted), [true, false]);
    }

    #[test]
    fn full_vhost_refuses_new_mutes_until_the_old_ones_expire() {
        let mut topology = topology();
        for name in 0..MUTES_PER_VHOST_MAX {
            add(&mut topology, &mute("a", name, 0)).unwrap();
        }
        assert!(add(&mut topology, &mute("a", 999, 9)).is_err());
        add(&mut topology, &mute("a", 0, 9)).unwrap();
        add(&mut topology, &mute("b", 999, 9)).unwrap();
        add(&mut topology, &mute("a", 999, 10)).unwrap();
        assert_eq!(topology.mutes().count(), 3);
    }

    #[test]
    fn mute_with_an_unknown_vhost_or_a_long_reason_is_refused() {
        let wordy = Mute {
            reason: "x".repeat(TEXT_BYTES_MAX + 1),
            ..mute("a", 1, 0)
        };
        assert!(matches!(set(&topology(), &wordy), Err(Refusal::Invalid(_))));
        let refused = set(&topology(), &mute("c", 1, 0));
        assert!(matches!(refused, Err(Refusal::NotFound(_))));
    }
}
