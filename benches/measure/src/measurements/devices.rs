//! `measure devices`: how long the lists of MQTT clients and of retained messages take on one node,
//! and how much they delay publisher confirms.
//!
//! The sessions are imported first, because subscribing would take much longer. Each device then
//! connects once, which stores its session and its will.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use warren_launcher::free_port;
use xtask_call::Call;

use super::management::confirm_p99;
use super::protocols::start_warren;
use crate::admin::Admin;
use crate::brokers::Broker;
use crate::table::{Figures, markdown};
use crate::{definitions_file, http};

const IMPORT_LIMIT: Duration = Duration::from_secs(900);
const CONNECTING_THREADS: usize = 128;
const SITES: usize = 1000;

/// A label, and a path below `/api/mqtt/%2F/`.
const REQUESTS: [(&str, &str); 10] = [
    ("the first page of clients", "clients"),
    ("a later page of clients", "clients?after=device-7"),
    ("clients by a prefix", "clients?client_id=device-777*"),
    ("clients by a rare substring", "clients?client_id=*-77777*"),
    (
        "connected clients, of which there are none",
        "clients?connected=true",
    ),
    (
        "the subscribers of one topic",
        "clients?topic=site/777/77777/command",
    ),
    ("the subscribers of a filter", "clients?topic=site/7/%23"),
    ("one client", "clients/device-777"),
    ("the first page of retained messages", "retained"),
    (
        "retained messages by a filter with `+`",
        "retained?filter=%2B/77777",
    ),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The number of offline sessions, and of retained topics
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1000..))]
    stored: u32,
}

pub(super) fn run(binary: &Path, rounds: usize, options: &Options) -> Result<()> {
    let (port, count) = (free_port()?, options.stored as usize);
    let broker = start_warren(binary, "mqtt", port)?;
    let retain = format!(
        "perf retained --topics {count} --prefix state --keep --uri mqtt://127.0.0.1:{port}"
    );
    Call::new(binary).args(retain.split(' ')).run()?;
    import_sessions(binary, &broker, count)?;
    let mut figures = Figures::default();
    for _ in 0..rounds {
        figures.add("a page of imported sessions", time(&broker, "clients")?);
    }
    connect_all(port, count)?;
    let mut confirms = Figures::default();
    for _ in 0..rounds {
        for (label, path) in REQUESTS {
            figures.add(label, time(&broker, path)?);
        }
        confirms.add("without lists", confirm_p99(binary, &broker)?);
        confirms.add("during lists", confirm_p99_during_lists(binary, &broker)?);
    }
    let title = format!("{count} sessions and retained topics");
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}\n{}",
        markdown(&[&title, "ms"], &figures.rows()),
        markdown(&["confirm p99", "ms"], &confirms.rows())
    );
    Ok(())
}

fn import_sessions(binary: &Path, broker: &Broker, count: usize) -> Result<()> {
    let name = |device| format!("mqtt-subscription-device-{device}qos1");
    let queues = (0..count).map(|it| definitions_file::queue(&name(it), &json!({"x-mqtt": true})));
    let bindings = (0..count).map(|device| {
        let key = format!("site.{}.{device}.command", device % SITES);
        definitions_file::binding("amq.topic", &name(device), &key)
    });
    let path = broker.file("definitions.json");
    definitions_file::write(
        &path,
        vec![
            ("queues", Box::new(queues)),
            ("bindings", Box::new(bindings)),
        ],
    )?;
    let words = ["definitions", "import", &path.to_string_lossy()];
    Admin::new(binary, broker).timed_within(&words, IMPORT_LIMIT)?;
    Ok(())
}

fn connect_all(port: u16, count: usize) -> Result<()> {
    let began = Instant::now();
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..CONNECTING_THREADS).map(|first| {
            let mut devices = (first..count).step_by(CONNECTING_THREADS);
            scope.spawn(move || devices.try_for_each(|device| connect_once(port, device)))
        }));
        let mut results = threads.into_iter().map(|it| it.join().ok());
        results.try_for_each(|it| it.context("a thread has panicked")?)
    })?;
    println!(
        "# {count} devices have connected in {:.0?}",
        began.elapsed()
    );
    Ok(())
}

/// Resumes a session over MQTT 5, and leaves a will that waits for a day.
fn connect_once(port: u16, device: usize) -> Result<()> {
    const DAY: [u8; 4] = 86_400_u32.to_be_bytes();
    const DISCONNECT_WITH_WILL: [u8; 3] = [0xe0, 1, 4];
    let string = |text: &str| [&[0, text.len() as u8], text.as_bytes()].concat();
    let body = [
        &string("MQTT")[..],
        // The version, the will flag, no keep alive, and the session expiry interval.
        &[5, 0b100, 0, 0, 5, 0x11],
        &DAY,
        &string(&format!("device-{device}")),
        // The will delay interval.
        &[5, 0x18],
        &DAY,
        &string(&format!("status/{device}")),
        &string("offline"),
    ];
    let body = body.concat();
    let mut socket = TcpStream::connect(("127.0.0.1", port))?;
    socket.write_all(&[&[0x10, body.len() as u8], &body[..], &DISCONNECT_WITH_WILL].concat())?;
    // The server closes first, so this side runs out of no ports.
    let mut connack = Vec::new();
    socket.read_to_end(&mut connack)?;
    ensure!(
        matches!(connack[..], [0x20, _, 1, 0, ..]),
        "device {device} has not resumed its session: {connack:?}"
    );
    Ok(())
}

fn time(broker: &Broker, path: &str) -> Result<f64> {
    let (path, began) = (format!("/api/mqtt/%2F/{path}"), Instant::now());
    http::get(broker, (0, "http"), &path, &mut io::sink())?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

fn confirm_p99_during_lists(binary: &Path, broker: &Broker) -> Result<f64> {
    thread::scope(|scope| {
        let publishers = scope.spawn(|| confirm_p99(binary, broker));
        let requests = REQUESTS.iter().cycle();
        for (_, path) in requests.take_while(|_| !publishers.is_finished()) {
            time(broker, path)?;
        }
        publishers.join().ok().context("a thread has panicked")?
    })
}
