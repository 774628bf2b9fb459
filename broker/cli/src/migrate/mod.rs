//! `warren migrate`: copies definitions and moves messages from RabbitMQ or another Warren cluster.
//!
//! The only state of a migration is its shovels in this cluster, so every step can be repeated.

mod check;
mod file;
mod local;
mod progress;
mod queues;
mod source;

use std::cmp::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Subcommand;

use self::local::{Direction, Local};
use self::source::Source;
use super::client::{self, Target};
use super::cluster::seconds;
use super::{definitions, output};
use warren_api::admin_v1 as proto;

const EXCHANGE_COLUMNS: &str = "vhost,name,type,durable,auto_delete,internal,arguments";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Args)]
struct Waiting {
    /// How long to wait for empty queues, such as 600, 90s or 15m. Messages keep moving afterwards.
    #[arg(long, default_value = "1h", value_parser = seconds)]
    timeout: u64,
    /// How long no message may arrive before the queues count as empty. It must exceed the delay of
    /// the source's statistics.
    #[arg(long, default_value = "15s", value_parser = seconds)]
    quiet_period: u64,
}

#[derive(clap::Args)]
struct Moving {
    #[command(flatten)]
    source: source::Flags,
    /// Keep the order of each queue. Publishers must pause until the backlog has moved.
    #[arg(long)]
    ordered: bool,
    #[command(flatten)]
    waiting: Waiting,
}

#[derive(Subcommand)]
enum Verb {
    /// Report what will differ or cannot be moved. Changes nothing. Exits with 3 on obstacles.
    Check(source::Flags),
    /// Copy the definitions, except shovels and federation upstreams.
    Definitions {
        #[command(flatten)]
        source: source::Flags,
        /// Also copy shovels and federation upstreams, which start immediately.
        #[arg(long)]
        with_links: bool,
    },
    /// Move the messages of all durable queues, and keep moving new ones until `finish`.
    Move {
        #[command(flatten)]
        moving: Moving,
        /// Also copy the history of streams. Their clients must switch only after `finish`.
        #[arg(long)]
        streams: bool,
    },
    /// Like `move`, but from this cluster back to the source.
    Back(Moving),
    /// Verify that the queues have been emptied, and then stop moving messages.
    Finish {
        #[command(flatten)]
        source: source::Flags,
        #[command(flatten)]
        waiting: Waiting,
        /// Finish although the copy of a stream is shorter than its source, as after retention.
        #[arg(long)]
        allow_shorter_streams: bool,
    },
}

/// Both clusters of a migration.
struct Migration {
    target: Target,
    source: Source,
    local: Local,
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> Result<i32> {
    let Arguments { target, verb } = arguments;
    let flags = match &verb {
        Verb::Check(source) | Verb::Definitions { source, .. } | Verb::Finish { source, .. } => {
            source
        }
        Verb::Move { moving, .. } | Verb::Back(moving) => &moving.source,
    };
    let (target, source) = (target.with_password()?, Source::new(flags)?);
    client::run(async {
        let local = Local::new(target.connect().await?, flags.vhosts.clone());
        let migration = Migration {
            target,
            source,
            local,
        };
        migration.require_two_clusters().await?;
        match &verb {
            Verb::Check(_) => migration.check().await,
            Verb::Definitions { with_links, .. } => migration.import(*with_links, false).await,
            Verb::Move { moving, streams } => {
                migration.start(Direction::In, moving, *streams).await
            }
            Verb::Back(moving) => migration.start(Direction::Back, moving, false).await,
            Verb::Finish {
                waiting,
                allow_shorter_streams,
                ..
            } => migration.finish(waiting, *allow_shorter_streams).await,
        }
    })
}

impl Migration {
    /// Prints a sentence. With `--json`, standard output has only the JSON.
    fn say(&self, text: &str) {
        match self.target.json {
            true => eprintln!("{}", output::printable(text)),
            // The exit code reports the result even if the output is closed.
            false => drop(output::lines(vec![output::printable(text)])),
        }
    }

    /// Shovels from a cluster to itself would move its messages in a circle.
    async fn require_two_clusters(&self) -> Result<()> {
        // RabbitMQ and earlier versions of Warren do not have this route.
        if let Ok(source) = self.source.get("cluster").await {
            ensure!(
                source["id"] != self.local.cluster_id().await?,
                "--from names the cluster that this command is connected to; run it against the \
                 new cluster, and name the old one with --from"
            );
        }
        Ok(())
    }

    async fn check(&self) -> Result<i32> {
        let findings = check::findings(&check::Facts::of(&self.source).await?);
        for finding in &findings {
            let label = if finding.is_obstacle {
                "obstacle"
            } else {
                "note"
            };
            self.say(&format!("{label}: {}", finding.text));
        }
        let code = self.import(false, true).await?;
        Ok(if findings.iter().any(|it| it.is_obstacle) {
            output::EXIT_NO
        } else {
            code
        })
    }

