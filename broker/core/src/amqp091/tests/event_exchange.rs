//! The events that are published to `amq.rabbitmq.event`.

use warren_cluster_core::rows::{Transaction, Write};
use warren_protocol::methods::{
    BasicCancel, ConnectionOpen, ConnectionTuneOk, ExchangeDeclare, QueueBind, QueueDelete,
};
use warren_protocol::preamble::PROTOCOL_HEADER;
use warren_protocol::{FieldTable, FieldValue, Table};

use super::dead_letters::{get, world};
use super::delivery_order::consume;
use super::revocation::change_password;
use super::world::{World, short};
use crate::amqp091::Session;
use crate::client::TlsDetails;
use crate::definitions::{Author, ParameterKey, ParameterRow, UserKey, VhostKey, VhostRow};
use crate::protocol::Protocol;

fn bind(world: &mut World, client: usize, key: &str) {
    let bind = QueueBind {
        queue: short("events"),
        exchange: short("amq.rabbitmq.event"),
        routing_key: short(key),
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    world.send(client, 1, bind);
    assert_eq!(world.said(client), ["1 queue.bind-ok()"]);
}

/// Takes all queued events, and returns the value of this header in each.
fn told(world: &mut World, client: usize, name: &str) -> Vec<String> {
    let next = || get(world, client, "events");
    let headers = std::iter::from_fn(next).map(|(headers, _)| headers);
    let text = |headers: FieldTable| {
        assert!(headers.get("timestamp_in_ms").is_some());
        let text = headers.get(name).and_then(FieldValue::as_str);
        text.unwrap_or_default().to_owned()
    };
    headers.map(text).collect()
}

#[test]
fn repeated_declare_publishes_one_event() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "exchange.*");
    let declare = ExchangeDeclare {
        exchange: short("x"),
        kind: short("topic"),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    for _ in 0..2 {
        world.send(client, 1, declare);
    }
    assert_eq!(world.said(client).len(), 2);
    assert_eq!(told(&mut world, client, "type"), ["topic"], "once");
}

#[test]
fn password_change_does_not_publish_user_deleted() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    world.user("ann", ".*");
    bind(&mut world, client, "user.deleted");
    change_password(&mut world, "ann", 1, true);
    assert!(told(&mut world, client, "name").is_empty());
    bind(&mut world, client, "user.password.changed");
    change_password(&mut world, "ann", 2, true);
    assert_eq!(told(&mut world, client, "name"), ["ann"]);
}

#[test]
fn connections_channels_and_consumers_publish_events() {
    let (mut world, client) = world(&[("events", FieldTable::new()), ("q", FieldTable::new())]);
    for key in ["connection.*", "channel.*", "consumer.*", "user.#"] {
        bind(&mut world, client, key);
    }
    let other = world.connect();
    consume(&mut world, other, "q", &FieldTable::new());
    world.said(other);
    let cancel = BasicCancel {
        consumer_tag: short("t"),
        nowait: false,
    };
    world.send(other, 1, cancel);
    world.said(other);
    consume(&mut world, other, "q", &FieldTable::new());
    world.said(other);
    world.disconnect(other);
    let consumers = told(&mut world, client, "consumer_tag");
    // The login, connection and channel; the first consumer's start and end; the second consumer's
    // start and end; the end of the channel and of the connection.
    let expected = ["", "", "", "t", "t", "t", "t", "", ""];
    assert_eq!(consumers, expected);
}

#[test]
fn events_of_clients_name_their_user() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "channel.created");
    world.connect();
    let users = told(&mut world, client, "user_who_performed_action");
    assert_eq!(users, ["guest"]);
}

/// Connects a client through the node's port 5671, with a certificate.
fn connect_with_certificate(world: &mut World) -> usize {
    let client = world.accept_with(Protocol::Amqp091, |mut client| {
        let tls = TlsDetails {
            subject: "CN=pump".into(),
            ..TlsDetails::default()
        };
        let local = "[::ffff:10.0.0.1]:5671".parse().expect("an address");
        client.describe_socket(local, Some(tls));
        Session::new(client)
    });
    world.bytes(client, &PROTOCOL_HEADER);
    world.start_ok(client, "guest", "guest");
    let tune_ok = ConnectionTuneOk {
        channel_max: 9,
        frame_max: 131_072,
        heartbeat: 0,
    };
    world.send(client, 0, tune_ok);
    let virtual_host = short("/");
    world.send(client, 0, ConnectionOpen { virtual_host });
    client
}

