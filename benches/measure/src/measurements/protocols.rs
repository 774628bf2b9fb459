//! `measure protocols`: AMQP 1.0, MQTT and STOMP on one node, compared with RabbitMQ and Mosquitto.
//!
//! Invariants:
//! - Each load gets a new broker, so that its memory growth is not hidden by an earlier load.
//!   The rounds of a rate share their brokers. The other loads run once.
//! - A load that loses a message has no figure.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use warren_launcher::free_port;
use xtask_call::Call;

use self::Product::{Baseline, Mosquitto, RabbitMq, RabbitMqQuorum, Warren, Warren091};
use crate::brokers::{Broker, TempDir};
use crate::table::{Series, field, markdown, ratio};

/// The number of unacknowledged MQTT deliveries, which is the same for all brokers.
const PREFETCH: u16 = 512;
const SOURCES: &str = "--source-addresses 127.0.0.2-127.0.0.9";
const DURABILITY: &str = "Warren and RabbitMQ's quorum queues sync a persistent message before \
    they acknowledge it. RabbitMQ's classic queues do not wait for a sync, and Mosquitto \
    acknowledges from memory.";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only the loads whose name contains this text. The flag may be repeated
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Run only these brokers
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    brokers: Vec<Product>,
    /// How long each rate is measured
    #[arg(long, value_name = "N", default_value_t = 10)]
    seconds: u64,
    /// The number of idle connections, and of devices that reconnect
    #[arg(long, value_name = "N", default_value_t = 18_000)]
    devices: u64,
    /// The number of offline sessions, and of retained topics
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    stored: u64,
    /// Compare the rates of AMQP and of MQTT at QoS 0 with those of this earlier `warren`
    #[arg(long, value_name = "FILE", value_parser = crate::existing_file)]
    baseline: Option<PathBuf>,
}

/// The columns of the table, in their order.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Product {
    Warren,
    #[value(name = "rabbitmq")]
    RabbitMq,
    #[value(name = "rabbitmq-quorum")]
    RabbitMqQuorum,
    Mosquitto,
    Baseline,
    /// Warren with the same load over AMQP 0-9-1.
    Warren091,
}

const PRODUCT_NAMES: [&str; 6] = [
    "Warren",
    "RabbitMQ",
    "RabbitMQ, quorum",
    "Mosquitto",
    "baseline",
    "Warren, 0-9-1",
];

#[derive(Clone, Copy)]
enum Target {
    Unset,
    /// At least this multiple of another product's figure.
    Times(f64, Product),
    Below(f64),
}

struct Figure {
    unit: &'static str,
    /// A JSON pointer into the load's summary.
    pointer: &'static str,
    target: Target,
    values: [Series; 6],
}

struct Load {
    name: String,
    scheme: &'static str,
    /// The arguments of `warren perf`.
    arguments: String,
    others: &'static [Product],
    rounds: usize,
    figures: Vec<Figure>,
}

impl Load {
    fn new(
        scheme: &'static str,
        name: &str,
        arguments: String,
        others: &'static [Product],
    ) -> Self {
        Self {
            name: format!("{scheme}: {name}"),
            scheme,
            arguments,
            others,
            rounds: 1,
            figures: Vec::new(),
        }
    }

    fn figure(mut self, unit: &'static str, pointer: &'static str, target: Target) -> Self {
        self.figures.push(Figure {
            unit,
            pointer,
            target,
            values: Default::default(),
        });
        self
    }
}

