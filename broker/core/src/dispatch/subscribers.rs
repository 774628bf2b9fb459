//! Tells whether the subscriber of a private queue has a delivery guarantee (decision 0152).

use warren_protocol::FieldTable;
use warren_protocol::mqtt::QoS;

use crate::definitions::mqtt::SHARED_PREFIX;
use crate::topology::{Queue, Vhost};

/// It lets a publisher's node tell whether the subscriber has to learn of a missed message.
const ACKNOWLEDGES: &str = "x-subscriber-acknowledges";

pub(crate) fn marked(arguments: FieldTable, acknowledges: bool) -> FieldTable {
    arguments.with(ACKNOWLEDGES, acknowledges)
}

/// Whether the subscriber acknowledges its deliveries, or `None` if the queue is not marked.
pub(crate) fn acknowledges(arguments: &FieldTable) -> Option<bool> {
    arguments.get(ACKNOWLEDGES)?.as_bool()
}

/// Whether a subscriber acknowledges deliveries, or `None` if a client has declared the queue.
pub(crate) fn has_guarantee(queue: &Queue, vhost: &Vhost) -> Option<bool> {
    if !queue.is_declared_by_mqtt() {
        return acknowledges(&queue.row.arguments);
    }
    Some(vhost.has_subscription(queue, is_acknowledged))
}

/// Whether a binding of a session's queue routes messages to a subscription above QoS 0.
fn is_acknowledged(source: &[u8], qos: QoS) -> bool {
    !source.starts_with(SHARED_PREFIX) && qos != QoS::AtMostOnce
}