#[test]
fn both_events_of_a_connection_describe_its_client() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "connection.*");
    let other = connect_with_certificate(&mut world);
    let properties = world.session(other).info().client_properties;
    let properties = Table::from_raw(&properties).to_field_table();
    let expected = FieldTable::new()
        .with("name", "127.0.0.1:50000 -> 10.0.0.1:5671")
        .with("peer_cert_subject", "CN=pump")
        .with("client_properties", properties.expect("a table"));
    world.disconnect(other);
    for _ in ["connection.created", "connection.closed"] {
        let (headers, _) = get(&mut world, client, "events").expect("an event");
        for (name, value) in expected.iter() {
            assert!(headers.iter().any(|it| it == (name, value)), "{headers:?}");
        }
    }
}

#[test]
fn consumer_of_a_deleted_queue_is_reported_with_the_name_of_the_queue() {
    let (mut world, client) = world(&[("events", FieldTable::new()), ("q", FieldTable::new())]);
    bind(&mut world, client, "consumer.*");
    let other = world.connect();
    consume(&mut world, other, "q", &FieldTable::new());
    let delete = QueueDelete {
        queue: short("q"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    world.send(client, 1, delete);
    world.said(client);
    assert_eq!(told(&mut world, client, "queue"), ["q", "q"]);
}

#[test]
fn change_of_password_and_tags_publishes_both_events() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    world.user("ann", ".*");
    bind(&mut world, client, "user.password.changed");
    bind(&mut world, client, "user.tags.set");
    let mut row = world.topology.user("ann").expect("exists").row.clone();
    row.password_hash.push(1);
    row.tags.push("administrator".to_owned());
    world.put(UserKey { name: "ann" }.encode(), row.encode());
    assert_eq!(told(&mut world, client, "name"), ["ann", "ann"]);
}

#[test]
fn vhost_publishes_events_only_for_real_changes() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "vhost.#");
    bind(&mut world, client, "parameter.*");
    for description in ["first", "first", "second"] {
        let row = VhostRow {
            description: description.to_owned(),
            ..VhostRow::default()
        };
        world.put(VhostKey { name: "v" }.encode(), row.encode());
    }
    for key in [ParameterKey::limits("v"), ParameterKey::tracing("v")] {
        world.write(Write::Delete { row: key.encode() });
    }
    assert_eq!(told(&mut world, client, "description"), ["first", "second"]);
}

#[test]
fn parameter_event_has_the_value_as_it_was_set() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "parameter.set");
    let row = ParameterRow::new("text");
    world.put(ParameterKey::global("g").encode(), row.encode());
    assert_eq!(told(&mut world, client, "value"), ["text"]);
}

#[test]
fn internal_queue_publishes_no_event() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "queue.*");
    world.queue("amq.held", 1);
    world.queue("q", 1);
    assert_eq!(told(&mut world, client, "name"), ["q"]);
}

#[test]
fn event_names_the_author_of_its_own_transaction() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "parameter.set");
    let put = |name| Write::Put {
        row: ParameterKey::global(name).encode(),
        value: ParameterRow::new("text").encode(),
    };
    let mut all = Transaction::default();
    for (names, author) in [(["a", "b"], "ann"), (["c", "d"], ""), (["e", "f"], "bob")] {
        let mut one = Transaction::default();
        one.writes.extend(names.map(put));
        if !author.is_empty() {
            Author::sign(&mut one, author);
        }
        all.writes.append(&mut one.writes);
    }
    world.transact(&all);
    let users = told(&mut world, client, "user_who_performed_action");
    assert_eq!(users, ["ann", "ann", "unknown", "unknown", "bob", "bob"]);
}

#[test]
fn login_event_has_the_mechanism() {
    let (mut world, client) = world(&[("events", FieldTable::new())]);
    bind(&mut world, client, "user.authentication.success");
    world.connect();
    assert_eq!(told(&mut world, client, "auth_mechanism"), ["PLAIN"]);
}

#[test]
fn events_have_the_arguments_and_the_number_of_consumers() {
    let (mut world, client) = world(&[("events", FieldTable::new()), ("q", FieldTable::new())]);
    bind(&mut world, client, "consumer.created");
    bind(&mut world, client, "channel.closed");
    let other = world.connect();
    let arguments = FieldTable::new().with("note", "text");
    consume(&mut world, other, "q", &arguments);
    world.disconnect(other);
    let expected: [(_, FieldValue); 2] = [
        ("arguments", arguments.into()),
        ("consumer_count", 1_i64.into()),
    ];
    for (name, value) in expected {
        let (headers, _) = get(&mut world, client, "events").expect("an event");
        assert_eq!(headers.get(name), Some(&value));
    }
}
