//! `warren backup restore`: imports a backup's definitions, and then restores its messages.

use anyhow::{Result, bail};
use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::start_job_request::Job;

use super::{Client, jobs};
use crate::client::refused;
use crate::{import, output};

#[derive(clap::Args)]
pub(super) struct Arguments {
    /// The backup's name, as listed by `warren backup list`.
    name: String,
    /// Show the planned changes and count the messages, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Delete objects that are not in the backup, including queues and their messages.
    #[arg(long, conflicts_with_all = ["vhost", "queue", "without_links", "messages_only"])]
    prune: bool,
    /// Restore only this vhost.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    vhost: Option<String>,
    /// Restore only this queue, with its bindings. The default vhost is `/`.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    queue: Option<String>,
    /// Restore the queue under this name, without bindings.
    #[arg(long, requires = "queue", value_name = "QUEUE")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Leave out shovels and federation upstreams, which would start to move messages.
    #[arg(long)]
    without_links: bool,
    /// Do not restore messages.
    #[arg(long, conflicts_with = "messages_only")]
    definitions_only: bool,
    /// Do not import definitions. The queues must exist.
    #[arg(long)]
    messages_only: bool,
    /// Give each message the TTL, delay or max-age that it had left at the time of the backup.
    #[arg(long)]
    shift_time: bool,
    /// Continue a queue after a corrupt block, without the messages of that block.
    #[arg(long)]
    skip_corrupt: bool,
    /// Restore messages into their original queue although it is not empty.
    #[arg(long)]
    allow_duplicates: bool,
}

impl Arguments {
    fn selection(&self) -> Option<proto::BackupSelection> {
        let default_vhost = self.queue.as_ref().map(|_| "/".to_owned());
        Some(proto::BackupSelection {
            vhost: self.vhost.clone().or(default_vhost)?,
            queue: self.queue.clone().unwrap_or_default(),
            to: self.to.clone().unwrap_or_default(),
        })
    }

    fn definitions(&self) -> proto::RestoreRequest {
        proto::RestoreRequest {
            name: self.name.clone(),
            dry_run: self.dry_run,
            prune: self.prune,
            selection: self.selection(),
            without_links: self.without_links,
        }
    }

    fn messages(&self) -> Job {
        Job::Restore(proto::RestoreMessages {
            name: self.name.clone(),
            selection: self.selection(),
            dry_run: self.dry_run,
            assume_definitions: !self.messages_only,
            shift_time: self.shift_time,
            skip_corrupt: self.skip_corrupt,
            allow_duplicates: self.allow_duplicates,
        })
    }
}

pub(super) async fn run(client: &mut Client, arguments: Arguments, is_json: bool) -> Result<i32> {
    // An earlier version would ignore these options, and restore everything.
    if (arguments.selection().is_some() || arguments.without_links)
        && let Err(status) = jobs::fetch(client, None).await
    {
        if status.code() == tonic::Code::Unimplemented {
            bail!("the node cannot restore a part of a backup; upgrade it first");
        }
        return Err(refused(status));
    }
    let has_messages = match (arguments.definitions_only, arguments.messages_only) {
        (false, false) => super::find(client, &arguments.name)
            .await?
            .is_some_and(|it| it.messages.is_some()),
        (_, messages_only) => messages_only,
    };
    let (mut code, mut report) = (0, json!({ "dry_run": arguments.dry_run }));
    if !arguments.messages_only {
        let answer = client.restore(arguments.definitions()).await;
        (code, report) = import::follow("restore", answer, arguments.dry_run, is_json).await?;
    }
    if has_messages && code != 0 {
        eprintln!(
            "note: no messages were restored because of the conflicts; resolve them, or restore \
             into the existing queues with --messages-only"
        );
    } else if has_messages {
        let job = jobs::run(client, "restore", arguments.messages()).await?;
        (code, report["messages"]) = (jobs::exit_code(&job), jobs::as_json(&job));
        if !is_json {
            summarize(&job)?;
        }
    }
    if is_json {
        output::json(&report)?;
    }
    Ok(code)
}

fn summarize(job: &proto::BackupJob) -> std::io::Result<()> {
    let mut lines = Vec::from_iter(job.faults.iter().map(|it| jobs::printable(it)));
    let verb = if job.dry_run {
        "would be restored"
    } else {
        "restored"
    };
    let (restored, total, queues) = (job.done - job.skipped, job.messages, job.queues);
    lines.push(format!(
        "{restored} of {total} messages in {queues} queues {verb}"
    ));
    if job.skipped > 0 {
        lines.push(format!(
            "an earlier restore has processed the first {} messages",
            job.skipped
        ));
    }
    if job.expired > 0 {
        let advice = match job.dry_run {
            true => "--shift-time keeps the time that they had left",
            false => "to get them, delete their queue and restore it with --shift-time",
        };
        lines.push(format!(
            "{} messages are past their TTL, delay or max-age; {advice}",
            job.expired
        ));
    }
    output::lines(lines)
}
