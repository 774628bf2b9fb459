//! Publishes cluster events to subscribers. Each node reports its own observations, and a
//! subscriber on any node receives those of all nodes. Recent events are kept for slow or
//! reconnecting subscribers.
//!
//! Every node sees changes of the replicated rows, so a subscriber receives those only from the
//! node that it is connected to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use prost::Message as _;
use serde_json::json;
use warren_cluster::cluster::Cluster;
use warren_cluster::event_log::{EventLog, Logged, Scope};
use warren_cluster::watch::NodeEvent;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::members::{Directory, Node, NodeState};

use crate::audit::{self, Audit, Principal};
use crate::broker::Broker;
use warren_api::admin_v1::Event;

/// Bytes of a text; what is longer is cut off.
const TEXT_BYTES_MAX: usize = 1024;

/// Between two looks for nodes that hang: their links hold, so nothing tells of them.
const HEARING_PERIOD: Duration = Duration::from_secs(1);

/// Kinds of events that had another name: the first and the present one. Nodes of earlier versions
/// tell the first, and programs written for those hear it.
const RENAMED: [(&str, &str); 3] = [
    ("cut-off", "isolated"),
    ("clock", "clock-skew"),
    ("astray", "cluster-mismatch"),
];

/// Whoever tells, and whoever watches.
pub struct Events {
    event_log: Arc<EventLog>,
}

impl Events {
    /// `incarnation` differs from start to start.
    pub fn new(incarnation: u64) -> Self {
        Self {
            event_log: Arc::new(EventLog::new(incarnation)),
        }
    }

    /// As the cluster tells them on.
    pub fn event_log(&self) -> Arc<EventLog> {
        Arc::clone(&self.event_log)
    }

    /// Tells what this node sees of itself or of others.
    pub fn tell(&self, kind: &str, node: Option<NodeId>, shard: Option<ShardId>, text: String) {
        let event = event(kind, node, shard, text);
        self.event_log
            .tell(Scope::Everywhere, event.encode_to_vec().into());
    }

    /// Tells what every node tells.
    fn tell_of_rows(&self, kind: &str, node: Option<NodeId>, shard: Option<ShardId>, text: String) {
        let event = event(kind, node, shard, text);
        self.event_log
            .tell(Scope::Here, event.encode_to_vec().into());
    }
}

/// Milliseconds since 1970.
pub fn now_millis() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let millis = since.map_or(0, |since| since.as_millis());
    u64::try_from(millis).unwrap_or(u64::MAX)
}

fn event(kind: &str, node: Option<NodeId>, shard: Option<ShardId>, mut text: String) -> Event {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    Event {
        time_millis: now_millis(),
        kind: kind.to_owned(),
        node: node.map_or(0, |node| node.0),
        shard: shard.map(|shard| shard.0),
        text,
        // Says whoever hears it, who knows.
        told_by: 0,
    }
}

/// The kind of an event by its present or its first name.
fn kind_by(kind: String, present_names: bool) -> String {
    let of = |(first, present): &(&str, &str)| *first == kind || *present == kind;
    match RENAMED.iter().find(|it| of(it)) {
        Some((_, present)) if present_names => (*present).to_owned(),
        Some((first, _)) => (*first).to_owned(),
        None => kind,
    }
}

/// An event as it was heard; nothing where it cannot be read.
pub fn heard(told: NodeEvent, present_names: bool) -> Option<Event> {
    let NodeEvent { node, heard } = told;
    let event = match heard {
        Logged::Item(bytes) => Event::decode(bytes),
        Logged::Missed(items) => {
            let text = format!("up to {items} events of this node were missed");
            Ok(event("missed", Some(node), None, text))
        }
    };
    match event {
        Ok(event) => Some(Event {
            told_by: node.0,
            kind: kind_by(event.kind, present_names),
            ..event
        }),
        Err(error) => {
            tracing::warn!(%node, %error, "cannot decode an event from another node");
            None
        }
    }
}

/// Tells what the rows and the links say, as it changes.
pub async fn follow(broker: Arc<Broker>, cluster: Arc<Cluster>) {
    let mut directory = cluster.watch();
    let mut reachable = cluster.reachable();
    let mut before = directory.borrow_and_update().clone();
    let mut hearing = Reachability::new(cluster.running(), Instant::now());
    loop {
        let is_other = |node: &NodeId| *node != cluster.node();
        let has_others = hearing
            .there
            .iter()
            .chain(&*reachable.borrow())
            .any(is_other);
        let changed = tokio::select! {
            changed = directory.changed() => changed,
            changed = reachable.changed() => changed,
            () = tokio::time::sleep(HEARING_PERIOD), if has_others => Ok(()),
        };
        if changed.is_err() {
            return;
        }
        let now = directory.borrow_and_update().clone();
        if !Arc::ptr_eq(&before, &now) {
            tell_rows(broker.events(), &before, &now);
            if cluster.leads_definitions() {
                record_nodes(broker.audit(), &before, &now);
            }
            before = now;
        }
        let (linked, heard) = (reachable.borrow().clone(), cluster.running());
        let there = hearing.look(&linked, heard, Instant::now());
        for node in hearing.there.difference(&there) {
            let text = format!("node {node} is reachable");
            broker.events().tell("node-up", Some(*node), None, text);
        }
        for node in there.difference(&hearing.there) {
            let text = format!("node {node} is unreachable");
            broker.events().tell("node-down", Some(*node), None, text);
        }
    }
}

