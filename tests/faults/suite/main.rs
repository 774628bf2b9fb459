//! Fault tests, which kill real `warren` processes, exhaust their memory or disk, and stop them.
//!
//! `WARREN_BIN` names the binary under test. Without it, every test is reported as ignored.
//! `README.md` lists the other variables.
//!
//! Invariants: every wait has a limit, every test has its own process, nodes and directories, and
//! durations are printed but decide a test only through those generous limits.

mod admin;
mod alarms;
mod amqp_handshake;
mod api_clients;
mod audit;
mod backlog;
mod broker;
mod client;
mod cluster;
mod corruption;
mod descriptors;
mod dev;
mod disasters;
mod drop_in;
mod failed_sync;
mod file_permissions;
mod flood;
mod folder;
mod formation;
mod full_disk;
mod hardening;
mod http;
mod isolation;
mod kills;
mod ledger;
mod lifecycle;
mod links;
mod logs;
mod management;
mod message_backups;
mod new_clusters;
mod objects;
mod open_ended_load;
mod operating;
mod oversized;
mod perf;
mod protocols;
mod provisioning;
mod quotas;
mod recovery;
mod refusals;
mod released;
mod repeated_changes;
mod restart;
mod revocation;
mod s3;
mod secrets;
mod seed;
mod statistics;
mod streams;
mod sync_order;
mod system;
mod telemetry;
mod threads;
mod tls;
mod trace;
mod transient_objects;
mod unauthenticated;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::AtomicUsize;
use std::sync::{Once, RwLock};
use std::time::Duration;

use anyhow::Context as _;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use tokio::runtime::Runtime;

use crate::seed::Seed;

use crate::tls::formats as tls_formats;
use crate::tls::shovels as tls_shovels;

/// The settings that every test receives.
pub(crate) struct Context {
    /// The `warren` under test.
    binary: PathBuf,
    /// Whether `WARREN_FAULTS=full` has selected the long variants.
    full: bool,
    seed: u64,
    rounds: Option<u64>,
    /// Starts at a value that depends on the test's name, so that tests with a single node differ
    /// in their number of connection threads too.
    next_node_number: AtomicUsize,
}

impl Context {
    /// Returns `full` in the long variant, and otherwise `short`.
    pub(crate) fn choose<T>(&self, short: T, full: T) -> T {
        if self.full { full } else { short }
    }

    /// How often a test repeats its fault: `WARREN_FAULTS_ROUNDS`, or else [`Self::choose`].
    pub(crate) fn rounds(&self, short: u64, full: u64) -> u64 {
        self.rounds.unwrap_or_else(|| self.choose(short, full))
    }

    /// Prints the seed, and returns the test's random number generator.
    pub(crate) fn seed(&self, test: &str) -> Seed {
        println!("{test}: WARREN_FAULTS_SEED={}", self.seed);
        Seed::new(self.seed)
    }
}

/// The error that marks a test as ignored, or as failed in CI. It names the missing prerequisite.
#[derive(Debug)]
pub(crate) struct Ignored(pub(crate) String);

impl std::fmt::Display for Ignored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Ignored {}

type Test = fn(&Context, &Runtime) -> anyhow::Result<()>;

/// Pairs each function with its path.
macro_rules! tests {
    ($($test:path),* $(,)?) => {
        &[$((stringify!($test), $test)),*]
    };
}
pub(crate) use tests;

/// The tests of one feature, divided like [`GATE`], [`LONG`] and [`EXTERNAL`].
pub(crate) struct Tests {
    gate: &'static [(&'static str, Test)],
    long: &'static [(&'static str, Test)],
    external: &'static [(&'static str, Test)],
}

/// Features with many tests list them in their own module.
const FEATURES: &[Tests] = &[
    Tests {
        gate: GATE,
        long: LONG,
        external: EXTERNAL,
    },
    cluster::INCIDENT_TESTS,
    disasters::TESTS,
    drop_in::TESTS,
    formation::TESTS,
    new_clusters::TESTS,
    ledger::PARTIAL_TESTS,
    ledger::SELF_TESTS,
    ledger::SOAK_TESTS,
    ledger::TESTS,
    links::TESTS,
    links::migration::TESTS,
    message_backups::TESTS,
    protocols::TESTS,
    s3::TESTS,
    streams::TESTS,
];

