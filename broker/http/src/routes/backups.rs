//! Backups, restores and imports. A dry run reports the changes without making them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;
use tonic::Status;
use warren_broker_core::interchange::plan::Action;
use warren_broker_core::interchange::{Definitions, parse};
use warren_cluster::task::spawn_blocking;
use warren_runtime::audit::{self, Event};
use warren_runtime::backup::{self, Info, Selection, peers};
use warren_runtime::cluster;
use warren_runtime::exclusive_job::{ExclusiveJob, Held};
use warren_runtime::import::{self, ImportError, ImportOptions, LaterParts, Step};

use super::cluster::{MissingNode, missing_nodes, node_name};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::guard;
use crate::route::Needs::Administrator;
use crate::route::Route;
use crate::route::Schema::{self, Boolean, Map, Text};

/// The limit is per action, so that many creations cannot hide a deletion.
const ENTRIES_PER_ACTION: usize = 1000;
const OPTIONS: [(&str, Schema); 2] = [("dry_run", Boolean), ("prune", Boolean)];
pub(super) const SELECTION: [(&str, Schema); 3] = [("vhost", Text), ("queue", Text), ("to", Text)];
pub(super) const TRUST: [(&str, Schema); 1] = [("allow_unencrypted", Boolean)];
const LINKS: [(&str, Schema); 2] = [("without_links", Boolean), ("links_only", Boolean)];
const SESSIONS: [(&str, Schema); 1] = [("resubscribe", Boolean)];

described! {
    struct Backups {
        items: Vec<Backup>,
        missing: Vec<MissingNode>,
        bucket: Option<String>,
        daily_at: Option<String>,
        daily_with_messages: bool,
        keep_days: u64,
    }

    struct Backup {
        name: String,
        created_at: u64,
        bytes: u64,
        objects: u64,
        fault: Option<String>,
        other_cluster: bool,
        nodes: Vec<String>,
        encrypted: bool,
        messages: Option<BackupMessages>,
        warning: Option<String>,
    }

    struct BackupMessages {
        count: u64,
        queues: u64,
        bytes: u64,
        added_bytes: u64,
    }

    struct BackupCheck {
        faults: Vec<String>,
        notes: Vec<String>,
    }

    struct ImportReport {
        dry_run: bool,
        created: usize,
        changed: usize,
        deleted: usize,
        unchanged: usize,
        entries: Vec<ImportEntry>,
        omitted: usize,
        blocked: Vec<String>,
        notes: Vec<String>,
    }

    struct ImportEntry {
        action: &'static str = ["create", "change", "delete", "conflict", "unsupported"],
        kind: String,
        vhost: Option<String>,
        name: String,
        detail: String,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/backups", Administrator, "The backups of all nodes", list)
            .gives(&Backups::SCHEMA),
        Route::post("/api/backups", Administrator, "Creates a backup of the definitions", create)
            .gives(&Backup::SCHEMA),
        Route::post("/api/backups/{name}/verify", Administrator,
            "Verifies a backup without reading its messages", verify)
            .query(&TRUST).gives(&BackupCheck::SCHEMA),
        Route::post("/api/backups/{name}/restore", Administrator,
            "Restores a backup's definitions and reports the changes", restore)
            .query(&OPTIONS).query(&SELECTION).query(&LINKS).query(&SESSIONS).query(&TRUST)
            .gives(&ImportReport::SCHEMA),
        Route::post("/api/imports", Administrator,
            "Imports a definitions file and reports the changes", import_file)
            .query(&OPTIONS).query(&[("vhost", Text)]).takes(&Map).gives(&ImportReport::SCHEMA)
            .body_limit(import::bytes_limit),
    ]
}

fn show(info: Info, nodes: Vec<String>) -> Backup {
    Backup {
        name: info.name,
        created_at: info.created_ms,
        bytes: info.bytes,
        objects: info.objects,
        fault: info.fault,
        other_cluster: info.is_foreign,
        nodes,
        encrypted: info.is_encrypted,
        warning: info.warning.map(|it| it.name().to_owned()),
        messages: info.messages.map(|it| BackupMessages {
            count: it.count,
            queues: it.queues,
            bytes: it.bytes,
            added_bytes: it.added_bytes,
        }),
    }
}

