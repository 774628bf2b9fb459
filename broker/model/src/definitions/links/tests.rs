//! Tests the parsing of URIs, shovels and upstreams.

use proptest::prelude::*;
use warren_protocol::Properties;
use warren_protocol::table::FieldTable;

use super::*;

fn shovel() -> FieldTable {
    FieldTable::new()
        .with("src-uri", "amqp://ann:Secret@old/shop")
        .with("src-queue", "a")
        .with("dest-uri", "amqp://")
        .with("dest-queue", "a")
}

#[test]
fn uri_is_decoded_and_displayed_without_credentials() {
    let text = "amqps://a%40b:p%2Fw@[::1]:7/v%2F1?heartbeat=3&cacertfile=/ca&verify=verify_peer";
    let uri = Uri::parse(text).expect("valid");
    let login = (uri.user.as_deref(), uri.password.as_deref());
    assert_eq!(login, (Some("a@b"), Some("p/w")));
    assert_eq!((uri.vhost(), uri.heartbeat), ("v/1", 3));
    assert_eq!(format!("{uri:?}"), "amqps://[::1]:7/v%2F1");
    for (text, shown) in [
        ("amqp://", "amqp://"),
        ("amqp:///v", "amqp:///v"),
        ("amqp://Host/", "amqp://host:5672"),
        ("amqps://u@host", "amqps://host:5671"),
    ] {
        assert_eq!(Uri::parse(text).expect(text).to_string(), shown);
    }
}

#[test]
fn invalid_uri_is_refused_with_its_cause() {
    for (text, cause) in [
        ("http://h", "must begin"),
        ("amqp://h:0", "port"),
        ("amqp://a b", "host"),
        ("amqp://u:12/34@h", "percent-encode"),
        ("amqp://u:%4@h", "hexadecimal"),
        ("amqp://h?heartbeat=x", "'heartbeat'"),
        ("amqp://u:12?a=b@h", "percent-encode"),
        ("amqp://h?connection_timeout=0", "'connection_timeout'"),
        ("amqps://h?verify=verify_nobody", "'verify'"),
    ] {
        let error = Uri::parse(text).expect_err(text);
        assert!(error.contains(cause), "{text}: {error}");
    }
}

proptest! {
    #[test]
    fn unescaped_password_appears_in_no_output(before in "[ -~]{0,4}", after in "[ -~]{0,4}") {
        let text = format!("amqp://user:{before}secret{after}@host/v");
        let row = ParameterRow::new(shovel().with("src-uri", text));
        let output = format!("{:?}", Shovel::parse(&row));
        prop_assert!(!output.contains("secret"), "{output}");
        let hidden = without_passwords(&row).encode();
        prop_assert!(!hidden.windows(6).any(|it| it == b"secret"));
    }
}

#[test]
fn invalid_shovel_is_refused_with_the_key() {
    let properties = FieldTable::new().with("priority", 300);
    for (key, value, cause) in [
        ("src-exchange", FieldValue::from("x"), "exactly one"),
        ("src-queue", FieldValue::Void, "exactly one"),
        ("dest-exchange", "x".into(), "only one"),
        ("dest-uri", Vec::new().into(), "'dest-uri' is required"),
        ("dest-uri", "amqp://old/shop".into(), "circle"),
        ("dest-protocol", "amqp10".into(), "AMQP 1.0"),
        ("prefetch-count", "many".into(), "must be a number"),
        ("src-delete-after-duration", 0.into(), "at least 1"),
        ("src-delete-after", "soon".into(), "queue-length"),
        ("dest-publish-properties", properties.into(), "'priority'"),
        ("nope", 1.into(), "'nope' is not a supported key"),
    ] {
        let row = ParameterRow::new(shovel().with(key, value));
        let error = Component::Shovel.check(&row).expect_err(key);
        assert!(error.contains(cause), "{key}: {error}");
    }
    let row = ParameterRow::new(shovel());
    assert!(Component::Shovel.check(&row).is_ok());
}

#[test]
fn publish_properties_replace_only_their_own_fields() {
    let wanted = FieldTable::new().with("delivery_mode", 2);
    let row = ParameterRow::new(shovel().with("publish-properties", wanted));
    let before = Properties::EMPTY.edit().delivery_mode(1).priority(7);
    let shovel = Shovel::parse(&row).expect("valid");
    let after = shovel.set_properties(Properties::from_raw(&before.finish()));
    assert_eq!(after, Some(before.delivery_mode(2).finish()));
}

#[test]
fn upstream_set_overrides_keys_but_not_the_uri() {
    let upstream = FieldTable::new().with("uri", "amqp://h");
    let upstream = ParameterRow::new(upstream.with("max-hops", 2));
    let set = |key, value: FieldValue| {
        let member = FieldTable::new().with("upstream", "a").with(key, value);
        set_members(&ParameterRow::new(vec![member.into()]))
    };
    let members = set("max-hops", 3.into()).expect("valid");
    let parsed = Upstream::parse(&upstream, Some(&members[0].1)).expect("valid");
    assert_eq!((members[0].0.as_str(), parsed.max_hops), ("a", 3));
    assert!(set("uri", "amqp://other".into()).is_err());
}

fn with_source_uri(text: &str) -> ParameterRow {
    ParameterRow::new(shovel().with("src-uri", text))
}

