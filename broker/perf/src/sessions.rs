//! The MQTT sessions workload. It creates offline sessions, and then reconnects their devices.
//!
//! Invariant: a session counts as resumed only after it has delivered the message that was
//! published while it was offline.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use warren_protocol::mqtt::{Packet, QoS};

use super::arguments::{Common, at_least_one, default_prefix};
use super::bulk::{Bulk, Outcome};
use super::client::{Connection, Options};
use super::clock::Clock;
use super::connections::{SourceAddresses, require_descriptors};
use super::gauge::locked;
use super::mqtt::{self, Session};
use super::report::print;
use super::threads::{self, Threads};

#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Number of persistent sessions, each with one subscription.
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = at_least_one())]
    sessions: u32,
    /// Number of devices that reconnect, and then stay connected [default: all].
    #[arg(long, value_name = "N")]
    resume: Option<u32>,
    /// Number of connections to open concurrently.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = at_least_one())]
    concurrency: u32,
    /// Prefix for client identifiers and topics [default: perf-PID].
    #[arg(long, value_name = "NAME")]
    prefix: Option<String>,
    /// Do not delete the sessions after the run.
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    sources: SourceAddresses,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Create,
    Resume,
    Delete,
}

/// The state that the workers share.
struct Shared {
    common: Common,
    concurrency: u32,
    sources: Vec<IpAddr>,
    prefix: String,
    /// The body of this run's messages.
    payload: Vec<u8>,
    resumed: Mutex<Vec<Connection>>,
    errors: Mutex<Vec<String>>,
}

#[derive(Debug, Serialize)]
struct Report {
    load: &'static str,
    ok: bool,
    errors: Vec<String>,
    #[serde(flatten)]
    create: Outcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    resume: Option<Outcome>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delete: Option<Outcome>,
}

/// Runs the load, prints its report and returns the exit code.
///
/// # Errors
/// If the load cannot start.
pub(super) fn run(arguments: &Arguments) -> Result<i32> {
    let devices = arguments.resume.unwrap_or(arguments.sessions);
    if devices > arguments.sessions {
        super::refuse("--resume must not exceed --sessions");
    }
    require_descriptors(devices.max(arguments.concurrency), "--resume")?;
    let mut threads = Threads::start(usize::from(arguments.common.threads.unwrap_or(2)))?;
    let report =
        threads::runtime()?.block_on(coordinate(arguments, devices.into(), &mut threads))?;
    print(&report, arguments.common.json)?;
    Ok(i32::from(!report.ok))
}

async fn coordinate(arguments: &Arguments, devices: u64, threads: &mut Threads) -> Result<Report> {
    let shared = Arc::new(Shared {
        common: arguments.common.clone(),
        concurrency: arguments.concurrency,
        sources: arguments.sources.expand(),
        prefix: arguments.prefix.clone().unwrap_or_else(default_prefix),
        payload: Clock::start().now().to_be_bytes().to_vec(),
        resumed: Mutex::default(),
        errors: Mutex::default(),
    });
    let sessions = u64::from(arguments.sessions);
    let create = run_phase(&shared, threads, Phase::Create, sessions).await?;
    let (mut resume, mut delete) = (None, None);
    if create.done == sessions && devices > 0 {
        let uri = &shared.common.uri[0];
        match mqtt::publish_all(uri, &shared.prefix, devices, &shared.payload, false).await {
            Ok(()) => resume = Some(run_phase(&shared, threads, Phase::Resume, devices).await?),
            Err(error) => locked(&shared.errors).push(format!("{error:#}")),
        }
        locked(&shared.resumed).clear();
    }
    if !arguments.keep && create.done > 0 {
        // After a failure, each worker can have begun one more session.
        let begun = sessions.min(create.done + u64::from(shared.concurrency));
        delete = Some(run_phase(&shared, threads, Phase::Delete, begun).await?);
    }
    let errors = locked(&shared.errors).clone();
    Ok(Report {
        load: "sessions",
        ok: errors.is_empty(),
        errors,
        create,
        resume,
        delete,
    })
}

async fn run_phase(
    shared: &Arc<Shared>,
    threads: &mut Threads,
    phase: Phase,
    sessions: u64,
) -> Result<Outcome> {
    let bulk = Arc::new(Bulk::new(Clock::start(), sessions));
    let mut workers: Vec<_> = (0..shared.concurrency)
        .map(|_| threads.spawn(work(Arc::clone(shared), Arc::clone(&bulk), phase)))
        .collect();
    let label = match phase {
        Phase::Create => "created",
        Phase::Resume => "resumed",
        Phase::Delete => "deleted",
    };
    let outcome = bulk
        .watch(label, &mut workers, None, &shared.common)
        .await?;
    locked(&shared.errors).extend(bulk.take_error().map(|error| format!("{error:#}")));
    Ok(outcome)
}

async fn work(shared: Arc<Shared>, bulk: Arc<Bulk>, phase: Phase) -> Result<()> {
    while let Some(number) = bulk.take() {
        let began = bulk.clock.now();
        visit(&shared, phase, number)
            .await
            .with_context(|| format!("session {}-{number}", shared.prefix))
            .inspect_err(|_| bulk.stop())?;
        bulk.finish(began);
    }
    Ok(())
}

async fn visit(shared: &Shared, phase: Phase, number: u64) -> Result<()> {
    let options = Options::SMALL.with_source(&shared.sources, number as usize);
    // In a cluster, a device reconnects to another node.
    let uris = &shared.common.uri;
    let uri = &uris[(number as usize + phase as usize) % uris.len()];
    let session = Session::new(format!("{}-{number}", shared.prefix), true);
    let topic = mqtt::topic(&shared.prefix, number);
    match phase {
        Phase::Create => {
            let (mut connection, _) = mqtt::open(uri, options, &session).await?;
            mqtt::subscribe(&mut connection, &[topic], QoS::AtLeastOnce).await?;
            mqtt::close(connection).await
        }
        Phase::Resume => {
            let (mut connection, accepted) = mqtt::open(uri, options, &session).await?;
            ensure!(accepted.is_present, "the broker has lost the session");
            let is_own = mqtt::wait(&mut connection, |packet| match packet {
                Packet::Publish(it) if it.payload == shared.payload => Some(it.topic == topic),
                _ => None,
            })
            .await
            .context("its queued message did not arrive")?;
            ensure!(is_own, "it received the message of another session");
            connection.flush()?;
            connection.shrink_buffers();
            locked(&shared.resumed).push(connection);
            Ok(())
        }
        Phase::Delete => mqtt::delete_session(uri, options, session.client_id).await,
    }
}
