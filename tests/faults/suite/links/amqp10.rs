//! Tests shovels that speak AMQP 1.0 to other brokers.

use super::rabbitmq::RabbitMq;
use super::*;
use crate::Context;
use crate::protocols::amqp10::Client;

/// More than a broker's first credit, and than the shovel's prefetch count.
const MESSAGES: u32 = 1500;

pub(crate) fn shovel(uris: [&str; 2], addresses: [&str; 2]) -> Value {
    json!({
        "src-protocol": "amqp10", "src-uri": uris[0], "src-address": addresses[0],
        "dest-protocol": "amqp10", "dest-uri": uris[1], "dest-address": addresses[1],
    })
}

/// Moves messages to the queue at `address` of another broker, and back again.
pub(crate) fn round_trip(node: &Node, site: &Site<'_>, (uri, address): (&str, &str)) -> Result<()> {
    site.declare("out").and_then(|()| site.declare("back"))?;
    site.define(
        "shovel",
        "push",
        shovel(["amqp://", uri], ["/queues/out", address]),
    )?;
    site.define(
        "shovel",
        "pull",
        shovel([uri, "amqp://"], [address, "/queues/back"]),
    )?;
    for name in ["push", "pull"] {
        // A restart must not repeat a message, which the next round would receive.
        guarantees::restart(node, site, name, "running")?;
        Client::sender(&node.address("amqp"), "/queues/out")?.publish(&[], MESSAGES)?;
        Client::receiver(&node.address("amqp"), "/queues/back", 100, &[])?.expect(0..MESSAGES)?;
    }
    site.define(
        "shovel",
        "push",
        shovel(["amqp://", uri], ["/queues/out", "/queues/missing"]),
    )?;
    site.await_link("push", "failed", "amqp:not-found")
        .map(drop)
}

pub(crate) fn shovels_speak_amqp10_with_rabbitmq(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let (rabbitmq, node) = (RabbitMq::start()?, Node::new(context, "amqp10-shovels")?);
    let running = node.start()?;
    let warren = Site::of(runtime, &node, "%2F")?;
    let rabbit = Site::at(runtime, (&rabbitmq.http, &rabbitmq.amqp), "%2F")?;
    rabbit.declare("relay")?;
    round_trip(&node, &warren, (&rabbit.uri, "/queues/relay"))?;
    // The other end of these shovels speaks 0-9-1.
    for (name, owner, from, to, end) in [
        ("a", &warren, &rabbit, &warren, "src"),
        ("b", &warren, &warren, &rabbit, "dest"),
        ("c", &rabbit, &warren, &rabbit, "src"),
        ("d", &rabbit, &rabbit, &warren, "dest"),
    ] {
        from.declare(name).and_then(|()| to.declare(name))?;
        from.publish("", name, 0..MESSAGES.into())?;
        // RabbitMQ refuses a path in an AMQP 1.0 URI.
        let uris = [from, to].map(|it| it.uri.trim_end_matches("/%2F"));
        let mut value = json!({ "src-uri": uris[0], "dest-uri": uris[1] });
        value[format!("{end}-protocol")] = "amqp10".into();
        value[format!("{end}-address")] = format!("/queues/{name}").into();
        value[if end == "src" {
            "dest-queue"
        } else {
            "src-queue"
        }] = name.into();
        owner.define("shovel", name, value)?;
        let moved = to.consume(name)?.expect(0..MESSAGES.into()).context(name)?;
        ensure!(
            moved.correlation_id() == properties().correlation_id(),
            "{name}: {moved:?}"
        );
        from.await_length(name, 0)?;
    }
    running.stop()
}
