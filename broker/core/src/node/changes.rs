//! Builds the next topology from changed rows and triggers the follow-up work.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use warren_cluster_core::ids::{Incarnation, ShardId};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::rows::{Change, RowTable, Version, WaitFor};

use super::{Driver, LaneInput, NodeTask, Notice, dead_letters, row_gaps, shadowed_queues};
use crate::definitions::mqtt::client_hash;
use crate::definitions::{
    ParameterKey, PermissionKey, PolicyKey, RowStore, RuleKind, Selector, TopicPermissionKey, kind,
};
use crate::dispatch::reconcile;
use crate::endpoint::event::{Deletion, Event};
use crate::event_exchange;
use crate::ids::SessionId;
use crate::operations::{incarnations, limits, orphans};
use crate::topology::{ApplyError, STREAMED_KINDS, Topology};

/// The close reason for connections with exclusive queues when this node is fenced.
const FENCED_TEXT: &str = "broker forced connection closure with reason 'node was fenced'";

/// The number of queue rows that a start unpacks at a time to check their owners.
const UNPACKED_ROWS_MAX: usize = 1024;

/// Installs the next topology. `follow_ups` gets the inputs that the shards must handle before a
/// session refers to the changed queues. After a start, `initial_rows` has the queues and bindings
/// that the first replicated changes omit.
pub(super) fn apply<D: Driver>(
    driver: &mut D,
    changes: &[(ShardId, Vec<Change>)],
    initial_rows: Option<&RowTable>,
    restored: Option<Version>,
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let mut is_fenced = false;
    let mut next = driver.topology();
    // The first changes after a start contain all rows. They schedule no updates of options or
    // permissions. Each new leader is sent all its queues anyway.
    let is_first = next.serial() == 0;
    next.set_home(driver.home().node);
    let mut unloaded = initial_rows;
    for (store, changes) in stores(changes) {
        if store == RowStore::Replicated {
            is_fenced |= end_incarnations(driver, &next, changes, follow_ups);
        }
        if let Some(version) = changes.iter().rev().find_map(D::cluster_version) {
            next.set_cluster_version(version);
        }
        let before = (!is_first && event_exchange::has_bindings(&next)).then(|| next.clone());
        if let Some(rows) = unloaded.take_if(|_| store == RowStore::Replicated) {
            restore(driver, &mut next, changes, rows);
        } else if let Err(first) = next.apply(store, changes) {
            report_unreadable(driver, &first, changes.iter().filter_map(ApplyError::of));
        }
        if let Some(before) = before {
            announce(driver, &before, &next, (store, changes), follow_ups);
        }
        if is_first && restored.is_some() && store == RowStore::Replicated {
            continue;
        }
        let inputs = reconcile::reconcile(&next, store, changes).into_iter();
        follow_ups.extend(inputs.map(|(shard, input)| Input::Machine { shard, input }));
    }
    if let Some(version) = restored {
        next.reach(version);
    }
    publish(driver, next, changes, (is_first, is_fenced), follow_ups);
    if let Some(rows) = initial_rows {
        let is_ended = driver.topology().has_ended(driver.home());
        let mut queues = rows.changes_from(kind::QUEUE, &[]).peekable();
        while queues.peek().is_some() {
            let chunk = Vec::from_iter(queues.by_ref().take(UNPACKED_ROWS_MAX));
            clean_up_ownerless(driver, RowStore::Replicated, &chunk, is_ended);
        }
    }
}

/// Adds the definitions with which the node has started, and reports the unreadable ones.
fn restore(driver: &mut impl Driver, next: &mut Topology, others: &[Change], rows: &RowTable) {
    if let Err(first) = next.restore(others, rows) {
        let streamed = STREAMED_KINDS
            .into_iter()
            .flat_map(|it| rows.changes_from(it, &[]));
        let all = others.iter().cloned().chain(streamed);
        report_unreadable(driver, &first, all.filter_map(|it| ApplyError::of(&it)));
    }
}