/// The tests of `cargo xtask ci`: durability, disks, clusters, and one test per feature.
const GATE: &[(&str, Test)] = tests![
    kills::kill_9_under_confirmed_load,
    sync_order::no_confirm_before_sync,
    sync_order::trace_check_detects_a_missing_sync,
    failed_sync::failed_sync_stops_the_node,
    backlog::restart_with_backlog,
    backlog::backlog_beyond_memory,
    alarms::memory_alarm_blocks_only_publishers,
    alarms::memory_alarm_clears_when_one_of_two_interleaved_queues_is_purged,
    full_disk::disk_alarm_comes_before_the_disk_is_full,
    full_disk::dead_letters_move_on_a_full_disk,
    full_disk::full_disk_blocks_and_loses_nothing,
    full_disk::kill_on_a_full_disk_loses_nothing,
    quotas::endless_publisher_raises_no_disk_alarm_for_another_vhost,
    corruption::corrupt_message_is_quarantined_and_the_others_are_delivered,
    refusals::second_start_on_a_data_directory_is_refused,
    lifecycle::sigterm_closes_connections_with_320_and_exits_with_0,
    telemetry::spans_are_exported_and_a_failing_collector_stops_nothing,
    management::management_responses_match_those_recorded_from_rabbitmq,
    management::management_refuses_bad_input_and_changes_nothing,
    management::management_metrics_match_those_of_rabbitmq,
    file_permissions::written_files_are_accessible_only_to_their_owner,
    audit::audit_records_survive_a_kill_and_a_torn_line,
    secrets::secrets_do_not_leak_into_files_logs_or_output,
    hardening::roles_allow_only_their_own_operations,
    hardening::doctor_finds_unsafe_queues_and_clients,
    tls::tls_carries_messages_and_a_reload_keeps_connections_open,
    oversized::oversized_input_is_refused_on_every_port_under_a_memory_cap,
    repeated_changes::repeated_change_through_the_apis_waits_for_a_paused_node,
    revocation::consumer_ends_when_its_permission_password_or_user_is_revoked,
    released::data_of_ace249d_opens,
    released::data_of_a58e50cd_opens,
    released::data_of_45fa73ee_opens,
    released::data_of_f0d1319d_opens,
    released::data_of_eed8ec44_opens,
    released::sessions_are_restored_between_a_vhost_of_f0d1319d_and_a_new_one,
    released::rolling_upgrade_from_eed8ec44,
    restart::restart_keeps_only_durable_objects,
    operating::operators_publish_get_and_move_messages,
    admin::backups_are_made_verified_and_restored,
    provisioning::changed_definitions_files_are_imported_without_a_restart,
    transient_objects::replies_reach_requesters_on_other_nodes,
    transient_objects::transient_and_exclusive_queues_are_deleted_when_their_node_is_killed,
    statistics::any_node_shows_the_queues_and_clients_of_all,
    dev::dev_runs_a_cluster,
    cluster::cluster_kill_9,
    cluster::cluster_stopped_process,
    cluster::cluster_partition,
    cluster::cluster_hung_disk,
    cluster::cluster_full_disk,
    cluster::cluster_health_matches_the_publisher_in_the_main_incidents,
];