/// Which nodes this one says are there.
struct Reachability {
    there: BTreeSet<NodeId>,
    looked: Instant,
    /// Until then silence is nobody's fault: this node has stood still, and is yet to read.
    excused: Instant,
}

impl Reachability {
    fn new(there: BTreeSet<NodeId>, now: Instant) -> Self {
        Self {
            there,
            looked: now,
            excused: now,
        }
    }

    /// Gives those that were there before.
    fn look(
        &mut self,
        linked: &BTreeSet<NodeId>,
        mut heard: BTreeSet<NodeId>,
        now: Instant,
    ) -> BTreeSet<NodeId> {
        if now > self.looked + 2 * HEARING_PERIOD {
            self.excused = now + HEARING_PERIOD;
        }
        self.looked = now;
        if now < self.excused {
            heard.extend(self.there.intersection(linked));
        }
        std::mem::replace(&mut self.there, heard)
    }
}

/// Nodes join, and end their leaving, without an administrator's call.
fn record_nodes(audit: &Audit, before: &Directory, now: &Directory) {
    let state =
        |it: &Node| json!({ "name": it.name, "state": format!("{:?}", it.state).to_lowercase() });
    for (id, row) in &now.nodes {
        let old = before.nodes.get(id).map(|row| &row.value);
        if old.is_none_or(|old| old.state != row.value.state) {
            let verb = if old.is_some() { "change" } else { "join" };
            let event = audit::Event::new("node", verb).name(id);
            let event = event.states(old.map(state), Some(state(&row.value)));
            audit.record_by(Principal::SYSTEM, event);
        }
    }
}

fn tell_rows(events: &Events, before: &Directory, now: &Directory) {
    for (id, row) in &now.nodes {
        let old = before.nodes.get(id).map(|row| row.value.state);
        let state = row.value.state;
        let (kind, what) = match (old, state) {
            (Some(old), state) if old == state => continue,
            (None, _) => ("node-joined", "has joined"),
            (_, NodeState::Active) => ("node-state", "is active again"),
            (_, NodeState::Draining) => ("node-state", "drains"),
            (_, NodeState::Leaving) => ("node-state", "is leaving"),
            (_, NodeState::Removed) => ("node-removed", "has left the cluster"),
        };
        let text = format!("node {id} ({}) {what}", row.value.name);
        events.tell_of_rows(kind, Some(*id), None, text);
    }
    let nodes = |directory: &Directory| -> BTreeMap<ShardId, (Vec<NodeId>, Vec<NodeId>)> {
        let rows = directory.replicas.iter();
        let of =
            |ids: &[warren_cluster_core::ids::ReplicaId]| ids.iter().map(|id| id.node()).collect();
        rows.map(|(shard, row)| (*shard, (of(&row.value.voters), of(&row.value.learners))))
            .collect()
    };
    let old = nodes(before);
    for (shard, (voters, learners)) in nodes(now) {
        if old.get(&shard) == Some(&(voters.clone(), learners.clone())) {
            continue;
        }
        let list = |ids: &[NodeId]| {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            ids.join(", ")
        };
        let mut text = format!("shard {shard} is assigned to nodes {}", list(&voters));
        if !learners.is_empty() {
            text.push_str(&format!(", learning {}", list(&learners)));
        }
        let first = voters.first().copied();
        events.tell_of_rows("shard-moving", first, Some(shard), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(heard: Logged) -> Option<Event> {
        let node = NodeId(3);
        super::heard(NodeEvent { node, heard }, true)
    }

    #[test]
    fn a_renamed_kind_is_told_as_it_was_asked_for_whoever_tells_it() {
        for told in ["clock", "clock-skew"] {
            assert_eq!(kind_by(told.to_owned(), true), "clock-skew");
            assert_eq!(kind_by(told.to_owned(), false), "clock");
        }
        assert_eq!(kind_by("leader".to_owned(), false), "leader");
    }

    #[test]
    fn a_node_that_has_stood_still_blames_nobody_for_the_silence() {
        let nodes = |ids: &[u64]| BTreeSet::from_iter(ids.iter().copied().map(NodeId));
        let began = Instant::now();
        let mut hearing = Reachability::new(nodes(&[1, 2, 3]), began);
        for (millis, there) in [(5000, &[1, 2][..]), (5001, &[1, 2]), (6001, &[1])] {
            let now = began + Duration::from_millis(millis);
            hearing.look(&nodes(&[1, 2]), nodes(&[1]), now);
            assert_eq!(hearing.there, nodes(there), "{millis}");
        }
    }

    #[test]
    fn who_tells_is_whom_it_was_heard_from() {
        let says = Event {
            told_by: 1,
            ..event("alarm", Some(NodeId(2)), None, "full".to_owned())
        };
        let event = told(Logged::Item(says.encode_to_vec().into())).expect("an event");
        assert_eq!((&*event.kind, event.node, event.told_by), ("alarm", 2, 3));
        let event = told(Logged::Missed(7)).expect("an event");
        assert_eq!((&*event.kind, event.told_by), ("missed", 3));
        assert!(event.text.contains("up to 7 events"), "{}", event.text);
        let nonsense = &[0xff; 9][..];
        assert_eq!(told(Logged::Item(nonsense.into())), None);
    }

    #[test]
    fn a_long_text_is_cut_between_characters() {
        let text = format!("a{}", "\u{e4}".repeat(TEXT_BYTES_MAX));
        let event = event("backup-failed", None, None, text);
        assert_eq!(event.text.len(), TEXT_BYTES_MAX - 1);
        assert!(event.encode_to_vec().len() < warren_cluster::event_log::EVENT_BYTES_MAX);
    }
}
