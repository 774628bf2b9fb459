//! Previews a policy change: the queues that it concerns, and the messages that it would remove.
//!
//! The lengths come from new statistics, and only a stream with a new `max-age` is queried.
//!
//! Invariants:
//! - A preview changes nothing, and its matching runs on a background thread for a bounded time.
//! - A number that cannot be determined is reported as unknown.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::Status;
use warren_broker_core::definitions::{ParameterRow, PolicyKey, PolicyKind, PolicyRow};
use warren_broker_core::interchange::parameter_to_json;
use warren_broker_core::operations::{Actor, Answer, Operation, Refusal, policies};
use warren_broker_core::shard::stream::{Start, StreamAnswer, StreamRequest};
use warren_broker_core::topology::policy_change::{
    Backlog, FilledTargets, PolicyChange, QueueImpact, Relation, Warning,
};
use warren_broker_core::topology::{Queue, Topology};
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::ShardId;
use warren_protocol::FieldValue;

use crate::background;
use crate::broker::Broker;
use crate::broker::operations::ChangeError;
use crate::broker::statistics::{View, ViewScope};

/// The number of queues that a preview lists by default, and at most. Its totals cover all queues.
pub const LISTED_DEFAULT: usize = 100;
const LISTED_MAX: usize = 1000;
const EXCHANGES_LISTED_MAX: usize = 20;
/// The time after which the remaining queues are reported as unchecked.
const MATCHING_TIME_MAX: Duration = Duration::from_secs(10);
/// The number of streams that are asked for the age of their messages, and the time for that.
const STREAMS_MAX: usize = 500;
const STREAMS_TIME_MAX: Duration = Duration::from_secs(3);
const PERMIT_WAIT: Duration = Duration::from_secs(15);

static PREVIEWS: Semaphore = Semaphore::const_new(2);

/// A policy to set, or to delete if `row` is `None`.
pub struct Proposal {
    pub vhost: String,
    pub kind: PolicyKind,
    pub name: String,
    pub row: Option<PolicyRow>,
}

/// The sums over all queues that a change concerns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// The number of queues with each [`Relation`].
    pub applies: u64,
    pub overridden: u64,
    pub released: u64,
    /// The matching queues that ignore the policy, because their type lacks one of its keys.
    pub unsuited: u64,
    /// The messages that are lost or dead-lettered immediately.
    pub dropped: u64,
    pub dead_lettered: u64,
    pub is_estimate: bool,
    /// The queues without consumers that start to expire, and their known messages.
    pub expiring_queues: u64,
    pub expiring_messages: u64,
    /// The queues that may lose an unknown number of messages.
    pub unknown_queues: u64,
    /// The queues with at least one warning.
    pub warned_queues: u64,
    /// The queues and exchanges that were not matched, because the time had run out.
    pub unchecked: u64,
    /// The exchanges to which the policy applies, and those that lose their alternate exchange.
    pub exchanges: u64,
    pub exchanges_losing_alternate: u64,
}

pub struct Preview {
    pub totals: Totals,
    /// The queues with the largest losses first.
    pub queues: Vec<ListedQueue>,
    /// The names of some exchanges that lose their alternate exchange.
    pub losing_alternate: Vec<String>,
}

pub struct ListedQueue {
    pub impact: QueueImpact,
    /// The key of each setting that changes, with its values before and after. Null means unset.
    pub settings: Vec<(String, [Value; 2])>,
}

impl Totals {
    fn add(&mut self, impact: &QueueImpact) {
        *match impact.relation {
            Relation::Applies => &mut self.applies,
            Relation::Overridden => &mut self.overridden,
            Relation::Released => &mut self.released,
        } += 1;
        self.dropped += impact.dropped().unwrap_or(0);
        self.dead_lettered += impact.dead_lettered().unwrap_or(0);
        self.is_estimate |= impact.is_estimate;
        self.warned_queues += u64::from(!impact.warnings.is_empty());
        self.unknown_queues += u64::from(is_unknown(impact));
        if impact.expires() {
            let left = impact.ready.zip(impact.removed);
            self.expiring_queues += 1;
            self.expiring_messages += left.map_or(0, |(all, gone)| all.saturating_sub(gone));
        }
    }
}

fn is_unknown(impact: &QueueImpact) -> bool {
    impact.removed.is_none()
        || impact.dropped().is_none()
        || (impact.expires() && impact.ready.is_none())
}

