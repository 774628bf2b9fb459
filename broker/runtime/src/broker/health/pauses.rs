//! Reports the paused queues. The definitions have all pauses, so no symptom is needed.

use warren_broker_core::definitions::Pause;

use super::assess::Assessor;
use super::finding::{Object, counted};
use super::kinds::Kind;
use super::report::Omitted;

/// A pause without an end counts as forgotten after this time.
const FORGOTTEN_MS: u64 = 4 * 3_600_000;
const LISTED_MAX: usize = 100;

pub(super) fn kind(pause: &Pause, now_ms: u64) -> Kind {
    match pause.until_ms.is_none() && now_ms.saturating_sub(pause.since_ms) >= FORGOTTEN_MS {
        true => Kind::PauseForgotten,
        false => Kind::QueuePaused,
    }
}

pub(super) fn assess(assessor: &mut Assessor<'_>) {
    let (topology, now_ms) = (assessor.facts.topology, assessor.facts.now_ms);
    let active = topology.pauses().filter(|it| !it.1.has_ended(now_ms));
    let paused =
        active.filter_map(|(id, pause)| Some((kind(pause, now_ms), topology.queue(id)?, pause)));
    let mut paused = Vec::from_iter(paused);
    paused.sort_by_key(|it| it.0);
    for (kind, queue, pause) in paused.drain(..LISTED_MAX.min(paused.len())) {
        let object = Object {
            node: None,
            vhost: Some(queue.vhost.to_string()),
            name: Some(queue.name.to_vec()),
        };
        assessor.add(kind, object, cause(pause, now_ms)).since_ms = pause.since_ms.min(now_ms);
    }
    paused.sort_by(|a, b| (a.0, &a.1.vhost).cmp(&(b.0, &b.1.vhost)));
    for same in paused.chunk_by(|a, b| (a.0, &a.1.vhost) == (b.0, &b.1.vhost)) {
        assessor.health.omitted.push(Omitted {
            kind: same[0].0,
            vhost: Some(same[0].1.vhost.to_string()),
            count: same.len() as u64,
        });
    }
}

fn cause(pause: &Pause, now_ms: u64) -> String {
    let end = match pause.until_ms {
        Some(until) => {
            let left = counted((until - now_ms).div_ceil(60_000), "minute");
            format!("They continue within {left}.")
        }
        None => "The pause has no end.".to_owned(),
    };
    let reason = match pause.reason.trim_end_matches('.') {
        "" => String::new(),
        reason => format!(" Reason: {reason}."),
    };
    format!(
        "Its deliveries were paused by {}. {end}{reason}",
        pause.user
    )
}
