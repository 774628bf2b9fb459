//! Routes dead letters on behalf of the shard leaders on this node, and submits them to their
//! target shards.

use std::collections::VecDeque;

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::inbox::Input;

use super::{Driver, LaneInput, Notice};
use crate::definitions::{DefaultQuotas, Quota};
use crate::discards::Discard;
use crate::dispatch::dead_letters;
use crate::dispatch::work::Ticket;
use crate::event_exchange;
use crate::ids::SessionId;
use crate::quotas::{AppliedQuotas, Tier};
use crate::shard::effect::{DeadMessage, Effect, OutgoingDeadLetter};
use crate::shard::input;
use crate::topology::Topology;

/// The session id in the tickets of dead letters. No real session has it.
pub(super) const SENDER: SessionId = SessionId(u64::MAX);
/// The delay before routing is retried while the definitions are stale. They are usually fresh
/// again by then.
const STALE_MILLIS: u64 = 50;
/// The routing budget of one step, in chunks of a broadcast. Once its routes would fill this many,
/// a step routes no further message.
const STEP_CHUNKS: usize = 64;

/// The batch number that means that no shard waits for the outcome.
const NO_BATCH: u32 = 0;

/// Proposes copies whose outcome no shard waits for. Each ticket holds the number of copies.
pub(super) fn unawaited(copies: dead_letters::Copies) -> impl Iterator<Item = LaneInput> {
    copies.into_iter().map(|(shard, batch)| {
        let ticket = Ticket {
            session: SENDER,
            number: u64::from(batch.commands()) << 32,
        };
        Input::Propose {
            shard,
            batch,
            ticket,
        }
    })
}

fn ticket(from: ShardId, batch: u32) -> Ticket {
    Ticket {
        session: SENDER,
        number: u64::from(from.0) << 32 | u64::from(batch),
    }
}

/// The topology of this step, if it is fresh.
fn fresh<'a>(
    known: &'a mut Option<Option<Topology>>,
    driver: &impl Driver,
) -> Option<&'a Topology> {
    let fetch = || driver.definitions_are_fresh().then(|| driver.topology());
    known.get_or_insert_with(fetch).as_ref()
}

/// Charges further copies of a dead message to its vhost. Returns false if they have to wait.
fn admits_copies(
    driver: &impl Driver,
    topology: &Topology,
    dead: &DeadMessage,
    copies: u64,
) -> bool {
    let vhost = topology
        .queue(dead.queue)
        .and_then(|it| topology.vhost(&it.vhost));
    let Some(vhost) = vhost.filter(|it| it.limits().quotas.limit(Quota::StoredBytes).is_some())
    else {
        return true;
    };
    let defaults = DefaultQuotas::default();
    let quotas = AppliedQuotas::find(vhost.name(), None, topology, &defaults, driver.meters());
    let has_space = quotas.has_space(Tier::Copies);
    if has_space {
        quotas.charge_copies(dead.message.len() as u64, copies);
    }
    has_space
}

/// Handles the effects and outcomes of one step that concern dead letters.
pub(super) struct DeadLetterBatches<'a> {
    pub(super) follow_ups: &'a mut VecDeque<LaneInput>,
    /// The topology, which is fetched on first use. The inner `None` means that the definitions are
    /// stale.
    topology: Option<Option<Topology>>,
    /// The number of destinations of the messages that this step has routed.
    routed_queues: usize,
    router: dead_letters::Router,
}

impl<'a> DeadLetterBatches<'a> {
    pub(super) fn new(follow_ups: &'a mut VecDeque<LaneInput>) -> Self {
        Self {
            follow_ups,
            topology: None,
            routed_queues: 0,
            router: dead_letters::Router::default(),
        }
    }

    /// Handles an outcome. Returns false if the ticket belongs to a session.
    pub(super) fn done(&mut self, driver: &mut impl Driver, ticket: Ticket, stored: bool) -> bool {
        if !stored && ticket.number == event_exchange::UNAWAITED_BATCH {
            driver.notice(Notice::Discarded(Discard::CopyFailed, 1));
        }
        if ticket.session != SENDER {
            return false;
        }
        let from = ShardId((ticket.number >> 32) as u32);
        let batch = ticket.number as u32;
        if batch == NO_BATCH {
            if !stored {
                driver.notice(Notice::Discarded(Discard::CopyFailed, ticket.number >> 32));
            }
            return true;
        }
        self.send_to_shard(from, input::Input::Forwarded { batch, stored });
        true
    }

