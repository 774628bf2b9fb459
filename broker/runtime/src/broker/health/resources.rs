//! Judges the memory, the disks, the backups and the providers of the nodes that respond.

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::placement::driver::Report;

use super::assess::{Assessor, Suspicion};
use super::finding::Object;
use super::kinds::Kind;
use super::memory_use;
use super::report::{NodeReport, Resources};
use super::symptoms::DISK_SAMPLES;
use crate::broker::backup_state::overdue_hours;

const MINUTE_MS: u64 = 60_000;
/// A disk is filling up if it would be full within this time.
const FILLING_MINUTES: u64 = 60;
/// A node is reported once it has used this much of a range of numbers.
const USED_NUMBERS_PERCENT: u32 = 90;
/// A cluster that has just started is about to create its backup.
const BACKUP_UPTIME_MS: u64 = 2 * MINUTE_MS;
/// An overloaded node responds with old symptoms, which do not show that its queues are healthy.
const SYMPTOMS_AGE_MS_MAX: u64 = 45_000;

pub(super) fn assess(assessor: &mut Assessor<'_>) {
    let (facts, mut knows_all) = (assessor.facts, true);
    for (&id, of_replicas) in facts.replicas {
        let Ok(of_replicas) = of_replicas else {
            continue;
        };
        add_disk(assessor, id, of_replicas);
        let report = facts.nodes.get(&id);
        if let Some(report) = report {
            add_alarms(assessor, id, report.resources);
            if !report.auth_problems.is_empty() {
                let cause = format!("Logins may fail: {}.", report.auth_problems.join("; "));
                assessor.add_of_node(Kind::AuthProviderDown, id, cause);
            }
            add_used_numbers(assessor, id, report);
            if let Some(millis) = report.clock_skew_ms {
                let cause = format!(
                    "The clock is {} ms {} the other nodes, so the node leads no shards.",
                    millis.unsigned_abs(),
                    if millis > 0 { "ahead of" } else { "behind" },
                );
                assessor.add_of_node(Kind::ClockSkewed, id, cause);
            }
            if let Some(cause) = filling_disk(report) {
                assessor.add_of_node(Kind::DiskFilling, id, cause);
            }
        }
        if report.is_some_and(|it| it.is_complete && it.symptoms_age_ms < SYMPTOMS_AGE_MS_MAX) {
            continue;
        }
        knows_all = false;
        if let Some(since_ms) = assessor.confirm(Suspicion::Unreported(id)) {
            let cause =
                "The node is running, but its queues, consumers and links cannot be checked.";
            let finding = assessor.add_of_node(Kind::StatisticsMissing, id, cause.to_owned());
            finding.since_ms = since_ms;
        }
    }
    add_backup_storage(assessor);
    if knows_all && facts.has_daily_backups {
        add_stale_backup(assessor);
    }
}

fn add_disk(assessor: &mut Assessor<'_>, id: NodeId, report: &Report) {
    if report.disk.is_some_and(|it| it.free_bytes.is_none()) {
        let cause = "The disk is full, so the node stores no new messages.";
        assessor.add_of_node(Kind::DiskFull, id, cause.to_owned());
    }
    if let Some(disk) = report.disk.filter(|it| it.is_slow) {
        let cause = format!("The disk needs {} ms per sync.", disk.sync_micros / 1000);
        assessor.add_of_node(Kind::DiskSlow, id, cause);
    }
}

fn add_used_numbers(assessor: &mut Assessor<'_>, id: NodeId, report: &NodeReport) {
    let (segments, versions) = (
        report.used_segment_numbers_percent,
        report.used_local_versions_percent,
    );
    if segments >= USED_NUMBERS_PERCENT {
        let cause = format!(
            "The log has used {segments} % of its segment numbers. At 100 %, the disk counts as \
             full."
        );
        assessor.add_of_node(Kind::NumbersLow, id, cause);
    } else if versions >= USED_NUMBERS_PERCENT {
        let cause = format!(
            "The process has used {versions} % of its numbers for exclusive queues and their \
             bindings. At 100 %, it refuses new ones."
        );
        assessor.add_of_node(Kind::NumbersLow, id, cause).remedy = "Restart the node.".into();
    }
}

