//! Stages incidents and healthy changes on one cluster, and compares every tool that reports health
//! with what a publisher experiences.
//!
//! The tools and the publisher use the first node, which is never stopped. Each row starts and ends
//! with a healthy cluster.

mod rows;
mod site;
mod tools;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use tokio::runtime::Runtime;

use self::site::Site;
use self::tools::Verdict;
use super::SETTLE_LIMIT;
use crate::{Context, system};

type Action = fn(&mut Site<'_>) -> Result<()>;

struct Incident {
    name: &'static str,
    is_in_gate: bool,
    verdict: Verdict,
    /// A kind of problem that every tool must report.
    kind: &'static str,
    stage: Action,
    heal: Action,
}

struct Change {
    name: &'static str,
    is_in_gate: bool,
    /// A node is stopped during the change, which does reduce the redundancy.
    stops_a_node: bool,
    make: Action,
}

pub(crate) fn cluster_health_matches_the_publisher_in_the_main_incidents(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    run(context, runtime, true)
}

pub(crate) fn cluster_health_matches_the_publisher_in_all_incidents_and_changes(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    run(context, runtime, false)
}

fn run(context: &Context, runtime: &Runtime, is_gate: bool) -> Result<()> {
    let mut site = Site::start(context, runtime)?;
    for row in rows::INCIDENTS
        .iter()
        .filter(|it| it.is_in_gate || !is_gate)
    {
        timed(row.name, || incident(&mut site, row))?;
    }
    for row in rows::CHANGES.iter().filter(|it| it.is_in_gate || !is_gate) {
        timed(row.name, || change(&mut site, row))?;
    }
    site.stop()
}

fn timed(name: &'static str, row: impl FnOnce() -> Result<()>) -> Result<()> {
    let began = Instant::now();
    row().context(name)?;
    println!("{name}: {:.1} s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Waits until all tools give this verdict.
fn await_verdict(site: &Site<'_>, verdict: Verdict, kind: &str) -> Result<()> {
    let mut last = Ok(());
    let agreed = system::until("all tools to agree", SETTLE_LIMIT, || {
        last = site.tools.must_report(verdict, kind);
        Ok(last.is_ok())
    });
    agreed.with_context(|| format!("{verdict:?} {kind}: {last:?}"))
}

fn await_recovery(site: &Site<'_>) -> Result<()> {
    site.settle()?;
    await_verdict(site, Verdict::Healthy, "")?;
    site.confirms(site.publish(site.connect_publisher()?))
}

fn incident(site: &mut Site<'_>, row: &Incident) -> Result<()> {
    // A node without a majority would not accept the connection.
    let publisher = site.connect_publisher()?;
    (row.stage)(site)?;
    await_verdict(site, row.verdict, row.kind)?;
    let publishing = site.publish(publisher);
    if row.verdict.stops_publishers() {
        // The publishes have at least the time of this second round to be confirmed.
        await_verdict(site, row.verdict, row.kind)?;
        let is_confirmed = publishing.is_finished() && site.confirms(publishing).is_ok();
        ensure!(!is_confirmed, "the outage has not affected the publisher");
    } else {
        site.confirms(publishing)?;
    }
    (row.heal)(site)?;
    await_recovery(site)
}

/// Polls all tools and publishes for as long as the change takes.
fn change(site: &mut Site<'_>, row: &Change) -> Result<()> {
    let (tools, is_over) = (site.tools.clone(), AtomicBool::new(false));
    let (publisher, runtime) = (site.connect_publisher()?, site.runtime);
    let watch = || -> Result<()> {
        loop {
            let was_over = is_over.load(Ordering::Relaxed);
            tools.must_raise_no_error(row.stops_a_node)?;
            let publishing = site::publish_to_all_shards(&publisher.channel);
            runtime.block_on(site::within_limit(publishing))?;
            if was_over {
                return Ok(());
            }
        }
    };
    std::thread::scope(|scope| {
        let watching = scope.spawn(watch);
        let made = (row.make)(site).and_then(|()| site.settle());
        is_over.store(true, Ordering::Relaxed);
        let watched = watching.join().map_err(|_| anyhow!("a check has panicked"));
        made.and(watched?)
    })?;
    runtime.block_on(publisher.close())?;
    await_recovery(site)
}
