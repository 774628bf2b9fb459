//! `cargo xtask sim`: builds and runs the simulator. `--break NAME` disables one safety mechanism
//! and expects the simulator to detect that.
//!
//! The simulator accepts `--seeds N`, `--seed S`, `--cluster`, `--overload`, `--links`, `--mqtt`,
//! `--amqp10`, `--groups`, `--partial`, `--latency`, `--quotas`, `--stream-protocol` and
//! `--break NAME`. It exits with 0 if every invariant held. Otherwise it prints the seed and exits
//! with 1.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use clap::builder::PossibleValuesParser;
use xtask_call::Call;

use crate::ci::{OPTIMISED, build_with};
use crate::workspace::Workspace;

const PACKAGE: &str = "warren-sim";

/// The kind of run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    Node,
    Cluster,
    Overload,
    Links,
    Mqtt,
    Amqp10,
    Groups,
    StreamProtocol,
    Partial,
    Latency,
    Quotas,
}

/// The safety mechanisms that can be disabled, each with the kind of run that detects this. Tidy
/// compares the names with the uses of `broken!` in the sources.
pub(crate) const BREAKS: &[(&str, Mode)] = &[
    ("reconcile_absence", Mode::Cluster),
    ("refusal_not_recorded", Mode::Cluster),
    ("no_dedup", Mode::Cluster),
    ("fuzzy_checkpoint", Mode::Node),
    ("rebuild_same_id", Mode::Cluster),
    ("vote_not_synced", Mode::Node),
    ("no_fsync", Mode::Node),
    ("commit_without_sync", Mode::Node),
    ("seal_not_synced", Mode::Node),
    ("deletion_before_sync", Mode::Node),
    ("replica_defers_syncs", Mode::Cluster),
    ("offer_before_sync", Mode::Latency),
    ("read_overtakes_offer", Mode::Latency),
    ("no_barrier", Mode::Cluster),
    ("claims_without_lease", Mode::Cluster),
    ("stale_definitions", Mode::Cluster),
    ("load_omits_binding", Mode::Node),
    ("staged_chunks_forgotten", Mode::Cluster),
    ("deferred_without_deadline", Mode::Cluster),
    ("group_results_swapped", Mode::Cluster),
    ("response_before_own_entry", Mode::Cluster),
    ("wrong_clock", Mode::Cluster),
    ("no_remote_queue_lookup", Mode::Cluster),
    ("repeated_change_not_awaited", Mode::Cluster),
    ("commit_settles_first", Mode::Cluster),
    ("busy_waits", Mode::Cluster),
    ("wrong_batch_restored", Mode::Cluster),
    ("missing_body_ignored", Mode::Cluster),
    ("outcomes_not_resent", Mode::Cluster),
    ("acks_wait_behind_publishes", Mode::Partial),
    ("mqtt_alarm_refuses_wills", Mode::Partial),
    ("no_relay", Mode::Partial),
    ("poor_links_lead", Mode::Partial),
    ("no_leadership_backoff", Mode::Partial),
    ("overdue_work_ignored", Mode::Partial),
    ("reroute_not_resent", Mode::Partial),
    ("quota_per_node", Mode::Quotas),
    ("quota_ignores_copies", Mode::Quotas),
    ("quota_trusts_old_reports", Mode::Quotas),
    ("quota_never_unblocks", Mode::Quotas),
    ("full_vhost_blocks_workers", Mode::Quotas),
    ("delivers_after_lease_expiry", Mode::Cluster),
    ("dead_letter_duplicated", Mode::Cluster),
    ("dead_letter_released_early", Mode::Cluster),
    ("accepts_stale_claim", Mode::Cluster),
    ("no_single_active_consumer", Mode::Node),
    ("dedup_cache_not_checkpointed", Mode::Node),
    ("every_requeue_counts_as_failure", Mode::Node),
    ("consumer_timeout_does_not_requeue", Mode::Node),
    ("queue_use_does_not_reset_expiry", Mode::Node),
    ("queue_expires_with_consumers", Mode::Node),
    ("accepts_stale_policy", Mode::Cluster),
    ("hold_header_ignored", Mode::Node),
    ("drop_header_applies_to_dead_letters", Mode::Node),
    ("history_replay_not_awaited", Mode::Node),
    ("unroutable_dead_letter_dropped", Mode::Node),
    ("rejected_publish_is_stored", Mode::Node),
    ("refusal_ignored", Mode::Node),
    ("discard_not_counted", Mode::Node),
    ("dead_letters_exceed_limit", Mode::Node),
    ("new_leader_admits_all", Mode::Cluster),
    ("backup_forgets_removed", Mode::Cluster),
    ("unbounded_retransmission", Mode::Overload),
    ("parked_without_turn", Mode::Overload),
    ("input_list_truncated", Mode::Overload),
    ("late_claim_truncated", Mode::Overload),
    ("link_acks_refused", Mode::Links),
    ("link_acks_before_store", Mode::Links),
    ("link_repeats_window", Mode::Links),
    ("link_ignores_order", Mode::Links),
    ("link_closes_without_nack", Mode::Links),
    ("link_closes_without_release", Mode::Links),
    ("link_accepts_any_outcome", Mode::Links),
    ("link_forgets_position", Mode::Links),
    ("link_trusts_any_stream", Mode::Links),
    ("link_skips_lock", Mode::Links),
    ("link_consumes_unlocked", Mode::Links),
    ("link_deletes_shared_queue", Mode::Links),
    ("amqp10_credit_exceeded", Mode::Amqp10),
    ("amqp10_drain_answered_early", Mode::Amqp10),
    ("amqp10_drain_not_resent", Mode::Amqp10),
    ("amqp10_recalled_credit_kept", Mode::Amqp10),
    ("group_not_exclusive", Mode::Groups),
    ("group_skips_requeued", Mode::Groups),
    ("group_ignores_claims", Mode::Groups),
    ("group_released_before_commit", Mode::Groups),
    ("group_keeps_turn", Mode::Groups),
    ("drain_interrupts_workers", Mode::Groups),
    ("stream_duplicate_stored", Mode::StreamProtocol),
    ("stream_gap_ignored", Mode::StreamProtocol),
    ("stream_confirm_after_refusal", Mode::StreamProtocol),
    ("stream_sequences_not_saved", Mode::StreamProtocol),
    ("stream_handover_not_awaited", Mode::StreamProtocol),
    ("stream_member_without_lease", Mode::StreamProtocol),
    ("stream_lost_member_stays", Mode::StreamProtocol),
    ("stream_update_without_deadline", Mode::StreamProtocol),
    ("duplicate_overtakes_ack", Mode::Mqtt),
    ("publish_overtakes_create", Mode::Mqtt),
    ("mqtt_queue_of_other_layout", Mode::Mqtt),
    ("mqtt_two_owners", Mode::Mqtt),
    ("mqtt_takeover_drops_will", Mode::Mqtt),
    ("mqtt_lost_node_keeps_will", Mode::Mqtt),
    ("mqtt_resend_new_id", Mode::Mqtt),
    ("mqtt_acks_out_of_order", Mode::Mqtt),
    ("mqtt_retained_after_live", Mode::Mqtt),
    ("no_row_catch_up", Mode::Mqtt),
    ("row_gap_ignored", Mode::Mqtt),
    ("row_gap_not_awaited", Mode::Mqtt),
    ("publisher_bears_subscriber_failure", Mode::Mqtt),
    ("late_copy_not_reported", Mode::Mqtt),
    ("missed_copy_not_reported", Mode::Mqtt),
    ("mqtt_forwarded_not_retained", Mode::Mqtt),
    ("mqtt_publish_repeated", Mode::Mqtt),
    ("mqtt_delivery_not_logged", Mode::Mqtt),
    ("mqtt_retained_not_logged", Mode::Mqtt),
    ("stop_ignores_partial_faults", Mode::Partial),
    ("unsteady_nodes_lead", Mode::Partial),
    ("amqp10_own_queue_unlimited", Mode::Partial),
];
/// If this variable is set, cargo has started this program as its wrapper of the compiler.
const COMPILER_VARIABLE: &str = "WARREN_BREAKS";