#[test]
fn rabbitmqs_shovel_keys_and_numbers_are_accepted() {
    let owner = FieldTable::new().with("kind", "queue");
    let properties = FieldTable::new().with("priority", FieldValue::Double(2.0));
    for (key, value, note) in [
        ("add-timestamp-header", FieldValue::from(true), None),
        ("internal", true.into(), Some("no effect")),
        ("internal_owner", owner.into(), None),
        ("src-delete-after-duration", 3.into(), Some("minimum of 15")),
        ("reconnect-delay", FieldValue::Double(0.5), Some("to 1")),
        ("reconnect-delay", FieldValue::Double(5.0), None),
        ("reconnect-delay", (-1).into(), Some("to 0")),
        ("reconnect-delay", 100_000.into(), None),
        ("prefetch-count", 100_000.into(), Some("to 65535")),
        ("publish-properties", properties.into(), None),
        ("src-uri", "AMQP://h".into(), None),
        (
            "src-uri",
            "amqp://h?retry_delay=1%".into(),
            Some("'retry_delay'"),
        ),
        ("src-uri", "amqp://h?heartbeat".into(), Some("no value")),
        ("src-uri", "amqp://h?heartbeat=70000".into(), Some("65535")),
        (
            "src-uri",
            "amqps://h?verify=verify_none".into(),
            Some("any server"),
        ),
        ("src-uri", "amqps://h?password=a".into(), None),
        ("src-uri", "amqps://h?certfile=/a@b".into(), None),
    ] {
        let row = ParameterRow::new(shovel().with(key, value));
        assert!(Component::Shovel.check(&row).is_ok(), "{row:?}");
        let notes = Component::Shovel.notes(&row);
        assert_eq!(notes.len(), usize::from(note.is_some()), "{notes:?}");
        assert!(note.is_none_or(|it| notes[0].contains(it)), "{notes:?}");
    }
}

#[test]
fn older_and_newer_shovel_keys_take_effect() {
    let keys = shovel()
        .with("add-timestamp-header", true)
        .with("src-delete-after-duration", 60)
        .with("reconnect-delay", FieldValue::Double(2.5))
        .with("src-predeclared", false);
    let it = Shovel::parse_with(&ParameterRow::new(keys), true).expect("valid");
    assert!(it.adds_timestamp && it.source_arguments.is_some());
    assert_eq!(
        (it.delete_after_seconds, it.reconnect_seconds),
        (Some(60), 3)
    );
    let ShovelDestination::Queue { arguments, .. } = it.destination else {
        panic!("has a queue");
    };
    assert_eq!(arguments, None);
}

#[test]
fn shovel_may_return_messages_to_their_queue_only_if_it_ends() {
    let keys = shovel().with("dest-uri", "amqp://old/shop");
    let row = ParameterRow::new(keys.with("src-delete-after", "queue-length"));
    assert!(Component::Shovel.check(&row).is_ok());
}

#[test]
fn forms_that_0_3_0_accepts_are_still_accepted() {
    for uri in [
        "amqp://h?verify=anything&cacertfile=/ca&versions=x&depth=&frame_max",
        "amqps://h?server_name_indication=disable&auth_mechanism=EXTERNAL&heartbeat=%30",
        " amqp://u:p@ss@:5/ ",
    ] {
        let row = with_source_uri(uri);
        assert!(Component::Shovel.check(&row).is_ok(), "{uri}");
    }
    let keys = shovel()
        .with("ack-mode", "no-ack")
        .with("delete-after", "7");
    let row = ParameterRow::new(keys.with("reconnect-delay", 86_400));
    assert!(Component::Shovel.check(&row).is_ok());
    let keys = FieldTable::new().with("uri", "amqp://").with("expires", 0);
    let row = ParameterRow::new(keys.with("ha-policy", "all").with("bind-nowait", true));
    assert!(Component::Upstream.check(&row).is_ok());
    assert_eq!(Component::Upstream.notes(&row).len(), 2);
}

#[test]
fn upstream_and_set_take_times_of_years_but_no_negative_ones() {
    const YEAR: i64 = 365 * 86_400_000;
    for (ttl, expected) in [(YEAR, true), (-1, false)] {
        let keys = FieldTable::new().with("message-ttl", ttl);
        let upstream = ParameterRow::new(keys.clone().with("uri", "amqp://"));
        assert_eq!(Component::Upstream.check(&upstream).is_ok(), expected);
        let set = ParameterRow::new(vec![keys.with("upstream", "a").into()]);
        assert_eq!(Component::UpstreamSet.check(&set).is_ok(), expected);
    }
}

#[test]
fn password_of_a_key_appears_in_no_output() {
    let row = with_source_uri("amqps://h?password=secret&secret=1");
    let shovel = Shovel::parse(&row).expect("valid");
    let output = format!("{shovel:?} {:?}", shovel.source_uris[0].address);
    assert!(
        shovel.notes.len() == 1 && !output.contains("secret"),
        "{output}"
    );
}

#[test]
fn amqp10_shovel_needs_settings_that_it_can_honour() {
    let keys = shovel()
        .with("src-queue", FieldValue::Void)
        .with("src-protocol", "amqp10")
        .with(
            "src-uri",
            "amqp://?hostname=vhost:shop&idle_time_out=1500&sasl=plain",
        )
        .with("src-address", "/queues/%61");
    let row = ParameterRow::new(keys.clone());
    let it = Shovel::parse(&row).expect("is valid");
    let uri = &it.source_uris[0];
    assert_eq!((uri.vhost(), uri.heartbeat, it.notes.len()), ("shop", 2, 0));
    assert!(Component::Shovel.check(&row).is_ok());
    for (key, value, cause) in [
        ("src-address", "a", "/queues/NAME"),
        ("src-delete-after", "queue-length", "no queue-length"),
        ("src-uri", "amqp://h?sasl=other", "'sasl'"),
        ("src-queue", "a", "not a supported key"),
        ("dest-uri", "amqp:///shop", "circle"),
    ] {
        let error =
            Shovel::parse(&ParameterRow::new(keys.clone().with(key, value))).expect_err(key);
        assert!(error.contains(cause), "{key}: {error}");
    }
}
