//! Tests that cluster simulations are reproducible, and reruns seeds that once failed.
//!
//! A test is named after the bug that its seed found. The simulator changes, so the seed may no
//! longer reach the same situation.

use warren_sim::cluster::{run, run_links, run_overload, run_with_streams};
use warren_sim::trace::Trace;

const STEPS: u64 = 8_000;

fn check(seed: u64) {
    eprintln!("seed {seed}");
    let report = run(seed, STEPS, Trace::new(false));
    assert_eq!(report.violations, [], "seed {seed}");
}

#[test]
fn same_seed_gives_an_identical_run() {
    for seed in 1..=3 {
        let first = run(seed, 2_000, Trace::new(false));
        let second = run(seed, 2_000, Trace::new(false));
        assert_eq!(first, second, "seed {seed}");
    }
}

#[test]
fn links_keep_their_invariants_and_a_seed_replays() {
    for seed in 1..=2 {
        let report = run_links(seed, Trace::new(false));
        assert_eq!(report.violations, [], "seed {seed}");
        assert!(report.stats.delivered > 0, "seed {seed}");
        assert_eq!(report, run_links(seed, Trace::new(false)), "seed {seed}");
    }
}

#[test]
fn repeated_restores_fill_a_queue_once_and_again_after_a_purge() {
    // Any change of timing changes which seeds restore more than once.
    let has_repeated_restores = |seed| {
        let report = run(seed, STEPS, Trace::new(false));
        assert_eq!(report.violations, [], "seed {seed}");
        report.stats.restores > 1
    };
    assert!((1..=30).any(has_repeated_restores));
}

#[test]
fn streams_keep_their_invariants() {
    for seed in 1..=2 {
        let report = run_with_streams(seed, STEPS, Trace::new(false));
        assert_eq!(report.violations, [], "seed {seed}");
        assert!(report.stats.streamed > 0, "seed {seed}");
    }
}

#[test]
fn overload_run_recovers_and_is_reproducible() {
    let [first, second] = [2, 2].map(|seed| run_overload(seed, Trace::new(false)));
    assert_eq!(first.violations, []);
    assert!(first.stats.delivered > 0);
    assert_eq!(first, second);
}

/// A leader repeated its Raft probe after every heartbeat, faster than the link could carry it.
#[test]
fn probes_do_not_fill_a_slow_link() {
    assert_eq!(run_overload(35, Trace::new(false)).violations, []);
}

#[test]
fn different_seeds_give_different_traces() {
    let trace = |seed| run(seed, 2_000, Trace::new(false)).trace;
    assert_ne!(trace(1), trace(2));
}

/// A leader that was waiting for claims accepted publishes to a queue that it had not created yet.
/// The messages were confirmed but not stored.
#[test]
fn publish_waits_until_its_queue_is_created() {
    check(36);
}

/// A queue cleanup was never retried if its transaction was refused or its effect arrived outside a
/// lease. The queue's tombstone remained.
#[test]
fn failed_queue_cleanup_is_retried() {
    check(22);
}

/// A leader with outdated definitions recreated a deleted queue.
#[test]
fn deleted_queue_is_not_recreated() {
    check(21);
}

/// A leader announcement was lost. A node kept sending to the previous leader, while the new leader
/// waited for its claim.
#[test]
fn lost_leader_announcement_is_repeated() {
    check(41);
}

/// A leader was elected after its removal had been proposed, and then applied that removal.
#[test]
fn removed_leader_steps_down() {
    check(232);
}

/// A leaving node lost its replica of the definitions while it still voted in a shard whose leader
/// was unreachable. It became that shard's leader again, and did not know that it was leaving.
#[test]
fn leaving_node_keeps_the_definitions_while_it_may_have_a_replica() {
    check(75);
}

/// A node that had just joined received another node's queues before their vhost, and never added
/// them to its topology.
#[test]
fn queue_rows_that_arrive_before_their_vhost_are_applied() {
    check(800_536);
}

/// A leader had lost the body of a settled message, and no longer knew that it was settled. It
/// searched for the body forever, for a follower that needed a checkpoint. Without that follower,
/// the shard had no quorum.
#[test]
fn checkpoint_transfer_does_not_wait_for_a_body_that_no_node_has() {
    check(800_712);
}

/// The last node to shut down waited for a leader that had already stopped, and wrote no
/// checkpoints.
#[test]
fn last_node_to_shut_down_does_not_wait_for_a_leader() {
    check(72);
}

/// All followers reached the leader of the definitions only by relaying through each other. They
/// lost contact with the leader when the link between them broke.
#[test]
fn followers_that_relay_through_each_other_still_reach_the_leader() {
    check(81);
}

/// A replica was rebuilt from a node whose disk had lost a body that other nodes still had. After
/// all those nodes were replaced, no copy of the body was left.
#[test]
fn rebuild_fetches_a_body_that_its_sender_lost_from_other_nodes() {
    check(295);
}

/// The first status message on a new link was delayed, and the next ones were not. The node mistook
/// this for a pause of its own, and blocked its publishers.
#[test]
fn delayed_first_status_message_is_not_mistaken_for_a_pause() {
    check(428);
}

/// A declare was relayed around a broken link, and the relay lost it. The client waited up to 40
/// seconds for a resend timer.
#[test]
fn message_lost_by_a_relay_is_resent() {
    check(9);
}

/// A node that was not a member yet routed with definitions that lacked a declare which another
/// node had confirmed.
#[test]
fn declare_waits_for_a_joining_node() {
    check(573);
}

/// An exclusive queue was declared just as the cluster fenced its node. The connection stayed open,
/// but was refused access to its own queue.
#[test]
fn connection_is_closed_if_fencing_deletes_its_exclusive_queue() {
    check(60_337);
}

/// A node requested a lease on the definitions and was frozen immediately. When it resumed, it
/// accepted the response as fresh, because its clock had been frozen too.
#[test]
fn lease_requested_before_a_freeze_is_not_valid_afterwards() {
    check(40_058);
}

/// A node that had been declared down claimed messages that other consumers now held. Some adjacent
/// messages were then redelivered after they had been acknowledged.
#[test]
fn overlapping_claims_do_not_redeliver_acknowledged_messages() {
    check(80_278);
}

/// A leader received a node's new claim in the same step in which it had delivered to that node's
/// consumers. Those consumers kept the messages, and other consumers received them too.
#[test]
fn deliveries_made_before_a_claim_are_not_sent_after_it() {
    check(90_282);
}

/// A node became leader of the definitions right after it started. It did not know of a node that
/// had just left and was still routing, and confirmed changes that this node lacked.
#[test]
fn newly_started_leader_waits_for_nodes_that_have_just_left() {
    check(100_367);
}

/// The simulator broke a link while another link was still reconnecting. A node was then isolated,
/// and its shard had no leader.
#[test]
fn only_one_link_is_broken_at_a_time() {
    check(100_667);
}

/// A client's cancel crossed the broker's cancel. The simulated client consumed again for each of
/// them, with the same consumer tag.
#[test]
fn crossing_cancels_restart_the_simulated_consumer_once() {
    check(271);
}

#[test]
fn throttled_publishers_are_not_reported_as_unanswered() {
    check(173);
}

/// A new leader proposed queue options from old definitions after it had received new definitions
/// that seemed to change nothing. The queue kept the old policy.
#[test]
fn policy_update_in_flight_does_not_override_a_newer_policy() {
    check(562);
}
