//! Imports the parts of a large backup in order, and sums their outcomes. The first part has the
//! links, which start after the last part.

use std::collections::BTreeSet;
use std::sync::Arc;

use tonic::Status;
use warren_broker_core::interchange::plan::{Links, Part};
use warren_broker_core::interchange::{Contents, Definitions, Notes};
use warren_broker_core::topology::Topology;
use warren_broker_core::topology::object_limits::NewObjects;
use warren_cluster::task::{BoxFuture, spawn_blocking};

use super::{ImportError, ImportOptions, Listener, Outcome, plan_and_commit};
use crate::broker::Broker;

/// Reads a part, given the topology after the earlier parts. It blocks its thread.
pub(crate) type LoadPart = Box<dyn FnOnce(&Topology) -> Result<Definitions, String> + Send + Sync>;

/// The parts after the first one. An import that has any can neither prune nor be a dry run.
#[derive(Default)]
pub struct LaterParts {
    pub(crate) parts: Vec<LoadPart>,
    /// The number of their queues that the cluster lacks.
    pub(crate) new_queues: usize,
}

pub(super) async fn commit_all(
    permit: BoxFuture<'_, Result<(), Status>>,
    broker: &Arc<Broker>,
    (first, later): (Arc<Definitions>, LaterParts),
    options: ImportOptions,
    listener: &Listener,
) -> Result<Outcome, ImportError> {
    let listener = &mut listener.clone();
    if later.parts.is_empty() {
        return plan_and_commit(
            Some(permit),
            broker,
            first,
            (options, Part::Whole),
            listener,
        )
        .await;
    }
    // The first plan checks the limits of vhosts and exchanges.
    let new = NewObjects {
        queues: later.new_queues,
        ..NewObjects::default()
    };
    broker
        .topology()
        .check_object_limits(new)
        .map_err(ImportError::Limit)?;
    let omit = ImportOptions {
        links: Links::Omit,
        ..options
    };
    let partial = (omit, Part::Earlier);
    let file = Arc::clone(&first);
    let mut sum = plan_and_commit(Some(permit), broker, file, partial, listener).await?;
    let mut vhosts = BTreeSet::from_iter(first.vhosts.keys().chain(first.contents.keys()).cloned());
    vhosts.extend(first.vhost.clone());
    let mut notes = Notes::default();
    for load in later.parts {
        let topology = Arc::clone(&broker.topology());
        let loaded = spawn_blocking(move || load(&topology)).await;
        let mut part = loaded
            .map_err(|_| ImportError::Refused)?
            .map_err(ImportError::Part)?;
        part.origin = first.origin;
        vhosts.extend(part.contents.keys().cloned());
        let outcome = plan_and_commit(None, broker, Arc::new(part), partial, listener).await?;
        add(&mut sum, outcome)
            .into_iter()
            .for_each(|it| notes.push(it));
    }
    sum.notes.extend(notes.lines());
    let last = last_part(vhosts);
    plan_and_commit(None, broker, last, (omit, Part::Last), listener).await?;
    if options.links == Links::Last {
        let only = ImportOptions {
            links: Links::Only,
            ..options
        };
        let mut outcome =
            plan_and_commit(None, broker, first, (only, Part::Last), listener).await?;
        sum.link_notes = std::mem::take(&mut outcome.link_notes);
        sum.omitted_links = 0;
        let mut notes = add(&mut sum, outcome);
        // The first part is planned twice, and both plans can have the same note.
        notes.retain(|it| !sum.notes.contains(it));
        sum.notes.extend(notes);
    }
    Ok(sum)
}

/// A part without objects, which lets the waiting publishes of these vhosts continue.
fn last_part(vhosts: BTreeSet<String>) -> Arc<Definitions> {
    let contents = vhosts.into_iter().map(|it| (it, Contents::default()));
    Arc::new(Definitions {
        contents: contents.collect(),
        ..Definitions::default()
    })
}

/// Keeps one entry per blocked unit. Returns the part's notes.
fn add(sum: &mut Outcome, part: Outcome) -> Vec<String> {
    sum.created += part.created;
    sum.changed += part.changed;
    sum.same += part.same;
    for blocked in part.blocked {
        let Some(known) = sum.blocked.iter_mut().find(|it| it.unit == blocked.unit) else {
            sum.blocked.push(blocked);
            continue;
        };
        match (known.objects, blocked.objects) {
            (Some(earlier), Some(more)) => {
                known.objects = Some(earlier + more);
                known.cause = format!("{} in conflict or unsupported", earlier + more);
            }
            (Some(_), None) => *known = blocked,
            (None, _) => {}
        }
    }
    part.notes
}
