//! Judges the facts that the nodes report. This file does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::placement;

use super::facts::{Facts, is_ephemeral};
use super::{Findings, checks};
use crate::broker::backup_state::overdue_hours;

const CLOCK_SKEW_MS_MAX: u64 = 500;
const CERTIFICATE_SECONDS_MIN: i64 = 7 * 24 * 3600;
const DISK_FREE_MIN: u64 = 2 << 30;
const OPEN_FILES_MIN: u64 = 8192;

pub(super) struct Node {
    pub(super) name: String,
    /// A lower bound for the difference from the called node's clock.
    pub(super) clock_skew_ms: u64,
    pub(super) facts: Facts,
}

/// `other_zones` has the zone of each member that has not reported.
pub(super) fn check(nodes: &[Node], other_zones: &[&str], now_ms: u64, findings: &mut Findings) {
    let members = nodes.len() + other_zones.len();
    if !placement::Options::default().has_spare_voter(members) {
        let message = format!("{members} node(s) cannot survive the failure of one");
        findings.add(checks::NODE_COUNT, "", message);
    }
    check_spread(nodes, other_zones, findings);
    // The newest backup may be on the disk of a node that has not reported.
    if other_zones.is_empty() || !nodes.iter().any(|it| it.facts.has_backups_on_node) {
        check_newest_backup(nodes, now_ms, findings);
    }
    for node in nodes {
        if let Some(fault) = &node.facts.backups.fault {
            findings.add(checks::BACKUP, &node.name, fault);
        }
        for problem in &node.facts.auth_problems {
            findings.add(checks::AUTH_PROVIDER, &node.name, problem);
        }
        for risk in &node.facts.auth_risks {
            findings.add(checks::AUTH_TLS, &node.name, risk);
        }
        check_machine(node, findings);
        check_settings(node, findings);
        check_security(node, now_ms, findings);
    }
}

fn check_spread(nodes: &[Node], other_zones: &[&str], findings: &mut Findings) {
    let mut machines = BTreeMap::new();
    for Node { name, facts, .. } in nodes {
        if let Some(other) = facts
            .machine
            .as_ref()
            .and_then(|it| machines.insert(it, name))
        {
            let message = format!("the node runs on the same machine as {other}");
            findings.add(checks::SHARED_MACHINE, name, message);
        }
        if facts.zone.is_empty() {
            findings.add(checks::ZONES, name, "the node has no zone");
        }
    }
    let mut zones = BTreeSet::from_iter(nodes.iter().map(|it| it.facts.zone.as_str()));
    zones.extend(other_zones.iter().copied());
    if !placement::Options::default().has_spare_voter(zones.len()) && !zones.contains("") {
        let message = format!("{} zone(s) cannot survive the failure of one", zones.len());
        findings.add(checks::ZONES, "", message);
    }
    let versions = BTreeSet::from_iter(nodes.iter().map(|it| it.facts.version.as_str()));
    if versions.len() > 1 {
        let message = format!("the nodes run {}", Vec::from_iter(versions).join(" and "));
        findings.add(checks::VERSIONS, "", message);
    }
}

fn check_newest_backup(nodes: &[Node], now_ms: u64, findings: &mut Findings) {
    let statuses = || nodes.iter().map(|it| &it.facts.backups);
    let (what, newest) = match nodes.iter().any(|it| it.facts.has_daily_message_backups) {
        true => (
            "backup with messages",
            statuses().filter_map(|it| it.newest_messages_ms).max(),
        ),
        false => ("backup", statuses().filter_map(|it| it.newest_ms).max()),
    };
    match newest.map(|it| overdue_hours(it, now_ms)) {
        None => findings.add(checks::BACKUP, "", format!("the cluster has no {what}")),
        Some(Some(hours)) => {
            let message = format!("the newest {what} is {hours} hours old");
            findings.add(checks::BACKUP, "", message);
        }
        Some(None) => {}
    }
}

