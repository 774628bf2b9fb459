//! Schedules backups: one immediately if none exists, and then one per day at the configured time.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};
use warren_config::TimeOfDay;

use super::{Backups, DAY_MS, Error, SCHEDULE, jobs};

/// How often the schedule is checked. It cannot sleep until the time, because clocks are set and
/// leadership moves.
const PERIOD: Duration = Duration::from_secs(30);
/// The time between a failure and the next attempt, unless the storage recovers earlier.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// Creates the daily backups whenever this node leads the definitions.
pub(super) async fn run(backups: &Backups) {
    let Some(time) = backups.broker.config().backup.time else {
        return;
    };
    let mut period = tokio::time::interval(PERIOD);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The earliest next attempts, with messages and without.
    let mut not_before = [Instant::now(); 2];
    loop {
        tokio::select! {
            _ = period.tick() => {}
            () = backups.state().recovered.notified() => not_before = [Instant::now(); 2],
        }
        // If the backup with messages fails, the definitions are still saved.
        for (has_messages, not_before) in [true, false].into_iter().zip(&mut not_before) {
            if Instant::now() < *not_before || !is_due(backups, has_messages, time) {
                continue;
            }
            // Another node may have created it. If listing fails, the backup reports the cause.
            let is_listed = backups.refresh_newest().await.is_ok();
            if is_listed && !is_due(backups, has_messages, time) {
                continue;
            }
            let created = match has_messages {
                true => jobs::create_on_schedule(backups).await,
                false => backups.create(SCHEDULE).await.map(drop),
            };
            if created.is_err_and(|it| !matches!(it, Error::Busy(_))) {
                *not_before = Instant::now() + RETRY_AFTER;
            }
        }
    }
}

fn is_due(backups: &Backups, has_messages: bool, time: TimeOfDay) -> bool {
    let (now, status) = (backups.now_ms(), backups.status());
    let last = match has_messages {
        true if !backups.has_daily_messages() => return false,
        true => status.newest_messages_ms,
        false => status.newest_ms,
    };
    // A backup from the future was created while the clock was ahead.
    backups.broker.leads_definitions() && now >= due(last.filter(|it| *it <= now), time)
}

/// The time of the next backup, in milliseconds since 1970. That is the first occurrence of `time`
/// after the last backup, or immediately if there is none.
fn due(last: Option<u64>, time: TimeOfDay) -> u64 {
    let Some(last) = last else {
        return 0;
    };
    let of_day = u64::from(time.minutes) * 60_000;
    let today = last / DAY_MS * DAY_MS + of_day;
    if today > last { today } else { today + DAY_MS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_at_the_first_daily_time_after_the_last_one() {
        let time = TimeOfDay { minutes: 120 };
        let two = 2 * 3_600_000;
        let day = |days: u64, ms: u64| days * DAY_MS + ms;
        assert_eq!(due(None, time), 0);
        assert_eq!(due(Some(day(9, 0)), time), day(9, two));
        assert_eq!(due(Some(day(9, two - 1)), time), day(9, two));
        // A punctual backup does not make the same time due again.
        assert_eq!(due(Some(day(9, two)), time), day(10, two));
        assert_eq!(due(Some(day(9, two + 500)), time), day(10, two));
        // After downtime, the backup is overdue and is created immediately.
        assert!(due(Some(day(9, two + 500)), time) < day(12, 0));
    }
}