/// The value of `--break` that selects each mechanism in turn.
const ALL: &str = "all";
const SEEDS: u64 = 20;
/// The simulator must detect a disabled mechanism within this many seeds.
const BREAK_SEEDS: u64 = 500;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run this many seeds [default: 20, or 500 with --break]
    #[arg(long, value_name = "N")]
    seeds: Option<u64>,
    /// Run only this seed
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Simulate several nodes instead of one
    #[arg(long)]
    cluster: bool,
    /// Simulate bursts of broadcasts in a cluster with slow nodes and links
    #[arg(long)]
    overload: bool,
    /// Simulate shovels and federation links between two clusters
    #[arg(long)]
    links: bool,
    /// Simulate MQTT and STOMP clients of a cluster
    #[arg(long)]
    mqtt: bool,
    /// Simulate the link credit and drains of AMQP 1.0 clients
    #[arg(long)]
    amqp10: bool,
    /// Simulate ordered groups and fair queues in a cluster
    #[arg(long)]
    groups: bool,
    /// Simulate named producers and consumer groups of the stream protocol
    #[arg(long)]
    stream_protocol: bool,
    /// Simulate bystanders of all protocols during partial faults
    #[arg(long)]
    partial: bool,
    /// Count the round trips and syncs that common operations wait for
    #[arg(long)]
    latency: bool,
    /// Simulate the quotas of a vhost with endless publishers
    #[arg(long)]
    quotas: bool,
    /// Disable this safety mechanism, or each in turn with `all`, and expect a violation
    #[arg(long = "break", value_name = "NAME")]
    #[arg(value_parser = break_names(), hide_possible_values = true)]
    broken: Option<String>,
    #[command(flatten)]
    profile: Profile,
    /// Further arguments for the simulator
    #[arg(last = true, value_name = "ARGS")]
    forwarded: Vec<String>,
}

