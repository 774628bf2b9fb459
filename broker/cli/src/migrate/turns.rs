//! Runs one round of turns: each queue that has messages gets a shovel until they have moved.
//!
//! A round lists the queues of each cluster only once, so its time is linear in their number.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use super::Migration;
use super::ledger::Ledger;
use super::local::{Direction, NewShovel, Shovels};
use super::progress::{Goal, Origin};
use super::queues::{self, Key, Queues, title};
use super::record::Record;
use super::round::{Round, free_slots};
use crate::output::Progress;

const PERIOD: Duration = Duration::from_millis(500);
/// A round ends if no turn has begun or ended for this long, so that the caller reports the cause.
const STALL_LIMIT: Duration = Duration::from_secs(15);

struct Rotation<'a> {
    migration: &'a Migration,
    goal: &'a Goal,
    origin: &'a mut Origin,
    ledger: &'a mut Ledger,
    /// The destination queues at the start of the round.
    to: Queues,
    waiting: VecDeque<Key>,
    round: Round,
    began: Instant,
    /// When a turn last began or ended.
    changed_at: Option<Instant>,
    /// The queues that have messages and no destination.
    missing: Vec<Key>,
}

impl Migration {
    /// Returns whether any turn has begun or ended. It sets the lengths of the emptied queues in
    /// `origin` to zero.
    pub(super) async fn run_round(
        &self,
        goal: &Goal,
        (origin, ledger): (&mut Origin, &mut Ledger),
        timeout: Duration,
    ) -> Result<bool> {
        let began = Instant::now();
        let shovels = self.local.shovels(goal.direction).await?;
        self.adopt_shovels(goal, &origin.queues, &shovels, ledger)
            .await?;
        let waiting = queues::movable(&origin.queues).filter(|(key, it)| {
            let may_have_messages = it.messages != Some(0) || it.ready.is_some_and(|it| it > 0);
            may_have_messages && goal.schedules.takes_turns(key, it) && !shovels.contains_key(key)
        });
        let mut waiting = Vec::from_iter(waiting.map(|it| it.0.clone()));
        // Queues that keep filling must not take all turns if rounds end early.
        waiting.sort_by_cached_key(|key| ledger.get(key).map_or(0, |it| it.number));
        let to = match waiting.is_empty() {
            true => Queues::new(),
            false => self.destinations(goal.direction, &origin.queues).await?,
        };
        let mut rotation = Rotation {
            migration: self,
            goal,
            origin,
            ledger,
            to,
            waiting: waiting.into(),
            round: Round::default(),
            began,
            changed_at: None,
            missing: Vec::new(),
        };
        rotation.run(timeout).await?;
        rotation.origin.problem = rotation.missing.first().map(|key| {
            format!(
                "{} queues have messages and do not exist in this cluster, such as {}; run `warren \
                 migrate definitions`",
                rotation.missing.len(),
                title(key)
            )
        });
        Ok(rotation.changed_at.is_some())
    }

    /// Gives a first turn to the shovels from before the migration had a schedule.
    async fn adopt_shovels(
        &self,
        goal: &Goal,
        from: &Queues,
        shovels: &Shovels,
        ledger: &mut Ledger,
    ) -> Result<()> {
        let earlier = Vec::from_iter(shovels.keys().filter(|key| {
            let queue = from.get(key).filter(|_| ledger.get(key).is_none());
            queue.is_some_and(|it| goal.schedules.takes_turns(key, it))
        }));
        if earlier.is_empty() {
            return Ok(());
        }
        let records = self.local.records(goal.direction).await?;
        let unknown = Record {
            is_count_lost: true,
            ..Record::default()
        };
        for key in earlier {
            ledger.begin(key, records.get(key).copied().unwrap_or(unknown));
        }
        self.local.save_ledger(goal.direction, ledger).await
    }
}

