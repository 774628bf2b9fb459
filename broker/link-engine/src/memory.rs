//! Adds up the message bytes that this node's links hold. Each link limits itself by that sum.
//!
//! Invariants:
//! - The links into a vhost with a quota (a tenant) never stop a link to another vhost.
//! - Other links stop a link to another vhost or broker only beyond the overdraft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use warren_broker_model::definitions::links::Uri;

use crate::amqp::Wire;
use crate::link::Budget;

/// The budget is one part in this many of the memory watermark. It is small because a message
/// that is being published also lies in the buffers of the destination's connection.
const WATERMARK_PARTS: u64 = 16;
/// Operators set the watermark to 0 to block publishers, and shovels must still drain the queues.
const BUDGET_BYTES_MIN: u64 = 8 << 20;
/// A quota can block links for a long time, so the links into a tenant get one part in this many.
const TENANT_PARTS: u64 = 4;
/// Each destination may hold one message beyond the budget, up to this many budgets in total.
const OVERDRAFT_FACTOR: u64 = 4;

#[derive(Default)]
pub struct Memory {
    watermark: AtomicU64,
    /// The charges of the links whose destination has no quota.
    charged: AtomicU64,
    charged_to_tenants: AtomicU64,
    /// The bytes that links have read from their sources and not parsed. They have a limit of their
    /// own, because waiting links would otherwise fill the budget that they wait for.
    unparsed: AtomicU64,
}

