//! Binds and unbinds queues and exchanges.
//!
//! An auto-delete exchange is deleted when it loses its last binding, unless its row has changed
//! since that was observed. A bind therefore rewrites the exchange's row once all nodes know the
//! binding. A concurrent delete based on the old row then fails, and any node that sees the new row
//! also sees the binding.
//!
//! A binding to a recent-history exchange is written together with a marker, which is deleted after
//! the replay. Any bind that finds the marker requests the replay, and waits for it.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Version, Write};
use warren_protocol::ReplyCode;

use super::removal::Removal;
use super::{Next, Stage, Step};
use crate::auth::access::{self, Access, Resource};
use crate::auth::need::Need;
use crate::definitions::changes::BindingEnd;
use crate::definitions::{
    Bind, BindingKey, DestinationKind, ExchangeKind, OwnQueue, PENDING_REPLAYS_SINCE, QueueKind,
    RowStore, changes, kind,
};
use crate::dispatch::reply_address::is_reply_address;
use crate::exception::Exception;
use crate::interchange::normalized;
use crate::names::strip_line_breaks;
use crate::operations::Answer;
use crate::shard::input::{Input, Recipient};
use crate::topology::{Exchange, Queue, Vhost, hash_and_random, headers};

/// The names of a binding's source and destination, without line breaks.
struct Names<'a> {
    source: Cow<'a, [u8]>,
    destination: Cow<'a, [u8]>,
}

/// The existing source and destination of a binding.
struct Ends<'a> {
    source: &'a Exchange,
    destination: Destination<'a>,
}

#[derive(Clone, Copy)]
enum Destination<'a> {
    Queue(&'a Queue),
    Exchange(&'a Exchange),
}

/// The row that marks a binding's replay as pending.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Marker {
    store: RowStore,
    row: RowKey,
    version: Version,
}

fn marker_of(binding: &RowKey) -> RowKey {
    RowKey {
        kind: kind::PENDING_REPLAY,
        key: binding.key.clone(),
    }
}

impl Ends<'_> {
    fn queue_kind(&self) -> Option<QueueKind> {
        match self.destination {
            Destination::Queue(queue) => Some(queue.row.kind),
            Destination::Exchange(_) => None,
        }
    }

    /// The write since which a binding with this version routes. A binding can be older than a
    /// transient exchange that was declared again. The versions of local rows are the highest.
    fn complete_at(&self, binding: Version) -> Version {
        let destination = match self.destination {
            Destination::Queue(_) => binding,
            Destination::Exchange(exchange) => exchange.version,
        };
        binding.max(destination).max(self.source.version)
    }

    /// The store of the binding's row, and the rows of that store that must still exist.
    fn preconditions(&self, vhost: &Vhost) -> (RowStore, Vec<Precondition>) {
        let destination = match self.destination {
            Destination::Queue(queue) => BindingEnd::queue(vhost.name(), &queue.name, queue.store),
            Destination::Exchange(exchange) => end_of_exchange(vhost, exchange),
        };
        changes::binding_ends(destination, end_of_exchange(vhost, self.source))
    }
}

