//! Dispatches the messages of other nodes to the replicas and components of a lane.

use bytes::Bytes;

use super::admission::Admission;
use super::admission::space::Space;
use super::peers::{Arrival, Delivery};
use super::rebuild::Rebuild;
use super::remote_queues::Hosts;
use super::run::transaction_result;
use super::shards::Shards;
use super::{Lane, queue_at, rows_at};
use crate::ids::{Incarnation, Instant, NodeId, Now, ShardId, Term};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::packet::Packet;
use crate::peer_message::{self, ClientMessage, PeerMessage};

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Handles the bytes that a link has delivered.
    pub(super) fn receive(
        &mut self,
        arrival: Arrival,
        bytes: &Bytes,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let packet = match Packet::decode(bytes) {
            Ok(packet) => packet,
            Err(malformed) => return outputs.malformed.push((arrival.from, malformed)),
        };
        if packet.ends.is_some() && self.lifecycle.is_stopped() {
            return;
        }
        let delivery = self.peers.receive(arrival, packet, bytes);
        let lost = self.peers.take_lost_posts();
        outputs.lost_posts = outputs.lost_posts.saturating_add(lost);
        self.apply_route_changes(now.mono);
        if let Some(delivery) = delivery {
            self.receive_envelope(&delivery, arrival.at, now, outputs);
        }
    }

    /// Handles an envelope that arrived at the time `at`.
    fn receive_envelope(
        &mut self,
        delivery: &Delivery,
        at: Instant,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let from = delivery.from;
        let mut messages = match peer_message::open_envelope(&delivery.envelope) {
            Ok(messages) => messages,
            Err(malformed) => {
                outputs.malformed.push((from, malformed));
                return;
            }
        };
        if delivery.is_late {
            // The sender has repeated everything else on its new route, but never repeats a post.
            messages.retain(|(_, message)| matches!(message, PeerMessage::Post { .. }));
        }
        for (shard, mut message) in messages {
            // This comes first, because the checks of disk space need the entries' real sizes.
            if let PeerMessage::Raft(append) = &mut message
                && let Some(at) = queue_at(shard, &self.shards.options)
            {
                self.shards.queues[at]
                    .batch_references
                    .restore_append(append);
            }
            if shard == ShardId::LOCAL_DEFINITIONS {
                self.receive_node_message((from, at), message, now, outputs);
            } else if let Some(host) = self.shards.remote_host(shard) {
                if host == from {
                    Hosts::of(self).receive_from_host(host, message, now, outputs);
                }
            } else if !shard.is_unlogged() || is_for_host(&message) {
                self.receive_shard_message(from, shard, message, now, outputs);
            }
        }
    }

    /// Handles a message about a logged shard, or about this node's unlogged queues.
    pub(super) fn receive_shard_message(
        &mut self,
        from: NodeId,
        shard: ShardId,
        message: PeerMessage,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let mut admission = Admission::of(self);
        let exceeds_disk =
            matches!(&message, PeerMessage::Raft(it) if admission.drops_entries(shard, it));
        if (!self.lifecycle.replicates() && is_replication(&message)) || exceeds_disk {
            return;
        }
        let message = match message {
            PeerMessage::Raft(message) if shard == ShardId::DEFINITIONS => {
                Rebuild::of(self).replace_superseded_definitions(message.to);
                PeerMessage::Raft(message)
            }
            PeerMessage::Transfer(transfer) => {
                return Rebuild::of(self).receive((from, shard), transfer, now.mono, outputs);
            }
            PeerMessage::Handover { term, reason } if shard.0 <= self.shards.options.shards => {
                return self.leadership.note_handover(shard, term, reason);
            }
            PeerMessage::Disk(report) => {
                self.disks.is_outdated |= self.peers.set_disk(from, Some(report));
                return;
            }
            PeerMessage::LeaseRequest { stamp, known } => {
                return self.definitions_lease.receive_request(from, stamp, known);
            }
            PeerMessage::DefinitionsLease {
                stamp,
                version,
                mut nodes,
            } => {
                // The leader also routes messages, so it is added to the lease holders with the
                // version that it reports.
                nodes.push((from, version));
                let applied = self.row_sync.announced_version();
                self.definitions_lease
                    .receive_grant((stamp, version), &nodes, applied, now.mono);
                return;
            }
            message => message,
        };
        // A transaction on rows never waits, because it carries its own preconditions.
        if let PeerMessage::Propose { known, entry } = &message
            && !shard.is_rows()
            && (*known > self.shards.store.definitions_version
                || self.stalled.has(shard)
                || self.shards.is_taking_over(shard)
                || Space::new(&self.shards, &self.peers).lacks_space_for(shard, entry))
        {
            let batch = (*known, entry.clone());
            self.stalled.push((from, shard), batch, now.mono);
            return;
        }
        let has_capacity = match &message {
            PeerMessage::Propose { entry, .. } => Admission::of(self).admit(shard, entry),
            _ => false,
        };
        self.pass_to_replica(from, shard, message, has_capacity, now, outputs);
    }

    /// Gives a message to the shard's replica. A forwarded batch is refused unless `has_capacity`.
    pub(super) fn pass_to_replica(
        &mut self,
        from: NodeId,
        shard: ShardId,
        message: PeerMessage,
        has_capacity: bool,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if matches!(message, PeerMessage::Propose { .. }) && self.leaves_to_successor(from, shard) {
            return;
        }
        if !has_capacity && let PeerMessage::Propose { entry, .. } = &message {
            self.shards.report_gap((from, shard), entry, outputs);
        }
        if let Some(at) = rows_at(shard) {
            let mut outcomes = Vec::new();
            let mail = &mut self.shards.store.mail;
            self.shards.rows[at].receive(from, message, now, has_capacity, mail, &mut outcomes);
            for (wait, outcome) in outcomes {
                let committed = transaction_result(self.shards.rows[at].machine_mut(), outcome);
                let response = wait.ticket().map(|ticket| (ticket, committed));
                outputs.committed.extend(response);
            }
        } else if let Some(at) = queue_at(shard, &self.shards.options) {
            if let PeerMessage::Client {
                term,
                incarnation,
                message,
            } = message
            {
                self.shards.receive_client_message(
                    at,
                    from,
                    (term, incarnation, message),
                    now,
                    outputs,
                );
            } else {
                let (outcomes, mail) = (&mut outputs.outcomes, &mut self.shards.store.mail);
                self.shards.queues[at].receive(from, message, now, has_capacity, mail, outcomes);
            }
        } else {
            return;
        }
        self.shards.dirty.insert(shard);
    }
}

impl<M: Machine, T: Copy> Shards<M, T> {
    pub(super) fn receive_client_message(
        &mut self,
        at: usize,
        from: NodeId,
        message: (Term, Incarnation, ClientMessage),
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let replica = &mut self.queues[at];
        let mut resources = self
            .store
            .resources(replica.shard(), now, &mut self.emitted[at]);
        let (known, effects) = (resources.definitions_version, &mut outputs.effects);
        if let Err(malformed) =
            replica.handle_client_message(from, message, known, effects, &mut resources)
        {
            outputs.malformed.push((from, malformed));
        }
    }
}

fn is_replication(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Raft(_) | PeerMessage::CommitOffer(_) | PeerMessage::Transfer(_)
    )
}

/// Whether a node accepts this kind of message for its own unlogged queues.
fn is_for_host(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Propose { .. } | PeerMessage::Client { .. }
    )
}
