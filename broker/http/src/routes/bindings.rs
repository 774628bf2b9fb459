//! Routes for bindings, including the implicit bindings of the default exchange.

mod properties_key;

use std::sync::Arc;

use axum::http::{StatusCode, header};
use axum::response::IntoResponse as _;
use serde::{Serialize, Serializer};
use serde_json::json;
use warren_broker_core::definitions::{Bind, DestinationKind};
use warren_broker_core::interchange::table_to_json;
use warren_broker_core::operations::Operation;
use warren_broker_core::topology::{Binding, Queue, Vhost};
use warren_protocol::FieldTable;

use crate::answer::{self, Answer, blocking};
use crate::call::{Call, short};
use crate::error::Error;
use crate::list::{Row, list};
use crate::names;
use crate::route::Needs::Management;
use crate::route::Schema::{Map, Object, Optional, Text};
use crate::route::{Route, Schema};

const BINDING: Schema = Object(
    "Binding",
    &[
        ("vhost", Text),
        ("source", Text),
        ("destination", Text),
        ("destination_type", Text),
        ("routing_key", Text),
        ("arguments", Map),
        ("properties_key", Text),
        ("source_encoded", Optional(&Text)),
        ("destination_encoded", Optional(&Text)),
    ],
);
const SETTINGS: Schema = Object(
    "BindingSettings",
    &[
        ("routing_key", Optional(&Text)),
        ("arguments", Optional(&Map)),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    let mut routes = vec![
        Route::get("/api/bindings", Management, "Lists all bindings", all).lists(&BINDING),
        Route::get("/api/bindings/{vhost}", Management, "Lists the bindings in a vhost", all)
            .lists(&BINDING),
        Route::get("/api/exchanges/{vhost}/{name}/bindings/source", Management,
            "Lists the bindings from an exchange", from_exchange).lists(&BINDING),
        Route::get("/api/exchanges/{vhost}/{name}/bindings/destination", Management,
            "Lists the bindings to an exchange", to_exchange).lists(&BINDING),
        Route::get("/api/queues/{vhost}/{name}/bindings", Management,
            "Lists the bindings to a queue", to_queue).lists(&BINDING),
    ];
    for (both_ends, named) in [
        ("/api/bindings/{vhost}/e/{source}/q/{queue}",
            "/api/bindings/{vhost}/e/{source}/q/{queue}/{properties_key}"),
        ("/api/bindings/{vhost}/e/{source}/e/{destination}",
            "/api/bindings/{vhost}/e/{source}/e/{destination}/{properties_key}"),
    ] {
        routes.extend([
            Route::get(both_ends, Management,
                "Lists the bindings between a source and a destination", between)
                .lists(&BINDING),
            Route::post(both_ends, Management,
                "Creates a binding; the Location header identifies it", bind)
                .takes(&SETTINGS).creates(),
            Route::get(named, Management, "Returns a binding", one).gives(&BINDING),
            Route::delete(named, Management, "Deletes a binding", unbind),
        ]);
    }
    routes
}

enum BindingRow {
    Declared(Arc<str>, Binding),
    /// The implicit binding from the default exchange to this queue.
    Implied(Queue),
    /// RabbitMQ lists the default exchange's binding even for a queue that does not exist.
    OfMissingQueue(Arc<str>, Box<[u8]>),
}

impl BindingRow {
    /// The source, the destination's kind and name, and the routing key.
    fn parts(&self) -> (&[u8], DestinationKind, &[u8], &[u8]) {
        match self {
            Self::Declared(_, it) => (
                &it.source,
                it.destination_kind,
                &it.destination,
                &it.routing_key,
            ),
            Self::Implied(queue) => (b"", DestinationKind::Queue, &queue.name, &queue.name),
            Self::OfMissingQueue(_, name) => (b"", DestinationKind::Queue, name, name),
        }
    }

    fn arguments(&self) -> FieldTable {
        match self {
            Self::Declared(_, binding) => binding.arguments.clone(),
            Self::Implied(_) | Self::OfMissingQueue(..) => FieldTable::new(),
        }
    }
}

impl Serialize for BindingRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ((source, kind, destination, key), arguments) = (self.parts(), self.arguments());
        let mut shown = json!({
            "vhost": self.vhost(),
            "source": String::from_utf8_lossy(source),
            "destination": String::from_utf8_lossy(destination),
            "destination_type": if kind == DestinationKind::Queue { "queue" } else { "exchange" },
            "routing_key": String::from_utf8_lossy(key),
            "arguments": table_to_json(&arguments),
            "properties_key": properties_key::of(key, &arguments),
        });
        for (field, name) in [
            ("source_encoded", source),
            ("destination_encoded", destination),
        ] {
            if let Some(encoded) = names::encoded(name) {
                shown[field] = encoded.into();
            }
        }
        shown.serialize(serializer)
    }
}

impl Row for BindingRow {
    fn name(&self) -> &[u8] {
        self.parts().0
    }

    fn vhost(&self) -> &str {
        match self {
            Self::Declared(vhost, _) | Self::OfMissingQueue(vhost, _) => vhost,
            Self::Implied(queue) => &queue.vhost,
        }
    }
}

