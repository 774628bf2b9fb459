//! Tests the decisions on late and refused batches. One node is both the router and the host.

use warren_cluster_core::inbox::{Copies, Progress, RemoteBatch};
use warren_protocol::FieldTable;

use super::*;
use crate::amqp091::tests::world::{HOME, World};
use crate::definitions::{Owner, QueueKey, QueueRow};
use crate::dispatch::subscribers::marked;
use crate::ids::QueueId;

const EARLY: Event = Event::ConfirmedEarly { number: 0 };
const STORED: Event = Event::Done {
    number: 0,
    outcome: Outcome::Stored,
};
const REFUSED: Event = Event::Done {
    number: 0,
    outcome: Outcome::Refused,
};

/// A connection with an exclusive queue.
struct Rig {
    world: World,
    owner: usize,
    queue: QueueId,
}

impl Rig {
    fn new(arguments: FieldTable) -> Self {
        let mut world = World::new();
        let owner = world.connect();
        let session = world.session(owner).id();
        let model = world.topology.queues().next().expect("has queues");
        let row = QueueRow {
            owner: Some(Box::new(Owner {
                session,
                node: HOME.node,
                incarnation: HOME.incarnation,
            })),
            arguments,
            ..QueueRow::clone(&model.row)
        };
        let key = QueueKey {
            vhost: "/",
            name: b"own",
        };
        let queue = QueueId(world.put(key.encode(), row.encode()).0);
        Self {
            world,
            owner,
            queue,
        }
    }

    fn subscriber(acknowledges: bool) -> Self {
        Self::new(marked(FieldTable::new(), acknowledges))
    }

    fn outputs(&self, id: u64, progress: Progress) -> LaneOutputs {
        let copies = Copies {
            key: self.queue.0,
            count: 1,
            is_at_most_once: false,
        };
        let mut outputs = LaneOutputs::default();
        outputs.remote_batches.push(RemoteBatch {
            id,
            host: HOME.node,
            ticket: Ticket {
                session: SessionId(99),
                number: 0,
            },
            copies: [copies].into(),
            progress,
        });
        outputs
    }

    /// Reports the progress of a batch, and returns the events for its publisher.
    fn report(&mut self, id: u64, progress: Progress) -> Vec<Event> {
        self.world.take(self.outputs(id, progress));
        std::mem::take(&mut self.world.other_events)
    }

    fn reports(&mut self) -> usize {
        self.world.missed_copies().stored.len()
    }

    fn is_closed(&mut self) -> bool {
        self.world.wait_ms(0);
        self.world
            .said(self.owner)
            .concat()
            .contains("missed messages")
    }
}

#[test]
fn missed_copy_is_confirmed_and_closes_only_an_owner_with_a_guarantee() {
    for progress in [Progress::Refused, Progress::HostFailed] {
        for (mut rig, closes) in [
            (Rig::subscriber(true), true),
            (Rig::subscriber(false), false),
            (Rig::new(FieldTable::new()), true),
        ] {
            assert_eq!(rig.report(1, progress), [STORED]);
            assert_eq!((rig.is_closed(), rig.reports()), (closes, 0));
        }
    }
}

#[test]
fn late_copies_share_one_report_that_is_deleted_when_all_have_arrived() {
    let mut rig = Rig::subscriber(true);
    for id in [1, 2] {
        assert_eq!(rig.report(id, Progress::Late), [EARLY]);
    }
    for id in [1, 2] {
        assert_eq!(rig.reports(), 1);
        assert_eq!(rig.report(id, Progress::Stored), [STORED]);
    }
    assert_eq!((rig.is_closed(), rig.reports()), (false, 0));
}

#[test]
fn failure_of_the_publishers_node_closes_the_subscriber_only_after_an_early_confirm() {
    let mut rig = Rig::subscriber(true);
    assert_eq!(rig.report(1, Progress::SenderFailed), [REFUSED]);
    assert_eq!(rig.report(2, Progress::Late), [EARLY]);
    assert!(!rig.is_closed());
    assert_eq!(rig.report(2, Progress::SenderFailed), [STORED]);
    assert_eq!((rig.is_closed(), rig.reports()), (true, 0));
}

