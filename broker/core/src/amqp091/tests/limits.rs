//! The limits of vhosts and users.

use warren_protocol::methods::{
    ChannelClose, ChannelOpen, ConnectionOpen, ConnectionTuneOk, QueueDeclare,
};
use warren_protocol::preamble::PROTOCOL_HEADER;
use warren_protocol::{FieldTable, ShortStr, Table};

use super::world::{World, connection_close, short};
use crate::definitions::{ParameterKey, ParameterRow, UserKey, UserLimits, VhostLimits};

fn world(vhost: VhostLimits, user: UserLimits) -> World {
    let mut world = World::new();
    let row = ParameterRow::new(vhost.to_table());
    world.put(ParameterKey::limits("/").encode(), row.encode());
    let mut row = world.topology.user("guest").expect("there").row.clone();
    row.limits = user;
    world.put(UserKey { name: "guest" }.encode(), row.encode());
    world
}

/// Opens a connection, and returns the client and the reply to connection.open.
pub(super) fn open(world: &mut World) -> (usize, String) {
    let client = world.accept();
    world.bytes(client, &PROTOCOL_HEADER);
    world.start_ok(client, "guest", "guest");
    let tune_ok = ConnectionTuneOk {
        channel_max: 2047,
        frame_max: 131_072,
        heartbeat: 0,
    };
    world.send(client, 0, tune_ok);
    let virtual_host = ShortStr::from_static("/");
    world.said(client);
    world.send(client, 0, ConnectionOpen { virtual_host });
    let said = world.said(client).concat();
    (client, said)
}

#[test]
fn connections_beyond_the_limit_are_refused() {
    let some = |most| VhostLimits {
        connections_max: Some(most),
        queues_max: None,
        ..VhostLimits::default()
    };
    let of_user = |most| UserLimits {
        connections_max: Some(most),
        channels_max: None,
        ..UserLimits::default()
    };
    let none = (VhostLimits::default(), UserLimits::default());
    for (vhost, user, text) in [
        (
            some(2),
            none.1,
            "access to vhost '/' refused for user 'guest': connection limit (2) is reached",
        ),
        (
            none.0,
            of_user(2),
            "connection refused for user 'guest': user connection limit (2) is reached",
        ),
    ] {
        let mut world = world(vhost, user);
        let (first, said) = open(&mut world);
        assert_eq!(said, "0 connection.open-ok()");
        let (second, _) = open(&mut world);
        let (_, said) = open(&mut world);
        assert!(said.contains(&format!("NOT_ALLOWED - {text}")), "{said}");
        // A graceful close and a lost socket both free the slot.
        let close = connection_close();
        world.send(first, 0, close);
        assert_eq!(open(&mut world).1, "0 connection.open-ok()");
        world.disconnect(second);
        assert_eq!(open(&mut world).1, "0 connection.open-ok()");
        assert!(open(&mut world).1.contains("530"));
    }
    let mut closed = world(some(0), none.1);
    assert!(open(&mut closed).1.contains("connection limit (0)"));
}

#[test]
fn counted_connection_opens_when_all_nodes_know_of_it_or_after_a_timeout() {
    let limits = UserLimits {
        connections_max: Some(5),
        channels_max: None,
        ..UserLimits::default()
    };
    let mut world = world(VhostLimits::default(), limits);
    world.hold = true;
    let (first, said) = open(&mut world);
    assert_eq!(said, "");
    world.release();
    assert_eq!(world.said(first), ["0 connection.open-ok()"]);
    world.hold = true;
    let (second, _) = open(&mut world);
    world.wait_ms(2000);
    assert_eq!(world.said(second), ["0 connection.open-ok()"]);
    world.release();
    assert_eq!(world.said(second), [""; 0]);
}

