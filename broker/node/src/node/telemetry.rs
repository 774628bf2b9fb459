//! Logs: lines on stderr, as text for people or JSON for machines. A line that cannot be written is
//! lost, and nothing else with it.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::Context as _;
use tracing_subscriber::EnvFilter;

use super::log_lines::LogLines;
use crate::config::LogFormat;

/// How long the end of the process, or a panic, may wait for whoever reads the log.
const LAST_WORDS_WAIT: Duration = Duration::from_secs(1);

static LINES: LogLines = LogLines::new();

/// Starts logging. `level` is a level (`info`) or filter directives (`info,warren=debug`).
///
/// # Errors
/// A level that does not parse; no thread or descriptor to write with.
pub(crate) fn start(level: &str, format: LogFormat) -> anyhow::Result<()> {
    // RabbitMQ's names for levels that tracing calls otherwise.
    let level = match level {
        "warning" => "warn",
        "critical" => "error",
        "none" => "off",
        other => other,
    };
    let filter = EnvFilter::try_new(level)
        .map_err(|cause| anyhow::anyhow!("log level '{level}': {cause}"))?;
    begin_writing().context("cannot write logs")?;
    let builder = tracing_subscriber::fmt()
        .with_writer(&LINES)
        // They would go to stderr by a macro that panics when that fails, too.
        .log_internal_errors(false)
        .with_env_filter(filter);
    match format {
        LogFormat::Json => builder.json().init(),
        LogFormat::Text => {
            builder
                .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
                .init();
        }
    }
    Ok(())
}

fn begin_writing() -> std::io::Result<()> {
    // A descriptor of its own: a write that hangs does not hold the lock of `std::io::stderr`.
    let stderr = File::from(std::io::stderr().as_fd().try_clone_to_owned()?);
    let tell = |lines| tracing::warn!(lines, "log lines are missing: nobody took them in time");
    let write = move || LINES.write_to(stderr, tell);
    std::thread::Builder::new()
        .name("warren-logs".to_owned())
        .spawn(write)?;
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        // Disabled unless the environment asks for it.
        let trace = Backtrace::capture();
        let trace = match trace.status() {
            BacktraceStatus::Captured => format!("{trace}\n"),
            _ => String::new(),
        };
        LINES.put_last_words(&format!("\nthread '{name}' {panic}\n{trace}"));
        // The process may be aborted after this.
        LINES.flush(LAST_WORDS_WAIT);
    }));
    // SAFETY: a function that lives as long as the process, and neither unwinds nor exits.
    if unsafe { libc::atexit(write_the_rest) } != 0 {
        return Err(std::io::ErrorKind::OutOfMemory.into());
    }
    Ok(())
}

/// Runs whoever ends the process: the last lines say why.
extern "C" fn write_the_rest() {
    LINES.flush(LAST_WORDS_WAIT);
}

/// Writes to the log why the node ends, whatever its level.
pub(crate) fn say_why(error: &anyhow::Error) {
    LINES.put_last_words(&format!("warren: {}\n", crate::causes::explain(error)));
}

/// Prints a line for whoever started the node. From a thread of its own: who stopped reading, or
/// went away, is in nobody's way.
pub(crate) fn announce(line: String) {
    let print = move || {
        let _ = writeln!(std::io::stdout(), "{line}");
    };
    let printing = std::thread::Builder::new().spawn(print);
    if let Err(error) = printing {
        tracing::warn!(%error, "cannot print that the node is there");
    }
}
