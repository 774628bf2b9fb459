//! Adds up the message bytes that this node's links hold. Each link limits itself by that sum.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::amqp::Wire;
use crate::link::Budget;

/// The budget is one part in this many of the memory watermark. It is small because a message
/// that is being published also lies in the buffers of the destination's connection.
const WATERMARK_PARTS: u64 = 16;
/// Operators set the watermark to 0 to block publishers, and shovels must still drain the queues.
const BUDGET_BYTES_MIN: u64 = 8 << 20;
/// A quota can block links for a long time, so a vhost's links then get one part in this many.
const TENANT_PARTS: u64 = 4;

#[derive(Default)]
pub struct Memory {
    watermark: AtomicU64,
    charged: AtomicU64,
    /// The bytes that links have read from their sources and not parsed. They have a limit of their
    /// own, because waiting links would otherwise fill the budget that they wait for.
    unparsed: AtomicU64,
}

/// The sum over the links of one vhost. Its clones share the sum.
#[derive(Clone, Default)]
pub struct VhostMemory(Arc<AtomicU64>);

/// One link's part of the sum. Dropping it frees that part.
pub struct Account {
    memory: Arc<Memory>,
    vhost: VhostMemory,
    bytes: u64,
    unparsed: u64,
}

impl Memory {
    pub fn set_watermark(&self, bytes: u64) {
        self.watermark.store(bytes, Ordering::Relaxed);
    }

    fn budget_bytes(&self) -> u64 {
        (self.watermark.load(Ordering::Relaxed) / WATERMARK_PARTS).max(BUDGET_BYTES_MIN)
    }
}

impl Account {
    pub fn new(memory: &Arc<Memory>, vhost: VhostMemory) -> Self {
        Self {
            memory: Arc::clone(memory),
            vhost,
            bytes: 0,
            unparsed: 0,
        }
    }

    pub fn budget(&self) -> Budget {
        Budget {
            bytes: self.memory.budget_bytes(),
            charged_to_others: self.memory.charged.load(Ordering::Relaxed) - self.bytes,
        }
    }

    /// The budget of a link whose destination has a quota. It is used up if either the vhost's part
    /// or the node's whole budget is.
    pub fn tenant_budget(&self) -> Budget {
        let whole = self.budget();
        let of_vhost = self.vhost.0.load(Ordering::Relaxed) - self.bytes;
        Budget {
            bytes: whole.bytes / TENANT_PARTS,
            charged_to_others: of_vhost.max(whole.charged_to_others / TENANT_PARTS),
        }
    }

    /// Replaces the link's charge.
    pub fn charge(&mut self, bytes: u64) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        replace_part(&self.memory.charged, old, bytes);
        replace_part(&self.vhost.0, old, bytes);
    }

    /// Whether the link may read bytes that it may have no memory to parse.
    pub fn may_read_ahead(&self) -> bool {
        self.memory.unparsed.load(Ordering::Relaxed) < self.memory.budget_bytes() / 2
    }

    pub fn set_unparsed(&mut self, bytes: usize) {
        let bytes = bytes.saturating_sub(Wire::OWN_INPUT_BYTES) as u64;
        let old = std::mem::replace(&mut self.unparsed, bytes);
        replace_part(&self.memory.unparsed, old, bytes);
    }
}

fn replace_part(sum: &AtomicU64, old: u64, new: u64) {
    // The addition wraps, so it also subtracts.
    let change = new.wrapping_sub(old);
    if change != 0 {
        sum.fetch_add(change, Ordering::Relaxed);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.charge(0);
        self.set_unparsed(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(memory: &Arc<Memory>) -> Account {
        Account::new(memory, VhostMemory::default())
    }

    #[test]
    fn blocked_links_of_a_tenant_leave_memory_for_other_vhosts() {
        let memory = Arc::new(Memory::default());
        let vhost = VhostMemory::default();
        let has_room = |it: &Account| {
            let budget = it.tenant_budget();
            budget.charged_to_others < budget.bytes
        };
        let mut blocked = [(); 10].map(|()| Account::new(&memory, vhost.clone()));
        for link in &mut blocked {
            if has_room(link) {
                link.charge(1 << 20);
            }
        }
        let mut other = account(&memory);
        assert_eq!(other.budget().charged_to_others, 2 << 20);
        assert!(has_room(&other));
        drop(blocked);
        let next = Account::new(&memory, vhost);
        assert!(has_room(&next));
        other.charge(8 << 20);
        assert!(!has_room(&next));
    }

    #[test]
    fn link_sees_the_current_charges_of_the_other_links() {
        let memory = Arc::new(Memory::default());
        let (mut own, mut other) = (account(&memory), account(&memory));
        own.charge(100);
        for bytes in [30, 20] {
            other.charge(bytes);
            assert_eq!(own.budget().charged_to_others, bytes);
        }
        drop(other);
        assert_eq!(own.budget().charged_to_others, 0);
    }

    #[test]
    fn unparsed_input_stops_reading_ahead_but_leaves_the_budget_free() {
        let memory = Arc::new(Memory::default());
        let (own, mut other) = (account(&memory), account(&memory));
        other.set_unparsed(5 << 20);
        assert!(!own.may_read_ahead());
        assert_eq!(own.budget().charged_to_others, 0);
        drop(other);
        assert!(own.may_read_ahead());
    }

    #[test]
    fn budget_follows_the_watermark_but_has_a_minimum() {
        let memory = Arc::new(Memory::default());
        for (watermark, bytes) in [(0, 8 << 20), (1 << 30, 64 << 20)] {
            memory.set_watermark(watermark);
            assert_eq!(account(&memory).budget().bytes, bytes);
        }
    }
}
