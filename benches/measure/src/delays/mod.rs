//! Adds a round-trip time between nodes and a sync time to every broker that this program starts.
//!
//! A preloaded library delays the syncs, and diverts the connections between nodes to relays.
//!
//! Invariants:
//! - Clients are not delayed.
//! - A broker that has not loaded the library, or whose nodes bypass the relays, is not measured.

mod relay;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use xtask_call::Call;

use relay::Relay;

const LIBRARY: &str = "measure-delays.so";
const MILLIS_MAX: f64 = 1000.0;

/// The delays of this run, and the path of the library. It is not set in a run without delays.
static INSTALLED: OnceLock<(Delays, PathBuf)> = OnceLock::new();

#[derive(clap::Args, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Delays {
    /// Add this time to each round trip between nodes [default: none; `zones`: 2; `regions`: 60]
    #[arg(long = "round-trip-ms", global = true, value_name = "MS", value_parser = parse_millis)]
    #[arg(allow_negative_numbers = true)]
    round_trip: Option<Duration>,
    /// Add this time to each sync of a broker [default: none; `zones` and `regions`: 1]
    #[arg(long = "sync-ms", global = true, value_name = "MS", value_parser = parse_millis)]
    #[arg(allow_negative_numbers = true)]
    sync: Option<Duration>,
}

fn parse_millis(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(millis) if (0.0..=MILLIS_MAX).contains(&millis) => {
            Ok(Duration::from_micros((millis * 1000.0).round() as u64))
        }
        _ => Err(format!("expected milliseconds from 0 to {MILLIS_MAX}")),
    }
}

impl Delays {
    /// Fills in the delays that the command line omits.
    pub(crate) fn or_millis(mut self, round_trip: u64, sync: u64) -> Self {
        let (round_trip, sync) = (
            Duration::from_millis(round_trip),
            Duration::from_millis(sync),
        );
        self.round_trip.get_or_insert(round_trip);
        self.sync.get_or_insert(sync);
        self
    }

    pub(crate) fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Builds the library in `directory`, and applies the delays to all brokers that start later.
    pub(crate) fn install(self, directory: &Path) -> Result<()> {
        let library = build_library(directory)?;
        ensure!(
            INSTALLED.set((self, library)).is_ok(),
            "delays are already installed"
        );
        Ok(())
    }

    pub(crate) fn installed() -> Self {
        INSTALLED.get().map(|it| it.0).unwrap_or_default()
    }

    pub(crate) fn round_trip(self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    pub(crate) fn sync(self) -> Duration {
        self.sync.unwrap_or_default()
    }
}

fn build_library(directory: &Path) -> Result<PathBuf> {
    let (source, library) = (directory.join("preload.c"), directory.join(LIBRARY));
    fs::write(&source, include_str!("preload.c")).context("cannot write preload.c")?;
    Call::new("cc")
        .args(["-O2", "-shared", "-fPIC", "-o"])
        .args([library.to_string_lossy(), source.to_string_lossy()])
        .run()
        .context("cannot build the library for delays, which needs Linux and a C compiler")?;
    Ok(library)
}

/// The installed delays, as they apply to one broker.
#[derive(Debug, Default)]
pub(crate) struct BrokerDelays {
    /// Each node's port for its peers, with the relay in front of it.
    relays: Vec<(u16, Relay)>,
}

impl BrokerDelays {
    /// Starts a relay for each of these ports, if the run has a round-trip time.
    pub(crate) fn add_peers(&mut self, ports: impl Iterator<Item = u16>) -> Result<()> {
        if let Some(round_trip) = Delays::installed().round_trip {
            for port in ports {
                let relay = Relay::start(port, round_trip).context("cannot start a relay")?;
                self.relays.push((port, relay));
            }
        }
        Ok(())
    }

    /// Sets the variables of `preload.c`, which the command's child processes inherit.
    pub(crate) fn apply(&self, command: &mut Command) {
        let Some((delays, library)) = INSTALLED.get() else {
            return;
        };
        command.env("LD_PRELOAD", library);
        command.env("MEASURE_SYNC_MICROS", delays.sync().as_micros().to_string());
        for (port, relay) in &self.relays {
            command.env(format!("MEASURE_RELAY_{port}"), relay.port.to_string());
        }
    }

    /// Fails if the delays have no effect on these running nodes.
    pub(crate) fn verify(&self, pids: &[u32]) -> Result<()> {
        if INSTALLED.get().is_none() {
            return Ok(());
        }
        for pid in pids {
            let path = format!("/proc/{pid}/maps");
            let maps = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
            ensure!(
                maps.contains(LIBRARY),
                "process {pid} has not loaded {LIBRARY}; delays need a dynamically linked broker"
            );
        }
        ensure!(
            pids.len() == 1 || self.relays.is_empty() || self.peer_bytes() > 0,
            "the nodes are not delayed, because they did not connect through the relays"
        );
        Ok(())
    }

    /// The bytes that the nodes have sent to each other, without TCP and IP headers.
    pub(crate) fn peer_bytes(&self) -> u64 {
        self.relays.iter().map(|(_, relay)| relay.bytes()).sum()
    }
}
