//! The rows that authorise administrator certificates, one per public key.

use super::codec::admin_key;
use super::directory::put;
use super::{ADMINS_MAX, AdminKey, Administrator, Directory, Node};
use crate::ids::Time;
use crate::rows::{Precondition, Transaction, Write};

impl Directory {
    /// Whether this administrator may do something now.
    #[must_use]
    pub fn counts(&self, admin: &Administrator, now: Time) -> bool {
        admin.revoked.is_none() && !self.is_over(admin, now)
    }

    /// Whether the administrator's time is over, or the node that had the key was removed.
    #[must_use]
    pub fn is_over(&self, admin: &Administrator, now: Time) -> bool {
        let row = admin.node.and_then(|node| self.nodes.get(&node));
        let is_gone = admin.node.is_some() && !row.is_some_and(|row| Node::is_member(&row.value));
        is_gone || admin.until.is_some_and(|until| until <= now)
    }

    /// Lets whoever has the key administrate. Where there would be too many rows, one goes whose
    /// time is over, the oldest first: none before it has to, as the clock that says so may be
    /// wrong.
    #[must_use]
    pub fn put_admin(&self, key: AdminKey, admin: &Administrator, now: Time) -> Transaction {
        let row = admin_key(key);
        let known = self.admins.iter();
        let over = known.filter(|(_, row)| self.is_over(&row.value, now));
        let mut over: Vec<_> = over.map(|(key, row)| (row.value.until, *key)).collect();
        over.sort_unstable();
        let excess = (self.admins.len() + 1).saturating_sub(ADMINS_MAX);
        let over = over.into_iter().take(excess).map(|(_, key)| Write::Delete {
            row: admin_key(key),
        });
        Transaction {
            preconditions: vec![Precondition::Absent(row.clone())],
            writes: over.chain([put(row, admin)]).collect(),
        }
    }

    /// Lets whoever has one of these keys administrate no more. `None` where none of them counted.
    #[must_use]
    pub fn revoke_admins(&self, keys: &[AdminKey], now: Time) -> Option<Transaction> {
        let mut transaction = Transaction::default();
        for key in keys {
            let known = self.admins.get(key);
            let Some(known) = known.filter(|row| row.value.revoked.is_none()) else {
                continue;
            };
            let row = admin_key(*key);
            let unchanged = Precondition::Unchanged(row.clone(), known.version);
            transaction.preconditions.push(unchanged);
            let revoked = Administrator {
                revoked: Some(now),
                ..known.value.clone()
            };
            transaction.writes.push(put(row, &revoked));
        }
        (!transaction.writes.is_empty()).then_some(transaction)
    }
}