/// Installs a topology that was built in chunks from a checkpoint of shard 0. `notable` are those
/// of its changes that cause further work. They cause no events, because the leader of shard 0 has
/// published those.
pub(super) fn replace(
    driver: &mut impl Driver,
    next: Topology,
    notable: &[(ShardId, Vec<Change>)],
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let before = driver.topology();
    let mut is_fenced = false;
    for (store, changes) in stores(notable) {
        is_fenced |= end_incarnations(driver, &before, changes, follow_ups);
        let inputs = reconcile::reconcile(&next, store, changes).into_iter();
        follow_ups.extend(inputs.map(|(shard, input)| Input::Machine { shard, input }));
    }
    publish(driver, next, notable, (false, is_fenced), follow_ups);
}

fn stores(
    changes: &[(ShardId, Vec<Change>)],
) -> impl Iterator<Item = (RowStore, &[Change])> + Clone {
    let known = changes.iter();
    known.filter_map(|(shard, changes)| Some((RowStore::of_shard(*shard)?, &changes[..])))
}

/// Makes `next` the node's topology, and schedules the work that its `changes` cause.
fn publish(
    driver: &mut impl Driver,
    next: Topology,
    changes: &[(ShardId, Vec<Change>)],
    (is_first, is_fenced): (bool, bool),
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let definitions = || stores(changes).filter(|(store, _)| *store == RowStore::Replicated);
    let replicated = || definitions().flat_map(|(_, changes)| changes);
    let orphans = definitions().filter_map(|(_, it)| incarnations::orphans(&next, it));
    follow_ups.extend(orphans.map(|transaction| Input::Transact {
        shard: ShardId::LOCAL_DEFINITIONS,
        transaction,
        wait: WaitFor::Nothing,
    }));
    shadowed_queues::end(driver, &next, follow_ups);
    // The node may not have started its next incarnation yet.
    let is_ended = next.has_ended(driver.home());
    let before = driver.topology();
    install(driver, (&before, next), replicated().filter(|_| !is_first));
    if !is_first {
        schedule_option_updates(driver, replicated());
        schedule_permission_checks(driver, replicated());
        schedule_client_rules(driver, replicated());
    }
    for (store, changes) in stores(changes) {
        clean_up_ownerless(driver, store, changes, is_ended);
    }
    replicated().for_each(|change| row_gaps::apply(driver, change, follow_ups));
    for deletion in replicated().filter_map(|it| Deletion::of(it, &before)) {
        driver.note(NodeTask::CloseSessions(deletion));
    }
    // The task reads the topology, so the topology is installed first.
    if is_fenced {
        driver.note(NodeTask::NewIncarnation);
    }
}

pub(super) fn report_unreadable(
    driver: &mut impl Driver,
    first: &ApplyError,
    errors: impl Iterator<Item = ApplyError>,
) {
    driver.notice(Notice::UnreadableRow(first.to_string()));
    for error in errors.filter(|it| it != first) {
        driver.notice(Notice::UnreadableRow(error.to_string()));
    }
}

/// Installs the topology, and counts the open connections if one of the changes adds a limit.
fn install<'a>(
    driver: &mut impl Driver,
    (before, next): (&Topology, Topology),
    mut changes: impl Iterator<Item = &'a Change>,
) {
    let adds_limit = changes.any(|it| limits::is_added_by(it, || before, &next));
    driver.set_topology(next);
    if adds_limit {
        driver.note(NodeTask::CountConnections);
    }
}

/// Deletes exclusive queues whose connection ended during the declare. If the node was fenced
/// meanwhile (`is_ended`), the connection has lost them and is closed.
fn clean_up_ownerless(
    driver: &mut impl Driver,
    store: RowStore,
    changes: &[Change],
    is_ended: bool,
) {
    let is_open = |session| !is_ended && driver.is_open(session);
    for (cleanup, session) in orphans::ownerless(store, changes, driver.home(), is_open) {
        driver.note(NodeTask::Cleanup(cleanup));
        close(driver, session);
    }
}

