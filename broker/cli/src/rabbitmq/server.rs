//! `rabbitmq-server`: runs a node with RabbitMQ's files, variables and defaults.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};

use crate::start::{self, Server};
use warren_config::rabbitmq::image;
use warren_config::{Config, environment};

#[derive(clap::Args)]
#[group(id = "server")]
pub(crate) struct Arguments {
    #[command(flatten)]
    start: start::Arguments,
    /// Run in the background and log to a file. `-detached` is also accepted.
    #[arg(long)]
    detached: bool,
    /// Print the data directory and exit. The image's entry point uses this.
    #[arg(long, hide = true)]
    print_data_dir: bool,
}

/// Translates the flags of the Erlang VM that start scripts pass.
pub(super) fn translate_flags(words: &mut Vec<OsString>) {
    words.retain(|it| it != "-noinput" && it != "-noshell");
    for word in words.iter_mut().filter(|it| *it == "-detached") {
        *word = "--detached".into();
    }
}

/// `words` is the whole command line. Returns the exit code.
pub(crate) fn run(arguments: &Arguments, words: &[OsString], server: &Server) -> Result<i32> {
    if arguments.print_data_dir {
        writeln!(
            io::stdout(),
            "{}",
            image::data_dir(&environment()).display()
        )?;
        return Ok(0);
    }
    let config = arguments.start.load(image::config(&environment())?)?;
    match arguments.detached && !arguments.start.check {
        true => detach(&config, words, server).map(|()| 0),
        false => start::run_with(config, &arguments.start, server),
    }
}

/// Returns without waiting for the node, which may need peers that the script starts next.
fn detach(config: &Config, words: &[OsString], server: &Server) -> Result<()> {
    // The node has no standard error, so it needs a log file even if none is configured.
    let default = || {
        config
            .data_dir
            .with_file_name(format!("{}.log", config.node_name))
    };
    let log = std::path::absolute(config.log_file().unwrap_or_else(default))?;
    (server.check)(config, Some(&log))?;
    let mut node = Command::new(std::env::current_exe()?);
    node.arg0("warren")
        .args(words[1..].iter().filter(|it| *it != "--detached"))
        .env("WARREN_LOG_FILE", &log)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // The terminal's Ctrl-C does not reach another process group, and the node ignores SIGHUP.
        .process_group(0);
    node.spawn()
        .context("cannot start the node in the background")?;
    eprintln!("warren: the node is starting and logs to {}", log.display());
    Ok(())
}
