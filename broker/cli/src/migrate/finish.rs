//! `warren migrate finish`: verifies every queue, and only then deletes the shovels.
//!
//! Invariant: the vhosts are marked as finishing from before the first deletion until after the
//! last one, so that an interrupted command can be repeated.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::ledger::{Ledger, Turns};
use super::local::Direction;
use super::progress::Goal;
use super::proof::{Evidence, HeldMessages, Proof, Verdict};
use super::queues::{self, Key, Queue, Queues, title};
use super::record::Record;
use super::settings::Settings;
use super::wait::Readings;
use super::{Migration, Waiting, held, mqtt};
use crate::output;

/// The results that the operator accepts.
#[derive(clap::Args)]
pub(super) struct Accepted {
    /// Finish although the copy of a stream is shorter than its source, as after retention.
    #[arg(long)]
    allow_shorter_streams: bool,
    /// Finish although some queues cannot be verified, as in a migration that 0.3.0 has started.
    #[arg(long)]
    accept_unverified: bool,
    /// Finish although fewer messages have arrived in some queues than have left their source.
    #[arg(long)]
    accept_differences: bool,
    /// Finish although some MQTT state, such as delayed wills, has not moved.
    #[arg(long)]
    accept_mqtt_losses: bool,
}

/// One line of the report.
struct Row {
    key: Key,
    proof: Proof,
    /// The present length of the destination queue.
    messages: Option<u64>,
    /// The destination queue has messages, and only the shovel keeps it from expiring.
    will_expire: bool,
    /// The queue's MQTT session has ended in the destination after its messages had arrived.
    has_ended: bool,
}

impl Migration {
    pub(super) async fn finish(&self, waiting: &Waiting, accepted: &Accepted) -> Result<i32> {
        self.source.require_complete_view().await?;
        let direction = match self.is_running(Direction::Back).await? {
            true => Direction::Back,
            false => Direction::In,
        };
        ensure!(
            self.is_running(direction).await?
                || queues::movable(&self.queues(direction).await?).count() == 0,
            "no migration is running; start one with `warren migrate move`"
        );
        let mut tracking = Vec::new();
        if direction == Direction::In {
            // Messages move during the wait. The losses are reported after it.
            let from = self.queues(direction).await?;
            self.repair_subscriptions(&from).await?;
            tracking.extend(self.read_tracking(&from).await?);
        }
        let goal = Goal {
            direction,
            quiet: Some(Duration::from_secs(waiting.quiet_period)),
            finishing: self.local.finishing(direction).await?,
            schedules: self.local.schedules(direction).await?,
        };
        let Some(readings) = self.await_empty(&goal, waiting.timeout).await else {
            return Ok(output::EXIT_NO);
        };
        let from = &readings.origin.queues;
        let to = self.destinations(direction, from).await?;
        let shorter = queues::uneven_streams(from, &to, Ordering::Less);
        if let Some(text) = shorter.first().filter(|_| !accepted.allow_shorter_streams) {
            self.say(&format!(
                "Not done yet: {text}. The shovels keep running. If retention explains the \
                 difference, pass --allow-shorter-streams."
            ));
            return Ok(output::EXIT_NO);
        }
        let rows = self.verify(&goal, &readings, &to).await?;
        print(&rows, self.target.json)?;
        self.explain(&rows);
        if direction == Direction::In {
            self.copy_retained(&to, true).await?;
        }
        let has_losses = self.report_mqtt_losses(direction, from).await?;
        if let Some(text) = refusal(&rows, has_losses, accepted) {
            self.say(&text);
            return Ok(output::EXIT_NO);
        }
        self.report_leftovers(&goal, from, &to).await?;
        self.copy_tracking(&tracking).await?;

        let mut finishing = goal.finishing;
        finishing.extend(rows.iter().map(|it| it.key.0.clone()));
        finishing.extend(goal.schedules.0.into_keys());
        self.local.set_finishing(direction, &finishing).await?;
        self.local.stop(direction).await?;
        self.local.forget(direction).await?;
        let verified = count(&rows, Verdict::Verified);
        self.say(&format!(
            "The migration has finished: the moved queues of {} are empty. {verified} of {} \
             queues were verified.",
            direction.origin(),
            rows.len()
        ));
        Ok(0)
    }