fn rate_loads(seconds: u64, rounds: usize) -> Vec<Load> {
    // A broker that prefers publishers delivers less until `--max-queued` is reached.
    let warmup = seconds.div_ceil(2);
    let common = format!("--size 64 --check --patience 30 --warmup {warmup} --time {seconds}");
    let rate = |scheme: &'static str,
                name: &str,
                flags: &str,
                others: &'static [Product],
                target: Target| {
        let load = Load::new(scheme, name, format!("{flags} {common}"), others);
        Load { rounds, ..load }.figure("deliveries/s", "/receive_rate", target)
    };
    // Without `--max-queued`, a broker could drop or store messages instead of delivering them.
    let single = "throughput --max-queued 5000";
    let sessions = "throughput --max-queued 10000 --producers 10 --consumers 10 --queues 10 \
                    --durable --confirm 500";
    let exactly_once = format!("{sessions} --qos 2");
    let queues = format!("{sessions} --persistent --prefetch 500 --ack multiple:100");
    let fan_in = "throughput --max-queued 50000 --producers 100";
    let fan_out = "fanout --max-queued 500 --queues 100";
    let (fivefold, twofold) = (Target::Times(5.0, RabbitMq), Target::Times(2.0, Mosquitto));
    let no_slower = Target::Times(1.0, Baseline);
    let all: &'static [Product] = &[RabbitMq, RabbitMqQuorum, Mosquitto];
    let qos_0: &'static [Product] = &[RabbitMq, Mosquitto, Baseline];
    vec![
        rate("mqtt", "QoS 1, persistent", sessions, all, fivefold),
        rate(
            "mqtt",
            "QoS 2, persistent",
            &exactly_once,
            &[Mosquitto],
            Target::Unset,
        ),
        rate("mqtt", "QoS 0, fan-in of 100", fan_in, qos_0, twofold),
        rate("mqtt", "QoS 0, fan-out to 100", fan_out, qos_0, twofold),
        rate("stomp", "transient", single, &[RabbitMq], fivefold),
        rate(
            "stomp",
            "durable",
            &queues,
            &[RabbitMq, RabbitMqQuorum],
            fivefold,
        ),
        rate("amqp", "transient", single, &[Baseline], no_slower),
        rate("amqp", "durable", &queues, &[Baseline], no_slower),
    ]
}

fn amqp10_loads(options: &Options, rounds: usize) -> [Load; 2] {
    let (seconds, devices) = (options.seconds, options.devices);
    let durable = format!(
        "throughput --size 1024 --producers 10 --consumers 10 --queues 10 --durable --persistent \
         --confirm 500 --prefetch 500 --ack multiple:100 --max-queued 10000 --check --patience 30 \
         --warmup {} --time {seconds}",
        seconds as f64 / 4.0
    );
    let durable = Load::new(
        "amqp10",
        "durable, 1 KiB",
        durable,
        &[RabbitMq, RabbitMqQuorum, Warren091],
    )
    .figure(
        "deliveries/s",
        "/receive_rate",
        Target::Times(10.0, RabbitMq),
    )
    .figure(
        "deliveries/s",
        "/receive_rate",
        Target::Times(0.7, Warren091),
    );
    let idle = format!("connections --connections {devices} --time 10 {SOURCES}");
    let idle = Load::new(
        "amqp10",
        &format!("{devices} idle connections"),
        idle,
        &[RabbitMq],
    )
    .figure("bytes each", "/hold/rss_bytes_each", Target::Below(8192.0));
    [Load { rounds, ..durable }, idle]
}

fn capacity_loads(devices: u64, stored: u64) -> Vec<Load> {
    let idle = |scheme: &'static str, others: &'static [Product]| {
        let flags = format!("connections --connections {devices} --time 10 {SOURCES}");
        Load::new(
            scheme,
            &format!("{devices} idle subscribers"),
            flags,
            others,
        )
        .figure(
            "bytes each",
            "/hold/rss_bytes_each",
            Target::Below(10_240.0),
        )
    };
    let sessions = |name: &str, count: u64, others: &'static [Product], target: Target| {
        let resumed = devices.min(count);
        let flags = format!("sessions --sessions {count} --resume {resumed} --keep {SOURCES}");
        Load::new("mqtt", &format!("{count} {name}"), flags, others)
            .figure("created/s", "/rate", Target::Unset)
            .figure("bytes each", "/rss_bytes_each", Target::Unset)
            .figure("seconds to reconnect", "/resume/seconds", target)
    };
    let retained = format!("retained --topics {stored} --keep --patience 60");
    let both: &'static [Product] = &[RabbitMq, Mosquitto];
    vec![
        idle("mqtt", both),
        idle("mqtt+ws", both),
        idle("stomp", &[RabbitMq]),
        idle("stomp+ws", &[RabbitMq]),
        sessions("devices", devices, both, Target::Below(10.0)),
        // RabbitMQ needs a queue process per session, and finds no retained message by a wildcard.
        sessions("offline sessions", stored, &[Mosquitto], Target::Unset),
        Load::new(
            "mqtt",
            &format!("{stored} retained topics"),
            retained,
            &[Mosquitto],
        )
        .figure("stored/s", "/publish_phase/rate", Target::Unset)
        .figure("bytes each", "/rss_bytes_each", Target::Unset)
        .figure("seconds to read", "/drain_phase/seconds", Target::Unset),
    ]
}