fn add_alarms(assessor: &mut Assessor<'_>, id: NodeId, node: Resources) {
    let exceeds = |text: &str, bytes: u64, limit: u64| {
        let (bytes, limit) = (bytes >> 20, limit >> 20);
        format!("{text}: {bytes} MiB, with a limit of {limit} MiB.")
    };
    if node.memory_alarm {
        let text = "Memory use is too high";
        let cause = exceeds(text, node.memory_used, node.memory_limit);
        let largest = memory_use::largest(assessor.facts, id);
        let finding = assessor.add_of_node(Kind::MemoryAlarm, id, cause);
        if let Some((sentence, remedy)) = largest {
            finding.cause = format!("{} {sentence}", finding.cause);
            finding.remedy = remedy.into();
        }
    }
    // A full disk that blocks no publisher only reduces the redundancy.
    if node.disk_alarm && !node.disk_is_bypassed {
        let text = "Free disk space is too low";
        let cause = match node.disk_free <= node.disk_free_limit {
            true => exceeds(text, node.disk_free, node.disk_free_limit),
            false => "This node's publishers wait for disk space on other nodes.".to_owned(),
        };
        assessor.add_of_node(Kind::DiskAlarm, id, cause);
    }
}

fn filling_disk(report: &NodeReport) -> Option<String> {
    let (node, samples) = (report.resources, &report.symptoms.disk_free);
    if node.disk_alarm || samples.is_empty() {
        return None;
    }
    let available = node.disk_free.saturating_sub(node.disk_free_limit);
    let mib = available >> 20;
    let left = format!("{mib} MiB are left until the disk counts as full");
    match minutes_left(available, samples).filter(|it| *it <= FILLING_MINUTES) {
        Some(minutes) => Some(format!(
            "{left}, which takes about {minutes} min at the current rate."
        )),
        None => (available < node.disk_free_limit).then(|| format!("Only {left}.")),
    }
}

/// Extrapolates from the slowest step, so that a single burst causes no warning.
fn minutes_left(available: u64, samples: &[(u64, u64)]) -> Option<u64> {
    let per_minute = samples.windows(2).map(|pair| {
        let used = pair[0].1.saturating_sub(pair[1].1);
        used.saturating_mul(MINUTE_MS) / pair[1].0.abs_diff(pair[0].0).max(1)
    });
    let slowest = per_minute.min().filter(|_| samples.len() >= DISK_SAMPLES)?;
    available.checked_div(slowest)
}

/// One finding covers all nodes, because they usually fail for the same reason.
fn add_backup_storage(assessor: &mut Assessor<'_>) {
    let facts = assessor.facts;
    let nodes = facts.nodes.iter();
    let mut faults = nodes.filter_map(|(id, it)| Some((*id, it.backups.fault.as_ref()?)));
    let Some((id, fault)) = faults.next() else {
        return;
    };
    let others = match faults.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let cause = format!("On {}{others}: {fault}.", facts.node_name(id));
    assessor.add(Kind::BackupStorage, Object::default(), cause);
}

fn add_stale_backup(assessor: &mut Assessor<'_>) {
    let facts = assessor.facts;
    let all = || facts.nodes.values();
    if all().all(|it| it.uptime_ms < BACKUP_UPTIME_MS) {
        return;
    }
    let stale = |what: &str, newest_ms: Option<u64>| match newest_ms {
        None => Some(format!("No reachable node has a backup of the {what}.")),
        Some(newest_ms) => overdue_hours(newest_ms, facts.now_ms).map(|hours| {
            format!("The newest reachable backup of the {what} is {hours} hours old.")
        }),
    };
    let of_definitions = all().filter_map(|it| it.backups.newest_ms).max();
    let of_messages = all().filter_map(|it| it.backups.newest_messages_ms).max();
    let messages = stale("messages", of_messages).filter(|_| facts.has_message_backups);
    if let Some(cause) = stale("definitions", of_definitions).or(messages) {
        assessor.add(Kind::BackupStale, Object::default(), cause);
    }
}
