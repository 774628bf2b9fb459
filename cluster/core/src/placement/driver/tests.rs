//! Tests the placement driver with two or three nodes, one queue shard and a manual clock.

use bytes::Bytes;

use super::*;
use crate::consensus::Members;
use crate::ids::{Index, Term};
use crate::lane::founding;
use crate::members::fixtures::{bootstrap_rows, node};
use crate::members::{CertificateAuthority, Replicas, Versioned};
use crate::rows::{Rows, Version};

const SHARD: ShardId = ShardId(1);
const FIRST: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);
const TOKEN: u64 = 1;
const KEPT_MILLIS: u64 = LEADERSHIP_KEPT_MILLIS[0];

struct World {
    rows: Rows,
    directory: Directory,
    driver: Driver,
}

impl World {
    /// A cluster of two nodes.
    fn new() -> Self {
        let mut world = Self {
            rows: Rows::default(),
            directory: Directory::default(),
            driver: Driver::new(Options::default()),
        };
        world.transact(&bootstrap_rows(1, SHARD.0));
        let grant = world.directory.put_grant(TOKEN, Bytes::new(), &[]);
        world.transact(&grant);
        let admission = world.directory.admit(&node(2), TOKEN, Bytes::new());
        world.transact(&admission.expect("the token is good").transaction);
        world
    }

    fn transact(&mut self, transaction: &Transaction) {
        let mut changes = Vec::new();
        self.rows.transact(transaction, &mut changes);
        assert_eq!(self.directory.apply(&changes).1, Ok(()));
    }

    /// Makes the second node the preferred leader, and returns a status in which the first one
    /// leads.
    fn want_second(&mut self) -> ShardStatus {
        let (first, second) = (founding(SHARD, FIRST), ReplicaId::new(SECOND, 9));
        let voters = vec![second, first];
        let value = Replicas {
            voters: voters.clone(),
            ..Replicas::default()
        };
        let version = Version(1);
        let row = Versioned { value, version };
        self.directory.replicas.insert(SHARD, row);
        let entry = Index(5);
        ShardStatus {
            health: crate::lane::ShardHealth::default(),
            shard: SHARD,
            replica: Some(first),
            leader: Some((Term(1), FIRST)),
            members: Members {
                voters,
                ..Members::default()
            },
            applied: (entry, Term(1)),
            committed: entry,
            last: (entry, Term(1)),
            matched: vec![(first, entry), (second, entry)],
        }
    }

    fn transfers(&mut self, led: &ShardStatus, leaving: Option<NodeId>, now: u64) -> usize {
        let reachable = BTreeSet::from([SECOND]);
        let view = View {
            node: FIRST,
            directory: &self.directory,
            reachable: &reachable,
            led: std::slice::from_ref(led),
        };
        let is_leaving = |node| Some(node) == leaving;
        let steps = self.driver.step(&view, is_leaving, Time(now)).steps;
        let is_transfer = |it: &(ShardId, Step)| matches!(it.1, Step::TransferLeadership(..));
        steps.iter().filter(|it| is_transfer(it)).count()
    }

    /// Advances `now` until the driver transfers the leadership.
    fn seconds_until_transfer(&mut self, led: &ShardStatus, now: &mut u64) -> u64 {
        let seconds = (0..1000).find(|it| self.transfers(led, None, *now + 1000 * it) > 0);
        let seconds = seconds.expect("the leadership is transferred");
        *now += 1000 * seconds;
        seconds
    }

    fn plan(&mut self, versions: &[(NodeId, Option<u32>)], now: u64) -> Next {
        let report = |(node, version): &(NodeId, Option<u32>)| {
            let report = version.map(|version| Report {
                version,
                replicas: Vec::new(),
                disk: None,
                peers: None,
            });
            (*node, report.ok_or_else(|| "does not answer".to_owned()))
        };
        let reports = versions.iter().map(report).collect();
        let directory = self.directory.clone();
        self.driver.lay_out(&directory, &reports, Time(now)).next
    }
}

