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
    assert_eq!(rig.request("DELETE /queues/q", &[]), ["403"]);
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
