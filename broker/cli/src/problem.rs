//! `warren problem` and `warren cluster check`, which present the cluster's health findings.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clap::Subcommand;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_client::ClusterClient;

use super::client::{self, Connection, Target, refused};
use super::output::{self, EXIT_NO, printable};

const PERIOD: Duration = Duration::from_millis(500);
/// A check waits this long for an election. The node reports a longer one as an outage.
const ELECTION_WAIT: Duration = Duration::from_secs(15);
const OLD_NODE: &str = "the health is unknown, because the node is older than 0.4.0; use \
                        `warren cluster status`, or another node";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Action,
}

#[derive(Subcommand)]
enum Action {
    /// List the problems of the cluster, its queues and its links, and the planned changes.
    List {
        /// Also list the muted problems.
        #[arg(long)]
        muted: bool,
    },
    /// Hide an expected problem from all tools. Faults of the cluster itself cannot be muted.
    Mute {
        /// The kind of problem, such as no-consumers.
        kind: String,
        /// The queue, exchange, link or node. Without it, all objects are muted.
        name: Option<String>,
        /// Mute the objects whose names match this pattern. A `*` matches any text.
        #[arg(long, conflicts_with = "name")]
        pattern: Option<String>,
        /// Mute only in this vhost. Without it, all vhosts are muted.
        #[arg(long)]
        vhost: Option<String>,
        /// How long to mute, such as 15m, 1h or 7d. Without it, the mute does not expire.
        #[arg(long = "for", value_name = "DURATION", value_parser = super::cluster::seconds)]
        seconds: Option<u64>,
        /// A note for other operators.
        #[arg(long)]
        reason: Option<String>,
    },
    /// Delete a mute.
    Unmute {
        /// The mute's ID, as listed by `warren problem mutes`.
        id: String,
    },
    /// List the mutes.
    Mutes,
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> anyhow::Result<i32> {
    let Arguments { target, verb } = arguments;
    client::run(async {
        let (mut cluster, is_json) = (super::cluster::connect(&target).await?, target.json);
        match verb {
            Action::List { muted } => list(&health(&mut cluster).await?, muted, is_json)?,
            Action::Mute {
                kind,
                name,
                pattern,
                vhost,
                seconds,
                reason,
            } => {
                let request = proto::CreateMuteRequest {
                    kind,
                    vhost,
                    // An older node ignores the pattern, and must not mute all objects.
                    name: name.or_else(|| pattern.clone()),
                    name_pattern: pattern,
                    reason: reason.unwrap_or_default(),
                    seconds,
                };
                let mute = create_mute(&mut cluster, request).await?;
                match is_json {
                    true => output::json(&mute_json(&mute))?,
                    false => println!("muted; undo it with `warren problem unmute {}`", mute.id),
                }
            }
            Action::Unmute { id } => {
                let request = proto::DeleteMuteRequest { id };
                cluster.delete_mute(request).await.map_err(refused)?;
            }
            Action::Mutes => {
                let head = ["ID", "KIND", "VHOST", "NAME", "ENDS IN", "USER", "REASON"];
                let mutes = health(&mut cluster).await?.mutes;
                output::list(mutes, is_json, mute_json, head, mute_row)?;
            }
        }
        Ok(0)
    })
}

async fn create_mute(
    cluster: &mut ClusterClient<Connection>,
    request: proto::CreateMuteRequest,
) -> anyhow::Result<proto::Mute> {
    let pattern = request.name_pattern.clone();
    let response = cluster.create_mute(request).await;
    let mute = response.map_err(refused)?.into_inner();
    anyhow::ensure!(
        mute.name_pattern == pattern,
        "the node is older than 0.5.0, and has muted the pattern as a literal name; undo that \
         with `warren problem unmute {}`",
        mute.id
    );
    Ok(mute)
}

async fn health(cluster: &mut ClusterClient<Connection>) -> anyhow::Result<proto::ClusterHealth> {
    let response = cluster.cluster_status(proto::ClusterStatusRequest {}).await;
    let status = response.map_err(refused)?.into_inner();
    status.health.context(OLD_NODE)
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |it| it.as_millis() as u64)
}