    /// Returns whether there are any.
    pub(super) async fn report_mqtt_losses(
        &self,
        direction: Direction,
        from: &Queues,
    ) -> Result<bool> {
        let losses = self.mqtt_losses(direction, from).await?;
        for text in &losses {
            self.say(&format!("warning: {text}"));
        }
        Ok(!losses.is_empty())
    }

    async fn is_running(&self, direction: Direction) -> Result<bool> {
        Ok(!self.local.shovels(direction).await?.is_empty()
            || !self.local.finishing(direction).await?.is_empty()
            || !self.local.schedules(direction).await?.is_empty())
    }

    async fn verify(&self, goal: &Goal, readings: &Readings, to: &Queues) -> Result<Vec<Row>> {
        let (direction, shovels) = (goal.direction, &readings.shovels);
        let records = self.local.records(direction).await?;
        let origin_policies = self.policies(direction).await?;
        let policies = self.policies(direction.reversed()).await?;
        // A record without a shovel means that the shovel was deleted by hand.
        let turned = readings.ledger.iter().flat_map(Ledger::keys);
        let recorded = records.keys().chain(turned);
        let recorded = recorded.filter(|it| !goal.finishing.contains(&it.0));
        let emptied = Queue::default();
        let (mut rows, mut held) = (Vec::new(), BTreeMap::new());
        for key in BTreeSet::from_iter(shovels.keys().chain(recorded)) {
            let (vhost, shovel) = (&key.0, shovels.get(key));
            let mut record = records.get(key).copied();
            record
                .iter_mut()
                .for_each(|it| it.is_count_lost |= shovel.is_none());
            let mut totals = shovel.and_then(|it| it.totals);
            let mut origin = readings.origin.queues.get(key);
            let turns = readings.ledger.as_ref().and_then(|it| it.get(key));
            if let Some(turns) = turns {
                (record, totals) = (Some(turns.record), Some(turns.totals(totals)));
                origin = origin.or_else(|| turns.has_ended().then_some(&emptied));
            }
            let is_session = mqtt::is_session(&key.1);
            let is_at_origin = readings.origin.queues.contains_key(key);
            if is_session && !is_at_origin {
                record = record.map(Record::of_ended_session);
                origin = Some(&emptied);
            }
            if origin.is_some_and(mqtt::is_left_behind) && !to.contains_key(key) {
                // The rest of its backlog is still at the origin, and is reported as an MQTT loss.
                record = record.map(Record::of_ended_session);
            }
            let destination = to
                .get(key)
                .map(|it| (it, Settings::of(vhost, it, &policies)));
            let evidence = Evidence {
                direction,
                record,
                totals,
                origin: origin.map(|it| (it, Settings::of(vhost, it, &origin_policies))),
                destination,
            };
            let held = held.entry(vhost).or_insert_with(|| {
                let turns = readings.ledger.iter().flat_map(Ledger::records);
                let records = records.iter().chain(turns).filter(|it| it.0.0 == *vhost);
                HeldMessages::of(to.get(&held::holding_queue(vhost)), records.map(|it| it.1))
            });
            let may_end = direction == Direction::In || turns.is_some_and(Turns::has_ended);
            let ended = evidence.judge_ended(is_at_origin);
            let ended = ended.filter(|_| is_session && may_end);
            rows.push(Row {
                key: key.clone(),
                has_ended: ended.as_ref().is_some_and(|it| it.reason.is_none()),
                proof: ended.unwrap_or_else(|| evidence.judge(held)),
                messages: destination.and_then(|it| it.0.messages),
                will_expire: destination
                    .filter(|_| !is_session)
                    .is_some_and(|(it, settings)| {
                        settings.expires && it.messages != Some(0) && it.consumers.unwrap_or(0) == 0
                    }),
            });
        }
        Ok(rows)
    }

    fn explain(&self, rows: &[Row]) {
        if let ended @ 1.. = rows.iter().filter(|it| it.has_ended).count() {
            self.say(&format!(
                "note: {ended} MQTT sessions have ended or expired after their messages arrived"
            ));
        }
        for row in rows {
            if let Some(reason) = &row.proof.reason {
                let label = match row.proof.verdict {
                    Verdict::Verified => "note",
                    other => other.name(),
                };
                self.say(&format!("{label}: {}: {reason}", title(&row.key)));
            }
            if row.will_expire {
                self.say(&format!(
                    "warning: without its shovel, {} expires with its messages unless a client \
                     declares it or consumes from it",
                    title(&row.key)
                ));
            }
        }
    }

