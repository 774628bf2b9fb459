//! Polls both clusters until the moved queues are empty, and shows the progress.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use super::ledger::Ledger;
use super::local::{Direction, Shovels};
use super::progress::{self, Goal, Origin, Survey, Watch};
use super::queues::{Key, Queue};
use super::{Migration, held, mqtt, queues};
use crate::output::{self, Progress};

const PERIOD: Duration = Duration::from_secs(1);

/// The latest readings of the origin and of the shovels.
#[derive(Default)]
pub(super) struct Readings {
    pub(super) origin: Origin,
    pub(super) shovels: Shovels,
    /// `None` until a round has needed it.
    pub(super) ledger: Option<Ledger>,
    /// Why the latest attempt to read the origin has failed.
    error: Option<String>,
}

impl Migration {
    /// Waits until the queues have reached the goal. Returns `None` after `timeout_seconds`.
    pub(super) async fn await_empty(&self, goal: &Goal, timeout_seconds: u64) -> Option<Readings> {
        let (began, mut progress) = (Instant::now(), Progress::counting("moved", "messages"));
        let (mut watch, mut readings) = (Watch::new(goal), Readings::default());
        let (mut total, mut last_notice) = (u64::MAX, None);
        let timeout = Duration::from_secs(timeout_seconds);
        loop {
            let now = began.elapsed();
            // A node of either cluster may restart while this runs.
            let polled = self
                .poll(goal, (began, timeout), &mut watch, &mut readings)
                .await;
            let (is_fresh, error) = match polled {
                Ok(is_fresh) => (is_fresh, readings.error.clone()),
                Err(error) => {
                    // A connection that has ended fails all further calls.
                    if let Ok(connection) = self.target.connect().await {
                        self.local.set_connection(connection);
                    }
                    (false, Some(output::error(&error)))
                }
            };
            let mut survey = Survey::new(goal, &readings.origin, &readings.shovels);
            survey.problem = error.or(survey.problem);
            let moved: u64 = survey.moved.values().sum();
            let small = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
            // The origin's length is some seconds old, so it can include moved messages.
            total = total.min(moved + survey.remaining);
            if goal.schedules.is_empty() {
                progress.set(small(moved), small(total.max(moved)));
            }
            let notice = watch.notice(now, &survey);
            if let Some(text) = notice.as_ref().filter(|_| notice != last_notice) {
                eprintln!("waiting: {}", output::printable(text));
            }
            if watch.is_done((now, began.elapsed()), &survey, is_fresh) {
                progress.finish();
                return Some(readings);
            }
            if began.elapsed() >= timeout {
                progress.finish();
                let cause = survey.cause();
                let advice = match goal.schedules.is_empty() {
                    true => "The shovels keep running.",
                    false => "Repeat the command, because no further queue gets a turn without it.",
                };
                self.say(&format!("Not done yet: {cause}. {advice}"));
                return None;
            }
            last_notice = notice;
            sleep(PERIOD).await;
        }
    }

    /// Reads the shovels. If it is due, reads the origin and runs a round of turns. Returns whether
    /// the reading of the origin is new, and no turn has changed its queues since.
    async fn poll(
        &self,
        goal: &Goal,
        (began, timeout): (Instant, Duration),
        watch: &mut Watch,
        readings: &mut Readings,
    ) -> Result<bool> {
        readings.shovels = self.local.shovels(goal.direction).await?;
        let is_busy = readings
            .shovels
            .values()
            .any(|it| progress::unmoved(it) > 0 && !progress::lacks_destination(&it.error));
        let now = began.elapsed();
        if !watch.is_reading_due(now, is_busy) {
            return Ok(false);
        }
        let mut counting_time = Duration::ZERO;
        match self.read_origin(goal, &readings.shovels).await {
            Ok(origin) => {
                counting_time = origin.counting_time;
                (readings.origin, readings.error) = (origin, None);
            }
            Err(error) => readings.error = Some(output::error(&error)),
        }
        // Single passive declares are a light load, so they do not lengthen the next pause.
        watch.record_reading(now + counting_time, began.elapsed());
        let mut has_changed = false;
        if !goal.schedules.is_empty() && readings.error.is_none() {
            // After an error, the stored ledger is read again, because a write may have failed.
            let mut ledger = match readings.ledger.take() {
                Some(ledger) => ledger,
                None => self.local.ledger(goal.direction).await?,
            };
            let state = (&mut readings.origin, &mut ledger);
            let left = timeout.saturating_sub(began.elapsed());
            let result = self.run_round(goal, state, left).await;
            if !matches!(result, Ok(false)) {
                watch.record_turns(began.elapsed());
            }
            has_changed = result?;
            readings.ledger = Some(ledger);
        }
        // A message may have moved while the origin was being read.
        readings.shovels = self.local.shovels(goal.direction).await?;
        Ok(!has_changed)
    }

    async fn read_origin(&self, goal: &Goal, shovels: &Shovels) -> Result<Origin> {
        let direction = goal.direction;
        // Held messages are read first, so that one that becomes due is seen in its queue.
        let held = match goal.quiet.is_some() && !self.ignores_delayed {
            true => self.held(direction).await?,
            false => Vec::new(),
        };
        let mut queues = self.queues(direction).await?;
        queues::select_streams(&mut queues, |it| shovels.contains_key(it));
        let takes_turns = |key: &Key, it: &Queue| goal.schedules.takes_turns(key, it);
        if direction == Direction::In && queues.keys().any(|it| mqtt::is_session(&it.1)) {
            let to = self.local.queues().await?;
            mqtt::exclude_resumed(&mut queues, &to);
            mqtt::leave_behind(&mut queues, |key, it| {
                to.contains_key(key) && (shovels.contains_key(key) || takes_turns(key, it))
            });
        }
        // Statistics are seconds old. Counting all queues is slow, so it only confirms the end.
        let seems_empty = queues::movable(&queues)
            .all(|(key, it)| !takes_turns(key, it) || it.messages == Some(0));
        let counting = Instant::now();
        if goal.quiet.is_some() || !goal.schedules.is_empty() {
            self.declare_passively(direction, &mut queues, |key, it| {
                match takes_turns(key, it) {
                    true if seems_empty => true,
                    _ => goal.quiet.is_some() && it.consumers.is_none(),
                }
            })
            .await?;
        }
        Ok(Origin {
            queues,
            held,
            problem: None,
            counting_time: match goal.schedules.is_empty() {
                true => Duration::ZERO,
                false => counting.elapsed(),
            },
        })
    }

    /// The places outside the moved queues in which messages wait at the origin.
    pub(super) async fn held(&self, direction: Direction) -> Result<Vec<held::Held>> {
        match direction {
            Direction::In => self.source.held().await,
            Direction::Back => Ok(held::among(&self.local.queues().await?)),
        }
    }
}