/// Further tests, which `cargo xtask ci-long` runs.
const LONG: &[(&str, Test)] = tests![
    threads::workloads_deliver_every_message_with_any_number_of_threads,
    cluster::cluster_overload_by_ten_broadcasts_is_bounded,
    backlog::consumer_of_tiny_messages_keeps_up_with_the_publisher,
    backlog::consumer_keeps_up_with_ten_publishers_on_eight_threads,
    backlog::one_old_message_does_not_pin_the_disk,
    alarms::disk_alarm_blocks_only_publishers,
    full_disk::disk_alarm_is_raised_for_a_separate_log_disk,
    full_disk::start_on_a_full_disk_warns_and_continues_when_space_is_free,
    descriptors::idle_connections_do_not_use_up_the_file_descriptors_of_the_log,
    refusals::start_on_a_port_in_use_is_refused,
    refusals::free_port_never_returns_a_port_twice,
    refusals::unknown_flags_and_keys_are_refused,
    refusals::check_starts_nothing,
    lifecycle::second_signal_exits_immediately,
    audit::control_characters_in_names_are_escaped_in_logs_and_exports,
    logs::node_serves_clients_if_its_log_output_cannot_be_written,
    logs::node_serves_clients_if_its_log_output_is_not_read,
    telemetry::ecs_log_lines_have_only_the_documented_fields,
    management::management_applies_revocations_mid_request_and_keeps_protected_vhosts,
    management::management_streams_long_lists_and_files,
    management::management_limits_unread_gets_and_requeues_their_messages,
    management::management_records_a_get_that_cannot_settle_as_undecided,
    management::management_finishes_a_settled_get_before_shutdown,
    management::management_audits_publishes_of_callers_that_disconnect,
    management::management_supports_a_path_prefix_and_allowed_cors_origins,
    management::management_ends_every_call_without_a_majority,
    management::management_counts_a_node_that_hangs_as_down,
    file_permissions::volume_of_another_user_needs_group_access_and_causes_no_warning,
    open_ended_load::sigterm_ends_a_load_after_its_backlog_is_checked,
    audit::audit_records_are_deleted_after_keep_days,
    hardening::doctor_finds_planted_faults_on_all_nodes,
    tls_formats::tls_accepts_the_certificates_and_keys_that_openssl_creates,
    tls_formats::tls_refuses_invalid_chains_and_logs_the_remedy,
    tls::tls_certificate_expiry_is_reported_in_metric_event_and_check,
    tls::tls_connections_are_listed_with_their_certificate_behind_a_load_balancer,
    tls::tls_certificate_logs_in_only_the_user_that_it_names,
    tls::tls_close_notify_is_answered_without_a_close_of_amqp,
    tls::tls_flood_of_failed_handshakes_does_not_lock_out_clients,
    tls::perf_accepts_a_self_signed_ca_as_server_and_writes_its_report,
    tls::proxy_header_sets_the_client_address_and_never_counts_as_loopback,
    oversized::refusals_are_logged_with_an_address_and_a_rate_limit,
    unauthenticated::idle_unauthenticated_connections_do_not_lock_out_clients,
    released::full_stop_upgrade_from_ace249d_with_a_missing_node,
    released::full_stop_upgrade_from_a58e50cd,
    released::full_stop_upgrade_from_45fa73ee_with_a_missing_node,
    released::full_stop_upgrade_from_f0d1319d,
    released::rolling_upgrade_from_f0d1319d_is_refused,
    released::single_node_upgrade_from_a58e50cd_copes_with_unreadable_rows_and_costly_patterns,
    restart::ready_line_and_node_json_agree,
    admin::first_start_creates_defaults_even_if_a_user_is_added_early,
    admin::users_of_the_command_line_log_in_over_amqp,
    objects::operators_purge_and_delete_queues_and_vhosts,
    operating::a_move_loses_nothing_when_its_node_is_killed,
    operating::operators_see_queues_and_clients_and_close_connections,
    operating::completions_and_man_pages_include_nested_subcommands,
    admin::failed_admin_connections_report_their_cause,
    admin::definitions_export_and_import,
    admin::a_failed_backup_is_counted_and_logged,
    provisioning::passwords_are_read_from_files_and_a_changed_one_is_reported,
    provisioning::zone_is_read_from_kubernetes_and_outlasts_its_api_server,
    transient_objects::transient_objects_are_usable_from_every_node,
    transient_objects::exclusive_queues_are_locked_on_every_node,
    transient_objects::fenced_node_continues_as_a_new_incarnation,
    transient_objects::consumers_continue_after_their_node_was_paused,
    transient_objects::deleting_a_vhost_or_user_closes_its_connections_on_all_nodes,
    statistics::statistics_order_consumers_consistently_and_sum_all_objects,
    statistics::channel_with_many_queues_has_exact_counters,
    statistics::discards_and_pending_dead_letters_are_reported,
    statistics::top_redraws_in_place_and_fits_its_terminal,
    dev::dev_with_keep_preserves_data_across_runs,
    cluster::cluster_one_way_partition,
    cluster::cluster_broken_link,
    cluster::cluster_lossy_network,
    cluster::cluster_rolling_restart_needs_no_dns_for_changed_addresses,
    cluster::cluster_node_without_a_link_to_a_running_peer_is_ready_late_and_leads,
    cluster::cluster_overload_by_large_broadcasts_and_stalled_consumers_is_bounded,
    cluster::cluster_overload_with_a_paused_node_and_reconnects_is_bounded,
    cluster::cluster_is_operated,
    cluster::cluster_health_matches_the_publisher_in_all_changes,
    lifecycle::sighup_is_ignored,
    tls_shovels::tls_shovel_verifies_its_peer_and_logs_in_with_a_certificate,
    cluster::cluster_shovel_loses_nothing_when_its_node_is_killed,
    cluster::cluster_stream_has_no_gaps_after_kills_catch_up_and_corruption,
];