/// # Errors
/// If a load fails on Warren. The failures of other brokers are only listed.
pub(super) fn run(binary: &Path, rounds: usize, options: &Options) -> Result<()> {
    let mut loads = rate_loads(options.seconds, rounds);
    loads.extend(amqp10_loads(options, rounds));
    loads.extend(capacity_loads(options.devices, options.stored));
    let only = &options.only;
    loads.retain(|load| only.is_empty() || only.iter().any(|it| load.name.contains(it)));
    ensure!(!loads.is_empty(), "no load's name contains one of {only:?}");
    let (mut gaps, mut has_failed) = (String::new(), false);
    for load in &mut loads {
        for (product, failure) in compare(binary, options, load) {
            gaps += &format!("- No figure for {failure}\n");
            has_failed |= product == Warren;
        }
    }
    let mut rows = Vec::new();
    for load in &loads {
        for figure in &load.figures {
            let mut row = vec![format!("{}, {}", load.name, figure.unit)];
            row.extend(figure.values.iter().map(Series::shown));
            row.push(verdict(figure.target, &figure.values));
            rows.push(row);
        }
    }
    let mut head = vec!["one node, 64 bytes by default"];
    head.extend(PRODUCT_NAMES);
    head.push("target");
    let table = markdown(&head, &rows);
    println!("\nDeliveries are medians of {rounds} rounds (least..most). {DURABILITY}");
    println!("\n{table}\n{gaps}");
    ensure!(!has_failed, "a load has failed on Warren");
    Ok(())
}

/// Runs all rounds of a load with the brokers alternating, and returns the failures.
fn compare(binary: &Path, options: &Options, load: &mut Load) -> Vec<(Product, String)> {
    let mut products = [[Warren].as_slice(), load.others].concat();
    products.retain(|it| options.brokers.is_empty() || options.brokers.contains(it));
    let mut running: [Option<Broker>; 6] = Default::default();
    let mut failures = Vec::new();
    for round in 1..=load.rounds {
        for &product in &products {
            let at = product as usize;
            let label = format!("round {round}, {}, {}", load.name, PRODUCT_NAMES[at]);
            println!("\n# {label}");
            let broker = match running[at].take() {
                Some(broker) => Ok(broker),
                None => start(binary, options, load.scheme, product),
            };
            match broker.and_then(|it| measure(binary, &it, load, product).map(|()| it)) {
                Ok(broker) => running[at] = (round < load.rounds).then_some(broker),
                Err(error) => {
                    println!("# {error:#}");
                    failures.push((product, format!("{label}: {error:#}")));
                }
            }
        }
    }
    failures
}

fn verdict(target: Target, values: &[Series; 6]) -> String {
    let own = &values[Warren as usize];
    let (text, is_met) = match target {
        Target::Unset => return String::new(),
        Target::Below(limit) => (format!("below {limit}"), own.median().map(|it| it < limit)),
        Target::Times(factor, product) => {
            let (name, other) = (PRODUCT_NAMES[product as usize], &values[product as usize]);
            let medians = own.median().zip(other.median());
            let text = format!("{factor} × {name} ({})", ratio(Some(own), other));
            (text, medians.map(|(own, other)| own >= factor * other))
        }
    };
    match is_met {
        Some(true) => format!("{text}: met"),
        Some(false) => format!("{text}: missed"),
        None => format!("{text}: not measured"),
    }
}

/// Starts a broker whose URI has this scheme.
fn start(binary: &Path, options: &Options, scheme: &str, product: Product) -> Result<Broker> {
    let port = free_port()?;
    let mut broker = match product {
        Warren091 => return Broker::warren(binary, &[]),
        Warren if scheme.starts_with("amqp") => Broker::warren(binary, &[])?,
        RabbitMq | RabbitMqQuorum if scheme == "amqp10" => {
            Broker::rabbitmq_with("", "")?.context("RabbitMQ is not installed")?
        }
        Warren => start_warren(binary, scheme, port)?,
        RabbitMq | RabbitMqQuorum => start_rabbitmq(scheme, port, product == RabbitMqQuorum)?,
        Mosquitto => start_mosquitto(scheme, port)?,
        Baseline => {
            let baseline = options.baseline.as_deref();
            let baseline = baseline.context("--baseline is not set")?;
            return start(baseline, options, scheme, Warren);
        }
    };
    broker.uri = match scheme {
        "amqp" | "amqp10" => broker.uri.replacen("amqp", scheme, 1),
        _ => format!("{scheme}://127.0.0.1:{port}"),
    };
    Ok(broker)
}

