//! The AMQP 1.0 features of the ledger test, and their clients.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde_json::json;
use warren_protocol::amqp10::{DeliveryState, Rejected, Sections, Writer, address, descriptor};

use super::amqp;
use super::bounds::PREFETCH;
use super::clients::{Connect, Consumer, Publisher, Verdict};
use super::features::{DIRECTIONS, Feature, small_queue, with_dead_letters};
use super::flow::Site::{self, Home};
use super::flow::{Builder, Reader};
use crate::protocols::amqp10::{Client, DURABLE_HEADER};

pub(super) const FEATURES: &[(&str, Feature)] =
    crate::tests![amqp10_full_queue, amqp10_rejections, amqp10_shovel];

fn amqp10_full_queue(it: &mut Builder<'_>) {
    let queue = it.queue(Home, "queue", small_queue());
    define_publisher(it, Home, &queue);
    it.flow.may_refuse = true;
    it.outlet(Home, &queue, reader(&queue)).slow();
}

fn amqp10_rejections(it: &mut Builder<'_>) {
    let target = it.queue(Home, "dead", json!({}));
    let queue = it.queue(Home, "queue", with_dead_letters(json!({}), &target));
    define_publisher(it, Home, &queue);
    let outlet = it
        .outlet(Home, &queue, reader(&queue))
        .rerouted()
        .consumed(true);
    outlet.readers[0].verdict = |number| match number % 3 {
        0 => Verdict::Reject,
        _ => Verdict::Accept,
    };
    outlet
        .readers
        .push(Reader::new(amqp::queue_consumer(&target)));
}

fn amqp10_shovel(it: &mut Builder<'_>) {
    let (from, to) = it.seed.choose(&DIRECTIONS);
    let (source, target) = (
        it.queue(from, "source", json!({})),
        it.queue(to, "target", json!({})),
    );
    let (mut keys, old_end) = (json!({}), it.seed.choose(&["src", "dest", "neither"]));
    for (end, queue) in [("src", &source), ("dest", &target)] {
        if end == old_end {
            keys[format!("{end}-queue")] = queue.as_str().into();
        } else {
            keys[format!("{end}-protocol")] = "amqp10".into();
            keys[format!("{end}-address")] = address::queue(queue.as_bytes()).into();
        }
    }
    it.shovel(Home, (from, to), keys);
    define_publisher(it, from, &source);
    it.outlet(to, &target, reader(&target)).linked(PREFETCH);
}

fn define_publisher(it: &mut Builder<'_>, site: Site, queue: &str) {
    let address = address::queue(queue.as_bytes());
    let connect: Connect<dyn Publisher> = Box::new(move |endpoint| {
        Ok(Box::new(Client::sender(
            endpoint.address("amqp")?,
            &address,
        )?))
    });
    it.publisher(site, connect);
}

fn reader(queue: &str) -> Reader {
    let address = address::queue(queue.as_bytes());
    Reader::new(Box::new(move |endpoint| {
        Ok(Box::new(Client::receiver(
            endpoint.address("amqp")?,
            &address,
            PREFETCH,
            &[],
        )?))
    }))
}

impl Publisher for Client {
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        let mut numbers = BTreeMap::new();
        for (number, body) in messages {
            let message = Writer::collect(|it| {
                _ = it
                    .raw(DURABLE_HEADER)
                    .described(descriptor::DATA)
                    .binary(body);
            });
            numbers.insert(self.send(&message)?, *number);
        }
        while !numbers.is_empty() {
            let (id, is_accepted) = self.await_outcome()?;
            answer(
                numbers.remove(&id).context("a delivery has two outcomes")?,
                is_accepted,
            );
        }
        Ok(())
    }
}

impl Consumer for Client {
    fn receive(&mut self) -> Result<Option<Vec<u8>>> {
        // The ledger reports an empty body as corrupt.
        let body = |message: &[u8]| Some(Sections::scan(message).ok()?.data?.to_vec());
        Ok(self.poll()?.map(|it| body(&it).unwrap_or_default()))
    }

    fn settle(&mut self, verdict: Verdict) -> Result<()> {
        self.dispose(match verdict {
            Verdict::Accept => DeliveryState::Accepted,
            Verdict::Reject => DeliveryState::Rejected(Rejected::default()),
            Verdict::Requeue => DeliveryState::Released,
        })
    }
}