/// The sum over the links into each vhost.
#[derive(Default)]
pub struct Destinations(BTreeMap<(String, Host), Arc<AtomicU64>>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Host {
    /// A tenant's URIs with a host share one sum, because any of them may lead to this cluster. A
    /// full tenant still does not stop the links to a vhost of the same name in another broker.
    OfTenant {
        is_remote: bool,
    },
    Named(Option<(String, u16)>),
}

/// One link's part of the sum. Dropping it frees that part.
pub struct Account {
    memory: Arc<Memory>,
    /// The sums of the destination without a quota, and with one.
    destinations: [Arc<AtomicU64>; 2],
    has_quota: bool,
    bytes: u64,
    unparsed: u64,
}

impl Destinations {
    pub fn remove_unused(&mut self) {
        self.0.retain(|_, sum| Arc::strong_count(sum) > 1);
    }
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
    pub fn new(memory: &Arc<Memory>) -> Self {
        Self {
            memory: Arc::clone(memory),
            destinations: Default::default(),
            has_quota: false,
            bytes: 0,
            unparsed: 0,
        }
    }

    pub fn set_destination(&mut self, uri: &Uri, all: &mut Destinations) {
        let (is_remote, bytes) = (uri.address.is_some(), self.bytes);
        let address = uri.address.as_ref().map(|it| (it.host.clone(), it.port));
        let hosts = [Host::Named(address), Host::OfTenant { is_remote }];
        self.charge(0);
        self.destinations =
            hosts.map(|host| Arc::clone(all.0.entry((uri.vhost().to_owned(), host)).or_default()));
        self.charge(bytes);
    }

    /// Sets whether the destination is a vhost with a quota.
    pub fn set_has_quota(&mut self, has_quota: bool) {
        if self.has_quota != has_quota {
            let bytes = self.bytes;
            self.charge(0);
            self.has_quota = has_quota;
            self.charge(bytes);
        }
    }

    pub fn budget(&self) -> Budget {
        if self.has_quota {
            return self.tenant_budget();
        }
        let bytes = self.memory.budget_bytes();
        let of_node = self.memory.charged.load(Ordering::Relaxed) - self.bytes;
        let is_first = self.destination().load(Ordering::Relaxed) == self.bytes;
        Budget {
            bytes,
            charged_to_others: match is_first && of_node < OVERDRAFT_FACTOR * bytes {
                // One free byte admits one message of any size.
                true => of_node.min(bytes - 1),
                false => of_node,
            },
        }
    }

    fn destination(&self) -> &AtomicU64 {
        &self.destinations[usize::from(self.has_quota)]
    }

    /// This budget is used up if either the tenant's part or the node's whole budget is.
    fn tenant_budget(&self) -> Budget {
        let bytes = self.memory.budget_bytes() / TENANT_PARTS;
        let of_vhost = self.destination().load(Ordering::Relaxed) - self.bytes;
        let of_tenants = self.memory.charged_to_tenants.load(Ordering::Relaxed) - self.bytes;
        let of_node = (of_tenants + self.memory.charged.load(Ordering::Relaxed)) / TENANT_PARTS;
        Budget {
            bytes,
            charged_to_others: match of_vhost {
                // One free byte admits one message of any size.
                0 => of_node.min(bytes - 1),
                _ => of_node.max(of_vhost),
            },
        }
    }

    /// Replaces the link's charge.
    pub fn charge(&mut self, bytes: u64) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        replace_part(self.destination(), old, bytes);
        if self.has_quota {
            replace_part(&self.memory.charged_to_tenants, old, bytes);
        } else {
            replace_part(&self.memory.charged, old, bytes);
        }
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

    fn tenant(memory: &Arc<Memory>, all: &mut Destinations, vhost: &str) -> Account {
        let mut link = Account::new(memory);
        link.set_destination(&Uri::local(vhost), all);
        link.set_has_quota(true);
        link
    }

    /// Takes a message of 1 MiB if the budget allows it.
    fn admit(link: &mut Account) -> bool {
        let budget = link.budget();
        let is_admitted = budget.charged_to_others < budget.bytes;
        link.charge(u64::from(is_admitted) << 20);
        is_admitted
    }

    #[test]
    fn any_number_of_full_vhosts_leaves_memory_for_the_links_of_others() {
        let (memory, mut all) = (Arc::new(Memory::default()), Destinations::default());
        let mut blocked = Vec::new();
        for vhost in 0..100 {
            let mut links = [(); 10].map(|()| tenant(&memory, &mut all, &vhost.to_string()));
            let admitted: u32 = links.iter_mut().map(|it| u32::from(admit(it))).sum();
            assert_eq!(admitted, if vhost < 4 { 2 } else { 1 });
            blocked.extend(links);
        }
        assert_eq!(Account::new(&memory).budget().charged_to_others, 0);
        for mut link in [(); 2].map(|()| tenant(&memory, &mut all, "healthy")) {
            assert!(admit(&mut link));
            link.charge(0);
        }
        drop(blocked);
        all.remove_unused();
        assert!(all.0.is_empty());
    }

    #[test]
    fn blocked_destinations_leave_one_message_to_each_other_one_within_the_overdraft() {
        let (memory, mut all) = (Arc::new(Memory::default()), Destinations::default());
        let mut link = |port: u16| {
            let uri = Uri::parse(&format!("amqp://other:{port}")).expect("is valid");
            let mut link = Account::new(&memory);
            link.set_destination(&uri, &mut all);
            link
        };
        let mut blocked = [1; 100].map(&mut link);
        assert_eq!(blocked.iter_mut().map(admit).filter(|it| *it).count(), 8);
        let mut healthy = [2; 2].map(&mut link);
        assert_eq!(healthy.each_mut().map(admit), [true, false]);
        let mut many = Vec::from_iter((3..100).map(link));
        assert_eq!(many.iter_mut().map(admit).filter(|it| *it).count(), 32 - 9);
    }

    #[test]
    fn charge_follows_a_change_of_the_destination_or_its_quota() {
        let (memory, mut all) = (Arc::new(Memory::default()), Destinations::default());
        let [mut own, a, b] = ["a", "a", "b"].map(|it| tenant(&memory, &mut all, it));
        let others = [a, b, Account::new(&memory)];
        let seen = || others.each_ref().map(|it| it.budget().charged_to_others);
        own.charge(100);
        assert_eq!(seen(), [100, 25, 0]);
        own.set_destination(&Uri::local("b"), &mut all);
        assert_eq!(seen(), [25, 100, 0]);
        own.set_has_quota(false);
        assert_eq!(seen(), [25, 25, 100]);
    }

    #[test]
    fn link_sees_the_current_charges_of_the_other_links() {
        let memory = Arc::new(Memory::default());
        let (mut own, mut other) = (Account::new(&memory), Account::new(&memory));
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
        let (own, mut other) = (Account::new(&memory), Account::new(&memory));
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
            assert_eq!(Account::new(&memory).budget().bytes, bytes);
        }
    }
}