#[derive(clap::Args)]
#[group(multiple = false)]
struct Profile {
    /// Build the simulator with the `fast` profile, which has no debug assertions
    #[arg(long)]
    fast: bool,
    /// Build the simulator with the `release` profile
    #[arg(long)]
    release: bool,
}

impl Profile {
    fn name(&self) -> &'static str {
        match (self.fast, self.release) {
            (true, _) => "fast",
            (_, true) => "release",
            _ => OPTIMISED,
        }
    }
}

fn break_names() -> PossibleValuesParser {
    PossibleValuesParser::new(BREAKS.iter().map(|(name, _)| *name).chain([ALL]))
}

impl Options {
    /// The simulator's arguments. `mode` applies even if the command line does not select it.
    fn arguments(&self, mode: Mode) -> Vec<String> {
        let mut args = match (self.seed, self.seeds) {
            (Some(seed), _) => vec!["--seed".to_owned(), seed.to_string()],
            (None, Some(seeds)) => vec!["--seeds".to_owned(), seeds.to_string()],
            (None, None) => {
                let seeds = if self.broken.is_some() {
                    BREAK_SEEDS
                } else {
                    SEEDS
                };
                vec!["--seeds".to_owned(), seeds.to_string()]
            }
        };
        if self.overload || mode == Mode::Overload {
            args.push("--overload".to_owned());
        } else if self.links || mode == Mode::Links {
            args.push("--links".to_owned());
        } else if self.stream_protocol || mode == Mode::StreamProtocol {
            args.push("--stream-protocol".to_owned());
        } else if self.groups || mode == Mode::Groups {
            args.push("--groups".to_owned());
        } else if self.amqp10 || mode == Mode::Amqp10 {
            args.push("--amqp10".to_owned());
        } else if self.partial || mode == Mode::Partial {
            args.push("--partial".to_owned());
        } else if self.latency || mode == Mode::Latency {
            args.push("--latency".to_owned());
        } else if self.quotas || mode == Mode::Quotas {
            args.push("--quotas".to_owned());
        } else if self.mqtt || mode == Mode::Mqtt {
            args.push("--mqtt".to_owned());
        } else if self.cluster || mode == Mode::Cluster {
            args.push("--cluster".to_owned());
        }
        args.extend(self.forwarded.iter().cloned());
        args
    }
}

