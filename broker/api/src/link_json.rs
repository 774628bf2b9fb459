//! The JSON form of a link's status, which the HTTP API and the command line share.

use serde_json::{Value, json};

use crate::admin_v1::{Link, LinkEnd};

impl LinkEnd {
    /// The protocol's name in a shovel's definition.
    pub fn protocol(&self) -> &'static str {
        self.address.as_ref().map_or("amqp091", |_| "amqp10")
    }
}

impl Link {
    /// An object with the field names of the proto file.
    pub fn to_json(&self) -> Value {
        let end = |it: &LinkEnd| {
            json!({
                "uri": it.uri,
                "queue": it.queue,
                "exchange": it.exchange,
                "routing_key": it.routing_key,
                "address": it.address,
            })
        };
        json!({
            "id": self.id,
            "vhost": self.vhost,
            "kind": self.kind,
            "name": self.name,
            "upstream": self.upstream,
            "node": self.node,
            "state": self.state,
            "error": self.error,
            "since_ms": self.since_ms,
            "source": self.source.as_ref().map(end),
            "destination": self.destination.as_ref().map(end),
            "forwarded": self.forwarded,
            "pending": self.pending,
            "unroutable": self.unroutable,
            "skipped": self.skipped,
            "backlog": self.backlog,
            "remaining": self.remaining,
            "last_forwarded_ms": self.last_forwarded_ms,
            "totals": self.totals.as_ref().map(|it| {
                json!({ "forwarded": it.forwarded, "destination_losses": it.destination_losses })
            }),
            "note": self.note,
            "offset": self.offset,
            "is_static": self.is_static,
        })
    }
}
