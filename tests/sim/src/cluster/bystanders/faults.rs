//! The partial faults, and the service that a cluster still owes its clients during them.
//!
//! Hosts are named by their positions, and host `n` is in zone `n % ZONES`.

use super::SECOND;
use crate::cluster::Cluster;
use crate::cluster::net::Impairment;
use crate::rng::Rng;
use crate::run_options::any;

pub(super) const ZONES: usize = 3;
/// It exceeds the pause that a bystander may have.
const SLOW_PROVIDER_MILLIS: u64 = 6_000;
/// Control messages pass these limits, but the recorders' large messages do not.
const SLOW_BYTES_PER_SECOND: u64 = 16 << 10;
const PACKET_BYTES_MAX: usize = 8_500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    BrokenLink,
    OneWayLink,
    /// All links between the zones of the host and its peer are broken.
    BrokenZones,
    SlowLink,
    /// The links between those zones drop large packets.
    BlackHole,
    PacketLoss {
        permille: u64,
    },
    Pause,
    Crash,
    FullDisk,
    HungDisk,
    MemoryAlarm,
    StalledSubscriber,
    SlowProvider,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) host: usize,
    /// The other end of a link, in another zone.
    pub(super) peer: usize,
    delay_micros: u64,
    /// If the fault comes and goes, the times for which it is present and absent.
    pub(super) cycle_micros: Option<(u64, u64)>,
    pub(super) is_active: bool,
}

impl Fault {
    pub(super) fn draw(rng: &mut Rng, hosts: usize) -> Self {
        let permille = any(rng, &[20, 100, 250]);
        let kinds = [
            Kind::BrokenLink,
            Kind::OneWayLink,
            Kind::BrokenZones,
            Kind::SlowLink,
            Kind::BlackHole,
            Kind::PacketLoss { permille },
            Kind::Pause,
            Kind::Crash,
            Kind::FullDisk,
            Kind::HungDisk,
            Kind::MemoryAlarm,
            Kind::StalledSubscriber,
            Kind::SlowProvider,
        ];
        let kind = any(rng, &kinds);
        let host = rng.below(hosts as u64) as usize;
        let peers = Vec::from_iter((0..hosts).filter(|it| it % ZONES != host % ZONES));
        let repeats = match kind {
            Kind::Pause | Kind::Crash => rng.permille(800),
            Kind::StalledSubscriber | Kind::FullDisk | Kind::PacketLoss { .. } => false,
            _ => rng.permille(300),
        };
        let present = rng.between(SECOND, 4 * SECOND);
        Self {
            kind,
            host,
            peer: any(rng, &peers),
            delay_micros: rng.below(2 * SECOND),
            cycle_micros: repeats.then(|| (present, rng.between(SECOND, 6 * SECOND))),
            is_active: false,
        }
    }

    /// Whether the fault is present at this time after the start of the incident.
    pub(super) fn is_due(&self, micros: u64) -> bool {
        micros.checked_sub(self.delay_micros).is_some_and(|micros| {
            self.cycle_micros
                .is_none_or(|(present, absent)| micros % (present + absent) < present)
        })
    }

    /// Whether the host's own clients may suffer.
    pub(super) fn affects_clients_of(&self, host: usize) -> bool {
        self.silences(host) || (self.kind == Kind::MemoryAlarm && self.host == host)
    }

    fn silences(&self, host: usize) -> bool {
        self.host == host
            && matches!(
                self.kind,
                Kind::PacketLoss { .. } | Kind::Pause | Kind::Crash | Kind::HungDisk
            )
    }

    fn disables_voter(&self, host: usize) -> bool {
        self.silences(host) || (self.kind == Kind::FullDisk && self.host == host)
    }

    /// Whether the fault can cause an election, or prevent the stop of a node.
    pub(super) fn affects_replication(&self) -> bool {
        self.disables_voter(self.host) || self.blocks(self.host, self.peer)
    }

    /// Whether the link is of no use for work.
    fn blocks(&self, from: usize, to: usize) -> bool {
        let ends = [self.host, self.peer];
        match self.kind {
            Kind::OneWayLink => ends == [from, to],
            Kind::BrokenLink | Kind::SlowLink => ends == [from, to] || ends == [to, from],
            Kind::BrokenZones | Kind::BlackHole => [[from, to], [to, from]]
                .iter()
                .any(|link| link.map(|it| it % ZONES) == ends.map(|it| it % ZONES)),
            _ => false,
        }
    }
}

