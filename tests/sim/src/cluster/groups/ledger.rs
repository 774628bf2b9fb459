//! Checks the order, exclusiveness and turns of groups, from the clients' observations.

use std::collections::{BTreeMap, BTreeSet};

use crate::checker::MessageKey;

/// The numbers of the two queues. In a message's key, `publisher` is the group.
pub(super) const ORDERED: u32 = 0;
pub(super) const FAIR: u32 = 1;
/// In the ordered queue, this group is poison. In the fair queue, it has the backlog.
pub(super) const NOISY: u32 = 0;
pub(super) const BACKLOG: u64 = 100;

/// The name of a violated invariant, and a description.
pub(super) type Checked = Result<(), (&'static str, String)>;

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) batch_size: u16,
    /// The TTL of every second message of the ordered queue, in milliseconds.
    pub(super) ttl: Option<&'static str>,
    pub(super) published: u64,
    /// Messages with a TTL are omitted. They need not arrive, but must not follow a later one.
    pub(super) confirmed: BTreeSet<MessageKey>,
    pub(super) acknowledged: BTreeSet<MessageKey>,
    /// The clients that have ever received each message.
    pub(super) receivers: BTreeMap<MessageKey, BTreeSet<u32>>,
    /// The unsettled messages, with their clients.
    pub(super) held: BTreeSet<(MessageKey, u32)>,
    /// The clients whose node may have been declared down. They can have outdated deliveries.
    pub(super) suspected: BTreeSet<u32>,
    /// No fault is in progress, so a node closes connections only for planned operations.
    pub(super) is_maintenance: bool,
}

impl Ledger {
    /// The confirmed messages that no client has acknowledged.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &MessageKey> {
        self.confirmed.difference(&self.acknowledged)
    }

    pub(super) fn delivered(&mut self, client: u32, key: MessageKey) -> Checked {
        let is_first = !self.receivers.contains_key(&key);
        self.receivers.entry(key).or_default().insert(client);
        self.held.insert((key, client));
        match key.queue {
            FAIR if is_first => self.check_turn(key),
            ORDERED if !self.suspected.contains(&client) => {
                self.check_exclusive(client, key)?;
                self.check_order(client, key)
            }
            _ => Ok(()),
        }
    }

    /// A worker keeps processing its messages after its connection has closed, while others
    /// continue their groups.
    pub(super) fn check_closed(&self, client: u32) -> Checked {
        let held = self.held.iter().find(|it| it.1 == client);
        match held.filter(|_| self.is_maintenance) {
            Some((key, _)) => Err((
                "group-order-in-maintenance",
                format!("{client} was disconnected while it held {key:?}"),
            )),
            None => Ok(()),
        }
    }

    /// A suspected client's claim can take a message away from its current holder.
    fn is_contested(&self, key: MessageKey) -> bool {
        !self.receivers[&key].is_disjoint(&self.suspected)
    }

    fn check_exclusive(&self, client: u32, key: MessageKey) -> Checked {
        for &(held, other) in &self.held {
            let is_same = (held.queue, held.publisher) == (key.queue, key.publisher);
            if is_same && other != client && !self.is_contested(held) {
                let text = format!("{client} got {key:?} while {other} held {held:?}");
                return Err(("group-exclusive", text));
            }
        }
        Ok(())
    }

    fn check_order(&self, client: u32, key: MessageKey) -> Checked {
        let at = |seq| MessageKey { seq, ..key };
        for earlier in self.confirmed.range(at(0)..key) {
            let receivers = self.receivers.get(earlier);
            let is_in_batch =
                self.batch_size > 1 && receivers.is_some_and(|it| it.contains(&client));
            if !is_in_batch && !self.acknowledged.contains(earlier) {
                return Err(("group-order", format!("{key:?} overtook {earlier:?}")));
            }
        }
        // Even if an acknowledgement is lost with its node, only the newest message is repeated.
        match self.receivers.range(at(key.seq + 1)..at(u64::MAX)).next() {
            Some((later, _)) if self.batch_size == 1 => {
                Err(("group-order", format!("{key:?} came after {later:?}")))
            }
            _ => Ok(()),
        }
    }

    /// The bound is generous, because each new leader starts the turns again.
    fn check_turn(&self, key: MessageKey) -> Checked {
        let count = self.receivers.keys().filter(|it| it.queue == FAIR).count() as u64;
        if key.publisher != NOISY && count > BACKLOG / 4 {
            return Err(("group-not-starved", format!("{key:?} was delivery {count}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overtaking_sharing_and_going_back_are_violations() {
        let key = |seq| MessageKey {
            queue: ORDERED,
            publisher: 1,
            seq,
        };
        let name = |checked: Checked| checked.err().map(|it| it.0);
        let mut ledger = Ledger {
            batch_size: 1,
            confirmed: [key(1), key(2)].into(),
            ..Ledger::default()
        };
        assert_eq!(name(ledger.delivered(7, key(1))), None);
        assert_eq!(name(ledger.delivered(7, key(2))), Some("group-order"));
        assert_eq!(name(ledger.delivered(7, key(1))), Some("group-order"));
        assert_eq!(name(ledger.delivered(8, key(2))), Some("group-exclusive"));
    }
}
