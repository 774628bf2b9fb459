//! Tests ownership, wills, expiry and QoS 2 state of MQTT sessions.

use super::*;
use crate::ids::Holder;
use crate::shard::input::{Attach, Window};
use crate::shard::mqtt::{
    ConnectRequest, Connected, EndReason, INCOMING_MAX, LOST_MILLIS, Listing, OUTGOING_MAX,
    PacketStep, Query, RETAINED_MAX, RestoredWill, RetainedDelivery, SessionRecord, SessionSummary,
    UNSENT_FILTERS_MAX, UnsentRetained, Will, encode_publish,
};

const DONE: Option<MqttReply> = Some(MqttReply::Done);
const LOST: Option<MqttReply> = Some(MqttReply::Ended(EndReason::Lost));
const TAKEN_OVER: Option<MqttReply> = Some(MqttReply::Ended(EndReason::TakenOver));
const NONE: [&str; 0] = [];

fn record(expiry: u32, queue: Option<QueueId>) -> Bytes {
    SessionRecord {
        client_id: CLIENT,
        expiry,
        queue,
    }
    .encode()
}

fn adopt() -> MqttRequest {
    MqttRequest::Adopt {
        queue: QUEUE,
        client_id: Bytes::from_static(CLIENT),
    }
}

/// Resumes a session that expires after a minute, with a will that has this delay.
fn resume(will_delay: Option<u32>) -> ConnectRequest {
    ConnectRequest {
        ticket: 0,
        clean_start: false,
        record: record(60, None),
        will: will_delay.map(|delay| Will {
            delay,
            message: message("", "will"),
        }),
    }
}

impl Stores {
    /// Stores in which connection 1 owns the session of [`QUEUE`].
    fn with_session(will_delay: Option<u32>) -> Self {
        let mut stores = Self::new();
        assert_eq!(stores.connect(1, resume(will_delay)), Connected::default());
        assert_eq!(stores.ask(1, adopt()), DONE);
        stores
    }

    fn ask(&mut self, connection: u64, request: MqttRequest) -> Option<MqttReply> {
        self.request(SESSIONS, connection, request);
        self.reply(connection)
    }

    fn connect(&mut self, connection: u64, request: ConnectRequest) -> Connected {
        match self.ask(connection, MqttRequest::Connect(request)) {
            Some(MqttReply::Connected(connected)) => connected,
            other => panic!("{other:?}"),
        }
    }

    fn disconnect(&mut self, connection: u64, publishes_will: bool, expiry: Option<u32>) {
        let record = expiry.map(|it| record(it, None)).unwrap_or_default();
        self.ask(
            connection,
            MqttRequest::Disconnect {
                publishes_will,
                record,
            },
        );
    }

    fn update(&mut self, connection: u64, steps: &[PacketStep]) -> Option<MqttReply> {
        self.ask(connection, MqttRequest::Update(steps.to_vec()))
    }

    fn publish_once(&mut self, connection: u64, id: u16, body: &str) {
        self.offer(|out| encode_publish(out, owner(connection), id, &parts(&message("", body))));
    }

    fn flush(&mut self, connection: u64) -> Option<MqttReply> {
        let publisher = client_hash(CLIENT);
        self.ask(connection, MqttRequest::Flush { publisher })
    }

    /// Consumes from the session's queue. Returns the ids of the messages that arrive.
    fn consume(&mut self, connection: u64) -> Vec<u64> {
        self.others.clear();
        self.send(Input::Attach(Attach {
            holder: Holder {
                session: owner(connection).session,
                number: 1,
            },
            queue: QUEUE,
            auto_ack: false,
            exclusive: false,
            priority: 0,
            prefetch: 0,
            timeout: None,
            window: Window {
                messages: 100,
                bytes: 1 << 20,
            },
            token: Token(0),
        }));
        while self.round_trip() {}
        self.others
            .iter()
            .flat_map(Effect::deliveries)
            .map(|it| it.id.0)
            .collect()
    }

    fn after(&mut self, millis: u64) -> Vec<String> {
        let is_due = self.rig.pass(millis);
        let published = self.published();
        assert!(is_due || published.is_empty(), "the leader must wake up");
        published
    }

    fn has_closed_queue(&self) -> bool {
        let (queue, asked) = (QUEUE, false);
        self.others.contains(&Effect::Closed { queue, asked })
    }
}

