//! Tests that samples stay fixed, that unknown periods have none, and that memory is bounded.

use super::*;

const LEVEL: Figure = Figure::READY;
const COUNT: Figure = Figure::SENT_BYTES;
/// The first period of a minute.
const START: u32 = 1000 * MINUTE;

/// Records levels and increments by key. `None` stands for incomplete increments.
fn record(history: &mut History, period: u32, levels: &[(u64, u64)], by: Option<&[(u64, i64)]>) {
    let levels = Vec::from_iter(levels.iter().map(|&(key, value)| Levels {
        key,
        values: vec![value],
    }));
    let changes = Vec::from_iter(by.unwrap_or_default().iter().map(|&(key, by)| Change {
        key,
        figure: COUNT.0,
        by,
    }));
    let seen = Observation {
        figures: &[LEVEL],
        levels: levels.iter().collect(),
        increments: changes.iter().collect(),
        is_counted: by.is_some(),
    };
    history.record(period, &seen);
}

/// The samples since [`START`], oldest first, each with its period counted from there.
fn samples(history: &History, keys: &[u64], figure: Figure, step: u32) -> Vec<(u32, u64)> {
    let range = Range {
        age_millis: u64::from(history.last - START) * PERIOD_MILLIS,
        step_millis: u64::from(step) * PERIOD_MILLIS,
    };
    let keys = Vec::from_iter(keys.iter().copied().map(Key));
    let now = u64::from(history.last) * PERIOD_MILLIS;
    let samples = Past(vec![Arc::new(history.clone())]).samples((&keys, &[figure]), now, range);
    let numbered = |(time, value)| (period_at(time) - START, value);
    samples.into_iter().rev().map(numbered).collect()
}

#[test]
fn level_is_unknown_before_its_first_report_and_while_it_is_not_reported() {
    let mut history = History::default();
    let levels: [&[(u64, u64)]; 6] = [&[], &[(7, 5)], &[(7, 5)], &[], &[(7, 0)], &[(7, 9)]];
    for (period, levels) in (START..).zip(levels) {
        record(&mut history, period, levels, Some(&[]));
    }
    let expected = [(1, 5), (2, 5), (4, 0), (5, 9)];
    assert_eq!(samples(&history, &[7], LEVEL, 1), expected);
    assert_eq!(samples(&history, &[8], LEVEL, 1), []);
}

#[test]
fn count_sums_all_increments_and_is_unknown_while_some_are_missing() {
    let mut history = History::default();
    record(&mut history, START, &[], Some(&[(7, 1), (8, 50), (7, 2)]));
    record(&mut history, START + 1, &[], None);
    record(&mut history, START + 2, &[], Some(&[(7, 4)]));
    record(&mut history, START + 3, &[], Some(&[]));
    assert_eq!(samples(&history, &[7], COUNT, 1), [(0, 3), (2, 7), (3, 7)]);
}

#[test]
fn skipped_periods_are_unknown_and_a_period_is_recorded_only_once() {
    let mut history = History::default();
    for (period, value) in [(0, 1), (0, 2), (3, 3), (2, 4)] {
        record(&mut history, START + period, &[(7, value)], Some(&[]));
    }
    assert_eq!(samples(&history, &[7], LEVEL, 1), [(0, 1), (3, 3)]);
}

#[test]
fn sum_keeps_its_past_when_a_series_is_added_and_is_unknown_if_one_is_missing() {
    let mut history = History::default();
    record(&mut history, START, &[(7, 1)], Some(&[]));
    record(&mut history, START + 1, &[(7, 1), (8, 10)], Some(&[]));
    record(&mut history, START + 2, &[(7, 1)], Some(&[]));
    assert_eq!(samples(&history, &[7, 8], LEVEL, 1), [(0, 1), (1, 11)]);
}

