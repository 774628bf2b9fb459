//! Dead letters at the shard's leader: asks where each goes, and sends them.
//!
//! Always holds:
//! - nothing is sent before the log has where it goes;
//! - one batch a shard is on its way, so that letters arrive in the order of their numbers, also
//!   when one is refused and comes again;
//! - so many letters are on their way at most, and so few are asked about in a turn, that clients
//!   do not wait behind them;
//! - on a full disk letters grow by no more than its allowance and one message;
//! - what only passes through a queue of the server's own waits for nobody's dead letters.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, ShardId};
use warren_cluster_core::machine::{Allowance, Context};

use crate::ids::{MessageId, QueueId};

use super::Shard;
use super::command;
use super::effect::{DeadMessage, Effect, OutgoingLetter};
use super::input::Input;
use super::letters::Letters;
use super::unplaced::Unplaced;
use super::unposted::{Unposted, Urgency};

/// Letters that are on their way, and dead messages that are asked about.
const ON_THEIR_WAY_MAX: usize = 256;
/// Dead messages that one turn asks about, those of a queue that is to go, and those that only pass
/// through theirs: where each goes takes microseconds to tell.
const ASKED_A_TURN: usize = 16;
/// The same where clients wait behind it, beside as many as die in the time of a turn.
const ASKED_GENTLY: usize = 4;
/// When more die in the time of a turn they are a mass, which waits; and when more than anybody
/// publishes pass, because their time has come together.
const MASS: u64 = 2 * ASKED_A_TURN as u64;
const PASSING_MASS: u64 = 4 * PASSED_A_TURN as u64;
/// So long it is counted how many die, and how many pass: publishers notice if that takes long.
const FLOW_MILLIS: u64 = 1000;
const PASSING_FLOW_MILLIS: u64 = 100;
const HURRIED_A_TURN: usize = 64;
const PASSED_A_TURN: usize = 64;
/// Bytes of messages that are asked about.
const ASKED_BYTES_MAX: usize = 4 << 20;
/// Letters that are kept for shards which take none, and for queues that are to go.
const STUCK_MAX: usize = 65_536;
const HURRIED_MAX: usize = 1 << 20;
/// A shard that has not answered for so long is waited for, and nobody else waits behind it.
const SLOW_MILLIS: u64 = 1000;
/// Bodies that no node has are asked for again after this.
const DAMAGED_MILLIS: u64 = 30_000;
/// For so long letters wait behind one whose body no node has: one that is down may, and letters
/// arrive in the order of their numbers.
const DAMAGED_MILLIS_MAX: u64 = 4 * DAMAGED_MILLIS;
/// Bytes of the messages in one batch; one message may be larger.
const BATCH_BYTES: usize = 512 << 10;
/// Between two lots of messages that are asked about.
const PAUSE_MILLIS: u64 = 1;
/// Between two looks whether a full disk allows for more letters.
const ALLOWANCE_MILLIS: u64 = 1000;
/// Bytes that a letter has beyond its message, about.
const DEATH_BYTES: usize = 256;
/// What is refused comes again after this, doubled up to the second.
const AGAIN_MILLIS: u64 = 10;
const AGAIN_MILLIS_MAX: u64 = 10_000;

/// What a leader knows of dead letters beside what is replicated.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    /// Dead messages without letters.
    unposted: Unposted,
    /// Those that somebody was asked about, in that order, and the same to look them up.
    asked: VecDeque<Unsent>,
    is_asked: BTreeMap<(QueueId, u64), u32>,
    asked_bytes: usize,
    /// Queues that are to go as soon as it is known where all their dead messages go.
    hurried: BTreeSet<QueueId>,
    /// Dead messages whose bodies nobody has as they were, and when they are looked at again.
    damaged: Vec<Unsent>,
    damaged_again: Option<Instant>,
    unplaced: Unplaced,
    /// Nobody could say where messages go: nobody is asked before this.
    ask_again: Option<Instant>,
    flow: Flow,
    /// The same of those that pass.
    passing: Flow,
    /// The last one asked about was such a one: they have every other turn.
    passed: bool,
    /// Bytes of letters when the disk became full, or the fewest since.
    bytes_when_full: Option<u64>,
    /// The next look at an allowance that holds messages back.
    allowance_again: Option<Instant>,
    /// Where letters go.
    ways: BTreeMap<ShardId, Way>,
    /// Something may have changed since the last flush.
    pub(super) is_due: bool,
}