fn check_machine(node: &Node, findings: &mut Findings) {
    let facts = &node.facts;
    let mut add = |check, text| findings.add(check, &node.name, text);
    match facts.file_system.as_deref() {
        None | Some("ext4" | "xfs") => {}
        Some(kind) if is_ephemeral(kind) => add(
            checks::EPHEMERAL_DISK,
            format!("the data directory is on {kind}, which is lost with the container or at boot"),
        ),
        Some(kind) => add(
            checks::FILE_SYSTEM,
            format!("the data directory is on {kind}"),
        ),
    }
    if facts.disk_free < DISK_FREE_MIN {
        add(
            checks::DISK_SPACE,
            format!("only {} MiB are free", facts.disk_free >> 20),
        );
    }
    if node.clock_skew_ms > CLOCK_SKEW_MS_MAX {
        let skew = node.clock_skew_ms;
        add(
            checks::CLOCK,
            format!("the clock differs from the called node's by {skew} ms"),
        );
    }
    let (limit, connections) = (facts.open_files_limit, facts.connections);
    if limit < OPEN_FILES_MIN.max(connections.saturating_mul(2)) {
        let text = format!("the open file limit is {limit}, with {connections} connections");
        add(checks::OPEN_FILES, text);
    }
    let (watermark, memory) = (facts.memory_watermark >> 20, facts.memory >> 20);
    if watermark * 5 > (memory + 1) * 4 {
        let text = format!("publishers are blocked only at {watermark} of {memory} MiB");
        add(checks::MEMORY, text);
    }
}

#[rustfmt::skip]
fn check_settings(Node { name, facts, .. }: &Node, findings: &mut Findings) {
    for (applies, check, message) in [
        (!facts.is_production_build, checks::RELEASE_BUILD, "this is a development build"),
        (!facts.syncs_log, checks::LOG_SYNC,
            "a power failure can lose confirmed messages whenever the node has no peers"),
        (facts.allows_any_origin, checks::CORS, "any web site may call the HTTP API"),
        (facts.is_root, checks::ROOT, "the node runs as root"),
        (facts.can_gain_privileges, checks::PRIVILEGE_ESCALATION,
            "the process could gain privileges through setuid programs"),
        (facts.has_plain_s3_endpoint, checks::BACKUP_TLS,
            "backups contain password hashes, and are sent without TLS"),
        (!facts.has_daily_backups, checks::BACKUP, "daily backups are disabled"),
        (facts.has_backups_on_node, checks::BACKUP_LOCATION,
            "backups would be lost together with the node"),
        (facts.has_token_on_data_disk, checks::BOOTSTRAP_TOKEN,
            "after a loss of its disk, the node would start a second cluster"),
        (facts.has_wrong_default_pass, checks::DEFAULT_PASS,
            "default_pass is not the stored password of default_user"),
    ] {
        if applies {
            findings.add(check, name, message);
        }
    }
}

