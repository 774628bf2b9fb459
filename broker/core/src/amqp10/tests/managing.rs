//! Requests on the management link.

use super::*;

#[test]
fn requests_get_the_status_codes_of_rabbitmq() {
    let mut rig = Rig::new();
    for (line, fields, status) in [
        ("PUT /queues/q", &[][..], "201"),
        ("PUT /queues/q", &[], "200"),
        ("PUT /queues/q", &[("x-max-length", "1")], "409"),
        ("PUT /queues/amq.x", &[], "403"),
        ("PUT /queues/", &[], "400"),
        ("GET /queues/none", &[], "404"),
        ("DELETE /queues/none", &[], "200"),
        ("DELETE /queues/none/messages", &[], "404"),
        ("PUT /exchanges/x", &[("type", "none")], "400"),
        ("PUT /exchanges/x", &[], "204"),
        (
            "POST /bindings",
            &[("source", "none"), ("destination_queue", "q")],
            "400",
        ),
        ("DELETE /bindings/src=x;dstq=q;key=;args=", &[], "204"),
        ("DELETE /exchanges/x", &[], "204"),
    ] {
        assert_eq!(rig.request(line, fields), [status], "{line}");
        assert_eq!(rig.last().properties().correlation_id, Value::Ulong(7));
    }
    rig.world.user("guest", "^$");
    assert_eq!(rig.request("GET /queues/q", &[]), ["403"]);
    let ended = rig.request("DELETE /queues/q", &[]);
    assert_eq!(ended, ["end unauthorized-access"]);
}

#[test]
fn binding_with_arguments_is_deleted_by_its_location() {
    let location = |rig: &mut Rig| {
        rig.request("GET /bindings?src=amq.direct&dstq=q1&key=a+b", &[]);
        let Some(Value::List(all)) = rig.last().value() else {
            panic!("not a list")
        };
        let Value::Map(first) = all.iter().next()? else {
            panic!("not a map")
        };
        first.get("location")?.as_str().map(str::to_owned)
    };
    let mut rig = Rig::new();
    rig.request(
        "POST /bindings",
        &[
            ("source", "amq.direct"),
            ("destination_queue", "q1"),
            ("binding_key", "a b"),
            ("x-a", "1"),
        ],
    );
    let path = location(&mut rig).unwrap();
    assert_eq!(rig.request(&format!("DELETE {path}"), &[]), ["204"]);
    assert_eq!(location(&mut rig), None);
}

#[test]
fn pipelined_requests_run_in_order_and_their_responses_wait_for_credit() {
    let mut rig = Rig::new();
    rig.sender(MANAGEMENT, "/management");
    rig.receiver(1, "/management");
    rig.world.hold = true;
    for line in ["PUT /queues/q", "GET /queues/q"] {
        rig.transfer(MANAGEMENT, &request(line, &[]));
    }
    assert_eq!(rig.release(), NOTHING);
    assert_eq!(rig.allow(1, 2, false), ["201", "200"]);
}

#[test]
fn null_body_may_precede_the_properties_only_in_a_request() {
    let mut message = Writer::collect(|it| _ = it.described(descriptor::AMQP_VALUE).null());
    message.extend_from_slice(&addressed("/queues/q1", "GET", &[]));
    let mut rig = Rig::new();
    rig.sender(MANAGEMENT, "/management");
    rig.receiver(MANAGEMENT + 1, "/management");
    rig.allow(MANAGEMENT + 1, 1, false);
    assert_eq!(rig.transfer(MANAGEMENT, &message), ["200"]);
    let mut rig = Rig::new();
    rig.sender(0, "/queues/q1");
    assert_eq!(rig.transfer(0, &message), ["detach decode-error"]);
}

#[test]
fn stream_refuses_a_jms_selector() {
    let mut rig = Rig::new();
    rig.request("PUT /queues/new", &[("x-queue-type", "stream")]);
    let filters =
        Writer::collect(|it| _ = it.map(|map| _ = map.symbol("jms-selector").string("a = 1")));
    let mut attach = receiver(1, "/queues/new");
    attach.source.as_mut().unwrap().filter = Map::parse(&filters);
    assert_eq!(
        rig.send(&attach, &[]),
        ["refusal", "detach not-implemented"]
    );
}

#[test]
fn exclusive_queue_is_reported_with_the_requested_durability() {
    for (text, durable) in [("true", true), ("false", false)] {
        let mut rig = Rig::new();
        rig.request("PUT /queues/q", &[("exclusive", "true"), ("durable", text)]);
        let Some(Value::Map(fields)) = rig.last().value() else {
            panic!("not a map")
        };
        assert_eq!(fields.get("durable"), Some(Value::Bool(durable)));
    }
}

#[test]
fn management_link_announces_the_size_limit_of_requests() {
    let (mut rig, mut out) = (Rig::new(), BytesMut::new());
    let target = Some(TargetKind::Node(Target {
        address: Some("/management"),
        ..Target::default()
    }));
    let attach = Attach {
        target,
        ..Attach::default()
    };
    frame::encode(&mut out, 0, &attach);
    rig.world.bytes(rig.client, &out);
    let input = rig.world.raw(rig.client);
    let (first, _) = frame::parse(&input, 512).unwrap().unwrap();
    let (Performative::Attach(answer), _) = Performative::parse(first.body).unwrap() else {
        panic!("not an attach")
    };
    assert_eq!(answer.max_message_size, Some(128 * 1024));
}

#[test]
fn attach_that_would_declare_an_existing_queue_waits_until_it_has_propagated() {
    let mut rig = Rig::new();
    rig.world.delay_propagation();
    assert!(rig.receiver(1, "/queue/q1").is_empty());
    assert_eq!(rig.release(), ["attach"]);
}
