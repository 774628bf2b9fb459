//! `rabbitmq-plugins`, and feature flags. They ask no node: what Warren has of them is always on.

use std::io::{self, Write as _};

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use serde_json::json;
use warren_broker_core::definitions::Pattern;

use super::output::named;
use super::{Call, Failure, SOFTWARE, UNAVAILABLE, USAGE};
use crate::config::rabbitmq::image;
use crate::config::rabbitmq::plugins::{BUILT_IN, FEATURE_FLAGS, note};

const UNCHANGED: &str = "Plugin configuration unchanged.";

#[derive(clap::Args)]
pub(super) struct Names {
    #[arg(required = true)]
    names: Vec<String>,
    #[arg(long, alias = "online", hide = true)]
    offline: bool,
}

#[derive(clap::Args)]
pub(super) struct Listing {
    /// A regular expression.
    #[arg(default_value = ".*")]
    pattern: String,
    #[arg(short, long)]
    minimal: bool,
    /// Those that `enabled_plugins` names.
    #[arg(short = 'E', long)]
    enabled: bool,
    #[arg(short = 'e', long, hide = true)]
    implicitly_enabled: bool,
}

#[derive(Subcommand)]
#[command(rename_all = "snake_case")]
pub(super) enum Verb {
    /// Succeed if Warren has what these plugins do.
    #[command(alias = "set")]
    Enable(Names),
    /// The same.
    IsEnabled(Names),
    /// Succeed if it has not.
    Disable(Names),
    /// The plugins that are built in.
    List(Listing),
    ListFeatureFlags {
        columns: Vec<String>,
    },
}

pub(super) fn run(verb: Verb, call: &Call) -> Result<()> {
    let out = &call.output;
    match verb {
        Verb::Enable(Names { names, .. }) => {
            require(&names, SOFTWARE)?;
            out.passed(UNCHANGED)
        }
        Verb::IsEnabled(Names { names, .. }) => {
            require(&names, UNAVAILABLE)?;
            out.passed(format!("Enabled: {}", names.join(", ")))
        }
        Verb::Disable(Names { names, .. }) => match names.iter().find(|it| is_built_in(it)) {
            Some(name) => bail!(Failure(
                SOFTWARE,
                format!("{name} is built in, and stays on")
            )),
            None => out.passed(UNCHANGED),
        },
        Verb::List(listing) => list(&listing, call),
        Verb::ListFeatureFlags { columns } => {
            let row = |(name, description)| {
                json!({
                    "name": name, "state": "enabled", "stability": "required", "desc": description,
                })
            };
            let columns = named(&columns, &row(("", "")), &["name", "state"])?;
            out.banner("Listing feature flags");
            out.fields(FEATURE_FLAGS.into_iter().map(row), &columns)
        }
    }
}

fn is_built_in(name: &str) -> bool {
    BUILT_IN.contains(&name)
}

/// Fails with `code` at a plugin that Warren has nothing like.
fn require(names: &[String], code: i32) -> Result<()> {
    for name in names {
        match note(name) {
            Some(note) if is_built_in(name) => eprintln!("{note}"),
            Some(note) => bail!(Failure(code, note)),
            None => {}
        }
    }
    Ok(())
}

/// Tools disable what is explicitly enabled and was not asked for: the others count as implicit.
fn list(listing: &Listing, call: &Call) -> Result<()> {
    let explicit = image::enabled_plugins(&crate::config::environment())?;
    let invalid = format!("'{}' is no regular expression", listing.pattern);
    ensure!(Pattern::is_valid(&listing.pattern), Failure(USAGE, invalid));
    let pattern = Pattern::new(&listing.pattern);
    let names = BUILT_IN.iter().filter(|it| pattern.matches(it.as_bytes()));
    let marked = names.map(|name| (name, explicit.iter().any(|it| it == name)));
    let shown = marked.filter(|(_, is_explicit)| *is_explicit || !listing.enabled);
    if call.output.is_json() {
        let all = shown.map(|(name, is_explicit)| {
            let enabled = if is_explicit { "enabled" } else { "implicit" };
            json!({ "name": name, "enabled": enabled, "running": true })
        });
        let all = json!({ "plugins": Vec::from_iter(all) });
        return Ok(crate::command::output::json(&all)?);
    }
    for (name, is_explicit) in shown {
        let mark = match (listing.minimal, is_explicit) {
            (true, _) => "",
            (false, true) => "[E*] ",
            (false, false) => "[e*] ",
        };
        writeln!(io::stdout(), "{mark}{name}")?;
    }
    Ok(())
}