    async fn import(&self, with_links: bool, dry_run: bool) -> Result<i32> {
        let mut file = self.source.definitions().await?;
        let exchanges = self
            .source
            .list(&format!("exchanges?columns={EXCHANGE_COLUMNS}"))
            .await?;
        let missing = file::missing_exchanges(&mut file, exchanges);
        if !missing.is_empty() {
            file::add_exchanges(&mut file, missing, self.source.list("bindings").await?);
        }
        if let skipped @ 1.. = file::remove_temporary_queues(&mut file) {
            self.say(&format!(
                "note: skipped {skipped} auto-delete queues and queues of shovels, which their \
                 consumers declare again"
            ));
        }
        if let Some(parameters) = file["parameters"].as_array_mut() {
            let before = parameters.len();
            parameters.retain(|it| !check::is_link(it) || (with_links && !local::is_migration(it)));
            if let skipped @ 1.. = before - parameters.len() {
                self.say(&format!(
                    "note: skipped {skipped} shovels and federation upstreams; copy them with \
                     `warren migrate definitions --with-links` when the clients have switched"
                ));
            }
        }
        let options = proto::ImportOptions {
            dry_run,
            ..Default::default()
        };
        let file = Box::new(std::io::Cursor::new(file.to_string()));
        definitions::import_from(&self.target, file, options).await
    }

    async fn start(&self, direction: Direction, moving: &Moving, streams: bool) -> Result<i32> {
        self.source.require_complete_view().await?;
        let mut from = self.queues(direction).await?;
        queues::select_streams(&mut from, |_| streams);
        let running = self.local.shovels(direction).await?;
        let others = progress::Survey::new(&from, &running).other_consumers;
        ensure!(
            !moving.ordered || others == 0,
            "{} still has {others} consumers, which would take messages out of order; switch them \
             first",
            direction.origin()
        );
        if direction == Direction::In {
            let (to, shovelled) = (self.local.queues().await?, local::sources(&running));
            queues::require_copies(&from, &to)?;
            queues::require_empty_streams(&from, &to, |it| shovelled.contains_key(it))?;
        }
        let before = self.queues(direction.reversed()).await?;
        self.local.stop(direction.reversed()).await?;
        self.local.delete_offsets(&before).await?;
        self.local.start(direction, &from, &self.source).await?;
        self.report_unmovable(&from);
        if others > 0 {
            self.say(&format!(
                "Switch the {others} consumers of {} now.",
                direction.origin()
            ));
        }
        let has_streams = queues::movable(&from).any(|it| it.1.is_stream);
        self.say(match moving.ordered {
            true => "Stop the publishers, and do not switch them yet.",
            false if has_streams => "Publishers whose messages reach no stream can switch now.",
            false => "Publishers can switch now. Their new messages may overtake the backlog.",
        });
        let quiet = Duration::from_secs(moving.waiting.quiet_period);
        let waiting = self.await_empty(
            direction,
            moving.waiting.timeout,
            moving.ordered.then_some(quiet),
        );
        if waiting.await?.is_none() {
            return Ok(output::EXIT_NO);
        }
        self.say(match moving.ordered {
            _ if has_streams => {
                "The queues have moved, but streams may still be copying. Stop the publishers of \
                 streams, run `migrate finish`, and only then switch the clients of streams."
            }
            true => "All messages have moved. Switch the publishers, and run `migrate finish`.",
            false => "The backlog has moved. Run `migrate finish` when all clients have switched.",
        });
        Ok(0)
    }

    async fn finish(&self, waiting: &Waiting, allows_shorter: bool) -> Result<i32> {
        self.source.require_complete_view().await?;
        let direction = match self.local.shovels(Direction::Back).await?.is_empty() {
            true => Direction::In,
            false => Direction::Back,
        };
        let has_nothing_to_move = queues::movable(&self.queues(direction).await?).count() == 0;
        ensure!(
            has_nothing_to_move || !self.local.shovels(direction).await?.is_empty(),
            "no migration is running; start one with `warren migrate move`"
        );
        let quiet = Some(Duration::from_secs(waiting.quiet_period));
        let Some(survey) = self.await_empty(direction, waiting.timeout, quiet).await? else {
            return Ok(output::EXIT_NO);
        };
        let (from, to) = (
            self.queues(direction).await?,
            match direction {
                Direction::In => self.local.queues().await?,
                Direction::Back => self.source.queues().await?,
            },
        );
        let shorter = queues::uneven_streams(&from, &to, Ordering::Less);
        if let Some(text) = shorter.first().filter(|_| !allows_shorter) {
            self.say(&format!(
                "Not done yet: {text}. The shovels keep running. If retention explains the \
                 difference, pass --allow-shorter-streams."
            ));
            return Ok(output::EXIT_NO);
        }
        self.local.stop(direction).await?;
        self.local.delete_offsets(&from).await?;
        for text in queues::uneven_streams(&from, &to, Ordering::Greater) {
            self.say(&format!(
                "warning: {text}; the causes can be retention at the source, duplicates, or a \
                 publisher that has switched too early"
            ));
        }
        survey.print(&to, self.target.json)?;
        self.report_unmovable(&from);
        self.say(&format!(
            "The migration has finished: the moved queues of {} are empty.",
            direction.origin()
        ));
        Ok(0)
    }

    /// The queues of the cluster that messages leave in this direction.
    async fn queues(&self, direction: Direction) -> Result<queues::Queues> {
        match direction {
            Direction::In => {
                let running = self.local.shovels(direction).await?;
                let (mut all, shovelled) = (self.source.queues().await?, local::sources(&running));
                queues::select_streams(&mut all, |it| shovelled.contains_key(it));
                Ok(all)
            }
            Direction::Back => self.local.queues().await,
        }
    }

    fn report_unmovable(&self, queues: &queues::Queues) {
        for text in queues::unmovable(queues) {
            self.say(&format!("warning: {text}"));
        }
    }
}
