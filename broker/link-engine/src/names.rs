//! The names of the queues and exchanges that links use at their source.

use warren_broker_model::definitions::link_hash;
use warren_broker_model::definitions::links::ShovelSource;
use warren_broker_model::topology::Topology;
use warren_protocol::{ShortStr, ShortString};

use crate::plan::{Job, Spec};

/// Leaves room for a hash and for the suffix of [`beside_queue`].
const PREFIX_BYTES_MAX: usize = 230;

/// The exchange that an exchange link or a shovel receives from, if there is one.
pub(crate) fn source_exchange<'a>(spec: &'a Spec, job: &'a Job) -> Option<&'a ShortString> {
    match job {
        Job::Exchange(upstream, _) => Some(upstream.exchange.as_ref().unwrap_or(&spec.name)),
        Job::Shovel(shovel, _) => match &shovel.source {
            ShovelSource::Exchange { name, .. } => Some(name),
            ShovelSource::Queue(_) | ShovelSource::Address { .. } => None,
        },
        Job::Queue(..) => None,
    }
}

/// The existing queue that the link consumes from, if it has no queue of its own.
pub(crate) fn given_queue<'a>(spec: &'a Spec, job: &'a Job) -> Option<&'a ShortString> {
    match job {
        Job::Queue(upstream, ..) => Some(upstream.queue.as_ref().unwrap_or(&spec.name)),
        Job::Shovel(shovel, _) => match &shovel.source {
            ShovelSource::Queue(queue) | ShovelSource::Address { queue, .. } => Some(queue),
            ShovelSource::Exchange { .. } => None,
        },
        Job::Exchange(..) => None,
    }
}

/// Identifies the source that a stored state belongs to. It leaves out hosts and credentials,
/// because those change while the source stays the same.
#[must_use]
pub fn source_identity(spec: &Spec, job: &Job) -> u64 {
    let name = source_exchange(spec, job).or_else(|| given_queue(spec, job));
    let mut selection = Vec::new();
    if let Some(shovel) = job.shovel() {
        if let ShovelSource::Exchange { key, .. } = &shovel.source {
            selection.extend([b"key ", key.as_bytes()].concat());
        }
        let offset = shovel.consumer_arguments.get("x-stream-offset");
        offset.into_iter().for_each(|it| it.encode(&mut selection));
    }
    link_hash(&[
        spec.kind.name().as_bytes(),
        spec.name.as_bytes(),
        job.source_uris()[0].vhost().as_bytes(),
        name.map(ShortString::as_bytes).unwrap_or_default(),
        &selection,
    ])
}

/// The queue in which the messages of a source exchange wait. A link keeps its stored name, and a
/// new link of an exchange takes over the name of a link with the same source.
pub(crate) fn own_queue(
    (spec, job): (&Spec, &Job),
    topology: &Topology,
    cluster: &str,
) -> Option<String> {
    let (default, source) = (
        default_queue(spec, job, cluster)?,
        source_identity(spec, job),
    );
    let own = topology.link_state(&spec.key()).map(|it| it.1);
    let others = topology.link_states_of(&spec.vhost).map(|it| it.1);
    let found = own.into_iter().chain(others).find(|it| it.source == source);
    found.and_then(|it| it.queue.clone()).or(Some(default))
}

/// The name of a new queue for a source exchange. An exchange link's is the same as in RabbitMQ.
pub(crate) fn default_queue(spec: &Spec, job: &Job, cluster: &str) -> Option<String> {
    let (vhost, name, exchange) = (&*spec.vhost, &spec.name, source_exchange(spec, job)?);
    if job.shovel().is_some() {
        return Some(shortened(format!(
            "shovel: {exchange} -> {cluster}:{vhost}:{name}"
        )));
    }
    let downstream = match (job.source_uris()[0].vhost() == vhost, exchange == name) {
        (true, true) => String::new(),
        (true, false) => format!(":{name}"),
        (false, _) => format!(":{vhost}:{name}"),
    };
    Some(shortened(format!(
        "federation: {exchange} -> {cluster}{downstream}"
    )))
}

/// The name of an object that belongs to an exchange link's queue.
pub(crate) fn beside_queue(queue: &ShortString, suffix: &str) -> ShortString {
    let name = format!("{queue} {suffix}");
    ShortStr::truncated(&name).to_short_string()
}

/// The name of a shovel's lock. It begins with the source queue, which permissions often allow.
pub(crate) fn lock_of(queue: &ShortString, shovel: u64) -> ShortString {
    let queue = queue.to_string();
    let prefix = queue.strip_prefix("amq.").unwrap_or(&queue);
    let prefix = &prefix[..prefix.floor_char_boundary(PREFIX_BYTES_MAX)];
    ShortStr::truncated(&format!("{prefix} lock {shovel:016x}")).to_short_string()
}

fn shortened(name: String) -> String {
    if name.len() <= PREFIX_BYTES_MAX {
        return name;
    }
    let prefix = &name[..name.floor_char_boundary(PREFIX_BYTES_MAX)];
    format!("{prefix}~{:016x}", link_hash(&[name.as_bytes()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_shortened_and_stay_distinct() {
        let name = |end, suffix| {
            let queue = shortened(format!("a{}{end}", "ü".repeat(200)));
            beside_queue(&ShortStr::truncated(&queue).to_short_string(), suffix)
        };
        assert_ne!(name(1, "A"), name(2, "A"));
        assert!(name(1, "lock").as_bytes().ends_with(b" lock"));
    }
}
