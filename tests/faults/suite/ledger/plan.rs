//! Derives a plan from a seed: the size of the cluster, its flows, and the operations to apply.

use std::fmt;

use super::features::{FEATURES, Feature};
use super::flow::{Builder, Flow, Uris};
use super::{amqp10, groups, mqtt, services, stomp, stream_protocol};
use crate::seed::Seed;

pub(super) const AMQP_FLOWS: usize = 6;
/// The features of each protocol, of groups and of services, and how many a seed draws.
pub(super) const FEATURE_GROUPS: [(&[(&str, Feature)], usize); 7] = [
    (FEATURES, AMQP_FLOWS),
    (mqtt::FEATURES, 1),
    (stomp::FEATURES, 1),
    (amqp10::FEATURES, 1),
    (groups::FEATURES, 1),
    (stream_protocol::FEATURES, 1),
    (services::FEATURES, 1),
];
const OPERATIONS_PER_SEED: usize = 3;

/// A `node` is an index into the members of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    RollingRestart,
    /// Stops or kills all nodes, and starts them again.
    FullRestart {
        is_crash: bool,
    },
    /// Kills a node, and starts it again, possibly only after its links have moved.
    Kill {
        node: usize,
        awaits_failover: bool,
    },
    Drain {
        node: usize,
    },
    Resize {
        nodes: usize,
    },
    ReplaceDisk {
        node: usize,
    },
    /// Loses two of three nodes permanently.
    Recover,
    /// Creates and verifies a message backup.
    Backup,
    /// Creates a message backup, loses the whole cluster, and restores it into a new one.
    Restore {
        nodes: usize,
    },
    /// Migrates to a new cluster, whose first node can be killed meanwhile.
    Migrate {
        nodes: usize,
        has_crash: bool,
    },
    /// Changes policies and the definitions of links.
    Reconfigure,
    RestartRemote {
        is_crash: bool,
    },
    /// Denies the MQTT sessions their subscriptions for a while.
    MistypePermission {
        is_for_topics: bool,
    },
    /// An operator closes the connections of the MQTT sessions.
    DisconnectDevices,
    BanDevices,
}

/// A seed has one of these in addition. They do not change the draws of the other operations.
const DEVICE_OPERATIONS: [Option<Operation>; 6] = [
    None,
    None,
    Some(Operation::MistypePermission {
        is_for_topics: true,
    }),
    Some(Operation::MistypePermission {
        is_for_topics: false,
    }),
    Some(Operation::DisconnectDevices),
    Some(Operation::BanDevices),
];
pub(super) const DEVICE_OPERATION_KINDS: usize = 3;

/// Returns `None` if a cluster of this size does not allow the operation.
type Draw = fn(&mut Seed, usize) -> Option<Operation>;

/// Each operation with its weight.
pub(super) const OPERATIONS: &[(usize, Draw)] = &[
    (3, |_, _| Some(Operation::RollingRestart)),
    (2, |seed, _| {
        let is_crash = seed.one_in(2);
        Some(Operation::FullRestart { is_crash })
    }),
    (4, |seed, size| {
        Some(Operation::Kill {
            node: seed.below(size),
            awaits_failover: size > 1 && seed.one_in(2),
        })
    }),
    (2, |seed, size| {
        let node = seed.below(size);
        (size > 1).then_some(Operation::Drain { node })
    }),
    (3, |seed, size| {
        let nodes = seed.choose(&[1, 3, 4]);
        (nodes != size).then_some(Operation::Resize { nodes })
    }),
    (2, |seed, size| {
        let node = seed.below(size);
        (size > 1).then_some(Operation::ReplaceDisk { node })
    }),
    (4, |_, size| (size == 3).then_some(Operation::Recover)),
    (1, |_, _| Some(Operation::Backup)),
    (3, |seed, _| {
        let nodes = seed.choose(&[1, 1, 3]);
        Some(Operation::Restore { nodes })
    }),
    (3, |seed, _| {
        Some(Operation::Migrate {
            nodes: seed.choose(&[1, 1, 3]),
            has_crash: seed.one_in(3),
        })
    }),
    (2, |_, _| Some(Operation::Reconfigure)),
    (2, |seed, _| {
        let is_crash = seed.one_in(2);
        Some(Operation::RestartRemote { is_crash })
    }),
];