/// Publishes changes to the event exchange. Only one node publishes each change.
fn announce<D: Driver>(
    driver: &mut D,
    before: &Topology,
    next: &Topology,
    (store, changes): (RowStore, &[Change]),
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let home = driver.home().node;
    let batches =
        event_exchange::of_changes((before, next), changes, driver.wall_clock(), |change| {
            match store {
                RowStore::Replicated => driver.leads_definitions(),
                RowStore::Local => change.version.node().is_none_or(|node| node == home),
            }
        });
    follow_ups.extend(dead_letters::unawaited(batches.into_iter().collect()));
    if driver.leads_definitions() {
        event_exchange::changed_policies((before, next), changes)
            .for_each(|change| driver.announce_policies(change));
    }
}

/// Schedules new options for the queues of vhosts whose policies have changed, and for all queues
/// after a cluster upgrade. The task reads the topology, so that must be installed.
fn schedule_option_updates<'a, D: Driver>(
    driver: &mut D,
    changes: impl Iterator<Item = &'a Change> + Clone,
) {
    if changes.clone().any(|it| D::cluster_version(it).is_some()) {
        driver.note(NodeTask::Configure(None));
    }
    let rows = changes.map(|change| &change.row);
    let policies = rows.filter(|row| row.kind == kind::POLICY);
    let keys = policies.filter_map(|row| PolicyKey::decode(&row.key).ok());
    let vhosts: BTreeSet<Arc<str>> = keys.map(|key| Arc::from(key.vhost)).collect();
    for vhost in vhosts {
        driver.note(NodeTask::Configure(Some(vhost)));
    }
}

/// Schedules a check of the consumers whose user's permissions have changed.
fn schedule_permission_checks<'a>(
    driver: &mut impl Driver,
    changes: impl Iterator<Item = &'a Change>,
) {
    let rows = changes.map(|change| &change.row);
    for row in rows {
        let key = &row.key;
        let names = match row.kind {
            kind::PERMISSION => PermissionKey::decode(key).map(|it| (it.user, it.vhost)),
            kind::TOPIC_PERMISSION => TopicPermissionKey::decode(key).map(|it| (it.user, it.vhost)),
            _ => continue,
        };
        let Ok((user, vhost)) = names else { continue };
        driver.note(NodeTask::RecheckPermissions {
            user: user.into(),
            vhost: vhost.into(),
        });
    }
}

/// Schedules a check of the MQTT clients that a new ban or a changed trace can apply to.
fn schedule_client_rules<'a>(driver: &mut impl Driver, changes: impl Iterator<Item = &'a Change>) {
    for change in changes.filter(|it| it.row.kind == kind::PARAMETER) {
        let key = ParameterKey::decode(&change.row.key).ok();
        let hash = match key.and_then(Selector::of_key) {
            None => continue,
            Some((RuleKind::Ban, _)) if change.value.is_none() => continue,
            Some((_, Selector::ClientId(id))) => Some(client_hash(id.as_bytes())),
            Some(_) => None,
        };
        driver.note(NodeTask::ApplyClientRules(hash));
    }
}

/// Closes a connection that has lost its exclusive queues with the node's incarnation.
fn close(driver: &mut impl Driver, session: SessionId) {
    let text = FENCED_TEXT.into();
    driver.send_events(session, [Event::Close { text }]);
}

/// Ends the queues and connections of the incarnations that these changes end. Returns whether this
/// node's own incarnation is among them. `before` is the topology without the changes.
fn end_incarnations(
    driver: &mut impl Driver,
    before: &Topology,
    changes: &[Change],
    follow_ups: &mut VecDeque<LaneInput>,
) -> bool {
    let mut is_fenced = false;
    let dropped = incarnations::dropped(before, changes).into_iter();
    follow_ups.extend(dropped.map(|(shard, input)| Input::Machine { shard, input }));
    let home = driver.home();
    for (node, upto) in incarnations::fences(changes) {
        follow_ups.push_back(Input::Fence {
            node,
            incarnation: Incarnation(upto),
        });
        if node != home.node || upto < home.incarnation || home.incarnation == 0 {
            continue;
        }
        driver.notice(Notice::Fenced);
        for session in before.owners(node) {
            close(driver, session);
        }
        is_fenced = true;
    }
    is_fenced
}
