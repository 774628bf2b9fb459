//! Output helpers for the subcommands: tables, JSON and progress lines.
//!
//! Invariant: control characters in names never reach the terminal, because clients choose the
//! names.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use comfy_table::{ContentArrangement, Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;
use warren_broker_model::definitions::limits::to_signed;

pub(crate) use warren_broker_model::printable::{printable, printable_json};

/// The interval between progress lines if standard error is not a terminal.
const LINE_PERIOD: Duration = Duration::from_secs(2);

/// The exit code of a command that ran correctly, but whose result is negative.
pub(crate) const EXIT_NO: i32 = 3;

/// An error with its causes.
pub(crate) fn error(error: &anyhow::Error) -> String {
    let text = crate::error_chain::explain(error);
    let lines: Vec<String> = text.lines().map(printable).collect();
    lines.join("\n")
}

/// Converts an AMQP name, which may be any bytes, to text.
pub(crate) fn lossy(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

/// Formats a JSON value as one cell, with tabs and line breaks escaped.
pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(cell)).join(", ")),
        other => printable_json(other.to_string()),
    }
}

/// Prints one line per name and value.
pub(crate) fn facts(facts: &[(&str, String)]) -> io::Result<()> {
    let width = facts.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut out = io::stdout().lock();
    for (name, value) in facts {
        let line = format!("{name:width$}  {}", printable(value));
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// Prints a table with a header row.
pub(crate) fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> io::Result<()> {
    lines(table_lines(head, rows))
}

/// Prints the server's warnings to standard error.
pub(crate) fn warnings(texts: &[String]) {
    for text in texts {
        eprintln!("warren: warning: {}", text.replace(char::is_control, "?"));
    }
}

pub(crate) fn lines(lines: Vec<String>) -> io::Result<()> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    for line in lines {
        writeln!(out, "{line}")?;
    }
    out.flush()
}

/// Formats a table with a header row.
pub(crate) fn table_lines<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Vec<String> {
    let mut table = Table::new();
    table
        .load_preset(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(head);
    table.add_rows(rows.into_iter().map(|row| row.map(|cell| printable(&cell))));
    // Each line starts with one space of padding. Further spaces belong to an empty cell.
    let trimmed = |line: String| {
        line.strip_prefix(' ')
            .unwrap_or(&line)
            .trim_end()
            .to_owned()
    };
    table.lines().map(trimmed).collect()
}

/// Prints a list as JSON or as a table.
pub(crate) fn list<T, const N: usize>(
    found: Vec<T>,
    is_json: bool,
    as_json: impl Fn(&T) -> Value,
    head: [&str; N],
    as_row: impl Fn(T) -> [String; N],
) -> io::Result<()> {
    if is_json {
        json(&found.iter().map(as_json).collect())
    } else {
        table(head, found.into_iter().map(as_row))
    }
}

/// The limits that are set, by name.
pub(crate) fn limits<const N: usize>(
    limits: [(&'static str, Option<u64>); N],
) -> BTreeMap<&'static str, i64> {
    let limits = limits.into_iter();
    limits
        .filter_map(|(name, limit)| Some((name, to_signed(limit?))))
        .collect()
}

/// Formats the result of [`limits`] as one table cell.
pub(crate) fn limits_text(limits: &BTreeMap<&str, i64>) -> String {
    let limits = limits.iter().map(|(name, limit)| format!("{name} {limit}"));
    limits.collect::<Vec<_>>().join(", ")
}

/// Formats a duration in the largest unit that gives at least 2.
pub(crate) fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

pub(crate) fn json(value: &Value) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{}", printable_json(format!("{value:#}")))?;
    out.flush()
}

/// Prints a JSON list incrementally, with one item per line.
#[derive(Default)]
pub(crate) struct JsonList {
    is_begun: bool,
}

impl JsonList {
    pub(crate) fn push(&mut self, item: &Value) -> io::Result<()> {
        let lead = if self.is_begun { ',' } else { '[' };
        self.is_begun = true;
        writeln!(io::stdout(), "{lead}{}", printable_json(item.to_string()))
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        writeln!(io::stdout(), "{}", if self.is_begun { "]" } else { "[]" })
    }
}

/// Shows the progress of an operation on standard error.
pub(crate) struct Progress {
    label: &'static str,
    unit: &'static str,
    bar: Option<ProgressBar>,
    printed_at: Option<Instant>,
    /// The completed and the total work in the last printed line. `newest` has the current values.
    at: Option<(u32, u32)>,
    newest: Option<(u32, u32)>,
}

impl Progress {
    pub(crate) fn new(label: &'static str) -> Self {
        Self::counting(label, "parts")
    }

    pub(crate) fn counting(label: &'static str, unit: &'static str) -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let style = ProgressStyle::with_template("{msg} [{bar:40}] {pos}/{len} {elapsed}");
            let bar = ProgressBar::new(0).with_message(label);
            match style {
                Ok(style) => bar.with_style(style.progress_chars("=> ")),
                Err(_) => bar,
            }
        });
        Self {
            label,
            unit,
            bar,
            printed_at: None,
            at: None,
            newest: None,
        }
    }

    pub(crate) fn set(&mut self, done: u32, total: u32) {
        self.newest = Some((done, total));
        if let Some(bar) = &self.bar {
            bar.set_length(u64::from(total));
            bar.set_position(u64::from(done));
            return;
        }
        // Unchanged progress is printed less often.
        let period = if self.at == Some((done, total)) {
            10 * LINE_PERIOD
        } else {
            LINE_PERIOD
        };
        if total == 0 {
            // The total may not be known yet.
            return;
        }
        let is_due = self
            .printed_at
            .is_none_or(|printed_at| printed_at.elapsed() >= period);
        if is_due {
            self.printed_at = Some(Instant::now());
            self.at = Some((done, total));
            eprintln!("{}: {done} of {total} {}", self.label, self.unit);
        }
    }

    /// The current progress, unless the last line already shows it.
    fn unprinted(&self) -> Option<(u32, u32)> {
        self.newest.filter(|newest| self.at != Some(*newest))
    }

    pub(crate) fn finish(self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        } else if let Some((done, total)) = self.unprinted() {
            eprintln!("{}: {done} of {total} {}", self.label, self.unit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use warren_broker_model::printable::is_terminal_control;

    #[test]
    fn final_progress_is_printed_although_no_line_is_due() {
        let mut progress = Progress::new("remove");
        progress.bar = None;
        progress.set(0, 7);
        assert_eq!(progress.unprinted(), None);
        progress.printed_at = Some(Instant::now() + LINE_PERIOD);
        progress.set(7, 7);
        assert_eq!(progress.unprinted(), Some((7, 7)));
    }

    #[test]
    fn names_put_no_control_character_on_a_terminal() {
        let name = "é\x1b[2J\n\u{9b}\u{202e}";
        let lines = table_lines(["A", "B"], [[String::new(), name.to_owned()]]);
        assert_eq!(lines, ["A  B", r"   é\u{1b}[2J\n\u{9b}\u{202e}"]);
        let json = printable_json(Value::from(name).to_string());
        assert!(!json.contains(is_terminal_control), "{json:?}");
        assert_eq!(
            serde_json::from_str::<String>(&json).expect("is JSON"),
            name
        );
    }
}
