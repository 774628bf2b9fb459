//! `warren migrate move` and `back`: records the start of each queue, and creates its shovel or
//! lets it take turns.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::local::{Direction, Shovels};
use super::progress::{self, Goal};
use super::queues::{self, Key, Queue, Queues, title};
use super::record::{Record, Records};
use super::schedule::Schedules;
use super::settings::{Settings, has_ordered_groups};
use super::{Migration, Moving, mqtt};
use crate::output;

impl Migration {
    pub(super) async fn start(
        &self,
        direction: Direction,
        moving: &Moving,
        streams: bool,
    ) -> Result<i32> {
        let tags = self.source.require_complete_view().await?;
        let shovels = self.local.shovels(direction).await?;
        let mut from = self.queues(direction).await?;
        queues::select_streams(&mut from, |it| streams || shovels.contains_key(it));
        let to = self.destinations(direction, &from).await?;
        let stored = self.local.schedules(direction).await?;
        if direction == Direction::In {
            let finishing = self.local.finishing(direction).await?;
            mqtt::exclude_resumed(&mut from, &to);
            // Otherwise, `definitions` has probably not run.
            if !to.is_empty() || !shovels.is_empty() || !stored.is_empty() {
                mqtt::leave_behind(&mut from, |key, _| to.contains_key(key));
            }
            queues::require_copies(&from, &to)?;
            queues::require_empty_streams(&from, &to, |it| shovels.contains_key(it), &finishing)?;
        }
        let schedules = self.schedules(&stored, &from, moving).await?;
        if !schedules.is_empty() {
            self.require_amqp(direction, &from).await?;
        }
        // Statistics are seconds old, and a source may have none.
        self.declare_passively(direction, &mut from, |key, it| {
            let needs_record = !shovels.contains_key(key) && !schedules.takes_turns(key, it);
            moving.ordered || it.consumers.is_none() || needs_record
        })
        .await?;
        let others = count_other_consumers(direction, &from, &shovels, moving.ordered)?;
        self.check_settings(direction, moving, (&from, &to), &schedules)
            .await?;
        self.report_mqtt_losses(direction, &from).await?;
        if direction == Direction::In {
            self.copy_retained(&to, false).await?;
        }
        self.create_shovels(
            (direction, moving.ordered),
            (&from, &to),
            &shovels,
            &schedules,
        )
        .await?;

        if let Some(text) = schedules.describe(&from) {
            self.say(&format!("note: {text}"));
        }
        self.report_unmovable(&from);
        let held = self.held(direction).await?;
        for text in held.iter().filter_map(|it| it.describe()) {
            self.say(&format!("note: {text}"));
        }
        if direction == Direction::Back && !tags.iter().any(|it| it == "impersonator") {
            self.say(
                "warning: the source will refuse messages with another user's user_id, and their \
                 shovels will wait; to move them, give the user of --from-user the tag \
                 `impersonator` there",
            );
        }
        if others > 0 {
            let origin = direction.origin();
            self.say(&format!("Switch the {others} consumers of {origin} now."));
        }
        let has_streams = queues::movable(&from).any(|it| it.1.is_stream);
        Ok(self.follow(direction, moving, has_streams, schedules).await)
    }

    /// Without --max-shovels, a repeated command keeps the earlier limit.
    async fn schedules(
        &self,
        stored: &Schedules,
        from: &Queues,
        moving: &Moving,
    ) -> Result<Schedules> {
        let mut room = self.room(&moving.limit).await?;
        if moving.limit.max_shovels.is_none() && !stored.is_empty() {
            room.limit(None, stored.shovels_max());
        }
        stored.renewed(from, &room, moving.ordered)
    }

    /// Ends the other direction, and creates the permanent shovels.
    async fn create_shovels(
        &self,
        (direction, is_ordered): (Direction, bool),
        (from, to): (&Queues, &Queues),
        shovels: &Shovels,
        schedules: &Schedules,
    ) -> Result<()> {
        self.local.stop(direction.reversed()).await?;
        self.local.forget(direction.reversed()).await?;
        self.local.set_schedules(direction, schedules).await?;
        let permanent = queues::movable(from).filter(|(key, it)| !schedules.takes_turns(key, it));
        let permanent = Vec::from_iter(permanent);
        let records = self
            .new_records(direction, (&permanent, to), shovels)
            .await?;
        self.local
            .start((direction, is_ordered), &permanent, &records, &self.source)
            .await?;
        self.local.set_finishing(direction, &BTreeSet::new()).await
    }