    /// Carries out an effect about dead letters or copies. Returns any other effect.
    pub(super) fn handle_effect(
        &mut self,
        driver: &mut impl Driver,
        effect: Effect,
    ) -> Option<Effect> {
        match effect {
            Effect::Copies {
                from,
                batch,
                queue,
                to,
                messages,
            } => {
                let batches = dead_letters::copies(&driver.topology(), queue, &to, &messages);
                self.propose_copies((from, batch), messages.len(), batches);
            }
            Effect::StoredInHistory {
                from,
                batch,
                letters,
            } => self.copy_to_new_bindings(driver, (from, batch), &letters),
            Effect::RouteRequest(dead) => {
                let input = self.route(driver, &dead);
                self.send_to_shard(dead.shard, input);
            }
            Effect::CatchUp { from, node, batch } if node == driver.home().node => {
                self.succeed(from, batch);
            }
            Effect::CatchUp { from, node, batch } => {
                let ticket = ticket(from, batch);
                self.follow_ups.push_back(Input::FetchRows { node, ticket });
            }
            Effect::DeadLetters {
                from,
                to,
                batch,
                again,
                when_full,
                letters,
            } => {
                // Refused dead letters are discarded if all their queues are deleted. Otherwise
                // they would be retried forever, because the shard of a lost node's transient
                // queues refuses every batch.
                let queues = || letters.iter().flat_map(|it| &it.queues);
                let are_gone = |it: &Topology| queues().all(|queue| it.queue(*queue).is_none());
                if again && fresh(&mut self.topology, driver).is_some_and(are_gone) {
                    driver.notice(Notice::Discarded(
                        Discard::QueueDeleted,
                        queues().count() as u64,
                    ));
                    self.succeed(from, batch);
                } else {
                    let commands = dead_letters::commands(
                        from,
                        &letters,
                        driver.first_incarnation(),
                        when_full,
                    );
                    self.propose(ticket(from, batch), vec![(to, commands)]);
                }
            }
            other => return Some(other),
        }
        None
    }

    fn route(&mut self, driver: &impl Driver, dead: &DeadMessage) -> input::Input {
        let put_off = |millis| input::Input::PostponeRouting {
            queue: dead.queue,
            message: dead.id,
            millis,
        };
        if self.routed_queues >= STEP_CHUNKS * driver.broadcast_chunk_queues() {
            return put_off(0);
        }
        let Some(topology) = fresh(&mut self.topology, driver) else {
            return put_off(STALE_MILLIS);
        };
        let chunk_queues = driver.broadcast_chunk_queues();
        let route = self.router.route(topology, dead, chunk_queues);
        let input::Input::Route { to, .. } = &route else {
            return route;
        };
        let copies = to.iter().map(|it| it.1.len()).sum::<usize>();
        self.routed_queues += copies;
        // A single copy only replaces the dead message.
        if copies <= 1 || admits_copies(driver, topology, dead, copies as u64 - 1) {
            return route;
        }
        input::Input::AwaitSpace {
            queue: dead.queue,
            message: dead.id,
        }
    }

    fn succeed(&mut self, from: ShardId, batch: u32) {
        let stored = true;
        self.send_to_shard(from, input::Input::Forwarded { batch, stored });
    }

    /// Stale definitions may lack a new binding. The shard then sends the dead letters again, and
    /// their target drops them as duplicates.
    fn copy_to_new_bindings(
        &mut self,
        driver: &impl Driver,
        (from, batch): (ShardId, u32),
        letters: &[OutgoingDeadLetter],
    ) {
        let Some(topology) = fresh(&mut self.topology, driver) else {
            let stored = false;
            return self.send_to_shard(from, input::Input::Forwarded { batch, stored });
        };
        let (messages, copies) = dead_letters::copies_for_new_bindings(topology, letters);
        self.propose_copies((from, batch), messages, copies);
    }

    /// Proposes the copies of this many messages. The shard `from` waits for all of them.
    fn propose_copies(
        &mut self,
        (from, batch): (ShardId, u32),
        messages: usize,
        copies: dead_letters::Copies,
    ) {
        if copies.is_empty() {
            return self.succeed(from, batch);
        }
        let copying = input::Input::Copying {
            batch,
            parts: copies.len() as u32,
            messages: messages as u32,
        };
        self.send_to_shard(from, copying);
        self.propose(ticket(from, batch), copies);
    }

    fn propose(&mut self, ticket: Ticket, batches: dead_letters::Copies) {
        let proposals = batches.into_iter().map(|(shard, batch)| Input::Propose {
            shard,
            batch,
            ticket,
        });
        self.follow_ups.extend(proposals);
    }

    fn send_to_shard(&mut self, shard: ShardId, input: input::Input) {
        self.follow_ups.push_back(Input::Machine { shard, input });
    }
}
