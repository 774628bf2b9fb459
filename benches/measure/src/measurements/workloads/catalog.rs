//! The workloads that the comparisons run, and their targets.

use Target::{AtLeast, AtMost, Times, TimesBaseline};

use crate::brokers::Broker;

pub(super) struct Workload {
    pub(super) nodes: usize,
    /// The subcommand of `warren perf` and its flags. Messages have 1 KiB by default.
    pub(super) flags: &'static str,
    pub(super) rabbitmq: RabbitQueues,
    /// A checked workload gets neither `--durable` nor `--persistent`.
    pub(super) is_transient: bool,
    /// The load runs at the queue's leader and then at a follower, instead of using all nodes.
    pub(super) compares_replicas: bool,
    /// The name of each result, its JSON pointer in the load's summary, and its target.
    pub(super) results: &'static [(&'static str, &'static str, Target)],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RabbitQueues {
    Classic,
    Quorum,
    /// The workload does not run on RabbitMQ.
    Skipped,
}

/// A bound for Warren's median.
#[derive(Clone, Copy)]
pub(super) enum Target {
    None,
    /// At least this multiple of RabbitMQ's median.
    Times(f64),
    /// At least this many times as good as the baseline, which is 0.3.0, or 0.4.0 for [`ZONES`].
    TimesBaseline(f64),
    AtLeast(f64),
    AtMost(f64),
}

pub(super) const RATE: &str = "/receive_rate";
const PUBLISHED: &str = "/publish_phase/rate";
const MOVED: &str = "/move_phase/rate";
const DRAINED: &str = "/drain_phase/rate";
const PER_CPU: &str = "/messages_per_broker_cpu_second";
pub(super) const P50: &str = "/latency_us/p50";
const P99: &str = "/latency_us/p99";
const OPERATIONS: &str = "/rate";
const BYTES_EACH: &str = "/rss_bytes_each";
const LEADER_CONFIRM: &str = "/leader/confirm_latency_us/p50";
const FOLLOWER_CONFIRM: &str = "/follower/confirm_latency_us/p50";
const CONFIRM_RATIO: &str = "/confirm_ratio";
const LEADER_RATE: &str = "/leader/receive_rate";
const FOLLOWER_RATE: &str = "/follower/receive_rate";
pub(super) const RATE_RATIO: &str = "/rate_ratio";
const LEADER_CROSSINGS: &str = "/leader/crossings";
const FOLLOWER_CROSSINGS: &str = "/follower/crossings";
pub(super) const ELECTIONS: &str = "/elections";
/// The results of which a lower value is better.
pub(super) const COSTS: [&str; 9] = [
    P50,
    P99,
    BYTES_EACH,
    LEADER_CONFIRM,
    FOLLOWER_CONFIRM,
    CONFIRM_RATIO,
    LEADER_CROSSINGS,
    FOLLOWER_CROSSINGS,
    ELECTIONS,
];

const ONE_WAITING: &str = "throughput --confirm 1 --ack multiple:100 --prefetch 1000";
const DEAD_LETTERS: &str = "backlog --confirm 1000 --ack multiple:100 --prefetch 1000 \
                            --moved-to dead";
/// The queue that `DEAD_LETTERS` consumes from.
pub(super) const DEAD_LETTER_QUEUE: &str = "dead-0";
/// Its bodies are so large that they are nearly all of the traffic between nodes.
pub(super) const LARGE_BODIES: &str = "backlog --size 64k --messages 200 --confirm 1 --ack each";
const TEN_QUEUES: &str = "throughput --producers 10 --consumers 10 --queues 10 --confirm 1000 \
                          --ack multiple:100 --prefetch 1000";

