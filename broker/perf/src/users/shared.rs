//! The state that all tasks of the load share, and their common way to connect and reconnect.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Error, Result};
use serde::Serialize;
use warren_protocol::Method;
use warren_protocol::methods::ChannelOpen;

use super::Arguments;
use super::ledger::Ledger;
use crate::arguments::{QueueArgument, default_prefix};
use crate::client::{self, Connection, Options};
use crate::clock::Clock;
use crate::context::CHANNEL;
use crate::gauge::{Counter, Gauge, locked};
use crate::histogram::Histogram;

const INPUT_BYTES: usize = 32 * 1024;
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
const REASONS_MAX: usize = 20;
/// A retry cannot fix these replies.
const PERMANENT_ERRORS: [&str; 2] = ["ACCESS_REFUSED", "PRECONDITION_FAILED"];

pub(super) struct Shared {
    pub(super) flags: Arguments,
    pub(super) prefix: String,
    pub(super) queue_arguments: Vec<u8>,
    pub(super) clock: Clock,
    /// Distinguishes this run's messages from those left in kept queues.
    pub(super) run: u64,
    ledger: Mutex<Ledger>,
    pub(super) gauge: Gauge,
    pub(super) unrelated: Unrelated,
    /// The total number of direct messages, which is set when the last phase begins.
    pub(super) direct_total: OnceLock<u64>,
    pub(super) deleted: Counter,
    pub(super) blocked_reasons: Mutex<Reasons>,
    pub(super) connection_errors: Mutex<Reasons>,
    /// An error that ends the current phase.
    pub(super) failure: Mutex<Option<Error>>,
}

/// The state of the unrelated publisher, which never waits for the ledger's lock.
#[derive(Default)]
pub(super) struct Unrelated {
    pub(super) paused: AtomicBool,
    /// When it began to wait for its current confirms, or 0.
    pub(super) waiting_since_ns: Counter,
    pub(super) latency: Mutex<Histogram>,
}

/// Counts events by their text. Texts beyond [`REASONS_MAX`] are counted together.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Reasons(BTreeMap<String, u64>);

impl Reasons {
    /// Prints each reason when it first occurs.
    fn add(&mut self, event: &str, reason: &str) {
        let fits = self.0.len() < REASONS_MAX || self.0.contains_key(reason);
        let key = if fits { reason } else { "other" };
        let count = self.0.entry(key.to_owned()).or_default();
        *count += 1;
        if *count == 1 {
            eprintln!("{event}: {reason:?}");
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Shared {
    pub(super) fn new(flags: Arguments) -> Self {
        let clock = Clock::start();
        Self {
            prefix: flags.prefix.clone().unwrap_or_else(default_prefix),
            queue_arguments: QueueArgument::table(&flags.queue_arg).to_bytes(),
            clock,
            run: clock.now(),
            ledger: Mutex::new(Ledger::new(flags.users, flags.gateways(), flags.exclusive)),
            gauge: Gauge::default(),
            unrelated: Unrelated::default(),
            direct_total: OnceLock::new(),
            deleted: Counter::default(),
            blocked_reasons: Mutex::default(),
            connection_errors: Mutex::default(),
            failure: Mutex::default(),
            flags,
        }
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        locked(&self.ledger)
    }

    pub(super) fn fail(&self, error: Error) {
        locked(&self.failure).get_or_insert(error);
    }

    /// Connects a client after `failures` lost connections. The caller receives `channel.open-ok`.
    pub(super) async fn connect(&self, client: u32, failures: usize) -> Result<Connection> {
        let uris = &self.flags.common.uri;
        let uri = &uris[uri_index(client as usize, failures, uris.len())];
        let options = Options {
            input_bytes: INPUT_BYTES,
            tcp_timeout: self
                .flags
                .tcp_timeout
                .map(|it| Duration::from_secs(it.into())),
            ..Options::SMALL
        };
        let opened = tokio::time::timeout(HANDSHAKE_LIMIT, Connection::open(uri, options)).await;
        let mut connection =
            opened.with_context(|| format!("cannot connect to {}", uri.address))??;
        connection.put(CHANNEL, &Method::ChannelOpen(ChannelOpen));
        self.gauge.reconnects.add(u64::from(failures > 0));
        Ok(connection)
    }

    /// Records why a connection failed, and waits until the next attempt is due.
    pub(super) async fn back_off(&self, error: Error) {
        let text = without_names(&format!("{error:#}"), &self.prefix);
        locked(&self.connection_errors).add("connection error", &text);
        if PERMANENT_ERRORS.iter().any(|reply| text.contains(reply)) {
            self.fail(error);
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }

    /// Parses a method. It records `connection.blocked`, and turns a close into an error.
    pub(super) fn method<'a>(&self, payload: &'a [u8]) -> Result<Method<'a>> {
        let method = Method::parse(payload)?;
        if let Method::ConnectionBlocked(blocked) = &method {
            self.gauge.blocked.add(1);
            let reason = String::from_utf8_lossy(blocked.reason.as_bytes());
            locked(&self.blocked_reasons).add("blocked", &without_names(&reason, &self.prefix));
        }
        client::refusal(&method).map_or(Ok(method), Err)
    }
}

/// Spreads the clients of a failed broker evenly over the others, and then tries each in turn.
fn uri_index(client: usize, failures: usize, uris: usize) -> usize {
    let spread = if failures == 0 {
        0
    } else {
        client / uris % (uris - 1).max(1)
    };
    (client + spread + failures) % uris
}

/// Replaces the numbers in quoted queue names, so that equal errors are counted together.
fn without_names(text: &str, prefix: &str) -> String {
    let general = format!("{prefix}-N");
    let parts = text.split('\'').map(|part| match part.rsplit_once('-') {
        Some((start, user)) if start == prefix && user.parse::<u32>().is_ok() => general.as_str(),
        _ => part,
    });
    Vec::from_iter(parts).join("'")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_of_a_failed_broker_spread_evenly_and_try_every_broker() {
        assert_eq!([1, 4, 7, 10].map(|client| uri_index(client, 0, 3)), [1; 4]);
        assert_eq!(
            [1, 4, 7, 10].map(|client| uri_index(client, 1, 3)),
            [2, 0, 2, 0]
        );
        assert_eq!(
            [1, 2, 3].map(|failures| uri_index(4, failures, 3)),
            [0, 1, 2]
        );
        assert_eq!(uri_index(4, 1, 1), 0);
    }

    #[test]
    fn reasons_are_grouped_and_bounded() {
        let mut reasons = Reasons::default();
        for number in 0..100 {
            reasons.add(
                "error",
                &without_names(&format!("'p-1-{number}' is locked"), "p-1"),
            );
            reasons.add("error", &number.to_string());
        }
        assert_eq!(reasons.0["'p-1-N' is locked"], 100);
        assert_eq!(reasons.0.len(), REASONS_MAX + 1);
        assert_eq!(reasons.0.values().sum::<u64>(), 200);
    }
}