/// Gives the voters at these positions a slow disk.
fn impair(led: &mut ShardStatus, positions: &[usize]) {
    let slow = |at: &usize| (led.members.voters[*at], Impediment::SlowDisk);
    led.health.impediments = positions.iter().map(slow).collect();
}

#[test]
fn new_leadership_is_kept_briefly_and_its_transfer_is_then_retried() {
    let mut world = World::new();
    let led = world.want_second();
    assert_eq!(world.transfers(&led, None, 0), 0, "it is new");
    assert_eq!(world.transfers(&led, None, KEPT_MILLIS - 1), 0);
    let offered = KEPT_MILLIS;
    assert_eq!(world.transfers(&led, None, offered), 1);
    assert_eq!(world.transfers(&led, None, offered + 1), 0, "was offered");
    let again = offered + KEPT_MILLIS;
    assert_eq!(
        world.transfers(&led, None, again),
        1,
        "the transfer is retried"
    );
}

#[test]
fn leadership_that_keeps_returning_is_kept_for_longer_each_time() {
    let mut world = World::new();
    let mut led = world.want_second();
    let mut now = 0;
    for (term, seconds) in (1..).step_by(2).zip([5, 5, 20, 80, 300, 300]) {
        led.leader = Some((Term(term), FIRST));
        assert_eq!(world.seconds_until_transfer(&led, &mut now), seconds);
    }
    now += crate::timing::FAILURE_WINDOW_MILLIS;
    led.leader = Some((Term(20), FIRST));
    assert_eq!(world.seconds_until_transfer(&led, &mut now), 5);
    led.leader = Some((Term(24), FIRST));
    let seconds = world.seconds_until_transfer(&led, &mut now);
    assert_eq!(seconds, 20, "a third voter has had one return");
}

#[test]
fn transfer_that_keeps_failing_is_delayed_too() {
    let mut world = World::new();
    let mut led = world.want_second();
    let mut now = 0;
    for (term, seconds) in (1..).zip([5, 5, 20, 80]) {
        led.leader = Some((Term(term), FIRST));
        assert_eq!(world.seconds_until_transfer(&led, &mut now), seconds);
    }
}

#[test]
fn leadership_that_returns_for_a_known_reason_is_not_kept_for_longer() {
    for reason in ["restart", "move", "new preferred leader"] {
        let mut world = World::new();
        let mut now = 0;
        for term in [1, 3, 5, 7] {
            let mut led = world.want_second();
            led.leader = Some((Term(term), FIRST));
            assert_eq!(world.seconds_until_transfer(&led, &mut now), 5, "{reason}");
            let mut reachable = BTreeSet::from([SECOND]);
            let row = world.directory.replicas.get_mut(&SHARD).expect("assigned");
            match reason {
                "restart" => reachable.clear(),
                "move" => row.value.voters.truncate(1),
                _ => row.value.voters.reverse(),
            }
            led.leader = Some((Term(term + 2), FIRST));
            let view = View {
                node: FIRST,
                directory: &world.directory,
                reachable: &reachable,
                led: &[led],
            };
            world.driver.step(&view, |_| false, Time(now));
        }
    }
}

#[test]
fn stopping_node_gets_no_leadership() {
    let mut world = World::new();
    let led = world.want_second();
    assert_eq!(world.transfers(&led, None, 0), 0, "it is new");
    let late = KEPT_MILLIS;
    assert_eq!(world.transfers(&led, Some(SECOND), late), 0);
    assert_eq!(world.transfers(&led, None, late), 1, "it has come back");
}

#[test]
fn cluster_version_rises_only_when_every_member_supports_it() {
    let mut world = World::new();
    let with = |second| [(FIRST, Some(2)), (SECOND, second)];
    let raised = |next: &Next| matches!(next, Next::Propose(_, Purpose::RaiseVersion(2)));
    assert!(!raised(&world.plan(&with(None), 0)), "one is unreachable");
    assert!(!raised(&world.plan(&with(Some(1)), 0)), "one is an old one");
    assert!(
        !raised(&world.plan(&with(None)[..1], 0)),
        "one was not asked"
    );
    assert!(raised(&world.plan(&with(Some(2)), 0)));
}

