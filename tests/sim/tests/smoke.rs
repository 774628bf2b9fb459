//! The simulator seeds of `cargo quick-test`. The runs are short, because it does not optimise.

use warren_sim::trace::Trace;
use warren_sim::{cluster, world};

#[test]
fn node_keeps_its_invariants_and_most_runs_confirm_messages() {
    let busy = (1..=8).filter(|&seed| {
        let report = world::run(seed, 5_000, Trace::new(false));
        assert_eq!(report.violations, [], "seed {seed}");
        report.stats.confirmed > 0 && report.stats.delivered > 0
    });
    assert!(busy.count() > 4);
}

#[test]
fn cluster_keeps_its_invariants() {
    // A short run can end before its first delivery, and any change of timing can cause that.
    let has_delivered = (3..=7).any(|seed| {
        let report = cluster::run(seed, 500, Trace::new(false));
        assert_eq!(report.violations, [], "seed {seed}");
        report.stats.delivered > 0
    });
    assert!(has_delivered);
}