/// A dead message without letters.
type Unsent = (Urgency, QueueId, u64);

/// How many are asked about in a turn, by their urgency.
type Lots = [usize; Urgency::COUNT];

/// What became of a message whose turn it was.
enum Turn {
    Asked,
    /// Its body is being read.
    Waits,
    Over,
}

/// How many messages die, as long as that is a steady flow.
#[derive(Debug, Default)]
struct Flow {
    since: Instant,
    /// Since then.
    died: u64,
    /// In a turn's time, before that.
    steady: usize,
}

/// The way to one shard.
#[derive(Debug, Default)]
struct Way {
    /// Letters up to this number have arrived there.
    arrived: u64,
    /// The batch on its way, and the number of its last letter.
    batch: Option<(u32, u64)>,
    /// When it is slow; `None` once it is.
    slow_at: Option<Instant>,
    /// Nothing goes before this.
    again: Option<Instant>,
    refusals: u32,
    /// Letters whose bodies no node has are waited for until this, all together.
    damaged_until: Option<Instant>,
}

impl Flow {
    /// How many die in a turn's time, as it was counted over so many milliseconds; 0 for a mass.
    fn steady(&mut self, now: Instant, (millis, mass): (u64, u64)) -> usize {
        let turns = now.0.saturating_sub(self.since.0) / (1000 * PAUSE_MILLIS);
        if turns * PAUSE_MILLIS >= millis {
            let steady = self.died.div_ceil(turns);
            self.steady = if steady > mass { 0 } else { steady as usize };
            (self.since, self.died) = (now, 0);
        }
        self.steady
    }
}

impl Forwarding {
    /// Messages died.
    pub(super) fn died(&mut self, urgency: Urgency, queue: QueueId, ids: (u64, u64)) {
        self.is_due = true;
        let flow = match urgency {
            Urgency::Passing => &mut self.passing,
            Urgency::Leaving | Urgency::Dead => &mut self.flow,
        };
        flow.died += ids.1 - ids.0 + 1;
        self.unposted.push(self.urgency(urgency, queue), queue, ids);
    }

    fn urgency(&self, urgency: Urgency, queue: QueueId) -> Urgency {
        if self.hurried.contains(&queue) {
            Urgency::Leaving
        } else {
            urgency
        }
    }

    /// How many one turn asks about: where others are served so many that letters keep pace.
    fn lots(&mut self, now: Instant, serves_others: bool) -> Lots {
        let dying = self.flow.steady(now, (FLOW_MILLIS, MASS));
        let passing = (PASSING_FLOW_MILLIS, PASSING_MASS);
        let passing = self.passing.steady(now, passing);
        if !serves_others {
            return [HURRIED_A_TURN, PASSED_A_TURN, ASKED_A_TURN];
        }
        // What has gathered until it was counted is caught up with.
        let passing = (ASKED_GENTLY + 2 * passing).min(PASSED_A_TURN);
        let dying = (ASKED_GENTLY + dying).min(ASKED_A_TURN);
        [HURRIED_A_TURN, passing, dying]
    }

    /// Whose turn it is, where so many may still be asked about.
    fn next_turn(&mut self, lots: &Lots, letters: &Letters) -> Option<Urgency> {
        let can = |urgency| lots[urgency as usize] > 0 && self.unposted.has(urgency);
        if can(Urgency::Leaving) && self.has_room(letters, true) {
            return Some(Urgency::Leaving);
        }
        let passes = can(Urgency::Passing);
        let dies = can(Urgency::Dead);
        if !(passes || dies) || !self.has_room(letters, false) {
            return None;
        }
        self.passed = passes && !(dies && self.passed);
        Some(if self.passed {
            Urgency::Passing
        } else {
            Urgency::Dead
        })
    }

    /// The log has where the message goes.
    pub(super) fn posted(&mut self, queue: QueueId, message: MessageId) {
        self.is_due = true;
        if let Some(len) = self.is_asked.remove(&(queue, message.0)) {
            self.asked_bytes -= len as usize;
        }
        while let Some((_, queue, id)) = self.asked.front()
            && !self.is_asked.contains_key(&(*queue, *id))
        {
            self.asked.pop_front();
        }
    }

