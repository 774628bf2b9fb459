//! The timeouts that depend on each other, and the required order between them.
//!
//! A leader sends a heartbeat every [`BEAT_MILLIS`]. If it fails, the other voters elect a new
//! leader after [`ELECTION_TICKS`] ticks. The old leader's lease ([`LEADER_LEASE_MILLIS`]) has
//! expired by then, so publishing can resume. The failed node's unacknowledged messages are
//! redelivered once it is declared down ([`DECLARE_DOWN_MILLIS`]). By then its sessions have
//! stopped accepting deliveries ([`NODE_LEASE_MILLIS`]).

/// From one tick of a replica to the next, and at least: what a lease may last depends on it.
pub const TICK_MILLIS: u64 = 75;
pub const TICK_MILLIS_MIN: u64 = 67;

/// Ticks without a leader's message after which a replica stands for election: at least this
/// many, less than twice as many.
pub const ELECTION_TICKS: u32 = 9;
const ELECTION_MILLIS: u64 = ELECTION_TICKS as u64 * TICK_MILLIS;

/// From one beat of a leader to the next: every second tick. What is said with one is taken at the
/// next, the answer goes along with that and is taken at the one after it.
pub const BEAT_MILLIS: u64 = 2 * TICK_MILLIS;
/// An idle shard's leader beats at every second beat.
pub const IDLE_BEAT_MILLIS: u64 = 2 * BEAT_MILLIS;
const _: () = assert!(
    2 * IDLE_BEAT_MILLIS < ELECTION_MILLIS,
    "one beat may be lost"
);

/// By how much clocks of two nodes may drift apart within an election timeout.
const DRIFT_MILLIS: u64 = 40;
/// How long a leader may act after it sent what a majority has answered (rule 8). Of the ticks that
/// a replica counts before it grants a vote, the first may come at once.
pub const LEADER_LEASE_MILLIS: u64 = (ELECTION_TICKS as u64 - 1) * TICK_MILLIS_MIN - DRIFT_MILLIS;
const _: () = assert!(
    LEADER_LEASE_MILLIS > 3 * BEAT_MILLIS + DRIFT_MILLIS,
    "beats renew it"
);

/// After so long without anything to do a leader beats more seldom, and a node that leads nothing
/// else answers more seldom: later, as the leader counts on its answers until then.
pub const LEADER_IDLE_MILLIS: u64 = 2_000;
pub const FOLLOWER_IDLE_MILLIS: u64 = 3_000;
const _: () = assert!(FOLLOWER_IDLE_MILLIS > LEADER_IDLE_MILLIS + IDLE_BEAT_MILLIS);

/// A node that there is no way to for so long, or that says nothing, is ruled out: what its
/// consumers hold goes to others.
pub const DECLARE_DOWN_MILLIS: u64 = 2_000;
/// How long the sessions of a node take what a shard's leader sends, after the node said something
/// that the leader has answered.
pub const NODE_LEASE_MILLIS: u64 = DECLARE_DOWN_MILLIS - 200;
/// How often a node says such a thing.
pub const NODE_LEASE_RENEW_MILLIS: u64 = 400;
const _: () = assert!(
    DECLARE_DOWN_MILLIS > LEADER_LEASE_MILLIS,
    "no leader of before acts any more"
);
const _: () = assert!(DECLARE_DOWN_MILLIS > NODE_LEASE_MILLIS + DRIFT_MILLIS);
const _: () = assert!(NODE_LEASE_MILLIS > 3 * NODE_LEASE_RENEW_MILLIS);

/// A node that was told nothing for so long is told something: one whose process has stopped is
/// known from one that has nothing to say.
pub const WORD_MILLIS: u64 = 500;
/// A node that says nothing for longer is looked for around others.
pub const SILENT_MILLIS: u64 = 1_600;
const _: () = assert!(SILENT_MILLIS > 3 * WORD_MILLIS, "two words may be late");
const _: () = assert!(SILENT_MILLIS < DECLARE_DOWN_MILLIS);
/// Word that came around others counts for so long.
pub const PROVEN_MILLIS: u64 = 1_300;
const _: () = assert!(PROVEN_MILLIS > 2 * WORD_MILLIS);

/// How long a node routes by definitions that it had (rule 10).
pub const STALENESS_MILLIS_MAX: u64 = 1_000;
/// Who waits for other nodes to route no more waits a little longer: clocks do not run equally
/// fast.
pub const OUTDATED_MILLIS: u64 = STALENESS_MILLIS_MAX + 50;
const _: () = assert!(OUTDATED_MILLIS > STALENESS_MILLIS_MAX + DRIFT_MILLIS);
/// The leader of the definitions answers with each beat. One that does not for so long is asked
/// around others: there is time for that before the definitions are too old.
pub const UNANSWERED_MILLIS: u64 = 450;
/// The same, where nothing happens and beats are seldom.
pub const IDLE_UNANSWERED_MILLIS: u64 = 900;
const _: () = assert!(UNANSWERED_MILLIS >= 3 * BEAT_MILLIS);
const _: () = assert!(IDLE_UNANSWERED_MILLIS >= 3 * IDLE_BEAT_MILLIS);
const _: () = assert!(UNANSWERED_MILLIS + 3 * BEAT_MILLIS < STALENESS_MILLIS_MAX);