#[test]
fn takeover_publishes_the_will_once_and_moves_the_unacknowledged_messages() {
    let mut stores = Stores::with_session(Some(0));
    (0..2).for_each(|_| stores.rig.publish(&[QUEUE], None, b"x"));
    assert_eq!(stores.consume(1), [1, 2]);
    let connected = stores.connect(2, resume(None));
    assert!(connected.is_present && connected.has_forwarded && connected.queue == Some(QUEUE));
    assert_eq!(stores.reply(1), TAKEN_OVER);
    assert!(stores.consume(1).is_empty());
    assert_eq!(stores.consume(2), [1, 2]);
    stores.disconnect(1, true, Some(0));
    assert_eq!(stores.published(), ["will"]);
    assert_eq!((stores.update(1, &[]), stores.update(2, &[])), (LOST, DONE));
}

#[test]
fn node_that_missed_a_takeover_cannot_claim_the_messages_of_the_session() {
    let mut stores = Stores::with_session(None);
    stores.rig.publish(&[QUEUE], None, b"x");
    assert_eq!(stores.consume(1), [1]);
    let partitioned = std::mem::take(&mut stores.client);
    stores.connect(2, resume(None));
    stores.client = partitioned;
    stores.claim();
    assert_eq!(stores.reply(1), LOST);
    assert_eq!(stores.consume(2), [1]);
}

#[test]
fn connect_that_is_repeated_after_a_failover_takes_effect_once() {
    let mut stores = Stores::new();
    stores.request(SESSIONS, 1, MqttRequest::Connect(resume(Some(0))));
    stores.round_trip();
    stores.fail_over();
    stores.claim();
    assert_eq!(
        stores.replies,
        [(1, MqttReply::Connected(Connected::default()))]
    );
    assert_eq!(stores.after(2 * LOST_MILLIS), NONE);
}

#[test]
fn delayed_connect_displaces_no_newer_connection_and_revives_no_lost_one() {
    for is_replaced in [true, false] {
        let mut stores = Stores::new();
        stores.request(SESSIONS, 1, MqttRequest::Connect(resume(Some(0))));
        stores.round_trip();
        let partitioned = std::mem::take(&mut stores.client);
        stores.round_trip();
        match is_replaced {
            true => _ = stores.connect(2, resume(None)),
            false => assert!(stores.rig.pass(LOST_MILLIS)),
        }
        assert_eq!(stores.published(), ["will"]);
        stores.client = partitioned;
        stores.claim();
        assert_eq!(stores.reply(1), if is_replaced { TAKEN_OVER } else { LOST });
    }
}

#[test]
fn connection_that_ends_before_its_ticket_takes_no_session() {
    let mut stores = Stores::with_session(None);
    stores.request(SESSIONS, 2, MqttRequest::Connect(resume(Some(0))));
    stores.disconnect(2, true, None);
    assert_eq!(stores.update(1, &[]), DONE);
    assert_eq!(stores.published(), NONE);
}

#[test]
fn will_is_published_if_its_node_stays_down_and_not_if_the_node_returns() {
    let mut stores = Stores::with_session(Some(0));
    stores.rig.node_down(NODE);
    assert_eq!(stores.after(LOST_MILLIS - 1), NONE);
    stores.claim();
    assert_eq!(stores.after(LOST_MILLIS), NONE);
    stores.rig.node_down(NODE);
    stores.rig.commit();
    assert_eq!(stores.after(LOST_MILLIS), ["will"]);
    stores.claim();
    assert_eq!(stores.reply(1), LOST);
}

#[test]
fn will_delay_and_session_expiry_continue_under_a_new_leader() {
    let mut stores = Stores::with_session(Some(5));
    stores.fail_over();
    assert_eq!(stores.after(LOST_MILLIS), NONE);
    assert_eq!(stores.after(4999), NONE);
    stores.fail_over();
    assert_eq!(stores.after(1), ["will"]);
    assert!(stores.after(54_999).is_empty() && !stores.has_closed_queue());
    assert!(stores.after(1).is_empty() && stores.has_closed_queue() && stores.is_empty());
}

