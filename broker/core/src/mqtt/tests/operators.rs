//! Tests bans, traces, and the lists of sessions that operators see.

use super::rig::*;
use crate::client::Direction;
use crate::definitions::mqtt::CLIENT_ID_BYTES_MAX;
use crate::definitions::{ClientRule, RuleKind, Selector};
use crate::mqtt::inspect::{self, IdRange};
use crate::operations::client_rules::{self, BAN_SECONDS_MAX, TRACES_MAX, WIDE_BANS_PER_VHOST_MAX};
use crate::operations::{Refusal, vhosts};

const NOW: u64 = 1_000_000;
const ALL: IdRange<'static> = IdRange {
    pattern: b"*",
    after: b"",
    last: None,
    limit: 100,
};

fn rig() -> Rig {
    let mut rig = Rig::new();
    rig.world.endpoint_options().clock = || NOW;
    rig
}

fn rule(kind: RuleKind, type_name: &str, value: &str) -> ClientRule {
    ClientRule {
        kind,
        vhost: "/".to_owned(),
        selector: Selector::parse(type_name, value).unwrap(),
        reason: String::new(),
        user: "operator".to_owned(),
        created_ms: NOW,
        expires_ms: NOW + 1000,
    }
}

fn expired(rule: ClientRule) -> ClientRule {
    ClientRule {
        created_ms: NOW - 1,
        expires_ms: NOW,
        ..rule
    }
}

impl Rig {
    fn set(&mut self, rule: &ClientRule) -> Result<(), Refusal> {
        let transaction = client_rules::set(&self.world.topology, rule)?;
        self.world.transact(&transaction);
        Ok(())
    }

    fn rules(&self, kind: RuleKind) -> usize {
        let vhost = self.world.topology.vhost("/").unwrap();
        vhost.client_rules(kind).iter().count()
    }

    /// Takes the traced packets that the server has not sent itself.
    fn traced(&mut self, client: usize) -> Vec<String> {
        let traced = self.world.session(client).take_traced();
        let packets = traced.into_iter().flat_map(|it| it.packets);
        let received = packets.filter(|it| it.direction != Direction::Sent);
        let texts = received.map(|it| format!("{} {}", it.name, it.details));
        texts.collect()
    }

    fn subscribers(&self, filter: &str, range: IdRange<'_>) -> Vec<bytes::Bytes> {
        let vhost = self.world.topology.vhost("/").unwrap();
        inspect::subscribers(vhost, filter, range, &self.options)
    }
}

#[test]
fn ban_disconnects_and_refuses_only_matching_clients() {
    for (type_name, value) in [
        ("client-id", "pump-1"),
        ("client-id-pattern", "pump-*"),
        ("user", "device"),
    ] {
        let mut rig = rig();
        rig.world.user("device", ".*");
        let pump = as_user("device", persistent("pump-1"));
        let (banned, other) = (rig.connect(pump), rig.connect(clean(V5, "valve")));
        let ban = rule(RuleKind::Ban, type_name, value);
        rig.set(&ban).unwrap();
        rig.expect(banned, &["DISCONNECT 0x98", "closed"]);
        rig.expect(other, &[]);
        rig.expect_refusal(pump, 0x8a);
        rig.expect_refusal(as_user("device", clean(V311, "pump-1")), 0x87);
        rig.set(&expired(ban)).unwrap();
        let again = rig.open(pump);
        rig.expect(again, &["CONNACK present"]);
    }
}

#[test]
fn banned_user_cannot_take_over_a_session() {
    let mut rig = rig();
    rig.world.user("thief", ".*");
    rig.set(&rule(RuleKind::Ban, "user", "thief")).unwrap();
    let owner = rig.connect(persistent("pump"));
    rig.expect_refusal(as_user("thief", persistent("pump")), 0x8a);
    rig.expect(owner, &[]);
}

#[test]
fn rules_have_limits_and_expired_ones_make_room() {
    let mut rig = rig();
    for (kind, type_name, limit) in [
        (RuleKind::Ban, "client-id-pattern", WIDE_BANS_PER_VHOST_MAX),
        (RuleKind::Trace, "client-id", TRACES_MAX),
    ] {
        let numbered = |number: usize| rule(kind, type_name, &number.to_string());
        (0..limit).for_each(|it| rig.set(&numbered(it)).unwrap());
        assert!(rig.set(&numbered(limit)).is_err());
        rig.set(&expired(numbered(0))).unwrap();
        rig.set(&numbered(limit)).unwrap();
        assert_eq!(rig.rules(kind), limit);
    }
    let endless = ClientRule {
        expires_ms: NOW + BAN_SECONDS_MAX * 1000 + 1,
        ..rule(RuleKind::Ban, "user", "a")
    };
    assert!(rig.set(&endless).is_err());
    assert!(rig.set(&rule(RuleKind::Trace, "user", "a")).is_err());
}

