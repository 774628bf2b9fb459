//! Three nodes exchange their reports while one node or one link keeps failing.

use super::*;

/// A node's id is its position.
struct Nodes {
    all: [Peers; 3],
    now: Instant,
}

/// A node that is linked with the two others.
fn started(node: u64, incarnation: u64) -> Peers {
    let mut peers = Peers::new(NodeId(node), Incarnation(incarnation));
    for other in (0..3).filter(|it| *it != node) {
        peers.set_link(NodeId(other), true);
    }
    peers
}

impl Peers {
    fn poorly_linked(&self) -> Option<NodeId> {
        (0..3).map(NodeId).find(|it| self.is_poorly_linked(*it))
    }

    fn note_failed_link(&mut self, node: NodeId) {
        let now = self.now;
        let history = self.peer(node).history.as_mut();
        history.expect("has reported").note_failed_link(now);
    }
}

impl Nodes {
    fn new() -> Self {
        let mut nodes = Self {
            all: [0, 1, 2].map(|it| started(it, 1)),
            now: Instant(0),
        };
        nodes.work(20);
        nodes
    }

    fn pass(&mut self, seconds: u64, running: &[usize], broken_links: &[[usize; 2]]) {
        for _ in 0..4 * seconds {
            self.now = self.now.plus_millis(250);
            for &at in running {
                self.all[at].advance(self.now);
            }
            for &from in running {
                let is_due = self.all[from].review_verdicts(&(0..3).map(NodeId).collect());
                let (sender, report) = (NodeId(from as u64), self.all[from].report().clone());
                for &to in running {
                    if to != from && !broken_links.contains(&[from.min(to), from.max(to)]) {
                        let receiver = &mut self.all[to];
                        receiver.peer(sender).heard_at = receiver.now;
                        if is_due {
                            receiver.receive_report(sender, report.clone());
                        }
                    }
                }
            }
        }
    }

    fn work(&mut self, seconds: u64) {
        self.pass(seconds, &[0, 1, 2], &[]);
    }

    /// Replaces the process of node 2.
    fn restart(&mut self, down_seconds: u64) {
        self.pass(down_seconds, &[0, 1], &[]);
        self.all[2] = started(2, self.all[2].report().incarnation.0 + 1);
    }

    /// The id, crashes and silences of each unsteady node. All nodes must agree.
    fn unsteady(&self) -> Vec<(u64, u8, u8)> {
        let first = self.all[0].verdicts.unsteady();
        assert!(self.all.iter().all(|it| it.verdicts.unsteady() == first));
        first
            .iter()
            .map(|(node, it)| (node.0, it.crashes, it.silences))
            .collect()
    }
}

#[test]
fn third_crash_makes_a_node_unsteady_for_longer_than_it_ran_between_crashes() {
    for (down, up, probation) in [(0, 3, 60), (10, 100, 200), (300, 20, 60), (5, 280, 300)] {
        let mut nodes = Nodes::new();
        for _ in 0..2 {
            nodes.restart(down);
            nodes.work(up);
            assert_eq!(nodes.unsteady(), []);
        }
        nodes.restart(down);
        nodes.work(probation - 3);
        assert_eq!(nodes.unsteady(), [(2, 3, 0)]);
        nodes.work(6);
        assert_eq!(nodes.unsteady(), []);
    }
}

#[test]
fn graceful_restarts_and_rare_crashes_do_not_count() {
    for (is_graceful, up) in [(true, 15), (false, 500)] {
        let mut nodes = Nodes::new();
        for _ in 0..4 {
            if is_graceful {
                nodes.all[2].announce_stop();
            }
            nodes.work(up);
            nodes.restart(5);
            nodes.work(3);
            assert_eq!(nodes.unsteady(), []);
        }
    }
}

#[test]
fn only_the_node_that_pauses_or_loses_packets_is_blamed() {
    let repeat = |running: &[usize], broken_links: &[[usize; 2]]| {
        let mut nodes = Nodes::new();
        for _ in 0..4 {
            nodes.pass(4, running, broken_links);
            nodes.work(4);
        }
        nodes.unsteady()
    };
    assert_eq!(repeat(&[0, 1], &[]), [(2, 0, 4)]);
    assert_eq!(repeat(&[0, 1, 2], &[[0, 2], [1, 2]]), [(2, 0, 4)]);
    assert_eq!(repeat(&[0, 1, 2], &[[1, 2]]), [], "one link flaps");
    assert_eq!(repeat(&[], &[]), [], "all nodes pause together");
}

#[test]
fn peer_is_missed_only_if_other_nodes_hear_it() {
    let mut nodes = Nodes::new();
    nodes.pass(4, &[0, 1, 2], &[[1, 2]]);
    let missed = nodes.all.each_ref().map(Peers::missed_peer);
    assert_eq!(missed, [None, Some(NodeId(2)), Some(NodeId(1))]);
    nodes.pass(4, &[0, 1], &[]);
    assert_eq!(nodes.all[1].missed_peer(), None);
}

