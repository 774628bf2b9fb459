//! The ledger test. Each seed combines random features, applies random operations to real processes
//! under load, and then accounts for every confirmed message.
//!
//! `plan.rs` derives flows (`features.rs`) and operations from the seed. `run.rs` executes the
//! plan, with the clients of `load.rs` and the nodes of `cluster.rs`. `accounts.rs` and `bounds.rs`
//! decide the result. `tests/faults/README.md` explains how to replay a seed and how to add a
//! feature. `devices.rs` has the operations on MQTT sessions. `partial/` applies partial faults
//! instead of operations. `soak.rs` repeats the same work, and checks that resources level off.

mod accounts;
mod amqp;
mod amqp10;
mod bounds;
mod clients;
mod cluster;
mod devices;
mod features;
mod flow;
mod groups;
mod load;
mod mqtt;
mod operations;
mod partial;
mod plan;
mod run;
mod self_tests;
mod services;
mod soak;
mod stomp;
mod stream_protocol;

use anyhow::{Result, bail};
use tokio::runtime::Runtime;

use self::cluster::Cluster;
use self::flow::Uris;
use self::partial::run_seed as run_partial_seed;
use self::plan::Plan;
use self::run::Run;
use crate::folder::Folder;
use crate::{Context, system};

/// The number of seeds in [`TESTS`], and in [`PARTIAL_TESTS`].
const SEEDS: u64 = 50;

macro_rules! seeds {
    ($prefix:literal, $run:ident: $($seed:literal)*) => {
        &[$((concat!($prefix, $seed), $run::<$seed>)),*]
    };
}

pub(crate) const TESTS: crate::Tests = crate::Tests {
    // Seed 3 migrates streams and delayed messages. Seed 8 fails over and restores links.
    gate: seeds!["ledger_seed_", run_seed: 3 8],
    long: seeds!["ledger_seed_", run_seed:
        1 2 4 5 6 7 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25
        26 27 28 29 30 31 32 33 34 35 36 37 38 39 40 41 42 43 44 45 46 47 48 49 50
    ],
    external: &[],
};

pub(crate) const PARTIAL_TESTS: crate::Tests = crate::Tests {
    gate: &[],
    long: seeds!["ledger_partial_", run_partial_seed:
        1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25
        26 27 28 29 30 31 32 33 34 35 36 37 38 39 40 41 42 43 44 45 46 47 48 49 50
    ],
    external: &[],
};

pub(crate) const SOAK_TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![soak::soak_notices_steady_growth_but_not_warm_up_or_spikes],
    long: crate::tests![soak::soak_memory_files_and_disk_level_off],
    external: &[],
};

pub(crate) const SELF_TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![
        self_tests::ledger_notices_lost_messages,
        self_tests::ledger_accepts_only_configured_and_counted_discards,
        self_tests::ledger_notices_duplicates_beyond_the_bound,
        self_tests::ledger_notices_corrupt_and_unknown_messages,
        self_tests::ledger_notices_messages_that_their_group_has_overtaken,
        self_tests::ledger_plans_are_repeatable_and_cover_all_features_and_operations,
        partial::self_tests::ledger_notices_errors_and_pauses_only_of_bystanders,
        partial::self_tests::ledger_plans_cover_all_partial_faults,
    ],
    long: &[],
    external: &[],
};

/// `WARREN_FAULTS_SEED` replaces the seed of the first test, and shifts the others with it.
fn seed_of(context: &Context, number: u64) -> u64 {
    match crate::variable("WARREN_FAULTS_SEED") {
        Some(_) => context.seed.wrapping_add(number - 1),
        None => number,
    }
}

fn run_seed<const NUMBER: u64>(context: &Context, _: &Runtime) -> Result<()> {
    let seed = seed_of(context, NUMBER);
    let (home_port, remote_port) = (system::free_port()?, system::free_port()?);
    let [home, remote] =
        [home_port, remote_port].map(|it| format!("amqp://guest:guest@127.0.0.1:{it}/%2F"));
    let mut plan = Plan::new(seed, &Uris { home, remote });
    if !cluster::is_after_0_4(context)? {
        plan::omit_flows_after_0_4(&mut plan.flows);
    }
    if !cluster::has_protocols(context)? {
        plan.flows.truncate(plan::AMQP_FLOWS);
        plan.operations.retain(|it| !it.is_for_devices());
    }
    let description = plan.to_string();

    let backups = Folder::new("ledger-backups")?;
    let home = Cluster::new(context, "home", home_port, backups.path());
    let remote = Cluster::new(context, "remote", remote_port, backups.path());
    let mut run = Run::new(plan.flows, home, remote);
    println!("ledger seed {seed}, with {} nodes:", plan.nodes);
    if let Err(error) = run.execute(plan.nodes, &plan.operations) {
        bail!(
            "ledger seed {seed} failed {error:#}\nplan: {description}state:\n{}\
             To repeat it, set WARREN_FAULTS_SEED={seed} and run `--exact ledger_seed_1`.",
            run.describe()
        );
    }
    print!("{}", run.summary());
    Ok(())
}
