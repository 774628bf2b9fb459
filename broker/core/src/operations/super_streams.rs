//! Creates super streams and finds their partitions. As in RabbitMQ, a super stream is a direct
//! exchange with numbered bindings to streams.
//!
//! Invariant: one transaction creates all rows, so that no client hashes over a partial list.

use std::collections::BTreeSet;

use warren_cluster_core::rows::{Transaction, Write};
use warren_protocol::{FieldTable, FieldValue};

use super::{Answer, Next, Operation, Stage, Step};
use crate::auth::access::{Access, Resource};
use crate::definitions::mqtt::client_of;
use crate::definitions::{
    BindingKey, DeclareQueue, DestinationKind, ExchangeKind, ExchangeRow, QueueKind, QueueRow,
    RowStore, arguments, changes,
};
use crate::exception::{Exception, resource};
use crate::names::Name;
use crate::topology::Vhost;
use crate::topology::object_limits::NewObjects;

const ORDER: &str = "x-stream-partition-order";
/// With this limit and the next one, the rows always fit into one transaction.
pub(super) const NEW_PARTITIONS_MAX: usize = 256;
const ARGUMENTS_BYTES_MAX: usize = 1024;
/// An exchange with more bindings is not listed, because that would block a connection's thread.
const BINDINGS_MAX: usize = 4096;

#[derive(Clone, Debug)]
pub struct SuperStream {
    pub name: Vec<u8>,
    pub partitions: Vec<Partition>,
    /// The queue arguments of each partition.
    pub arguments: FieldTable,
}

#[derive(Clone, Debug)]
pub struct Partition {
    pub stream: Name,
    pub binding_key: Name,
}

/// The streams that are bound to an exchange, in the order of their partition numbers.
///
/// # Errors
/// 404 if the exchange is missing, and 406 if it has too many bindings.
pub fn partitions(vhost: &Vhost, name: &[u8]) -> Result<Vec<Partition>, Exception> {
    vhost.require_exchange(name)?;
    if vhost.count_bindings_of_source(name) > BINDINGS_MAX {
        let exchange = resource("exchange", name, vhost.name());
        let text = format!("{exchange} has more than {BINDINGS_MAX} bindings");
        return Err(Exception::precondition(text));
    }
    let bindings = vhost.bindings_of_source(name).filter(|it| {
        let kind = vhost.queue(&it.destination).map(|queue| queue.row.kind);
        it.destination_kind == DestinationKind::Queue && kind == Some(QueueKind::Stream)
    });
    let mut bindings = Vec::from_iter(bindings);
    bindings.sort_by_cached_key(|it| {
        let number = |it: &FieldValue| it.as_i64().or_else(|| it.as_str()?.parse().ok());
        let order = it.arguments.get(ORDER).and_then(number);
        (order.unwrap_or(i64::MAX), it.destination.clone())
    });
    let partitions = bindings.into_iter().map(|it| Partition {
        stream: it.destination,
        binding_key: it.routing_key,
    });
    Ok(partitions.collect())
}

/// The operations that delete a super stream. The exchange comes last, so that a failed deletion
/// can be repeated.
///
/// # Errors
/// Those of [`partitions`], and 406 for a predeclared exchange.
pub fn deletions(vhost: &Vhost, name: &[u8]) -> Result<Vec<Operation>, Exception> {
    check_name(name)?;
    let streams = partitions(vhost, name)?
        .into_iter()
        .map(|it| Operation::DeleteQueue {
            name: it.stream.to_vec(),
            if_unused: false,
            if_empty: false,
        });
    let exchange = Operation::DeleteExchange {
        name: name.to_vec(),
        if_unused: false,
    };
    Ok(streams.chain([exchange]).collect())
}

/// The declaration of a stream with these queue arguments.
///
/// # Errors
/// 406 if the name is invalid.
pub fn stream_declaration(name: &[u8], arguments: FieldTable) -> Result<DeclareQueue, Exception> {
    check_name(name)?;
    Ok(DeclareQueue {
        name: name.to_vec(),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        arguments: arguments.with("x-queue-type", "stream"),
    })
}

fn check_name(name: &[u8]) -> Result<(), Exception> {
    let has_line_break = name.contains(&b'\r') || name.contains(&b'\n');
    if (1..=255).contains(&name.len()) && !name.starts_with(b"amq.") && !has_line_break {
        return Ok(());
    }
    Err(Exception::precondition(
        "the name of a stream must have 1 to 255 bytes, no line break and no prefix 'amq.'",
    ))
}

