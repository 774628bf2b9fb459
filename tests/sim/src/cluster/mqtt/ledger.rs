//! Records the publishes and wills of all MQTT clients, and checks the deliveries against them.

use std::collections::BTreeMap;

use warren_protocol::mqtt::{Publish, QoS};

/// Whether a message has to reach the observers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    Unknown,
    Required,
    Forbidden,
}

#[derive(Debug)]
pub(super) struct Message {
    pub(super) topic: String,
    pub(super) qos: QoS,
    pub(super) retain: bool,
    pub(super) fate: Fate,
    /// The publisher's connection, unless the message is a will or was resent in another one.
    pub(super) connection: Option<u64>,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// A message's payload is its position in this list.
    pub(super) messages: Vec<Message>,
    pub(super) connections: u64,
    pub(super) deliveries: u64,
    pub(super) repeats: u64,
    pub(super) violations: Vec<(&'static str, String)>,
}

/// The messages that one persistent session has received.
#[derive(Default)]
pub(super) struct Arrivals {
    packet_ids: BTreeMap<usize, u16>,
    order: Vec<usize>,
}

impl Message {
    /// The invariant that a missing or surplus delivery violates.
    fn invariant(&self) -> &'static str {
        match (self.topic.contains("/will/"), self.qos) {
            (true, _) => "mqtt-will-once",
            (false, QoS::ExactlyOnce) => "mqtt-exactly-once",
            (false, _) => "confirmed-survives",
        }
    }
}

impl Ledger {
    pub(super) fn add(&mut self, message: Message) -> usize {
        self.messages.push(message);
        self.messages.len() - 1
    }

    pub(super) fn violate(&mut self, invariant: &'static str, text: String) {
        self.violations.push((invariant, text));
    }

    /// The number of a delivered message.
    pub(super) fn identify(&mut self, publish: &Publish<'_>) -> Option<usize> {
        self.deliveries += 1;
        let number = str::from_utf8(publish.payload)
            .ok()
            .and_then(|it| it.parse::<usize>().ok());
        let number = number.filter(|it| {
            self.messages
                .get(*it)
                .is_some_and(|it| it.topic == publish.topic)
        });
        if number.is_none() {
            self.violate("no-ghosts", format!("{publish:?} was not published"));
        }
        number
    }

    /// Records a delivery to an observer, and returns whether it is the message's first.
    /// `is_pending` means that the observer awaits PUBREL for this packet id, and so ignores it.
    pub(super) fn observe(
        &mut self,
        arrivals: &mut Arrivals,
        (number, publish): (usize, &Publish<'_>),
        is_pending: bool,
    ) -> bool {
        let message = &self.messages[number];
        let earlier = arrivals.packet_ids.insert(number, publish.id);
        let is_doubled = !is_pending && publish.qos == QoS::ExactlyOnce;
        let fault = match earlier {
            _ if message.fate == Fate::Forbidden => Some((message.invariant(), "was cancelled")),
            None if is_pending => Some(("mqtt-packet-id", "has another message's packet id")),
            Some(_) if is_doubled && !publish.dup => {
                Some((message.invariant(), "was stored twice"))
            }
            Some(id) if id != publish.id => Some(("mqtt-packet-id", "has changed its packet id")),
            Some(_) if is_doubled => Some((message.invariant(), "was resent after PUBREL")),
            Some(_) if !publish.dup => Some(("mqtt-packet-id", "was resent without DUP")),
            _ => None,
        };
        if let Some((invariant, text)) = fault {
            self.violate(invariant, format!("message {number} {text}: {message:?}"));
        }
        self.repeats += u64::from(earlier.is_some());
        arrivals.order.extend(earlier.is_none().then_some(number));
        earlier.is_none()
    }

    /// The first required message that an observer lacks, except for wills that are not due yet.
    pub(super) fn missing(
        &self,
        arrivals: &Arrivals,
        not_due: &[usize],
    ) -> Option<(&'static str, String)> {
        let mut all = self
            .messages
            .iter()
            .enumerate()
            .filter(|it| !not_due.contains(&it.0));
        let (number, message) = all
            .find(|(at, it)| it.fate == Fate::Required && !arrivals.packet_ids.contains_key(at))?;
        Some((
            message.invariant(),
            format!("message {number} is missing: {message:?}"),
        ))
    }

    /// Checks that each connection's acknowledged publishes have first arrived in their order.
    pub(super) fn check_order(&mut self, arrivals: &Arrivals) {
        let mut latest = BTreeMap::new();
        for &number in &arrivals.order {
            let message = &self.messages[number];
            if let Some(connection) = message
                .connection
                .filter(|_| message.fate == Fate::Required)
                && let Some(later) = latest.insert(connection, number).filter(|it| *it > number)
            {
                let text = format!("message {later} has overtaken {number}: {message:?}");
                return self.violate("fifo", text);
            }
        }
    }
}
