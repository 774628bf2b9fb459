//! `warren migrate`: copies definitions and moves messages from RabbitMQ or another Warren cluster.
//!
//! The state of a migration is its shovels and their records in this cluster, so every step can be
//! repeated. If there are too many queues for one shovel each, they take turns (`schedule`).

mod check;
mod copies;
mod file;
mod finish;
mod held;
mod ledger;
mod local;
mod mqtt;
mod permissions;
mod progress;
mod proof;
mod queues;
mod record;
mod retained;
mod round;
mod schedule;
mod sessions;
mod settings;
mod source;
mod start;
mod subscriptions;
mod tracking;
mod turns;
mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use tokio::time::{Instant, sleep};

use self::local::{Direction, Local};
use self::queues::{Key, Queue, Queues};
use self::schedule::{Room, Schedules};
use self::source::Source;
use super::client::{self, Target};
use super::cluster::seconds;
use super::output;
use warren_api::admin_v1 as proto;

/// How long to wait for a queue of this cluster to have a leader, and how often to look.
const LEADER_LIMIT: Duration = Duration::from_secs(30);
const LEADER_PERIOD: Duration = Duration::from_secs(1);
const EXCHANGE_COLUMNS: &str = "columns=vhost,name,type,durable,auto_delete,internal,arguments";

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Action,
}

#[derive(clap::Args)]
struct Waiting {
    /// How long to wait for empty queues, such as 600, 90s or 15m. Messages keep moving afterwards.
    /// With 0, the command checks the queues only once.
    #[arg(long, default_value = "1h", value_parser = seconds_or_zero)]
    timeout: u64,
    /// How long no message may arrive before the queues count as empty. It must exceed the delay of
    /// the source's statistics.
    #[arg(long, default_value = "15s", value_parser = seconds)]
    quiet_period: u64,
}

fn seconds_or_zero(text: &str) -> Result<u64, String> {
    match text {
        "0" | "0s" => Ok(0),
        _ => seconds(text),
    }
}

#[derive(clap::Args)]
struct Limit {
    /// The maximum number of shovels (default: as many as both clusters allow). With more queues,
    /// those that have messages take turns while `move`, `back` or `finish` is running.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_shovels: Option<u32>,
}

#[derive(clap::Args)]
struct Moving {
    #[command(flatten)]
    source: source::Flags,
    /// Keep the order of each queue. Publishers must pause until the backlog has moved.
    #[arg(long)]
    ordered: bool,
    /// Let new messages overtake the backlog even in queues with ordered groups.
    #[arg(long, conflicts_with = "ordered")]
    ignore_group_order: bool,
    #[command(flatten)]
    limit: Limit,
    #[command(flatten)]
    waiting: Waiting,
}

