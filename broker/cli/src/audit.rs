//! `warren audit`: searches the audit log of the whole cluster, and exports it.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::client::{self, Target, refused};
use super::cluster::seconds;
use super::definitions::Output;
use super::output::{self, EXIT_NO, printable};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::audit_client::AuditClient;

/// The default and the maximum number of records in a table, which is built in memory.
const TABLE_ROWS: u64 = 100;
const LAST_MAX: u64 = 100_000;
/// The maximum length of the reason or change in a table row.
const NOTE_CHARS_MAX: usize = 120;

/// Search the audit log. The table shows the last 100 records; `--json` and `--output` return all
/// matching records as JSON lines with ECS fields.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// Only records since this time: 2026-11-28, 2026-11-28T04:21:14Z, or an age (30m, 12h, 7d).
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<u64>,
    /// Only records before this time, in the format of --since.
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<u64>,
    /// Only actions by this user or administrator.
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Only actions from this IP address.
    #[arg(long, value_name = "IP")]
    address: Option<std::net::IpAddr>,
    /// Only this action, such as `login` or `queue.delete`; `queue` matches all queue actions.
    #[arg(long)]
    action: Option<String>,
    /// Only actions in this vhost.
    #[arg(long)]
    vhost: Option<String>,
    /// Only actions on the queue, exchange, user, policy or other object with this name.
    #[arg(long, value_name = "NAME")]
    object: Option<String>,
    /// Only actions with this outcome.
    #[arg(long, value_parser = ["success", "failure", "unknown"])]
    outcome: Option<String>,
    /// Show only this many of the newest records.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=LAST_MAX))]
    last: Option<u64>,
    /// Write JSON lines to this file.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<i32> {
    let is_table = !arguments.target.json && arguments.output.is_none();
    let last = arguments.last.or_else(|| is_table.then_some(TABLE_ROWS));
    let request = proto::SearchAuditRequest {
        filter: Some(filter(arguments)),
        newest_first: last.is_some(),
        limit: last.unwrap_or(0),
    };
    client::run(async {
        let mut audit = AuditClient::new(arguments.target.connect().await?);
        let response = audit.search_audit(request).await;
        let mut stream = response.map_err(refused)?.into_inner();
        let mut file = Output::open(arguments.output.as_deref())?;
        let mut write =
            |record: String| file.write((output::printable_json(record) + "\n").as_bytes());
        let mut newest = Vec::new();
        let end = loop {
            let Some(message) = stream.message().await.map_err(refused)? else {
                bail!("the response ended before all audit records were received");
            };
            match last {
                Some(_) => newest.extend(message.records),
                None => message.records.into_iter().try_for_each(&mut write)?,
            }
            if let Some(end) = message.end {
                break end;
            }
        };
        newest.reverse();
        if is_table {
            table(&newest)?;
        } else {
            newest.into_iter().try_for_each(write)?;
        }
        file.finish()?;
        Ok(report_gaps(&end))
    })
}

fn filter(arguments: &Arguments) -> proto::AuditFilter {
    let text = |given: &Option<String>| given.clone().unwrap_or_default();
    proto::AuditFilter {
        since_ms: arguments.since.unwrap_or(0),
        until_ms: arguments.until,
        user: text(&arguments.by),
        address: text(&arguments.address.map(|it| it.to_string())),
        action: text(&arguments.action),
        vhost: text(&arguments.vhost),
        object: text(&arguments.object),
        outcome: text(&arguments.outcome),
    }
}

/// Reports corrupt lines and nodes whose records are missing. Returns the exit code.
fn report_gaps(end: &proto::SearchEnd) -> i32 {
    if end.damaged_lines > 0 {
        eprintln!(
            "note: skipped {} corrupt lines of the audit log",
            end.damaged_lines
        );
    }
    for proto::MissingNode { node, name, cause } in &end.missing {
        let (name, cause) = (printable(name), printable(cause));
        eprintln!("records of node {node} ({name}) are missing: {cause}");
    }
    if end.missing.is_empty() { 0 } else { EXIT_NO }
}

fn table(records: &[String]) -> anyhow::Result<()> {
    let row = |record: &String| {
        let record: Value = serde_json::from_str(record)
            .context("the node sent an audit record that is not valid JSON")?;
        let cell = |path| record.pointer(path).map(plain);
        let object = match (cell("/warren/exchange"), cell("/warren/name")) {
            (Some(exchange), Some(name)) => Some(format!("{exchange} -> {name}")),
            (_, name) => name.or_else(|| cell("/url/path")),
        };
        let cells = [
            cell("/@timestamp"),
            cell("/warren/node"),
            cell("/user/name"),
            cell("/source/ip"),
            cell("/event/provider"),
            cell("/event/action"),
            cell("/warren/vhost"),
            object,
            cell("/event/outcome"),
            cell("/event/reason").or_else(|| note(&record["warren"])),
        ];
        Ok(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())))
    };
    let rows: Vec<_> = records.iter().map(row).collect::<anyhow::Result<_>>()?;
    let head = [
        "TIME", "NODE", "USER", "FROM", "VIA", "ACTION", "VHOST", "OBJECT", "OUTCOME", "NOTE",
    ];
    Ok(output::table(head, rows)?)
}

/// The details of a record, and the fields that it changes.
fn note(own: &Value) -> Option<String> {
    let fields = |name: &str| own[name].as_object().into_iter().flatten();
    let details = fields("details").map(|(name, value)| format!("{name} {}", plain(value)));
    let changes = fields("before").filter_map(|(name, before)| {
        let after = own["after"].get(name).filter(|after| *after != before)?;
        Some(format!("{name} {before} -> {after}"))
    });
    let text = changes.chain(details).collect::<Vec<_>>().join(", ");
    (!text.is_empty()).then(|| text.chars().take(NOTE_CHARS_MAX).collect())
}

fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Milliseconds since 1970.
pub(crate) fn time(text: &str) -> Result<u64, String> {
    let moment = |text: &str| OffsetDateTime::parse(text, &Rfc3339).ok();
    if let Some(at) = moment(text).or_else(|| moment(&format!("{text}T00:00:00Z"))) {
        return Ok(u64::try_from(at.unix_timestamp_nanos() / 1_000_000).unwrap_or(0));
    }
    let expected = "a day (2026-11-28), a time (2026-11-28T04:21:14Z) or an age (30m, 12h, 7d)";
    let ago = seconds(text).map_err(|_| format!("expected {expected}"))?;
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let now = u64::try_from(now).unwrap_or(u64::MAX);
    Ok(now.saturating_sub(ago.saturating_mul(1000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_days_moments_or_ages() {
        assert_eq!(time("1970-01-02"), Ok(86_400_000));
        assert_eq!(time("1970-01-01T01:00:01.5+01:00"), Ok(1500));
        assert_eq!(time("1900-01-01"), Ok(0));
        assert!(time("2h").expect("an age") < time("1h").expect("an age"));
        assert!(time("2026-13-01").is_err());
    }
}