async fn list(call: Call) -> Answer {
    let (cluster, config) = (cluster::of(&call.broker)?, &call.broker.config().backup);
    let backups = backup::Backups::of(&call.broker);
    let catalog = peers::catalog(&backups).await.map_err(failed)?;
    let name = |node| node_name(&cluster, node);
    let found = catalog.backups.into_iter();
    let mut items = Vec::from_iter(
        found.map(|(info, nodes)| show(info, nodes.into_iter().map(name).collect())),
    );
    items.sort_by_key(|it| Reverse(it.created_at));
    let backups = Backups {
        items,
        missing: missing_nodes(&cluster, catalog.missing),
        bucket: config.s3.location.as_ref().map(ToString::to_string),
        daily_at: config
            .time
            .map(|it| format!("{:02}:{:02}", it.minutes / 60, it.minutes % 60)),
        daily_with_messages: backups.has_daily_messages(),
        keep_days: config.keep_days.into(),
    };
    answer::object(&call, &backups)
}

fn exclusive(call: &Call, job: &Arc<ExclusiveJob>, what: &'static str) -> Result<Held, Error> {
    job.take(what, &call.caller.to_string())
        .map_err(|busy| Error::conflict(busy.to_string()))
}

async fn create(call: Call) -> Answer {
    audit::describe(Event::new("backup", "create"));
    if call.option("messages").is_some() || !is_bodiless(&call) {
        return Err(Error::bad_request(
            "this route takes no options, and saves only definitions; to save messages too, use \
             POST /api/backup-jobs/create",
        ));
    }
    let backups = backup::Backups::of(&call.broker);
    let who = call.caller.to_string();
    let info = backups.create(&who).await.map_err(failed)?;
    audit::describe(Event::new("backup", "create").name(&info.name));
    let me = (!backups.store().is_bucket()).then(|| call.broker.config().node_name.clone());
    answer::object(&call, &show(info, Vec::from_iter(me)))
}

async fn verify(call: Call) -> Answer {
    audit::pass_over();
    let (backups, who) = (trusted_backups(&call)?, call.caller.to_string());
    let verified = peers::verify(&backups, call.text("name")?, &who).await;
    let (info, faults) = verified.map_err(failed)?;
    let notes = Vec::from_iter(info.warning.map(|it| it.describe(&info.name)));
    answer::object(&call, &BackupCheck { faults, notes })
}

fn trusted_backups(call: &Call) -> Result<backup::Backups, Error> {
    Ok(backup::Backups::of(&call.broker).allowing_unencrypted(allows_unencrypted(call)?))
}

/// Unlike [`flag`], this ignores unknown parameters, as the routes that verify always have.
pub(super) fn allows_unencrypted(call: &Call) -> Result<bool, Error> {
    let allows = call.parsed("allow_unencrypted", "true or false")?;
    Ok(allows.unwrap_or_default())
}

pub(super) fn failed(error: backup::Error) -> Error {
    use backup::Error::{Busy, Damaged, Invalid, Key, Name, Unknown};
    match error {
        Name { .. } | Unknown { .. } => Error::missing(error.to_string()),
        Busy(_) | Damaged { .. } | Key(_) => Error::conflict(error.to_string()),
        Invalid(_) => Error::bad_request(error.to_string()),
        other => Error::unavailable(other.to_string()),
    }
}

/// The query is parsed strictly, because a misspelt `dry_run` must not start a real import.
pub(super) fn flag(call: &Call, name: &str) -> Result<bool, Error> {
    let is_known = |key: &str| key == "escaped" || call.route.query.iter().any(|it| it.0 == key);
    if let Some((key, _)) = call.query.iter().find(|(key, _)| !is_known(key)) {
        return Err(Error::bad_request(format!(
            "unknown query parameter '{key}'"
        )));
    }
    Ok(call.parsed(name, "true or false")?.unwrap_or_default())
}

/// Options in a body would be ignored, so a request for a dry run would make changes.
fn is_bodiless(call: &Call) -> bool {
    matches!(call.body.bytes.trim_ascii(), b"" | b"{}")
}

pub(super) fn require_no_body(call: &Call) -> Result<(), Error> {
    let text = "this route takes its options in the query, and no body";
    is_bodiless(call)
        .then_some(())
        .ok_or_else(|| Error::bad_request(text))
}

