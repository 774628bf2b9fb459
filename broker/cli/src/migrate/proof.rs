//! Compares what has left each queue with what has arrived. It does no I/O.
//!
//! Three parties count independently. The origin reports its backlog at the start, the shovel
//! counts each message before it acknowledges it, and a destination queue of this cluster counts
//! the moved messages that it stores. Duplicates only raise the later figures, so
//! `backlog <= moved <= arrived` must hold.
//!
//! Invariant: a queue is verified only if every figure is known, and if no message of a publisher
//! that has switched can have taken the place of a moved one.

use super::local::Direction;
use super::queues::Queue;
use super::record::Record;
use super::settings::Settings;
use warren_api::admin_v1::LinkTotals;

/// Everything that is known about one moved queue.
#[derive(Clone, Copy)]
pub(super) struct Evidence<'a> {
    pub(super) direction: Direction,
    pub(super) record: Option<Record>,
    pub(super) totals: Option<LinkTotals>,
    /// The queue that the messages leave. `None` if it no longer exists.
    pub(super) origin: Option<(&'a Queue, Settings)>,
    /// It must be read after `totals`. `None` if it does not exist.
    pub(super) destination: Option<(&'a Queue, Settings)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Verified,
    /// A figure is unknown, or does not prove enough.
    Unverified,
    /// Fewer messages have arrived than have left.
    Different,
}

impl Verdict {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Verified => "verified",
            Self::Unverified => "unverified",
            Self::Different => "different",
        }
    }
}

#[derive(Debug)]
pub(super) struct Proof {
    pub(super) moved: Option<u64>,
    pub(super) arrived: Option<u64>,
    pub(super) verdict: Verdict,
    /// Why the queue is not verified, or why its figures may differ although it is.
    pub(super) reason: Option<String>,
}

/// The messages of a vhost's holding queue that can explain a shortfall. Each explains only one.
#[derive(Clone, Copy, Default)]
pub(super) struct HeldMessages {
    /// The moved messages that it has stored since the migration began.
    moved: u64,
    /// Its length, for destinations that do not count their moved messages.
    waiting: u64,
}

impl HeldMessages {
    /// `records` are those of the vhost's queues.
    pub(super) fn of<'a>(
        holding: Option<&Queue>,
        records: impl Iterator<Item = &'a Record>,
    ) -> Self {
        let before = records.filter_map(|it| Some(it.destination?.held)).min();
        let moved = holding.and_then(|it| it.migrated).zip(before);
        Self {
            moved: moved.map_or(0, |(now, before)| now.saturating_sub(before)),
            waiting: holding.and_then(|it| it.messages).unwrap_or(0),
        }
    }
}