#[test]
fn every_sample_keeps_the_value_that_was_recorded() {
    let (mut history, mut truth) = (History::default(), Vec::new());
    let mut random = 1_u64;
    for at in 0..30 * MINUTE {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        match random >> 61 {
            0 if at > 0 => continue,
            1 => record(&mut history, START + at, &[], None),
            _ => {
                let value = (random >> 40) % 3;
                record(&mut history, START + at, &[(7, value)], None);
                truth.push((at, value));
            }
        }
        let mut kept = truth.clone();
        kept.retain(|(then, _)| then.is_multiple_of(MINUTE) || then + FINE >= at);
        assert_eq!(samples(&history, &[7], LEVEL, 1), kept, "{at}");
    }
}

#[test]
fn old_samples_are_kept_per_minute_and_expire_after_a_day() {
    let mut history = History::default();
    for at in 0..=60 * MINUTE {
        record(&mut history, START + at, &[], Some(&[(7, 1)]));
    }
    let thirds = [(0, 1), (240, 241), (480, 481), (720, 721)];
    assert_eq!(samples(&history, &[7], COUNT, 20 * MINUTE), thirds);
    assert!(history.points() <= 60 + FINE as usize);
    record(&mut history, START + KEPT + 61 * MINUTE, &[], Some(&[]));
    assert!(history.tracks.is_empty());
}

#[test]
fn longest_idle_series_makes_space_and_an_active_one_is_never_dropped() {
    let mut history = History::default();
    let many = Vec::from_iter((10..SERIES_MAX as u64 + 8).map(|key| (key, 1)));
    record(&mut history, START, &[(7, 1)], Some(&[(1, 1)]));
    record(&mut history, START + 1, &[(7, 1)], Some(&many));
    record(&mut history, START + 2, &[(7, 1)], Some(&[(2, 1)]));
    assert_eq!(samples(&history, &[1], COUNT, 1), []);
    assert_eq!(samples(&history, &[10], COUNT, 1), [(1, 1), (2, 1)]);
    let others = Vec::from_iter((0..2 * SERIES_MAX as u64).map(|it| (it + (1 << 32), 1)));
    record(&mut history, START + 3, &[(7, 1)], Some(&others));
    assert_eq!(history.tracks.len(), SERIES_MAX);
    assert_eq!(samples(&history, &[7], LEVEL, 1).len(), 4);
}

#[test]
fn many_changes_expire_the_oldest_samples_and_leave_the_others_unchanged() {
    let mut history = History::default();
    let many = Vec::from_iter((0..POINTS_MAX as u64 / 50).map(|key| (key, 1)));
    for at in 0..52 {
        record(&mut history, START + at, &[], Some(&many));
    }
    assert!(history.points() <= POINTS_MAX);
    let kept = Vec::from_iter((7..52).map(|at| (at, u64::from(at) + 1)));
    assert_eq!(samples(&history, &[7], COUNT, 1), kept);
}

#[test]
fn history_begins_again_when_the_clock_is_set_back() {
    let mut history = History::default();
    record(&mut history, START + 2 * MINUTE, &[(7, 1)], None);
    record(&mut history, START + 1, &[(7, 2)], None);
    assert_eq!(samples(&history, &[7], LEVEL, 1), [(1, 2)]);
}

#[test]
fn extract_has_the_same_recent_samples_after_it_was_sent() {
    let mut history = History::default();
    for at in 0..4 {
        record(&mut history, START + at, &[], Some(&[(7, 1), (8, 1)]));
    }
    let sent = history.extract(START + 2, Some(Key(7))).encode_to_vec();
    let received = History::decode(&sent[..]).expect("is readable");
    assert_eq!(samples(&received, &[7], COUNT, 1), [(2, 3), (3, 4)]);
    assert_eq!(samples(&received, &[8], COUNT, 1), []);
}

#[test]
fn range_ends_at_the_last_recorded_period_until_the_next_is_recorded() {
    let mut history = History::default();
    for at in 0..5 {
        record(&mut history, START + at, &[(7, at.into())], None);
    }
    let range = Range {
        age_millis: 2 * PERIOD_MILLIS,
        step_millis: PERIOD_MILLIS,
    };
    let now = u64::from(START + 5) * PERIOD_MILLIS + 100;
    let samples = Past(vec![Arc::new(history)]).samples((&[Key(7)], &[LEVEL]), now, range);
    assert_eq!(Vec::from_iter(samples.iter().map(|it| it.1)), [4, 3, 2]);
}
