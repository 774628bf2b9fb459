//! Runs a definitions import. Commits the plan's transactions, and plans again after a conflict.
//!
//! Invariants:
//! - Transactions are applied in the order of the plan.
//! - Several are in flight only if they are independent: they are in one vhost, delete nothing and
//!   start no link.
//! - The caller is still an administrator when the first transaction is submitted.
//! - From then on the import runs to completion while there is a majority, even if the caller
//!   disconnects.

mod kept_queues;
mod parts;
mod sessions_in_use;

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use warren_broker_core::interchange::plan::{
    Action, Blocked, Entry, Links, Part, Plan, PlanOptions, Planned, Unit, plan,
};
use warren_broker_core::interchange::{Definitions, FILE_BYTES_MAX, ObjectKind};
use warren_broker_core::topology::Topology;
use warren_broker_core::topology::object_limits::NewObjects;
use warren_cluster::task::{BoxFuture, spawn_blocking};
use warren_cluster_core::rows::{Committed, Write};

pub(crate) use self::kept_queues::KeptQueues;
pub use self::parts::LaterParts;
pub(crate) use self::parts::LoadPart;
pub use self::sessions_in_use::SessionsInUse;
use crate::audit::{self, Event};
use crate::broker::operations::{Undecided, decided};
use crate::broker::{Broker, random};

/// The maximum number of plans in a row that conflict with other changes and leave no less to do.
const TRIES: usize = 5;
/// The maximum number of transactions in flight. A lane may apply all of them in one step.
const WINDOW: usize = 3;
/// The number of entries per message to the listener.
const ENTRIES_PER_REPORT: usize = 500;

/// A file may have a sixteenth of the memory, because its parsed form is many times as large.
const FILE_PARTS: u64 = 16;
/// The time limit for the listener to take a message, because no other import can run meanwhile.
const LISTEN_WAIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Default, Debug)]
pub struct ImportOptions {
    pub dry_run: bool,
    pub prune: bool,
    /// Remove the settings of users and vhosts that the file lacks. Only a restore does this.
    pub resets: bool,
    /// Apply each unit completely or not at all.
    pub strict: bool,
    pub links: Links,
}

/// A report from a running import.
pub enum Step {
    Entries(Vec<Entry>),
    /// Counts the plan's transactions.
    Progress {
        done: usize,
        total: usize,
    },
}

/// The result of an import.
#[derive(Debug)]
pub struct Outcome {
    pub created: usize,
    pub changed: usize,
    pub deleted: usize,
    pub same: usize,
    pub blocked: Vec<Blocked>,
    pub notes: Vec<String>,
    /// The states of the links, which a later part can change. They join `notes` at the end.
    link_notes: Vec<String>,
    /// The number of changes that [`Links::Omit`] has left out.
    pub omitted_links: usize,
}

/// Why an import did not complete.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("the import was cancelled because the client disconnected; nothing has changed")]
    Unheard,
    #[error("cannot change definitions: the node is shutting down or its disk is full")]
    Refused,
    #[error("{}", .0.message())]
    NotAllowed(Status),
    #[error(
        "the import conflicted with concurrent changes {TRIES} times in a row; run the import \
         again, because publishes may be waiting for the rest of it"
    )]
    Contended,
    #[error("cannot import the definitions: {0}")]
    Limit(String),
    #[error("cannot read a temporary file: {0}; the restore is incomplete, so run it again")]
    Part(String),
    #[error(transparent)]
    Undecided(#[from] Undecided),
}

/// Receives the reports of an import.
pub type Listener = mpsc::Sender<Step>;

/// The maximum size of a file. It is enough for an export from a node with as much memory.
pub fn bytes_limit(broker: &Broker) -> usize {
    broker.memory_share(FILE_PARTS, FILE_BYTES_MAX)
}

