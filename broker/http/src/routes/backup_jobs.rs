//! Jobs that create, verify or restore the messages of a backup in the background.

use warren_cluster_core::ids::NodeId;
use warren_runtime::backup::jobs::{Job, Request, RestoreOptions};
use warren_runtime::backup::{Backups, peers};
use warren_runtime::{audit, cluster};

use super::backups::{
    SELECTION, TRUST, allows_unencrypted, failed, flag, require_no_body, selection,
};
use super::cluster::node_name;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::Administrator;
use crate::route::Route;
use crate::route::Schema::{self, Boolean};

const RESTORE_OPTIONS: [(&str, Schema); 5] = [
    ("dry_run", Boolean),
    ("assume_definitions", Boolean),
    ("shift_time", Boolean),
    ("skip_corrupt", Boolean),
    ("allow_duplicates", Boolean),
];

described! {
    struct BackupJobs {
        items: Vec<BackupJob>,
    }

    struct BackupJob {
        id: u64,
        node: String,
        action: &'static str = ["create", "verify", "restore"],
        dry_run: bool,
        started_by: String,
        started_at: u64,
        ended_at: Option<u64>,
        backup: String,
        queues: u64,
        messages: u64,
        done: u64,
        skipped: u64,
        expired: u64,
        discarded: u64,
        bytes: u64,
        faults: Vec<String>,
        notes: Vec<String>,
        waiting: Option<String>,
        error: Option<String>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/backup-jobs", Administrator,
            "The latest jobs on backups with messages, newest first", list)
            .gives(&BackupJobs::SCHEMA),
        Route::post("/api/backup-jobs/create", Administrator,
            "Starts to create a backup with messages", create)
            .query(&[("full", Boolean)]).gives(&BackupJob::SCHEMA),
        Route::post("/api/backup-jobs/verify/{name}", Administrator,
            "Starts to verify a backup and all its messages", verify)
            .query(&TRUST).gives(&BackupJob::SCHEMA),
        Route::post("/api/backup-jobs/restore/{name}", Administrator,
            "Starts to restore a backup's messages into existing queues", restore)
            .query(&RESTORE_OPTIONS).query(&SELECTION).query(&TRUST).gives(&BackupJob::SCHEMA),
    ]
}

fn show(call: &Call, job: Job) -> Result<BackupJob, Error> {
    Ok(BackupJob {
        id: job.id,
        node: node_name(&*cluster::of(&call.broker)?, NodeId(job.node)),
        action: job.action.name(),
        dry_run: job.is_dry_run,
        started_by: job.who,
        started_at: job.started_ms,
        ended_at: job.ended_ms,
        backup: job.backup,
        queues: job.counts.queues,
        messages: job.counts.total,
        done: job.counts.done,
        skipped: job.counts.skipped,
        expired: job.counts.expired,
        discarded: job.counts.discarded,
        bytes: job.counts.bytes,
        faults: job.faults,
        notes: job.notes,
        waiting: job.waiting,
        error: job.error,
    })
}

async fn list(call: Call) -> Answer {
    let jobs = peers::all_jobs(&Backups::of(&call.broker)).await;
    let items: Result<_, _> = jobs.into_iter().map(|job| show(&call, job)).collect();
    answer::object(&call, &BackupJobs { items: items? })
}

async fn start(call: &Call, request: Request) -> Answer {
    require_no_body(call)?;
    request
        .audit_event()
        .map_or_else(audit::pass_over, audit::describe);
    let (backups, who) = (Backups::of(&call.broker), call.caller.to_string());
    let job = peers::start(&backups, request, &who)
        .await
        .map_err(failed)?;
    answer::object(call, &show(call, job)?)
}

async fn create(call: Call) -> Answer {
    let full = flag(&call, "full")?;
    start(&call, Request::Create { full }).await
}

async fn verify(call: Call) -> Answer {
    let request = Request::Verify {
        name: call.text("name")?.to_owned(),
        allow_unencrypted: allows_unencrypted(&call)?,
    };
    start(&call, request).await
}

async fn restore(call: Call) -> Answer {
    let name = call.text("name")?.to_owned();
    let options = RestoreOptions {
        selection: selection(&call)?,
        dry_run: flag(&call, "dry_run")?,
        assumes_definitions: flag(&call, "assume_definitions")?,
        shift_time: flag(&call, "shift_time")?,
        skip_corrupt: flag(&call, "skip_corrupt")?,
        allow_duplicates: flag(&call, "allow_duplicates")?,
        allow_unencrypted: allows_unencrypted(&call)?,
    };
    start(&call, Request::Restore { name, options }).await
}
