//! `rabbitmq-plugins`. It asks no node: what Warren has of the plugins is always on.

use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::json;

use super::{Call, Failure, SOFTWARE};
use crate::config::rabbitmq::plugins::{BUILT_IN, is_partly_there, note};

#[derive(clap::Args)]
pub(super) struct Names {
    #[arg(required = true)]
    names: Vec<String>,
    #[arg(long, alias = "online", hide = true)]
    offline: bool,
}

#[derive(Subcommand)]
#[command(rename_all = "snake_case")]
pub(super) enum Verb {
    /// Succeed if Warren has what these plugins do.
    #[command(aliases = ["set", "is_enabled"])]
    Enable(Names),
    /// Succeed if it has not.
    Disable(Names),
    /// The plugins that are built in.
    List {
        #[arg(default_value = "")]
        part: String,
        #[arg(short, long)]
        minimal: bool,
        #[arg(short, short_alias = 'E', long, hide = true)]
        enabled: bool,
    },
}

pub(super) fn run(verb: Verb, call: &Call) -> Result<()> {
    match verb {
        Verb::Enable(Names { names, .. }) => {
            for name in names {
                match note(&name) {
                    Some(note) if is_partly_there(&name) => eprintln!("{note}"),
                    Some(note) => bail!(Failure(SOFTWARE, note)),
                    None => {}
                }
            }
            call.output.passed("Plugin configuration unchanged.")
        }
        Verb::Disable(Names { names, .. }) => {
            let is_there =
                |name: &&String| BUILT_IN.contains(&name.as_str()) || is_partly_there(name);
            match names.iter().find(is_there) {
                Some(name) => bail!(Failure(
                    SOFTWARE,
                    format!("{name} is built in, and stays on")
                )),
                None => call.output.passed("Plugin configuration unchanged."),
            }
        }
        Verb::List { part, minimal, .. } => {
            let names = BUILT_IN.iter().filter(|it| it.contains(&part));
            if call.output.is_json() {
                let all = names
                    .map(|name| json!({ "name": name, "enabled": "enabled", "running": true }));
                return Ok(crate::command::output::json(
                    &json!({ "plugins": all.collect::<Vec<_>>() }),
                )?);
            }
            let mark = if minimal { "" } else { "[E*] " };
            let lines: String = names.map(|name| format!("{mark}{name}\n")).collect();
            Ok(std::io::Write::write_all(
                &mut std::io::stdout(),
                lines.as_bytes(),
            )?)
        }
    }
}