#[test]
fn resuming_cancels_a_delayed_will_and_a_clean_start_publishes_it() {
    let mut stores = Stores::with_session(Some(5));
    stores.disconnect(1, true, None);
    stores.connect(2, resume(Some(5)));
    assert_eq!(stores.after(100_000), NONE);
    let clean = ConnectRequest {
        clean_start: true,
        record: record(0, Some(QUEUE)),
        ..resume(Some(0))
    };
    let connected = stores.connect(3, clean);
    assert!(!connected.is_present && connected.queue.is_none() && stores.has_closed_queue());
    stores.disconnect(3, false, None);
    assert_eq!(stores.published(), ["will"]);
    assert!(stores.is_empty() && !stores.client.has_holders());
}

#[test]
fn disconnect_can_change_the_expiry() {
    let mut stores = Stores::with_session(None);
    stores.disconnect(1, false, Some(u32::MAX));
    stores.after(1 << 40);
    assert!(stores.connect(2, resume(None)).is_present);
    stores.disconnect(2, false, Some(0));
    assert!(stores.has_closed_queue() && stores.is_empty());
}

#[test]
fn qos_2_publish_is_forwarded_once_per_release_of_its_packet_id() {
    let mut stores = Stores::with_session(None);
    stores.publish_once(1, 9, "first");
    stores.fail_over();
    assert_eq!(stores.connect(2, resume(None)).incoming, [9]);
    stores.publish_once(2, 9, "repeated");
    assert_eq!(stores.flush(2), None);
    assert_eq!(stores.published(), ["first"]);
    assert_eq!(stores.reply(2), DONE);
    stores.update(2, &[PacketStep::Released(9)]);
    stores.publish_once(1, 9, "of the previous owner");
    assert_eq!(stores.flush(1), LOST);
    stores.publish_once(2, 9, "second");
    assert_eq!(stores.published(), ["second"]);
}

#[test]
fn qos_2_delivery_continues_with_pubrel_once_its_message_has_left_the_queue() {
    use PacketStep::{Completed, Received, Sending};
    let mut stores = Stores::with_session(None);
    for ttl in [None, None, Some(10), None] {
        stores.rig.publish(&[QUEUE], ttl, b"x");
    }
    assert_eq!(stores.consume(1), [1, 2, 3, 4]);
    stores.update(
        1,
        &[1, 2, 3, 4].map(|id| Sending(id, Some(MessageId(id.into())))),
    );
    stores.update(1, &[Received(1), Received(2), Completed(1)]);
    stores.fail_over();
    stores.after(10);
    let outgoing = stores.connect(2, resume(None)).outgoing;
    assert_eq!(outgoing, [(2, None), (3, None), (4, Some(MessageId(4)))]);
    assert_eq!(stores.consume(2), [4]);
}

#[test]
fn largest_session_is_checkpointed_at_one_index() {
    let mut stores = Stores::with_session(Some(0));
    (1..=INCOMING_MAX as u16).for_each(|id| stores.publish_once(1, id, ""));
    let steps = (1..=OUTGOING_MAX as u16).map(|id| PacketStep::Sending(id, None));
    stores.update(1, &Vec::from_iter(steps));
    let retained = Vec::from_iter((0..RETAINED_MAX as u16).map(|at| RetainedDelivery {
        id: u16::MAX - at,
        is_exactly_once: at < 9,
        topic: vec![b't'; 255].into(),
    }));
    let steps = retained.iter().cloned().map(PacketStep::SendingRetained);
    stores.update(1, &Vec::from_iter(steps));
    let unsent = UnsentRetained {
        filters: vec![7; UNSENT_FILTERS_MAX],
        after: vec![b't'; 255].into(),
        live_from: Some(9),
    };
    stores.update(
        1,
        &[PacketStep::Unsent(unsent), PacketStep::Rebinding(true)],
    );
    stores.during_checkpoint(|it| _ = it.update(1, &[PacketStep::Released(1)]));
    stores.during_checkpoint(|it| assert_eq!(it.connect(2, resume(None)).retained, retained));
}

#[test]
fn deleting_the_queue_or_the_store_ends_the_session() {
    for (queue, wills) in [(QUEUE, 1), (SESSIONS, 0)] {
        let mut stores = Stores::with_session(Some(5));
        stores.rig.input(Input::Drop { queue });
        assert_eq!(stores.reply(1), LOST);
        assert_eq!(stores.published().len(), wills);
        assert!(stores.is_empty());
    }
}

#[test]
fn session_limit_refuses_only_new_sessions() {
    let mut stores = Stores::with_session(None);
    stores.limit(0, 0);
    assert!(stores.connect(2, resume(None)).is_present);
    stores.disconnect(2, false, Some(0));
    let reply = stores.ask(3, MqttRequest::Connect(resume(None)));
    assert_eq!(reply, Some(MqttReply::Ended(EndReason::Full)));
}