    /// Nobody can say yet where the message goes: it is asked again, and so are those behind it.
    pub(super) fn put_off(&mut self, queue: QueueId, message: MessageId, until: Instant) {
        if !self.is_asked.contains_key(&(queue, message.0)) {
            return;
        }
        self.ask_again = Some(until);
        while let Some(last) = self.asked.pop_back() {
            if let Some(len) = self.is_asked.remove(&(last.1, last.2)) {
                self.asked_bytes -= len as usize;
                self.put_back(last);
            }
        }
    }

    /// A batch has its outcome. Gives the shard and the last number if its letters have arrived.
    pub(super) fn done(
        &mut self,
        batch: u32,
        stored: bool,
        now: Instant,
    ) -> Option<(ShardId, u64)> {
        self.is_due = true;
        let mut ways = self.ways.iter_mut();
        let is_it = |way: &Way| way.batch.is_some_and(|(number, _)| number == batch);
        let (shard, way) = ways.find(|(_, way)| is_it(way))?;
        let (_, upto) = way.batch.take()?;
        way.slow_at = None;
        if !stored {
            let wait = AGAIN_MILLIS << way.refusals.min(10);
            way.refusals += 1;
            way.again = Some(now.plus_millis(wait.min(AGAIN_MILLIS_MAX)));
            return None;
        }
        way.refusals = 0;
        way.arrived = upto;
        Some((*shard, upto))
    }

    /// Bytes of a dead message are elsewhere: perhaps they were damaged where they were, and it, or
    /// its letters, waited for them.
    pub(super) fn mended(&mut self, urgency: Urgency, (queue, id): (QueueId, u64), posted: bool) {
        let is_it = |it: &Unsent| (it.1, it.2) == (queue, id);
        if !posted && let Some(at) = self.damaged.iter().position(is_it) {
            self.damaged.swap_remove(at);
            let urgency = self.urgency(urgency, queue);
            self.unposted.push(urgency, queue, (id, id));
            self.is_due = true;
        }
        let waiting = self.ways.values_mut();
        for way in waiting.filter(|way| way.damaged_until.is_some()) {
            way.again = None;
            self.is_due = true;
        }
    }

