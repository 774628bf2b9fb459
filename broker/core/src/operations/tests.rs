//! Tests operations against real rows and a real topology. Shards respond as if all queues were
//! empty.

use std::sync::Arc;

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::rows::{Rows, Transaction, Write};
use warren_protocol::{FieldTable, FieldValue, ReplyCode, ShortString};

use super::*;
use crate::auth::subject::Subject;
use crate::definitions::{
    Bind, DeclareExchange, DeclareQueue, DestinationKind, ExchangeKind, ExchangeRow, PermissionKey,
    PermissionRow, RowStore, UserKey, UserRow, VhostKey, VhostRow, changes,
};
use crate::dispatch::work::Item;
use crate::ids::MessageId;
use crate::shard::input::Input;

mod many_queues;
mod mqtt;

struct World {
    topology: Topology,
    replicated: Rows,
    local: Rows,
    /// The inputs that were sent to shards.
    asked: Vec<Input>,
    draws: u64,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            topology: Topology::new(1),
            replicated: Rows::default(),
            local: Rows::default(),
            asked: Vec::new(),
            draws: 0,
        };
        let put = |row, value| Write::Put { row, value };
        let (user, vhost) = ("u", "/");
        let all = || ".*".to_owned();
        let grant = PermissionRow {
            configure: all(),
            write: "^(q|e|amq)".into(),
            read: all(),
        };
        let writes = vec![
            put(
                VhostKey { name: vhost }.encode(),
                VhostRow::default().encode(),
            ),
            put(UserKey { name: user }.encode(), UserRow::default().encode()),
            put(PermissionKey { user, vhost }.encode(), grant.encode()),
        ];
        world.transact(
            ShardId::DEFINITIONS,
            &Transaction {
                preconditions: vec![],
                writes,
            },
        );
        world
    }

    fn transact(&mut self, shard: ShardId, transaction: &Transaction) -> Committed {
        let store = RowStore::of_shard(shard).expect("a rows shard");
        let rows = match store {
            RowStore::Replicated => &mut self.replicated,
            RowStore::Local => &mut self.local,
        };
        let mut changes = Vec::new();
        let committed = rows.transact(transaction, &mut changes);
        self.topology.apply(store, &changes).expect("our own rows");
        committed
    }

    /// Runs an operation to its end.
    fn run(&mut self, session: u64, operation: Operation) -> Result<Answer, Exception> {
        let actor = Actor {
            user: Some(Subject::Internal("u".into())),
            vhost: Arc::from("/"),
            // Session 0 stands for a request of an operator, without a session.
            session: (session != 0).then_some(SessionId(session)),
        };
        let token = Token(7);
        let mut work = Work::default();
        self.draws += 1;
        let mut progress = Control::start(
            operation,
            &actor,
            &context(&self.topology, self.draws),
            token,
            &mut work,
        );
        loop {
            let control = match progress {
                Progress::Done(result) => return result,
                Progress::Waiting(control) => control,
            };
            let response = self
                .carry_out(&mut work)
                .expect("a waiting operation asked something");
            progress = control.resume(response, &context(&self.topology, self.draws), &mut work);
        }
    }

    fn carry_out(&mut self, work: &mut Work) -> Option<Response> {
        let mut response = None;
        for item in work.items.drain(..) {
            match item {
                Item::Transact {
                    shard,
                    transaction,
                    wait,
                } => {
                    let committed = self.transact(shard, &transaction);
                    if wait.ticket().is_some() {
                        response = Some(Response::Committed(committed));
                    }
                }
                Item::Request { input, .. } => {
                    response = reply(&input).map(Response::Reply);
                    self.asked.push(input);
                }
                Item::Ended(_) => {}
                Item::Authorize(_) | Item::ReviewWill(_) => {
                    panic!("internal users need no backend")
                }
                Item::Propose { .. } | Item::FetchRows { .. } | Item::Reply(_) => {
                    panic!("operations publish nothing")
                }
            }
        }
        response
    }

    fn end_session(&mut self, session: u64) {
        let mut work = Work::default();
        end_session(&self.topology, SessionId(session), Token(7), &mut work);
        self.carry_out(&mut work);
    }

    fn vhost(&self) -> &Vhost {
        self.topology.vhost("/").expect("made at first")
    }

    fn has_queue(&self, name: &str) -> bool {
        self.vhost().queue(name.as_bytes()).is_some()
    }

    fn has_exchange(&self, name: &str) -> bool {
        self.vhost().exchange(name.as_bytes()).is_some()
    }
}