#[test]
fn imported_queue_becomes_the_session_of_its_client() {
    let request = ConnectRequest {
        record: record(60, Some(QUEUE)),
        ..resume(None)
    };
    let connected = Stores::new().connect(1, request);
    assert!(connected.is_present && connected.queue == Some(QUEUE));
}

#[test]
fn restored_session_expires_with_its_queue_and_ignores_an_unwrapped_will() {
    let mut stores = Stores::new();
    let saved = [
        record(1, Some(QUEUE)),
        message("", "will"),
        record(9, Some(QUEUE)),
    ];
    stores.restore(SESSIONS, &saved);
    assert!(stores.after(8999).is_empty() && !stores.has_closed_queue());
    assert!(stores.after(1).is_empty() && stores.has_closed_queue() && stores.is_empty());
}

#[test]
fn cancellation_of_a_will_spares_that_of_a_newer_connection() {
    for (ticket, wills) in [(1, &["will"][..]), (u64::MAX, &[])] {
        let mut stores = Stores::with_session(Some(5));
        stores.disconnect(1, true, None);
        let client_id = Bytes::from_static(CLIENT);
        assert_eq!(
            stores.ask(1, MqttRequest::CancelWill { client_id, ticket }),
            DONE
        );
        stores.fail_over();
        assert_eq!(stores.after(5000), wills);
    }
}

#[test]
fn restored_will_waits_for_its_delay_and_passes_to_a_later_record() {
    let (mut stores, message) = (Stores::new(), &message("", "will"));
    let will = RestoredWill {
        client_id: CLIENT,
        delay: 5,
        message,
    };
    stores.restore(SESSIONS, &[record(1, None), will.encode(), record(9, None)]);
    stores.fail_over();
    assert_eq!(stores.after(4999), NONE);
    assert_eq!(stores.after(1), ["will"]);
    assert!(stores.after(4000).is_empty() && stores.is_empty());
}

#[test]
fn restored_queue_joins_a_newer_session() {
    let mut stores = Stores::new();
    let mut state = stores.connect(1, resume(None));
    stores.restore(SESSIONS, &[record(9, Some(QUEUE))]);
    state.queue = Some(QUEUE);
    assert_eq!(
        stores.ask(1, MqttRequest::Describe),
        Some(MqttReply::Connected(state))
    );
}

#[test]
fn queue_from_a_former_owner_joins_the_session() {
    let mut stores = Stores::new();
    stores.connect(1, resume(None));
    let mut state = stores.connect(2, resume(None));
    assert_eq!(stores.ask(1, adopt()), LOST);
    assert_eq!(stores.ask(1, MqttRequest::Describe), LOST);
    state.queue = Some(QUEUE);
    assert_eq!(
        stores.ask(2, MqttRequest::Describe),
        Some(MqttReply::Connected(state))
    );
}

#[test]
fn queue_of_a_session_that_has_ended_is_closed() {
    let mut stores = Stores::new();
    assert_eq!(stores.ask(1, adopt()), LOST);
    let request = ConnectRequest {
        record: record(60, Some(QUEUE)),
        ..resume(None)
    };
    assert_eq!(stores.connect(2, request), Connected::default());
}

#[test]
fn expiry_of_an_imported_queue_applies_only_without_a_session() {
    for (mut stores, expires) in [(Stores::new(), true), (Stores::with_session(None), false)] {
        let options = QueueOptions {
            expires: Some(100),
            expires_with_session: true,
            ..QueueOptions::default()
        };
        stores.rig.create(QUEUE, &options);
        stores.after(100);
        assert_eq!(stores.has_closed_queue(), expires);
    }
}

#[test]
fn connection_that_ends_without_a_leader_leaves_no_request_behind() {
    let mut stores = Stores::new();
    stores.request(SESSIONS, 1, MqttRequest::Connect(resume(Some(0))));
    stores.request(
        SESSIONS,
        1,
        MqttRequest::Disconnect {
            publishes_will: true,
            record: Bytes::new(),
        },
    );
    assert!(!stores.client.has_holders());
}

