//! Takes message backups while clients and faults continue, and has the checker examine them.
//!
//! Requests go out one at a time and with pauses, so that many messages move between the steps.

use std::collections::{BTreeSet, VecDeque};

use warren_broker_core::dispatch::work::Item;
use warren_broker_core::endpoint::event::Event;
use warren_broker_core::ids::{QueueId, SessionId, Token};
use warren_broker_core::message::MessageParts;
use warren_broker_core::shard::backup::{IdRange, Query, Response, Step, encode_step};
use warren_broker_core::shard::effect::{Effect, Reply};
use warren_broker_core::shard::input::Input;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::ShardId;

use super::Cluster;
use super::streams::SavedStreams;
use crate::body;
use crate::checker::MessageKey;
use crate::client_kinds::Kind;
use crate::node::Node;

/// The other runs have no backups, so that nothing delays the release of message bodies.
pub(super) const ONE_SEED_IN: u64 = 2;
/// A backup is abandoned if a request has no response for this long.
const RESPONSE_MICROS: u64 = 3_000_000;
const PAUSE_MICROS_MAX: u64 = 60_000;

#[derive(Debug)]
enum Request {
    Log(ShardId, Step),
    Status(ShardId),
    /// All shards have begun their snapshots. This moment is the backup's point in time.
    Moment,
    Index(ShardId, (QueueId, u64)),
    Read(ShardId, Vec<IdRange>),
    Check,
}

#[derive(Debug)]
pub(super) struct Backup {
    id: u64,
    /// The index of the host that runs the backup, and that host's incarnation.
    host: (usize, u64),
    requests: VecDeque<Request>,
    /// The number of the first request, if it was sent.
    sent: Option<u64>,
    /// When to send the first request, or to give up on its response.
    due: u64,
    queued: Vec<MessageKey>,
    saved: BTreeSet<(u32, u64)>,
    /// Present in runs with streams.
    streams: Option<SavedStreams>,
}

impl Backup {
    fn item(&self, requester: SessionId, number: u64) -> Option<Item> {
        let backup = self.id;
        let (shard, query) = match *self.requests.front()? {
            Request::Log(shard, step) => {
                let mut batch = Batch::default();
                batch.push(|out| encode_step(out, step, backup));
                batch.use_reserve();
                return Some(Item::Propose {
                    shard,
                    batch,
                    number,
                });
            }
            Request::Status(shard) => (shard, Query::Status { backup }),
            Request::Index(shard, from) => (shard, Query::Index { backup, from }),
            Request::Read(shard, ref ranges) => {
                let query = Query::Read {
                    backup,
                    ranges: ranges.clone(),
                    // A node of version 0.5.0 may ask for copies without references.
                    shares_bodies: backup & 1 == 1,
                };
                (shard, query)
            }
            Request::Moment | Request::Check => return None,
        };
        let (query, token) = (Box::new(query), Token(number));
        let input = Input::Backup {
            query,
            requester,
            token,
        };
        Some(Item::Request { shard, input })
    }

    fn read(&mut self, shard: ShardId, ranges: Vec<IdRange>) {
        if !ranges.is_empty() {
            self.requests.push_front(Request::Read(shard, ranges));
        }
    }

    /// Takes the response to the first request. `None` if the backup has failed.
    fn take(&mut self, response: Response) -> Option<()> {
        match (self.requests.pop_front()?, response) {
            (Request::Status(_), Response::Running { .. }) => {}
            (Request::Index(shard, _), Response::Index { runs, next }) => {
                if let Some(next) = next {
                    self.requests.push_front(Request::Index(shard, next));
                }
                // The range of a stream must be read alone.
                let at_once = if self.streams.is_some() {
                    1
                } else {
                    usize::MAX
                };
                for some in runs.chunks(at_once) {
                    self.read(shard, some.iter().map(|run| run.ids).collect());
                }
            }
            (Request::Read(shard, mut ranges), Response::Messages(messages)) => {
                for saved in &messages {
                    let parts = MessageParts::decode(&saved.message)?;
                    if self
                        .streams
                        .as_mut()
                        .is_none_or(|it| !it.add(saved.id, &parts))
                    {
                        let (key, _) = body::read(parts.body)?;
                        self.saved.insert((key.publisher, key.seq));
                    }
                }
                let last = messages.last().map(|it| (it.queue, it.id))?;
                ranges.retain(|it| (it.queue, it.last) > last);
                if let Some(range) = ranges.first_mut().filter(|it| it.queue == last.0) {
                    range.first = range.first.max(last.1 + 1);
                }
                self.read(shard, ranges);
            }
            _ => return None,
        }
        Some(())
    }
}

