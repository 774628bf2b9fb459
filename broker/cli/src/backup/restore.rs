//! `warren backup restore`: imports a backup's definitions, restores its messages, and then starts
//! its links.
//!
//! The links do not exist until the last step, so an interrupted restore leaves nothing to undo.
//! Each step skips what an earlier run has done.

use anyhow::{Result, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use serde_json::{Value, json};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_client::ClusterClient;
use warren_api::admin_v1::start_job_request::Job;
use warren_broker_model::definitions::LINK_STATE_SINCE;

use super::{Client, jobs};
use crate::client::{Connection, refused};
use crate::{import, output};

const LINKS_ADVICE: &str = "the links were not started; repeat the restore, or start them now by \
                            adding --links-only";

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
    /// Start no shovels and federation links. Use this for a rehearsal, because they would take
    /// messages from other brokers.
    #[arg(long)]
    without_links: bool,
    /// Only start the shovels and federation links that an earlier restore has left out.
    #[arg(long, conflicts_with_all = ["without_links", "definitions_only", "messages_only"])]
    links_only: bool,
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
    /// Restore into a queue that may still have the messages, from before or from another backup.
    #[arg(long)]
    allow_duplicates: bool,
    /// Also restore the subscriptions of MQTT clients that have been connected since the backup.
    #[arg(long, conflicts_with_all = ["links_only", "messages_only"])]
    resubscribe: bool,
    /// Trust an unencrypted backup although an encryption key is configured.
    #[arg(long)]
    allow_unencrypted: bool,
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
            links_only: self.links_only,
            resubscribe: self.resubscribe,
            allow_unencrypted: self.allow_unencrypted,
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
            allow_unencrypted: self.allow_unencrypted,
        })
    }
}

/// Fails for options that a node of an earlier version would ignore. It would restore everything.
pub(super) async fn check_support(
    client: &mut Client,
    connection: Connection,
    arguments: &Arguments,
) -> Result<()> {
    if (arguments.selection().is_some() || arguments.without_links)
        && let Err(status) = jobs::fetch(client, None).await
    {
        if status.code() == tonic::Code::Unimplemented {
            bail!("the node cannot restore a part of a backup; upgrade it first");
        }
        return Err(refused(status));
    }
    if arguments.links_only {
        let mut cluster = ClusterClient::new(connection);
        let status = cluster.cluster_status(proto::ClusterStatusRequest {}).await;
        ensure!(
            status.map_err(refused)?.into_inner().version >= LINK_STATE_SINCE,
            "--links-only needs version 0.4 on all nodes; upgrade them, or start the links with \
             --definitions-only, which also restores all other definitions again"
        );
    }
    Ok(())
}

/// A backup whose manifest the list lacks may be readable a moment later. Without its messages, the
/// restore would then start the links and report success.
fn may_have_messages(listed: Option<&proto::BackupInfo>) -> bool {
    listed.is_none_or(|it| it.messages.is_some() || !it.fault.is_empty())
}

pub(super) async fn run(client: &mut Client, arguments: Arguments, is_json: bool) -> Result<i32> {
    let has_messages = if arguments.definitions_only || arguments.links_only {
        false
    } else if arguments.messages_only {
        true
    } else {
        may_have_messages(super::find(client, &arguments.name).await?.as_ref())
    };
    let mut restore = Restore {
        client,
        arguments: &arguments,
        is_json,
        report: json!({ "dry_run": arguments.dry_run }),
    };
    let code = match (has_messages, arguments.messages_only) {
        (false, _) => restore.import(arguments.definitions()).await?.0,
        (true, true) => restore.messages().await?,
        (true, false) => restore.all().await?,
    };
    if is_json {
        output::json(&restore.report)?;
    }
    Ok(code)
}

/// The steps of a restore. Each returns its exit code, and adds to the JSON report.
struct Restore<'a> {
    client: &'a mut Client,
    arguments: &'a Arguments,
    is_json: bool,
    report: Value,
}

