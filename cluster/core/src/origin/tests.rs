//! Tests of numbering, merging and resending an origin's batches.

use super::*;

fn origin() -> Origin<u32> {
    Origin::new(Options {
        node: NodeId(9),
        incarnation: Incarnation(5),
        pending_bytes_limit: 200,
        resend_after_millis: 100,
        queues_large_entries: true,
    })
}

fn at(millis: u64) -> Now {
    Now {
        mono: Instant(millis * 1000),
        wall: Time(millis),
    }
}

/// A batch that gets an entry of its own.
fn batch(text: &[u8]) -> Batch {
    let mut batch = Batch::of(text);
    batch.forbid_merging();
    batch
}

fn answered(tickets: Option<Tickets<u32>>) -> Option<Vec<u32>> {
    tickets.map(|tickets| tickets.into_iter().collect())
}

fn sent(origin: &mut Origin<u32>, now: Now) -> Vec<(Kind, u64, u64, u64)> {
    let entries = std::iter::from_fn(|| origin.next_entry(now, now.wall, usize::MAX));
    let header = |entry: Bytes| Header::decode(&entry).expect("sealed");
    let short = |it: Header| (it.kind, it.origin.0, it.seq.0, it.acked_below.0);
    entries.map(header).map(short).collect()
}

#[test]
fn timeout_is_short_only_while_the_origin_is_urgent() {
    let mut origin = Origin::new(Options {
        resend_after_millis: 10_000,
        ..origin().options
    });
    assert!(origin.push(batch(b"a"), 1));
    assert_eq!(sent(&mut origin, at(0)).len(), 1);
    origin.set_urgent(true);
    assert_eq!(origin.deadline(), Some(at(LATE_MILLIS).mono));
    origin.set_urgent(false);
    assert_eq!(origin.deadline(), Some(at(10_000).mono));
}

#[test]
fn first_batch_opens_the_origin_and_batches_are_then_numbered() {
    let mut origin = origin();
    assert!(origin.push(batch(b"a"), 1));
    assert!(origin.push(batch(b"b"), 2));
    assert_eq!(sent(&mut origin, at(0)), [(Kind::Open, 9, 5, 0)]);
    origin.opened(OriginId(6), Incarnation(4));
    assert!(
        sent(&mut origin, at(0)).is_empty(),
        "an earlier incarnation's origin is ignored"
    );
    origin.opened(OriginId(7), Incarnation(5));
    let both = [(Kind::Numbered, 7, 1, 1), (Kind::Numbered, 7, 2, 1)];
    assert_eq!(sent(&mut origin, at(0)), both);
    assert_eq!(
        answered(origin.outcome(OriginId(7), Seq(1), at(1))),
        Some(vec![1])
    );
    assert_eq!(answered(origin.outcome(OriginId(7), Seq(1), at(1))), None);
    assert_eq!(
        answered(origin.outcome(OriginId(7), Seq(2), at(1))),
        Some(vec![2])
    );
    assert_eq!(origin.bytes(), 0);
    assert!(origin.push(batch(b"c"), 3));
    assert_eq!(sent(&mut origin, at(2)), [(Kind::Numbered, 7, 3, 3)]);
}

#[test]
fn batch_without_an_outcome_is_resent_with_backoff() {
    let mut origin = origin();
    assert_eq!(origin.deadline(), None);
    assert!(origin.push(batch(b"a"), 1));
    let open = [(Kind::Open, 9, 5, 0)];
    assert_eq!(sent(&mut origin, at(0)), open);
    origin.expire(at(99).mono);
    assert!(sent(&mut origin, at(99)).is_empty());
    origin.expire(at(100).mono);
    assert_eq!(sent(&mut origin, at(100)), open);
    assert_eq!(origin.deadline(), Some(at(300).mono));
    origin.opened(OriginId(7), Incarnation(5));
    let batch = [(Kind::Numbered, 7, 1, 1)];
    assert_eq!(sent(&mut origin, at(300)), batch);
    origin.resend_all();
    assert_eq!(sent(&mut origin, at(301)), batch);
}

#[test]
fn batch_resent_after_a_gap_acknowledges_the_earlier_outcomes() {
    let mut origin = origin();
    for ticket in 1..=3 {
        assert!(origin.push(batch(b"a"), ticket));
    }
    sent(&mut origin, at(0));
    origin.opened(OriginId(7), Incarnation(5));
    assert_eq!(sent(&mut origin, at(0)).len(), 3);
    assert!(origin.outcome(OriginId(7), Seq(1), at(1)).is_some());
    origin.gap(OriginId(7));
    let rest = [(Kind::Numbered, 7, 2, 2), (Kind::Numbered, 7, 3, 1)];
    assert_eq!(sent(&mut origin, at(2)), rest);
}