#[derive(Subcommand)]
enum Action {
    /// Report what will differ or cannot be moved. Changes nothing. Exits with 3 on obstacles.
    Check {
        #[command(flatten)]
        source: source::Flags,
        #[command(flatten)]
        limit: Limit,
    },
    /// Copy the definitions, except shovels and federation upstreams.
    Definitions {
        #[command(flatten)]
        source: source::Flags,
        /// Also copy shovels and federation upstreams, which start immediately.
        #[arg(long)]
        with_links: bool,
        /// Also copy the MQTT sessions of clients that have already connected to this cluster.
        #[arg(long)]
        resubscribe: bool,
        /// Also copy the MQTT sessions whose earlier copy has ended or expired in this cluster.
        #[arg(long)]
        recreate_sessions: bool,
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
    Back {
        #[command(flatten)]
        moving: Moving,
        /// Move the queues of MQTT subscribers although their messages lose their topics.
        #[arg(long)]
        ignore_mqtt_topics: bool,
    },
    /// Verify that all messages have arrived, and then stop moving. Exits with 3 if they have not.
    Finish {
        #[command(flatten)]
        source: source::Flags,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        accepted: finish::Accepted,
    },
}

/// Both clusters of a migration.
struct Migration {
    target: Target,
    source: Source,
    local: Local,
    ignores_delayed: bool,
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> Result<i32> {
    let Arguments { target, verb } = arguments;
    let flags = match &verb {
        Action::Check { source, .. }
        | Action::Definitions { source, .. }
        | Action::Finish { source, .. } => source,
        Action::Move { moving, .. } | Action::Back { moving, .. } => &moving.source,
    };
    let (target, source) = (target.with_password()?, Source::new(flags)?);
    client::run(async {
        let local = Local::new(target.connect().await?, flags.vhosts.clone());
        let migration = Migration {
            target,
            source,
            local,
            ignores_delayed: flags.ignore_delayed,
        };
        migration.require_two_clusters().await?;
        match &verb {
            Action::Check { limit, .. } => migration.check(limit).await,
            Action::Definitions {
                with_links,
                resubscribe,
                recreate_sessions,
                ..
            } => {
                let options = proto::ImportOptions {
                    keep_sessions_in_use: !resubscribe,
                    ..Default::default()
                };
                let recreates = *resubscribe || *recreate_sessions;
                migration.import(*with_links, recreates, options).await
            }
            Action::Move { moving, streams } => {
                migration.start(Direction::In, moving, *streams).await
            }
            Action::Back {
                moving,
                ignore_mqtt_topics,
            } => {
                if !ignore_mqtt_topics {
                    queues::require_no_mqtt(&migration.local.queues().await?)?;
                }
                migration.start(Direction::Back, moving, false).await
            }
            Action::Finish {
                waiting, accepted, ..
            } => migration.finish(waiting, accepted).await,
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

    /// The number of shovels that the migration may have.
    async fn room(&self, limit: &Limit) -> Result<Room> {
        let mut room = self.local.room().await?;
        self.source.limit(&mut room).await?;
        if let Some(shovels) = limit.max_shovels {
            room.limit(None, shovels as usize);
        }
        Ok(room)
    }

    /// Fails unless a node can log in to the origin's vhosts that have movable queues.
    async fn require_amqp(&self, direction: Direction, from: &Queues) -> Result<()> {
        for vhost in BTreeSet::from_iter(queues::movable(from).map(|it| &it.0.0)) {
            self.count_over_amqp(direction, vhost, &[]).await?;
        }
        Ok(())
    }

    async fn count_over_amqp(
        &self,
        direction: Direction,
        vhost: &str,
        names: &[String],
    ) -> Result<Vec<proto::DescribedQueue>> {
        let [uri, _] = direction.uris(vhost, &self.source);
        let declared = self.local.describe_queues(&uri, names).await;
        declared.with_context(|| {
            let origin = direction.origin();
            format!("cannot count the queues of vhost '{vhost}' in {origin} over AMQP")
        })
    }

    /// A sentence for each kind of MQTT state that stays at the origin. `back` has its own rule for
    /// sessions. It first copies the subscriptions that can still be copied.
    async fn mqtt_losses(&self, direction: Direction, from: &Queues) -> Result<Vec<String>> {
        Ok(match direction {
            Direction::In => {
                let mut losses = self.mqtt_state(from).await?.losses(from);
                losses.extend(self.repair_subscriptions(from).await?);
                losses.extend(self.count_left_behind(from).await?);
                let oversized = self.local.remembered(retained::OVERSIZED).await?;
                losses.extend(oversized.iter().map(retained::describe_oversized));
                losses
            }
            Direction::Back => mqtt::losses_of_going_back(from),
        })
    }

    /// A sentence about the messages of the sessions that are left behind, if there are any.
    async fn count_left_behind(&self, from: &Queues) -> Result<Option<String>> {
        let mut left = Queues::new();
        for (key, queue) in from.iter().filter(|it| mqtt::is_left_behind(it.1)) {
            let mut queue = queue.clone();
            // Only movable queues are counted.
            queue.obstacle = None;
            left.insert(key.clone(), queue);
        }
        self.declare_passively(Direction::In, &mut left, |_, _| true)
            .await?;
        Ok(mqtt::describe_left_behind(&left))
    }

    async fn mqtt_state(&self, from: &Queues) -> Result<mqtt::State> {
        mqtt::State::of(&self.source, from, self.copies_retained().await?).await
    }

    /// Before the first copy, this cluster's own retained messages may be outdated ones.
    async fn check_mqtt(&self, from: &Queues) -> Result<Vec<check::Finding>> {
        let mut own = 0;
        let state = self.mqtt_state(from).await?;
        if state.has_copies() && self.local.retained_marks().await?.is_empty() {
            own = retained::count_in(&self.local.queues().await?);
        }
        Ok(state.findings(from, own))
    }

    /// The findings about the shovels that `move` would create.
    async fn check_shovels(&self, from: &Queues, limit: &Limit) -> Result<Vec<check::Finding>> {
        let room = self.room(limit).await?;
        let schedules = Schedules::default().renewed(from, &room, false);
        let login = self.require_amqp(Direction::In, from).await;
        let results = [schedules.map(|it| it.describe(from)), login.map(|()| None)];
        let findings = results.into_iter().filter_map(Result::transpose);
        let findings = findings.map(|result| check::Finding {
            is_obstacle: result.is_err(),
            text: result.unwrap_or_else(|error| output::error(&error)),
        });
        Ok(findings.collect())
    }

    async fn check(&self, limit: &Limit) -> Result<i32> {
        let served = self.local.protocols().await?;
        let facts = check::Facts::of(&self.source, served, self.ignores_delayed).await?;
        let mut findings = check::findings(&facts);
        findings.extend(self.check_mqtt(&facts.queues).await?);
        findings.extend(self.check_permissions(&facts.queues).await?);
        findings.extend(self.check_shovels(&facts.queues, limit).await?);
        drop(facts);
        // The findings come last, because the import has two lines per session.
        let options = proto::ImportOptions {
            dry_run: true,
            keep_sessions_in_use: true,
            ..Default::default()
        };
        let imported = self.import(false, false, options).await;
        for finding in &findings {
            let label = if finding.is_obstacle {
                "obstacle"
            } else {
                "note"
            };
            self.say(&format!("{label}: {}", finding.text));
        }
        let code = imported?;
        Ok(if findings.iter().any(|it| it.is_obstacle) {
            output::EXIT_NO
        } else {
            code
        })
    }

    async fn import(
        &self,
        with_links: bool,
        recreates_sessions: bool,
        options: proto::ImportOptions,
    ) -> Result<i32> {
        let mut file = self.source.definitions().await?;
        let exchanges = self.source.list("exchanges", EXCHANGE_COLUMNS).await?;
        let exchanges = file::missing_exchanges(&mut file, exchanges);
        let queues = match self.source.is_warren().await? {
            true => Vec::new(),
            false => file::missing_queues(&mut file, &self.source.list_queues().await?),
        };
        if !exchanges.is_empty() || !queues.is_empty() {
            let bindings = self.source.list("bindings", "").await?;
            file::add(&mut file, exchanges, queues, bindings);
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
        // This is the last step of a migration, so no messages would follow a new session.
        if with_links && !recreates_sessions {
            let present = self.local.queues().await?;
            if let skipped @ 1.. = file::remove_sessions(&mut file, |it| present.contains_key(it)) {
                self.say(&format!(
                    "note: skipped {skipped} queues of MQTT sessions that may have ended in this \
                     cluster; to copy them, run `warren migrate definitions` without --with-links"
                ));
            }
        }
        self.import_file(file, options, recreates_sessions).await
    }

    /// The queues of the cluster that messages leave in this direction.
    async fn queues(&self, direction: Direction) -> Result<Queues> {
        match direction {
            Direction::In => self.source.queues().await,
            Direction::Back => self.local.queues().await,
        }
    }

    /// The policies of the cluster that messages leave in this direction.
    async fn policies(&self, direction: Direction) -> Result<settings::Policies> {
        match direction {
            Direction::In => self.source.policies().await,
            Direction::Back => self.local.policies().await,
        }
    }

    /// The queues of the cluster that messages enter. In this cluster, a queue reports its counts
    /// only while it has a leader, so this waits for the leaders of the moved queues.
    async fn destinations(&self, direction: Direction, from: &Queues) -> Result<Queues> {
        let began = Instant::now();
        loop {
            let to = self.queues(direction.reversed()).await?;
            let is_silent = |key: &Key| to.get(key).is_some_and(|it| it.messages.is_none());
            let silent =
                queues::movable(from).find(|it| direction == Direction::In && is_silent(it.0));
            match silent {
                None => return Ok(to),
                Some(_) if began.elapsed() < LEADER_LIMIT => sleep(LEADER_PERIOD).await,
                Some((key, _)) => bail!(
                    "{} has no leader in this cluster; see `warren cluster status`, and try again",
                    queues::title(key)
                ),
            }
        }
    }

    /// Sets the exact numbers of ready messages and consumers of the selected movable queues, and
    /// the unknown lengths of streams. A node queries the origin over AMQP, which works without
    /// statistics.
    async fn declare_passively(
        &self,
        direction: Direction,
        from: &mut Queues,
        is_selected: impl Fn(&Key, &Queue) -> bool,
    ) -> Result<()> {
        let mut vhosts = BTreeMap::<String, Vec<String>>::new();
        let selected = queues::movable(from).filter(|(key, it)| match it.is_stream {
            true => it.retained.is_none(),
            false => is_selected(key, it),
        });
        for ((vhost, name), _) in selected {
            vhosts.entry(vhost.clone()).or_default().push(name.clone());
        }
        for (vhost, names) in vhosts {
            for it in self.count_over_amqp(direction, &vhost, &names).await? {
                if let Some(queue) = from.get_mut(&(vhost.clone(), it.name)) {
                    queue.set_declared(it.ready.into(), it.consumers.into());
                }
            }
        }
        Ok(())
    }

    fn report_unmovable(&self, queues: &Queues) {
        for text in queues::unmovable(queues).chain(queues::unmovable_of_unknown_length(queues)) {
            self.say(&format!("warning: {text}"));
        }
    }
}