impl Restore<'_> {
    async fn all(&mut self) -> Result<i32> {
        let request = self.arguments.definitions();
        // A dry run can plan the links only together with the vhosts that they need.
        let defers_links = !request.without_links && !request.dry_run;
        let first = proto::RestoreRequest {
            without_links: request.without_links || defers_links,
            ..request.clone()
        };
        let (mut code, omitted_links) = self.import(first).await?;
        // A node before 0.4 does not report the number.
        let has_links = defers_links && omitted_links != Some(0);
        let advise = || {
            if has_links {
                eprintln!("note: {LINKS_ADVICE}");
            }
        };
        if code != 0 {
            eprintln!(
                "note: no messages were restored because of the conflicts; resolve them, or \
                 restore into the existing queues with --messages-only"
            );
        } else {
            code = self.messages().await.inspect_err(|_| advise())?;
        }
        if code != 0 {
            advise();
        } else if has_links {
            let last = proto::RestoreRequest {
                links_only: true,
                ..request
            };
            code = self.import(last).await.inspect_err(|_| advise())?.0;
        }
        Ok(code)
    }

    /// Also returns the number of omitted changes to links.
    async fn import(&mut self, request: proto::RestoreRequest) -> Result<(i32, Option<u64>)> {
        let dry_run = request.dry_run;
        let answer = self.client.restore(request).await;
        let (code, report) = import::follow("restore", answer, dry_run, self.is_json).await?;
        let omitted_links = report["omitted_links"].as_u64();
        merge(&mut self.report, report);
        Ok((code, omitted_links))
    }

    async fn messages(&mut self) -> Result<i32> {
        let job = jobs::run(self.client, "restore", self.arguments.messages()).await?;
        self.report["messages"] = jobs::as_json(&job);
        if !self.is_json {
            summarize(&job)?;
        }
        Ok(jobs::exit_code(&job))
    }
}

/// Adds the report of an import to that of the earlier steps.
fn merge(all: &mut Value, step: Value) {
    let Value::Object(fields) = step else {
        return;
    };
    for (name, value) in fields {
        match (&mut all[&name], value) {
            (Value::Array(items), Value::Array(more)) => items.extend(more),
            (sum @ Value::Number(_), more) if name != "omitted_links" => {
                *sum = json!(sum.as_u64().unwrap_or(0) + more.as_u64().unwrap_or(0));
            }
            (field, value) => *field = value,
        }
    }
}

fn summarize(job: &proto::BackupJob) -> std::io::Result<()> {
    let mut lines = Vec::from_iter(job.faults.iter().map(|it| jobs::printable(it)));
    lines.extend(
        job.notes
            .iter()
            .map(|it| format!("note: {}", jobs::printable(it))),
    );
    let verb = if job.dry_run {
        "would be restored"
    } else {
        "restored"
    };
    // Only servers before version 0.6 discard messages.
    let restored = job.done - job.skipped - job.discarded;
    let (total, queues) = (job.messages, job.queues);
    lines.push(format!(
        "{restored} of {total} messages in {queues} queues {verb}"
    ));
    if job.skipped > 0 {
        lines.push(format!(
            "an earlier restore has processed the first {} messages; to restore those again, purge \
             their queue first",
            job.skipped
        ));
    }
    if job.discarded > 0 {
        let count = job.discarded;
        lines.push(format!(
            "{count} messages exceed the length limit of their queue"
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_left_out_only_if_a_readable_manifest_has_none() {
        let listed = |fault: &str, messages| proto::BackupInfo {
            fault: fault.to_owned(),
            messages,
            ..Default::default()
        };
        let some = Some(proto::BackupMessages::default());
        assert!(!may_have_messages(Some(&listed("", None))));
        assert!(may_have_messages(Some(&listed("", some))));
        assert!(may_have_messages(Some(&listed("cannot be read", None))));
        assert!(may_have_messages(None));
    }
}
