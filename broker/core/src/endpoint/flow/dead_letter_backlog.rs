//! Slows publishers whose queue has too many pending dead letters, delayed or held messages.
//!
//! A session samples its publishes, so that the hot path pays one subtraction. It asks the queue of
//! a sampled message for its backlog. While the backlog is too large, each further sample for that
//! queue pauses the connection. A pause is limited, because the acknowledgements that would drain
//! the backlog may be waiting behind the publishes.

use std::collections::BTreeSet;

use warren_cluster_core::ids::Instant;

use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::exception::resource;
use crate::ids::Token;
use crate::shard::effect::Reply;
use crate::shard::input::Input;
use crate::topology::Destination;

/// The backlog from which publishers are slowed.
const PENDING_MAX: u64 = 50_000;
const PENDING_BYTES_MAX: u64 = 128 << 20;
/// The mean total weight of the publishes between two samples. A message's weight is its body size
/// plus [`MESSAGE_WEIGHT`].
pub(crate) const SAMPLE_WEIGHT: u32 = 1 << 20;
const MESSAGE_WEIGHT: u32 = 4096;
/// The maximum number of a broadcast's queues that one sample looks up.
const CANDIDATES: usize = 1024;
const PAUSE_MILLIS: u64 = 1000;
/// The time between two queries during a pause.
const AGAIN_MILLIS: u64 = 20;

/// The queue that a session is asking about, or that it knows to be congested.
#[derive(Debug)]
pub(crate) struct BacklogWatch {
    to: Destination,
    asked: Option<Token>,
    /// The time of the next query, once the queue is known to be congested.
    pub(crate) next_query: Option<Instant>,
    paused_until: Option<Instant>,
    /// The channels whose samples went to the queue.
    channels: BTreeSet<u16>,
}

impl Endpoint {
    /// Whether a publish with a body of this size is the next sample.
    #[inline]
    pub(crate) fn is_sample(&mut self, bytes: usize) -> bool {
        self.until_sample = self
            .until_sample
            .saturating_sub(bytes as u32 + MESSAGE_WEIGHT);
        self.until_sample == 0
    }

    #[cold]
    pub(crate) fn sample(
        &mut self,
        channel: u16,
        found: impl Iterator<Item = Destination> + Clone,
        cx: &mut StepContext<'_, '_>,
    ) {
        // The interval is random, because a fixed one could always miss one of the queues between
        // which a publisher alternates.
        let random = self.random.next_u64();
        self.until_sample = SAMPLE_WEIGHT / 2 + random as u32 % SAMPLE_WEIGHT;
        let topology = cx.env.topology;
        if self.is_draining {
            return;
        }
        let channel = self.channel_to_pause(channel);
        let forwards = |to: &Destination| {
            topology.queue(to.queue).is_some_and(|queue| {
                topology
                    .vhost(&queue.vhost)
                    .is_some_and(|it| queue.is_own() || it.intake(queue, None).forwards)
            })
        };
        if let Some(watch) = self.watch() {
            let is_congested = watch.next_query.is_some() && forwards(&watch.to);
            if is_congested && found.clone().any(|to| to == watch.to) {
                watch.channels.insert(channel);
                return watch.pause(cx.now);
            }
            if watch.asked.is_some() {
                return;
            }
        }
        let (random, stride) = (
            (random >> 32) as usize,
            found.size_hint().0 / CANDIDATES + 1,
        );
        let candidates = found.skip(random % stride).step_by(stride);
        let candidates: Vec<_> = candidates.filter(forwards).collect();
        if candidates.is_empty() {
            return;
        }
        self.backpressure.get_or_insert_default().watch = Some(BacklogWatch {
            to: candidates[random / stride % candidates.len()],
            asked: None,
            next_query: None,
            paused_until: None,
            channels: [channel].into(),
        });
        self.query_backlog(cx);
    }

    fn watch(&mut self) -> Option<&mut BacklogWatch> {
        self.backpressure.as_mut()?.watch.as_mut()
    }

    fn query_backlog(&mut self, cx: &mut StepContext<'_, '_>) {
        let (requester, token) = (self.id, self.token(0));
        if let Some(watch) = self.watch().filter(|it| it.asked.is_none()) {
            watch.asked = Some(token);
            let Destination { shard, queue } = watch.to;
            cx.work.request(
                shard,
                Input::CountPending {
                    queue,
                    requester,
                    token,
                },
            );
        }
    }

    /// Handles the watched queue's answer, and returns whether the session may continue. Returns
    /// `None` for any other answer.
    pub(crate) fn handle_backlog(
        &mut self,
        token: Token,
        reply: &Reply,
        now: Instant,
    ) -> Option<bool> {
        let watch = self.watch()?;
        watch.asked.take_if(|it| *it == token)?;
        let is_congested = match *reply {
            Reply::Pending { messages, bytes } => {
                messages >= PENDING_MAX || bytes >= PENDING_BYTES_MAX
            }
            _ => false,
        };
        if !is_congested {
            self.backpressure.as_mut()?.watch = None;
        } else if watch.next_query.is_none() {
            watch.pause(now);
        }
        Some(!is_congested)
    }

    /// Asks a congested queue again. Returns true if a pause has reached its limit.
    pub(crate) fn poll_backlog(&mut self, cx: &mut StepContext<'_, '_>) -> bool {
        let now = cx.now;
        let Some(watch) = self
            .watch()
            .filter(|it| it.next_query.is_some_and(|at| at <= now))
        else {
            return false;
        };
        let has_ended = watch.paused_until.take_if(|at| *at <= now).is_some();
        watch.next_query =
            Some(now.plus_millis(watch.paused_until.map_or(PAUSE_MILLIS, |_| AGAIN_MILLIS)));
        if has_ended && let Some(queue) = cx.env.topology.queue(watch.to.queue) {
            let name = resource("queue", &queue.name, &queue.vhost);
            self.report_blocked(&format!("{name} has too many pending dead letters"));
        }
        self.query_backlog(cx);
        has_ended
    }
}

impl BacklogWatch {
    pub(super) fn pauses(&self, channel: u16) -> bool {
        self.paused_until.is_some() && self.channels.contains(&channel)
    }

    fn pause(&mut self, now: Instant) {
        self.paused_until = Some(now.plus_millis(PAUSE_MILLIS));
        self.next_query = Some(now.plus_millis(AGAIN_MILLIS));
    }
}