/// Imports a file. `permit` is awaited just before the first change, and checks that the caller is
/// still authorised.
pub fn import<'a>(
    permit: BoxFuture<'a, Result<(), Status>>,
    broker: &'a Arc<Broker>,
    definitions: Arc<Definitions>,
    options: ImportOptions,
    listener: &'a Listener,
) -> BoxFuture<'a, Result<Outcome, ImportError>> {
    let parts = (definitions, LaterParts::default());
    import_parts(permit, broker, parts, options, listener)
}

/// Like [`import`], for a backup that may have several parts.
pub fn import_parts<'a>(
    permit: BoxFuture<'a, Result<(), Status>>,
    broker: &'a Arc<Broker>,
    definitions: (Arc<Definitions>, LaterParts),
    options: ImportOptions,
    listener: &'a Listener,
) -> BoxFuture<'a, Result<Outcome, ImportError>> {
    Box::pin(import_and_record(
        permit,
        broker,
        definitions,
        options,
        listener,
    ))
}

async fn import_and_record(
    permit: BoxFuture<'_, Result<(), Status>>,
    broker: &Arc<Broker>,
    definitions: (Arc<Definitions>, LaterParts),
    options: ImportOptions,
    listener: &Listener,
) -> Result<Outcome, ImportError> {
    let is_restore = options.resets && !options.dry_run;
    let _kept = is_restore.then(|| KeptQueues::keep(broker));
    let outcome = parts::commit_all(permit, broker, definitions, options, listener).await;
    let event = Event::new("definitions", "import").with("prune", options.prune);
    let event = match &outcome {
        Ok(outcome) => event
            .with("created", outcome.created)
            .with("changed", outcome.changed)
            .with("deleted", outcome.deleted)
            .with("blocked", outcome.blocked.len()),
        Err(ImportError::Undecided(why)) => event.ended(audit::Outcome::Unknown, why),
        Err(error) => event.failed(error),
    };
    if !options.dry_run {
        audit::pass_over();
        broker.audit().record(event);
    }
    let mut outcome = outcome?;
    outcome.notes.append(&mut outcome.link_notes);
    Ok(outcome)
}

/// Only the first part has a `permit`. Later parts continue without a listener.
async fn plan_and_commit(
    mut permit: Option<BoxFuture<'_, Result<(), Status>>>,
    broker: &Arc<Broker>,
    mut definitions: Arc<Definitions>,
    (options, part): (ImportOptions, Part),
    listener: &mut Listener,
) -> Result<Outcome, ImportError> {
    let mut sessions = SessionsInUse::default();
    let mut first: Option<Outcome> = None;
    let is_first_part = permit.is_some();
    let (mut tries, mut fewest_changes) = (0, usize::MAX);
    while tries < TRIES {
        // A later topology could lack a subscription whose client the search has not seen.
        let topology = Arc::clone(&broker.topology());
        if definitions.origin.is_some() {
            sessions.mark(broker, &mut definitions).await;
        }
        let file = Arc::clone(&definitions);
        let plan = planned(broker, topology, file, (options, part)).await?;
        // Later parts are checked in advance. The internal queues that earlier parts have created
        // must not stop the restore halfway.
        if is_first_part {
            check_object_limits(broker, &plan)?;
        }
        let changes = plan.entries.len() - plan.count(Action::Same);
        tries = if changes < fewest_changes {
            1
        } else {
            tries + 1
        };
        fewest_changes = fewest_changes.min(changes);
        let begins = first.is_none();
        let outcome = first.get_or_insert_with(|| counted(&plan, options));
        outcome.blocked.clone_from(&plan.blocked);
        let mut later_notes = plan.notes.lines();
        later_notes.retain(|it| !outcome.notes.contains(it));
        let (entries, transactions) = (plan.entries, plan.transactions);
        let has_listener = report_entries(entries, begins, listener, LISTEN_WAIT).await;
        if permit.is_some() && !has_listener {
            return Err(ImportError::Unheard);
        }
        if let Some(permit) = permit.take() {
            // Uploading the file may have taken hours, and reporting the entries minutes.
            permit.await.map_err(ImportError::NotAllowed)?;
        }
        let is_done =
            options.dry_run || commit(broker, transactions, &mut sessions, listener).await?;
        sessions.end_plan(broker).await;
        if is_done {
            outcome.created = outcome.created.saturating_sub(sessions.withdrawn());
            outcome.notes.extend(later_notes);
            outcome.notes.extend(sessions.notes().lines());
            return first.ok_or(ImportError::Contended);
        }
        tracing::info!("the import conflicted with a concurrent change; retrying");
    }
    Err(ImportError::Contended)
}