fn backlog(view: &View, queue: &Queue) -> Option<Backlog> {
    view.levels(queue).map(|it| Backlog {
        ready: it.ready,
        ready_bytes: it.bytes.saturating_sub(it.unacked_bytes()),
        awaiting_retry: it.awaiting_retry,
        dead: it.dead,
        consumers: it.consumers,
    })
}

/// A preview in progress.
struct Survey {
    change: PolicyChange,
    limit: usize,
    totals: Totals,
    worst: Vec<QueueImpact>,
    /// The streams whose old messages are not counted yet. They are not in the totals.
    streams: Vec<QueueImpact>,
    losing_alternate: Vec<String>,
}

impl Survey {
    /// Validates the proposal as a real change would.
    fn begin(topology: &Topology, proposal: &Proposal, limit: usize) -> Result<Self, Refusal> {
        let (vhost, name) = (proposal.vhost.as_str(), proposal.name.as_str());
        let kind = proposal.kind;
        let key = PolicyKey { vhost, kind, name };
        match &proposal.row {
            // The transaction is not committed, so the shard of a new holding queue is irrelevant.
            Some(row) => policies::set(topology, key, row, ShardId(1))?,
            None => policies::clear(topology, key)?,
        };
        let change = PolicyChange::new(topology, key, proposal.row.clone());
        Ok(Self {
            change: change.ok_or_else(|| Refusal::NotFound(format!("no vhost '{vhost}'")))?,
            limit: limit.min(LISTED_MAX),
            totals: Totals::default(),
            worst: Vec::new(),
            streams: Vec::new(),
            losing_alternate: Vec::new(),
        })
    }

    fn match_all(&mut self, view: &View) {
        let (vhost, began) = (self.change.vhost().clone(), Instant::now());
        self.totals.unchecked = (vhost.queues().len() + vhost.exchanges().len()) as u64;
        let has_time = || began.elapsed() < MATCHING_TIME_MAX;
        let mut filled = FilledTargets::default();
        for queue in vhost.queues().take_while(|_| has_time()) {
            self.totals.unchecked -= 1;
            self.totals.unsuited += u64::from(self.change.is_unsuited(queue));
            let Some(mut impact) = self.change.impact(queue, || backlog(view, queue)) else {
                continue;
            };
            self.change
                .fill_targets(&mut impact, &mut filled, |it| backlog(view, it));
            if impact.uncounted_age.is_some() {
                if self.streams.len() < STREAMS_MAX {
                    self.streams.push(impact);
                    continue;
                }
                impact.add_expired(None);
            }
            self.add(impact);
        }
        for exchange in vhost.exchanges().take_while(|_| has_time()) {
            self.totals.unchecked -= 1;
            self.totals.exchanges += u64::from(self.change.applies_to_exchange(exchange));
            if self.change.loses_alternate(exchange) {
                self.totals.exchanges_losing_alternate += 1;
                if self.losing_alternate.len() < EXCHANGES_LISTED_MAX {
                    self.losing_alternate.push(exchange.name.to_text());
                }
            }
        }
    }

    fn add(&mut self, impact: QueueImpact) {
        self.totals.add(&impact);
        self.worst.push(impact);
        if self.worst.len() > 2 * self.limit {
            self.shorten();
        }
    }

    fn shorten(&mut self) {
        let rank = |it: &QueueImpact| {
            let expiring = it.ready.filter(|_| it.expires());
            let loss = (
                it.dropped().unwrap_or(0),
                is_unknown(it),
                expiring,
                it.removed,
            );
            Reverse((loss, it.warnings.len(), it.relation != Relation::Overridden))
        };
        self.worst.sort_by(|a, b| {
            let by_name = || a.queue.name.as_bytes().cmp(b.queue.name.as_bytes());
            rank(a).cmp(&rank(b)).then_with(by_name)
        });
        self.worst.truncate(self.limit);
    }

    fn finish(mut self) -> Preview {
        self.shorten();
        self.losing_alternate.sort_unstable();
        let json = |value: Option<FieldValue>| {
            value.map_or(Value::Null, |it| parameter_to_json(&ParameterRow::new(it)))
        };
        let change = &self.change;
        let queues = self.worst.into_iter().map(|impact| {
            let settings = change.changed_settings(&impact.queue).into_iter();
            let settings = settings.map(|it| (it.key, [it.before, it.after].map(json)));
            ListedQueue {
                settings: settings.collect(),
                impact,
            }
        });
        Preview {
            queues: queues.collect(),
            totals: self.totals,
            losing_alternate: self.losing_alternate,
        }
    }
}