fn measure(binary: &Path, broker: &Broker, load: &mut Load, product: Product) -> Result<()> {
    let (scheme, uri) = (load.scheme, &broker.uri);
    let flags = format!(
        "{} --json --uri {uri} --pid {}",
        load.arguments, broker.pids[0]
    );
    let mut call = Call::new(binary).arg("perf").args(flags.split(' '));
    if product == RabbitMqQuorum && scheme != "mqtt" {
        call = call.arg("--queue-arg=x-queue-type=quorum");
    }
    let output = call.spawn()?.wait_with_output()?;
    let summary: Value =
        serde_json::from_slice(&output.stdout).context("the load did not start")?;
    ensure!(output.status.success(), "the load has failed: {summary}");
    println!("# {summary}");
    for figure in &mut load.figures {
        figure.values[product as usize].record(figure.unit, field(&summary, figure.pointer)?);
    }
    Ok(())
}

pub(super) fn start_warren(binary: &Path, scheme: &str, port: u16) -> Result<Broker> {
    let (protocol, key) = match scheme.strip_suffix("+ws") {
        Some(base) => (format!("web-{base}"), format!("web_{base}.tcp.listener")),
        None => (scheme.to_owned(), format!("{scheme}.listeners.tcp.default")),
    };
    let files = TempDir::new("protocols")?;
    let path = files.0.join("warren.toml");
    fs::write(
        &path,
        format!("{key} = '127.0.0.1:{port}'\nmqtt.prefetch = {PREFETCH}\n"),
    )?;
    Broker::warren(
        binary,
        &[
            "--protocols",
            &protocol,
            "--config",
            &path.to_string_lossy(),
        ],
    )
}

fn start_rabbitmq(scheme: &str, port: u16, is_quorum: bool) -> Result<Broker> {
    let (plugin, mut config) = match scheme.strip_suffix("+ws") {
        Some(base) => (
            format!("rabbitmq_web_{base}"),
            format!(
                "{base}.listeners.tcp = none\nweb_{base}.tcp.ip = 127.0.0.1\n\
                 web_{base}.tcp.port = {port}\n"
            ),
        ),
        None => (
            format!("rabbitmq_{scheme}"),
            format!("{scheme}.listeners.tcp.default = 127.0.0.1:{port}\n"),
        ),
    };
    if scheme == "mqtt" {
        let kind = if is_quorum { "quorum" } else { "classic" };
        config += &format!(
            "mqtt.prefetch = {PREFETCH}\nmqtt.mailbox_soft_limit = 0\n\
             mqtt.durable_queue_type = {kind}\n"
        );
    }
    Broker::rabbitmq_with(&plugin, &config)?.context("RabbitMQ is not installed")
}

fn start_mosquitto(scheme: &str, port: u16) -> Result<Broker> {
    let mut config = format!(
        "allow_anonymous true\nconnection_messages false\nset_tcp_nodelay true\n\
         max_inflight_messages {PREFETCH}\nmax_queued_messages 0\nlistener {port} 127.0.0.1\n"
    );
    if scheme == "mqtt+ws" {
        // Mosquitto 2.0.11 does not start without a plain listener.
        let plain = free_port()?;
        config += &format!("protocol websockets\nsocket_domain ipv4\nlistener {plain} 127.0.0.1\n");
    }
    Broker::mosquitto(&config, port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_judged_only_if_its_figures_exist() {
        let mut values: [Series; 6] = Default::default();
        values[Warren as usize].0.push(10.0);
        values[RabbitMq as usize].0.push(2.0);
        for (target, end) in [
            (Target::Times(5.0, RabbitMq), ": met"),
            (Target::Times(6.0, RabbitMq), ": missed"),
            (Target::Times(2.0, Mosquitto), ": not measured"),
            (Target::Below(10.0), ": missed"),
        ] {
            let text = verdict(target, &values);
            assert!(text.ends_with(end), "{text}");
        }
    }
}