/// Runs the simulator.
///
/// # Errors
/// If the simulator finds a violation or, with `--break`, if it finds none.
pub(crate) fn run(options: &Options) -> Result<()> {
    let workspace = Workspace::load()?;
    let profile = options.profile.name();
    let began = Instant::now();
    match &options.broken {
        None => {
            build(profile).run()?;
            let binary = workspace.binary(profile, PACKAGE);
            Call::new(binary)
                .args(options.arguments(Mode::Node))
                .run()?;
        }
        Some(name) => {
            let binary = build_breakable(&workspace, profile)?;
            run_broken(&binary, name, options)?;
        }
    }
    println!("simulated in {:.1} s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Builds a simulator whose safety mechanisms can be disabled, in a separate target directory.
///
/// This program wraps the compiler, so that only the workspace's own crates get the `cfg` flag.
fn build_breakable(workspace: &Workspace, profile: &str) -> Result<PathBuf> {
    let directory = workspace.target.join("break");
    let wrapper = std::env::current_exe()?;
    build(profile)
        .env("RUSTC_WORKSPACE_WRAPPER", wrapper.to_string_lossy())
        .env(COMPILER_VARIABLE, "1")
        .env("CARGO_TARGET_DIR", directory.to_string_lossy())
        .run()?;
    Ok(directory.join(profile).join(PACKAGE))
}

/// Runs the simulator without the named mechanism, or without each in turn, and expects violations.
fn run_broken(binary: &Path, name: &str, options: &Options) -> Result<()> {
    let mut unnoticed = Vec::new();
    for (broken, mode) in BREAKS.iter().filter(|(it, _)| name == ALL || name == *it) {
        let args = options.arguments(*mode);
        let call = Call::new(binary)
            .args(args)
            .args(["--first", "--break", broken]);
        let status = call.status()?;
        match status
            .code()
            .with_context(|| format!("the simulator was killed: {status}"))?
        {
            0 => unnoticed.push(*broken),
            1 => println!("`{broken}` was caught"),
            code => bail!("the simulator itself failed with exit code {code}"),
        }
    }
    if !unnoticed.is_empty() {
        let names = unnoticed.join(", ");
        bail!("the simulator found no violation without these mechanisms: {names}");
    }
    Ok(())
}

/// Runs the compiler and returns its result, if cargo has started this program as its wrapper.
pub(crate) fn run_as_compiler_wrapper() -> Option<ExitCode> {
    std::env::var_os(COMPILER_VARIABLE)?;
    let mut words = std::env::args_os().skip(1);
    let compiler = words.next()?;
    let compiled = Command::new(compiler)
        .args(words)
        .args(["--cfg", "warren_breaks"])
        .status();
    Some(match compiled {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    })
}

/// Builds the simulator.
pub(crate) fn build(profile: &str) -> Call {
    build_with(profile, PACKAGE)
}

/// Runs the first `count` seeds. [`build`] must have run before.
pub(crate) fn seeds(workspace: &Workspace, profile: &str, count: u64) -> Call {
    Call::new(workspace.binary(profile, PACKAGE)).args(["--seeds".to_owned(), count.to_string()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Task;

    fn parse(line: &str) -> Result<Options, clap::Error> {
        match crate::tests::parse(&format!("sim {line}"))? {
            Task::Sim(options) => Ok(options),
            _ => unreachable!("the line begins with `sim`"),
        }
    }

    #[test]
    fn arguments_reach_the_simulator() {
        let passed = |line: &str| parse(line).unwrap().arguments(Mode::Node).join(" ");
        assert_eq!(passed(""), "--seeds 20");
        assert_eq!(passed("--overload"), "--seeds 20 --overload");
        assert_eq!(passed("--links"), "--seeds 20 --links");
        assert_eq!(passed("--break no_dedup"), "--seeds 500");
        assert_eq!(
            passed("--seed 7 --cluster -- --trace"),
            "--seed 7 --cluster --trace"
        );
        assert_eq!(passed("--seeds 500 --release"), "--seeds 500");
        assert_eq!(parse("--fast").unwrap().profile.name(), "fast");
    }

    #[test]
    fn conflicting_or_unknown_arguments_are_refused() {
        assert!(parse("--seed 1 --seeds 2").is_err());
        let error = parse("--break everything").err().unwrap().to_string();
        assert!(error.contains("no_fsync"), "{error}");
        assert!(parse("--fast --release").is_err());
        assert!(parse("--sedes 3").is_err());
    }
}