/// Tests with other projects' servers and clients, which `cargo xtask ci-long` runs.
const EXTERNAL: &[(&str, Test)] = tests![
    api_clients::api_client_rabbitmqadmin_v2,
    api_clients::api_client_rabbitmqadmin_in_python,
    api_clients::api_client_in_rust,
    api_clients::api_client_flower,
    statistics::prometheus_has_data_for_every_query_of_the_dashboards,
    recovery::clients_reconnect_automatically_when_nodes_are_killed,
];

/// All tests, with their kind. A filter such as `[gate]` selects one kind.
fn all_tests() -> impl Iterator<Item = (&'static str, &'static str, Test)> {
    FEATURES
        .iter()
        .flat_map(|it| {
            [
                ("gate", it.gate),
                ("long", it.long),
                ("external", it.external),
            ]
        })
        .flat_map(|(kind, tests)| {
            tests
                .iter()
                .map(move |&(path, test)| (kind, name_of(path), test))
        })
}

/// Tests that run while no other test does, because they compare memory or disk use with a limit
/// that holds only if the consumer gets enough CPU time to keep up.
const SERIAL: &[(&str, Test)] = tests![
    backlog::consumer_of_tiny_messages_keeps_up_with_the_publisher,
    backlog::consumer_keeps_up_with_ten_publishers_on_eight_threads,
    backlog::one_old_message_does_not_pin_the_disk,
];

/// The default of `--test-threads`. Most tests wait more than they compute.
const CONCURRENT_TESTS: usize = 4;

fn main() -> ExitCode {
    if let Some(child) = isolation::Child::from_args() {
        return child.report(run_here(&child.test));
    }
    let mut args = Arguments::from_args();
    if !isolation::is_available() {
        // Without network namespaces, concurrent tests could choose the same port.
        args.test_threads = Some(1);
    }
    args.test_threads.get_or_insert(CONCURRENT_TESTS);
    let capture = !args.nocapture;
    let mut tests: Vec<_> = all_tests().collect();
    // Cluster tests take longest. If they started last, they would end up running alone.
    tests.sort_by_key(|(_, name, _)| (!is_in(SERIAL, name), !name.starts_with("cluster_")));
    let trials = tests.into_iter().map(|(kind, name, _)| {
        Trial::ignorable_test(name, move || schedule(name, capture)).with_kind(kind)
    });
    libtest_mimic::run(&args, trials.collect()).exit_code()
}

fn name_of(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or(path)
}

fn is_in(group: &[(&str, Test)], name: &str) -> bool {
    group.iter().any(|(path, _)| name_of(path) == name)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Waits until the test may run, and runs it in a new process.
fn schedule(name: &str, capture: bool) -> Result<Completion, Failed> {
    static MACHINE: RwLock<()> = RwLock::new(());
    static CLIENTS: Once = Once::new();
    if variable("WARREN_BIN").is_none() {
        return isolation::cannot_run("set WARREN_BIN (the warren to start)");
    }
    if is_in(SERIAL, name) {
        let _exclusive = MACHINE.write();
        return isolation::run(name, capture);
    }
    let _shared = MACHINE.read();
    if [
        "clients_reconnect_automatically_when_nodes_are_killed",
        "api_client_flower",
    ]
    .contains(&name)
    {
        CLIENTS.call_once(recovery::prepare);
    }
    protocols::prepare(name);
    isolation::run(name, capture)
}

/// Runs a test in this process.
fn run_here(name: &str) -> anyhow::Result<()> {
    let found = all_tests().find(|(_, known, _)| *known == name);
    let (_, _, test) = found.with_context(|| format!("unknown test `{name}`"))?;
    let number = |name| {
        let parsed = variable(name).map(|text| text.parse::<u64>()).transpose();
        parsed.with_context(|| format!("{name} must be a number"))
    };
    let context = Context {
        binary: PathBuf::from(variable("WARREN_BIN").context("WARREN_BIN is not set")?),
        full: variable("WARREN_FAULTS").is_some_and(|form| form == "full"),
        seed: number("WARREN_FAULTS_SEED")?.unwrap_or_else(Seed::fresh),
        rounds: number("WARREN_FAULTS_ROUNDS")?,
        next_node_number: AtomicUsize::new(name.bytes().map(usize::from).sum()),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let outcome = test(&context, &runtime);
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}