fn context(topology: &Topology, random: u64) -> OperationContext<'_> {
    let home = NodeIncarnation {
        node: NodeId(1),
        incarnation: 2,
    };
    OperationContext {
        topology,
        random,
        shards: &4,
        home,
        propagated: Propagated::ALL,
    }
}

fn reply(input: &Input) -> Option<Reply> {
    match input {
        Input::Count { .. } => Some(Reply::Counts {
            ready: 0,
            unacked: 0,
            consumers: 0,
        }),
        Input::Close {
            if_unused: true, ..
        } => Some(Reply::InUse),
        Input::Close { .. } => Some(Reply::Closed { messages: 3 }),
        Input::Purge { .. } => Some(Reply::Purged { messages: 5 }),
        Input::List { .. } => Some(Reply::Messages(Box::default())),
        Input::Discard { messages, .. } => Some(Reply::Purged {
            messages: messages.len() as u64,
        }),
        _ => None,
    }
}

fn queue(name: &str, durable: bool, exclusive: bool) -> Operation {
    Operation::DeclareQueue(DeclareQueue {
        name: name.into(),
        passive: false,
        durable,
        exclusive,
        auto_delete: false,
        arguments: FieldTable::default(),
    })
}

fn passive(name: &str) -> Operation {
    let Operation::DeclareQueue(declare) = queue(name, false, false) else {
        unreachable!()
    };
    Operation::DeclareQueue(DeclareQueue {
        passive: true,
        ..declare
    })
}

fn exchange(name: &str, kind: &str, auto_delete: bool) -> Operation {
    Operation::DeclareExchange(DeclareExchange {
        name: name.into(),
        kind: kind.into(),
        passive: false,
        durable: true,
        auto_delete,
        internal: false,
        arguments: FieldTable::default(),
    })
}

fn bind(source: &str, destination: &str, kind: DestinationKind) -> Bind {
    Bind {
        source: source.into(),
        destination: destination.into(),
        destination_kind: kind,
        routing_key: b"k".to_vec(),
        arguments: FieldTable::default(),
    }
}

fn declared(result: Result<Answer, Exception>) -> String {
    match result {
        Ok(Answer::QueueDeclared { name, .. }) => String::from_utf8(name).expect("text"),
        other => panic!("not declared: {other:?}"),
    }
}

fn refused(result: Result<Answer, Exception>) -> (u16, String) {
    let exception = result.expect_err("must be refused");
    (exception.code.code(), exception.text)
}

#[test]
fn redeclare_of_a_queue_asks_for_its_counts_and_checks_equivalence() {
    let mut world = World::new();
    assert_eq!(declared(world.run(1, queue("q\r\n1", true, false))), "q1");
    assert!(world.has_queue("q1"));
    assert!(world.asked.is_empty(), "a new queue has nothing to count");
    assert_eq!(declared(world.run(2, queue("q1", true, false))), "q1");
    assert!(matches!(world.asked[..], [Input::Count { .. }]));
    let (code, text) = refused(world.run(1, queue("q1", false, false)));
    assert_eq!(code, 406);
    assert_eq!(
        text,
        "inequivalent arg 'durable' for queue 'q1' in vhost '/': \
         received 'false' but current is 'true'"
    );
    let (code, text) = refused(world.run(1, passive("nothing")));
    assert_eq!(
        (code, text.as_str()),
        (404, "no queue 'nothing' in vhost '/'")
    );
}

#[test]
fn server_names_differ_and_take_a_prefix() {
    let mut world = World::new();
    let first = declared(world.run(1, queue("", false, true)));
    let second = declared(world.run(1, queue("", false, true)));
    assert!(
        first.starts_with("amq.gen-") && first.len() == 30,
        "{first}"
    );
    assert_ne!(first, second);
    let Operation::DeclareQueue(mut declare) = queue("", false, true) else {
        unreachable!()
    };
    declare.arguments.set(
        ShortString::try_from("x-name-prefix").expect("short"),
        FieldValue::LongStr(b"mine"[..].into()),
    );
    let third = declared(world.run(1, Operation::DeclareQueue(declare)));
    assert!(third.starts_with("mine-"), "{third}");
    let (code, text) = refused(world.run(1, queue("amq.x", true, false)));
    assert_eq!(code, 403);
    assert_eq!(text, "queue name 'amq.x' contains reserved prefix 'amq.*'");
}

