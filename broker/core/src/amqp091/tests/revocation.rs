//! Deleting vhosts, users and permissions while clients are connected.

use warren_cluster_core::rows::{Change, RowKey, Version, Write};

use warren_protocol::methods::{BasicAck, ConnectionOpen, ConnectionTuneOk};
use warren_protocol::preamble::PROTOCOL_HEADER;

use super::consumers::{basic_get, consume};
use super::world::{HOME, World, short};
use crate::definitions::{Owner, QueueKey, RowStore, UserKey, VhostKey};
use crate::endpoint::event::{Deletion, Event};
use crate::operations::users::{self, Secret};
use crate::topology::Topology;

fn deleted(row: RowKey, version: Version) -> Event {
    let change = Change {
        row,
        value: None,
        version,
    };
    Event::Deleted(
        Deletion::of(&change, &Topology::new(0))
            .into_iter()
            .collect(),
    )
}

#[test]
fn deleting_a_vhost_or_user_closes_its_connections() {
    let (vhost, user) = (VhostKey { name: "/" }, UserKey { name: "guest" });
    for (row, text) in [
        (vhost.encode(), "vhost '/' is deleted"),
        (user.encode(), "user 'guest' is deleted"),
    ] {
        let mut world = World::new();
        let client = world.connect();
        let before = world.topology.version(RowStore::Replicated);
        let now = Version(before.0 + 1);
        let name = b"q1";
        for other in [
            VhostKey { name: "closed" }.encode(),
            UserKey { name: "/" }.encode(),
            QueueKey { vhost: "/", name }.encode(),
        ] {
            world.event(client, deleted(other, now));
        }
        // The client connected after this deletion, to a new object with the same name.
        world.event(client, deleted(row.clone(), before));
        assert!(world.said(client).is_empty());
        world.write(Write::Delete { row });
        let close = format!(
            "0 connection.close(reply_code=320, reply_text=\"CONNECTION_FORCED - {text}\", \
             class_id=0, method_id=0)"
        );
        assert_eq!(world.said(client), [close]);
    }
}

/// Sets the same password with another salt, so that clients can still log in.
pub(super) fn change_password(world: &mut World, user: &str, salt: u8, disconnect: bool) {
    let algorithm = world.topology.password_hashing();
    let secret = Secret::new(algorithm, [salt; 16], "guest").expect("a password");
    let change = users::set_password(&world.topology, user, &secret, disconnect);
    world.transact(&change.expect("there is such a user"));
}

#[test]
fn password_change_closes_connections_only_on_request() {
    let mut world = World::new();
    world.user("ann", ".*");
    let [client, ann] = [world.connect(), world.connect_as("ann")];
    change_password(&mut world, "guest", 1, false);
    assert!(world.said(client).is_empty());
    change_password(&mut world, "guest", 2, true);
    let close = "0 connection.close(reply_code=320, reply_text=\"CONNECTION_FORCED - password of \
                 user 'guest' was changed\", class_id=0, method_id=0)";
    assert_eq!(world.said(client), [close]);
    assert!(world.said(ann).is_empty());
    // The permissions stay, and the new password is accepted.
    let client = world.connect();
    world.publish(client, 1, "q1", "x");
    assert!(world.said(client).is_empty());
}

#[test]
fn password_cache_is_cleared_only_by_a_password_change() {
    let mut world = World::new();
    let is_known = |world: &World| {
        let guest = world.topology.user("guest").expect("is there");
        guest.proof.matches(&[1; 16])
    };
    let guest = world.topology.user("guest").expect("is there");
    guest.proof.store([1; 16]);
    let change = users::set_tags(&world.topology, "guest", &["monitoring".to_owned()]);
    world.transact(&change.expect("there is such a user"));
    assert!(is_known(&world));
    change_password(&mut world, "guest", 1, false);
    assert!(!is_known(&world));
}

#[test]
fn password_change_during_the_handshake_refuses_the_connection() {
    let mut world = World::new();
    let client = world.accept();
    world.bytes(client, &PROTOCOL_HEADER);
    world.start_ok(client, "guest", "guest");
    let tune_ok = ConnectionTuneOk {
        channel_max: 1,
        frame_max: 8192,
        heartbeat: 0,
    };
    world.send(client, 0, tune_ok);
    change_password(&mut world, "guest", 1, true);
    world.said(client);
    let virtual_host = short("/");
    world.send(client, 0, ConnectionOpen { virtual_host });
    let said = world.said(client);
    assert!(said[0].contains("password of user 'guest'"), "{said:?}");
}

#[test]
fn declare_that_completes_after_a_fence_closes_the_connection() {
    let mut world = World::new();
    let [client, other] = [world.connect(), world.connect()];
    let owner = Owner {
        session: world.session(client).id(),
        node: HOME.node,
        incarnation: HOME.incarnation - 1,
    };
    world.queue_of("late", 1, Some(owner));
    let said = world.said(client);
    assert_eq!(said.len(), 1, "{said:?}");
    assert!(said[0].contains("node was fenced"), "{said:?}");
    assert!(world.said(other).is_empty());
}

#[test]
fn losing_read_permission_cancels_the_consumer_but_allows_acks() {
    let mut world = World::new();
    world.user("reader", "^q");
    let [client, other] = [world.connect_as("reader"), world.connect()];
    world.send(client, 1, consume("q1", "first", false));
    world.send(client, 1, consume("q2", "second", false));
    world.publish(other, 1, "q1", "one");
    let said = world.said(client);
    assert!(said.iter().any(|it| it.ends_with("= one")), "{said:?}");
    world.user("reader", "^q2$");
    let cancel = "1 basic.cancel(consumer_tag=\"first\", nowait=true)";
    assert_eq!(world.said(client), [cancel]);
    world.publish(other, 1, "q1", "more");
    assert!(world.said(client).is_empty(), "nothing more comes");
    let (delivery_tag, multiple) = (1, false);
    let ack = BasicAck {
        delivery_tag,
        multiple,
    };
    world.send(client, 1, ack);
    world.send(other, 1, basic_get("q1", true));
    let said = world.said(other);
    assert!(said[0].ends_with("message_count=0) = more"), "{said:?}");
    // The other consumer continues.
    world.publish(other, 1, "q2", "two");
    let said = world.said(client);
    assert!(said[0].ends_with("= two"), "{said:?}");
}

#[test]
fn revoked_no_ack_consumer_receives_messages_that_are_already_settled() {
    let mut world = World::new();
    world.user("reader", "^q");
    let [client, other] = [world.connect_as("reader"), world.connect()];
    world.send(client, 1, consume("q1", "first", true));
    world.said(client);
    world.publish(other, 1, "q1", "one");
    world.user("reader", "^$");
    let said = world.said(client);
    assert_eq!(said.len(), 2, "{said:?}");
    assert!(said[0].ends_with("= one"), "{said:?}");
    assert!(said[1].contains("basic.cancel("), "{said:?}");
    world.publish(other, 1, "q1", "two");
    assert!(world.said(client).is_empty());
}