fn between(from_ms: u64, to_ms: u64) -> String {
    output::duration(Duration::from_millis(to_ms.saturating_sub(from_ms)))
}

fn list(health: &proto::ClusterHealth, with_muted: bool, is_json: bool) -> std::io::Result<()> {
    if is_json {
        return output::json(&health_json(health));
    }
    let mut lines = Vec::new();
    let muted = health.muted.iter().filter(|_| with_muted);
    for problem in health.problems.iter().chain(&health.changes).chain(muted) {
        lines.extend(describe(problem, now_ms()));
    }
    if health.problems.is_empty() {
        lines.push("No problems found.".to_owned());
    }
    if health.omitted > 0 {
        lines.push(format!(
            "Not listed: {} similar problem(s).",
            health.omitted
        ));
    }
    if !with_muted && !health.muted.is_empty() {
        lines.push("Some problems are muted; --muted lists them.".to_owned());
    }
    output::lines(lines)
}

fn describe(problem: &proto::Problem, now_ms: u64) -> [String; 3] {
    let label = match (&problem.mute_id, problem.severity.as_str()) {
        (Some(_), _) => "muted",
        (None, "info") => "changing",
        (None, severity) => severity,
    };
    let kind = &problem.kind;
    let class = match problem.object.as_str() {
        "clients" => "clients with the reason",
        class => class,
    };
    let object = match (&problem.name, &problem.vhost) {
        (Some(name), Some(vhost)) => format!(" of {class} '{name}' in vhost '{vhost}'"),
        (Some(name), None) => format!(" of {class} {name}"),
        (None, _) => String::new(),
    };
    let age = between(problem.since_ms, now_ms);
    let lines = [
        format!("{label:8} {kind}{object}, for {age}"),
        format!("{:8} {}", "", problem.cause),
        format!("{:8} Next step: {}", "", problem.remedy),
    ];
    lines.map(|it| printable(&it))
}

/// The problems of the cluster status also include elections.
pub(super) fn is_fault(problem: &proto::Problem) -> bool {
    problem.impact != "planned"
}

/// How many shards are available, in plain words.
pub(super) fn shards_text(health: &proto::ClusterHealth) -> String {
    let total = health.shards_available + health.shards_unavailable;
    let mut text = format!("{} of {total} shards available", health.shards_available);
    for (count, state) in [
        (health.shards_unavailable, "unavailable"),
        (
            health.shards_with_reduced_redundancy,
            "with reduced redundancy",
        ),
        (health.shards_changing, "changing as planned"),
    ] {
        if count > 0 {
            text += &format!(", {count} {state}");
        }
    }
    text
}

pub(super) fn problems_json(problems: &[proto::Problem]) -> Vec<Value> {
    let as_json = |it: &proto::Problem| {
        json!({
            "kind": it.kind,
            "node": it.node,
            "shards": it.shards,
            "text": it.text,
            "severity": it.severity,
            "impact": it.impact,
            "title": it.title,
            "object": it.object,
            "vhost": it.vhost,
            "name": it.name,
            "cause": it.cause,
            "remedy": it.remedy,
            "since_ms": it.since_ms,
            "mute_id": it.mute_id,
        })
    };
    problems.iter().map(as_json).collect()
}

pub(super) fn health_json(health: &proto::ClusterHealth) -> Value {
    json!({
        "status": health.status,
        "shards": {
            "available": health.shards_available,
            "reduced_redundancy": health.shards_with_reduced_redundancy,
            "changing": health.shards_changing,
            "unavailable": health.shards_unavailable,
        },
        "problems": problems_json(&health.problems),
        "omitted": health.omitted,
        "changes": problems_json(&health.changes),
        "muted": problems_json(&health.muted),
    })
}