impl Evidence<'_> {
    /// The messages of this queue that went into the holding queue are subtracted from `held`.
    pub(super) fn judge(&self, held: &mut HeldMessages) -> Proof {
        let shortfall = self.shortfall();
        let held = match self.arrived_directly() {
            Some(_) => &mut held.moved,
            None => &mut held.waiting,
        };
        let is_held = self.destination.is_some_and(|it| it.1.holds)
            && !self.is_replaced()
            && (1..=*held).contains(&shortfall);
        let mut note = self.shared_backlog_note();
        if is_held {
            *held -= shortfall;
            note = Some(format!(
                "{shortfall} moved messages were stored in the holding queue until they are due"
            ));
        }
        let difference = self.arrival_difference().filter(|_| !is_held);
        let (verdict, reason) = match (
            difference.or_else(|| self.backlog_difference()),
            self.doubt(),
        ) {
            (Some(reason), _) => (Verdict::Different, Some(reason)),
            (None, Some(reason)) => (Verdict::Unverified, Some(reason)),
            (None, None) => (Verdict::Verified, note),
        };
        Proof {
            moved: self.moved(),
            arrived: self.arrived(),
            verdict,
            reason,
        }
    }

    /// The proof for a destination that may be deleted once its messages have arrived, as an MQTT
    /// session is. Its confirms are the only evidence then. `None` if the queue still exists.
    /// If the origin still has the session, its messages would not have expired there.
    pub(super) fn judge_ended(&self, is_at_origin: bool) -> Option<Proof> {
        let has_ended = self.destination.is_none() || self.is_replaced();
        let is_complete = self.moved().is_some() && self.missing_backlog().is_none();
        let reason = (is_at_origin && self.moved() != Some(0)).then(|| {
            format!(
                "its MQTT session has ended or expired, possibly with unread moved messages, \
                 although it still exists in {}",
                self.direction.origin()
            )
        });
        (has_ended && is_complete).then(|| Proof {
            moved: self.moved(),
            arrived: self.moved(),
            verdict: match reason {
                Some(_) => Verdict::Unverified,
                None => Verdict::Verified,
            },
            reason,
        })
    }

    fn complete_record(&self) -> Option<Record> {
        self.record.filter(|it| !it.is_count_lost)
    }

    /// `None` unless the shovel has counted from the start of the migration.
    fn moved(&self) -> Option<u64> {
        self.complete_record()
            .and(self.totals)
            .map(|it| it.forwarded)
    }

    /// Whether the destination queue was deleted at some time after the start.
    fn is_replaced(&self) -> bool {
        let before = self.record.and_then(|it| it.destination).map(|it| it.id);
        let now = self.destination.and_then(|it| it.0.id);
        before.zip(now).is_some_and(|(before, now)| before != now)
            || self.totals.is_some_and(|it| it.destination_losses > 0)
    }

    /// The moved messages that the present destination queue has stored, without those that
    /// came through the holding queue. `None` if it does not count them.
    fn arrived_directly(&self) -> Option<u64> {
        let (queue, _) = self.destination?;
        let before = self.complete_record()?.destination?;
        let earlier = before.migrated? * u64::from(queue.id? == before.id);
        Some(queue.migrated?.saturating_sub(earlier))
    }

    fn arrived(&self) -> Option<u64> {
        self.arrived_directly().or_else(|| self.stored())
    }

    /// Whether [`Self::arrived`] includes the messages of other publishers, which can hide a loss.
    fn counts_other_messages(&self) -> bool {
        let is_stream = self.destination.is_some_and(|it| it.0.is_stream);
        !is_stream
            && self.arrived_directly().is_none()
            && self.moved() != Some(0)
            && self.stored() > self.moved()
    }

    /// All messages that the present destination queue has stored since the start.
    fn stored(&self) -> Option<u64> {
        let Some((queue, _)) = self.destination else {
            return Some(0);
        };
        if self.direction == Direction::Back {
            // Another broker has no such counter, so its confirms are the only evidence.
            return self.moved().filter(|_| !self.is_replaced());
        }
        let (before, stored) = (self.complete_record()?.destination?, queue.stored?);
        let is_same = queue.id? == before.id;
        Some(stored.saturating_sub(if is_same { before.stored } else { 0 }))
    }

    /// The number of messages that are known to be missing. An incomplete count is a lower bound.
    fn shortfall(&self) -> u64 {
        let figures = self.totals.zip(self.arrived());
        figures.map_or(0, |(totals, arrived)| {
            totals.forwarded.saturating_sub(arrived)
        })
    }

    fn arrival_difference(&self) -> Option<String> {
        let (moved, arrived) = (self.totals?.forwarded, self.arrived()?);
        let cause = match self.destination {
            None => "the destination queue no longer exists".to_owned(),
            Some(_) if self.is_replaced() => format!(
                "the destination queue was deleted or has expired, and only {arrived} have arrived \
                 in its successor"
            ),
            Some(_) => format!("only {arrived} have arrived"),
        };
        (arrived < moved).then(|| format!("{moved} messages have left, but {cause}"))
    }

    /// The part of the first backlog that the shovel has not moved.
    fn unmoved_backlog(&self) -> Option<u64> {
        let unmoved = self.record?.backlog?.saturating_sub(self.moved()?);
        (unmoved > 0).then_some(unmoved)
    }

    /// Like [`Self::unmoved_backlog`], unless the origin's own consumers were taking messages.
    fn missing_backlog(&self) -> Option<u64> {
        let was_shared = self.record?.was_shared;
        self.unmoved_backlog().filter(|_| !was_shared)
    }

    fn backlog_difference(&self) -> Option<String> {
        let may_be_removed = self.origin.is_some_and(|it| it.1.removes_messages());
        let missing = self.missing_backlog().filter(|_| !may_be_removed)?;
        Some(format!(
            "{missing} messages of its backlog have left {} without being moved; they were purged \
             or deleted, have expired, or were taken by another client",
            self.direction.origin()
        ))
    }

    fn backlog_doubt(&self) -> Option<String> {
        let missing = self.missing_backlog()?;
        Some(format!(
            "{missing} messages of its backlog were not moved; its time to live or length limit in \
             {} may have removed them, but so may a purge or another client",
            self.direction.origin()
        ))
    }

    fn shared_backlog_note(&self) -> Option<String> {
        let unmoved = self.unmoved_backlog()?;
        Some(format!(
            "{unmoved} messages of its backlog were not moved, which its consumers in {} can \
             explain",
            self.direction.origin()
        ))
    }

    fn doubt(&self) -> Option<String> {
        let reason = match (self.record, self.origin) {
            (None, _) => {
                "its start was not recorded, because Warren 0.3.0 began the migration or a backup \
                 has restored the shovel"
            }
            (Some(it), _) if it.is_count_lost => {
                "an earlier shovel was deleted, together with its count"
            }
            _ if self.totals.is_none() => {
                "its shovel has no durable count, which needs version 0.4.0 on all nodes"
            }
            (_, None) => "it was deleted before it was seen empty",
            (Some(it), Some((origin, _))) if it.backlog.is_none() && !origin.is_stream => {
                "its backlog at the start is unknown"
            }
            (_, Some((origin, _))) if origin.is_stream && origin.retained.is_none() => {
                "the source does not report the length of the stream"
            }
            _ if self.is_replaced() && self.moved() != Some(0) => {
                "the destination queue was deleted or has expired, possibly with moved messages"
            }
            _ if self.arrived().is_none() => "the destination queue's count is unknown",
            _ if self.counts_other_messages() => {
                "the destination queue cannot tell the moved messages from those of its \
                 publishers, because a node ran version 0.5.0 or earlier"
            }
            _ if self.may_have_dropped() => {
                "the destination queue has a lower length limit, and may have dropped messages"
            }
            _ => return self.backlog_doubt(),
        };
        Some(reason.to_owned())
    }

    /// A queue does not report whether its missing messages were consumed or dropped.
    fn may_have_dropped(&self) -> bool {
        let (Some((_, origin)), Some((queue, settings)), Some(arrived)) =
            (self.origin, self.destination, self.stored())
        else {
            return false;
        };
        let [length, bytes] = settings.lower_limits(origin);
        let are_all_present = queue.messages.is_some_and(|it| it >= arrived);
        self.moved() != Some(0)
            && !are_all_present
            && (bytes.is_some() || length.is_some_and(|it| it < arrived))
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::Baseline;
    use super::Verdict::{Different, Unverified, Verified};
    use super::*;

    /// A queue whose 100 messages have all moved into a queue that had stored 7 before.
    struct Case {
        direction: Direction,
        record: Option<Record>,
        totals: Option<LinkTotals>,
        origin: Option<(Queue, Settings)>,
        destination: Option<(Queue, Settings)>,
        held: HeldMessages,
    }

    impl Case {
        fn new() -> Self {
            let destination = Queue {
                id: Some(1),
                stored: Some(107),
                migrated: Some(102),
                messages: Some(0),
                ..Queue::default()
            };
            Self {
                direction: Direction::In,
                record: Some(Record {
                    backlog: Some(100),
                    destination: Some(Baseline {
                        id: 1,
                        stored: 7,
                        migrated: Some(2),
                        held: 5,
                    }),
                    ..Record::default()
                }),
                totals: Some(LinkTotals {
                    forwarded: 100,
                    ..LinkTotals::default()
                }),
                origin: Some(Default::default()),
                destination: Some((destination, Settings::default())),
                held: HeldMessages::default(),
            }
        }

        fn record(&mut self) -> &mut Record {
            self.record.as_mut().unwrap()
        }

        fn totals(&mut self) -> &mut LinkTotals {
            self.totals.as_mut().unwrap()
        }

        fn origin(&mut self) -> &mut (Queue, Settings) {
            self.origin.as_mut().unwrap()
        }

        fn destination(&mut self) -> &mut (Queue, Settings) {
            self.destination.as_mut().unwrap()
        }

        fn evidence(&self) -> Evidence<'_> {
            Evidence {
                direction: self.direction,
                record: self.record,
                totals: self.totals,
                origin: self.origin.as_ref().map(|it| (&it.0, it.1)),
                destination: self.destination.as_ref().map(|it| (&it.0, it.1)),
            }
        }

        fn judge(&mut self) -> (Verdict, Option<u64>, Option<u64>) {
            let mut held = self.held;
            let proof = self.evidence().judge(&mut held);
            self.held = held;
            assert!(proof.verdict == Verified || proof.reason.is_some());
            (proof.verdict, proof.moved, proof.arrived)
        }
    }

    fn judged(change: impl FnOnce(&mut Case)) -> (Verdict, Option<u64>, Option<u64>) {
        let mut case = Case::new();
        change(&mut case);
        case.judge()
    }

    #[test]
    fn queue_is_verified_only_if_at_least_as_many_messages_arrived_as_left() {
        let with = |migrated| {
            judged(|it| {
                it.destination().0.stored = Some(500);
                it.destination().0.migrated = Some(migrated);
            })
        };
        assert_eq!(with(102), (Verified, Some(100), Some(100)));
        assert_eq!(with(145), (Verified, Some(100), Some(143)));
        assert_eq!(with(101), (Different, Some(100), Some(99)));
        // A forced recovery can take a queue back to before the start.
        assert_eq!(with(1), (Different, Some(100), Some(0)));
    }

    #[test]
    fn total_count_verifies_a_queue_only_without_other_publishers() {
        let with = |stored| {
            judged(|it| (it.destination().0.stored, it.destination().0.migrated) = (stored, None)).0
        };
        let verdicts = [106, 107, 108].map(Some).map(with);
        assert_eq!(verdicts, [Different, Verified, Unverified]);
    }

    #[test]
    fn deleted_destination_is_never_verified_once_messages_have_moved() {
        assert_eq!(judged(|it| it.destination = None).0, Different);
        let replaced = |stored, moved| {
            judged(|it| {
                (it.destination().0.id, it.destination().0.migrated) = (Some(2), Some(stored));
                (it.totals().forwarded, it.record().backlog) = (moved, Some(0));
            })
        };
        assert_eq!(replaced(40, 100), (Different, Some(100), Some(40)));
        // Duplicates can make up for the lost messages.
        assert_eq!(replaced(500, 100).0, Unverified);
        assert_eq!(replaced(0, 0).0, Verified);
    }

    #[test]
    fn ended_session_is_verified_by_its_confirms_if_its_whole_backlog_has_moved() {
        let with = |change: fn(&mut Case)| {
            let mut case = Case::new();
            change(&mut case);
            case.evidence().judge_ended(false).map(|it| it.verdict)
        };
        assert_eq!(with(|_| {}), None);
        assert_eq!(with(|it| it.destination = None), Some(Verified));
        assert_eq!(with(|it| it.destination().0.id = Some(2)), Some(Verified));
        let short = with(|it| (it.destination, it.totals().forwarded) = (None, 99));
        assert_eq!(short, None);
    }

    #[test]
    fn ended_session_with_moved_messages_is_unverified_if_the_origin_still_has_it() {
        let with = |moved| {
            let mut case = Case::new();
            case.destination = None;
            (case.totals().forwarded, case.record().backlog) = (moved, Some(moved));
            case.evidence().judge_ended(true).map(|it| it.verdict)
        };
        assert_eq!([0, 100].map(with), [Some(Verified), Some(Unverified)]);
    }

    #[test]
    fn session_that_has_ended_at_the_origin_explains_an_unmoved_or_unknown_backlog() {
        for backlog in [Some(101), None] {
            let verdict = judged(|it| {
                it.record().backlog = backlog;
                it.record = it.record.map(Record::of_ended_session);
            });
            assert_eq!(verdict.0, Verified);
        }
    }

    #[test]
    fn unknown_figure_is_not_verified_and_not_shown_as_zero() {
        assert_eq!(judged(|it| it.record = None), (Unverified, None, None));
        let lost = judged(|it| it.record().is_count_lost = true);
        assert_eq!(lost, (Unverified, None, None));
        assert_eq!(judged(|it| it.totals = None), (Unverified, None, Some(100)));
        let silent =
            judged(|it| (it.destination().0.stored, it.destination().0.migrated) = (None, None));
        assert_eq!(silent, (Unverified, Some(100), None));
        assert_eq!(judged(|it| it.record().backlog = None).0, Unverified);
        assert_eq!(judged(|it| it.record().destination = None).0, Unverified);
        assert_eq!(judged(|it| it.origin = None).0, Unverified);
        assert_eq!(judged(|it| it.origin().0.is_stream = true).0, Unverified);
    }

    #[test]
    fn backlog_that_vanishes_at_the_origin_is_verified_only_if_it_had_consumers() {
        let with = |change: fn(&mut Case)| {
            let verdict = judged(|it| {
                it.record().backlog = Some(101);
                change(it);
            });
            verdict.0
        };
        assert_eq!(with(|_| {}), Different);
        assert_eq!(with(|it| it.origin = None), Different);
        assert_eq!(with(|it| it.record().was_shared = true), Verified);
        assert_eq!(with(|it| it.origin().1.has_message_ttl = true), Unverified);
        assert_eq!(
            with(|it| it.origin().1.has_dead_letter_exchange = true),
            Unverified
        );
    }

    #[test]
    fn held_messages_explain_the_shortfall_of_only_one_holding_queue() {
        for (stored, migrated, holding) in [(500, Some(72), (45, 0)), (77, None, (0, 40))] {
            let mut case = Case::new();
            (case.destination().0.stored, case.destination().0.migrated) = (Some(stored), migrated);
            let holding = Queue {
                migrated: Some(holding.0),
                messages: Some(holding.1),
                ..Queue::default()
            };
            case.held = HeldMessages::of(Some(&holding), case.record.iter());
            assert_eq!(case.judge().0, Different);
            case.destination().1.holds = true;
            assert_eq!(case.judge().0, Verified);
            assert_eq!(case.held.moved + case.held.waiting, 10);
            assert_eq!(case.judge().0, Different);
        }
    }

    #[test]
    fn destination_that_may_have_dropped_moved_messages_is_not_verified() {
        let with = |limit, messages| {
            let verdict = judged(|it| {
                it.destination().1.drops_at_length = Some(limit);
                it.destination().0.messages = Some(messages);
            });
            verdict.0
        };
        assert_eq!([with(99, 99), with(100, 0)], [Unverified, Verified]);
    }

    #[test]
    fn remote_destination_is_verified_by_its_confirms_unless_it_was_lost() {
        let with = |losses| {
            judged(|it| {
                (it.direction, it.record().destination) = (Direction::Back, None);
                it.destination().0 = Queue::default();
                it.totals().destination_losses = losses;
            })
        };
        assert_eq!(with(0), (Verified, Some(100), Some(100)));
        assert_eq!(with(1), (Unverified, Some(100), None));
    }
}
