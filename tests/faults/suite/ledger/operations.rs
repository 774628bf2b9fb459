//! Carries out each operation as the manual describes it, while the steady load is running.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::accounts::Published;
use super::bounds::Disruption;
use super::cluster::Cluster;
use super::devices;
use super::flow::Site;
use super::load::{Load, Selection, consumers, publishers};
use super::plan::Operation;
use super::run::{CLUSTER_NAME, Run};
use crate::system::{self, eventually};

impl Run<'_> {
    /// Returns the events that the operation has caused.
    pub(super) fn operate(&mut self, operation: Operation) -> Result<Disruption> {
        let size = self.home.size();
        match operation {
            Operation::RollingRestart => {
                (0..size).try_for_each(|node| self.restart(node))?;
                Ok(Disruption::graceful(2 * size as u64))
            }
            Operation::FullRestart { is_crash } => {
                self.home.stop(0..size, is_crash)?;
                self.home.start(0..size)?;
                // The last nodes to stop have no majority with which to store acknowledgements.
                Ok(Disruption::crashes(1))
            }
            Operation::Kill {
                node,
                awaits_failover,
            } => self.kill(node, awaits_failover),
            Operation::Drain { node } => {
                let name = self.home.name(node);
                self.home.run(&format!("node drain {name}"))?;
                self.load.await_progress()?;
                self.home.run(&format!("node resume {name}"))?;
                Ok(Disruption::graceful(2))
            }
            Operation::Resize { nodes } => {
                match nodes > size {
                    true => self.home.grow(nodes)?,
                    false => self.home.shrink(nodes)?,
                }
                Ok(Disruption::graceful(size.abs_diff(nodes) as u64))
            }
            Operation::ReplaceDisk { node } => {
                self.home.await_all_replicas()?;
                self.home.stop([node], true)?;
                self.home.erase_disk(node)?;
                self.home.start([node])?;
                self.home.await_all_replicas()?;
                Ok(Disruption::crashes(1))
            }
            Operation::Recover => self.recover(),
            Operation::Backup => {
                let name = self.home.run("backup create --messages")?;
                self.home.run(&format!("backup verify {}", name.trim()))?;
                Ok(Disruption::default())
            }
            Operation::Restore { nodes } => self.restore(nodes),
            Operation::Migrate { nodes, has_crash } => self.migrate(nodes, has_crash),
            Operation::Reconfigure => {
                self.apply(|flow| &flow.changes)?;
                Ok(Disruption::graceful(2))
            }
            Operation::RestartRemote { is_crash } => self.restart_remote(is_crash),
            Operation::MistypePermission { is_for_topics } => {
                self.mistype_permission(is_for_topics)
            }
            Operation::DisconnectDevices => self.disconnect_devices(),
            Operation::BanDevices => self.ban_devices(),
        }
    }

    /// One step of a rolling restart.
    pub(super) fn restart(&mut self, node: usize) -> Result<()> {
        self.home
            .run_at(node, "node await-safe-stop --timeout 420", &[0])?;
        self.home.stop([node], false)?;
        self.home.start([node])
    }

    fn restart_remote(&mut self, is_crash: bool) -> Result<Disruption> {
        self.remote.stop([0], is_crash)?;
        self.remote.start([0])?;
        Ok(match is_crash {
            true => Disruption::crashes(1),
            false => Disruption::graceful(1),
        })
    }

    fn kill(&mut self, node: usize, awaits_failover: bool) -> Result<Disruption> {
        self.home.await_all_replicas()?;
        self.home.stop([node], true)?;
        if awaits_failover {
            self.load.await_progress()?;
            let name = self.home.name(node);
            eventually(|| {
                let has_moved = |it: &Value| it["node"] != *name && it["state"] != "starting";
                let links = self.home.list("links")?;
                ensure!(links.iter().all(has_moved), "links are still on {name}");
                Ok(())
            })?;
        }
        self.home.start([node])?;
        Ok(Disruption::crashes(1))
    }

    /// The survivor has every committed entry, so the recovery must lose nothing. This is because
    /// it catches up after the first kill, and every later commit needs its copy.
    fn recover(&mut self) -> Result<Disruption> {
        self.home.await_all_replicas()?;
        let status = self.home.json("cluster status")?;
        let survivor = items(&status["nodes"]).find(|it| it["name"] == *self.home.name(0));
        let survivor = &survivor.context("the first node is not a member")?["id"];
        self.home.stop([2], true)?;
        let goals = eventually(|| log_ends(&self.home, survivor))?;
        eventually(|| {
            let ends = log_ends(&self.home, survivor)?;
            let has_caught_up = ends.iter().zip(&goals).all(|(now, goal)| now[0] >= goal[1]);
            ensure!(has_caught_up, "the survivor has {ends:?} of {goals:?}");
            Ok(())
        })?;
        self.home.stop([1], true)?;
        let (second, third) = (self.home.name(1), self.home.name(2));
        self.home
            .run(&format!("cluster recover --confirm {second} {third}"))?;
        self.home.truncate(1);
        Ok(Disruption::crashes(2))
    }

    fn restore(&mut self, nodes: usize) -> Result<Disruption> {
        let has_mqtt = self.home.has_mqtt()?;
        let online = has_mqtt.then(|| devices::before_backup(&self.home));
        let online = online.transpose()?;
        let saved = self.load.marks(|it| it.batch.start);
        let backup = self.home.run("backup create --messages")?;
        self.load.await_progress()?;
        self.home.stop(0..self.home.size(), true)?;
        self.write_off(&saved, &self.load.marks(Published::end));
        self.load.stop(|_, site, _| site == Site::Home)?;
        // These messages wait at the remote broker, and must all arrive after the restore.
        self.load.await_progress()?;

        self.home = self.home.successor(self.home.port());
        self.home.grow(nodes)?;
        let restore = format!("backup restore {}", backup.trim());
        // Links need the old name to find their queues at other brokers. Operators can know that
        // only if the restore says so.
        let (out, err) = self
            .home
            .run_at(0, &format!("{restore} --dry-run"), &[0, 3])?;
        if [out, err].concat().contains("parameter set cluster_name") {
            self.home
                .run(&format!("parameter set cluster_name \"{CLUSTER_NAME}\""))?;
        }
        let restore = || self.home.run(&restore).map(drop);
        match online {
            Some(_) => devices::around_restore(&self.home, restore)?,
            None => restore()?,
        }
        self.load.home = self.home.endpoints.clone();
        self.load.start(consumers);
        self.load.start(publishers);
        Ok(Disruption {
            is_restore: true,
            ..Disruption::crashes(1)
        })
    }

    /// Excuses the messages that reached the lost cluster after its backup had begun. All messages
    /// below `saved` were answered before the backup, and those from `lost` on were published after
    /// the loss.
    fn write_off(&self, saved: &[u64], lost: &[u64]) {
        for (at, traffic) in self.load.traffic.iter().enumerate() {
            let (flow, mut ledger) = (&traffic.flow, traffic.ledger());
            for (outlet, account) in flow.outlets.iter().zip(&mut ledger.accounts) {
                // A link can take a remote message at any time until it is known to have arrived.
                let first = match flow.entry {
                    Site::Home => saved[at],
                    Site::Remote if outlet.path.is_consumed => self.latest_burst[at],
                    Site::Remote => 0,
                };
                account.write_off(first..lost[at]);
            }
        }
    }

    fn migrate(&mut self, nodes: usize, has_crash: bool) -> Result<Disruption> {
        let new = self.home.successor(system::free_port()?);
        let old = self.source.insert(std::mem::replace(&mut self.home, new));
        self.home.grow(nodes)?;
        self.load.home = self.home.endpoints.clone();
        let (http, amqp) = (old.address("http"), old.address("amqp"));
        let from = format!("--from http://{http} --from-amqp amqp://{amqp} --from-user guest");
        let terms = (old.metrics()?.terms, self.home.metrics()?.terms);

        self.home
            .run(&format!("migrate definitions --with-links {from}"))?;
        delete_links(old)?;
        switch(&mut self.load, consumers)?;
        let has_mqtt = old.has_mqtt()?;
        if has_mqtt {
            devices::before_move(old, &self.home)?;
        }
        // The publishers keep refilling the source, so `move` may end with its timeout.
        let command = format!("migrate move --streams --timeout 1 {from}");
        self.home.run_at(0, &command, &[0, 3])?;
        if has_crash {
            self.home.stop([0], true)?;
            self.home.start([0])?;
        }
        self.load.await_progress()?;
        switch(&mut self.load, publishers)?;
        if has_mqtt {
            devices::before_finish(old)?;
        }
        let command = format!("migrate finish --quiet-period 2 --timeout 120 {from}");
        self.home.run(&command)?;
        if has_mqtt {
            devices::after_finish(&self.home)?;
        }

        let is_calm = terms == (old.metrics()?.terms, self.home.metrics()?.terms);
        old.stop(0..old.size(), true)?;
        self.source = None;
        self.rewind_streams();
        self.load.start(consumers);
        self.load.start(publishers);
        Ok(Disruption {
            interruptions: 2,
            crashes: has_crash.into(),
            is_restore: false,
            is_interrupted_migration: has_crash || !is_calm,
        })
    }

    /// The copy of a stream has no stored offsets, so its consumers read all of it again.
    fn rewind_streams(&mut self) {
        for (traffic, latest_burst) in self.load.traffic.iter().zip(&mut self.latest_burst) {
            let mut ledger = traffic.ledger();
            for (outlet, account) in traffic.flow.outlets.iter().zip(&mut ledger.accounts) {
                if outlet.is_stream {
                    account.rewind();
                    *latest_burst = 0;
                }
            }
        }
    }
}

