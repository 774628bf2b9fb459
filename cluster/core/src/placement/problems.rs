//! Describes the nodes, disks and replicas that need an operator's attention.

use super::driver::{Report, Reports, replicas};
use super::{Hold, Known, Options, cluster, layout};
use crate::ids::{NodeId, ShardId, Time};
use crate::members::Directory;

/// The number of shards that a text lists.
const SHARDS_NAMED: usize = 8;

/// One finding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// A stable name for programs.
    pub kind: &'static str,
    pub node: Option<NodeId>,
    pub shards: Vec<ShardId>,
    /// The cause and the next step, for people.
    pub text: String,
}

/// All current problems, the most urgent first.
#[must_use]
pub fn problems(directory: &Directory, reports: &Reports, options: &Options) -> Vec<Problem> {
    let known = Known::of_reports(reports);
    let all = directory.replicas.keys().copied();
    let leaderless = all.filter(|shard| !known.shards.contains_key(shard));
    let blocked = known.shards.values().filter(|it| it.health.is_blocked);
    let stalled = known.shards.values().filter(|status| {
        !status.members.are_decided_by(|it| {
            !known.down.contains_key(&it.node()) && !status.health.lagging.contains(&it)
        })
    });
    // The layout of the moment at which unreachable nodes are due for replacement.
    let later = Time(options.replace_after_millis);
    let held = layout(&cluster(directory, &known, options, later), options, later).held;
    let held = held.iter().filter(|(_, hold)| *hold == Hold::NoDiskSpace);
    let of_shards: [(_, Vec<_>, _); 4] = [
        (
            "no-majority",
            stalled.map(|it| it.shard).collect(),
            "too few replicas are running and caught up; start the nodes that are down or add disk \
             space. If a node is lost for good, run `warren cluster recover`",
        ),
        (
            "no-leader",
            leaderless.collect(),
            "no leader; start the nodes that are down",
        ),
        (
            "publishes-blocked",
            blocked.map(|it| it.shard).collect(),
            "publishes wait for disk space; consume or purge messages, or add disk space",
        ),
        (
            "no-space-for-replica",
            held.map(|(shard, _)| *shard).collect(),
            "no node has enough free disk space for a missing replica; add a node or disk space",
        ),
    ];
    let mut problems = Vec::new();
    for (kind, shards, text) in of_shards.into_iter().filter(|it| !it.1.is_empty()) {
        let text = format!("{}: {text}", named(&shards));
        problems.push(Problem {
            kind,
            node: None,
            shards,
            text,
        });
    }
    add_node_problems(directory, reports, &known, &mut problems);
    problems
}

fn add_node_problems(
    directory: &Directory,
    reports: &Reports,
    known: &Known,
    problems: &mut Vec<Problem>,
) {
    for (id, row) in directory.members() {
        let mut add = |kind, shards, text: &str| {
            let text = format!("node {id} ({}): {text}", row.name);
            problems.push(Problem {
                kind,
                node: Some(id),
                shards,
                text,
            });
        };
        let Some(Ok(report)) = reports.get(&id) else {
            add(
                "node-unreachable",
                Vec::new(),
                "does not respond; start it, or check the network",
            );
            continue;
        };
        // An older node reports its disk only to the lanes of other nodes.
        let mut impaired = replicas(reports).flat_map(|it| &it.health.impaired);
        if report.disk.map_or_else(
            || impaired.any(|it| it.node() == id),
            |disk| disk.room.is_none(),
        ) {
            let text = "the disk is full; consume or purge messages, or add disk space";
            add("disk-full", Vec::new(), text);
        }
        if let Some(disk) = report.disk.filter(|disk| disk.is_slow) {
            let millis = disk.sync_micros / 1000;
            let text = format!("the disk is slow ({millis} ms per sync); check or replace it");
            add("disk-slow", Vec::new(), &text);
        }
        let lagging = known
            .shards
            .values()
            .filter(|it| it.health.lagging.iter().any(|it| it.node() == id));
        let shards: Vec<ShardId> = lagging.map(|it| it.shard).collect();
        if !shards.is_empty() {
            let text = format!("lags behind in {}{}", named(&shards), progress(report));
            add("replicas-lagging", shards, &text);
        }
    }
}

fn progress(report: &Report) -> String {
    let mib = |bytes: u64| bytes.div_ceil(1 << 20);
    let (mut text, mut needed) = (String::new(), 0);
    for status in &report.replicas {
        match status.health.catch_up {
            Some(it) if it.waits_for_space => needed = it.total_bytes.saturating_add(needed),
            Some(it) => {
                let (shard, done, total) = (status.shard, mib(it.done_bytes), mib(it.total_bytes));
                text += &format!("; shard {shard} has copied {done} of {total} MiB");
            }
            None => {}
        }
    }
    if needed > 0 {
        text += &format!("; waits for disk space for {} MiB of messages", mib(needed));
    }
    text
}

fn named(shards: &[ShardId]) -> String {
    let first: Vec<String> = shards
        .iter()
        .take(SHARDS_NAMED)
        .map(ToString::to_string)
        .collect();
    let first = first.join(", ");
    match shards.len() {
        1 => format!("shard {first}"),
        ..=SHARDS_NAMED => format!("shards {first}"),
        count => format!("shards {first} and {} more", count - SHARDS_NAMED),
    }
}
