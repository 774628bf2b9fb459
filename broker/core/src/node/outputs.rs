//! Processes the outputs of one lane step.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use warren_cluster_core::ids::{ShardId, Term};
use warren_cluster_core::inbox::{Input, Reconciling};

use super::dead_letters::DeadLetterBatches;
use super::{Driver, LaneInput, LaneOutputs, NODE, NodeTask, Notice, missed_copies, staging};
use crate::definitions::kind;
use crate::discards::Discard;
use crate::dispatch::reconcile;
use crate::dispatch::work::DirectReply;
use crate::endpoint::event::Event;
use crate::ids::{QueueId, SessionId, Token};
use crate::operations::cleanups::Cleanup;
use crate::shard::effect::Effect;
use crate::topology::Topology;

/// Handles and removes the outputs that concern the broker. The lane must take `follow_ups` before
/// all other waiting inputs.
pub fn handle_outputs<D: Driver>(
    driver: &mut D,
    outputs: &mut LaneOutputs,
    follow_ups: &mut VecDeque<LaneInput>,
) {
    if !outputs.changes.is_empty() || !outputs.staged.is_empty() || outputs.discards_staged {
        staging::apply_rows(driver, outputs, follow_ups);
        let mut changes = outputs.changes.iter().flat_map(|(_, changes)| changes);
        if changes.any(|it| {
            matches!(it.row.kind, kind::POLICY | kind::VHOST) || D::cluster_version(it).is_some()
        }) {
            follow_ups.push_back(Input::RecheckAll);
        }
    }
    missed_copies::handle_outputs(driver, outputs, follow_ups);
    outputs.changes.clear();
    if mem::take(&mut outputs.deliveries_requeued) {
        driver.drop_unwritten_deliveries();
    }
    send_to_sessions(driver, outputs, follow_ups);
    let lost_replies = mem::take(&mut outputs.lost_posts);
    if lost_replies > 0 {
        driver.notice(Notice::Discarded(Discard::AtMostOnce, lost_replies));
    }
    for damage in outputs.corruptions.drain(..) {
        driver.notice(Notice::Corruption(damage));
    }
    for change in outputs.leader_changes.drain(..) {
        driver.notice(Notice::Leader(change));
    }
    if !outputs.roles.is_empty() {
        handle_roles(driver, &outputs.roles, follow_ups);
        outputs.roles.clear();
    }
    if let Some(at) = outputs.reconcile.take() {
        reconcile_page(&driver.topology(), at, follow_ups);
    }
    if let Some((shard, first)) = outputs.check.take() {
        let page = reconcile::check_page(&driver.topology(), shard, first);
        follow_ups.push_back(Input::Check(page));
    }
}

/// Collects consecutive events for one session, so that it is woken once.
struct Run<'a, D: Driver> {
    driver: &'a mut D,
    session: Option<SessionId>,
    events: Vec<Event>,
}

impl<D: Driver> Run<'_, D> {
    fn push(&mut self, session: SessionId, event: Event) {
        if self.session != Some(session) {
            self.flush();
            self.session = Some(session);
        }
        self.events.push(event);
    }

    fn flush(&mut self) {
        if let Some(session) = self.session.take() {
            self.driver.send_events(session, self.events.drain(..));
        }
    }
}

fn send_to_sessions(
    driver: &mut impl Driver,
    outputs: &mut LaneOutputs,
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let mut letters = DeadLetterBatches::new(follow_ups);
    let mut run = Run {
        driver,
        session: None,
        events: Vec::new(),
    };
    for (ticket, committed) in outputs.committed.drain(..) {
        let token = Token(ticket.number);
        if committed.is_none() && ticket.session != NODE {
            run.driver.notice(Notice::Refused);
        }
        let event = match committed {
            Some(committed) => Event::Committed { token, committed },
            None => Event::NotCommitted { token },
        };
        run.push(ticket.session, event);
    }
    for (ticket, is_known) in outputs.caught_up.drain(..) {
        let token = Token(ticket.number);
        if !letters.done(run.driver, ticket, is_known) {
            run.push(ticket.session, Event::CaughtUp { token, is_known });
        }
    }
    for (ticket, outcome) in outputs.outcomes.drain(..) {
        if !letters.done(run.driver, ticket, outcome.is_stored()) {
            let number = ticket.number;
            run.push(ticket.session, Event::Done { number, outcome });
        }
    }
    for (from, bytes) in outputs.posts.drain(..) {
        match DirectReply::decode(bytes) {
            Some(DirectReply { address, message }) => {
                run.push(address.session, Event::DirectReply { address, message });
            }
            None => run.driver.notice(Notice::UnreadablePost { from }),
        }
    }
    for effect in outputs.effects.drain(..) {
        match effect.session() {
            Some(session) => run.push(session, Event::Shard(effect)),
            None => {
                let effect = letters.handle_effect(run.driver, effect);
                if let Some(Effect::Outdated { version }) = effect {
                    run.driver.note(NodeTask::Reconfigure(version));
                } else if let Some(cleanup) = effect.as_ref().and_then(Cleanup::of) {
                    run.driver.note(NodeTask::Cleanup(cleanup));
                }
            }
        }
    }
    run.flush();
}

/// Sends each shard that this node has begun to lead the list of its queues.
fn handle_roles(
    driver: &mut impl Driver,
    roles: &[(ShardId, Option<Term>)],
    follow_ups: &mut VecDeque<LaneInput>,
) {
    for &(shard, term) in roles {
        driver.notice(Notice::Role { shard, term });
    }
    let led = roles
        .iter()
        .filter_map(|(shard, term)| Some((*shard, (*term)?)));
    let led: BTreeMap<ShardId, Term> = led.collect();
    if led.is_empty() {
        return;
    }
    let topology = driver.topology();
    for (shard, term) in led {
        let start = Reconciling {
            shard,
            term,
            next: 0,
        };
        reconcile_page(&topology, start, follow_ups);
    }
}

fn reconcile_page(topology: &Topology, at: Reconciling, follow_ups: &mut VecDeque<LaneInput>) {
    let Reconciling { shard, term, next } = at;
    let (inputs, next) = reconcile::lead(topology, shard, QueueId(next));
    let inputs = inputs.into_iter();
    follow_ups.extend(inputs.map(|input| Input::Machine { shard, input }));
    follow_ups.push_back(match next {
        Some(QueueId(next)) => Input::Reconciling(Reconciling { next, ..at }),
        None => Input::Reconciled { shard, term },
    });
}
