//! Samples the retransmissions that random packet loss causes on a link, like the real driver.

use std::ops::Range;

use warren_cluster_core::ids::NodeId;

use super::bandwidth::CLASSES;
use super::net::Event;

/// The interval at which the driver asks the kernel about each connection.
const CHECK_MICROS: u64 = 500_000;

#[derive(Debug, Default)]
pub(super) struct Retransmissions {
    /// For each lost packet of a traffic class, the time from its first timeout to its arrival.
    periods: [Vec<Range<u64>>; CLASSES],
    check_at: u64,
}

impl Retransmissions {
    pub(super) fn add(&mut self, class: usize, period: Range<u64>) {
        if !period.is_empty() {
            self.periods[class].push(period);
        }
    }

    /// Returns the events for the sender of an established link, if a check is due.
    pub(super) fn check(&mut self, to: NodeId, now: u64) -> Vec<Event> {
        let mut events = Vec::new();
        if now < self.check_at {
            return events;
        }
        self.check_at = now + CHECK_MICROS;
        for periods in &mut self.periods {
            periods.retain(|it| now < it.end);
            if periods.iter().any(|it| it.contains(&now)) {
                events.push(Event::Retransmitting(to));
            }
        }
        events
    }
}
