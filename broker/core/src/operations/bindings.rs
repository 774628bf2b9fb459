//! Binds and unbinds queues and exchanges.
//!
//! An auto-delete exchange is deleted when it loses its last binding, unless its row has changed
//! since that was observed. A bind therefore rewrites the exchange's row once all nodes know the
//! binding. A concurrent delete based on the old row then fails, and any node that sees the new row
//! also sees the binding.

use std::sync::Arc;

use warren_cluster_core::rows::{Precondition, Transaction, Write};
use warren_protocol::ReplyCode;

use super::removal::Removal;
use super::{Next, Stage, Step};
use crate::auth::access::{self, Access, AccessCache, Resource};
use crate::definitions::changes::BindingEnd;
use crate::definitions::{
    Bind, BindingKey, DestinationKind, ExchangeKind, OwnQueue, QueueKind, Store, changes,
};
use crate::dispatch::reply_address::is_reply_address;
use crate::exception::Exception;
use crate::names::strip_line_breaks;
use crate::operations::Answer;
use crate::shard::input::{Input, Recipient};
use crate::topology::{Exchange, Vhost, hash_and_random, headers};

/// Both ends of a binding, by their names as they are used.
struct Names {
    source: Vec<u8>,
    destination: Vec<u8>,
}

/// Both ends of a binding, found.
struct Ends {
    /// The store that the binding's row belongs to.
    store: Store,
    /// Rows that must still be there, as far as that store has them.
    present: Vec<Precondition>,
    /// How the source routes.
    kind: ExchangeKind,
    /// `None` where the destination is an exchange.
    queue_kind: Option<QueueKind>,
}

impl Step<'_, '_> {
    pub(super) fn bind(&mut self, bind: &Bind) -> Result<Next, Exception> {
        let names = self.names(bind)?;
        let ends = self.ends(bind, &names)?;
        if ends.kind == ExchangeKind::Headers {
            headers::check_binding(&bind.arguments)?;
        }
        hash_and_random::check_binding(ends.kind, &bind.routing_key, ends.queue_kind)?;
        let vhost = self.vhost()?;
        let row = self.binding_key(bind, &names).encode();
        let source = vhost.exchange(&names.source);
        if let Some(binding) = vhost.binding(&row) {
            // Whoever made it may be about to keep its source.
            let is_later = |it: &Arc<Exchange>| it.row.auto_delete && it.version < binding.version;
            let stage = source.is_some_and(is_later).then(|| self.keep_source(bind));
            let wait = stage.flatten().map(Next::Wait);
            return Ok(wait.unwrap_or(Next::Done(Answer::Done)));
        }
        let writes = vec![Write::Put {
            row,
            value: BindingKey::value(),
        }];
        let transaction = Transaction {
            preconditions: ends.present,
            writes,
        };
        let stage = if source.is_some_and(|it| it.row.auto_delete) {
            Stage::Binding
        } else {
            Stage::Writing(Answer::Done)
        };
        self.work
            .transact(ends.store.shard(), transaction, Some(self.token));
        Ok(Next::Wait(stage))
    }

    /// All nodes know the binding: its source is kept from going with an earlier one.
    pub(super) fn keep_source(&mut self, bind: &Bind) -> Option<Stage> {
        let is_there = self.keep_exchange(&strip_line_breaks(&bind.source));
        is_there.then_some(Stage::Keeping)
    }

    /// Asks for what the source remembers, if it remembers anything.
    pub(super) fn recall(&mut self, bind: &Bind) -> Option<Stage> {
        let vhost = self.vhost().ok()?;
        let source = vhost.exchange(&strip_line_breaks(&bind.source))?;
        let history = vhost.own_queue(source)?;
        let (OwnQueue::Remembers, _) = history.exchange()? else {
            return None;
        };
        let to = Recipient {
            kind: bind.destination_kind,
            name: strip_line_breaks(&bind.destination).into(),
        };
        let recall = Input::Recall {
            queue: history.id(),
            to,
            asker: self.asker(),
            token: self.token,
        };
        self.work.ask(history.row.shard, recall);
        Some(Stage::Recalling)
    }

    /// What is not bound any more needs no unbinding, also where an end of it is gone.
    pub(super) fn unbind(&mut self, bind: &Bind) -> Result<Next, Exception> {
        let names = self.names(bind)?;
        let row = self.binding_key(bind, &names).encode();
        let topology = self.scene.topology;
        let Some(vhost) = topology.vhost(&self.actor.vhost) else {
            return Ok(Next::Done(Answer::Done));
        };
        let Some(binding) = vhost.binding(&row) else {
            return Ok(Next::Done(Answer::Done));
        };
        if bind.destination_kind == DestinationKind::Queue
            && let Some(queue) = vhost.queue(&names.destination)
        {
            self.check_owner(queue)?;
        }
        let mut removal = Removal::new(topology);
        removal.binding(vhost, binding);
        removal.submit(Some((binding.store, self.token)), self.work);
        Ok(Next::Wait(Stage::Removing(Answer::Done)))
    }

    fn binding_key<'b>(&'b self, bind: &'b Bind, names: &'b Names) -> BindingKey<'b> {
        BindingKey {
            vhost: &self.actor.vhost,
            source: &names.source,
            destination: &names.destination,
            destination_kind: bind.destination_kind,
            routing_key: &bind.routing_key,
            arguments: bind.arguments.clone(),
        }
    }

    /// Checks access: write to the destination, read from the source, which need not be there.
    fn names(&self, bind: &Bind) -> Result<Names, Exception> {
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
        if let Some(user) = &self.actor.user
            && exchange.is_some_and(is_topic)
        {
            let mut cache = AccessCache::new(Arc::clone(user), Arc::clone(&self.actor.vhost));
            cache.check_topic(
                self.scene.topology,
                Access::Read,
                &source,
                &bind.routing_key,
            )?;
        }
        Ok(Names {
            source,
            destination,
        })
    }

    /// Finds both ends.
    fn ends(&self, bind: &Bind, names: &Names) -> Result<Ends, Exception> {
        let vhost = self.vhost()?;
        let (end, queue_kind) = match bind.destination_kind {
            DestinationKind::Queue => {
                let queue = vhost.require_queue(&names.destination)?;
                self.check_owner(queue)?;
                // Operators neither: what comes into it says by itself where it goes next.
                access::check_not_own(queue)?;
                let end = BindingEnd::queue(vhost.name(), &names.destination, queue.store);
                (end, Some(queue.row.kind))
            }
            DestinationKind::Exchange => {
                let exchange = vhost.require_exchange(&names.destination)?;
                (end_of_exchange(vhost, exchange), None)
            }
        };
        let exchange = vhost.require_exchange(&names.source)?;
        let (store, present) = changes::binding_ends(end, end_of_exchange(vhost, exchange));
        Ok(Ends {
            store,
            present,
            kind: exchange.row.routes_as(),
            queue_kind,
        })
    }
}

fn end_of_exchange(vhost: &Vhost, exchange: &Exchange) -> BindingEnd {
    if exchange.is_predeclared() {
        return BindingEnd::predeclared();
    }
    BindingEnd::exchange(vhost.name(), &exchange.name, exchange.store)
}