/// `measure workloads`. These get `--durable --persistent --check`, and every result is a rate of
/// messages. They are sorted by their number of nodes, so that RabbitMQ starts only twice.
#[rustfmt::skip]
pub(super) const CHECKED: &[Workload] = &[
    one_node("throughput --size 1m --confirm 20 --ack each --prefetch 20", &[
        ("1 MiB bodies, 20 in flight", RATE, Target::None),
    ]),
    one_node(ONE_WAITING, &[
        ("one publisher that waits for every confirm", RATE, Target::None),
    ]),
    one_node("throughput --producers 100 --consumers 100 --queues 100 --confirm 1 \
              --ack multiple:100 --prefetch 1000", &[
        ("100 publishers and queues, each waiting for every confirm", RATE, TimesBaseline(2.0)),
    ]),
    one_node("backlog --confirm 1000 --ack multiple:100 --prefetch 1000", &[
        ("publishing a backlog", PUBLISHED, Times(10.0)),
        ("draining a backlog", DRAINED, Times(10.0)),
    ]),
    one_node("backlog --confirm 1000 --ack multiple:100 --prefetch 1000 \
              --queue-arg x-queue-type=stream --stream-offset first", &[
        ("publishing to a stream", PUBLISHED, Target::None),
        ("replaying a stream", DRAINED, Target::None),
    ]),
    one_node(TEN_QUEUES, &[
        ("10 publishers, consumers and queues", RATE, Times(10.0)),
    ]),
    // The consumer drains a backlog, so that it does not compete with a publisher for the CPU.
    one_node("backlog --confirm 1000 --ack each --prefetch 1 --messages 250000", &[
        ("draining a backlog with prefetch 1", DRAINED, Times(8.0)),
    ]),
    one_node("throughput --confirm 1000 --ack each --prefetch 1 --max-queued 2000", &[
        ("prefetch 1, while a publisher keeps 2,000 messages queued", RATE, TimesBaseline(2.5)),
    ]),
    one_node(DEAD_LETTERS, &[
        ("dead-lettering", MOVED, TimesBaseline(2.0)),
    ]),
    one_node("throughput --producers 10 --consumers 10 --queues 10 --size 16", &[
        ("10 queues, 16 B, transient, auto-ack", RATE, Target::None),
    ]).transient(),
    one_node("throughput --producers 10 --consumers 10 --queues 10 --size 16 --confirm 1000 \
              --ack multiple:100 --prefetch 1000", &[
        ("10 queues, 16 B, durable", RATE, Target::None),
    ]),
    one_node("fanout --queues 50 --confirm 100 --ack multiple:100 --prefetch 1000", &[
        ("fanout to 50 queues, deliveries", RATE, Target::None),
    ]),
    // The first node leads the queue at first, and the consumer uses the second. The warm-up
    // gives the leader time to move to the consumer.
    three_nodes("throughput --confirm 1000 --ack each --prefetch 1 --max-queued 2000 \
                 --consume-elsewhere --warmup 12", &[
        ("prefetch 1 with 2,000 queued, on three nodes", RATE, TimesBaseline(4.0)),
    ]),
    // The leader stays remote for these consumers.
    three_nodes("throughput --confirm 1000 --ack each --prefetch 1 --max-queued 2000 \
                 --consumers 2 --consume-elsewhere", &[
        ("prefetch 1 with 2,000 queued, consumers on two other nodes", RATE, Target::None),
    ]),
    three_nodes(ONE_WAITING, &[
        ("one waiting publisher on three nodes", RATE, TimesBaseline(1.5)),
    ]),
    three_nodes(TEN_QUEUES, &[
        ("10 queues on three nodes", RATE, Times(10.0)),
        ("10 queues on three nodes, per CPU-second of all nodes", PER_CPU, TimesBaseline(1.5)),
    ]),
];