#[test]
fn exclusive_queue_is_locked_and_is_deleted_with_its_session() {
    let mut world = World::new();
    declared(world.run(1, queue("q", false, true)));
    let (code, text) = refused(world.run(2, passive("q")));
    assert_eq!(code, 405);
    assert!(text.starts_with("cannot obtain exclusive access to locked queue 'q' in vhost '/'."));
    declared(world.run(1, passive("q")));
    world
        .run(1, exchange("e", "fanout", true))
        .expect("declared");
    world
        .run(1, Operation::Bind(bind("e", "q", DestinationKind::Queue)))
        .expect("bound");
    world.end_session(1);
    assert!(!world.has_queue("q"));
    assert!(
        !world.has_exchange("e"),
        "auto-delete: its last binding went"
    );
    assert_eq!(world.vhost().bindings().count(), 0);
    assert_eq!(world.topology.tombstones().count(), 1);
}

/// One subscriber leaves while the next one binds. The deletion was planned before the bind.
#[test]
fn auto_delete_exchange_survives_if_a_bind_races_with_its_last_unbind() {
    for exclusive in [true, false] {
        let mut world = World::new();
        for session in [1, 2] {
            let name = format!("q{session}");
            declared(world.run(session, queue(&name, !exclusive, exclusive)));
        }
        let to = |name| Operation::Bind(bind("e", name, DestinationKind::Queue));
        world
            .run(1, exchange("e", "fanout", true))
            .expect("declared");
        world.run(1, to("q1")).expect("bound");
        let mut leaving = Work::default();
        let first = world.vhost().queue(b"q1").expect("declared").id();
        remove(&world.topology, first, &mut leaving);
        world.run(2, to("q2")).expect("bound");
        world.carry_out(&mut leaving);
        assert!(!world.has_queue("q1"));
        assert!(world.has_exchange("e"), "exclusive: {exclusive}");
        assert_eq!(world.vhost().bindings().count(), 1);

        // Without a concurrent bind, the exchange is deleted.
        let second = world.vhost().queue(b"q2").expect("declared").id();
        remove(&world.topology, second, &mut leaving);
        world.carry_out(&mut leaving);
        assert!(!world.has_exchange("e"));
    }
}

/// An auto-delete exchange to which a session's two queues are bound.
fn with_two_bound(exclusive: bool) -> World {
    let mut world = World::new();
    let made = world.run(1, exchange("e", "fanout", true));
    made.expect("declared");
    for name in ["q1", "q2"] {
        declared(world.run(1, queue(name, !exclusive, exclusive)));
        let bind = bind("e", name, DestinationKind::Queue);
        world.run(1, Operation::Bind(bind)).expect("bound");
    }
    world
}

#[test]
fn auto_delete_exchange_is_deleted_with_the_session_that_owns_all_its_queues() {
    let mut world = with_two_bound(true);
    world.end_session(1);
    assert!(!world.has_queue("q1") && !world.has_queue("q2"));
    assert!(!world.has_exchange("e"));
}

#[test]
fn auto_delete_exchange_is_swept_after_concurrent_queue_deletions() {
    let mut world = with_two_bound(false);
    let mut work = Work::default();
    let queues: Vec<_> = world.vhost().queues().map(|queue| queue.id()).collect();
    for queue in queues {
        remove(&world.topology, queue, &mut work);
    }
    world.carry_out(&mut work);
    assert!(world.has_exchange("e"), "each saw the other's binding");
    orphans::sweep(&world.topology, false, true, &mut work);
    assert_eq!(work.items.len(), 0, "somebody else does it");
    orphans::sweep(&world.topology, true, false, &mut work);
    assert_eq!(work.items.len(), 0, "others may be bound");
    // A redeclare keeps the exchange, so that the client can bind to it.
    let declared = world.run(1, exchange("e", "fanout", true));
    declared.expect("the same");
    orphans::sweep(&world.topology, true, true, &mut work);
    assert_eq!(work.items.len(), 0, "it is wanted");
    world = with_two_bound(false);
    for queue in world.vhost().queues().map(|queue| queue.id()) {
        remove(&world.topology, queue, &mut work);
    }
    world.carry_out(&mut work);
    orphans::sweep(&world.topology, true, true, &mut work);
    world.carry_out(&mut work);
    assert!(!world.has_exchange("e"));
    // An exchange that never had a binding stays.
    let made = world.run(1, exchange("e", "fanout", true));
    made.expect("declared");
    orphans::sweep(&world.topology, true, true, &mut work);
    assert_eq!(work.items.len(), 0);
}

