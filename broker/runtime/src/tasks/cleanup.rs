//! The task that executes the node's cleanup work ([`NodeTask`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::timeout_at;
use warren_broker_core::dispatch::policy_updates::PolicyUpdates;
use warren_broker_core::dispatch::work::Work;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::event_exchange::PolicyEvents;
use warren_broker_core::node::{Driver as _, NODE, NodeTask};
use warren_broker_core::operations::cleanups::Cleanups;

use super::{incarnations, patterns};
use crate::broker::Broker;
use crate::lock::lock;

/// How often a policy sweep checks whether the definitions are fresh again.
const SWEEP_WAIT_MILLIS: u64 = 50;

/// Deletes the rows of closed queues, and tombstones that are no longer needed.
pub async fn serve(broker: Arc<Broker>) {
    let mut cleanups = Cleanups::default();
    let mut sweep = PolicyUpdates::default();
    let mut policy_events = None;
    loop {
        let next = broker.node_tasks().wait();
        let due = if sweep.is_busy() || policy_events.is_some() {
            // The pause lets other work run.
            Some(broker.now().plus_millis(1))
        } else {
            let again = broker.now().plus_millis(SWEEP_WAIT_MILLIS);
            let again = sweep.waits().then_some(again);
            cleanups.deadline().into_iter().chain(again).min()
        };
        match due {
            // A timeout only means that some work is due.
            Some(at) => timeout_at(broker.tokio_instant(at), next)
                .await
                .unwrap_or(()),
            None => next.await,
        }
        let now = broker.now();
        let mut deletions = Vec::new();
        let mut rights = BTreeSet::new();
        let mut has_new_limit = false;
        let mut ruled_clients = Vec::new();
        let mut changed_policies = BTreeSet::new();
        for it in broker.node_tasks().take() {
            match it {
                NodeTask::NewIncarnation => incarnations::renew(&broker).await,
                NodeTask::Cleanup(cleanup) => cleanups.add(cleanup, now),
                NodeTask::Configure(vhost) => {
                    changed_policies.extend(vhost.clone());
                    sweep.add(vhost);
                }
                NodeTask::Reconfigure(version) => sweep.repeat_from(version),
                NodeTask::CloseSessions(deletion) => deletions.push(deletion),
                NodeTask::CountConnections => has_new_limit = true,
                NodeTask::ApplyClientRules(hash) => ruled_clients.push(hash),
                NodeTask::RecheckPermissions { user, vhost } => {
                    rights.insert((user, vhost));
                }
            }
        }
        if !deletions.is_empty() {
            let event = Event::Deleted(deletions.into());
            broker.sessions().put_all(&event);
        }
        if !rights.is_empty() {
            let event = Event::PermissionsChanged(Arc::new(rights));
            broker.sessions().put_all(&event);
        }
        if has_new_limit {
            broker.sessions().put_all(&Event::LimitAdded);
        }
        if !ruled_clients.is_empty() {
            apply_client_rules(&broker, &ruled_clients);
        }
        patterns::precompile(&broker, changed_policies).await;
        let mut work = Work::default();
        cleanups.work(now, &broker.topology(), &mut work);
        // A shard ignores options from definitions that are older than those it has applied.
        if (&*broker).definitions_are_fresh() {
            sweep.step(&broker.topology(), &mut work);
        }
        policy_events = announce_policies(&broker, policy_events, &mut work);
        broker.submit(NODE, &mut work);
    }
}

fn apply_client_rules(broker: &Broker, hashes: &[Option<u64>]) {
    let event = Event::ClientRulesChanged;
    broker.sessions().put_to_mqtt_clients(hashes, &event);
    broker.forget_deleted_traces();
}

/// Publishes some events about the policies of queues. Returns the change to continue with.
fn announce_policies(
    broker: &Broker,
    current: Option<PolicyEvents>,
    work: &mut Work,
) -> Option<PolicyEvents> {
    if let Some(mut events) = current
        && events.step(&broker.topology(), broker.wall_clock(), work)
    {
        return Some(events);
    }
    let next = lock(&broker.node_tasks().policies).take_next();
    next.map(PolicyEvents::new)
}