#[test]
fn witness_of_a_silence_counts_only_after_it_has_been_heard_for_a_while() {
    let mut nodes = Nodes::new();
    let mut counts_after = |seconds, broken_links: &[[usize; 2]]| {
        nodes.pass(seconds, &[0, 1], broken_links);
        nodes.all[0].witnesses_silence(NodeId(1), NodeId(2))
    };
    assert!(!counts_after(1, &[]));
    assert!(counts_after(3, &[]));
    assert!(!counts_after(3, &[[0, 1]]));
    assert!(!counts_after(1, &[]));
    assert!(counts_after(2, &[]));
}

#[test]
fn node_is_poorly_linked_only_while_more_links_fail_at_it_than_at_any_other() {
    let mut nodes = Nodes::new();
    for (one, other, expected) in [(0, 2, None), (1, 2, Some(NodeId(2))), (0, 1, None)] {
        nodes.all[one].note_failed_link(NodeId(other as u64));
        nodes.all[other].note_failed_link(NodeId(one as u64));
        nodes.work(2);
        assert!(nodes.all.iter().all(|it| it.poorly_linked() == expected));
    }
    nodes.work(30);
    assert!(nodes.all.iter().all(|it| it.report().peers.is_empty()));
}

#[test]
fn failed_link_is_doubted_after_a_restart_whichever_end_has_seen_it_fail() {
    for (witness, peer) in [(1, 2), (2, 1)] {
        let mut nodes = Nodes::new();
        nodes.all[witness].note_failed_link(NodeId(peer));
        nodes.work(2);
        nodes.restart(1);
        nodes.work(2);
        assert!(nodes.all[1].doubts_link(NodeId(2)));
        assert!(!nodes.all[0].doubts_link(NodeId(2)));
        nodes.work(30);
        assert!(!nodes.all[1].doubts_link(NodeId(2)));
    }
}

#[test]
fn node_that_loses_packets_on_most_links_at_once_needs_no_witness() {
    let mut nodes = Nodes::new();
    let members = BTreeSet::from_iter((0..3).map(NodeId));
    let peers = [NodeId(0), NodeId(1)];
    for peer in peers {
        nodes.all[2].note_lossy_links(&[peer], &members);
        nodes.work(2);
        assert!(nodes.all[2].report().peers.is_empty());
    }
    nodes.all[2].note_lossy_links(&peers, &members);
    nodes.all[2].judge(&members);
    assert!(nodes.all[2].is_poorly_linked(NodeId(2)));
    assert!(peers.iter().all(|it| nodes.all[2].doubts_link(*it)));
    nodes.work(2);
    assert!(nodes.all.iter().all(|it| it.is_poorly_linked(NodeId(2))));
    nodes.work(30);
    assert!(nodes.all.iter().all(|it| it.poorly_linked().is_none()));
}

#[test]
fn loss_between_healthy_nodes_does_not_clear_a_poorly_linked_one() {
    let mut nodes = Nodes::new();
    let members = BTreeSet::from_iter((0..3).map(NodeId));
    nodes.all[0].note_failed_link(NodeId(2));
    nodes.all[1].note_failed_link(NodeId(2));
    nodes.work(2);
    nodes.all[0].note_lossy_links(&[NodeId(1), NodeId(2)], &members);
    nodes.work(2);
    assert!(nodes.all.iter().all(|it| it.is_poorly_linked(NodeId(2))));
    assert!(!nodes.all[0].doubts_link(NodeId(1)));
}

#[test]
fn loss_towards_a_peer_counts_if_its_other_link_has_failed() {
    let mut nodes = Nodes::new();
    let members = BTreeSet::from_iter((0..3).map(NodeId));
    nodes.all[0].note_failed_link(NodeId(2));
    nodes.work(2);
    assert!(nodes.all.iter().all(|it| it.poorly_linked().is_none()));
    nodes.all[1].note_lossy_links(&[NodeId(2)], &members);
    nodes.work(2);
    assert!(nodes.all.iter().all(|it| it.is_poorly_linked(NodeId(2))));
}

#[test]
fn peer_is_down_a_timeout_after_its_last_packet_or_its_last_route() {
    let (node, at) = (NodeId(2), |millis| Instant(0).plus_millis(millis));
    let millis_until_down = |peers: &mut Peers, from: u64, is_heard: bool| {
        (0..).step_by(100).find(|millis| {
            peers.advance(at(from + millis));
            if is_heard {
                peers.peer(node).heard_at = peers.now;
            }
            peers.is_down(node)
        })
    };
    let mut peers = Peers::new(NodeId(1), Incarnation(1));
    assert_eq!(millis_until_down(&mut peers, 0, false), Some(2_000));
    peers.set_link(node, true);
    assert_eq!(millis_until_down(&mut peers, 2_000, false), Some(2_000));
    peers.set_link(node, false);
    assert!(
        peers.is_down(node),
        "the end of its link is no sign of life"
    );
    assert_eq!(millis_until_down(&mut peers, 4_000, true), Some(2_000));
}

#[test]
fn pause_of_this_node_makes_no_peer_suspected() {
    let mut peers = started(0, 1);
    peers.advance(Instant(0));
    peers.advance(Instant(0).plus_millis(60_000));
    assert!(peers.is_responsive(NodeId(1)));
}