#[test]
fn deleting_a_queue_deletes_its_bindings_and_auto_delete_exchanges() {
    let mut world = World::new();
    declared(world.run(1, queue("q", true, false)));
    world
        .run(1, exchange("e1", "topic", true))
        .expect("declared");
    world
        .run(1, exchange("e2", "topic", true))
        .expect("declared");
    world
        .run(
            1,
            Operation::Bind(bind("e1", "e2", DestinationKind::Exchange)),
        )
        .expect("bound");
    world
        .run(1, Operation::Bind(bind("e2", "q", DestinationKind::Queue)))
        .expect("bound");
    let delete = |if_unused| Operation::DeleteQueue {
        name: b"q".to_vec(),
        if_unused,
        if_empty: false,
    };
    let (code, text) = refused(world.run(1, delete(true)));
    assert_eq!(
        (code, text.as_str()),
        (406, "queue 'q' in vhost '/' in use")
    );
    assert_eq!(
        world.run(1, delete(false)),
        Ok(Answer::QueueDeleted { messages: 3 })
    );
    assert_eq!(world.run(1, delete(false)), Ok(Answer::QueueMissing));
    assert!(!world.has_exchange("e2") && !world.has_exchange("e1"));
    assert_eq!(world.vhost().bindings().count(), 0);
}

#[test]
fn unbind_removes_the_exact_binding_and_its_imported_form() {
    use FieldValue::{Long, SignedInt};
    let with = |value: FieldValue| Bind {
        arguments: FieldTable::new().with("n", value),
        ..bind("amq.headers", "q", DestinationKind::Queue)
    };
    for bound in [
        vec![Long(1)],
        vec![SignedInt(1)],
        vec![Long(1), SignedInt(1)],
    ] {
        let mut world = World::new();
        declared(world.run(1, queue("q", true, false)));
        for value in bound.into_iter().chain([Long(2)]) {
            assert_eq!(world.run(1, Operation::Bind(with(value))), Ok(Answer::Done));
        }
        let unbind = Operation::Unbind(with(SignedInt(1)));
        assert_eq!(world.run(1, unbind), Ok(Answer::Done));
        let left = Vec::from_iter(world.vhost().bindings().map(|it| it.arguments.clone()));
        assert_eq!(left, [with(Long(2)).arguments]);
    }
}

#[test]
fn unbind_of_a_missing_object_succeeds_and_bind_fails() {
    let mut world = World::new();
    declared(world.run(1, queue("q", true, false)));
    let to_queue = |source, name| bind(source, name, DestinationKind::Queue);
    let exchanges = bind("amq.topic", "e0", DestinationKind::Exchange);
    for gone in [
        to_queue("amq.topic", "q"),
        to_queue("amq.topic", "q0"),
        to_queue("e0", "q"),
        exchanges,
    ] {
        assert_eq!(world.run(1, Operation::Unbind(gone)), Ok(Answer::Done));
    }
    let (code, _) = refused(world.run(1, Operation::Unbind(to_queue("amq.topic", "x"))));
    assert_eq!(code, 403, "permissions are asked for first");
    let (code, text) = refused(world.run(1, Operation::Bind(to_queue("e0", "q"))));
    assert_eq!(
        (code, text.as_str()),
        (404, "no exchange 'e0' in vhost '/'")
    );
    let (code, _) = refused(world.run(1, Operation::Bind(to_queue("amq.topic", "q0"))));
    assert_eq!(code, 404);
    let (code, text) = refused(world.run(1, Operation::Bind(to_queue("", "q"))));
    assert_eq!(
        (code, text.as_str()),
        (403, "operation not permitted on the default exchange")
    );
    let (code, text) = refused(world.run(1, Operation::Bind(to_queue("amq.topic", "x"))));
    assert_eq!(code, 403);
    assert_eq!(
        text,
        "write access to queue 'x' in vhost '/' refused for user 'u'"
    );
}