pub(super) fn selection(call: &Call) -> Result<Selection, Error> {
    let [vhost, queue, to] = SELECTION.map(|(name, _)| call.option(name).unwrap_or_default());
    Selection::new(vhost, queue, to).map_err(failed)
}

fn options(call: &Call, resets: bool) -> Result<ImportOptions, Error> {
    Ok(ImportOptions {
        dry_run: flag(call, "dry_run")?,
        prune: flag(call, "prune")?,
        resets,
        ..ImportOptions::default()
    })
}

async fn restore(call: Call) -> Answer {
    require_no_body(&call)?;
    let (name, mut options) = (call.text("name")?, options(&call, true)?);
    let links = backup::links_to_restore(flag(&call, "without_links")?, flag(&call, "links_only")?);
    options.links = links.map_err(failed)?;
    let (selection, backups) = (selection(&call)?, trusted_backups(&call)?);
    if !options.dry_run {
        audit::describe(Event::new("backup", "restore").name(name));
    }
    let _held = exclusive(&call, &call.broker.imports, "a restore")?;
    let resubscribe = flag(&call, "resubscribe")?;
    let selected = backup::definitions_to_restore(&backups, name, &selection, options, resubscribe);
    run(&call, selected.await.map_err(failed)?, options).await
}

async fn import_file(call: Call) -> Answer {
    let _held = exclusive(&call, &call.broker.imports, "an import")?;
    let options = options(&call, false)?;
    let vhost = call.option("vhost").filter(|it| !it.is_empty());
    let definitions = read(call.body.bytes.clone(), vhost.map(str::to_owned)).await?;
    run(&call, (definitions, LaterParts::default()), options).await
}

async fn read(file: Bytes, vhost: Option<String>) -> Result<Definitions, Error> {
    let parsed = spawn_blocking(move || parse(&file, vhost.as_deref())).await?;
    parsed.map_err(|error| Error::bad_request(error.to_string()))
}

async fn run(
    call: &Call,
    (first, later): (Definitions, LaterParts),
    options: ImportOptions,
) -> Answer {
    let definitions = (Arc::new(first), later);
    // A real import writes its own audit record.
    audit::pass_over();
    let (listener, steps) = mpsc::channel(1);
    let permit = async {
        guard::confirm(call)
            .await
            .map_err(|_| Status::aborted("cannot confirm the caller's login"))
    };
    let permit = Box::pin(permit);
    let importing = async move {
        import::import_parts(permit, &call.broker, definitions, options, &listener).await
    };
    let (outcome, (entries, omitted)) = tokio::join!(importing, entries(steps));
    let outcome = outcome.map_err(|error| match error {
        ImportError::Limit(_) => Error::bad_request(error.to_string()),
        _ => Error::unavailable(error.to_string()),
    })?;
    let report = ImportReport {
        dry_run: options.dry_run,
        created: outcome.created,
        changed: outcome.changed,
        deleted: outcome.deleted,
        unchanged: outcome.same,
        entries,
        omitted,
        blocked: outcome
            .blocked
            .iter()
            .map(|it| format!("{it}: {}", it.cause))
            .collect(),
        notes: outcome.notes,
    };
    answer::object(call, &report)
}

/// The first entries of each action, and the number of omitted entries.
async fn entries(mut steps: mpsc::Receiver<Step>) -> (Vec<ImportEntry>, usize) {
    let (mut kept, mut counts) = (Vec::new(), BTreeMap::<_, usize>::new());
    while let Some(step) = steps.recv().await {
        let Step::Entries(entries) = step else {
            continue;
        };
        for entry in entries {
            let action = match entry.action {
                Action::Create => "create",
                Action::Change => "change",
                Action::Delete => "delete",
                Action::Conflict => "conflict",
                Action::Unsupported => "unsupported",
                Action::Same => continue,
            };
            let count = counts.entry(action).or_default();
            *count += 1;
            if *count <= ENTRIES_PER_ACTION {
                kept.push(ImportEntry {
                    action,
                    kind: entry.kind.to_string(),
                    vhost: entry.vhost.map(|it| it.to_string()),
                    name: entry.name,
                    detail: entry.cause,
                });
            }
        }
    }
    let omitted = counts.values().sum::<usize>() - kept.len();
    (kept, omitted)
}
