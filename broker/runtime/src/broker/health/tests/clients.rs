//! Findings about refused clients, certificates and limits.

use warren_broker_core::client::{SessionInfo, State, Suspension};
use warren_broker_core::definitions::{ParameterKey, ParameterRow, Quota, Quotas, VhostLimits};
use warren_broker_core::endpoint::Peer;
use warren_broker_core::endpoint::rejections::{Rejected, Rejection};
use warren_broker_core::ids::SessionId;

use super::super::assess::GRACE_MS;
use super::super::certificates::Certificate;
use super::super::limits::Usage;
use super::*;
use crate::broker::statistics::rejections::RejectionLog;
use crate::broker::statistics::suspensions::Suspensions;

fn refuse(world: &mut World, node: u64, reason: Rejection, count: u64) {
    let mut log = RejectionLog::default();
    let rejected = Rejected::new(reason, count, "the error");
    log.add(&rejected, "a", format!("meter-{node}"), world.now_ms);
    world.node(node).rejections = log.current(world.now_ms);
}

#[test]
fn repeated_refusals_of_any_reason_name_their_clients_and_fail_no_health_check() {
    for reason in Rejection::ALL {
        let mut world = World::new();
        refuse(&mut world, 1, reason, 9);
        assert_eq!(world.after(1000).findings, []);
        refuse(&mut world, 2, reason, 1);
        let health = world.after(0);
        let finding = &health.findings[0];
        assert_eq!(
            (&*finding.name(), finding.since_ms),
            (reason.name(), START_MS)
        );
        assert_eq!(finding.object.vhost.is_some(), reason.is_of_publish());
        let end = "on n1, n2. Latest error: the error. Latest clients: meter-2, meter-1.";
        assert!(finding.cause.ends_with(end), "{}", finding.cause);
        let is_outage = matches!(reason, Rejection::NodeLimit | Rejection::Unavailable);
        assert_eq!(health.list(|_, _| true).status() == "critical", is_outage);
        assert_eq!(health.cluster_faults().count(), 0);
    }
}

#[test]
fn certificate_is_a_warning_for_14_days_and_only_its_own_expiry_is_critical() {
    let mut world = World::new();
    let in_days = |days: i64| (START_MS / 1000).cast_signed() + days * 86_400;
    for (own, earliest, expected) in [
        (15, 15, ""),
        (13, 13, "certificate-expiring=n2"),
        (90, -1, "certificate-expiring=n2"),
        (-1, -1, "certificate-expired=n2"),
    ] {
        world.node(2).certificates = vec![Certificate {
            listener: "amqps".to_owned(),
            own_expiry: in_days(own),
            earliest_expiry: in_days(earliest),
        }];
        assert_eq!(kinds(&world.after(0).findings), expected);
    }
}

#[test]
fn limit_is_reported_from_90_percent_unless_it_is_zero() {
    let mut world = World::new();
    for name in 0..9 {
        world.declare(
            "a",
            &name.to_string(),
            &QueueRow::durable_classic(ShardId(1)),
        );
    }
    for (limit, expected) in [
        (11, ""),
        (10, "limit-near=max-queues"),
        (9, "limit-reached=max-queues"),
        (0, ""),
    ] {
        let limits = VhostLimits {
            connections_max: None,
            queues_max: Some(limit),
            ..VhostLimits::default()
        };
        let row = ParameterRow::new(limits.to_table());
        world.put(ParameterKey::limits("a").encode(), row.encode());
        assert_eq!(kinds(&world.after(0).findings), expected);
    }
    world.node(3).connections = Usage::of((95, 100));
    assert_eq!(
        kinds(&world.after(0).findings),
        "limit-near=connection_max of n3"
    );
}

#[test]
fn rare_temporary_refusals_are_critical_only_with_a_failing_provider() {
    for (count, problems, expected) in [(10, 0, false), (100, 0, true), (10, 1, true)] {
        let mut world = World::new();
        world.node(1).connections = Usage::of((100_000, 1_000_000));
        world.node(1).auth_problems = vec!["ldap: no response".to_owned(); problems];
        refuse(&mut world, 1, Rejection::Unavailable, count);
        let health = world.after(0);
        assert_eq!(health.list(|_, _| true).status() == "critical", expected);
    }
}

#[test]
fn suspended_subscriptions_are_reported_until_their_clients_are_permitted_or_gone() {
    let peer = Peer {
        address: [192, 0, 2, 1].into(),
        port: 1,
        tls: false,
    };
    let client = |state, stops_all: Option<bool>| SessionInfo {
        state,
        client_id: Some("d1".into()),
        suspension: stops_all.map(|stops_all| {
            let filter = "commands/#".into();
            Box::new(Suspension { filter, stops_all })
        }),
        ..SessionInfo::closed(peer, "ann".into(), "a".into())
    };
    let (mut world, mut log) = (World::new(), Suspensions::default());
    log.enter(SessionId(1), &client(State::Running, Some(false)));
    log.enter(SessionId(2), &client(State::Running, Some(true)));
    (1..=2).for_each(|node| world.node(node).suspensions = log.by_vhost());
    let health = world.after(0);
    assert_eq!(health.findings[0].object.vhost.as_deref(), Some("a"));
    assert_eq!(
        health.findings[0].cause,
        "Connected MQTT clients with a suspended subscription: 4. Of those, clients that receive \
         no messages at all: 2. For example, client 'd1' of user 'ann' may not read 'commands/#'."
    );
    log.enter(SessionId(1), &client(State::Running, None));
    log.enter(SessionId(2), &client(State::Closed, Some(true)));
    (1..=2).for_each(|node| world.node(node).suspensions = log.by_vhost());
    assert_eq!(world.after(0).findings, []);
}

#[test]
fn remedy_for_a_full_vhost_is_to_remove_messages() {
    let mut world = World::new();
    world.declare("a", "q", &QueueRow::durable_classic(ShardId(1)));
    let limits = VhostLimits {
        quotas: Quotas::default().with(Quota::StoredBytes, Some(100)),
        ..VhostLimits::default()
    };
    let row = ParameterRow::new(limits.to_table());
    world.put(ParameterKey::limits("a").encode(), row.encode());
    world.node(1).stored_bytes.insert("a".to_owned(), 100);
    let findings = world.after(0).findings;
    assert_eq!(kinds(&findings), "limit-reached=max-stored-bytes");
    assert!(findings[0].remedy.starts_with("Consume or purge"));
}

#[test]
fn import_is_reported_if_it_stays_unfinished() {
    let mut world = World::new();
    world.declare("a", "q", &QueueRow::durable_classic(ShardId(1)));
    let marker = ParameterKey::unfinished_import("a", "parts").encode();
    world.put(marker, ParameterRow::new(true).encode());
    assert_eq!(world.after(0).findings, []);
    let findings = world.after(GRACE_MS).findings;
    assert_eq!(kinds(&findings), "import-unfinished=import");
}
