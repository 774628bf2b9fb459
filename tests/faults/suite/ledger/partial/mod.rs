//! The ledger test under partial faults. In addition to accounting for every message, it checks
//! that clients with no part in a fault keep working, and that all others recover by themselves.
//!
//! `plan.rs` derives the faults from the seed, `faults.rs` causes them, and `watch.rs` judges what
//! the clients of `clients.rs` experience. Meanwhile, the vhost of `tenant.rs` exceeds its quotas.

mod audience;
mod clients;
mod faults;
mod plan;
mod protocols;
mod provider;
pub(super) mod self_tests;
mod tenant;
mod watch;

use anyhow::{Result, bail};
use tokio::runtime::Runtime;

use self::audience::Audience;
use self::faults::Faults;
use self::plan::{Fault, Plan};
use self::tenant::NoisyTenant;
use super::cluster::Cluster;
use super::run::Run;
use crate::Context;
use crate::cluster::hanging_disk::HangingDisk;
use crate::cluster::net::Net;
use crate::folder::Folder;
use crate::seed::Seed;

const NODES: usize = 3;
/// The threshold of each node's memory alarm.
const MEMORY_BYTES: u64 = 300 << 20;

pub(super) fn run_seed<const NUMBER: u64>(context: &Context, runtime: &Runtime) -> Result<()> {
    run(context, runtime, super::seed_of(context, NUMBER))
}

fn run(context: &Context, runtime: &Runtime, number: u64) -> Result<()> {
    let mut seed = Seed::new(number);
    let plan = Plan::new(&mut seed);
    let mut flows = plan::flows(&mut seed);
    let is_after_0_4 = super::cluster::is_after_0_4(context)?;
    if !is_after_0_4 {
        super::plan::omit_flows_after_0_4(&mut flows);
    }
    let description = String::from_iter(flows.iter().map(ToString::to_string));

    let net = Net::new(NODES)?;
    if plan.faults.contains(&Fault::BlackHole) {
        net.use_jumbo_frames()?;
    }
    let hangs = plan.faults.contains(&Fault::HungDisk);
    let disk = hangs.then(HangingDisk::mount).transpose()?;
    let data_dir = disk
        .as_ref()
        .map(|it| (plan.faulty, it.mounted.join("data")));
    let mut settings = provider::start(Net::TEST_HOST)?;
    settings.push((
        "WARREN_VM_MEMORY_HIGH_WATERMARK_ABSOLUTE",
        MEMORY_BYTES.to_string(),
    ));
    let backups = Folder::new("ledger-backups")?;
    let [home, remote] =
        ["home", "remote"].map(|it| Cluster::new(context, it, 5672, backups.path()));
    let home = home.in_network(&net).with_settings(settings);
    let mut run = Run::new(flows, home.with_data_dir(data_dir), remote);
    println!("partial seed {number}: {plan}");
    let result = run.begin(NODES).and_then(|()| {
        run.round_under_load("the faults", |run| {
            let audience = Audience::start(&run.home, &plan, &mut seed, is_after_0_4)?;
            let reader = (is_after_0_4 && plan.faults.contains(&Fault::StalledSubscriber))
                .then(|| clients::stalled_stream_reader(&run.home, plan.peer))
                .transpose()?;
            let tenant = is_after_0_4
                .then(|| NoisyTenant::start(&run.home, runtime))
                .transpose()?;
            let faults = Faults::new(plan, &mut run.home, &net, audience, reader);
            let disruption = faults.with_disk(disk.as_ref()).run()?;
            if let Some(tenant) = tenant {
                tenant.finish(&run.home, runtime)?;
            }
            Ok(disruption)
        })?;
        run.finish()
    });
    if let Err(error) = result {
        bail!(
            "partial seed {number} failed {error:#}\nflows: {description}state:\n{}\
             To repeat it, set WARREN_FAULTS_SEED={number} and run `--exact ledger_partial_1`.",
            run.describe()
        );
    }
    print!("{}", run.summary());
    Ok(())
}