/// `measure zones`. These are checked like [`CHECKED`], as are the next two lists.
#[rustfmt::skip]
pub(super) const ZONES: &[Workload] = &[
    three_nodes(ONE_WAITING, &[
        ("confirm at the leader: p50, µs", LEADER_CONFIRM, TimesBaseline(1.0)),
        ("confirm at a follower: p50, µs", FOLLOWER_CONFIRM, Target::None),
        ("confirm at a follower / at the leader", CONFIRM_RATIO, AtMost(1.15)),
    ]).comparing_replicas(),
    three_nodes("throughput --producers 30 --consumers 30 --queues 30 --confirm 1 \
                 --ack multiple:100 --prefetch 1000", &[
        ("30 waiting publishers and queues: messages/s", RATE, TimesBaseline(1.7)),
    ]),
    three_nodes(TEN_QUEUES, &[
        ("10 batched queues: messages/s", RATE, Target::None),
    ]),
    three_nodes(LARGE_BODIES, &[
        ("crossings per body, clients at the leader", LEADER_CROSSINGS, AtMost(2.3)),
        ("crossings per body, clients at a follower", FOLLOWER_CROSSINGS, AtMost(2.3)),
    ]).comparing_replicas(),
];

/// `measure regions`. Without `--max-queued`, a slow consumer would need minutes for its backlog.
#[rustfmt::skip]
pub(super) const REGIONS: &[Workload] = &[
    three_nodes("throughput --confirm 10000 --ack multiple:100 --prefetch 10000 \
                 --max-queued 30000", &[
        ("batched queue at the leader: messages/s", LEADER_RATE, Target::None),
        ("batched queue at a follower: messages/s", FOLLOWER_RATE, Target::None),
        ("batched queue at a follower / at the leader", RATE_RATIO, AtLeast(0.5)),
        ("elections in all shards during both loads", ELECTIONS, AtMost(0.0)),
    ]).comparing_replicas(),
];

/// `measure transient`.
#[rustfmt::skip]
pub(super) const TRANSIENT: &[Workload] = &[
    one_node("throughput --size 16", &[
        ("transient, 16 B", RATE, TimesBaseline(1.0)),
    ]).transient(),
    one_node("throughput", &[
        ("transient, 1 KiB", RATE, TimesBaseline(1.0)),
    ]).transient(),
    one_node("fanout --queues 50", &[
        ("transient fanout to 50 queues, deliveries", RATE, TimesBaseline(1.0)),
    ]).transient(),
];

/// `measure versus`.
#[rustfmt::skip]
pub(super) const ONE_NODE: &[Workload] = &[
    one_node("throughput --size 16", &[
        ("transient, auto-ack, 16 B: messages/s", RATE, Times(10.0)),
        ("transient, auto-ack, 16 B: messages per CPU-second", PER_CPU, AtLeast(1.5e6)),
    ]),
    one_node("throughput", &[
        ("transient, auto-ack: messages/s", RATE, Times(4.0)),
        ("transient, auto-ack: messages per CPU-second", PER_CPU, AtLeast(400e3)),
    ]),
    one_node("fanout --queues 50", &[
        ("transient, fanout to 50 queues: deliveries/s", RATE, Times(6.0)),
    ]),
    one_node("throughput --durable --persistent --confirm 1000 --ack multiple:100 \
              --prefetch 1000", &[
        ("durable, one queue: messages/s", RATE, Times(10.0)),
        ("durable, one queue: messages per CPU-second", PER_CPU, AtLeast(230e3)),
    ]),
    one_node("throughput --producers 10 --consumers 10 --queues 10 --durable --persistent \
              --confirm 1000 --ack multiple:100 --prefetch 1000", &[
        ("durable, 10 queues, against quorum queues: messages/s", RATE, Times(9.0)),
    ]).on_rabbitmq(RabbitQueues::Quorum),
    // Each message needs its own log entry, because its queue may reject it.
    one_node("throughput --durable --persistent --confirm 1000 --ack multiple:100 --prefetch 1000 \
              --queue-arg x-overflow=reject-publish --queue-arg x-max-length=50000000", &[
        ("durable, reject-publish below its limit: messages/s", RATE, Times(3.0)),
    ]),
    one_node("throughput --durable --persistent --confirm 1000 --ack each --prefetch 1", &[
        ("durable, prefetch 1 while publishing: messages/s", RATE, Times(8.0)),
    ]),
    one_node("latency --rate 5000 --durable --persistent --confirm 1000 --ack multiple:100 \
              --prefetch 1000", &[
        ("durable, 5,000 messages/s: end-to-end p50, µs", P50, AtMost(600.0)),
        ("durable, 5,000 messages/s: end-to-end p99, µs", P99, AtMost(2500.0)),
    ]),
    one_node("queues --queues 5000 --durable", &[
        ("declaring durable queues, pipelined: queues/s", OPERATIONS, Times(10.0)),
        ("memory per durable queue, bytes", BYTES_EACH, AtMost(1024.0)),
    ]),
    one_node("churn --time 10", &[
        ("connect, exclusive queue, publish, get, close: cycles/s", OPERATIONS, Times(6.0)),
    ]),
    one_node("connections --connections 2000 --channels 1 --time 2", &[
        ("memory per idle connection with a channel, bytes", BYTES_EACH, AtMost(15.0 * 1024.0)),
    ]),
];

