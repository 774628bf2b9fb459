//! Declares and deletes exchanges.

use std::borrow::Cow;

use warren_protocol::ReplyCode;

use super::removal::Removal;
use super::{Next, Stage, Step};
use crate::auth::access::{Access, Resource};
use crate::definitions::{
    DeclareExchange, ExchangeKind, ExchangeRow, OwnQueue, RowStore, arguments, changes, equivalence,
};
use crate::exception::{Exception, resource};
use crate::names::strip_line_breaks;
use crate::operations::Answer;
use crate::topology::hash_and_random;
use crate::topology::object_limits::NewObjects;

impl Step<'_, '_> {
    pub(super) fn declare_exchange(
        &mut self,
        declare: &DeclareExchange,
    ) -> Result<Next, Exception> {
        let name = strip_line_breaks(&declare.name);
        if declare.passive {
            self.check_not_default(&name)?;
            self.require_any(Resource::Exchange(&name))?;
            let version = self.vhost()?.require_exchange(&name)?.version;
            return Ok(self.found(version, Answer::Done));
        }
        let Some(kind) = ExchangeKind::from_name(&declare.kind) else {
            let kind = String::from_utf8_lossy(&declare.kind);
            return Err(Exception::precondition(format!(
                "unknown exchange type '{kind}'"
            )));
        };
        self.check_not_default(&name)?;
        self.require(Access::Configure, Resource::Exchange(&name))?;
        let mut wanted = Cow::Borrowed(declare);
        if *name != *declare.name {
            wanted.to_mut().name = name.to_vec();
        }
        let vhost = self.vhost()?;
        if let Some(exchange) = vhost.exchange(&name) {
            equivalence::check_exchange(&self.actor.vhost, &exchange.row, &wanted)?;
            let version = exchange.version;
            // The exchange is about to be auto-deleted, but this client may want to bind to it.
            if vhost.is_unbound(exchange) && self.keep_exchange(&name) {
                return Ok(Next::Wait(Stage::Writing(Answer::Done)));
            }
            return Ok(self.found(version, Answer::Done));
        }
        if name.starts_with(b"amq.") {
            return Err(arguments::reserved("exchange", &name));
        }
        let declared = (kind, &wanted.arguments);
        arguments::check_exchange(&self.actor.vhost, &name, declared)?;
        let row = ExchangeRow {
            kind,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            arguments: declare.arguments.clone(),
        };
        if kind == ExchangeKind::ConsistentHash {
            hash_and_random::check_exchange(&row.arguments)?;
        }
        if let Some(alternate) = row.alternate() {
            self.require(Access::Read, Resource::Exchange(&name))?;
            self.require(Access::Write, Resource::Exchange(alternate))?;
        }
        if let Err(cause) = self
            .context
            .topology
            .check_object_limits(NewObjects::EXCHANGE)
        {
            let name = String::from_utf8_lossy(&wanted.name);
            return Err(Exception::precondition(format!(
                "cannot declare exchange '{name}': {cause}"
            )));
        }
        self.create_exchange(&name, &row)
    }

    fn create_exchange(&mut self, name: &[u8], row: &ExchangeRow) -> Result<Next, Exception> {
        let vhost = self.vhost()?;
        let own = row.own_queue();
        // A transient exchange may have left its internal queue behind. A queue of delayed messages
        // is reused, and any other is replaced.
        let left = own.and_then(|own| vhost.queue(&own.name(name)));
        let left = left.map(|queue| queue.id());
        if let Some(left) = left.filter(|_| own != Some(OwnQueue::Delays))
            && let Some(stage) = self.free_name(left)
        {
            return Ok(Next::Wait(stage));
        }
        let shard = changes::queue_shard(self.context.random, self.context.shards);
        let shard = left.is_none().then_some(shard);
        let vhost = &self.actor.vhost;
        let transaction = changes::create_exchange(vhost, name, row, shard);
        let shard = RowStore::Replicated.shard();
        self.work.transact(shard, transaction, Some(self.token));
        Ok(Next::Wait(Stage::Writing(Answer::Done)))
    }

    pub(super) fn delete_exchange(
        &mut self,
        name: &[u8],
        if_unused: bool,
    ) -> Result<Next, Exception> {
        let name = strip_line_breaks(name);
        self.check_not_default(&name)?;
        if name.starts_with(b"amq.") {
            let what = resource("exchange", &name, &self.actor.vhost);
            let text = format!("deletion of system {what} not allowed");
            return Err(Exception::new(ReplyCode::AccessRefused, text));
        }
        self.require(Access::Configure, Resource::Exchange(&name))?;
        let topology = self.context.topology;
        let vhost = topology.vhost(&self.actor.vhost);
        let Some((vhost, exchange)) = vhost.and_then(|it| Some((it, it.exchange(&name)?))) else {
            return Ok(self.found_missing(RowStore::Replicated, Answer::Done));
        };
        if if_unused && vhost.is_source(&name) {
            let what = resource("exchange", &name, &self.actor.vhost);
            return Err(Exception::precondition(format!("{what} in use")));
        }
        let mut removal = Removal::new(topology);
        removal.exchange(vhost, exchange);
        removal.submit(Some((exchange.store, self.token)), self.work);
        Ok(Next::Wait(Stage::Removing(Answer::Done)))
    }

    /// The default exchange cannot be declared, deleted, bound or unbound.
    pub(super) fn check_not_default(&self, name: &[u8]) -> Result<(), Exception> {
        if name.is_empty() {
            let text = "operation not permitted on the default exchange";
            return Err(Exception::new(ReplyCode::AccessRefused, text));
        }
        Ok(())
    }
}
