//! The status, log lines and metrics of links.
//!
//! Invariant: none of them contains a password, because URIs are only ever shown with `Display`.

use std::sync::{Arc, Mutex};

use metrics::{Counter, counter, describe_counter, describe_gauge, gauge};
use warren_api::admin_v1::{Link, LinkEnd, LinkTotals};
use warren_broker_core::definitions::StreamPosition;
use warren_broker_core::definitions::links::{ShovelDestination, ShovelSource, Uri};
use warren_broker_core::topology::Topology;
use warren_link_engine::assign::LINKS_PER_NODE_MAX;
use warren_link_engine::link::{self, Counts, State};
use warren_link_engine::plan::{Job, Kind, Spec};
use warren_link_engine::{End, names};
use warren_protocol::ShortString;
use warren_runtime::broker::events::now_millis;
use warren_runtime::lock::lock;

const LINKS: &str = "warren_forwarding_links";
const BACKLOG: &str = "warren_forwarding_backlog_messages";
const FAILURES: &str = "warren_forwarding_failures_total";
const FORWARDED: &str = "warren_forwarding_messages_total";
const UNROUTABLE: &str = "warren_forwarding_unroutable_total";
const SKIPPED: &str = "warren_forwarding_skipped_total";
const SHOVELS: &str = "rabbitmq_shovel_dynamic";
const STATIC_SHOVELS: &str = "rabbitmq_shovel_static";
const FEDERATION_LINKS: &str = "rabbitmq_federation_links";

/// The status of a link on this node. The link's task writes it.
pub(crate) struct Status {
    spec: Arc<Spec>,
    current: Mutex<Current>,
    forwarded: Counter,
}

struct Current {
    link: Link,
    state: State,
    counts: Counts,
    prefers_to_stay: bool,
}

impl Status {
    pub(crate) fn new(spec: Arc<Spec>, node: &str) -> Self {
        let node = node.to_owned();
        Self {
            current: Mutex::new(Current {
                link: Link {
                    node,
                    ..describe(&spec)
                },
                state: State::Starting,
                counts: Counts::default(),
                prefers_to_stay: false,
            }),
            forwarded: counter!(FORWARDED, "kind" => spec.kind.name()),
            spec,
        }
    }

    pub(crate) fn get(&self) -> Link {
        let Current { link, counts, .. } = &*lock(&self.current);
        Link {
            forwarded: counts.forwarded,
            pending: counts.pending,
            unroutable: counts.unroutable,
            skipped: counts.skipped,
            backlog: counts.backlog.map(u64::from),
            remaining: counts.remaining,
            ..link.clone()
        }
    }

    pub(crate) fn prefers_to_stay(&self) -> bool {
        lock(&self.current).prefers_to_stay
    }

    pub(crate) fn set_uri(&self, end: End, uri: &Uri) {
        let link = &mut lock(&self.current).link;
        let end = match end {
            End::Source => &mut link.source,
            End::Destination => &mut link.destination,
        };
        end.get_or_insert_default().uri = uri.to_string();
    }

    /// Takes over the link's status after a step.
    pub(crate) fn update(&self, link: &link::Link) {
        let (counts, (state, error)) = (link.counts(), link.state());
        let current = &mut *lock(&self.current);
        current.prefers_to_stay = link.prefers_to_stay();
        let before = std::mem::replace(&mut current.counts, counts);
        if counts.forwarded > before.forwarded {
            self.forwarded
                .increment(counts.forwarded - before.forwarded);
            current.link.last_forwarded_ms = now_millis();
        }
        self.count_rare_events(before, counts);
        if current.link.note != link.note() {
            link.note().clone_into(&mut current.link.note);
        }
        if current.state == state && current.link.error == error {
            return;
        }
        let (title, vhost) = (self.spec.title(), &self.spec.vhost);
        match state {
            State::Failed => tracing::warn!(link = ?title, ?vhost, ?error, "link failed"),
            // A link with a slow destination alternates between blocked and running.
            State::Running if current.state != State::Blocked => {
                tracing::info!(link = ?title, ?vhost, "link running");
            }
            _ => {}
        }
        if std::mem::replace(&mut current.state, state) != state {
            (current.link.state, current.link.since_ms) = (state.name().to_owned(), now_millis());
        }
        error.clone_into(&mut current.link.error);
    }