#[test]
fn channel_limit_of_a_user_spans_its_connections() {
    let limits = UserLimits {
        connections_max: None,
        channels_max: Some(3),
        ..UserLimits::default()
    };
    let mut world = world(VhostLimits::default(), limits);
    let (first, _) = open(&mut world);
    let (second, _) = open(&mut world);
    for (client, channel) in [(first, 1), (first, 2), (second, 1)] {
        world.send(client, channel, ChannelOpen);
        assert!(world.said(client).concat().contains("open-ok"));
    }
    let close = ChannelClose {
        reply_code: 200,
        reply_text: short("bye"),
        class_id: 0,
        method_id: 0,
    };
    world.send(first, 2, close);
    world.said(first);
    world.send(second, 2, ChannelOpen);
    assert!(world.said(second).concat().contains("open-ok"));
    world.send(first, 3, ChannelOpen);
    let said = world.said(first).concat();
    let text = "NOT_ALLOWED - number of channels opened for user 'guest' has reached the maximum \
                allowed user limit of (3)";
    assert!(said.contains(text), "{said}");
}

#[test]
fn queues_beyond_the_vhost_limit_are_refused() {
    let limits = VhostLimits {
        connections_max: None,
        queues_max: Some(1),
        ..VhostLimits::default()
    };
    let mut world = world(limits, UserLimits::default());
    let before = world.topology.vhost("/").expect("there").queues().len() as u64;
    let row = ParameterRow::new(
        VhostLimits {
            queues_max: Some(before + 1),
            ..limits
        }
        .to_table(),
    );
    world.put(ParameterKey::limits("/").encode(), row.encode());
    let client = world.connect();
    let mut declare = |queue: &str| {
        let declare = QueueDeclare {
            queue: short(queue),
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments: Table::from_raw(&[]),
        };
        world.send(client, 1, declare);
        world.said(client).concat()
    };
    assert!(declare("new").contains("declare-ok"));
    assert!(declare("new").contains("declare-ok"), "it is there");
    let said = declare("newer");
    let text = format!(
        "PRECONDITION_FAILED - cannot declare queue 'newer': queue limit in vhost '/' ({}) is \
         reached",
        before + 1
    );
    assert!(said.contains(&text), "{said}");
}

#[test]
fn new_limit_counts_the_connections_that_are_already_open() {
    let connections_max = Some(2);
    for is_of_user in [false, true] {
        let mut world = world(VhostLimits::default(), UserLimits::default());
        let [first, _, closed] = [(); 3].map(|()| open(&mut world).0);
        world.disconnect(closed);
        if is_of_user {
            let mut row = world.topology.user("guest").expect("exists").row.clone();
            row.limits.connections_max = connections_max;
            world.put(UserKey { name: "guest" }.encode(), row.encode());
        } else {
            let limits = VhostLimits {
                connections_max,
                queues_max: None,
                ..VhostLimits::default()
            };
            let row = ParameterRow::new(limits.to_table());
            world.put(ParameterKey::limits("/").encode(), row.encode());
        }
        world.release();
        let (refused, said) = open(&mut world);
        assert!(said.contains("connection limit (2)"), "{said}");
        assert_eq!(world.take_rejected(refused), ["limit 1"]);
        world.disconnect(first);
        assert_eq!(open(&mut world).1, "0 connection.open-ok()");
    }
}

#[test]
fn negative_limits_read_back_and_neither_refuse_nor_count_a_connection() {
    let unlimited = |[first, second]: [&'static str; 2]| {
        FieldTable::new().with(first, -1_i64).with(second, -1_i64)
    };
    let of_vhost = unlimited(VhostLimits::NAMES);
    let of_user = unlimited(UserLimits::NAMES);
    let mut world = world(
        VhostLimits::of_table(&of_vhost),
        UserLimits::of_table(&of_user),
    );
    let vhost = world.topology.vhost("/").expect("exists");
    assert_eq!(vhost.limits().to_table(), of_vhost);
    let user = world.topology.user("guest").expect("exists");
    assert_eq!(user.row.limits.to_table(), of_user);
    assert_eq!(open(&mut world).1, "0 connection.open-ok()");
    assert_eq!(world.topology.open_in_vhost("/").connections, 0);
}
