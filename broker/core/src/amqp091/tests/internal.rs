//! Internal sessions follow the same rules as AMQP clients.

use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::ids::{Instant, NodeId};
use warren_protocol::{FieldTable, ReplyCode};

use super::dead_letters::world;
use super::discards::{levels, limited};
use super::remote_lookup::name_of;
use super::world::{World, short};
use crate::auth::subject::Subject;
use crate::dispatch::work::Work;
use crate::endpoint::counters::{Count, SessionCounters};
use crate::endpoint::event::Event;
use crate::endpoint::internal::{
    Confirm, InternalLogin, InternalSession, NewMessage, Request, Response,
};
use crate::endpoint::{Endpoint, Interceptors, Peer};
use crate::exception::Exception;
use crate::ids::SessionId;
use crate::shard::command::MIGRATED_SINCE;
use crate::shard::input::Verdict;

fn open(world: &World, user: Option<&str>) -> InternalSession {
    let peer = Peer {
        address: [127, 0, 0, 1].into(),
        port: 1,
        tls: false,
    };
    let endpoint = Endpoint::new(
        Arc::clone(&world.options.endpoint),
        SessionId(1000),
        peer,
        1,
    );
    let login = InternalLogin {
        user: user.map(|it| Subject::Internal(it.into())),
        vhost: "/".into(),
        is_move: false,
    };
    InternalSession::open(endpoint, login, &world.topology).expect("the vhost exists")
}

/// Runs the session until it has no more events, and takes one response.
fn run(world: &mut World, session: &mut InternalSession) -> Result<Option<Response>, Exception> {
    loop {
        let mut work = Work::default();
        for event in std::mem::take(&mut world.other_events) {
            session.handle_event(world.now, &world.env(), event, &mut work);
        }
        session.run(world.now, &world.env(), &mut work);
        world.hand_over(session.id(), work);
        if world.other_events.is_empty() {
            return session.take_response();
        }
    }
}

fn close(world: &mut World, mut session: InternalSession) -> SessionCounters {
    let mut work = Work::default();
    let counters = session.close(world.now, &world.env(), &mut work);
    world.hand_over(session.id(), work);
    counters
}

fn publish(exchange: &str, key: &str) -> Request {
    let message = NewMessage {
        is_migrated: false,
        stored_address: None,
        exchange: short(exchange).to_short_string(),
        routing_key: short(key).to_short_string(),
        properties: Bytes::new(),
        native: Bytes::new(),
        body: "x".into(),
    };
    Request::Publish { id: 0, message }
}

fn get(queue: &str) -> Request {
    Request::Get {
        queue: short(queue).to_short_string(),
    }
}

fn confirmed(confirm: Confirm) -> Result<Option<Response>, Exception> {
    Ok(Some(Response::Published { id: 0, confirm }))
}

#[test]
fn confirm_combines_the_outcomes_of_all_queues() {
    let (mut world, _) = world(&[("full", limited(1))]);
    for queue in ["q1", "q2", "full"] {
        world.bind("amq.fanout", queue, "");
    }
    let mut session = open(&world, None);
    for confirm in [Confirm::Stored, Confirm::Refused] {
        session.submit(publish("amq.fanout", ""));
        assert_eq!(run(&mut world, &mut session), confirmed(confirm));
        assert_eq!(session.take_response(), Ok(None));
    }
    let (_, counters) = close(&mut world, session).channels.remove(0);
    assert_eq!(counters.confirms, 1);
    assert!(
        counters
            .exchanges
            .into_entries()
            .map(|it| it.1[Count::Routed])
            .eq([6])
    );
}

#[test]
fn unroutable_message_is_reported_although_an_interceptor_changed_it() {
    let mut world = World::new();
    world.endpoint_options().interceptors = Some(Interceptors {
        timestamp: Some(true),
        routing_node: None,
        node_name: String::new(),
    });
    let mut session = open(&world, None);
    session.submit(publish("amq.direct", "nowhere"));
    assert_eq!(
        run(&mut world, &mut session),
        confirmed(Confirm::Unroutable)
    );
}