    fn count_rare_events(&self, before: Counts, after: Counts) {
        for (name, events) in [
            (UNROUTABLE, after.unroutable - before.unroutable),
            (SKIPPED, after.skipped - before.skipped),
            (FAILURES, after.failures - before.failures),
        ] {
            if events > 0 {
                counter!(name, "kind" => self.spec.kind.name()).increment(events);
            }
        }
        if before.unroutable == 0 && after.unroutable > 0 {
            tracing::warn!(
                link = ?self.spec.title(), vhost = ?self.spec.vhost,
                "the destination exchange dropped an unroutable message; the status counts the rest"
            );
        }
    }

    pub(crate) fn add_to(&self, gauges: &mut Gauges) {
        let Current { state, counts, .. } = &*lock(&self.current);
        let backlog = u64::from(counts.backlog.unwrap_or(0)) + counts.pending;
        gauges.add(&self.spec, *state, backlog);
    }
}

fn refusal(spec: &Spec) -> String {
    match &spec.job {
        Ok(_) => format!("the node has reached its limit of {LINKS_PER_NODE_MAX} links"),
        Err(cause) => cause.to_string(),
    }
}

/// The status of a link that is invalid or has no slot.
pub(crate) fn refused(spec: &Spec, node: &str, since_ms: u64) -> Link {
    Link {
        node: node.to_owned(),
        state: State::Failed.name().to_owned(),
        error: refusal(spec),
        since_ms,
        ..describe(spec)
    }
}

pub(crate) fn log_refusal(spec: &Spec) {
    let error = refusal(spec);
    tracing::warn!(link = ?spec.title(), vhost = ?spec.vhost, ?error, "link failed");
}

/// Adds the fields that come from the link's stored state.
pub(crate) fn with_stored_state(mut link: Link, spec: &Spec, topology: &Topology) -> Link {
    if let (Some((_, state)), Ok(job)) = (topology.link_state(&spec.key()), &spec.job)
        && state.source == names::source_identity(spec, job)
    {
        link.offset = state.position.map(StreamPosition::next);
        link.totals = Some(LinkTotals {
            forwarded: state.forwarded,
            destination_losses: state.destination_losses,
        });
    }
    link
}

/// The status of a link that has not started yet.
pub(crate) fn describe(spec: &Spec) -> Link {
    let (source, destination) = spec.job.as_ref().ok().map(|job| ends(spec, job)).unzip();
    Link {
        id: format!("{:016x}", spec.id),
        vhost: spec.vhost.to_string(),
        kind: spec.kind.name().to_owned(),
        name: text(&spec.name),
        upstream: spec.upstream.to_string(),
        is_static: spec.is_static(),
        consumer_tag: match &spec.job {
            Ok(Job::Exchange(it, _) | Job::Queue(it, ..)) => it.consumer_tag.as_ref().map(text),
            _ => None,
        },
        state: State::Starting.name().to_owned(),
        since_ms: now_millis(),
        source,
        destination,
        ..Link::default()
    }
}

fn text(name: &ShortString) -> String {
    String::from_utf8_lossy(name.as_bytes()).into_owned()
}