#[test]
fn reconnection_resets_the_backoff() {
    let mut origin = origin();
    assert!(origin.push(batch(b"a"), 1));
    let mut now = 0;
    for wait in [100, 200, 400, 400, 400] {
        assert_eq!(sent(&mut origin, at(now)).len(), 1);
        assert_eq!(origin.deadline(), Some(at(now + wait).mono));
        now += wait;
        origin.expire(at(now).mono);
    }
    origin.resend_all();
    assert_eq!(sent(&mut origin, at(now)).len(), 1);
    assert_eq!(origin.deadline(), Some(at(now + 100).mono));
}

#[test]
fn large_entry_waits_for_its_turn_and_delays_later_batches() {
    let mut origin = origin();
    origin.options.pending_bytes_limit = usize::MAX;
    origin.opened(OriginId(7), Incarnation(5));
    let large = vec![0; LARGE_BYTES];
    for (ticket, bytes) in [b"a", &large[..], &large[..], b"b"].into_iter().enumerate() {
        assert!(origin.push(batch(bytes), ticket as u32));
    }
    assert_eq!(sent(&mut origin, at(0)).len(), 1);
    for seq in [2, 3] {
        assert_eq!(origin.large(), LargeEntryState::Waiting { followed: true });
        origin.release_large_entry();
        assert_eq!(origin.large(), LargeEntryState::Released);
        let more = 1 + usize::from(seq == 3);
        assert_eq!(sent(&mut origin, at(0)).len(), more);
        assert_eq!(origin.large(), LargeEntryState::Released, "it is in flight");
        if seq == 2 {
            assert!(origin.outcome(OriginId(7), Seq(1), at(1)).is_some());
        }
        assert!(origin.outcome(OriginId(7), Seq(seq), at(1)).is_some());
    }
    assert_eq!(origin.large(), LargeEntryState::None);
}

#[test]
fn window_delays_all_entries_except_the_first() {
    let mut origin = origin();
    assert!(origin.push(batch(b"a"), 1));
    assert!(origin.push(batch(b"b"), 2));
    sent(&mut origin, at(0));
    origin.opened(OriginId(7), Incarnation(5));
    assert!(origin.next_entry(at(0), Time(0), 1).is_some());
    assert_eq!(origin.next_entry(at(0), Time(0), 1), None);
    assert_eq!(
        answered(origin.outcome(OriginId(7), Seq(1), at(1))),
        Some(vec![1])
    );
    assert!(origin.next_entry(at(1), Time(0), 1).is_some());
}

#[test]
fn batches_in_flight_are_not_resent_after_their_origin_is_closed() {
    let mut origin = origin();
    assert!(origin.push(batch(b"a"), 1));
    sent(&mut origin, at(0));
    origin.opened(OriginId(7), Incarnation(5));
    sent(&mut origin, at(0));
    assert!(origin.closed(OriginId(6)).is_empty(), "not ours");
    assert_eq!(origin.closed(OriginId(7)), [1]);
    assert_eq!(origin.bytes(), 0);
    assert!(origin.push(batch(b"b"), 2));
    assert_eq!(sent(&mut origin, at(1)), [(Kind::Open, 9, 5, 0)]);
    origin.opened(OriginId(7), Incarnation(5));
    assert!(
        sent(&mut origin, at(2)).is_empty(),
        "a late notification is ignored"
    );
    origin.opened(OriginId(8), Incarnation(5));
    assert_eq!(sent(&mut origin, at(2)), [(Kind::Numbered, 8, 1, 1)]);
    origin.opened(OriginId(9), Incarnation(5));
    assert_eq!(answered(origin.outcome(OriginId(7), Seq(1), at(3))), None);
    assert_eq!(
        answered(origin.outcome(OriginId(8), Seq(1), at(3))),
        Some(vec![2])
    );
}