/// Moves clients to the new cluster of a migration. The clients of streams are only stopped,
/// because they may start there only after `migrate finish`.
fn switch(load: &mut Load, clients: impl Selection) -> Result<()> {
    load.stop(|flow, site, role| site == Site::Home && clients(flow, site, role))?;
    load.start(|flow, site, role| !flow.has_stream() && clients(flow, site, role));
    Ok(())
}

fn delete_links(cluster: &Cluster<'_>) -> Result<()> {
    for link in eventually(|| cluster.list("parameters"))? {
        let [kind, name] = ["component", "name"].map(|key| link[key].as_str().unwrap_or_default());
        cluster.request(
            "DELETE",
            &format!("parameters/{kind}/%2F/{name}"),
            &Value::Null,
        )?;
    }
    Ok(())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// For each shard, the term and index of the last log entry of `survivor` and of the other running
/// node.
fn log_ends(cluster: &Cluster<'_>, survivor: &Value) -> Result<Vec<[(u64, u64); 2]>> {
    let end = |shard: &Value, is_survivor: bool| {
        let replicas = items(&shard["replicas"]);
        let mut replicas = replicas.filter(|it| (it["node"] == *survivor) == is_survivor);
        let end = replicas.find_map(|it| it["last_term"].as_u64().zip(it["last"].as_u64()));
        end.with_context(|| format!("a replica does not respond: {shard}"))
    };
    let shards = cluster.json("shard list")?;
    let ends = items(&shards).map(|it| Ok([end(it, true)?, end(it, false)?]));
    ends.collect()
}
