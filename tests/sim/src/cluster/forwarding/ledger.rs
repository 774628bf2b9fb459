//! Records the messages of a run with links, and checks them against the link's guarantees.

use std::collections::{BTreeMap, BTreeSet};

use warren_link_engine::link::CONFIRMS_PER_PUBLISH;

use super::scenario::{Obstacle, Scenario, TO};

/// The refusals that lengthen the pause from its minimum to one second.
const SHORT_PAUSES: u64 = 9;

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) published: u32,
    /// The publisher may publish the messages below this number.
    pub(super) allowed: u32,
    pub(super) confirmed: BTreeSet<u32>,
    /// The deliveries of each destination queue, with their `redelivered` flags.
    pub(super) arrivals: BTreeMap<&'static str, Vec<(u32, bool)>>,
    /// The planned stops of links.
    pub(super) stops: u64,
    pub(super) faults: u64,
    /// Those of `faults` that have struck a node of the link's own cluster.
    pub(super) home_faults: u64,
    /// A fault may have made the source requeue messages behind later ones.
    pub(super) has_source_fault: bool,
    /// Two links have consumed from one queue.
    pub(super) has_two_consumers: bool,
}

impl Ledger {
    pub(super) fn next_message(&mut self) -> Option<u32> {
        let number = Some(self.published).filter(|it| *it < self.allowed)?;
        self.published += 1;
        Some(number)
    }

    fn arrived(&self, queue: &str) -> &[(u32, bool)] {
        self.arrivals.get(queue).map_or(&[], Vec::as_slice)
    }

    /// The first confirmed message that a destination queue has not delivered.
    pub(super) fn first_missing(&self, scenario: &Scenario) -> Option<(&'static str, u32)> {
        scenario
            .destination_queues()
            .into_iter()
            .find_map(|(queue, _)| {
                let arrived = BTreeSet::from_iter(self.arrived(queue).iter().map(|it| it.0));
                Some((queue, *self.confirmed.difference(&arrived).next()?))
            })
    }

    pub(super) fn deliveries(&self) -> u64 {
        self.arrived(TO).len() as u64
    }

    /// A redelivery is the consumer's doing, so only first deliveries count as copies.
    pub(super) fn duplicates(&self) -> u64 {
        let copies = Vec::from_iter(self.arrived(TO).iter().filter(|it| !it.1));
        (copies.len() - BTreeSet::from_iter(&copies).len()) as u64
    }

    /// The documented bounds, summed over the events of a run that has taken `seconds`.
    pub(super) fn duplicates_max(&self, scenario: &Scenario, seconds: u64) -> u64 {
        let (window, messages) = (u64::from(scenario.prefetch) + 1, u64::from(self.published));
        // A fault can fail both ends, and make the source forget acknowledgements.
        let by_faults = self.faults * 3 * window;
        // A link that cannot store its position repeats up to 10,000 messages of a stream.
        let has_lead = scenario.is_stream() && !scenario.is_migration;
        let by_lost_positions = u64::from(has_lead) * self.home_faults * messages;
        let runs = 1 + self.stops + self.faults + u64::from(self.has_two_consumers);
        let by_refusals = match (scenario.obstacle, scenario.has_exchange) {
            (Obstacle::Full, true) => {
                runs * (window + SHORT_PAUSES) + messages / CONFIRMS_PER_PUBLISH + 2 * seconds
            }
            // A position cannot skip the messages that have passed a refused one.
            (Obstacle::Full, false) if scenario.is_stream() => self.stops * window,
            _ => 0,
        };
        by_faults + by_lost_positions + by_refusals
    }

    /// A message that has first arrived behind too many later ones, with their number.
    pub(super) fn first_overtaken(&self, scenario: &Scenario) -> Option<(u32, usize)> {
        let is_disturbed =
            self.has_two_consumers || (self.has_source_fault && !scenario.is_stream());
        if is_disturbed && !scenario.is_locked() {
            return None;
        }
        // A stop frees the places of the messages that have passed a refused one.
        let may_refuse = scenario.obstacle == Obstacle::Full && !scenario.keeps_order;
        let limit = u64::from(may_refuse) * u64::from(scenario.prefetch - 1) * (1 + self.stops);
        let arrived = self.arrived(TO);
        let mut seen = BTreeSet::new();
        let redelivered = BTreeSet::from_iter(arrived.iter().filter(|it| it.1).map(|it| it.0));
        let is_certain = |it: &u32| self.confirmed.contains(it) && !redelivered.contains(it);
        let mut numbers = arrived.iter().map(|it| it.0).filter(is_certain);
        numbers.find_map(|number| {
            let passed = seen.range(number..).count();
            (seen.insert(number) && passed as u64 > limit).then_some((number, passed))
        })
    }
}