#[test]
fn exchange_declare_and_delete_follow_the_rules_of_rabbitmq() {
    let mut world = World::new();
    let (code, text) = refused(world.run(1, exchange("e", "sideways", false)));
    assert_eq!(
        (code, text.as_str()),
        (406, "unknown exchange type 'sideways'")
    );
    let (code, text) = refused(world.run(1, exchange("amq.new", "direct", false)));
    assert_eq!(code, 403);
    assert_eq!(
        text,
        "exchange name 'amq.new' contains reserved prefix 'amq.*'"
    );
    assert_eq!(
        world.run(1, exchange("amq.topic", "topic", false)),
        Ok(Answer::Done)
    );
    let delete = |name: &str, if_unused| Operation::DeleteExchange {
        name: name.into(),
        if_unused,
    };
    let (code, text) = refused(world.run(1, delete("amq.topic", false)));
    assert_eq!(code, 403);
    assert_eq!(
        text,
        "deletion of system exchange 'amq.topic' in vhost '/' not allowed"
    );
    assert_eq!(world.run(1, delete("none", false)), Ok(Answer::Done));
    world
        .run(1, exchange("e", "direct", false))
        .expect("declared");
    declared(world.run(1, queue("q", true, false)));
    world
        .run(1, Operation::Bind(bind("e", "q", DestinationKind::Queue)))
        .expect("bound");
    let (code, text) = refused(world.run(1, delete("e", true)));
    assert_eq!(
        (code, text.as_str()),
        (406, "exchange 'e' in vhost '/' in use")
    );
    assert_eq!(world.run(1, delete("e", false)), Ok(Answer::Done));
    assert!(!world.has_exchange("e") && world.has_queue("q"));
    assert_eq!(world.vhost().bindings().count(), 0);
}

#[test]
fn redeclare_needs_no_permission_on_the_alternate_exchange() {
    let mut world = World::new();
    let with_alternate = |name: &str| {
        let Operation::DeclareExchange(mut declare) = exchange(name, "topic", false) else {
            unreachable!()
        };
        declare.arguments = FieldTable::new().with("alternate-exchange", "theirs");
        Operation::DeclareExchange(declare)
    };
    let (code, text) = refused(world.run(1, with_alternate("e")));
    assert_eq!(code, 403);
    assert_eq!(
        text,
        "write access to exchange 'theirs' in vhost '/' refused for user 'u'"
    );
    let row = ExchangeRow {
        kind: ExchangeKind::Topic,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: FieldTable::new().with("alternate-exchange", "theirs"),
    };
    let transaction = changes::create_exchange("/", b"e", &row, None);
    world.transact(ShardId::DEFINITIONS, &transaction);
    assert_eq!(world.run(1, with_alternate("e")), Ok(Answer::Done));
}

#[test]
fn declare_that_loses_a_race_is_retried_against_the_new_queue() {
    let mut world = World::new();
    let actor = Actor {
        user: Some(Subject::Internal("u".into())),
        vhost: Arc::from("/"),
        session: None,
    };
    let mut work = Work::default();
    let before = world.topology.clone();
    let declare = queue("q", true, false);
    let Progress::Waiting(slow) =
        Control::start(declare, &actor, &context(&before, 1), Token(9), &mut work)
    else {
        panic!("a declare waits for its rows");
    };
    declared(world.run(1, queue("q", true, false)));
    let response = world.carry_out(&mut work).expect("a transaction");
    assert!(matches!(
        response,
        Response::Committed(Committed::Conflict { .. })
    ));
    let Progress::Waiting(slow) = slow.resume(response, &context(&world.topology, 1), &mut work)
    else {
        panic!("the winner's queue is counted");
    };
    let response = world.carry_out(&mut work).expect("counts");
    let Progress::Done(result) = slow.resume(response, &context(&world.topology, 1), &mut work)
    else {
        panic!("nothing is left to wait for");
    };
    assert_eq!(declared(result), "q");
    let refused = Control::start(
        passive("q"),
        &actor,
        &context(&world.topology, 1),
        Token(1),
        &mut work,
    );
    assert!(matches!(refused, Progress::Waiting(_)));
    assert_eq!(unavailable().code, ReplyCode::InternalError);
}