async fn planned(
    broker: &Arc<Broker>,
    topology: Arc<Topology>,
    definitions: Arc<Definitions>,
    (options, part): (ImportOptions, Part),
) -> Result<Plan, ImportError> {
    let broker = Arc::clone(broker);
    let planned = spawn_blocking(move || {
        let options = PlanOptions {
            prune: options.prune,
            resets: options.prune || options.resets,
            strict: options.strict,
            links: options.links,
            part,
            home: broker.home(),
            random: random(),
            shards: &*broker,
            session_expiry_seconds_max: broker.config().mqtt.session.session_expiry_seconds_max,
        };
        let mut plan = plan(&definitions, &topology, &options);
        plan.notes.append(&broker.config().link_notes(&definitions));
        plan
    });
    planned.await.map_err(|_| ImportError::Refused)
}

fn check_object_limits(broker: &Broker, plan: &Plan) -> Result<(), ImportError> {
    let growth = |kind| {
        let of_kind = || plan.entries.iter().filter(|it| it.kind == kind);
        let count = |action| of_kind().filter(|it| it.action == action).count();
        count(Action::Create).saturating_sub(count(Action::Delete))
    };
    let new = NewObjects {
        vhosts: growth(ObjectKind::Vhost),
        queues: growth(ObjectKind::Queue),
        exchanges: growth(ObjectKind::Exchange),
    };
    broker
        .topology()
        .check_object_limits(new)
        .map_err(ImportError::Limit)
}

fn counted(plan: &Plan, options: ImportOptions) -> Outcome {
    // A blocked unit is not changed, whatever its entries say.
    let blocked: BTreeSet<Option<&Arc<str>>> = plan
        .blocked
        .iter()
        .filter(|blocked| blocked.objects.is_none())
        .map(|blocked| match &blocked.unit {
            Unit::Cluster => None,
            Unit::Vhost(name) => Some(name),
        })
        .collect();
    let is_blocked = |entry: &&Entry| blocked.contains(&entry.vhost.as_ref());
    let count = |action| {
        let of = |entry: &&Entry| entry.action == action;
        let entries = plan.entries.iter().filter(of);
        entries.filter(|entry| !is_blocked(entry)).count()
    };
    Outcome {
        created: count(Action::Create),
        changed: count(Action::Change),
        deleted: count(Action::Delete),
        same: plan.count(Action::Same),
        blocked: Vec::new(),
        notes: plan.notes.lines(),
        link_notes: link_notes(plan, options),
        omitted_links: plan.omitted_links,
    }
}

/// A restore names its links, because they may take messages from production systems.
fn link_notes(plan: &Plan, options: ImportOptions) -> Vec<String> {
    let state = match (options.links, options.dry_run) {
        _ if !options.resets => return Vec::new(),
        (Links::Omit, _) => "not started yet",
        (_, true) => "would be started",
        (_, false) => "started",
    };
    let lines = plan.links.lines().into_iter();
    lines.map(|link| format!("{state}: {link}")).collect()
}

/// Sends the listener all changes of the first plan, or only the skipped objects of a later one.
/// Returns false if the listener is gone.
async fn report_entries(
    entries: Vec<Entry>,
    begins: bool,
    listener: &mut Listener,
    wait: Duration,
) -> bool {
    let is_reported = |entry: &Entry| match entry.action {
        Action::Same => false,
        Action::Conflict | Action::Unsupported => true,
        Action::Create | Action::Change | Action::Delete => begins,
    };
    let mut entries = entries.into_iter().filter(is_reported);
    loop {
        let some: Vec<_> = entries.by_ref().take(ENTRIES_PER_REPORT).collect();
        if some.is_empty() {
            return true;
        }
        let told = timeout(wait, listener.send(Step::Entries(some))).await;
        if !matches!(told, Ok(Ok(()))) {
            // A closed channel keeps each later part from waiting again.
            *listener = mpsc::channel(1).0;
            return false;
        }
    }
}

