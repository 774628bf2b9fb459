//! Shows, without a broker, that the accounting notices loss and multiplication, and that the
//! seeds cover every feature and operation.

use std::collections::{BTreeSet, HashSet};
use std::mem::discriminant;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;

use super::accounts::{Account, Discard, Finding, Published, body, number_in};
use super::bounds::{Disruption, Path};
use super::flow::Uris;
use super::plan::{FEATURE_GROUPS, OPERATIONS, Plan};
use crate::Context;

/// Messages 0 to 99 are confirmed, 100 is refused, and 101 has no answer.
fn published() -> Published {
    let mut published = Published::default();
    for number in published.begin_batch(102).take(101) {
        published.answer(number, number < 100);
    }
    published
}

fn account(numbers: impl IntoIterator<Item = u64>) -> Account {
    let mut account = Account::default();
    numbers.into_iter().for_each(|it| account.receive(it));
    account
}

fn expect(account: &Account, expected: &[Finding]) -> Result<()> {
    let mut found = account.shortfalls(&published());
    found.extend(account.surpluses(&published()));
    ensure!(found == expected, "found {found:?}, expected {expected:?}");
    Ok(())
}

pub(super) fn ledger_notices_lost_messages(_: &Context, _: &Runtime) -> Result<()> {
    expect(&account(0..100), &[])?;
    expect(&account(0..102), &[])?;

    // A duplicate of one message does not make up for the loss of another.
    let mut lossy = account((0..40).chain(43..99).chain([5]));
    lossy.allow(consumed().allowance(0..100, Disruption::crashes(1)));
    let missing = Finding::Missing(vec![40, 41, 42, 99]);
    ensure!(missing.to_string() == "confirmed but missing: 4 messages (40-42, 99)");
    expect(&lossy, &[missing])?;

    lossy.write_off(41..100);
    expect(&lossy, &[Finding::Missing(vec![40])])
}

pub(super) fn ledger_accepts_only_configured_and_counted_discards(
    _: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut account = account((0..100).filter(|it| ![10, 20, 21, 90].contains(it)));
    account.discard = Some(Discard {
        reason: "expired",
        applies: |number| number.is_multiple_of(10),
    });
    account.set_counted(0..50, Some(1));
    let uncounted = Finding::Uncounted {
        numbers: vec![10, 20],
        counted: 1,
    };
    expect(&account, &[Finding::Missing(vec![21]), uncounted])?;

    // A high count does not explain a message that the configuration does not discard.
    account.set_counted(0..50, Some(3));
    expect(&account, &[Finding::Missing(vec![21])])?;
    account.receive(21);
    expect(&account, &[])
}

fn consumed() -> Path {
    Path {
        is_consumed: true,
        ..Path::default()
    }
}

pub(super) fn ledger_notices_duplicates_beyond_the_bound(_: &Context, _: &Runtime) -> Result<()> {
    let check = |path: Path, disruption, repeated: &[u64], beyond: &[u64]| {
        let mut account = account((0..100).chain(repeated.iter().copied()));
        account.allow(path.allowance(50..100, disruption));
        let finding = Finding::Multiplied {
            numbers: beyond.to_vec(),
            excess: beyond.len() as u64,
        };
        let expected = (!beyond.is_empty()).then_some(finding);
        expect(&account, expected.as_slice())
    };
    let (restart, crash) = (Disruption::graceful(1), Disruption::crashes(1));
    let in_flight = Vec::from_iter(50..100);

    // A consumer that loses its connection gets at most its prefetched messages again.
    check(consumed(), restart, &in_flight[..5], &[])?;
    check(consumed(), restart, &in_flight[..6], &[55])?;
    // A crash can repeat every message in flight, but no older one, and none without limit.
    check(consumed(), crash, &in_flight, &[])?;
    check(consumed(), crash, &[49], &[49])?;
    check(consumed(), crash, &[60; 12], &[60])?;

    // A dead letter arrives exactly once, unless it was moving during a backup.
    let dead_letters = Path {
        is_rerouted: true,
        ..Path::default()
    };
    let restore = Disruption {
        is_restore: true,
        ..crash
    };
    check(dead_letters, crash, &[60], &[60])?;
    check(dead_letters, restore, &[60], &[])?;
    check(Path::default(), restore, &[60], &[60])?;

    // Three lost connections, of which two are unplanned, repeat three windows of a link.
    let link = Path {
        link_prefetch: Some(9),
        ..Path::default()
    };
    check(link, restart, &in_flight[..31], &[80])
}

pub(super) fn ledger_notices_corrupt_and_unknown_messages(_: &Context, _: &Runtime) -> Result<()> {
    let intact = body("orders", 96);
    ensure!(number_in("orders", &intact) == Some(96));
    ensure!(number_in("bills", &intact).is_none());
    ensure!(number_in("orders", &intact[..intact.len() - 1]).is_none());

    let mut account = account(0..103);
    account.receive_corrupt(b"bills:1;");
    let corrupt = Finding::Corrupt(vec!["bills:1;".to_owned()]);
    expect(&account, &[Finding::NeverPublished(vec![102]), corrupt])
}

pub(super) fn ledger_notices_messages_that_their_group_has_overtaken(
    _: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut account = Account::new(None, Some(|number| number % 2));
    // Message 101 is unconfirmed, and 1 belongs to another group than 0.
    for number in [101, 1, 0, 4, 2, 3].into_iter().chain(5..100) {
        account.receive(number);
    }
    expect(&account, &[Finding::Overtaken(vec![2])])?;
    account.receive(50);
    let path = Path {
        is_consumed: true,
        ..Path::default()
    };
    account.allow(path.allowance(0..100, Disruption::graceful(1)));
    expect(&account, &[Finding::Overtaken(vec![2, 50])])?;
    account.allow(path.allowance(0..100, Disruption::crashes(1)));
    expect(&account, &[Finding::Overtaken(vec![2])])
}

pub(super) fn ledger_plans_are_repeatable_and_cover_all_features_and_operations(
    _: &Context,
    _: &Runtime,
) -> Result<()> {
    let uris = Uris::default();
    let (mut features, mut operations) = (BTreeSet::new(), HashSet::new());
    for seed in 1..=super::SEEDS {
        let plan = Plan::new(seed, &uris);
        ensure!(plan.to_string() == Plan::new(seed, &uris).to_string());
        features.extend(plan.flows.iter().map(|it| it.name));
        operations.extend(plan.operations.iter().map(discriminant));
    }
    let defined: usize = FEATURE_GROUPS.iter().map(|it| it.0.len()).sum();
    ensure!(features.len() == defined, "only {features:?}");
    let kinds = OPERATIONS.len() + super::plan::DEVICE_OPERATION_KINDS;
    ensure!(operations.len() == kinds, "only {operations:?}");
    Ok(())
}
