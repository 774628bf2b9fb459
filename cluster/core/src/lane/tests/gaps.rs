//! Tests that a host learns of the messages that its unlogged queues have missed.

use super::double::SUBSCRIBED;
use super::remote_queues::Net;
use super::routes::cluster_of_version;
use crate::batch::Outcome;
use crate::ids::ShardId;
use crate::inbox::Input;
use crate::members::GAP_NOTICES_SINCE;

const ROUTER: usize = 0;
const HOST: usize = 1;
const THIRD: usize = 2;

fn send(net: &mut Net, ticket: u32, value: u64) {
    net.propose_to(ShardId::queues_of(net.id(HOST)), ROUTER, ticket, &[value]);
    net.pass(500);
}

/// Removes the host's gaps, and returns for each whether it was a refusal.
fn gaps(net: &mut Net) -> Vec<bool> {
    let gaps = std::mem::take(&mut net.nodes[HOST].outputs.gaps);
    assert!(gaps.iter().all(|it| it.copies[0].key == SUBSCRIBED));
    Vec::from_iter(gaps.iter().map(|it| it.is_refused))
}

#[test]
fn host_learns_of_dropped_batches_with_the_next_one_if_the_cluster_version_allows_it() {
    for (version, expected) in [(GAP_NOTICES_SINCE, &[false][..]), (5, &[])] {
        let (mut net, _) = cluster_of_version(3, version);
        net.unlink(HOST, ROUTER);
        net.unlink(HOST, THIRD);
        send(&mut net, 1, SUBSCRIBED);
        net.pass(8_000);
        net.link(HOST, ROUTER);
        net.link(HOST, THIRD);
        net.pass(1_000);
        for ticket in [2, 3] {
            send(&mut net, ticket, 10);
            assert_eq!(net.done(ROUTER), [(ticket, Outcome::Stored)]);
        }
        assert_eq!(gaps(&mut net), expected);
    }
}

#[test]
fn host_reports_a_batch_that_it_refuses() {
    let (mut net, _) = cluster_of_version(3, GAP_NOTICES_SINCE);
    send(&mut net, 1, SUBSCRIBED);
    assert!(gaps(&mut net).is_empty());
    net.input(HOST, Input::MemoryAlarm { memory: true });
    send(&mut net, 2, SUBSCRIBED);
    assert_eq!(gaps(&mut net), [true]);
}