impl Step<'_, '_> {
    pub(super) fn bind(&mut self, bind: &Bind) -> Result<Next, Exception> {
        let names = self.names(bind)?;
        let ends = self.ends(bind, &names)?;
        let kind = ends.source.row.routes_as();
        if kind == ExchangeKind::Headers {
            headers::check_binding(&bind.arguments)?;
        }
        hash_and_random::check_binding(kind, &bind.routing_key, ends.queue_kind())?;
        let vhost = self.vhost()?;
        let row = self.binding_key(bind, &names).encode();
        let is_auto_delete = ends.source.row.auto_delete;
        let topology = self.context.topology;
        let has_history = ends.source.row.own_queue() == Some(OwnQueue::Remembers);
        if let Some(binding) = vhost.binding(&row) {
            // The earlier bind that created this binding may not have rewritten the source's row
            // yet.
            let must_keep = is_auto_delete && ends.source.version < binding.version;
            let complete_at = ends.complete_at(binding.version);
            let must_recall = has_history && topology.pending_replay(binding.store, &row).is_some();
            if !must_keep && !must_recall {
                return Ok(self.found(complete_at, Answer::Done));
            }
            let stage = match (self.awaits(complete_at), must_keep) {
                (true, true) => Some(Stage::Binding),
                (true, false) => Some(Stage::Writing(Answer::Done)),
                (false, true) => self.keep_source(bind),
                (false, false) => self.recall(bind),
            };
            return Ok(stage.map_or(Next::Done(Answer::Done), Next::Wait));
        }
        let (store, preconditions) = ends.preconditions(vhost);
        let is_marked = has_history && topology.cluster_version() >= PENDING_REPLAYS_SINCE;
        let marker = is_marked.then(|| Write::Put {
            row: marker_of(&row),
            value: Bytes::new(),
        });
        let value = BindingKey::value();
        let mut writes = vec![Write::Put { row, value }];
        writes.extend(marker);
        let transaction = Transaction {
            preconditions,
            writes,
        };
        let stage = if is_auto_delete {
            Stage::Binding
        } else {
            Stage::Writing(Answer::Done)
        };
        self.work
            .transact_binding(store.shard(), transaction, self.token);
        Ok(Next::Wait(stage))
    }

    /// Rewrites the source's row once all nodes know the binding, so that an auto-delete for an
    /// earlier binding fails.
    pub(super) fn keep_source(&mut self, bind: &Bind) -> Option<Stage> {
        let is_there = self.keep_exchange(&strip_line_breaks(&bind.source));
        is_there.then_some(Stage::Keeping)
    }

    /// Requests the replay of the source's history, if it is a recent-history exchange.
    pub(super) fn recall(&mut self, bind: &Bind) -> Option<Stage> {
        let vhost = self.vhost().ok()?;
        let source = vhost.exchange(&strip_line_breaks(&bind.source))?;
        let history = vhost.own_queue(source)?;
        let (OwnQueue::Remembers, _) = history.exchange()? else {
            return None;
        };
        let topology = self.context.topology;
        let names = Names {
            source: strip_line_breaks(&bind.source),
            destination: strip_line_breaks(&bind.destination),
        };
        let row = self.binding_key(bind, &names).encode();
        let binding = vhost.binding(&row);
        let binding = binding.filter(|_| topology.cluster_version() >= PENDING_REPLAYS_SINCE);
        let marker = binding.as_ref().and_then(|binding| {
            Some(Marker {
                version: topology.pending_replay(binding.store, &row)?,
                store: binding.store,
                row: marker_of(&row),
            })
        });
        let to = Recipient {
            kind: bind.destination_kind,
            queue: match bind.destination_kind == DestinationKind::Queue {
                true => Some(vhost.queue(&names.destination)?.id()),
                false => None,
            },
            name: names.destination.into_owned().into(),
            binding: binding.map(|it| it.version),
        };
        let recall = Input::Recall {
            queue: history.id(),
            to,
            requester: self.requester(),
            token: self.token,
        };
        self.work.request(history.row.shard, recall);
        Some(Stage::Recalling(marker))
    }

    /// Deletes the marker of a finished replay. The bind waits for that, so that repeating it does
    /// not repeat the replay at another leader.
    pub(super) fn recalled(&mut self, marker: Option<Marker>) -> Next {
        let Some(Marker {
            store,
            row,
            version,
        }) = marker
        else {
            return Next::Done(Answer::Done);
        };
        let transaction = Transaction {
            preconditions: vec![Precondition::Unchanged(row.clone(), version)],
            writes: vec![Write::Delete { row }],
        };
        self.work
            .transact(store.shard(), transaction, Some(self.token));
        Next::Wait(Stage::Propagating(Ok(Answer::Done)))
    }

