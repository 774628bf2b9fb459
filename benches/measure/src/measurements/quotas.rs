//! `measure quotas`: the throughput of a vhost on three nodes, alone and while other tenants exceed
//! their quotas. Each quota has its own vhost, because the tightest one would hide the others.

use std::path::Path;

use anyhow::{Result, ensure};
use warren_launcher::Process;
use xtask_call::Call;

use crate::admin::{Admin, wait};
use crate::brokers::Broker;
use crate::checked_load::CheckedLoad;
use crate::table::{Figures, field, markdown};

const LOAD: &str = "throughput --queues 3 --producers 3 --consumers 3 --durable --persistent \
                    --confirm 1000 --ack multiple:100 --prefetch 1000";
const BACKLOG: &str = "backlog --durable --persistent --confirm 1000 --patience 600";
const CHURN: &str = "churn --workers 8";
/// Each quota, its value, and a load that exceeds it. The vhost is named after the quota.
const TENANTS: [(&str, &str, &str); 5] = [
    ("max-stored-bytes", "16MiB", BACKLOG),
    ("max-message-rate", "1000", LOAD),
    ("max-byte-rate", "1MiB", LOAD),
    ("max-declaration-rate", "20", CHURN),
    ("max-connection-rate", "20", CHURN),
];

/// # Errors
/// If the measured load fails, or a tenant does not stay at its quota.
pub(super) fn run(binary: &Path, rounds: usize) -> Result<()> {
    let mut figures = Figures::default();
    for round in 1..=rounds {
        println!("\n# round {round} of {rounds}");
        let cluster = Broker::warren_cluster(binary, 3)?;
        let admin = Admin::new(binary, &cluster);
        let before = rate(binary, &cluster)?;
        let mut tenants = Vec::new();
        for tenant in TENANTS {
            tenants.push(start_tenant(binary, &cluster, tenant)?);
        }
        wait("all quotas to be reached", || are_reached(&admin))?;
        let shared = rate(binary, &cluster)?;
        ensure!(are_reached(&admin)?, "a tenant no longer reaches its quota");
        drop(tenants);
        for (vhost, ..) in TENANTS {
            admin.timed(&["vhost", "delete", vhost])?;
        }
        // Only the first run has an empty log, and the machine's speed drifts.
        let after = rate(binary, &cluster)?;
        let alone = f64::midpoint(before, after);
        figures.add("messages per second, alone before", before);
        figures.add("messages per second, alone afterwards", after);
        figures.add("messages per second, with the other tenants", shared);
        figures.add("ratio (the target is 0.8)", shared / alone);
    }
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}\n- load: `warren perf {LOAD}`",
        markdown(&["three nodes", ""], &figures.rows())
    );
    Ok(())
}

/// All runs use the same queues, because new ones could have other leaders.
fn rate(binary: &Path, cluster: &Broker) -> Result<f64> {
    let flags = format!("{LOAD} --prefix measured --keep --warmup 2 --time 10");
    let summary = CheckedLoad::start(binary, &flags, &cluster.uri, &[])?.finish()?;
    field(&summary, "/receive_rate")
}

fn start_tenant(
    binary: &Path,
    cluster: &Broker,
    (quota, value, load): (&str, &str, &str),
) -> Result<Process> {
    for line in [
        format!("vhost add {quota}"),
        format!("user permissions set guest --vhost {quota} --configure .* --write .* --read .*"),
        format!("vhost limits {quota} --{quota} {value}"),
    ] {
        Admin::new(binary, cluster).timed(&Vec::from_iter(line.split(' ')))?;
    }
    let uris = Vec::from_iter(cluster.uri.split(',').map(|it| format!("{it}/{quota}")));
    let call = Call::new(binary).arg("perf").args(load.split(' '));
    let call = call.args(["--time", "600", "--uri", &uris.join(",")]);
    Ok(Process(call.spawn()?))
}

fn are_reached(admin: &Admin) -> Result<bool> {
    let reached = admin.json(&["quota", "list", "--reached"])?;
    Ok(reached.as_array().map(Vec::len) == Some(TENANTS.len()))
}