/// `measure cluster`. The clients are spread over the nodes.
#[rustfmt::skip]
pub(super) const THREE_NODES: &[Workload] = &[
    three_nodes("throughput --producers 10 --consumers 10 --queues 10 --durable --persistent \
                 --confirm 1000 --ack multiple:100 --prefetch 1000 --consume-elsewhere", &[
        ("10 queues, consumers on all nodes but the first: messages/s", RATE, Times(7.0)),
    ]),
    three_nodes("latency --rate 1000 --durable --persistent --confirm 1000 --ack multiple:100 \
                 --prefetch 1000", &[
        ("1,000 messages/s: end-to-end p50, µs", P50, AtMost(1500.0)),
        ("1,000 messages/s: end-to-end p99, µs", P99, AtMost(8000.0)),
    ]),
    three_nodes("queues --queues 10000 --durable", &[
        ("declaring 10,000 queues, pipelined: queues/s", OPERATIONS, AtLeast(10_000.0 / 60.0)),
    ]).on_rabbitmq(RabbitQueues::Skipped),
];

const fn one_node(flags: &'static str, results: &'static [(&str, &str, Target)]) -> Workload {
    Workload {
        nodes: 1,
        flags,
        rabbitmq: RabbitQueues::Classic,
        is_transient: false,
        compares_replicas: false,
        results,
    }
}

const fn three_nodes(flags: &'static str, results: &'static [(&str, &str, Target)]) -> Workload {
    Workload {
        nodes: 3,
        flags,
        rabbitmq: RabbitQueues::Quorum,
        is_transient: false,
        compares_replicas: false,
        results,
    }
}

impl Workload {
    const fn on_rabbitmq(self, rabbitmq: RabbitQueues) -> Self {
        Self { rabbitmq, ..self }
    }

    const fn transient(self) -> Self {
        Self {
            is_transient: true,
            ..self
        }
    }

    const fn comparing_replicas(self) -> Self {
        Self {
            compares_replicas: true,
            ..self
        }
    }

    /// The name of the first result.
    pub(super) fn name(&self) -> &'static str {
        self.results[0].0
    }

    /// Whether the load measures memory, which earlier loads on the same broker would distort.
    pub(super) fn needs_new_broker(&self) -> bool {
        self.results.iter().any(|it| it.1 == BYTES_EACH)
    }

    pub(super) fn is_dead_lettering(&self) -> bool {
        self.flags == DEAD_LETTERS
    }

    /// Whether `measure workers` runs it.
    pub(super) fn has_baseline_target(&self) -> bool {
        let mut targets = self.results.iter().map(|it| it.2);
        targets.any(|it| matches!(it, TimesBaseline(_)))
    }

    /// Whether `measure threads` runs it.
    pub(super) fn has_small_messages(&self) -> bool {
        self.flags.contains("--size 16")
    }

    /// Streams exist since version 0.3.0.
    pub(super) fn is_supported_by(&self, warren: &Broker) -> bool {
        let lacks_streams = ["warren 0.1.0", "warren 0.2.0"].contains(&&*warren.version);
        !(lacks_streams && self.flags.contains("x-queue-type=stream"))
    }
}