    /// Names the messages that stay at the origin, and the streams that have too many.
    async fn report_leftovers(&self, goal: &Goal, from: &Queues, to: &Queues) -> Result<()> {
        for text in queues::uneven_streams(from, to, Ordering::Greater) {
            self.say(&format!(
                "warning: {text}; the causes can be retention at the source, duplicates, or a \
                 publisher that has switched too early"
            ));
        }
        // An interrupted `finish` has already deleted the shovels of some copied streams.
        let is_copied = |key: &Key| {
            let copy = to.get(key).filter(|_| goal.finishing.contains(&key.0));
            copy.is_some_and(|it| it.is_stream && it.messages != Some(0))
        };
        let mut others = from.clone();
        others.retain(|key, _| !is_copied(key));
        self.report_unmovable(&others);
        if self.ignores_delayed {
            for it in self.held(goal.direction).await? {
                if let Some(messages @ 1..) = it.messages {
                    let place = it.place;
                    self.say(&format!("warning: {messages} messages stay in {place}"));
                }
            }
        }
        Ok(())
    }
}

fn count(rows: &[Row], verdict: Verdict) -> usize {
    rows.iter().filter(|it| it.proof.verdict == verdict).count()
}

/// Why the migration must not finish. Each flag accepts only its own result.
fn refusal(rows: &[Row], has_mqtt_losses: bool, accepted: &Accepted) -> Option<String> {
    let results = [
        (
            Verdict::Different,
            accepted.accept_differences,
            "lack messages (--accept-differences)",
        ),
        (
            Verdict::Unverified,
            accepted.accept_unverified,
            "cannot be verified (--accept-unverified)",
        ),
    ];
    let refused = results
        .into_iter()
        .filter_map(|(verdict, is_accepted, text)| {
            let queues = count(rows, verdict);
            (queues > 0 && !is_accepted).then(|| format!("{queues} queues {text}"))
        });
    let losses = (has_mqtt_losses && !accepted.accept_mqtt_losses)
        .then(|| "some MQTT state has not moved (--accept-mqtt-losses)".to_owned());
    let refused = Vec::from_iter(refused.chain(losses)).join(", and ");
    (!refused.is_empty()).then(|| {
        format!(
            "Not finished: {refused}. The shovels keep running. Check the causes above, and then \
             pass the flag in parentheses to finish anyway."
        )
    })
}

fn print(rows: &[Row], is_json: bool) -> std::io::Result<()> {
    let figure = |it: Option<u64>| it.map_or_else(|| "unknown".to_owned(), |it| it.to_string());
    output::list(
        Vec::from_iter(rows),
        is_json,
        |Row {
             key,
             proof,
             messages,
             ..
         }| {
            json!({
                "vhost": key.0, "name": key.1, "moved": proof.moved, "messages": messages,
                "arrived": proof.arrived, "result": proof.verdict.name(), "reason": proof.reason,
            })
        },
        [
            "VHOST",
            "QUEUE",
            "MOVED",
            "MESSAGES NOW",
            "ARRIVED",
            "RESULT",
        ],
        |Row {
             key,
             proof,
             messages,
             ..
         }| {
            let [moved, messages, arrived] = [proof.moved, *messages, proof.arrived].map(figure);
            let result = proof.verdict.name().to_owned();
            [
                key.0.clone(),
                key.1.clone(),
                moved,
                messages,
                arrived,
                result,
            ]
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flag_accepts_only_its_own_result() {
        let is_refused = |verdict, accept_unverified, accept_differences| {
            let row = Row {
                key: Key::default(),
                proof: Proof {
                    moved: None,
                    arrived: None,
                    verdict,
                    reason: None,
                },
                messages: None,
                will_expire: false,
                has_ended: false,
            };
            let accepted = Accepted {
                allow_shorter_streams: true,
                accept_unverified,
                accept_differences,
                accept_mqtt_losses: false,
            };
            assert!(refusal(&[], true, &accepted).is_some());
            refusal(&[row], false, &accepted).is_some()
        };
        let all = [Verdict::Verified, Verdict::Unverified, Verdict::Different];
        assert_eq!(
            all.map(|it| is_refused(it, false, false)),
            [false, true, true]
        );
        assert_eq!(
            all.map(|it| is_refused(it, true, false)),
            [false, false, true]
        );
        assert_eq!(
            all.map(|it| is_refused(it, false, true)),
            [false, true, false]
        );
    }
}