/// The rows of these bindings, and of the default exchange's implicit bindings to these queues.
fn rows<'a>(
    vhost: &Vhost,
    queues: impl IntoIterator<Item = &'a Queue>,
    bindings: impl Iterator<Item = Binding>,
) -> Vec<BindingRow> {
    let declared = |it| BindingRow::Declared(Arc::clone(vhost.name()), it);
    let queues = queues.into_iter().filter(|it| !it.is_own());
    let implied = queues.cloned().map(BindingRow::Implied);
    let mut rows: Vec<_> = implied.chain(bindings.map(declared)).collect();
    let key = |row: &BindingRow| match row {
        BindingRow::Declared(_, binding) => Some(binding.row_key()),
        BindingRow::Implied(_) | BindingRow::OfMissingQueue(..) => None,
    };
    rows.sort_by(|a, b| a.parts().cmp(&b.parts()).then_with(|| key(a).cmp(&key(b))));
    rows
}

fn leading_to(vhost: &Vhost, kind: DestinationKind, name: &[u8]) -> Vec<BindingRow> {
    let queue = vhost.queue(name).filter(|_| kind == DestinationKind::Queue);
    if kind == DestinationKind::Queue && queue.is_none() {
        return vec![BindingRow::OfMissingQueue(
            Arc::clone(vhost.name()),
            name.into(),
        )];
    }
    rows(vhost, queue, vhost.bindings_of_destination(kind, name))
}

async fn all(call: Call) -> Answer {
    let vhosts = call.vhosts()?;
    let of = |vhost: &Arc<Vhost>| rows(vhost, vhost.queues(), vhost.bindings());
    list(&call, move || vhosts.iter().flat_map(of).collect()).await
}

/// The path's vhost, and the name of its exchange. As in RabbitMQ, the exchange may be missing.
fn exchange(call: &Call) -> Result<(Arc<Vhost>, Vec<u8>), Error> {
    let (vhost, name) = (call.vhost()?, call.exchange_name("name"));
    Ok((vhost, name.to_vec()))
}

async fn from_exchange(call: Call) -> Answer {
    let (vhost, name) = exchange(&call)?;
    let rows = move || {
        let queues = name.is_empty().then(|| vhost.queues()).into_iter();
        rows(&vhost, queues.flatten(), vhost.bindings_of_source(&name))
    };
    list(&call, rows).await
}

async fn to_exchange(call: Call) -> Answer {
    let (vhost, name) = exchange(&call)?;
    let rows = move || leading_to(&vhost, DestinationKind::Exchange, &name);
    list(&call, rows).await
}

async fn to_queue(call: Call) -> Answer {
    let (vhost, name) = (call.vhost()?, call.bytes("name").to_vec());
    let rows = move || leading_to(&vhost, DestinationKind::Queue, &name);
    list(&call, rows).await
}

/// The source and destination in the path, as a binding without a routing key or arguments.
fn ends(call: &Call) -> Result<Bind, Error> {
    let (destination_kind, destination) = match call.segment("queue") {
        Some(queue) => (DestinationKind::Queue, queue),
        None => (DestinationKind::Exchange, call.exchange_name("destination")),
    };
    Ok(Bind {
        source: short("source", call.exchange_name("source"))?,
        destination: short("destination", destination)?,
        destination_kind,
        routing_key: Vec::new(),
        arguments: FieldTable::new(),
    })
}

fn connecting(vhost: &Vhost, ends: &Bind) -> Vec<BindingRow> {
    let mut rows = leading_to(vhost, ends.destination_kind, &ends.destination);
    rows.retain(|row| row.name() == ends.source);
    rows
}

async fn between(call: Call) -> Answer {
    let (vhost, ends) = (call.vhost()?, ends(&call)?);
    list(&call, move || connecting(&vhost, &ends)).await
}

/// The binding that the path names, or 404.
async fn named(call: &Call) -> Result<BindingRow, Error> {
    let (vhost, ends) = (call.vhost()?, ends(call)?);
    let (key, hash) = properties_key::split(call.bytes("properties_key"));
    let is_named = move |row: &BindingRow| {
        row.parts().3 == key && properties_key::hash(&row.arguments()) == hash
    };
    let found = blocking(move || connecting(&vhost, &ends).into_iter().find(is_named)).await?;
    found.ok_or_else(Error::not_found)
}

async fn one(call: Call) -> Answer {
    answer::object(&call, &named(&call).await?)
}

async fn bind(call: Call) -> Answer {
    let fields = call.fields().await?;
    let key = fields.text("routing_key")?.unwrap_or_default();
    let bind = Bind {
        routing_key: short("routing_key", key.as_bytes())?,
        arguments: fields.table("arguments")?,
        ..ends(&call)?
    };
    let location = properties_key::location(&bind);
    call.run(Operation::Bind(bind)).await?;
    Ok((StatusCode::CREATED, [(header::LOCATION, location)]).into_response())
}

async fn unbind(call: Call) -> Answer {
    let row = named(&call).await?;
    let bind = Bind {
        routing_key: row.parts().3.to_vec(),
        arguments: row.arguments(),
        ..ends(&call)?
    };
    call.run(Operation::Unbind(bind)).await?;
    answer::done()
}
