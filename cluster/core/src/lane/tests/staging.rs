//! Tests that a large checkpoint of shard 0 is installed in bounded steps.

use bytes::Bytes;

use super::forced_recovery::{change, cluster, put};
use super::remote_queues::{Net, key};
use crate::consensus::MemberChange;
use crate::ids::{NodeId, ReplicaId, ShardId};
use crate::inbox::Input;
use crate::limits::Limits;
use crate::rows::{Version, WaitFor, Write};

const SHARD: ShardId = ShardId::DEFINITIONS;
const ROWS: usize = 4_000;
/// The position of the node that installs the checkpoint.
const JOINER: usize = 3;

fn replica() -> ReplicaId {
    ReplicaId::new(NodeId(4), 100)
}

/// A cluster whose fourth node is paused after the first chunk of its install.
fn half_installed() -> Net {
    let mut net = cluster(4, SHARD);
    for number in 0..ROWS as u64 {
        let (row, value) = (key(number), Bytes::from_static(b"row"));
        net.write(SHARD, 0, WaitFor::Nothing, Write::Put { row, value });
        if number % 100 == 0 {
            net.pass(40);
        }
    }
    net.pass(1_000);
    assert_eq!(net.nodes[0].definitions.len(), ROWS);
    net.pauses_staging = true;
    let (shard, replica) = (SHARD, replica());
    net.input(JOINER, Input::AddReplica { shard, replica });
    change(&mut net, (SHARD, 0), MemberChange::Learner(replica));
    assert!(!net.nodes[JOINER].staged.is_empty());
    net
}

#[test]
fn node_reports_its_old_definitions_until_the_last_chunk_and_then_gets_later_entries() {
    let mut net = half_installed();
    put(&mut net, 0, ROWS as u64);
    assert!(net.nodes[JOINER].definitions.is_empty());
    assert_eq!(net.lane(JOINER).row_sync.announced_version(), Version(0));
    assert!(net.lane(JOINER).definitions_valid_until() <= net.now.mono);
    net.pauses_staging = false;
    net.pass(2_000);
    let joiner = &net.nodes[JOINER];
    assert_eq!(joiner.definitions.len(), ROWS + 1);
    assert_eq!(joiner.definitions, net.nodes[0].definitions);
    assert!(joiner.step_rows_max < 2 * Limits::default().step_queues);
}

#[test]
fn install_completes_if_its_sender_crashes_between_chunks() {
    let mut net = half_installed();
    net.crash(0);
    net.pauses_staging = false;
    net.pass(5_000);
    put(&mut net, 1, ROWS as u64);
    net.pass(5_000);
    let definitions = &net.nodes[JOINER].definitions;
    assert!(definitions.len() > ROWS);
    assert_eq!(*definitions, net.nodes[1].definitions);
}

#[test]
fn chunks_are_discarded_if_the_replica_is_removed() {
    let mut net = half_installed();
    let (shard, replica) = (SHARD, replica());
    net.input(JOINER, Input::RemoveReplica { shard, replica });
    net.pauses_staging = false;
    net.pass(1_000);
    let joiner = &net.nodes[JOINER];
    assert!(joiner.staged.is_empty() && joiner.definitions.is_empty());
}
