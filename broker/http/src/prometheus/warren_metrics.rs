//! Warren's own metrics, for the log, shards and peer links.

use warren_broker_core::definitions::QueueKind;
use warren_broker_core::discards::Discard;
use warren_cluster::link::LinkStatus;
use warren_cluster_core::latencies::BOUNDS_MICROS;
use warren_runtime::broker::health;

use super::Scrape;
use super::queues::labels;
use super::text::{Kind, Metric, Text, counter, gauge};

pub(super) fn write(scrape: &Scrape, text: &mut Text<'_>) {
    text.prefix = "warren_";
    messages(scrape, text);
    streams(scrape, text);
    super::groups::write(scrape, text);
    super::mqtt::write(scrape, text);
    super::quotas::write(scrape, text);
    log(scrape, text);
    super::memory::write(scrape, text);
    lane(scrape, text);
    shards(scrape, text);
    health(scrape, text);
    disk(scrape, text);
    links(scrape, text);
    text.verbatim(&scrape.broker.registry().render());
}

fn streams(scrape: &Scrape, text: &mut Text<'_>) {
    text.begin(counter(
        "stream_messages_missed_total",
        "Messages that retention removed before all named consumers had processed them.",
    ));
    text.sample(&[], scrape.snapshot.shards.stream_messages_missed);
    text.begin(gauge(
        "stream_offset_lag",
        "Messages that the slowest named consumer of a stream has not processed.",
    ));
    if scrape.is_aggregated() {
        return text.sample(&[], scrape.snapshot.queue_totals.offset_lag);
    }
    for (queue, levels) in scrape
        .led()
        .filter(|(it, _)| it.row.kind == QueueKind::Stream)
    {
        text.sample(&labels(queue), levels.offset_lag);
    }
}

fn log(scrape: &Scrape, text: &mut Text<'_>) {
    let status = &scrape.live.status;
    let dead_bytes = status.log_bytes - status.live_bytes;
    for (name, help, value) in [
        ("log_bytes", "Log size on disk.", status.log_bytes),
        (
            "log_live_bytes",
            "Log bytes of messages that are still queued.",
            status.live_bytes,
        ),
        (
            "log_dead_bytes",
            "Log bytes other than queued messages.",
            dead_bytes,
        ),
        ("log_segments", "Log segment files.", status.segments.into()),
        (
            "bodies_recent_bytes",
            "Bytes of recent messages cached in memory.",
            status.recent_bytes,
        ),
        (
            "bodies_young_bytes",
            "Alias of warren_bodies_recent_bytes.",
            status.recent_bytes,
        ),
        (
            "bodies_unlogged_bytes",
            "Bytes of messages in transient queues.",
            status.memory_bytes,
        ),
    ] {
        text.one(gauge(name, help), value);
    }
    text.one(
        counter("log_syncs_total", "Disk syncs of the message log."),
        status.syncs,
    );
    for (name, help, latencies) in [
        (
            "commit_latency_seconds",
            "Time from append to commit in shards that this node leads.",
            &status.commit_latencies,
        ),
        (
            "sync_latency_seconds",
            "Time to write and sync the message log.",
            &status.sync_latencies,
        ),
    ] {
        text.begin(Metric(name, Kind::Histogram, help));
        let bounds = BOUNDS_MICROS
            .iter()
            .map(|it| (*it as f64 / 1e6).to_string());
        text.histogram(
            &[],
            bounds,
            &latencies.counts,
            latencies.total_micros as f64 / 1e6,
        );
    }
}

fn lane(scrape: &Scrape, text: &mut Text<'_>) {
    let status = &scrape.live.status;
    let turn = gauge(
        "turn_longest_seconds",
        "Longest recent processing step on the message path.",
    );
    text.one(turn, status.step_micros as f64 / 1e6);
    let busy = counter(
        "lane_busy_seconds_total",
        "Time for which the lane's lock was held. A rate near 1 means that the node is saturated.",
    );
    text.one(busy, status.locked_micros as f64 / 1e6);
}

fn shards(scrape: &Scrape, text: &mut Text<'_>) {
    let lane = scrape.broker.lane();
    let leads = &scrape.live.leads;
    text.begin(gauge(
        "read_replica_lag_entries",
        "Committed log entries that a read replica lacks, for shards that this node leads.",
    ));
    for (shard, node, lag) in &leads.read_replica_lags {
        let (shard, node) = (shard.to_string(), node.to_string());
        text.sample(
            &[("shard", shard.as_bytes()), ("peer_id", node.as_bytes())],
            *lag,
        );
    }
    for (name, help, value) in [
        ("shards", "Shards in the cluster.", lane.shards() + 1),
        ("shards_led", "Shards that this node leads.", leads.shards),
        (
            "shards_led_replicas",
            "Caught-up replicas of shards that this node leads.",
            leads.replicas,
        ),
        (
            "shards_led_replicas_lagging",
            "Lagging or unreachable replicas of shards that this node leads.",
            leads.lagging,
        ),
        (
            "shards_led_blocked",
            "Shards led by this node whose publishes wait for disk space.",
            leads.blocked,
        ),
        (
            "shards_led_unsettled",
            "Shards led by this node that have too few or too many replicas.",
            leads.unsettled,
        ),
        (
            "definitions_stale",
            "1 while this node's definitions may be out of date.",
            lane.is_behind().into(),
        ),
    ] {
        text.one(gauge(name, help), value);
    }
    let clock = gauge(
        "clock_off_milliseconds",
        "Clock skew from other nodes if it is too large for leadership, otherwise 0.",
    );
    text.one(clock, lane.clock_skew_millis().unwrap_or(0));
}

