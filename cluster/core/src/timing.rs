//! The timeouts of replication, and the required order between them.
//!
//! A leader sends a heartbeat every [`HEARTBEAT_MILLIS`]. If it fails, the other voters elect a new
//! leader after [`ELECTION_TICKS`] ticks. The old leader's lease ([`LEADER_LEASE_MILLIS`]) has
//! expired by then, so publishing can resume. The failed node's unacknowledged messages are
//! redelivered once it is declared down ([`DECLARE_DOWN_MILLIS`]). By then its sessions have
//! stopped accepting deliveries ([`NODE_LEASE_MILLIS`]).
//!
//! The time after which a node is fenced is configurable (`warren.cluster.fence_after`), and its
//! default is in `broker/config/src/sections/cluster.rs`.

use std::ops::RangeInclusive;

/// The normal interval between Raft ticks.
pub const TICK_MILLIS: u64 = 75;
/// The minimum interval between the times at which Raft ticks fall due. The length of a leader's
/// lease depends on it.
pub const TICK_MILLIS_MIN: u64 = 67;

/// The election timeout in ticks. Each replica's actual timeout is at least this, and less than
/// twice this.
pub const ELECTION_TICKS: u32 = 9;
const ELECTION_MILLIS: u64 = ELECTION_TICKS as u64 * TICK_MILLIS;

/// The heartbeat interval. A follower may handle a heartbeat one interval after it was sent, and
/// the leader may handle the response another interval later.
pub const HEARTBEAT_MILLIS: u64 = 2 * TICK_MILLIS;
/// The heartbeat interval of an idle shard.
pub const IDLE_HEARTBEAT_MILLIS: u64 = 2 * HEARTBEAT_MILLIS;
const _: () = assert!(
    2 * IDLE_HEARTBEAT_MILLIS < ELECTION_MILLIS,
    "one heartbeat may be lost"
);

/// The maximum drift between two nodes' clocks during one election timeout.
const DRIFT_MILLIS: u64 = 40;
/// How long a leader may act after it sent a heartbeat that a majority has acknowledged (rule 8).
/// One tick is subtracted, because a follower's first tick can come directly after the heartbeat.
pub const LEADER_LEASE_MILLIS: u64 = (ELECTION_TICKS as u64 - 1) * TICK_MILLIS_MIN - DRIFT_MILLIS;
const _: () = assert!(
    LEADER_LEASE_MILLIS > 3 * HEARTBEAT_MILLIS + DRIFT_MILLIS,
    "heartbeats renew the lease"
);

/// After this time without activity, a leader sends heartbeats less often.
pub const LEADER_IDLE_MILLIS: u64 = 2_000;
/// After this time without activity, a follower responds less often. It waits longer than the
/// leader, whose lease needs prompt responses until the leader itself is idle.
pub const FOLLOWER_IDLE_MILLIS: u64 = 3_000;
const _: () = assert!(FOLLOWER_IDLE_MILLIS > LEADER_IDLE_MILLIS + IDLE_HEARTBEAT_MILLIS);

/// After this time without a control message on a link, the link is compared with relays. That
/// decides nothing by itself.
pub const LINK_SILENCE_MILLIS: u64 = IDLE_HEARTBEAT_MILLIS + 2 * TICK_MILLIS_MIN;
/// A peer is *suspected* after this time without a packet. Nothing waits for it any longer, unless
/// safety requires that.
pub const SUSPECT_MILLIS: u64 = 2 * LINK_SILENCE_MILLIS;
/// A peer is *declared down* after this time without a packet or without a route. Its consumers'
/// unacknowledged messages are then requeued.
pub const DECLARE_DOWN_MILLIS: u64 = 2_000;
/// A link or a relay is *reset* after this time without a response.
pub const LINK_RESET_MILLIS: u64 = 3_000;

/// How long a node's sessions accept a leader's deliveries after the node sent a request that the
/// leader has responded to.
pub const NODE_LEASE_MILLIS: u64 = DECLARE_DOWN_MILLIS - 200;
/// How often a node renews its leases with the shard leaders.
pub const NODE_LEASE_RENEW_MILLIS: u64 = 400;
const _: () = assert!(
    DECLARE_DOWN_MILLIS > LEADER_LEASE_MILLIS,
    "the previous leader's lease has expired"
);
const _: () = assert!(DECLARE_DOWN_MILLIS > NODE_LEASE_MILLIS + DRIFT_MILLIS);
const _: () = assert!(NODE_LEASE_MILLIS > 3 * NODE_LEASE_RENEW_MILLIS);

