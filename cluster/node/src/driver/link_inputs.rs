//! Passes the messages and connection events of the peer links to the lane.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::inbox::Input;
use warren_cluster_core::machine::Machine;
use warren_cluster_core::peer_message::{TrafficClass, can_wait};

use crate::driver::peers::Intake;
use crate::driver::thread::Shared;
use crate::net::link::{LinkEvents, Refusal};

/// Turns the events of the links into inputs of a lane.
pub(crate) struct LinkInputs<M: Machine, T> {
    shared: Weak<Shared<M, T>>,
    intake: Arc<Intake>,
}

impl<M, T> LinkInputs<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    pub(crate) fn new(shared: &Arc<Shared<M, T>>) -> Self {
        shared.start_deferred_steps();
        Self {
            shared: Arc::downgrade(shared),
            intake: Arc::clone(&shared.peers.intake),
        }
    }

    fn put(&self, input: Input<M::Input, T>) {
        if let Some(shared) = self.shared.upgrade() {
            shared.inbox().push_back(input);
            shared.step_in_place();
        }
    }

    fn set_linked(&self, node: NodeId, is_connected: bool) {
        if let Some(shared) = self.shared.upgrade() {
            shared.peers.set_linked(node, is_connected);
        }
    }
}

impl<M, T> LinkEvents for LinkInputs<M, T>
where
    M: Machine + Send + 'static,
    M::Input: Send,
    M::Effect: Send,
    T: Copy + Send + 'static,
{
    fn message(&self, from: NodeId, class: TrafficClass, bytes: Bytes) {
        let (length, envelope) = (bytes.len(), bytes);
        let patient = can_wait(&envelope);
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let at = shared.clock.mono();
        let input = Input::Received {
            from,
            class,
            envelope,
            at,
        };
        self.intake.received(class, length);
        shared.inbox().push_back(input);
        // A message that is not urgent waits for the next tick, which saves a wake-up.
        match class {
            _ if patient => {}
            TrafficClass::Control => shared.step_in_place(),
            TrafficClass::Data | TrafficClass::Effects => shared.step_soon(),
        }
    }

    fn connected(&self, peer: NodeId, _incarnation: u64) {
        self.put(Input::Connected { node: peer });
        self.set_linked(peer, true);
    }

    fn lost(&self, peer: NodeId) {
        self.put(Input::Disconnected { node: peer });
        self.set_linked(peer, false);
    }

    fn retransmitting(&self, peer: NodeId) {
        self.put(Input::LinkRetransmitting { node: peer });
    }

    fn refused(&self, _from: SocketAddr, why: &Refusal) {
        if let (Refusal::ClusterMismatch(sought), Some(shared)) = (why, self.shared.upgrade()) {
            shared.peers.sought.send_replace(Some(*sought));
        }
    }

    fn backpressure(
        &self,
        _from: NodeId,
        class: TrafficClass,
    ) -> Option<Pin<Box<dyn Future<Output = ()> + Send + '_>>> {
        let full = !self.intake.has_capacity(class);
        full.then(|| Box::pin(self.intake.wait_for_capacity(class)) as _)
    }
}