#[test]
fn small_batches_that_wait_share_an_entry_and_its_outcome() {
    let mut origin = origin();
    origin.options.pending_bytes_limit = 1 << 20;
    let push = |origin: &mut Origin<u32>, ticket, bytes| {
        assert!(origin.push(Batch::of(&vec![0; bytes]), ticket));
    };
    push(&mut origin, 1, 10);
    push(&mut origin, 2, 10);
    sent(&mut origin, at(0));
    origin.opened(OriginId(7), Incarnation(5));
    let entry = |seq| (Kind::Numbered, 7, seq, 1);
    assert_eq!(sent(&mut origin, at(0)), [entry(1)]);
    assert_eq!(origin.bytes(), 20 + HEADER_BYTES);
    push(&mut origin, 3, 10);
    assert_eq!(sent(&mut origin, at(0)), [entry(2)]);
    // With two entries in flight, small batches wait to be merged. A large batch is not merged.
    push(&mut origin, 4, 10);
    push(&mut origin, 5, 10);
    assert_eq!(sent(&mut origin, at(0)), []);
    push(&mut origin, 6, 65_530);
    push(&mut origin, 7, 10);
    assert_eq!(sent(&mut origin, at(0)), [entry(3), entry(4)]);
    assert_eq!(sent(&mut origin, at(0)), []);
    // A retransmission repeats the same entries, without merging them further.
    origin.resend_all();
    let again = [entry(1), entry(2), entry(3), entry(4)];
    assert_eq!(sent(&mut origin, at(0)), again);
    for (seq, tickets) in [(1, vec![1, 2]), (2, vec![3]), (3, vec![4, 5])] {
        let outcome = origin.outcome(OriginId(7), Seq(seq), at(1));
        assert_eq!(answered(outcome), Some(tickets));
    }
    assert_eq!(sent(&mut origin, at(1)), [(Kind::Numbered, 7, 5, 4)]);
    let outcome = origin.outcome(OriginId(7), Seq(4), at(1));
    assert_eq!(answered(outcome), Some(vec![6]));
    push(&mut origin, 8, 10);
    assert_eq!(origin.abandon(), [7, 8]);
    assert_eq!((origin.bytes(), origin.waiting_bytes), (0, 0));
}

/// Seed 73 of the simulator with streams: only two such entries were sent per round trip.
#[test]
fn batches_between_unmergeable_ones_do_not_wait_to_be_merged() {
    let mut origin = origin();
    origin.options.pending_bytes_limit = 1 << 20;
    origin.opened(OriginId(7), Incarnation(5));
    for ticket in 0..9 {
        let mut batch = Batch::of(b"a");
        if ticket % 2 == 1 {
            batch.forbid_merging();
        }
        assert!(origin.push(batch, ticket));
    }
    assert_eq!(sent(&mut origin, at(0)).len(), 8);
    assert_eq!(origin.waiting.len(), 1, "the last batch can still grow");
}

#[test]
fn batch_beyond_the_byte_limit_is_refused_unless_it_is_the_only_one() {
    let mut origin = origin();
    assert!(origin.push(batch(&[0; 500]), 1));
    assert!(!origin.push(batch(b"b"), 2));
    origin.opened(OriginId(7), Incarnation(5));
    sent(&mut origin, at(0));
    assert_eq!(
        answered(origin.outcome(OriginId(7), Seq(1), at(0))),
        Some(vec![1])
    );
    assert!(origin.push(batch(b"b"), 2));
}

#[test]
fn repeated_reports_of_a_gap_resend_once_and_shorten_the_timeout() {
    let mut origin = origin();
    origin.opened(OriginId(7), Incarnation(5));
    assert!(origin.push(batch(b"a"), 1));
    for expected in [1, 1, 0, 0] {
        assert_eq!(sent(&mut origin, at(0)).len(), expected);
        origin.gap(OriginId(7));
    }
    assert_eq!(origin.deadline(), Some(at(QUICK_RETRY_MILLIS).mono));
}

#[test]
fn batch_whose_outcome_arrived_out_of_order_is_resent_soon() {
    let mut origin = origin();
    origin.timeout_millis = 10_000;
    origin.opened(OriginId(7), Incarnation(5));
    assert!(origin.push(batch(b"a"), 1) && origin.push(batch(b"b"), 2));
    assert_eq!(sent(&mut origin, at(0)).len(), 2);
    assert!(origin.outcome(OriginId(7), Seq(2), at(0)).is_none());
    assert!(origin.outcome(OriginId(7), Seq(1), at(0)).is_some());
    let now = at(QUICK_RETRY_MILLIS);
    origin.expire(now.mono);
    assert_eq!(sent(&mut origin, now), [(Kind::Numbered, 7, 2, 1)]);
    assert_eq!(origin.deadline(), Some(now.mono.plus_millis(20_000)));
}

#[test]
fn more_small_entries_are_in_flight_to_a_distant_leader() {
    for (scale, expected) in [(1, [1, 1, 0]), (2, [1, 1, 1])] {
        let mut origin = origin();
        origin.set_window_scale(scale);
        origin.opened(OriginId(7), Incarnation(5));
        let counts = [1, 2, 3].map(|ticket| {
            assert!(origin.push(Batch::of(b"a"), ticket));
            sent(&mut origin, at(0)).len()
        });
        assert_eq!(counts, expected);
    }
}