impl Rotation<'_> {
    async fn run(&mut self, timeout: Duration) -> Result<()> {
        let mut progress = Progress::counting("visited", "queues");
        let small = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let total = self.waiting.len();
        loop {
            let mut shovels = self.migration.local.shovels(self.goal.direction).await?;
            self.end_turns(&mut shovels).await?;
            let turns = shovels.iter().filter(|it| self.ledger.get(it.0).is_some());
            let turns = Vec::from_iter(turns.map(|it| it.1));
            let shovels_max = self.goal.schedules.shovels_max();
            let free = free_slots(shovels_max, shovels.len() - turns.len(), &turns);
            let running = turns.len() + self.begin_turns(free).await?;
            let left = self.waiting.len() + running;
            if self.changed_at.is_some() {
                progress.set(small(total.saturating_sub(left)), small(total.max(left)));
            }
            let is_stalled = self.changed_at.unwrap_or(self.began).elapsed() >= STALL_LIMIT;
            if left == 0 || is_stalled || self.began.elapsed() >= timeout {
                progress.finish();
                return Ok(());
            }
            sleep(PERIOD).await;
        }
    }

    /// Deletes the shovels whose turn is over, also from `shovels`.
    async fn end_turns(&mut self, shovels: &mut Shovels) -> Result<()> {
        let now = self.began.elapsed();
        let mut ended = Vec::new();
        for (key, link) in &*shovels {
            if self.ledger.get(key).is_some()
                && let Some(totals) = self.round.take_end(key, link, now)
            {
                self.ledger.end(key, totals);
                ended.push((key.clone(), link.state == "running"));
            }
        }
        if ended.is_empty() {
            return Ok(());
        }
        let local = &self.migration.local;
        local.save_ledger(self.goal.direction, self.ledger).await?;
        let links = ended.iter().filter_map(|it| shovels.remove(&it.0));
        local.delete_shovels(links.collect()).await?;
        for (key, _) in ended.iter().filter(|it| it.1) {
            if let Some(queue) = self.origin.queues.get_mut(key) {
                (queue.messages, queue.ready) = (Some(0), Some(0));
            }
        }
        self.changed_at = Some(Instant::now());
        Ok(())
    }

    /// Creates up to `free` shovels, and returns their number.
    async fn begin_turns(&mut self, free: usize) -> Result<usize> {
        let direction = self.goal.direction;
        let mut chosen = Queues::new();
        while chosen.len() < free && !self.waiting.is_empty() {
            let count = self.waiting.len().min(free - chosen.len());
            let keys = Vec::from_iter(self.waiting.drain(..count));
            chosen.extend(self.with_messages(keys).await?);
        }
        if chosen.is_empty() {
            return Ok(0);
        }
        let mut shovels = Vec::new();
        for (key, queue) in &chosen {
            let record = Record::of(key, queue, &self.to);
            shovels.push(NewShovel {
                key,
                queue,
                turn: self.ledger.begin(key, record),
                is_ordered: self.goal.schedules.is_ordered(&key.0),
            });
            let backlog = queue.ready.unwrap_or_default();
            self.round.begin(key.clone(), backlog, self.began.elapsed());
        }
        let Migration { local, source, .. } = self.migration;
        local.save_ledger(direction, self.ledger).await?;
        local.define_shovels(direction, &shovels, source).await?;
        self.changed_at = Some(Instant::now());
        Ok(shovels.len())
    }

    /// The queues that have ready messages at this moment, and a destination.
    async fn with_messages(&mut self, keys: Vec<Key>) -> Result<Queues> {
        let direction = self.goal.direction;
        let mut some = Queues::from_iter(keys.into_iter().filter_map(|key| {
            let mut queue = self.origin.queues.get(&key)?.clone();
            queue.ready = None;
            Some((key, queue))
        }));
        self.migration
            .declare_passively(direction, &mut some, |_, _| true)
            .await?;
        some.retain(|key, queue| {
            if let Some(listed) = self.origin.queues.get_mut(key) {
                listed.ready = queue.ready;
            }
            // The count stays unknown if the queue was deleted.
            let has_messages = queue.ready.is_some_and(|it| it > 0);
            let is_missing = direction == Direction::In && !self.to.contains_key(key);
            if has_messages && is_missing {
                self.missing.push(key.clone());
            }
            has_messages && !is_missing
        });
        Ok(some)
    }
}