/// These describe the whole cluster as this node last saw it.
fn health(scrape: &Scrape, text: &mut Text<'_>) {
    let Some(last) = scrape.broker.last_health() else {
        return;
    };
    text.begin(gauge(
        "health_findings",
        "Problems and planned changes of the cluster that are not muted.",
    ));
    for kind in health::Kind::ALL {
        let labels = [
            ("kind", kind.name().as_bytes()),
            ("severity", kind.severity().name().as_bytes()),
            ("impact", kind.impact().name().as_bytes()),
        ];
        text.sample(&labels, last.count(*kind));
    }
    text.begin(gauge(
        "health_node_unsteady",
        "1 while the named node keeps crashing or falling silent.",
    ));
    let directory = scrape
        .broker
        .cluster()
        .map(|it| it.directory())
        .unwrap_or_default();
    // A node and its replacement have the same name.
    let names =
        std::collections::BTreeSet::from_iter(directory.members().map(|it| it.1.name.as_str()));
    for name in names {
        let mut findings = last.findings.iter();
        let is_unsteady =
            findings.any(|it| it.kind == health::Kind::NodeUnsteady && it.name() == name);
        text.sample(&[("member", name.as_bytes())], u64::from(is_unsteady));
    }
    text.begin(gauge("health_shards", "Shards of the cluster by state."));
    for name in health::ShardState::NAMES {
        let shards = last.shards.values().filter(|it| it.name() == name);
        text.sample(&[("state", name.as_bytes())], shards.count());
    }
}

fn disk(scrape: &Scrape, text: &mut Text<'_>) {
    let disk = scrape.live.status.disk;
    for (name, help, value) in [
        (
            "disk_full",
            "1 while this node's disk is too full to accept publishes.",
            disk.free_bytes.is_none().into(),
        ),
        (
            "disk_slow",
            "1 while this node's disk is much slower than the others.",
            disk.is_slow.into(),
        ),
        (
            "disk_room_bytes",
            "Disk space left for publishes.",
            disk.free_bytes.unwrap_or(0),
        ),
        (
            "catch_up_remaining_bytes",
            "Bytes that this node's replicas are known to lack.",
            scrape.live.leads.catch_up_bytes,
        ),
    ] {
        text.one(gauge(name, help), value);
    }
}

fn links(scrape: &Scrape, text: &mut Text<'_>) {
    let Some(cluster) = scrape.broker.cluster() else {
        return;
    };
    let directory = cluster.directory();
    let mut write = |metric, read: &dyn Fn(&LinkStatus) -> u64| {
        text.begin(metric);
        for link in &scrape.live.links {
            let row = directory.nodes.get(&link.peer);
            let (id, name) = (link.peer.to_string(), row.map_or("", |it| &it.value.name));
            let labels = [("peer", name.as_bytes()), ("peer_id", id.as_bytes())];
            text.sample(&labels, read(link));
        }
    };
    write(gauge("link_up", "1 while the peer is connected."), &|it| {
        it.connected.is_some().into()
    });
    let relays = cluster.relays();
    let relayed = gauge("link_relayed", "1 while a third node relays to the peer.");
    write(relayed, &|it| relays.contains_key(&it.peer).into());
    let waiting = gauge("link_waiting_bytes", "Bytes queued for the peer.");
    write(waiting, &|it| it.waiting_bytes.iter().sum::<usize>() as u64);
    let lag = gauge(
        "link_lag_entries",
        "Log entries that the peer lacks in shards that this node leads.",
    );
    write(lag, &|it| {
        scrape.snapshot.lags.get(&it.peer).copied().unwrap_or(0)
    });
    let dropped = counter(
        "link_dropped_total",
        "Inter-node messages that could not be sent to the peer.",
    );
    write(dropped, &|it| it.dropped.iter().sum());
    let sent = counter("link_sent_bytes_total", "Bytes sent to the peer.");
    write(sent, &|it| it.sent_bytes);
    let zone = |node| directory.nodes.get(&node).map(|it| it.value.zone.as_str());
    let cross_zone = counter(
        "link_cross_zone_bytes_total",
        "Bytes sent to the peer if it is in another zone, and otherwise 0.",
    );
    write(
        cross_zone,
        &|it| match zone(it.peer) == zone(cluster.node()) {
            true => 0,
            false => it.sent_bytes,
        },
    );
}

fn messages(scrape: &Scrape, text: &mut Text<'_>) {
    text.begin(counter(
        "messages_discarded_total",
        "Messages that were neither delivered nor dead-lettered.",
    ));
    for reason in Discard::ALL {
        text.sample(
            &[("reason", reason.name().as_bytes())],
            scrape.snapshot.totals.discards[reason],
        );
    }
    text.begin(counter(
        "annotations_dropped_total",
        "AMQP 1.0 modified outcomes whose annotations exceeded a limit.",
    ));
    text.sample(&[], scrape.snapshot.shards.annotations_dropped);
    text.begin(gauge(
        "dead_letters_pending",
        "Dead letters and due delayed messages that have not reached their target queues.",
    ));
    text.sample(&[], scrape.snapshot.pending_letters);
    text.one(
        gauge(
            "messages_delayed",
            "Delayed and held messages that are not due yet.",
        ),
        scrape.queue_sums().delayed,
    );
}
