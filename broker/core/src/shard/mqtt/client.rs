//! The steps of connecting that a connection's node takes on its behalf.
//!
//! One token has three requests in turn. The first gets a ticket, the second takes the session, and
//! the third is a watch, which the node repeats for each new leader until the ownership ends.
//!
//! Invariant: a connection that has ended before it got its ticket takes no session. Its request
//! may have waited on a partitioned node, while its client has connected to another node.

use std::collections::BTreeSet;

use super::{MqttInput, MqttReply, MqttRequest, Owner};
use crate::shard::effect::Reply;
use crate::shard::input::Input;

/// The connections that have neither their session nor ended.
#[derive(Debug, Default)]
pub(in crate::shard) struct Connecting(BTreeSet<Owner>);

impl Connecting {
    /// Records a request that is about to be sent.
    pub(in crate::shard) fn send(&mut self, input: &mut MqttInput) {
        match &input.request {
            MqttRequest::Connect(it) if it.ticket == 0 => _ = self.0.insert(input.owner),
            // The leader answers this watch with the connection's end.
            MqttRequest::Connect(_) if !self.0.contains(&input.owner) => {
                input.request = MqttRequest::Watch;
            }
            MqttRequest::Disconnect { .. } => _ = self.0.remove(&input.owner),
            _ => {}
        }
    }

    /// Appends the request that follows a reply. Returns whether the session gets the reply.
    pub(in crate::shard) fn receive(
        &mut self,
        mut input: Box<MqttInput>,
        reply: &Reply,
        inputs: &mut Vec<Input>,
    ) -> bool {
        let Reply::Mqtt(reply) = reply else {
            return true;
        };
        let is_passed = match (&mut input.request, &**reply) {
            (MqttRequest::Connect(request), MqttReply::Ticket(ticket)) => {
                request.ticket = *ticket;
                false
            }
            (MqttRequest::Connect(_), MqttReply::Connected(_)) => {
                self.0.remove(&input.owner);
                input.request = MqttRequest::Watch;
                true
            }
            // The connect request was repeated, and this is its second reply.
            (MqttRequest::Watch, MqttReply::Connected(_)) => false,
            _ => return true,
        };
        inputs.push(Input::Mqtt(input));
        is_passed
    }
}
