//! Carries out a plan: begins its faults, restarts the nodes that may be stopped, and heals.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::super::bounds::Disruption;
use super::super::clients::Consumer;
use super::super::cluster::Cluster;
use super::audience::Audience;
use super::plan::{Fault, Plan};
use super::protocols::Subscription;
use super::{MEMORY_BYTES, NODES, clients};
use crate::cluster::hanging_disk::HangingDisk;
use crate::cluster::net::{self, Net};
use crate::protocols::stream;
use crate::system::eventually;
use crate::{admin, alarms, http};

/// The minimum duration of a fault. It exceeds the time after which a node is declared down.
const FAULT_TIME: Duration = Duration::from_millis(3500);
/// The minimum time between two occurrences of a fault that comes and goes.
const CALM_TIME: Duration = Duration::from_millis(1500);
const OCCURRENCES: usize = 3;
/// Pauses in a node's first seconds do not make it unsteady, so the tools may need this many more.
const FURTHER_OCCURRENCES_MAX: usize = 3;
const FLOODED_TOPIC: &str = "video";

pub(super) struct Faults<'a, 'b> {
    plan: Plan,
    cluster: &'a mut Cluster<'b>,
    net: &'a Net,
    /// The faulty node's disk, if it is to hang.
    disk: Option<&'a HangingDisk>,
    audience: Audience,
    active: Vec<Fault>,
    stalled: Option<Box<dyn Consumer>>,
    stalled_reader: Option<stream::Client>,
    /// How often a node can have been declared down.
    failures: u64,
}

impl<'a, 'b> Faults<'a, 'b> {
    pub(super) fn new(
        plan: Plan,
        cluster: &'a mut Cluster<'b>,
        net: &'a Net,
        audience: Audience,
        stalled_reader: Option<stream::Client>,
    ) -> Self {
        Self {
            plan,
            cluster,
            net,
            disk: None,
            audience,
            active: Vec::new(),
            stalled: None,
            stalled_reader,
            failures: 0,
        }
    }

    pub(super) fn with_disk(mut self, disk: Option<&'a HangingDisk>) -> Self {
        self.disk = disk;
        self
    }

    pub(super) fn run(mut self) -> Result<Disruption> {
        let result = self.run_phases();
        if result.is_err() && self.has(|it| it == Fault::HungDisk) {
            // A process cannot be killed while its write hangs.
            let _ = self.disk()?.thaw();
        }
        result
    }

    fn disk(&self) -> Result<&HangingDisk> {
        self.disk.context("no disk can hang")
    }

    fn run_phases(&mut self) -> Result<Disruption> {
        for fault in self.plan.faults {
            self.phase(&format!("{fault:?}"), |it| it.add(fault))?;
        }
        self.phase("the overload", |it| it.audience.await_end_of_overload())?;
        if self.plan.has_rolling_restart {
            self.repeat_until_unsteady()?;
            // The faulty node is last, because its restart could hide its fault from the tools.
            for step in 1..=NODES {
                let node = (self.plan.faulty + step) % NODES;
                let name = format!("the restart of node {}", node + 1);
                self.phase(&name, |it| it.restart_if_allowed(node))?;
            }
        }
        self.phase("the recovery", Self::heal)?;
        Ok(Disruption::crashes(self.failures))
    }

    fn phase(&mut self, name: &str, act: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let began = Instant::now();
        act(self).with_context(|| format!("during {name}"))?;
        println!(
            "    {name}: {:.1?}, longest pause so far {:.1?}",
            began.elapsed(),
            self.audience.longest_pause()
        );
        Ok(())
    }

    fn has(&self, is: impl Fn(Fault) -> bool) -> bool {
        self.active.iter().copied().any(is)
    }

    fn add(&mut self, fault: Fault) -> Result<()> {
        if fault.affects_own_clients() {
            self.audience.involve(self.plan.faulty)?;
        }
        self.active.push(fault);
        self.begin(fault)?;
        let times = if fault.comes_and_goes() {
            OCCURRENCES
        } else {
            1
        };
        (0..times).try_for_each(|_| self.endure(FAULT_TIME))
    }

    fn begin(&mut self, fault: Fault) -> Result<()> {
        let Plan { faulty, peer, .. } = self.plan;
        match fault {
            // The rules for the link are at the peer, so that they can end without the packet loss.
            Fault::BrokenLink | Fault::FlappingLink => self.net.separate(peer, faulty)?,
            Fault::OneWayLink => self
                .net
                .drop_packets(peer, &[faulty], net::Fault::Inbound)?,
            Fault::SlowLink => self.net.drop_packets(peer, &[faulty], net::Fault::Excess)?,
            Fault::BlackHole => self.net.drop_packets(peer, &[faulty], net::Fault::Large)?,
            Fault::HungDisk => self.disk()?.freeze()?,
            Fault::PacketLoss => self.net.break_link(faulty, net::Fault::Loss)?,
            Fault::Pauses | Fault::Crashes => {}
            Fault::FullDisk => self.raise_alarm("disk", "set_disk_free_limit 900PB")?,
            Fault::MemoryAlarm => {
                self.raise_alarm("memory", "set_vm_memory_high_watermark absolute 1")?;
            }
            Fault::StalledSubscriber => {
                let endpoint = self.cluster.endpoint(peer)?;
                let stalled = Subscription::in_memory(self.plan.stalled, "stalled", FLOODED_TOPIC);
                self.stalled = Some(eventually(|| stalled.connect(&endpoint))?);
                let flood = clients::flood(endpoint, peer, FLOODED_TOPIC);
                self.audience.overload.push(flood);
            }
            Fault::SlowProvider => {
                let devices = clients::devices(&self.cluster.endpoint(peer)?, peer);
                self.audience.overload.extend(devices);
            }
        }
        Ok(())
    }