fn ends(spec: &Spec, job: &Job) -> (LinkEnd, LinkEnd) {
    let at = |uri: &Uri| LinkEnd {
        uri: uri.to_string(),
        ..LinkEnd::default()
    };
    let (mut source, mut destination) = (at(&job.source_uris()[0]), at(&Uri::local(&spec.vhost)));
    let or_own = |name: &Option<ShortString>| Some(text(name.as_ref().unwrap_or(&spec.name)));
    match job {
        Job::Exchange(it, _) => {
            (source.exchange, destination.exchange) = (or_own(&it.exchange), or_own(&None));
        }
        Job::Queue(it, ..) => {
            (source.queue, destination.queue) = (or_own(&it.queue), or_own(&None));
        }
        Job::Shovel(shovel, _) => {
            destination = at(&shovel.uris[0]);
            match &shovel.source {
                ShovelSource::Address { address, .. } => source.address = Some(address.clone()),
                ShovelSource::Queue(name) => source.queue = Some(text(name)),
                ShovelSource::Exchange { name, key } => {
                    (source.exchange, source.routing_key) = (Some(text(name)), Some(text(key)));
                }
            }
            match &shovel.destination {
                ShovelDestination::Address(address) => destination.address = Some(address.clone()),
                ShovelDestination::Queue { name, .. } => destination.queue = Some(text(name)),
                ShovelDestination::Exchange { name, key } => {
                    destination.exchange = name.as_ref().map(text);
                    destination.routing_key = key.as_ref().map(text);
                }
            }
        }
    }
    (source, destination)
}

pub(crate) fn register_metrics() {
    describe_gauge!(LINKS, "Shovels and federation links on this node.");
    describe_gauge!(
        BACKLOG,
        "Messages that wait at the sources of this node's links."
    );
    describe_gauge!(SHOVELS, "Dynamic shovels on this node.");
    describe_gauge!(STATIC_SHOVELS, "Static shovels on this node.");
    describe_gauge!(FEDERATION_LINKS, "Federation links on this node.");
    for (name, help) in [
        (
            FAILURES,
            "Failed connection attempts and lost connections of links.",
        ),
        (
            FORWARDED,
            "Messages that the destinations of links have confirmed.",
        ),
        (
            UNROUTABLE,
            "Forwarded messages that the destination exchange has dropped.",
        ),
        (
            SKIPPED,
            "Messages that were not federated because of max-hops or a loop.",
        ),
    ] {
        describe_counter!(name, help);
        for kind in Kind::ALL {
            counter!(name, "kind" => kind.name()).increment(0);
        }
    }
    Gauges::default().publish();
}

/// The sums over this node's links.
#[derive(Default)]
pub(crate) struct Gauges {
    /// By [`Kind`] and [`State`].
    links: [[u32; 4]; 3],
    static_shovels: [u32; 4],
    backlog: [u64; 3],
}

impl Gauges {
    fn add(&mut self, spec: &Spec, state: State, backlog: u64) {
        self.links[spec.kind as usize][state as usize] += 1;
        self.static_shovels[state as usize] += u32::from(spec.is_static());
        self.backlog[spec.kind as usize] += backlog;
    }

    pub(crate) fn add_refused(&mut self, spec: &Spec) {
        self.add(spec, State::Failed, 0);
    }

    pub(crate) fn publish(&self) {
        for kind in Kind::ALL {
            gauge!(BACKLOG, "kind" => kind.name()).set(self.backlog[kind as usize] as f64);
            for state in State::ALL {
                let links = gauge!(LINKS, "kind" => kind.name(), "state" => state.name());
                links.set(self.links[kind as usize][state as usize]);
            }
        }
        for (shovel, federation, states) in [
            ("starting", "starting", &[State::Starting][..]),
            ("running", "running", &[State::Running, State::Blocked]),
            ("terminated", "error", &[State::Failed]),
        ] {
            let sum = |counts: [u32; 4]| states.iter().map(|it| counts[*it as usize]).sum::<u32>();
            let [shovels, exchanges, queues] = self.links.map(sum);
            let static_shovels = sum(self.static_shovels);
            gauge!(SHOVELS, "status" => shovel).set(shovels - static_shovels);
            gauge!(STATIC_SHOVELS, "status" => shovel).set(static_shovels);
            gauge!(FEDERATION_LINKS, "status" => federation).set(exchanges + queues);
        }
    }
}