/// Whether a cluster can serve its clients despite these faults. That requires that at most one
/// zone loses voters, and that any two working nodes reach each other or a common third one.
pub(super) fn are_tolerable(faults: &[Fault], hosts: usize) -> bool {
    let disabled = (0..hosts).filter(|host| faults.iter().any(|it| it.disables_voter(*host)));
    let zones = Vec::from_iter(disabled.map(|host| host % ZONES));
    let working = Vec::from_iter((0..hosts).filter(|at| !faults.iter().any(|it| it.silences(*at))));
    let linked = |a, b| !faults.iter().any(|it| it.blocks(a, b) || it.blocks(b, a));
    let reaches = |a, b| working.iter().any(|via| linked(a, *via) && linked(*via, b));
    zones.iter().all(|zone| *zone == zones[0])
        && working
            .iter()
            .all(|a| working.iter().all(|b| reaches(*a, *b)))
}

/// Whether one node both has a bad link and crashes. Before it has found another route, it may
/// confirm a copy early, which its crash then destroys (rule 11).
pub(super) fn can_lose_early_copies(faults: &[Fault], subscriber: usize) -> bool {
    let is_delayed = |host| {
        faults.iter().any(|it| {
            it.blocks(host, subscriber)
                || (matches!(it.kind, Kind::PacketLoss { .. }) && it.host == host)
        })
    };
    faults
        .iter()
        .any(|it| it.kind == Kind::Crash && is_delayed(it.host))
}

pub(super) fn is_active(faults: &[Fault], kind: Kind, host: Option<usize>) -> bool {
    let mut active = faults.iter().filter(|it| it.is_active);
    active.any(|it| it.kind == kind && host.is_none_or(|host| host == it.host))
}

/// Gives all links the state that the active faults require.
pub(super) fn apply_to_links(faults: &[Fault], cluster: &mut Cluster) {
    let active = || faults.iter().filter(|it| it.is_active);
    for (from, sender) in cluster.hosts.iter().enumerate() {
        for (to, receiver) in cluster.hosts.iter().enumerate() {
            let kinds = || active().filter(|it| it.blocks(from, to)).map(|it| it.kind);
            let has = |kind| kinds().any(|it| it == kind);
            let loss = active().find_map(|it| match it.kind {
                Kind::PacketLoss { permille } if [from, to].contains(&it.host) => Some(permille),
                _ => None,
            });
            let impairment = Impairment {
                is_blocked: kinds().any(|it| !matches!(it, Kind::SlowLink | Kind::BlackHole)),
                loss_permille: loss.unwrap_or(0),
                bytes_per_second: has(Kind::SlowLink).then_some(SLOW_BYTES_PER_SECOND),
                packet_bytes_max: has(Kind::BlackHole).then_some(PACKET_BYTES_MAX),
            };
            cluster.net.impair((sender.id, receiver.id), impairment);
        }
    }
}

/// Gives a host the state that the active faults require, apart from its alarm.
pub(super) fn apply_to_host(faults: &[Fault], cluster: &mut Cluster, at: usize) {
    let has = |kind| is_active(faults, kind, Some(at));
    if has(Kind::Crash) {
        cluster.crash(at);
    }
    let host = &mut cluster.hosts[at];
    host.paused_until = if has(Kind::Pause) { u64::MAX } else { 0 };
    host.disk.set_stalled(has(Kind::HungDisk));
    if !has(Kind::FullDisk) {
        host.disk_bytes = u64::MAX;
    } else if host.disk_bytes == u64::MAX {
        // The remaining space is less than the log's reserve.
        host.disk_bytes = host.disk.used_bytes() + 2 * u64::from(host.options.lane.segment_bytes);
    }
    host.disk.set_bytes_limit(host.disk_bytes);
    if let Some(node) = &mut host.node {
        let is_slow = is_active(faults, Kind::SlowProvider, None);
        node.backend_delay_millis = if is_slow { SLOW_PROVIDER_MILLIS } else { 0 };
    }
}
