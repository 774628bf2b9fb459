//! Merges many small transactions into a few that each fit in a log entry.
//!
//! Preconditions are checked before a transaction's writes. A merged transaction therefore omits
//! preconditions on rows that it creates itself, as well as duplicates.

use std::collections::BTreeSet;

use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Write};

use super::Store;
use super::limits::{ARGUMENTS_BYTES_MAX, NAME_BYTES_MAX, TAGS_MAX, TEXT_BYTES_MAX};

/// The most bytes of one transaction: an entry of the log has 1 MiB, its header included.
pub const TRANSACTION_BYTES_MAX: usize = (1 << 20) - 1024;

/// The size of the transactions after the first. A change that needs several is not atomic anyway,
/// and with millions of queues, full entries in a row would block the lane for an election timeout.
const LATER_TRANSACTION_BYTES: usize = 128 << 10;

/// What is not split fits: the arguments of a queue or exchange, the key of a binding, the tags and
/// texts of a user, vhost or permission, each with some names.
const _: () = assert!(2 * ARGUMENTS_BYTES_MAX + 16 * NAME_BYTES_MAX < TRANSACTION_BYTES_MAX);
const _: () = assert!(
    TAGS_MAX * (2 + NAME_BYTES_MAX) + 4 * TEXT_BYTES_MAX + 16 * NAME_BYTES_MAX
        < TRANSACTION_BYTES_MAX
);

/// Transactions that are being gathered for both stores.
#[derive(Default)]
pub(crate) struct TransactionBatcher {
    replicated: StoreBatches,
    local: StoreBatches,
}

/// Those of one store, in order.
#[derive(Default)]
pub(crate) struct StoreBatches {
    done: Vec<Transaction>,
    open: Transaction,
    bytes: usize,
    /// Rows that the open transaction writes.
    written: BTreeSet<RowKey>,
    /// Rows that it asks to be present.
    present: BTreeSet<RowKey>,
}

impl TransactionBatcher {
    /// Adds what must be applied together.
    pub(crate) fn add(&mut self, store: Store, piece: Transaction) {
        match store {
            Store::Replicated => self.replicated.add(piece),
            Store::Local => self.local.add(piece),
        }
    }

    pub(crate) fn finish(self) -> impl Iterator<Item = (Store, Transaction)> {
        let of = |store, gathered: StoreBatches| {
            let transactions = gathered.finish().into_iter();
            transactions.map(move |transaction| (store, transaction))
        };
        of(Store::Replicated, self.replicated).chain(of(Store::Local, self.local))
    }
}

impl StoreBatches {
    pub(crate) fn add(&mut self, piece: Transaction) {
        let bytes = piece.encoded_len();
        let limit = if self.done.is_empty() {
            TRANSACTION_BYTES_MAX
        } else {
            LATER_TRANSACTION_BYTES
        };
        if self.bytes + bytes > limit {
            self.close();
        }
        self.bytes += bytes;
        for precondition in piece.preconditions {
            if let Precondition::Present(row) = &precondition
                && (self.written.contains(row) || !self.present.insert(row.clone()))
            {
                continue;
            }
            self.open.preconditions.push(precondition);
        }
        for write in piece.writes {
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

    pub(crate) fn finish(mut self) -> Vec<Transaction> {
        self.close();
        self.done
    }
}
