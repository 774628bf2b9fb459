//! Pauses and resumes the deliveries of queues (decision 0194).
//!
//! Invariant: the number of pauses is limited. Creating one deletes some that have no effect any
//! more, so no background task is needed.

use warren_cluster_core::rows::{Transaction, Write};

use super::Refusal;
use crate::definitions::delivery_rate::THROTTLES_SINCE;
use crate::definitions::{Pause, QueueKind};
use crate::topology::{Queue, Topology};

const PAUSES_MAX: usize = 10_000;
/// This keeps the users of one vhost from using up [`PAUSES_MAX`].
const PAUSES_PER_VHOST_MAX: usize = 2_000;
const CLEANED_MAX: usize = 100;
const REASON_BYTES_MAX: usize = 1000;
const SECONDS_MAX: u64 = 365 * 24 * 3600;

/// A request to pause a queue.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub vhost: &'a str,
    pub queue: &'a [u8],
    /// Without a duration, the pause lasts until it is resumed.
    pub seconds: Option<u64>,
    pub reason: &'a str,
    pub user: &'a str,
    pub now_ms: u64,
}

/// Pauses a queue. The pause replaces an earlier one.
///
/// # Errors
/// If the queue is missing or is a stream, if a field is invalid, or if there are too many pauses.
pub fn pause(topology: &Topology, request: Request<'_>) -> Result<Transaction, Refusal> {
    let queue = find(topology, request.vhost, request.queue)?;
    check(topology, queue, request)?;
    let (mut writes, mut all, mut in_vhost) = (Vec::new(), 0, 0);
    for (id, other) in topology.pauses().filter(|it| it.0 != queue.id()) {
        if !other.has_ended(request.now_ms) && topology.queue(id).is_some() {
            all += 1;
            in_vhost += usize::from(other.vhost == request.vhost);
        } else if writes.len() < CLEANED_MAX {
            let row = Pause::row_key(id);
            writes.push(Write::Delete { row });
        }
    }
    for (place, count, limit) in [
        ("vhost", in_vhost, PAUSES_PER_VHOST_MAX),
        ("cluster", all, PAUSES_MAX),
    ] {
        if count >= limit {
            return Err(Refusal::Invalid(format!(
                "the {place} has reached its limit of {limit} paused queues; resume some first"
            )));
        }
    }
    let pause = Pause {
        vhost: request.vhost.to_owned(),
        queue: queue.name.to_text(),
        reason: request.reason.to_owned(),
        user: request.user.to_owned(),
        since_ms: request.now_ms,
        until_ms: request.seconds.map(|it| request.now_ms + it * 1000),
    };
    writes.push(Write::Put {
        row: Pause::row_key(queue.id()),
        value: pause.to_row().encode(),
    });
    Ok(Transaction {
        preconditions: Vec::new(),
        writes,
    })
}

/// Resumes a queue. It changes nothing if the queue is not paused.
///
/// # Errors
/// If the queue is missing.
pub fn resume(topology: &Topology, vhost: &str, queue: &[u8]) -> Result<Transaction, Refusal> {
    let row = Pause::row_key(find(topology, vhost, queue)?.id());
    Ok(Transaction {
        preconditions: Vec::new(),
        writes: vec![Write::Delete { row }],
    })
}

fn find<'a>(topology: &'a Topology, vhost: &str, name: &[u8]) -> Result<&'a Queue, Refusal> {
    let found = topology.vhost(vhost).and_then(|it| it.queue(name));
    if found.is_some_and(Queue::is_own) {
        let text = "Warren's internal queues cannot be paused".to_owned();
        return Err(Refusal::Invalid(text));
    }
    found.ok_or_else(|| {
        let name = String::from_utf8_lossy(name);
        Refusal::NotFound(format!("no queue '{name}' in vhost '{vhost}'"))
    })
}

fn check(topology: &Topology, queue: &Queue, request: Request<'_>) -> Result<(), Refusal> {
    check_version(topology, "pausing a queue")?;
    let text = if queue.row.kind == QueueKind::Stream {
        "a stream cannot be paused, because each consumer reads it at its own pace".to_owned()
    } else if request.reason.len() > REASON_BYTES_MAX {
        format!("the pause's reason is longer than {REASON_BYTES_MAX} bytes")
    } else if let Some(seconds) = request.seconds.filter(|it| !(1..=SECONDS_MAX).contains(it)) {
        format!("the pause's duration of {seconds} s is not between one second and one year")
    } else {
        return Ok(());
    };
    Err(Refusal::Invalid(text))
}

/// An older leader would ignore the setting.
pub(super) fn check_version(topology: &Topology, feature: &str) -> Result<(), Refusal> {
    if topology.cluster_version() < THROTTLES_SINCE {
        return Err(Refusal::Invalid(format!(
            "{feature} needs cluster version {THROTTLES_SINCE}; finish the upgrade of all nodes"
        )));
    }
    Ok(())
}