fn check_security(Node { name, facts, .. }: &Node, now_ms: u64, findings: &mut Findings) {
    for (check, addresses) in [
        (checks::AMQP_TLS, &facts.plain_amqp),
        (checks::HTTP_TLS, &facts.plain_http),
    ] {
        for address in addresses {
            findings.add(
                check,
                name,
                format!("{address} accepts passwords without TLS"),
            );
        }
    }
    for file in &facts.public_secrets {
        let message = format!("every account of the host can read {file}");
        findings.add(checks::FILE_PERMISSIONS, name, message);
    }
    let now = (now_ms / 1000).cast_signed();
    let message = match facts.certificate_expiry.map(|it| it.saturating_sub(now)) {
        Some(..=0) => "a listener's certificate has expired".to_owned(),
        Some(left @ ..CERTIFICATE_SECONDS_MIN) => {
            format!("a listener's certificate expires in {} hours", left / 3600)
        }
        _ => return,
    };
    findings.add(checks::CERTIFICATE_EXPIRY, name, message);
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const NOW_MS: u64 = 100 * HOUR_MS;

    fn healthy(name: &str) -> Node {
        let mut facts = Facts {
            is_production_build: true,
            machine: Some(name.to_owned()),
            zone: name.to_owned(),
            file_system: Some("xfs".to_owned()),
            disk_free: DISK_FREE_MIN,
            syncs_log: true,
            open_files_limit: OPEN_FILES_MIN,
            memory: 1000 << 20,
            memory_watermark: 800 << 20,
            certificate_expiry: Some(i64::MAX),
            has_daily_backups: true,
            ..Facts::default()
        };
        facts.backups.newest_ms = (name == "c").then_some(NOW_MS - 24 * HOUR_MS);
        Node {
            name: name.to_owned(),
            clock_skew_ms: CLOCK_SKEW_MS_MAX,
            facts,
        }
    }

    #[test]
    fn backup_is_not_called_missing_if_an_unreachable_node_may_have_it() {
        let (mut nodes, mut findings) = (["a", "b"].map(healthy), Findings::default());
        nodes[0].facts.has_backups_on_node = true;
        check(&nodes, &["c"], NOW_MS, &mut findings);
        let found = Vec::from_iter(findings.0.iter().map(|it| it.check.name));
        assert_eq!(found, ["backup-location"]);
    }

    #[test]
    fn zone_of_an_unreachable_node_counts() {
        let (nodes, mut findings) = (["b", "c"].map(healthy), Findings::default());
        check(&nodes, &["a"], NOW_MS, &mut findings);
        assert!(findings.0.is_empty(), "{:?}", findings.0);
    }

    #[test]
    #[rustfmt::skip]
    fn each_fault_of_one_node_causes_exactly_its_finding() {
        type Plant = fn(&mut Node);
        let cases: &[(Plant, &str)] = &[
            (|_| {}, ""),
            (|it| it.facts.is_production_build = false, "release-build=c"),
            (|it| it.facts.machine = Some("a".into()), "shared-machine=c"),
            (|it| it.facts.zone.clear(), "zones=c"),
            (|it| it.facts.zone = "a".into(), "zones="),
            (|it| it.facts.file_system = Some("overlay".into()), "ephemeral-disk=c"),
            (|it| it.facts.file_system = Some("nfs4".into()), "file-system=c"),
            (|it| it.facts.disk_free -= 1, "disk-space=c"),
            (|it| it.facts.syncs_log = false, "log-sync=c"),
            (|it| it.clock_skew_ms += 1, "clock=c"),
            (|it| it.facts.open_files_limit -= 1, "open-files=c"),
            (|it| it.facts.connections = 5000, "open-files=c"),
            (|it| it.facts.memory_watermark = 810 << 20, "memory=c"),
            (|it| it.facts.plain_amqp.push("[::]:1".into()), "amqp-tls=c"),
            (|it| it.facts.plain_http.push("[::]:1".into()), "http-tls=c"),
            (|it| it.facts.certificate_expiry = Some(0), "certificate-expiry=c"),
            (|it| it.facts.certificate_expiry = Some(200 * 3600), "certificate-expiry=c"),
            (|it| it.facts.allows_any_origin = true, "cors=c"),
            (|it| it.facts.is_root = true, "root=c"),
            (|it| it.facts.can_gain_privileges = true, "privilege-escalation=c"),
            (|it| it.facts.public_secrets.push("key".into()), "file-permissions=c"),
            (|it| it.facts.has_plain_s3_endpoint = true, "backup-tls=c"),
            (|it| it.facts.version.push('1'), "versions="),
            (|it| it.facts.backups.newest_ms = None, "backup="),
            (|it| it.facts.backups.newest_ms = Some(NOW_MS - 25 * HOUR_MS), "backup="),
            (|it| it.facts.backups.fault = Some("refused".into()), "backup=c"),
            (|it| it.facts.has_daily_message_backups = true, "backup="),
            (|it| it.facts.has_daily_backups = false, "backup=c"),
            (|it| it.facts.has_backups_on_node = true, "backup-location=c"),
            (|it| it.facts.has_token_on_data_disk = true, "bootstrap-token=c"),
            (|it| it.facts.has_wrong_default_pass = true, "default-pass=c"),
        ];
        for (plant, expected) in cases {
            let (mut nodes, mut findings) = (["a", "b", "c"].map(healthy), Findings::default());
            plant(&mut nodes[2]);
            check(&nodes, &[], NOW_MS, &mut findings);
            let found = findings.0.iter().map(|it| format!("{}={}", it.check.name, it.subject));
            assert_eq!(Vec::from_iter(found).join(" "), *expected);
        }
    }
}
