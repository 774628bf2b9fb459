//! Tests what the checker learns of a restart of the whole cluster.

use super::{Cluster, RunOptions};
use crate::checker::{Known, Names};
use crate::client::is_passing;
use crate::node::Phase;
use crate::rng::Rng;
use crate::trace::Trace;

const CLIENT: u32 = 1_001;
const START_MICROS: u64 = 20_000_000;

/// The node could crash after its deletion has committed, and would then never finish its startup.
#[test]
fn binding_to_a_transient_exchange_is_uncertain_once_its_deletion_is_proposed() {
    let mut rng = Rng::new(1);
    let options = RunOptions {
        nodes: 3,
        ..RunOptions::draw(&mut rng.fork())
    };
    let mut cluster = Cluster::with_options(1, options, rng, Trace::new(false));
    cluster.places.clear();
    cluster.form();
    assert!(is_passing(CLIENT));
    let bound = Names {
        queue: Known::Present,
        binding: Known::Present,
    };
    cluster.checker.set_names(CLIENT, 0, bound);

    (0..3).for_each(|at| cluster.crash(at));
    (0..3).for_each(|at| cluster.start(at));
    let has_proposed = |cluster: &mut Cluster| {
        let mut nodes = cluster.hosts.iter().filter_map(|host| host.node.as_ref());
        nodes.any(|node| node.phase() == Phase::Defining)
    };
    assert!(cluster.run_rounds_until(START_MICROS, has_proposed));
    assert!(cluster.any_serving().is_none());
    assert_eq!(cluster.checker.names(CLIENT, 0).binding, Known::Unknown);
}