impl Operation {
    fn size_after(self, size: usize) -> usize {
        match self {
            Self::Resize { nodes } | Self::Restore { nodes } | Self::Migrate { nodes, .. } => nodes,
            Self::Recover => 1,
            _ => size,
        }
    }

    fn suits(self, flow: &Flow) -> bool {
        match self {
            Self::Restore { .. } => flow.can_restore,
            Self::Migrate { .. } => flow.can_migrate,
            _ if self.is_for_devices() => {
                !flow.sessions.is_empty() || mqtt::FEATURES.iter().all(|it| it.0 != flow.name)
            }
            _ => true,
        }
    }

    pub(super) fn is_for_devices(self) -> bool {
        matches!(
            self,
            Self::MistypePermission { .. } | Self::DisconnectDevices | Self::BanDevices
        )
    }
}

pub(super) struct Plan {
    pub(super) nodes: usize,
    pub(super) operations: Vec<Operation>,
    pub(super) flows: Vec<Flow>,
}

impl Plan {
    pub(super) fn new(seed: u64, uris: &Uris) -> Self {
        let (mut seed, mut other) = (Seed::new(seed), Seed::new(!seed));
        let nodes = seed.choose(&[1, 3, 3]);
        let mut operations = draw_operations(&mut seed, nodes);
        let for_devices = other.choose(&DEVICE_OPERATIONS);
        if let Some(operation) = for_devices {
            operations.insert(other.below(OPERATIONS_PER_SEED + 1), operation);
        }
        let suits = |flow: &Flow| operations.iter().all(|it| it.suits(flow));
        let mut flows = draw_flows(&mut seed, uris, &FEATURE_GROUPS, suits);
        for flow in flows.iter_mut().filter(|it| !it.sessions.is_empty()) {
            flow.outlets[0].path.is_consumed |= for_devices.is_some();
        }
        Self {
            nodes,
            operations,
            flows,
        }
    }
}

pub(super) fn draw_flows(
    seed: &mut Seed,
    uris: &Uris,
    groups: &[(&[(&'static str, Feature)], usize)],
    suits: impl Fn(&Flow) -> bool,
) -> Vec<Flow> {
    let mut flows = Vec::new();
    for (features, count) in groups {
        let mut features = features.to_vec();
        let end = flows.len() + count;
        while flows.len() < end {
            let (name, define) = features.swap_remove(seed.below(features.len()));
            let mut builder = Builder::new(name, seed, uris);
            define(&mut builder);
            if suits(&builder.flow) {
                flows.push(builder.flow);
            }
        }
    }
    flows
}

/// Removes the flows that release 0.4.0 cannot run.
pub(super) fn omit_flows_after_0_4(flows: &mut Vec<Flow>) {
    let newer = [groups::FEATURES, stream_protocol::FEATURES].concat();
    flows.retain(|flow| newer.iter().all(|it| it.0 != flow.name));
}

fn draw_operations(seed: &mut Seed, mut size: usize) -> Vec<Operation> {
    let weighted = OPERATIONS.iter().flat_map(|it| vec![it.1; it.0]);
    let (weighted, mut operations) = (Vec::from_iter(weighted), Vec::new());
    while operations.len() < OPERATIONS_PER_SEED {
        let operation = seed.choose(&weighted)(seed, size);
        // The changes of a flow can be applied only once.
        let is_repeated = |it: &Operation| *it == Operation::Reconfigure && operations.contains(it);
        if let Some(operation) = operation.filter(|it| !is_repeated(it)) {
            size = operation.size_after(size);
            operations.push(operation);
        }
    }
    operations
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} nodes, then {:?}", self.nodes, self.operations)?;
        self.flows.iter().try_for_each(|it| it.fmt(f))
    }
}