fn mute_json(mute: &proto::Mute) -> Value {
    json!({
        "id": mute.id,
        "kind": mute.kind,
        "vhost": mute.vhost,
        "name": mute.name.as_ref().filter(|_| mute.name_pattern.is_none()),
        "name_pattern": mute.name_pattern,
        "reason": mute.reason,
        "user": mute.user,
        "created_ms": mute.created_ms,
        "expires_ms": mute.expires_ms,
    })
}

fn mute_row(mute: proto::Mute) -> [String; 7] {
    let or_all = |text: Option<String>| text.unwrap_or_else(|| "(all)".to_owned());
    let ends = mute.expires_ms.map(|it| between(now_ms(), it));
    let pattern = mute.name_pattern.map(|it| format!("(pattern) {it}"));
    [
        mute.id,
        mute.kind,
        or_all(mute.vhost),
        or_all(pattern.or(mute.name)),
        ends.unwrap_or_else(|| "never".to_owned()),
        mute.user,
        mute.reason,
    ]
}

#[derive(clap::Args)]
pub(super) struct Check {
    /// Also fail for any other fault of a node, a replica or a disk, such as reduced redundancy.
    #[arg(long)]
    redundancy: bool,
    /// How long to wait for the check to pass, such as 30s or 5m.
    #[arg(long, value_parser = super::cluster::seconds)]
    timeout: Option<u64>,
}

impl Check {
    pub(super) async fn run(
        &self,
        cluster: &mut ClusterClient<Connection>,
        is_json: bool,
    ) -> anyhow::Result<i32> {
        let (began, limit) = (
            Instant::now(),
            Duration::from_secs(self.timeout.unwrap_or(0)),
        );
        let (health, faults) = loop {
            let response = cluster.cluster_status(proto::ClusterStatusRequest {}).await;
            let status = response.map_err(refused)?.into_inner();
            let (health, mut faults) = (status.health.context(OLD_NODE)?, status.problems);
            faults.retain(|it| (self.redundancy && is_fault(it)) || it.impact == "unavailable");
            let is_electing = health.changes.iter().any(|it| it.kind == "leader-election");
            let waits = match faults.is_empty() {
                true => is_electing && began.elapsed() < ELECTION_WAIT,
                false => began.elapsed() < limit,
            };
            if !waits {
                break (health, faults);
            }
            sleep(PERIOD).await;
        };
        let passed = faults.is_empty();
        let printed = if is_json {
            output::json(&json!({ "passed": passed, "problems": problems_json(&faults) }))
        } else {
            let mut lines = Vec::from_iter(faults.iter().flat_map(|it| describe(it, now_ms())));
            let verdict = if passed { "passed" } else { "failed" };
            lines.push(format!("{verdict}: {}", shards_text(&health)));
            output::lines(lines)
        };
        // A closed pipe normally means success, but it must not make a failed check pass.
        if !passed {
            return Ok(EXIT_NO);
        }
        printed?;
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reduced_redundancy_reads_differently_from_an_outage() {
        let text = |shards_available, shards_with_reduced_redundancy, shards_unavailable| {
            shards_text(&proto::ClusterHealth {
                shards_available,
                shards_with_reduced_redundancy,
                shards_unavailable,
                ..proto::ClusterHealth::default()
            })
        };
        assert_eq!(text(65, 0, 0), "65 of 65 shards available");
        assert_eq!(
            text(65, 65, 0),
            "65 of 65 shards available, 65 with reduced redundancy"
        );
        assert_eq!(text(0, 0, 65), "0 of 65 shards available, 65 unavailable");
    }

    #[test]
    fn problem_names_its_object_and_age_without_control_characters() {
        let problem = proto::Problem {
            kind: "no-consumers".to_owned(),
            severity: "warning".to_owned(),
            object: "queue".to_owned(),
            vhost: Some("/".to_owned()),
            name: Some("a\nb".to_owned()),
            ..proto::Problem::default()
        };
        assert_eq!(
            describe(&problem, 240_000)[0],
            r"warning  no-consumers of queue 'a\nb' in vhost '/', for 4 min"
        );
    }
}
