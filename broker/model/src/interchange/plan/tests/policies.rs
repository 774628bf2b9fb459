//! Tests the import of policies, including the mirroring policies of older RabbitMQ versions.

use warren_cluster_core::rows::Write;

use super::*;
use crate::definitions::{PolicyKey, PolicyKind, PolicyRow};

/// In RabbitMQ 3 the classic queue had no TTL, because `ha-all` was the policy that applied to it.
#[test]
fn mirroring_policy_still_overrides_policies_of_lower_priority() {
    let policy = |name: &str, priority: u8, definition: &str| {
        format!(
            r#"{{"name":"{name}","vhost":"/","pattern":"","priority":{priority},
                "definition":{{{definition}}}}}"#
        )
    };
    let file = |policies: &[String]| {
        let queues = r#"{"name":"c","vhost":"/"},{"name":"q","vhost":"/","type":"quorum"}"#;
        let policies = policies.join(",");
        format!(r#"{{"vhosts":[{{"name":"/"}}],"queues":[{queues}],"policies":[{policies}]}}"#)
    };
    let lives = |policies: &[String]| {
        let mut world = World::new();
        let plan = world.import(&read(&file(policies)), &OPTIONS);
        assert_eq!(plan.blocked, []);
        let vhost = world.topology.vhost("/").expect("it was made");
        let lives = [b"c", b"q"].map(|name| {
            let queue = vhost.queue(name).expect("it was made");
            world.topology.options(queue).message_ttl
        });
        (lives, plan.notes.lines())
    };
    let ttl = || policy("ttl", 1, r#""message-ttl":1000"#);
    let mirrors = r#""ha-mode":"all","queue-master-locator":"min-masters""#;
    let (found, notes) = lives(&[ttl(), policy("ha-all", 2, mirrors)]);
    assert_eq!(found, [None, Some(1000)]);
    let note = "policy 'ha-all': skipped mirroring keys such as 'ha-mode', because all durable \
                queues are replicated; the policy's only remaining effect is to override policies \
                with a lower priority";
    assert_eq!(notes, [note]);
    // RabbitMQ picks any policy of equal priority. With a lower priority, `ha-all` never applied.
    for priority in [0, 1] {
        let (found, _) = lives(&[ttl(), policy("ha-all", priority, mirrors)]);
        assert_eq!(found, [Some(1000); 2], "{priority}");
    }
    let both = r#""queue-master-locator":"min-masters","message-ttl":5"#;
    assert_eq!(lives(&[policy("both", 0, both)]).0, [Some(5); 2]);
}

#[test]
fn mirroring_operator_policy_still_overrides_those_of_lower_priority() {
    let policy = |name: &str, priority: u8, definition: &str| {
        format!(
            r#"{{"name":"{name}","vhost":"/","component":"operator_policy","value":{{
                "pattern":"","priority":{priority},"definition":{{{definition}}}}}}}"#
        )
    };
    let (ttl, mirrors) = (r#""message-ttl":1000"#, r#""ha-mode":"all""#);
    let policies = [policy("ttl", 0, ttl), policy("ha", 1, mirrors)].join(",");
    let json = format!(
        r#"{{"queues":[{{"name":"q","vhost":"/","type":"quorum"}}],"parameters":[{policies}]}}"#
    );
    let mut world = World::with(r#"{"vhosts":[{"name":"/"}],"queues":[{"name":"c","vhost":"/"}]}"#);
    assert_eq!(world.import(&read(&json), &OPTIONS).blocked, []);
    let vhost = world.topology.vhost("/").expect("it is there");
    let lives = |name: &[u8]| {
        let queue = vhost.queue(name).expect("it is there");
        world.topology.options(queue).message_ttl
    };
    assert_eq!((lives(b"c"), lives(b"q")), (None, Some(1000)));
}

/// A pattern that matches every name and costs about 270 KiB per look-ahead.
fn costly(look_aheads: usize) -> String {
    "(?!.{2000}a)".repeat(look_aheads)
}

#[test]
fn policies_beyond_the_budget_of_their_vhost_are_not_imported() {
    let policies = Vec::from_iter((0..25).map(|number| {
        serde_json::json!({
            "name": format!("p{number}"), "vhost": "/", "pattern": costly(7),
            "definition": { "message-ttl": 1 },
        })
    }));
    let file = serde_json::json!({ "vhosts": [{ "name": "/" }], "policies": policies });
    let mut world = World::new();
    for _ in 0..2 {
        world.import(&read(&file.to_string()), &OPTIONS);
        let vhost = world.topology.vhost("/").expect("was created");
        assert_eq!(vhost.policies().iter().count(), 17);
    }
}

#[test]
fn stored_policies_above_the_budget_stay_in_effect_or_are_reported() {
    let mut world = World::with(r#"{"vhosts":[{"name":"/"}],"queues":[{"name":"q","vhost":"/"}]}"#);
    let mut store = |name: &str, look_aheads, priority| {
        let row = PolicyKey {
            vhost: "/",
            kind: PolicyKind::User,
            name,
        }
        .encode();
        let policy = PolicyRow {
            pattern: costly(look_aheads),
            priority,
            ..PolicyRow::default()
        };
        let writes = vec![Write::Put {
            row,
            value: policy.encode(),
        }];
        world.commit(
            RowStore::Replicated,
            &Transaction {
                preconditions: Vec::new(),
                writes,
            },
        );
        let vhost = world.topology.vhost("/").expect("exists");
        let [applied, _] = vhost.policy_names(vhost.queue(b"q").expect("exists"));
        assert_eq!(applied, Some("large"));
        world.topology.disabled_patterns()
    };
    assert!(store("large", 20, 1).is_empty());
    assert_eq!(store("huge", 1100, 2), ["policy 'huge' in vhost '/'"]);
    assert!(store("huge", 1, 0).is_empty());
    for number in 0..6 {
        assert!(store(&format!("p{number}"), 55 - number, 0).is_empty());
    }
    assert_eq!(store("last", 49, 0), ["policy 'p0' in vhost '/'"]);
    assert!(store("last", 1, 0).is_empty());
}

#[test]
fn warrens_own_file_keeps_mirroring_keys() {
    let file = read(
        r#"{"policies":[{"name":"ha","vhost":"/","pattern":"","definition":{"ha-mode":"all"}}],
            "product_name":"Warren"}"#,
    );
    let policy = file.contents["/"]
        .policies
        .values()
        .next()
        .expect("was read");
    assert_eq!(policy.definition.get("ha-mode"), Some(&"all".into()));
}