/// The interval of keepalives between nodes. They distinguish an idle node from a paused one.
pub const KEEPALIVE_MILLIS: u64 = 500;
const _: () = assert!(SUSPECT_MILLIS > KEEPALIVE_MILLIS + IDLE_HEARTBEAT_MILLIS);
const _: () = assert!(
    LINK_SILENCE_MILLIS + 2 * IDLE_HEARTBEAT_MILLIS + NODE_LEASE_RENEW_MILLIS < NODE_LEASE_MILLIS,
    "a relay is found before a node's leases expire"
);

/// How long a node may route with definitions that it knew to be current (rule 10).
pub const STALENESS_MILLIS_MAX: u64 = 1_000;
/// How long a node waits for other nodes' definitions leases to expire. The margin covers clock
/// drift.
pub const LEASE_EXPIRY_WAIT_MILLIS: u64 = STALENESS_MILLIS_MAX + 50;
const _: () = assert!(LEASE_EXPIRY_WAIT_MILLIS > STALENESS_MILLIS_MAX + DRIFT_MILLIS);

/// The interval at which an unanswered probe is repeated. A relay in use is probed half as often.
pub const PROBE_MILLIS: u64 = 2 * TICK_MILLIS_MIN;
/// How long after a relay's response the direct link may still respond.
pub const LINK_GRACE_MILLIS: u64 = 60;
/// How long a failed link must answer every probe. The time doubles with each further failure.
pub const LINK_PROBATION_MILLIS: RangeInclusive<u64> = 5_000..=80_000;
/// How long a node that keeps failing must work before it is trusted again.
pub const NODE_PROBATION_MILLIS: RangeInclusive<u64> = 60_000..=300_000;

/// A response is late after this time, if clients wait for it and can do without it.
pub const LATE_MILLIS: u64 = 250;
/// The time for which work waits while a shard gets a new leader, or a peer gets a relay.
pub const FAILOVER_MILLIS: u64 = 2_000;
/// A message without a response is repeated after this time.
pub const RETRY_MILLIS: u64 = 1_000;
/// The same for a small message that clients wait for.
pub const QUICK_RETRY_MILLIS: u64 = RETRY_MILLIS / 2;
/// The same for an attempt that writes to a disk.
pub const SLOW_RETRY_MILLIS: u64 = 5 * RETRY_MILLIS;

/// How long a passing condition is given to end: a process's busy start, a doubt about this node's
/// own network, a disk at its limit, missing definitions, or a large transfer of rows.
pub const SETTLE_MILLIS: u64 = 10_000;
/// How long a failure of a link, and the last report of a silent peer, count in verdicts.
pub const EVIDENCE_MILLIS: u64 = 30_000;
/// How long the failures of a node count. It covers three restarts with the longest delay of
/// Kubernetes.
pub const FAILURE_WINDOW_MILLIS: u64 = 15 * 60_000;

/// A write or sync that takes longer than this bars a node from leading.
pub const HUNG_DISK_MILLIS: u64 = 500;
/// For how long a node keeps a leadership before it transfers it, by the number of times that the
/// leadership has come back. The preferred leader may be stopping, or may have only just started.
pub const LEADERSHIP_KEPT_MILLIS: [u64; 5] = [5_000, 5_000, 20_000, 80_000, 300_000];

/// A publish that waits for this long is a critical problem.
pub const STALLED_PUBLISH_MILLIS: u64 = 5_000;

/// A body that no replica had is requested again after this time.
pub const REPAIR_AGAIN_MILLIS: u64 = 30_000;
/// A transfer ends after this time without a request from its receiver.
pub const TRANSFER_SILENCE_MILLIS: u64 = 5_000;
/// A transfer ends after this time without progress. It exceeds the time for which a receiver waits
/// for a response, so that a slow response does not end the transfer.
pub const TRANSFER_STALL_MILLIS: u64 = 15_000;
/// How long offers for a shard are ignored after its bodies did not fit on the disk.
pub const INSTALL_DEFERRED_MILLIS: u64 = 3_000;
/// An install that starts this soon after the replica's previous one is a follow-up: it fetches the
/// messages that were written during the previous one.
pub const FOLLOW_UP_MILLIS: u64 = 30_000;
/// A proposal that has had no effect is repeated after this time.
pub const PROPOSE_AGAIN_MILLIS: u64 = 3_000;
/// A clock that differs from the cluster's median by more than this is skewed. A clock that jumps
/// by more than this was set.
pub const SKEW_MILLIS_MAX: u64 = 500;
/// The maximum time for which one large entry delays the others.
pub const LARGE_ENTRY_TURN_MILLIS: u64 = 1_000;
