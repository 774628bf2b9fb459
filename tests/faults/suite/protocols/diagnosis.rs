//! The information that an operator gets about MQTT and STOMP clients.

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;

use super::socket::Socket;
use super::{address, configure, mqtt};
use crate::Context;
use crate::admin::done;
use crate::broker::Node;
use crate::system::eventually;

pub(super) fn protocols_log_errors_and_list_no_session_stores(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut node = Node::new(context, "protocol-diagnosis")?;
    configure(&mut node);
    let running = node.start()?;
    let await_warning = |text: &str| {
        eventually(|| {
            let log = std::fs::read_to_string(node.log_path())?;
            let is_logged = log
                .lines()
                .any(|it| it.contains("WARN") && it.contains(text));
            ensure!(is_logged, "no warning has {text:?}: {log}");
            Ok(())
        })
    };
    for (listener, input, text) in [
        (
            "mqtt",
            "GET / HTTP/1.1\r\n",
            "WebSockets have their own ports",
        ),
        ("stomp", "CONNECT\nhost:missing\n\n\0", "Virtual host"),
    ] {
        let mut socket = Socket::connect(&address(&node, listener)?)?;
        socket.write(input.as_bytes())?;
        socket.await_end()?;
        await_warning(text)?;
    }

    let login = mqtt::Login::persistent("duplicate-id");
    let first = mqtt::Client::connect(&address(&node, "mqtt")?, &login)?;
    let second = mqtt::Client::connect(&address(&node, "mqtt")?, &login)?;
    await_warning("duplicate-id")?;
    drop((first, second));

    eventually(|| {
        let queues = done(&node, &["queue", "list"])?;
        ensure!(queues.contains("amq.mqtt.retained"), "{queues}");
        ensure!(!queues.contains("amq.mqtt.sessions"), "{queues}");
        done(&node, &["queue", "show", "amq.mqtt.sessions.0"])
    })?;
    running.stop()
}