#[test]
fn user_without_permissions_is_refused() {
    let mut world = World::new();
    world.user("limited", "^q2$");
    for request in [publish("", "q1"), get("q1")] {
        let mut session = open(&world, Some("limited"));
        session.submit(request);
        assert_eq!(
            run(&mut world, &mut session).map_err(|it| it.code),
            Err(ReplyCode::AccessRefused)
        );
    }
}

#[test]
fn publish_waits_for_the_end_of_an_alarm_and_for_the_lease() {
    let mut world = World::new();
    let mut session = open(&world, None);
    world
        .other_events
        .push(Event::Blocked(Some("low on memory".into())));
    session.submit(publish("", "q1"));
    assert_eq!(run(&mut world, &mut session), Ok(None));
    assert_eq!(session.blocked_reason(), Some("low on memory"));
    world.other_events.push(Event::Blocked(None));
    world.definitions_valid_until = world.now;
    assert_eq!(run(&mut world, &mut session), Ok(None));
    world.definitions_valid_until = Instant(u64::MAX);
    world.now = session.timeout().expect("the lease is checked again");
    assert_eq!(run(&mut world, &mut session), confirmed(Confirm::Stored));
    assert_eq!((session.blocked_reason(), session.timeout()), (None, None));
}

#[test]
fn unknown_queue_of_another_node_is_looked_up_for_each_new_publish() {
    let mut world = World::new();
    world.incarnations(NodeId(2), false);
    let name = name_of(NodeId(2), 7);
    let mut session = open(&world, None);
    for (is_known, confirm) in [(true, Confirm::Unroutable), (false, Confirm::Refused)] {
        session.submit(publish("", &name));
        assert_eq!(run(&mut world, &mut session), Ok(None));
        let (_, _, token) = world.catching_up.pop().expect("the node is queried");
        world.other_events.push(Event::CaughtUp { token, is_known });
        assert_eq!(run(&mut world, &mut session), confirmed(confirm));
    }
}

#[test]
fn close_requeues_unsettled_messages_without_using_their_delivery_limit() {
    let arguments = FieldTable::new()
        .with("x-queue-type", "quorum")
        .with("x-delivery-limit", 0);
    let (mut world, client) = world(&[("work", arguments)]);
    let mut session = open(&world, None);
    for body in ["a", "b"] {
        world.publish(client, 1, "work", body);
        session.submit(get("work"));
        let got = run(&mut world, &mut session);
        assert!(
            matches!(&got, Ok(Some(Response::GetResult(Some(it)))) if it.body == body),
            "{got:?}"
        );
    }
    session.submit(Request::Settle(vec![(1, Verdict::Ack)]));
    assert_eq!(run(&mut world, &mut session), Ok(Some(Response::Settled)));
    close(&mut world, session);
    let left = levels(&world, "work");
    assert_eq!((left.ready, left.total()), (1, 1));
}

#[test]
fn queue_counts_only_the_migrated_messages_that_it_stores() {
    let (mut world, _) = world(&[("full", limited(2))]);
    world.topology.set_cluster_version(MIGRATED_SINCE);
    let mut session = open(&world, None);
    for queue in ["q1", "full"] {
        for is_migrated in [true, false, true] {
            let mut request = publish("", queue);
            if let Request::Publish { message, .. } = &mut request {
                message.stored_address = Some(Default::default());
                message.is_migrated = is_migrated;
            }
            session.submit(request);
            assert!(run(&mut world, &mut session).is_ok_and(|it| it.is_some()));
        }
    }
    let counts = ["q1", "full"].map(|it| levels(&world, it));
    assert_eq!(
        counts.map(|it| (it.published, it.migrated)),
        [(3, 2), (2, 1)]
    );
}