#[test]
fn concurrent_deletes_both_succeed() {
    let mut world = World::new();
    declared(world.run(1, queue("q", true, false)));
    let actor = Actor {
        user: Some(Subject::Internal("u".into())),
        vhost: Arc::from("/"),
        session: Some(SessionId(2)),
    };
    let delete = || Operation::DeleteQueue {
        name: b"q".to_vec(),
        if_unused: false,
        if_empty: false,
    };
    let mut work = Work::default();
    let started = Control::start(
        delete(),
        &actor,
        &context(&world.topology, 1),
        Token(9),
        &mut work,
    );
    let Progress::Waiting(slow) = started else {
        panic!("the leader is asked");
    };
    let closed = world.carry_out(&mut work).expect("closed");
    let Progress::Waiting(slow) = slow.resume(closed, &context(&world.topology, 1), &mut work)
    else {
        panic!("the rows go");
    };
    assert_eq!(
        world.run(1, delete()),
        Ok(Answer::QueueDeleted { messages: 3 })
    );
    let conflict = world.carry_out(&mut work).expect("a transaction");
    let Progress::Done(result) = slow.resume(conflict, &context(&world.topology, 1), &mut work)
    else {
        panic!("the queue is gone");
    };
    assert_eq!(result, Ok(Answer::QueueDeleted { messages: 3 }));
    assert_eq!(world.topology.tombstones().count(), 1);
}

/// The queue's row still exists when its name is declared again. The declare must not fail.
#[test]
fn declare_replaces_a_queue_that_is_closed() {
    declares_again(&Reply::Closed { messages: 0 });
}

/// The local definitions may lag behind the queue's leader.
#[test]
fn declare_replaces_a_queue_that_was_just_dropped() {
    declares_again(&Reply::NoQueue);
}

fn declares_again(gone: &Reply) {
    let mut world = World::new();
    declared(world.run(1, queue("q", true, false)));
    let old = world.vhost().queue(b"q").expect("declared").id();
    let actor = Actor {
        user: Some(Subject::Internal("u".into())),
        vhost: Arc::from("/"),
        session: Some(SessionId(2)),
    };
    let mut work = Work::default();
    let begin = |operation, work: &mut Work, world: &World| {
        Control::start(
            operation,
            &actor,
            &context(&world.topology, 1),
            Token(9),
            work,
        )
    };
    let finish = |mut waits: Control, world: &mut World, work: &mut Work| {
        work.items.clear();
        let mut response = Response::Reply(gone.clone());
        loop {
            match waits.resume(response, &context(&world.topology, 1), work) {
                Progress::Waiting(next) => waits = next,
                Progress::Done(result) => return result,
            }
            response = world.carry_out(work).expect("it waits for something");
        }
    };
    let Progress::Waiting(waits) = begin(queue("q", true, false), &mut work, &world) else {
        panic!("the leader is asked");
    };
    let answer = finish(waits, &mut world, &mut work);
    assert_eq!(declared(answer), "q");
    let new = world.vhost().queue(b"q").expect("declared").id();
    assert_ne!(old, new);
    assert_eq!(world.topology.tombstones().count(), 1);
    // A passive declare fails with 404, after the queue's row has been deleted.
    let Progress::Waiting(looks) = begin(passive("q"), &mut work, &world) else {
        panic!("the leader is asked");
    };
    let answer = finish(looks, &mut world, &mut work);
    assert_eq!(refused(answer).0, 404);
    assert!(world.vhost().queue(b"q").is_none());
}

#[test]
fn messages_are_listed_and_discarded() {
    let mut world = World::new();
    assert!(world.run(1, queue("q", true, false)).is_ok());
    let (name, from, limit) = (b"q".to_vec(), MessageId(0), 1);
    let list = Operation::ListMessages {
        name,
        from,
        limit,
        body_bytes: None,
    };
    let page = world.run(0, list).expect("there is a page");
    assert_eq!(page, Answer::Messages(Box::default()));
    let (name, messages) = (b"q".to_vec(), vec![MessageId(7)]);
    let discard = Operation::DiscardMessages {
        name,
        messages,
        were_moved: false,
    };
    let discarded = world.run(0, discard);
    assert_eq!(discarded, Ok(Answer::QueuePurged { messages: 1 }));
}

/// The queue's leader may be another node, which needs an address for its reply.
#[test]
fn request_without_a_session_names_its_node() {
    let mut world = World::new();
    let declared = world.run(1, queue("q", true, false));
    assert!(declared.is_ok());
    let name = b"q".to_vec();
    assert!(world.run(0, Operation::PurgeQueue { name }).is_ok());
    let requester = world.asked.iter().find_map(|input| match input {
        Input::Purge { requester, .. } => Some(requester.node()),
        _ => None,
    });
    assert_eq!(requester, Some(NodeId(1)));
}