#[test]
fn deleting_a_vhost_leaves_no_row_of_its_rules() {
    let mut rig = rig();
    let ban = ClientRule {
        vhost: "closed".to_owned(),
        ..rule(RuleKind::Ban, "address", "10.0.0.0/8")
    };
    rig.set(&ban).unwrap();
    let transactions = vhosts::delete(&rig.world.topology, "closed");
    let mut writes = transactions.iter().flat_map(|it| &it.writes);
    let row = ban.row_key();
    assert!(writes.any(|it| *it == warren_cluster_core::rows::Write::Delete { row: row.clone() }));
}

#[test]
fn trace_shows_no_credentials_payloads_or_values_of_properties() {
    let mut rig = rig();
    rig.set(&rule(RuleKind::Trace, "client-id", "pump"))
        .unwrap();
    let list = [
        Property::User("authorization", "secret"),
        Property::CorrelationData(b"secret"),
    ];
    let client = rig.connect(as_user("guest", clean_with("pump", &list[..1])));
    let publish = Publish {
        properties: properties(&list),
        ..message("a/b", "secret", 1)
    };
    rig.publish(client, publish);
    rig.world.disconnect(client);
    assert_eq!(
        rig.traced(client),
        [
            "CONNECT version=5.0 keep_alive=0 clean_start has_user has_password \
             user_property=\"authorization\"",
            "PUBLISH topic=\"a/b\" qos=1 id=1 payload_bytes=6 user_property=\"authorization\"",
            "CLOSED ",
        ]
    );
}

#[test]
fn trace_starts_and_stops_on_an_open_connection() {
    let mut rig = rig();
    let (pump, other) = (rig.connect(clean(V5, "pump")), rig.connect(clean(V5, "x")));
    let trace = rule(RuleKind::Trace, "client-id", "pump");
    rig.set(&trace).unwrap();
    let ping = Packet::PingReq.to_vec(V5);
    rig.world.bytes_without_reading(pump, &ping);
    let packets = rig.world.session(pump).take_traced().unwrap().packets;
    let seen = Vec::from_iter(packets.iter().map(|it| (it.direction, it.name, it.bytes)));
    assert_eq!(
        seen,
        [
            (Direction::Received, "PINGREQ", 2),
            (Direction::Sent, "PINGRESP", 2)
        ]
    );
    rig.set(&expired(trace)).unwrap();
    for client in [pump, other] {
        rig.send(client, Packet::PingReq);
        assert!(rig.world.session(client).take_traced().is_none());
    }
}

#[test]
fn search_by_topic_finds_clean_persistent_and_shared_subscribers_in_pages() {
    let mut rig = rig();
    rig.subscriber(clean(V5, "a"), "site/+/state", 0);
    rig.subscriber(persistent("a1"), "site/7/#", 1);
    rig.subscriber(persistent("b"), "$share/g/site/8/state", 1);
    rig.subscriber(clean(V311, "c"), "site/*/state", 1);
    rig.subscriber(persistent("d"), "site.7/state", 1);
    assert_eq!(rig.subscribers("site/7/state", ALL), ["a", "a1"]);
    assert_eq!(rig.subscribers("site/#", ALL), ["a", "a1", "b", "c"]);
    assert_eq!(rig.subscribers("$share/g/#", ALL), ["b"]);
    assert_eq!(rig.subscribers("site.7/+", ALL), ["d"]);
    let page = IdRange {
        after: b"a",
        limit: 2,
        ..ALL
    };
    assert_eq!(rig.subscribers("#", page), ["a1", "b"]);
    let (topology, is_known) = (&rig.world.topology, |_: &_| false);
    let vhost = topology.vhost("/").unwrap();
    let ids = inspect::clients_with_queue(vhost, ALL, is_known);
    assert_eq!(ids, ["a1", "b", "d"]);
    let queue = inspect::persistent_queue(vhost, b"b").unwrap();
    let listed = inspect::subscriptions(vhost, queue, &rig.options);
    assert_eq!(&*listed[0].filter, "$share/g/site/8/state");
}

#[test]
fn search_by_topic_finds_clean_sessions_whose_ids_do_not_fit_into_a_queue_name() {
    let mut rig = rig();
    let ids = [214, 215, CLIENT_ID_BYTES_MAX].map(|it| "x".repeat(it));
    for id in &ids {
        rig.subscriber(clean(V5, id), "t", 0);
    }
    assert_eq!(rig.subscribers("t", ALL), ids);
}