    /// Succeeds if the binding does not exist, even if its source or destination is missing.
    ///
    /// It also removes the binding's imported form. JSON loses types such as the width of an
    /// integer, and many clients cannot choose the type that they send.
    pub(super) fn unbind(&mut self, bind: &Bind) -> Result<Next, Exception> {
        let names = self.names(bind)?;
        let mut key = self.binding_key(bind, &names);
        let row = key.encode();
        key.arguments = normalized(&bind.arguments);
        let imported_row = (key.arguments != bind.arguments).then(|| key.encode());
        let topology = self.context.topology;
        let Some(vhost) = topology.vhost(&self.actor.vhost) else {
            return Ok(self.found_missing(RowStore::Replicated, Answer::Done));
        };
        let is_queue = bind.destination_kind == DestinationKind::Queue;
        let queue = is_queue.then(|| vhost.queue(&names.destination)).flatten();
        let imported_row = imported_row.filter(|it| *it != row);
        let mut imported = imported_row.and_then(|it| vhost.binding(&it));
        let Some(binding) = vhost.binding(&row).or_else(|| imported.take()) else {
            let store = queue.map_or(RowStore::Replicated, |it| it.store);
            return Ok(self.found_missing(store, Answer::Done));
        };
        if let Some(queue) = queue {
            self.check_owner(queue)?;
        }
        let mut removal = Removal::new(topology);
        removal.binding(vhost, &binding);
        if let Some(imported) = &imported {
            removal.binding(vhost, imported);
        }
        removal.submit(Some((binding.store, self.token)), self.work);
        Ok(Next::Wait(Stage::Removing(Answer::Done)))
    }

    fn binding_key<'b>(&'b self, bind: &'b Bind, names: &'b Names<'_>) -> BindingKey<'b> {
        BindingKey {
            vhost: &self.actor.vhost,
            source: &names.source,
            destination: &names.destination,
            destination_kind: bind.destination_kind,
            routing_key: &bind.routing_key,
            arguments: bind.arguments.clone(),
        }
    }

    /// Checks the write permission for the destination and the read permission for the source.
    /// Neither has to exist.
    fn names<'b>(&self, bind: &'b Bind) -> Result<Names<'b>, Exception> {
        let source = strip_line_breaks(&bind.source);
        let destination = strip_line_breaks(&bind.destination);
        let target = match bind.destination_kind {
            DestinationKind::Queue if is_reply_address(&destination) => {
                let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
                return Err(Exception::new(ReplyCode::AccessRefused, text));
            }
            DestinationKind::Queue => Resource::Queue(&destination),
            DestinationKind::Exchange => {
                self.check_not_default(&destination)?;
                Resource::Exchange(&destination)
            }
        };
        self.check_not_default(&source)?;
        self.require(Access::Write, target)?;
        self.require(Access::Read, Resource::Exchange(&source))?;
        let exchange = self.vhost()?.exchange(&source);
        let is_topic = |exchange: &Arc<Exchange>| exchange.row.routes_as() == ExchangeKind::Topic;
        if exchange.is_some_and(is_topic) {
            self.require_need(Need::Topic {
                access: Access::Read,
                exchange: &source,
                key: &bind.routing_key,
            })?;
        }
        Ok(Names {
            source,
            destination,
        })
    }

    fn ends(&self, bind: &Bind, names: &Names<'_>) -> Result<Ends<'_>, Exception> {
        let vhost = self.vhost()?;
        let destination = match bind.destination_kind {
            DestinationKind::Queue => {
                let queue = vhost.require_queue(&names.destination)?;
                self.check_owner(queue)?;
                // Even operators may not bind an internal queue, because its messages name their
                // own targets.
                access::check_not_own(queue)?;
                Destination::Queue(queue)
            }
            DestinationKind::Exchange => {
                Destination::Exchange(vhost.require_exchange(&names.destination)?)
            }
        };
        Ok(Ends {
            source: vhost.require_exchange(&names.source)?,
            destination,
        })
    }
}

fn end_of_exchange(vhost: &Vhost, exchange: &Exchange) -> BindingEnd {
    if exchange.is_predeclared() {
        return BindingEnd::predeclared();
    }
    BindingEnd::exchange(vhost.name(), &exchange.name, exchange.store)
}
