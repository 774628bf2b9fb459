//! Merges many small transactions into a few that each fit in a log entry.
//!
//! Preconditions are checked before a transaction's writes. A merged transaction therefore omits
//! preconditions on rows that it creates itself, as well as duplicates.

use std::collections::BTreeSet;

use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Write};

use super::RowStore;
use super::limits::{ARGUMENTS_BYTES_MAX, NAME_BYTES_MAX, TAGS_MAX, TEXT_BYTES_MAX};

/// The maximum size of a transaction. A log entry is limited to 1 MiB, including its header.
pub const TRANSACTION_BYTES_MAX: usize = (1 << 20) - 1024;

/// The maximum size of the transactions after the first. A change that needs several is not atomic
/// anyway, and with millions of queues, full entries in a row would block the lane for an election
/// timeout.
const LATER_TRANSACTION_BYTES: usize = 128 << 10;

/// A single object cannot be split, so it must fit into one transaction. The largest are the
/// arguments of a queue, exchange or binding, and the tags and texts of a user, vhost or
/// permission, each together with a few names.
const _: () = assert!(2 * ARGUMENTS_BYTES_MAX + 16 * NAME_BYTES_MAX < TRANSACTION_BYTES_MAX);
const _: () = assert!(
    TAGS_MAX * (2 + NAME_BYTES_MAX) + 4 * TEXT_BYTES_MAX + 16 * NAME_BYTES_MAX
        < TRANSACTION_BYTES_MAX
);

/// Combines small transactions into large ones, separately for each store.
#[derive(Default)]
pub(crate) struct TransactionBatcher {
    replicated: StoreBatches,
    local: StoreBatches,
}

/// The transactions of one store, in order.
#[derive(Default)]
pub struct StoreBatches {
    done: Vec<Transaction>,
    open: Transaction,
    bytes: usize,
    /// Rows that the open transaction writes.
    written: BTreeSet<RowKey>,
    /// Rows that the open transaction requires to exist.
    present: BTreeSet<RowKey>,
}

impl TransactionBatcher {
    /// Adds changes that must be applied atomically.
    pub(crate) fn add(&mut self, store: RowStore, change: Transaction) {
        match store {
            RowStore::Replicated => self.replicated.add(change),
            RowStore::Local => self.local.add(change),
        }
    }

    /// Adds replicated changes that share a transaction, unless they are too large for one.
    pub(crate) fn add_together(&mut self, changes: Vec<Transaction>) {
        let bytes: usize = changes.iter().map(Transaction::encoded_len).sum();
        let batches = &mut self.replicated;
        if bytes > TRANSACTION_BYTES_MAX {
            changes.into_iter().for_each(|it| batches.add(it));
            return;
        }
        batches.reserve(bytes);
        changes.into_iter().for_each(|it| batches.append(it));
    }

    /// The number of replicated transactions so far.
    pub(crate) fn len(&self) -> usize {
        self.replicated.done.len() + usize::from(!self.replicated.open.writes.is_empty())
    }

    pub(crate) fn finish(self) -> impl Iterator<Item = (RowStore, Transaction)> {
        let of = |store, gathered: StoreBatches| {
            let transactions = gathered.finish().into_iter();
            transactions.map(move |transaction| (store, transaction))
        };
        of(RowStore::Replicated, self.replicated).chain(of(RowStore::Local, self.local))
    }
}

impl StoreBatches {
    /// Counts these bytes, in a new transaction if the open one has no room for them.
    fn reserve(&mut self, bytes: usize) {
        let limit = if self.done.is_empty() {
            TRANSACTION_BYTES_MAX
        } else {
            LATER_TRANSACTION_BYTES
        };
        if self.bytes + bytes > limit {
            self.close();
        }
        self.bytes += bytes;
    }

    pub fn add(&mut self, change: Transaction) {
        self.reserve(change.encoded_len());
        self.append(change);
    }

    fn append(&mut self, change: Transaction) {
        for precondition in change.preconditions {
            if let Precondition::Present(row) = &precondition
                && (self.written.contains(row) || !self.present.insert(row.clone()))
            {
                continue;
            }
            self.open.preconditions.push(precondition);
        }
        for write in change.writes {
            if let Write::Put { row, .. } | Write::Delete { row } = &write {
                self.written.insert(row.clone());
            }
            self.open.writes.push(write);
        }
    }

    fn close(&mut self) {
        let open = std::mem::take(&mut self.open);
        if !open.writes.is_empty() {
            self.done.push(open);
        }
        self.bytes = 0;
        self.written.clear();
        self.present.clear();
    }

    pub fn finish(mut self) -> Vec<Transaction> {
        self.close();
        self.done
    }
}
