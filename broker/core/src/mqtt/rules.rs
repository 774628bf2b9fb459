//! Applies the bans and the traces of a vhost to a connection (decision 0166).
//!
//! Invariant: a banned client never takes a session, so it cannot disturb the session's owner.

use std::sync::Arc;

use warren_protocol::mqtt::Reason;

use super::MqttSession;
use super::failure::Failure;
use super::trace::Tap;
use crate::definitions::{ClientFacts, ClientRule, RuleKind};
use crate::endpoint::context::StepContext;
use crate::topology::Vhost;

impl MqttSession {
    /// Starts or stops tracing, and fails if the client is banned. Before the login, a ban of a
    /// user does not apply yet.
    pub(super) fn apply_rules(&mut self, vhost: &Vhost) -> Result<(), Failure> {
        match (self.find_rule(vhost, RuleKind::Trace), &mut self.tap) {
            (Some(trace), Some(tap)) => tap.trace = trace,
            (Some(trace), tap) => *tap = Some(Box::new(Tap::new(trace, &self.client.outbox))),
            (None, tap) => *tap = None,
        }
        if self.find_rule(vhost, RuleKind::Ban).is_none() {
            return Ok(());
        }
        // Only CONNACK may have the code for a ban.
        let reason = match self.handshake {
            Some(_) => Reason::BANNED,
            None => Reason::ADMINISTRATIVE_ACTION,
        };
        Err(Failure::new(reason, "the client is banned"))
    }

    /// Like [`Self::apply_rules`], for a client that has entered its vhost.
    pub(super) fn recheck_rules(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Failure> {
        let vhost = cx.env.topology.vhost(&self.client.endpoint.principal.vhost);
        vhost.map_or(Ok(()), |vhost| self.apply_rules(vhost))
    }

    fn find_rule(&self, vhost: &Vhost, kind: RuleKind) -> Option<Arc<ClientRule>> {
        let rules = Some(vhost.client_rules(kind)).filter(|it| !it.is_empty())?;
        let endpoint = &self.client.endpoint;
        let facts = ClientFacts {
            client_id: &self.terms.client_id,
            user: self.client.is_open().then_some(&*endpoint.principal.user),
            address: endpoint.peer.address,
        };
        rules.find(&facts, (endpoint.options.clock)()).cloned()
    }
}
