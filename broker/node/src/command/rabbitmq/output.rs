//! Output as scripts know it: a line that says what is done, then columns with tabs between them.

use std::fmt::Display;
use std::io::{self, BufWriter, Write as _};

use anyhow::Result;
use serde_json::Value;

use super::{Failure, USAGE};

#[derive(Clone, clap::Args)]
pub(super) struct Output {
    /// Leave out the line that says what is done.
    #[arg(short, long, global = true)]
    quiet: bool,
    /// Leave out that line, and the heads of columns.
    #[arg(short, long, global = true)]
    silent: bool,
    #[arg(long, global = true)]
    no_table_headers: bool,
    #[arg(long, global = true, default_value = "table")]
    formatter: Formatter,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
enum Formatter {
    Table,
    PrettyTable,
    Json,
}

/// A column's name, and what a row has there.
pub(super) type Column<T> = (&'static str, fn(&T) -> Value);

impl Output {
    pub(super) fn is_json(&self) -> bool {
        self.formatter == Formatter::Json
    }

    /// Says what is done.
    pub(super) fn banner(&self, text: impl Display) {
        if !(self.quiet || self.silent || self.is_json()) {
            // It is done whether or not anybody reads this.
            let _ = writeln!(io::stdout(), "{text} ...");
        }
    }

    /// Says what a check has found.
    pub(super) fn passed(&self, text: impl Display) -> Result<()> {
        if self.is_json() {
            writeln!(io::stdout(), r#"{{"result":"ok"}}"#)?;
        } else if !self.silent {
            writeln!(io::stdout(), "{text}")?;
        }
        Ok(())
    }

    /// As JSON whatever the formatter, which is what tools read.
    pub(super) fn limits(&self, limits: [(&'static str, Option<u64>); 2]) -> Result<()> {
        self.banner("Listing limits");
        let limits = serde_json::json!(crate::command::output::limits(limits));
        Ok(writeln!(io::stdout(), "{limits}")?)
    }

    pub(super) fn table<T>(&self, rows: &[T], columns: &[Column<T>]) -> Result<()> {
        let mut out = BufWriter::new(io::stdout().lock());
        let heads: Vec<&str> = columns.iter().map(|(name, _)| *name).collect();
        let cells = |row| {
            columns
                .iter()
                .map(|(_, of)| text(&of(row)))
                .collect::<Vec<_>>()
        };
        match self.formatter {
            Formatter::Json => {
                let object = |row| {
                    columns
                        .iter()
                        .map(|(name, of)| (*name, of(row)))
                        .collect::<Value>()
                };
                let objects: Vec<String> = rows
                    .iter()
                    .map(|row| format!("{}\n", object(row)))
                    .collect();
                writeln!(out, "[\n{}]", objects.join(","))?;
            }
            _ if rows.is_empty() => {}
            Formatter::PrettyTable => {
                let mut table = comfy_table::Table::new();
                table
                    .load_preset(comfy_table::presets::UTF8_FULL)
                    .set_header(heads);
                writeln!(out, "{}", table.add_rows(rows.iter().map(cells)))?;
            }
            Formatter::Table => {
                if !(self.silent || self.no_table_headers) {
                    writeln!(out, "{}", heads.join("\t"))?;
                }
                rows.iter()
                    .try_for_each(|row| writeln!(out, "{}", cells(row).join("\t")))?;
            }
        }
        Ok(out.flush()?)
    }
}

/// The columns that are asked for; the first `usual` ones where none is.
pub(super) fn chosen<T>(
    asked: &[String],
    all: &[Column<T>],
    usual: usize,
) -> Result<Vec<Column<T>>, Failure> {
    if asked.is_empty() {
        return Ok(all[..usual].to_vec());
    }
    let names = asked
        .iter()
        .flat_map(|it| it.split(','))
        .filter(|it| !it.is_empty());
    let columns = names.map(|name| {
        all.iter()
            .find(|(known, _)| *known == name)
            .copied()
            .ok_or_else(|| {
                let known: Vec<&str> = all.iter().map(|(name, _)| *name).collect();
                Failure(
                    USAGE,
                    format!("there is no column '{name}', but: {}", known.join(", ")),
                )
            })
    });
    columns.collect()
}

/// A cell. A name with a tab or a line break in it stays one cell.
pub(super) fn text(value: &Value) -> String {
    let shown = |c: char| {
        if c.is_control() {
            c.escape_default().to_string()
        } else {
            c.to_string()
        }
    };
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.chars().map(shown).collect(),
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(text).collect::<Vec<_>>().join(", ")
        ),
        other => other.to_string(),
    }
}