/// The warning for a policy change that ends the order of a queue's groups. `before` is the
/// topology without the change, and `row` is `None` for a deletion. The warning is also logged.
pub async fn order_warning(
    before: Arc<Topology>,
    key: PolicyKey<'_>,
    row: Option<PolicyRow>,
) -> Option<String> {
    before.vhost(key.vhost)?.policies().ordering().next()?;
    let definition = row.as_ref().map(|it| &it.definition);
    let hint = match definition.map(|it| it.get("delivery-limit").is_some()) {
        Some(true) => "; a classic queue skips a policy that has delivery-limit",
        Some(false) => "; only one policy applies to a queue",
        None => "",
    };
    let change = PolicyChange::new(&before, key, row)?;
    let search = move || {
        let began = Instant::now();
        let queues = change.vhost().queues();
        let mut queues = queues.take_while(|_| began.elapsed() < MATCHING_TIME_MAX);
        let loses_order = |queue: &&Queue| {
            let impact = change.impact(queue, || None);
            impact.is_some_and(|it| it.warnings.contains(&Warning::LosesGroupOrder))
        };
        let first = queues.find(loses_order)?.name.to_text();
        Some((first, queues.filter(loses_order).count()))
    };
    let (first, others) = warren_cluster::task::spawn_blocking(search).await.ok()??;
    let queues = match others {
        0 => format!("queue '{first}' no longer delivers its"),
        _ => format!("queue '{first}' and {others} more no longer deliver their"),
    };
    let text = format!("{queues} current groups in order{hint}");
    tracing::warn!(vhost = key.vhost, policy = key.name, "{text}");
    Some(text)
}

/// Predicts the effect of a proposal, and lists up to `limit` queues.
///
/// # Errors
/// If the change itself would be refused, or too many previews are running.
pub fn preview(
    broker: &Arc<Broker>,
    proposal: Proposal,
    limit: usize,
) -> BoxFuture<'_, Result<Preview, Status>> {
    Box::pin(async move {
        let permit = timeout(PERMIT_WAIT, PREVIEWS.acquire()).await;
        let busy = "too many policy previews are running on this node; try again later";
        let permit = permit.map_err(|_| Status::resource_exhausted(busy))?.ok();
        let topology = Arc::clone(&broker.topology());
        // The work keeps the permit, because it continues if the caller disconnects.
        let validating =
            background::spawn(move || (Survey::begin(&topology, &proposal, limit), permit));
        let (survey, permit) = validating.await.map_err(aborted)?;
        let mut survey = survey.map_err(ChangeError::Refused)?;

        let view = broker.fresh_view(ViewScope::QUEUES).await;
        let matching = background::spawn(move || {
            survey.match_all(&view);
            (survey, view, permit)
        });
        let (mut survey, view, _permit) = matching.await.map_err(aborted)?;

        let streams = std::mem::take(&mut survey.streams);
        let counting = Vec::from_iter(streams.iter().map(|it| count_expired(broker, &view, it)));
        let counts = join_all(counting).await;
        for (mut impact, expired) in streams.into_iter().zip(counts) {
            impact.add_expired(expired);
            survey.add(impact);
        }
        background::spawn(move || survey.finish())
            .await
            .map_err(aborted)
    })
}

fn aborted<E>(_: E) -> Status {
    Status::unavailable("the preview was aborted by a shutdown or an internal error")
}

/// The number of a stream's messages in blocks that are older than its new `max-age`.
async fn count_expired(broker: &Arc<Broker>, view: &View, impact: &QueueImpact) -> Option<u64> {
    let (queue, start) = (&impact.queue, Start::Age(impact.uncounted_age?));
    let levels = view.levels(queue)?;
    let seek = Operation::StreamRequest {
        name: queue.name.to_vec(),
        request: StreamRequest::Seek { start, name: None },
    };
    // The answer is only a count, which any caller who may set the policy can see in statistics.
    let actor = Actor {
        user: None,
        vhost: Arc::clone(&queue.vhost),
        session: None,
    };
    let answer = timeout(STREAMS_TIME_MAX, broker.run(seek, actor)).await;
    let Ok(Ok(Ok(Answer::Stream(answer)))) = answer else {
        return None;
    };
    let StreamAnswer::Position(position) = *answer else {
        return None;
    };
    let first = levels.published.saturating_sub(levels.ready);
    Some(position.offset.saturating_sub(first))
}
