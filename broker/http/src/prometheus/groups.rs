//! The gauges of message groups. No label has a key, because publishers choose the keys.

use warren_broker_core::shard::group_report::GroupLevels;
use warren_runtime::broker::events;

use super::Scrape;
use super::queues::labels;
use super::text::{Text, gauge};

pub(super) fn write(scrape: &Scrape, text: &mut Text<'_>) {
    let totals = scrape.snapshot.queue_totals.groups;
    let mut family = |name: &'static str, help: &'static str, value: fn(GroupLevels) -> u64| {
        text.begin(gauge(name, help));
        if scrape.is_aggregated() {
            text.sample(&[], value(totals));
        } else if totals.count > 0 {
            for (queue, levels) in scrape.led().filter(|it| it.1.groups.count > 0) {
                text.sample(&labels(queue), value(levels.groups));
            }
        }
    };
    family("queue_groups", "Groups that have messages.", |it| it.count);
    family(
        "queue_groups_blocked",
        "Ordered groups whose ready messages wait for an earlier one.",
        |it| it.blocked,
    );
    family(
        "queue_largest_group_messages",
        "Ready messages of the largest group.",
        |it| it.largest,
    );
    family(
        "queue_group_blocked_seconds",
        "The longest time for which one message has blocked an ordered group.",
        |it| match it.blocked_since {
            0 => 0,
            since => (events::now_millis() / 1000).saturating_sub(since),
        },
    );
}