impl SuperStream {
    /// A super stream with the partition `NAME-KEY` for each binding key that is not blank.
    ///
    /// # Errors
    /// 406 if a name is invalid.
    pub fn with_keys(
        name: &str,
        keys: impl IntoIterator<Item = impl AsRef<str>>,
        arguments: FieldTable,
    ) -> Result<Self, Exception> {
        let keys = keys.into_iter().filter(|it| !it.as_ref().trim().is_empty());
        let mut partitions = Vec::new();
        // One partition above the limit is enough for the creation to refuse the list.
        for key in keys.take(NEW_PARTITIONS_MAX + 1) {
            let key = key.as_ref().trim();
            let stream = format!("{name}-{key}");
            check_name(stream.as_bytes())?;
            partitions.push(Partition {
                stream: stream.as_str().into(),
                binding_key: key.into(),
            });
        }
        Ok(Self {
            name: name.into(),
            partitions,
            arguments,
        })
    }

    /// Whether the exchange or one of the streams exists.
    #[must_use]
    pub fn conflicts(&self, vhost: &Vhost) -> bool {
        let exists = |it: &Partition| vhost.queue(&it.stream).is_some();
        vhost.exchange(&self.name).is_some() || self.partitions.iter().any(exists)
    }

    fn check(&self) -> Result<(), String> {
        let count = self.partitions.len();
        if !(1..=NEW_PARTITIONS_MAX).contains(&count) {
            return Err(format!("it needs 1 to {NEW_PARTITIONS_MAX} partitions"));
        }
        if BTreeSet::from_iter(self.partitions.iter().map(|it| &it.stream)).len() < count {
            return Err("two partitions have the same name".to_owned());
        }
        if self.partitions.iter().any(|it| it.binding_key.len() > 255) {
            return Err("a binding key exceeds 255 bytes".to_owned());
        }
        // The queue of an MQTT session must be in the shard of its store.
        if self
            .partitions
            .iter()
            .any(|it| client_of(&it.stream).is_some())
        {
            return Err("a partition has the name of an MQTT session's queue".to_owned());
        }
        if self.arguments.to_bytes().len() > ARGUMENTS_BYTES_MAX {
            return Err(format!("its arguments exceed {ARGUMENTS_BYTES_MAX} bytes"));
        }
        Ok(())
    }
}

impl Step<'_, '_> {
    pub(super) fn create_super_stream(&mut self, wanted: &SuperStream) -> Result<Next, Exception> {
        check_name(&wanted.name)?;
        let refusal = |cause: String| {
            let name = String::from_utf8_lossy(&wanted.name);
            Exception::precondition(format!("cannot create super stream '{name}': {cause}"))
        };
        wanted.check().map_err(refusal)?;
        self.require(Access::Configure, Resource::Exchange(&wanted.name))?;
        self.require(Access::Read, Resource::Exchange(&wanted.name))?;
        for partition in &wanted.partitions {
            self.require(Access::Configure, Resource::Queue(&partition.stream))?;
            self.require(Access::Write, Resource::Queue(&partition.stream))?;
        }
        let vhost = self.vhost()?;
        if wanted.conflicts(vhost) {
            // Clients take this error for a success, and start to publish.
            let exists = refusal("its exchange or a partition exists".to_owned());
            return match self.awaits(self.context.topology.version(RowStore::Replicated)) {
                true => Ok(Next::Wait(Stage::Propagating(Err(exists)))),
                false => Err(exists),
            };
        }
        let new = NewObjects {
            queues: wanted.partitions.len(),
            ..NewObjects::EXCHANGE
        };
        self.check_queue_limits(vhost, new).map_err(refusal)?;
        let transaction = self.super_stream_rows(wanted)?;
        self.work
            .transact(RowStore::Replicated.shard(), transaction, Some(self.token));
        Ok(Next::Wait(Stage::Writing(Answer::Done)))
    }

    fn super_stream_rows(&self, wanted: &SuperStream) -> Result<Transaction, Exception> {
        let vhost = &*self.actor.vhost;
        let exchange = ExchangeRow {
            kind: ExchangeKind::Direct,
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: FieldTable::new().with("x-super-stream", true),
        };
        let mut transaction = changes::create_exchange(vhost, &wanted.name, &exchange, None);
        let chooser = self.context.shards.chooser(0);
        let mut shard = chooser.at(self.context.random);
        for (order, partition) in (0_i64..).zip(&wanted.partitions) {
            let declare = stream_declaration(&partition.stream, wanted.arguments.clone())?;
            let row = QueueRow {
                kind: arguments::check_queue(vhost, QueueKind::Stream, &declare)?,
                arguments: declare.arguments,
                ..QueueRow::durable_classic(shard)
            };
            // Shards are numbered from 1, so this selects the next available one.
            shard = chooser.at(shard.0.into());
            let queue = changes::create_queue(vhost, &partition.stream, RowStore::Replicated, &row);
            transaction.preconditions.extend(queue.preconditions);
            transaction.writes.extend(queue.writes);
            let binding = BindingKey {
                vhost,
                source: &wanted.name,
                destination: &partition.stream,
                destination_kind: DestinationKind::Queue,
                routing_key: &partition.binding_key,
                arguments: FieldTable::new().with(ORDER, order),
            };
            transaction.writes.push(Write::Put {
                row: binding.encode(),
                value: BindingKey::value(),
            });
        }
        Ok(transaction)
    }
}