    /// When something is to be tried again.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let own = earlier(self.ask_again, self.damaged_again);
        let own = earlier(own, earlier(self.unplaced.again, self.allowance_again));
        if self.ways.is_empty() {
            // As in most turns of most shards.
            return own;
        }
        let ways = self.ways.values();
        let ways = ways.flat_map(|way| {
            // What is on its way comes first.
            let again = way.again.filter(|_| way.batch.is_none());
            again.into_iter().chain(way.slow_at)
        });
        ways.chain(own).min()
    }

    /// The queue is to go: its dead messages are seen to before all others.
    pub(super) fn hurry(&mut self, queue: QueueId) {
        if !self.hurried.insert(queue) {
            return;
        }
        self.is_due = true;
        self.unposted.hurry(queue);
        for (_, queue, id) in self.damaged.extract_if(.., |it| it.1 == queue) {
            self.unposted.push(Urgency::Leaving, queue, (id, id));
        }
        for run in self.unplaced.take(queue) {
            self.unposted.push(Urgency::Leaving, queue, run);
        }
    }

    /// The queue is gone with all that had no letters.
    pub(super) fn forget(&mut self, queue: QueueId) {
        self.hurried.remove(&queue);
        drop(self.unplaced.take(queue));
    }

    /// Nobody takes the message, which stays until somebody does. False when its queue is to go.
    fn keep(&mut self, queue: QueueId, message: MessageId, now: Instant) -> bool {
        if self.hurried.contains(&queue) {
            return false;
        }
        self.posted(queue, message);
        self.unplaced.keep(queue, message.0, now);
        true
    }

    /// It is known where all dead messages of the queue go.
    pub(super) fn is_routed(&mut self, queue: QueueId) {
        self.hurried.remove(&queue);
    }

    /// Whether somebody may be asked about one more, where so many letters are on their way.
    /// `hurries`: it is of a queue that is to go.
    fn has_room(&self, letters: &Letters, hurries: bool) -> bool {
        if self.is_asked.len() >= ON_THEIR_WAY_MAX || self.asked_bytes >= ASKED_BYTES_MAX {
            return false;
        }
        if hurries {
            return letters.len() < HURRIED_MAX;
        }
        let stuck = self.ways.iter().filter(|(_, way)| way.is_stuck());
        let stuck: usize = stuck.map(|(shard, _)| letters.count(*shard)).sum();
        let moving = letters.len().saturating_sub(stuck);
        moving + self.is_asked.len() < ON_THEIR_WAY_MAX && letters.len() < STUCK_MAX
    }

    /// Ends the lots that a full disk allows nothing more of, beside letters of so many bytes.
    /// Earlier letters do not count: they may be stuck for good, and have their room.
    fn ration(&mut self, lots: &mut Lots, bytes: u64, context: &Context<'_, Effect>) {
        let before = self.bytes_when_full.map_or(bytes, |it| it.min(bytes));
        self.bytes_when_full = context.allowance.map(|_| before);
        let Some(Allowance { own, shared }) = context.allowance else {
            return;
        };
        // A message may be all headers.
        let asked = self.asked_bytes + self.is_asked.len() * DEATH_BYTES;
        for (urgency, allowed) in [
            (Urgency::Leaving, own + shared),
            (Urgency::Passing, own + shared / 2),
            (Urgency::Dead, own),
        ] {
            if bytes - before + asked as u64 > allowed && self.unposted.has(urgency) {
                lots[urgency as usize] = 0;
                self.allowance_again = Some(context.now.mono.plus_millis(ALLOWANCE_MILLIS));
            }
        }
    }

    /// Looks again at what had to wait until now.
    fn wake(&mut self, now: Instant) {
        self.allowance_again = None;
        for way in self.ways.values_mut() {
            way.slow_at = way.slow_at.filter(|at| *at > now);
        }
        if self.damaged_again.take_if(|at| *at <= now).is_some() {
            for damaged in std::mem::take(&mut self.damaged).into_iter().rev() {
                self.put_back(damaged);
            }
        }
        for (queue, id) in self.unplaced.wake(now) {
            let urgency = self.urgency(Urgency::Dead, queue);
            self.unposted.push(urgency, queue, (id, id));
        }
    }

    fn put_back(&mut self, (urgency, queue, id): Unsent) {
        let urgency = self.urgency(urgency, queue);
        self.unposted.put_back(urgency, queue, id);
    }
}

/// The number of a batch. None has 0: nobody waits for what comes of that.
pub(super) fn next_batch(last: u32) -> u32 {
    last.wrapping_add(1).max(1)
}

impl Way {
    /// The shard refuses letters, or has not answered for long.
    fn is_stuck(&self) -> bool {
        self.again.is_some() || (self.batch.is_some() && self.slow_at.is_none())
    }
}

/// The first moment of those that there are.
fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, None) => one,
        (None, other) => other,
    }
}

impl Shard {
    /// Sees to the dead messages of queues that this replica leads from here on.
    pub(super) fn find_dead(&mut self) {
        for slot in self.slots.iter() {
            let Some(dead) = slot.queue.dead() else {
                continue;
            };
            let urgency = Urgency::of(&slot.queue);
            for (id, message) in dead.messages.range(0..=u64::MAX) {
                if !message.is_posted() {
                    let forwarding = &mut self.leader.forwarding;
                    forwarding.died(urgency, slot.queue.id, (id, id));
                }
            }
        }
        self.leader.forwarding.is_due |= !self.letters.shards().is_empty();
    }

    /// The end of a step: asks on, and sends on.
    pub(super) fn forward(&mut self, context: &mut Context<'_, Effect>) {
        let now = context.now.mono;
        let waited = self
            .leader
            .forwarding
            .deadline()
            .is_some_and(|at| at <= now);
        if !waited && !self.leader.forwarding.is_due {
            return;
        }
        self.leader.forwarding.is_due = false;
        self.leader.forwarding.wake(now);
        self.ask_where(context);
        for shard in self.letters.shards() {
            self.send_letters(shard, context);
        }
        let letters = &self.letters;
        let is_used = |shard: &ShardId| letters.for_shard(*shard, 0).next().is_some();
        self.leader
            .forwarding
            .ways
            .retain(|shard, way| way.batch.is_some() || is_used(shard));
    }

