//! Decides whether the node accepts clients: its run state, maintenance mode and connection limits.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use warren_config::protocols::OptionalProtocol;

use crate::connection_limit::ConnectionLimit;

/// The close reasons that the node sends to clients.
pub(super) const STOP_TEXT: &str = warren_broker_core::endpoint::event::STOP_TEXT;
pub(super) const DRAIN_TEXT: &str = "Node was put into maintenance mode";

/// A new node accepts no clients until [`super::Broker::begin_serving`].
#[derive(Default)]
pub struct Admission {
    /// The node has started, and is not transferring its leaderships in order to stop.
    running: AtomicBool,
    stopping: AtomicBool,
    /// An operator has put this node into maintenance mode.
    draining: AtomicBool,
    /// Like `draining`, for the only node of a cluster. The cluster's rows do not record it.
    suspended: AtomicBool,
    /// The reason of the last close of all clients. Each session keeps a reference until it has
    /// begun to close.
    pub(super) closing: Mutex<Option<Weak<str>>>,
    /// The protocols that an operator has disabled while the node runs.
    pub(super) disabled: Mutex<BTreeSet<OptionalProtocol>>,
    /// The maximum number of concurrent clients.
    clients_max: AtomicUsize,
    /// The connections without a session yet, which are in the TLS handshake or the PROXY header.
    handshakes: AtomicUsize,
    unauthenticated: Arc<ConnectionLimit>,
}

impl Admission {
    /// The limit on the unauthenticated connections of all messaging ports.
    pub fn unauthenticated(&self) -> &Arc<ConnectionLimit> {
        &self.unauthenticated
    }

    /// Reserves a connection slot for a client that has no session yet.
    pub fn begin_handshake(&self) {
        self.handshakes.fetch_add(1, Ordering::Relaxed);
    }

    pub fn end_handshake(&self) {
        self.handshakes.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn start(&self, clients_max: usize) {
        self.clients_max.store(clients_max, Ordering::Relaxed);
        self.running.store(true, Ordering::Release);
    }

    pub(super) fn leave(&self) {
        self.running.store(false, Ordering::Release);
    }

    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    /// Returns true if this call has started maintenance mode.
    pub(super) fn set_draining(&self, draining: bool) -> bool {
        let before = self.draining.swap(draining, Ordering::AcqRel);
        draining && !before
    }

    pub(super) fn set_suspended(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Release);
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.load(Ordering::Acquire)
    }

    /// The close reason for clients, if the node is stopping or in maintenance mode.
    pub(super) fn refusal(&self) -> Option<&'static str> {
        if self.stopping.load(Ordering::Acquire) {
            Some(STOP_TEXT)
        } else if self.draining.load(Ordering::Acquire) || self.suspended.load(Ordering::Acquire) {
            Some(DRAIN_TEXT)
        } else {
            None
        }
    }

    pub(super) fn clients_max(&self) -> usize {
        self.clients_max.load(Ordering::Relaxed)
    }

    /// The number of further clients that may connect while `sessions` clients have a session.
    pub(super) fn free_slots(&self, sessions: usize) -> usize {
        let taken = sessions + self.handshakes.load(Ordering::Relaxed);
        self.clients_max().saturating_sub(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_and_sessions_both_use_connection_slots() {
        let admission = Admission::default();
        assert_eq!(admission.free_slots(0), 0, "the node has not started");
        admission.start(3);
        admission.begin_handshake();
        assert_eq!(admission.free_slots(1), 1);
        assert_eq!(admission.free_slots(5), 0);
        admission.end_handshake();
        assert_eq!(admission.free_slots(1), 2);
    }

    #[test]
    fn maintenance_mode_starts_once_and_a_shutdown_overrides_its_close_reason() {
        let admission = Admission::default();
        assert_eq!(admission.refusal(), None);
        assert!(admission.set_draining(true));
        assert!(!admission.set_draining(true));
        assert_eq!(admission.refusal(), Some(DRAIN_TEXT));
        admission.stop();
        assert_eq!(admission.refusal(), Some(STOP_TEXT));
    }
}