impl Cluster {
    /// Continues the running backup, or begins one if `may_begin`.
    pub(super) fn back_up(&mut self, may_begin: bool) {
        if self.takes_backups {
            self.backup = match self.backup.take() {
                Some(backup) => self.continue_backup(backup),
                None => self.begin_backup(may_begin),
            };
        }
    }

    pub(super) fn snapshot_left(&self) -> Option<u64> {
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        nodes.find_map(Node::running_backup)
    }

    /// Releases the snapshot of an earlier backup first, because its lease outlasts a run.
    fn begin_backup(&mut self, may_begin: bool) -> Option<Backup> {
        // The checker learns of an automatic acknowledgement only after the message has left.
        let acknowledges_late = |kind| matches!(kind, Kind::Consumer { auto_ack: true, .. });
        let is_due = self.wants_backup || self.rng.permille(50);
        if !is_due || self.places.iter().any(|it| acknowledges_late(it.kind)) {
            return None;
        }
        let at = self.any_serving()?;
        self.hosts[at].node.as_ref()?;
        let shards = || (1..=self.run_options.lane.shards).map(ShardId);
        let log = |step| shards().map(move |shard| Request::Log(shard, step));
        let (left, mut requests) = (self.snapshot_left(), VecDeque::new());
        if left.is_none() && (may_begin || std::mem::take(&mut self.wants_backup)) {
            requests.extend(log(Step::Begin).chain(shards().map(Request::Status)));
            requests.extend([Request::Moment].into_iter().chain(log(Step::Cut)));
            requests.extend(shards().map(|shard| Request::Index(shard, (QueueId(0), 0))));
            requests.push_back(Request::Check);
        } else if left.is_none() {
            return None;
        }
        requests.extend(log(Step::Release));
        Some(Backup {
            id: left.unwrap_or(self.now),
            host: (at, self.hosts[at].incarnation),
            requests,
            sent: None,
            due: self.now,
            queued: Vec::new(),
            saved: BTreeSet::new(),
            streams: None,
        })
    }

    /// `None` if the backup has ended or failed.
    fn continue_backup(&mut self, mut backup: Backup) -> Option<Backup> {
        let host = &mut self.hosts[backup.host.0];
        let is_same = host.incarnation == backup.host.1;
        let node = host.node.as_mut().filter(|_| is_same)?;
        for event in node.take_backup_events() {
            let mut pause = 0;
            match event {
                Event::Done { number, outcome } if backup.sent == Some(number) => {
                    backup
                        .requests
                        .pop_front()
                        .filter(|_| outcome.is_stored())?;
                    pause = self.rng.below(PAUSE_MICROS_MAX);
                }
                Event::Shard(Effect::Reply {
                    token,
                    reply: Reply::Backup(response),
                    ..
                }) if backup.sent == Some(token.0) => backup.take(*response)?,
                _ => continue,
            }
            (backup.sent, backup.due) = (None, self.now + pause);
        }
        if self.now < backup.due {
            return Some(backup);
        }
        match backup.requests.front().filter(|_| backup.sent.is_none())? {
            Request::Moment => {
                backup.queued = self.checker.queued();
                backup.streams = self.streams.as_ref().map(|it| it.begin_backup());
                self.trace
                    .note("backup needs", backup.id, backup.queued.len() as u64);
            }
            Request::Check => {
                self.stats.backups += u64::from(!backup.queued.is_empty());
                self.checker.backed_up(&backup.queued, &backup.saved);
                if let Some((streams, saved)) = self.streams.as_mut().zip(backup.streams.take()) {
                    streams.check_backup(saved);
                }
            }
            _ => {
                self.next_id += 1;
                let number = u64::from(self.next_id);
                self.trace
                    .say(|| format!("backup {}: {:?}", backup.id, backup.requests.front()));
                node.submit_for_backup(backup.item(node.backup_session(), number)?);
                (backup.sent, backup.due) = (Some(number), self.now + RESPONSE_MICROS);
                return Some(backup);
            }
        }
        backup.requests.pop_front();
        Some(backup)
    }
}
