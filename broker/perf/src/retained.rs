//! The MQTT retained messages workload. It fills many topics, and reads them with one wildcard.
//!
//! Invariant: the load fails unless the message of every topic arrives exactly once.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde::Serialize;
use warren_protocol::mqtt::{Packet, QoS};

use super::arguments::{Common, at_least_one, default_prefix, size, time};
use super::check::Findings;
use super::client::Options;
use super::clock::Clock;
use super::mqtt::{self, Session};
use super::process::Usage;
use super::report::{Part, print, rate, rounded};
use super::{stamp, threads};

/// This bounds the memory of the unacknowledged messages.
const BODY_BYTES_MAX: usize = 1 << 20;

#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of topics, each with one retained message.
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = at_least_one())]
    topics: u32,
    /// Message body size, from 1 to 1m.
    #[arg(long, value_name = "BYTES", default_value = "64", value_parser = size)]
    size: usize,
    /// Prefix for client identifiers and topics [default: perf-PID].
    #[arg(long, value_name = "NAME")]
    prefix: Option<String>,
    /// Do not delete the retained messages after the run.
    #[arg(long)]
    keep: bool,
    /// Count the missing messages as lost after this long without a message.
    #[arg(long, value_name = "SECS", default_value = "5", value_parser = time)]
    patience: Duration,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    load: &'static str,
    ok: bool,
    errors: Vec<String>,
    seconds: f64,
    #[serde(flatten)]
    findings: Option<Findings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    publish_phase: Option<Part>,
    #[serde(skip_serializing_if = "Option::is_none")]
    drain_phase: Option<Part>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rss_bytes_each: Option<f64>,
}

/// Runs the load, prints its report and returns the exit code.
///
/// # Errors
/// If the load cannot start.
pub(super) fn run(arguments: &Arguments) -> Result<i32> {
    if !(1..=BODY_BYTES_MAX).contains(&arguments.size) {
        super::refuse("retained needs a --size from 1 to 1m");
    }
    let prefix = arguments.prefix.clone().unwrap_or_else(default_prefix);
    let mut report = Report {
        load: "retained",
        ..Report::default()
    };
    let runtime = threads::runtime()?;
    let mut results =
        vec![runtime.block_on(interruptible(measure(arguments, &prefix, &mut report)))];
    if !arguments.keep {
        let (uri, topics) = (&arguments.common.uri[0], u64::from(arguments.topics));
        let delete = mqtt::publish_all(uri, &prefix, topics, &[], true);
        results.push(runtime.block_on(interruptible(delete)));
    }
    let errors = results.into_iter().filter_map(Result::err);
    report.errors = errors.map(|error| format!("{error:#}")).collect();
    report.errors.dedup();
    report.ok = report.errors.is_empty() && report.findings.is_some_and(|it| it.is_clean());
    print(&report, arguments.common.json)?;
    Ok(i32::from(!report.ok))
}

async fn interruptible(work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    }
}

async fn measure(arguments: &Arguments, prefix: &str, report: &mut Report) -> Result<()> {
    let (common, topics) = (&arguments.common, u64::from(arguments.topics));
    let payload = stamp::blank_body(arguments.size, Clock::start().now());
    let finish = |before: Option<Usage>, began: Instant, messages: u64| -> Result<Part> {
        let seconds = began.elapsed().as_secs_f64();
        let usage = before.zip(Usage::read(&common.pid)?);
        Ok(Part {
            seconds: rounded(seconds),
            messages,
            rate: rate(messages, seconds),
            cost: usage.map(|(before, after)| after.since(&before, seconds, messages)),
        })
    };
    eprintln!("phase publish begins");
    let (before, start) = (Usage::read(&common.pid)?, Instant::now());
    mqtt::publish_all(&common.uri[0], prefix, topics, &payload, true).await?;
    let published = finish(before, start, topics)?;
    let grown = published.cost.map(|it| it.broker_rss_growth_bytes());
    report.rss_bytes_each = grown.map(|it| rounded(it as f64 / topics as f64));
    report.publish_phase = Some(published);

    eprintln!("phase drain begins");
    let (before, began) = (Usage::read(&common.pid)?, Instant::now());
    let findings = read_all(arguments, prefix, &payload).await?;
    report.drain_phase = Some(finish(before, began, topics - findings.lost)?);
    report.findings = Some(findings);
    report.seconds = rounded(start.elapsed().as_secs_f64());
    Ok(())
}

/// Subscribes at the last broker, which in a cluster has not received the publishes itself.
async fn read_all(arguments: &Arguments, prefix: &str, payload: &[u8]) -> Result<Findings> {
    let (uris, qos) = (&arguments.common.uri, QoS::AtLeastOnce);
    let session = Session::new(format!("{prefix}-subscriber"), false);
    let (mut connection, _) = mqtt::open(&uris[uris.len() - 1], Options::LOAD, &session).await?;
    mqtt::put_subscribe(&mut connection, &[format!("{prefix}/#")], qos)?;
    let mut seen = vec![false; arguments.topics as usize];
    let mut findings = Findings {
        lost: arguments.topics.into(),
        ..Findings::default()
    };
    while findings.lost > 0 {
        let Ok(result) = tokio::time::timeout(arguments.patience, connection.transfer()).await
        else {
            break;
        };
        result?;
        while let Some(packet) = mqtt::next(&mut connection)? {
            match packet {
                Packet::SubAck(results) => mqtt::check_granted(results.codes, qos)?,
                Packet::Publish(publish) => {
                    let is_expected = publish.retain && publish.payload == payload;
                    let number = mqtt::number_of(publish.topic).filter(|_| is_expected);
                    let entry = number.and_then(|it| seen.get_mut(it as usize));
                    match entry.map(|it| std::mem::replace(it, true)) {
                        Some(false) => findings.lost -= 1,
                        Some(true) => findings.duplicated += 1,
                        None => findings.ghosts += 1,
                    }
                }
                _ => {}
            }
        }
    }
    mqtt::close(connection).await?;
    Ok(findings)
}