type Answer = Pin<Box<dyn Future<Output = Option<Committed>> + Send>>;

/// The submitted transactions without an outcome.
struct InFlight<'a> {
    answers: VecDeque<Answer>,
    done: usize,
    total: usize,
    listener: &'a Listener,
}

/// Commits the transactions. Returns false after a conflict, without submitting the rest.
pub async fn commit(
    broker: &Arc<Broker>,
    transactions: Vec<Planned>,
    sessions: &mut SessionsInUse,
    listener: &Listener,
) -> Result<bool, ImportError> {
    let mut flight = InFlight {
        answers: VecDeque::new(),
        done: 0,
        total: transactions.len(),
        listener,
    };
    if transactions.is_empty() {
        // Another import may have made the same changes a moment ago.
        let propagated = broker.await_propagation().await;
        return propagated.map(|()| true).map_err(|_| ImportError::Refused);
    }
    let mut before: Option<(Unit, bool)> = None;
    for mut planned in transactions {
        let alone = must_run_alone(&planned);
        let is_independent =
            |(unit, was_alone): &(Unit, bool)| !alone && !was_alone && *unit == planned.unit;
        let limit = if before.as_ref().is_some_and(is_independent) {
            WINDOW - 1
        } else {
            0
        };
        if !flight.drain_to(limit).await? {
            return Ok(false);
        }
        if let Unit::Vhost(vhost) = &planned.unit
            && !sessions
                .withdraw(broker, vhost, &mut planned.transaction)
                .await?
        {
            return flight.drain_to(0).await.map(|_| false);
        }
        before = Some((planned.unit, alone));
        // Applying a large transaction blocks this thread for a long time.
        let (store, transaction) = (planned.store, planned.transaction);
        let answer = tokio::task::block_in_place(|| broker.commit(store, transaction));
        flight.answers.push_back(Box::pin(answer));
    }
    flight.drain_to(0).await
}

/// Whether a transaction must wait until the earlier ones are applied. Deletions, links and
/// cluster-wide objects have no precondition that would enforce this.
fn must_run_alone(planned: &Planned) -> bool {
    let deletes = |write: &Write| matches!(write, Write::Delete { .. });
    planned.starts_links
        || planned.unit == Unit::Cluster
        || planned.transaction.writes.iter().any(deletes)
}

impl InFlight<'_> {
    /// Waits until at most `limit` transactions are in flight. Returns false after a conflict.
    async fn drain_to(&mut self, limit: usize) -> Result<bool, ImportError> {
        let mut is_lost = false;
        while self.answers.len() > if is_lost { 0 } else { limit } {
            let Some(answer) = self.answers.pop_front() else {
                break;
            };
            match decided(answer).await? {
                Some(Committed::Yes { .. }) => self.done += 1,
                Some(Committed::Conflict { .. }) => is_lost = true,
                None => return Err(ImportError::Refused),
            }
            let (done, total) = (self.done, self.total);
            // A dropped report does no harm, because the next one replaces it.
            let _ = self.listener.try_send(Step::Progress { done, total });
        }
        Ok(!is_lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listener_that_stops_reading_is_awaited_only_once() {
        let entry = Entry {
            kind: ObjectKind::User,
            vhost: None,
            name: "app".to_owned(),
            action: Action::Create,
            cause: String::new(),
        };
        let entries = vec![entry; ENTRIES_PER_REPORT + 1];
        let (mut listener, _unread) = mpsc::channel(1);
        assert!(!report_entries(entries, true, &mut listener, Duration::ZERO).await);
        assert!(listener.is_closed());
    }
}
