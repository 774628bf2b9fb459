//! Derives two partial faults from a seed, and the flows that run meanwhile.
//!
//! Invariant: every fault of a node or a link involves the same node. The other two are a healthy
//! majority, so Warren can always serve their clients.

use std::fmt;

use super::super::flow::{Flow, Uris};
use super::super::plan::{FEATURE_GROUPS, draw_flows};
use super::NODES;
use super::protocols::Protocol;
use crate::seed::Seed;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    BrokenLink,
    OneWayLink,
    FlappingLink,
    SlowLink,
    /// The link drops only large packets.
    BlackHole,
    PacketLoss,
    Pauses,
    Crashes,
    FullDisk,
    HungDisk,
    MemoryAlarm,
    /// A subscriber stops reading, and is sent more than its node has memory for.
    StalledSubscriber,
    /// More devices log in at once than the identity provider can check within its timeout.
    SlowProvider,
}

impl Fault {
    pub(super) const ALL: [Self; 13] = [
        Self::BrokenLink,
        Self::OneWayLink,
        Self::FlappingLink,
        Self::SlowLink,
        Self::BlackHole,
        Self::PacketLoss,
        Self::Pauses,
        Self::Crashes,
        Self::FullDisk,
        Self::HungDisk,
        Self::MemoryAlarm,
        Self::StalledSubscriber,
        Self::SlowProvider,
    ];

    /// Whether the clients of the faulty node have a part in the fault.
    pub(super) fn affects_own_clients(self) -> bool {
        matches!(
            self,
            Self::PacketLoss
                | Self::Pauses
                | Self::Crashes
                | Self::FullDisk
                | Self::HungDisk
                | Self::MemoryAlarm
        )
    }

    pub(super) fn reduces_redundancy(self) -> bool {
        !matches!(
            self,
            Self::MemoryAlarm | Self::StalledSubscriber | Self::SlowProvider
        )
    }

    pub(super) fn comes_and_goes(self) -> bool {
        matches!(self, Self::FlappingLink | Self::Pauses | Self::Crashes)
    }

    fn is_of_link(self) -> bool {
        matches!(
            self,
            Self::BrokenLink
                | Self::OneWayLink
                | Self::FlappingLink
                | Self::SlowLink
                | Self::BlackHole
        )
    }

    /// Whether it is a hung disk, or needs a working one for a command or for a process's end.
    fn involves_disk(self) -> bool {
        matches!(
            self,
            Self::HungDisk | Self::Crashes | Self::FullDisk | Self::MemoryAlarm
        )
    }

    /// One fault of the link would hide another, and two that come and go would take too long.
    fn combines_with(self, other: Self) -> bool {
        let both = |is: fn(Self) -> bool| is(self) && is(other);
        let hangs = [self, other].contains(&Self::HungDisk) && both(Self::involves_disk);
        self != other && !hangs && !both(Self::is_of_link) && !both(Self::comes_and_goes)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// The second fault begins while the first one lasts.
    pub(super) faults: [Fault; 2],
    pub(super) faulty: usize,
    /// The other end of a faulty link, and the node of the stalled subscriber and of the devices.
    pub(super) peer: usize,
    pub(super) stalled: Protocol,
    /// Whether subscribers on the faulty node get a copy of every bystander's messages.
    pub(super) has_dashboards: bool,
    pub(super) has_rolling_restart: bool,
}

impl Plan {
    pub(super) fn new(seed: &mut Seed) -> Self {
        let first = seed.choose(&Fault::ALL);
        let others = Vec::from_iter(Fault::ALL.into_iter().filter(|it| it.combines_with(first)));
        let faulty = seed.below(NODES);
        Self {
            faults: [first, seed.choose(&others)],
            faulty,
            peer: (faulty + 1 + seed.below(NODES - 1)) % NODES,
            stalled: seed.choose(&Protocol::WITH_SUBSCRIPTIONS),
            has_dashboards: !seed.one_in(3),
            has_rolling_restart: seed.one_in(2),
        }
    }
}

/// Four flows, none of which needs a second broker.
pub(super) fn flows(seed: &mut Seed) -> Vec<Flow> {
    let [amqp, protocols @ .., grouped, stream, _services] = FEATURE_GROUPS;
    let groups = [amqp, seed.choose(&protocols), grouped, stream].map(|it| (it.0, 1));
    draw_flows(seed, &Uris::default(), &groups, Flow::is_local)
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [faulty, peer] = [self.faulty, self.peer].map(|it| it + 1);
        write!(f, "{:?} at node {faulty} with peer {peer}", self.faults)?;
        if self.faults.contains(&Fault::StalledSubscriber) {
            write!(f, ", {:?} stalls", self.stalled)?;
        }
        if self.has_dashboards {
            write!(f, ", dashboards")?;
        }
        if self.has_rolling_restart {
            write!(f, ", rolling restart")?;
        }
        Ok(())
    }
}