#[test]
fn pending_report_ends_with_its_router_or_its_host() {
    let other = NodeIncarnation {
        node: NodeId(9),
        incarnation: 1,
    };
    for (host, router) in [(HOME, other), (other, HOME)] {
        let mut rig = Rig::subscriber(true);
        let report = Report {
            host,
            router,
            number: 1,
            status: Status::Pending,
        };
        rig.world.write(report.put(&[rig.queue].into()));
        assert_eq!((rig.is_closed(), rig.reports()), (false, 1));
        rig.world.incarnations(other.node, true);
        assert_eq!((rig.is_closed(), rig.reports()), (host == HOME, 0));
    }
}

#[test]
fn publish_waits_for_its_report_and_is_refused_if_the_report_fails() {
    let mut rig = Rig::subscriber(true);
    let mut outputs = rig.outputs(1, Progress::HostFailed);
    let mut inputs = VecDeque::new();
    handle_outputs(&mut rig.world, &mut outputs, &mut inputs);
    assert_eq!(outputs.outcomes, []);
    let Some(LaneInput::Transact { wait, .. }) = inputs.pop_front() else {
        panic!("no report was written");
    };
    outputs.committed.extend(wait.ticket().map(|it| (it, None)));
    rig.world.take(outputs);
    assert_eq!(rig.world.other_events, [REFUSED]);
}

#[test]
fn failed_report_of_a_confirmed_copy_is_repeated_without_further_publishes() {
    let mut rig = Rig::subscriber(true);
    assert_eq!(rig.report(1, Progress::Late), [EARLY]);
    let mut outputs = rig.outputs(1, Progress::HostFailed);
    let mut inputs = VecDeque::new();
    handle_outputs(&mut rig.world, &mut outputs, &mut inputs);
    let Some(LaneInput::Transact { wait, .. }) = inputs.pop_front() else {
        panic!("no report was written");
    };
    outputs.committed.extend(wait.ticket().map(|it| (it, None)));
    rig.world.take(outputs);
    assert!(rig.world.other_events.is_empty());
    rig.world.take(LaneOutputs::default());
    assert_eq!(rig.world.other_events, [STORED]);
    assert!(rig.is_closed());
}

#[test]
fn queue_that_a_client_has_declared_gets_no_early_confirm() {
    assert_eq!(Rig::new(FieldTable::new()).report(1, Progress::Late), []);
}

#[test]
fn full_queue_and_shared_queue_still_refuse() {
    let full = Rig::new(marked(FieldTable::new(), true).with("x-overflow", "reject-publish"));
    let mut shared = Rig::subscriber(true);
    shared.queue = shared.world.queue("shared", 1);
    for mut rig in [full, shared] {
        assert_eq!(rig.report(1, Progress::Late), []);
        assert_eq!(rig.report(1, Progress::Refused), [REFUSED]);
        assert!(!rig.is_closed());
    }
}

#[test]
fn lost_deletion_of_a_pending_report_is_repeated() {
    let mut rig = Rig::subscriber(true);
    assert_eq!(rig.report(1, Progress::Late), [EARLY]);
    let mut outputs = rig.outputs(1, Progress::Stored);
    handle_outputs(&mut rig.world, &mut outputs, &mut VecDeque::new());
    assert_eq!(rig.reports(), 1);
    rig.world.incarnations(NodeId(9), true);
    assert_eq!((rig.is_closed(), rig.reports()), (false, 0));
}

#[test]
fn host_closes_the_owner_at_a_gap_unless_the_publisher_gets_the_refusal() {
    let full = || Rig::new(FieldTable::new().with("x-overflow", "reject-publish"));
    for (mut rig, is_refused, closes) in [
        (Rig::subscriber(true), true, true),
        (Rig::subscriber(false), true, false),
        (full(), true, false),
        (full(), false, true),
    ] {
        let mut outputs = rig.outputs(1, Progress::Refused);
        let batch = outputs.remote_batches.pop().expect("has a batch");
        outputs.gaps.push(Gap {
            router: NodeId(9),
            copies: batch.copies.to_vec(),
            is_refused,
        });
        rig.world.take(outputs);
        assert_eq!((rig.is_closed(), rig.reports()), (closes, 0));
    }
}

/// A router whose disk hangs never learns that its report has committed.
#[test]
fn pending_report_is_deleted_even_if_its_result_never_arrives() {
    let mut rig = Rig::subscriber(true);
    let mut inputs = VecDeque::new();
    for progress in [Progress::Late, Progress::Stored] {
        let mut outputs = rig.outputs(1, progress);
        handle_outputs(&mut rig.world, &mut outputs, &mut inputs);
    }
    assert_eq!(inputs.len(), 2, "the report and its deletion");
}