#[test]
fn missing_member_limits_the_version_to_the_oldest_one_and_keeps_version_1() {
    let newest = OLDEST_CLUSTER_VERSION + 1;
    for (current, expected) in [
        (1, None),
        (2, Some(OLDEST_CLUSTER_VERSION)),
        (OLDEST_CLUSTER_VERSION, None),
    ] {
        let mut world = World::new();
        let transaction = world.directory.put_version(current);
        world.transact(&transaction.expect("a cluster"));
        let raised = match world.plan(&[(FIRST, Some(newest)), (SECOND, None)], 0) {
            Next::Propose(_, Purpose::RaiseVersion(version)) => Some(version),
            _ => None,
        };
        assert_eq!(raised, expected, "from version {current}");
    }
}

#[test]
fn ca_key_stays_in_its_row_while_old_nodes_may_need_it() {
    let mut world = World::new();
    let logged = CertificateAuthority {
        certificate: Bytes::from_static(b"certificate"),
        key: Bytes::from_static(b"key"),
        former: None,
    };
    let written = world.directory.put_authority(&logged);
    world.transact(&written.expect("a cluster"));
    let versions = [(FIRST, Some(2)), (SECOND, Some(2))];
    let Next::Propose(raise, Purpose::RaiseVersion(2)) = world.plan(&versions, 0) else {
        panic!("the version first");
    };
    assert_eq!(world.directory.withdraw_key(), None);
    world.transact(&raise);
    let Next::Propose(withdraw, Purpose::WithdrawKey) = world.plan(&versions, 0) else {
        panic!("then the key");
    };
    world.transact(&withdraw);
    let row = &world.directory.authority.as_ref().expect("is there").value;
    assert_eq!(row.certificate, logged.certificate);
    assert_eq!(row.logged_key(), None);
    assert_eq!(world.directory.withdraw_key(), None, "once");
}

#[test]
fn proposal_is_repeated_only_after_a_delay() {
    let mut world = World::new();
    let versions = [(FIRST, Some(2)), (SECOND, Some(2))];
    assert!(matches!(world.plan(&versions, 0), Next::Propose(..)));
    let again = PROPOSE_AGAIN_MILLIS;
    assert_eq!(world.plan(&versions, again - 1), Next::Wait);
    assert!(matches!(world.plan(&versions, again), Next::Propose(..)));
}

#[test]
fn leadership_leaves_a_bad_disk_immediately_and_does_not_move_to_one() {
    for (impaired, now, expected) in [(&[1][..], 0, 1), (&[0], 60_000, 0), (&[0, 1], 60_000, 0)] {
        let mut world = World::new();
        let mut led = world.want_second();
        world.transfers(&led, None, 0);
        impair(&mut led, impaired);
        assert_eq!(world.transfers(&led, None, now), expected, "{impaired:?}");
    }
}

#[test]
fn impaired_node_pauses_before_it_transfers_a_leadership_that_keeps_returning() {
    let mut world = World::new();
    let mut led = world.want_second();
    impair(&mut led, &[1]);
    let later = 600 + KEPT_MILLIS;
    for (term, now, transfers) in [(1, 0, 1), (3, 300, 1), (5, 600, 0), (5, later, 1)] {
        led.leader = Some((Term(term), FIRST));
        assert_eq!(world.transfers(&led, None, now), transfers, "at {now}");
    }
}

#[test]
fn transfer_of_many_consumers_delays_the_next_transfer() {
    let mut world = World::new();
    let mut led = world.want_second();
    led.health.consumers = 60_000 * CONSUMERS_PER_MILLI;
    let kept = KEPT_MILLIS;
    for (now, transfers) in [(0, 0), (kept, 1), (kept + 59_000, 0), (kept + 60_000, 1)] {
        assert_eq!(world.transfers(&led, None, now), transfers, "at {now}");
    }
}