#[test]
fn full_backlog_refuses_queries_and_new_connections_but_keeps_the_disconnect_of_an_owner() {
    let mut stores = Stores::new();
    let read = MqttRequest::ReadRetained {
        filter: Bytes::from_static(b"#"),
        after: Bytes::new(),
        live_from: None,
    };
    let disconnect = || MqttRequest::Disconnect {
        publishes_will: true,
        record: Bytes::new(),
    };
    for (connection, request, is_shed) in [
        (1, read, true),
        (1, disconnect(), false),
        (2, MqttRequest::Connect(resume(Some(0))), true),
        (2, disconnect(), true),
    ] {
        let input = Input::Mqtt(Box::new(MqttInput {
            store: SESSIONS,
            owner: owner(connection),
            token: Token(1),
            request,
        }));
        assert_eq!(stores.client.shed(&input, &mut stores.rig.effects), is_shed);
        assert_eq!(stores.reply(connection) == LOST, is_shed);
        assert!(!stores.client.has_holders());
    }
}

impl Stores {
    /// The operator's requests come from this connection number.
    const OPERATOR: u64 = 9;

    fn list(&mut self, query: Query) -> Listing {
        match self.ask(Self::OPERATOR, MqttRequest::Inspect(query)) {
            Some(MqttReply::Listing(listing)) => listing,
            other => panic!("{other:?}"),
        }
    }

    fn summary(&mut self) -> Option<SessionSummary> {
        let query = Query::Clients(vec![Bytes::from_static(CLIENT)]);
        self.list(query).sessions.pop()
    }

    fn evict(&mut self, ticket: u64, ends_session: bool) -> Option<MqttReply> {
        let request = MqttRequest::Evict {
            client_id: Bytes::from_static(CLIENT),
            ticket,
            ends_session,
        };
        self.ask(Self::OPERATOR, request)
    }
}

#[test]
fn evicted_client_keeps_its_session_and_publishes_its_will_once() {
    let mut stores = Stores::with_session(Some(0));
    let before = stores.summary().unwrap();
    assert_eq!(before.connection, Some(owner(1).session));
    for _ in 0..2 {
        assert_eq!(stores.evict(before.ticket, false), DONE);
    }
    assert_eq!(stores.reply(1), Some(MqttReply::Ended(EndReason::Evicted)));
    assert_eq!(stores.published(), ["will"]);
    let after = stores.summary().unwrap();
    assert_eq!((after.connection, after.queue), (None, Some(QUEUE)));
}

#[test]
fn ending_a_session_publishes_its_delayed_will_and_leaves_nothing() {
    let mut stores = Stores::with_session(Some(30));
    stores.disconnect(1, true, None);
    let ticket = stores.summary().unwrap().ticket;
    for _ in 0..2 {
        assert_eq!(stores.evict(ticket, true), DONE);
    }
    assert_eq!(stores.published(), ["will"]);
    assert!(stores.summary().is_none() && stores.is_empty());
}

#[test]
fn delayed_eviction_spares_a_later_connection() {
    let mut stores = Stores::with_session(None);
    let ticket = stores.summary().unwrap().ticket;
    stores.connect(2, resume(None));
    assert_eq!(stores.evict(ticket, true), TAKEN_OVER);
    assert_eq!(stores.summary().unwrap().connection, Some(owner(2).session));
}

#[test]
fn pages_of_sessions_have_each_matching_client_once() {
    let mut stores = Stores::new();
    let ids = Vec::from_iter((0..5000).map(|it| format!("pump-{it:04}")));
    let records = ids.iter().map(|id| {
        let record = SessionRecord {
            client_id: id.as_bytes(),
            expiry: 60,
            queue: None,
        };
        record.encode()
    });
    stores.restore(SESSIONS, &Vec::from_iter(records));
    for (pattern, matches, pages) in [("pump-12*", 100, 3), ("*4999", 1, 10), ("valve*", 0, 1)] {
        let (mut next, mut listed, mut requests) = (Some(Bytes::new()), Vec::new(), 0);
        while let Some(after) = next {
            let (pattern, limit) = (pattern.into(), 40);
            let page = stores.list(Query::Sessions {
                pattern,
                after,
                limit,
            });
            listed.extend(page.sessions.into_iter().map(|it| it.client_id));
            (next, requests) = (page.next, requests + 1);
        }
        assert!(listed.is_sorted_by(|a, b| a < b));
        assert_eq!((listed.len(), requests), (matches, pages), "{pattern}");
    }
}