    /// Asks where dead messages go.
    fn ask_where(&mut self, context: &mut Context<'_, Effect>) {
        let forwarding = &mut self.leader.forwarding;
        if forwarding.ask_again.is_some_and(|at| at > context.now.mono) {
            return;
        }
        forwarding.ask_again = None;
        let pause = context.now.mono.plus_millis(PAUSE_MILLIS);
        let mut lots = forwarding.lots(context.now.mono, true);
        loop {
            let forwarding = &mut self.leader.forwarding;
            forwarding.ration(&mut lots, self.letters.bytes(), context);
            let Some(urgency) = forwarding.next_turn(&lots, &self.letters) else {
                return;
            };
            let lot = &mut lots[urgency as usize];
            match self.ask_about_next(urgency, context) {
                Turn::Asked => {
                    *lot -= 1;
                    if *lot == 0 {
                        self.leader.forwarding.ask_again = Some(pause);
                    }
                }
                Turn::Waits => *lot = 0,
                Turn::Over => {}
            }
        }
    }

    fn ask_about_next(&mut self, urgency: Urgency, context: &mut Context<'_, Effect>) -> Turn {
        let forwarding = &mut self.leader.forwarding;
        let Some((queue, id)) = forwarding.unposted.next(urgency) else {
            return Turn::Over;
        };
        let slot = self.slots.get(queue);
        let Some((slot, dead)) = slot.and_then(|slot| Some((slot, slot.queue.dead()?))) else {
            // All of them are gone.
            forwarding.unposted.remove(urgency, queue);
            return Turn::Over;
        };
        let message = dead.messages.get(id);
        let message = message.filter(|message| !message.is_posted());
        let is_asked = || forwarding.is_asked.contains_key(&(queue, id));
        let Some(message) = message.filter(|_| !is_asked()) else {
            return Turn::Over;
        };
        let (place, len) = (message.place, message.len);
        let Some(bytes) = context.bodies.get(place, len) else {
            if context.bodies.want(queue.0, id, place, len) {
                // Others would want theirs before this one is looked at again.
                forwarding.put_back((urgency, queue, id));
                forwarding.unposted.stay(urgency);
                return Turn::Waits;
            }
            // Nobody has it as it was. It stays until a node brings it, or the queue goes.
            if forwarding.hurried.contains(&queue) {
                let id = MessageId(id);
                let write = |out: &mut _| command::encode_post(out, queue, id, &[], &[]);
                context.proposals.push(write);
            } else {
                forwarding.damaged.push((urgency, queue, id));
                let again = context.now.mono.plus_millis(DAMAGED_MILLIS);
                forwarding.damaged_again.get_or_insert(again);
            }
            return Turn::Over;
        };
        let (reason, time) = message.death();
        forwarding.asked.push_back((urgency, queue, id));
        forwarding.is_asked.insert((queue, id), len);
        forwarding.asked_bytes += len as usize;
        context.effects.push(Effect::Died(DeadMessage {
            shard: self.options.shard,
            queue,
            id: MessageId(id),
            reason,
            time,
            was_letter: message.was_letter(),
            targets: slot.queue.targets_of(message),
            message: bytes,
        }));
        Turn::Asked
    }

    /// Sends the next letters for a shard, unless some are on their way.
    fn send_letters(&mut self, to: ShardId, context: &mut Context<'_, Effect>) {
        let way = self.leader.forwarding.ways.entry(to).or_default();
        if way.batch.is_some() || way.again.is_some_and(|at| at > context.now.mono) {
            return;
        }
        way.again = None;
        let now = context.now.mono;
        let is_of_late = |at: &Instant| at.plus_millis(DAMAGED_MILLIS_MAX) > now;
        way.damaged_until = way.damaged_until.filter(is_of_late);
        let (mut letters, mut bytes, mut upto) = (Vec::new(), 0, 0);
        for (number, letter) in self.letters.for_shard(to, way.arrived) {
            let slot = self.slots.get(letter.queue);
            let dead = slot.and_then(|slot| slot.queue.dead());
            let Some(message) = dead.and_then(|dead| dead.messages.get(letter.message.0)) else {
                upto = number;
                continue;
            };
            let (place, len) = (message.place, message.len);
            if !letters.is_empty() && bytes + len as usize > BATCH_BYTES {
                break;
            }
            let Some(body) = context.bodies.get(place, len) else {
                let (queue, id) = (letter.queue.0, letter.message.0);
                if context.bodies.want(queue, id, place, len) {
                    break;
                }
                let until = context.now.mono.plus_millis(DAMAGED_MILLIS_MAX);
                if *way.damaged_until.get_or_insert(until) > context.now.mono {
                    way.again = Some(context.now.mono.plus_millis(DAMAGED_MILLIS));
                    break;
                }
                // Nothing is to be sent.
                upto = number;
                continue;
            };
            bytes += len as usize;
            upto = number;
            letters.push(OutgoingLetter {
                number,
                queues: letter.to.clone(),
                head: letter.head.clone(),
                message: body,
            });
        }
        if letters.is_empty() {
            if upto > 0 {
                way.arrived = upto;
                let write = |out: &mut _| command::encode_arrived(out, to, upto);
                context.proposals.push(write);
            }
            return;
        }
        self.batches = next_batch(self.batches);
        way.batch = Some((self.batches, upto));
        way.slow_at = Some(context.now.mono.plus_millis(SLOW_MILLIS));
        context.effects.push(Effect::Letters {
            from: self.options.shard,
            to,
            batch: self.batches,
            again: way.refusals > 0,
            letters,
        });
        if broken!("buried_early") {
            let write = |out: &mut _| command::encode_arrived(out, to, upto);
            context.proposals.push(write);
        }
    }