    fn set_limit(&self, command: &str) -> Result<()> {
        eventually(|| admin::rabbitmqctl(self.cluster.node(self.plan.faulty), command))
    }

    fn raise_alarm(&self, resource: &str, command: &str) -> Result<()> {
        self.set_limit(command)?;
        eventually(|| {
            let (_, alarms) = alarms::health(self.cluster.node(self.plan.faulty))?;
            ensure!(alarms.contains(resource), "no {resource} alarm: {alarms}");
            Ok(())
        })
    }

    /// Observes the bystanders under all active faults. A fault that comes and goes occurs once.
    fn endure(&mut self, duration: Duration) -> Result<()> {
        let Plan { faulty, peer, .. } = self.plan;
        self.failures += u64::from(self.has(Fault::reduces_redundancy));
        match self.active.iter().find(|it| it.comes_and_goes()) {
            Some(Fault::Pauses) => {
                self.cluster.signal(faulty, libc::SIGSTOP)?;
                let observed = self.audience.observe(duration);
                // The report of a failure queries this node too.
                self.cluster.signal(faulty, libc::SIGCONT)?;
                observed?;
                self.audience.observe(CALM_TIME)
            }
            Some(Fault::Crashes) => {
                self.cluster.stop([faulty], true)?;
                self.audience.observe(duration)?;
                self.launch(faulty)?;
                self.audience.observe(CALM_TIME)
            }
            Some(Fault::FlappingLink) => {
                self.net.heal(peer)?;
                self.audience.observe(CALM_TIME)?;
                self.net.separate(peer, faulty)?;
                self.audience.observe(duration)
            }
            _ => self.audience.observe(duration),
        }
    }

    fn repeat_until_unsteady(&mut self) -> Result<()> {
        if !self.has(|it| matches!(it, Fault::Pauses | Fault::Crashes)) {
            return Ok(());
        }
        for _ in 0..FURTHER_OCCURRENCES_MAX {
            let problems = http::api(self.cluster.node(self.plan.peer), "/api/problems")?;
            if problems.to_string().contains("node-unsteady") {
                break;
            }
            self.endure(FAULT_TIME)?;
        }
        Ok(())
    }

    /// Starts a node, and raises the alarms again that have ended with its process.
    fn launch(&mut self, node: usize) -> Result<()> {
        self.cluster.launch(&[node])?;
        self.cluster.update_endpoints();
        for fault in [Fault::FullDisk, Fault::MemoryAlarm] {
            if node == self.plan.faulty && self.active.contains(&fault) {
                self.begin(fault)?;
            }
        }
        Ok(())
    }

    fn restart_if_allowed(&mut self, node: usize) -> Result<()> {
        let is_faulty = node == self.plan.faulty;
        // Without this, a command that always refuses would pass.
        if is_faulty || !self.has(Fault::reduces_redundancy) {
            self.cluster
                .run_at(node, "node await-safe-stop --timeout 120", &[0])?;
        } else if !admin::may_stop(self.cluster.node(node), 2)? {
            println!("    node {} may not stop", node + 1);
            return Ok(());
        }
        self.audience.involve(node)?;
        let hangs = is_faulty && self.has(|it| it == Fault::HungDisk);
        if hangs {
            // The restart stands for the repair of the disk.
            self.disk()?.thaw()?;
            self.active.retain(|it| *it != Fault::HungDisk);
        }
        self.cluster.stop([node], false)?;
        self.failures += 1;
        match is_faulty {
            true => self.audience.observe(Duration::ZERO)?,
            false => self
                .endure(Duration::ZERO)
                .context("the stop was called safe")?,
        }
        self.launch(node)?;
        if hangs || (is_faulty && self.has(Fault::affects_own_clients)) {
            return Ok(());
        }
        // A started node that lacks a link serves its clients, but stays unready for minutes.
        if !self.has(Fault::reduces_redundancy) {
            self.cluster.await_ready(node)?;
        }
        self.audience.readmit(node)
    }

    /// Removes only the causes. The nodes and the retrying clients must recover by themselves.
    fn heal(&mut self) -> Result<()> {
        // A node that was silent repeatedly serves clients, but stays unready for minutes.
        let was_silent =
            self.has(|it| matches!(it, Fault::Pauses | Fault::Crashes | Fault::PacketLoss));
        for fault in std::mem::take(&mut self.active) {
            match fault {
                Fault::BrokenLink
                | Fault::OneWayLink
                | Fault::FlappingLink
                | Fault::SlowLink
                | Fault::BlackHole => {
                    self.net.heal(self.plan.peer)?;
                }
                Fault::HungDisk => self.disk()?.thaw()?,
                Fault::PacketLoss => self.net.heal(self.plan.faulty)?,
                Fault::FullDisk => self.set_limit("set_disk_free_limit 50MB")?,
                Fault::MemoryAlarm => {
                    self.set_limit(&format!(
                        "set_vm_memory_high_watermark absolute {MEMORY_BYTES}"
                    ))?;
                }
                Fault::StalledSubscriber => {
                    self.stalled = None;
                    drop(self.stalled_reader.take());
                }
                Fault::Pauses | Fault::Crashes | Fault::SlowProvider => {}
            }
        }
        for node in (0..NODES).filter(|it| *it != self.plan.faulty || !was_silent) {
            self.cluster.await_ready(node)?;
        }
        eventually(|| self.cluster.run("cluster check"))?;
        self.audience.await_all()?;
        self.audience.observe(CALM_TIME)
    }
}