    /// Waits for the backlog, and tells the operator when to switch the publishers.
    async fn follow(
        &self,
        direction: Direction,
        moving: &Moving,
        has_streams: bool,
        schedules: Schedules,
    ) -> i32 {
        self.say(match moving.ordered {
            true => "Stop the publishers, and do not switch them yet.",
            false if has_streams => "Publishers whose messages reach no stream can switch now.",
            false => "Publishers can switch now. Their new messages may overtake the backlog.",
        });
        let quiet = Duration::from_secs(moving.waiting.quiet_period);
        let goal = Goal {
            direction,
            quiet: moving.ordered.then_some(quiet),
            finishing: BTreeSet::new(),
            schedules,
        };
        if self
            .await_empty(&goal, moving.waiting.timeout)
            .await
            .is_none()
        {
            return output::EXIT_NO;
        }
        self.say(match moving.ordered {
            _ if has_streams => {
                "The queues have moved, but streams may still be copying. Stop the publishers of \
                 streams, run `migrate finish`, and only then switch the clients of streams."
            }
            true => "All messages have moved. Switch the publishers, and run `migrate finish`.",
            false => "The backlog has moved. Run `migrate finish` when all clients have switched.",
        });
        0
    }

    /// Fails if a destination queue is certain to drop a part of the backlog, or if its
    /// groups would lose their order.
    async fn check_settings(
        &self,
        direction: Direction,
        moving: &Moving,
        (from, to): (&Queues, &Queues),
        schedules: &Schedules,
    ) -> Result<()> {
        let origin_policies = self.policies(direction).await?;
        let policies = self.policies(direction.reversed()).await?;
        for (key, origin) in queues::movable(from) {
            let Some(destination) = to.get(key) else {
                continue;
            };
            ensure!(
                moving.ordered
                    || moving.ignore_group_order
                    || !has_ordered_groups(key, destination, &policies),
                "{} has ordered groups, but new messages would overtake its backlog; pass \
                 --ordered, or --ignore-group-order to accept that",
                title(key)
            );
            let limits = Settings::of(&key.0, destination, &policies).lower_limits(Settings::of(
                &key.0,
                origin,
                &origin_policies,
            ));
            let listed = origin
                .messages
                .filter(|_| schedules.takes_turns(key, origin));
            if let (Some(limit), Some(ready)) = (limits[0], origin.ready.or(listed)) {
                ensure!(
                    ready <= limit || destination.consumers != Some(0),
                    "{} has {ready} messages, but its destination would drop all except {limit}; \
                     raise its max-length, or set its overflow to reject-publish",
                    title(key)
                );
            }
            if limits != [None, None] {
                self.say(&format!(
                    "warning: the destination of {} has a lower length limit, and drops moved \
                     messages if its consumers do not keep up",
                    title(key)
                ));
            }
        }
        Ok(())
    }

    /// The records of the queues that have no shovel yet. A shovel that is already running keeps
    /// its record, or stays without one, because its start can no longer be measured.
    async fn new_records(
        &self,
        direction: Direction,
        (permanent, to): (&[(&Key, &Queue)], &Queues),
        shovels: &Shovels,
    ) -> Result<Records> {
        let mut earlier = self.local.records(direction).await?;
        let finishing = self.local.finishing(direction).await?;
        // `finish` has already reported what those shovels moved.
        earlier.retain(|key, _| !finishing.contains(&key.0));
        let new = permanent.iter().filter(|it| !shovels.contains_key(it.0));
        let records = new.map(|&(key, queue)| {
            let record = Record::of(key, queue, to);
            let record = earlier.get(key).map_or(record, |it| record.replacing(*it));
            (key.clone(), record)
        });
        Ok(records.collect())
    }
}

/// The known consumers of the moved queues, apart from the shovels. An ordered move must have none.
fn count_other_consumers(
    direction: Direction,
    from: &Queues,
    shovels: &Shovels,
    is_ordered: bool,
) -> Result<u64> {
    let mut others = 0;
    for (key, queue) in queues::movable(from) {
        match progress::other_consumers(queue, shovels.get(key)) {
            Some(count) => others += count,
            None => ensure!(
                !is_ordered,
                "cannot keep the order, because the consumers of {} are unknown; try again",
                title(key)
            ),
        }
    }
    ensure!(
        !is_ordered || others == 0,
        "{} still has {others} consumers, which would take messages out of order; switch them \
         first",
        direction.origin()
    );
    Ok(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordered_move_is_refused_unless_the_origin_is_known_to_have_no_consumers() {
        let count = |consumers, is_ordered| {
            let queue = Queue {
                consumers,
                ..Queue::default()
            };
            let from = Queues::from([(Default::default(), queue)]);
            count_other_consumers(Direction::In, &from, &Shovels::new(), is_ordered).ok()
        };
        let counts = [Some(0), Some(2), None];
        assert_eq!(counts.map(|it| count(it, true)), [Some(0), None, None]);
        assert_eq!(count(Some(2), false), Some(2));
    }
}