    /// Somebody says where a dead message goes, or what came of letters.
    pub(super) fn take_answer(&mut self, input: &Input, context: &mut Context<'_, Effect>) {
        if matches!(input, Input::Forwarded { batch, .. } if self.recalled(*batch)) {
            return;
        }
        let now = context.now.mono;
        let forwarding = &mut self.leader.forwarding;
        match input {
            Input::Post {
                queue,
                message,
                head,
                to,
            } if forwarding.is_asked.contains_key(&(*queue, message.0)) => {
                let slot = self.slots.get(*queue);
                let keeps = slot.is_some_and(|slot| slot.queue.keeps_dead());
                let keeps = keeps && !broken!("unplaced_is_dropped");
                if to.is_empty() && keeps && forwarding.keep(*queue, *message, now) {
                    return;
                }
                for run in forwarding.unplaced.over(*queue, message.0) {
                    forwarding.unposted.push(Urgency::Dead, *queue, run);
                }
                let write = |out: &mut _| command::encode_post(out, *queue, *message, head, to);
                context.proposals.push(write);
                context.urgent = true;
            }
            Input::PutOff {
                queue,
                message,
                millis,
            } => forwarding.put_off(*queue, *message, now.plus_millis(*millis)),
            Input::Forwarded { batch, stored } => {
                if let Some((at, upto)) = forwarding.done(*batch, *stored, now) {
                    let write = |out: &mut _| command::encode_arrived(out, at, upto);
                    context.proposals.push(write);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many are asked about in a turn after so many seconds in which as many have died in each.
    fn asked(urgency: Urgency, died: u64, seconds: u64) -> usize {
        let mut forwarding = Forwarding::default();
        let mut now = Instant::default().plus_millis(FLOW_MILLIS);
        let mut lots = forwarding.lots(now, true);
        for turn in 0..seconds * 1000 {
            let first = turn * died;
            if died > 0 {
                forwarding.died(urgency, QueueId(1), (first, first + died / 1000 - 1));
            }
            now = now.plus_millis(1);
            lots = forwarding.lots(now, true);
        }
        lots[urgency as usize]
    }

    #[test]
    fn letters_keep_pace_with_deaths_and_a_mass_of_them_waits() {
        let dead = |died, seconds| asked(Urgency::Dead, died, seconds);
        assert_eq!(dead(0, 3), ASKED_GENTLY);
        assert_eq!(dead(5_000, 3), ASKED_GENTLY + 5);
        assert_eq!(dead(20_000, 3), ASKED_A_TURN);
        assert_eq!(dead(1_000_000, 1), ASKED_GENTLY);
    }

    #[test]
    fn what_only_passes_keeps_pace_with_its_publishers() {
        let passing = |died, seconds| asked(Urgency::Passing, died, seconds);
        assert_eq!(passing(0, 1), ASKED_GENTLY);
        assert!(passing(25_000, 1) >= 25 + ASKED_GENTLY);
        assert_eq!(passing(100_000, 1), PASSED_A_TURN);
        assert_eq!(passing(1_000_000, 1), ASKED_GENTLY, "all at once");
    }
}
