//! Exchanges the reports of each period with the other nodes, and keeps this node's archive.
//!
//! A starting node copies the archive of another node, so the past survives a rolling restart. Only
//! a connection's own node records its samples, because the connection ends with that node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use warren_broker_core::definitions::RowStore;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::spawn;
use warren_cluster_core::ids::NodeId;

use super::annotations::{Annotation, KnownPolicy, Member};
use super::archive::{Archive, ArchiveCopy, Period};
use super::reporter::{PeriodReport, Reporter};
use super::store::{History, Observation, period_at};
use super::{Key, Past, Series};
use crate::background;
use crate::broker::statistics::peers::answer_with;
use crate::broker::statistics::{Snapshot, Subject};
use crate::broker::{Broker, events};

const REPORT: &str = "statistics/period";
const ARCHIVE: &str = "statistics/archive";
const CONNECTIONS: &str = "statistics/connection-history";

/// The number of reports that are kept for a node that has missed some.
const REPORTS_KEPT: usize = 4;
/// A request waits for the next report if the last one is older. Reports are matched by their age
/// and not by their time, because the clocks of the nodes may differ.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);
/// How long the reports of a period are awaited. It ends before the next period does.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);
/// The time between two attempts to copy an archive, until the node's first period ends.
const COPY_PAUSE: Duration = Duration::from_millis(250);
/// A node asks for archives during this time after its first link. The first node that responds may
/// have just restarted too. A copy that keeps failing delays the recording, so it must end.
const COPY_TIME: Duration = Duration::from_secs(60);

/// Selects the nodes that a starting node asks for their archives.
#[derive(Default)]
struct Sources {
    responded: BTreeSet<NodeId>,
    until: Option<Instant>,
}

impl Sources {
    /// `others` are the other running nodes.
    fn due(&mut self, others: &BTreeSet<NodeId>, now: Instant) -> Vec<NodeId> {
        if others.is_empty() || now >= *self.until.get_or_insert(now + COPY_TIME) {
            return Vec::new();
        }
        others.difference(&self.responded).copied().collect()
    }
}

/// One of this node's reports.
#[derive(Clone)]
struct OwnReport {
    at: Instant,
    report: Arc<PeriodReport>,
    /// The node has applied all definitions in its log.
    has_definitions: bool,
}

#[derive(Default)]
pub(in crate::broker::statistics) struct Recorder {
    /// Oldest first.
    reports: watch::Sender<VecDeque<OwnReport>>,
    archive: Arc<Mutex<Archive>>,
    connections: Arc<Mutex<Arc<History>>>,
}

#[derive(Clone, Copy, Message)]
struct ReportRequest {
    /// The end of the last report that the requester has received, or 0.
    #[prost(uint64, tag = "1")]
    received: u64,
}

/// The response is empty unless the node's archive reaches further back.
#[derive(Clone, Copy, Message)]
struct ArchiveRequest {
    #[prost(uint32, optional, tag = "1")]
    oldest: Option<u32>,
}

#[derive(Clone, Copy, Message)]
struct ConnectionsRequest {
    #[prost(uint32, tag = "1")]
    first: u32,
    /// `None` for all series.
    #[prost(fixed64, optional, tag = "2")]
    key: Option<u64>,
}

impl Recorder {
    /// Forgets all samples and annotations.
    pub(in crate::broker::statistics) async fn reset(&self) {
        *self.archive.lock().await = Archive::default();
        *self.connections.lock().await = Arc::default();
    }

    /// The current period's report, with the increments of the reports after the `received` one.
    async fn next_report(&self, received: u64) -> Option<Bytes> {
        let is_new = |it: &OwnReport| it.report.end != received && it.at.elapsed() < REPORT_AGE_MAX;
        let mut reports = self.reports.subscribe();
        let waiting = reports.wait_for(|all| all.back().is_some_and(is_new));
        let mut kept = VecDeque::clone(&*timeout(REPORT_TIMEOUT, waiting).await.ok()?.ok()?);
        let encode = move || {
            let mut newest = PeriodReport::clone(&kept.pop_back()?.report);
            let since = kept.iter().skip_while(|it| it.report.end != received);
            since.skip(1).for_each(|it| newest.add_missed(&it.report));
            Some(Bytes::from(newest.encode_to_vec()))
        };
        background::spawn(encode).await.ok()?
    }
}

/// Answers other nodes and records the periods, for as long as the node runs.
pub(in crate::broker::statistics) fn start(broker: &Arc<Broker>, cluster: &Cluster) {
    answer_with(broker, cluster, REPORT, |broker, request| async move {
        let received = ReportRequest::decode(request).ok()?.received;
        broker.statistics.recorder.next_report(received).await
    });
    answer_with(broker, cluster, ARCHIVE, |broker, request| async move {
        let oldest = ArchiveRequest::decode(request).ok()?.oldest;
        let archive = broker.statistics.recorder.archive.lock().await.clone();
        if !archive.is_older_than(oldest) {
            return Some(Bytes::new());
        }
        let encode = move || Bytes::from(archive.into_copy().encode_to_vec());
        background::spawn(encode).await.ok()
    });
    answer_with(broker, cluster, CONNECTIONS, |broker, request| async move {
        let ConnectionsRequest { first, key } = ConnectionsRequest::decode(request).ok()?;
        let history = Arc::clone(&*broker.statistics.recorder.connections.lock().await);
        let encode = move || Bytes::from(history.extract(first, key.map(Key)).encode_to_vec());
        background::spawn(encode).await.ok()
    });
    let reports = broker.statistics.recorder.reports.subscribe();
    spawn(keep(Arc::downgrade(broker), reports));
}

async fn keep(
    broker: Weak<Broker>,
    mut reports: watch::Receiver<VecDeque<OwnReport>>,
) -> Option<()> {
    let mut sources = Sources::default();
    loop {
        let is_starting = reports.borrow().is_empty();
        let has_report = if is_starting {
            timeout(COPY_PAUSE, reports.changed()).await.is_ok()
        } else {
            reports.changed().await.ok()?;
            true
        };
        let broker = broker.upgrade()?;
        let Some(cluster) = broker.cluster() else {
            continue;
        };
        copy_archive(&broker, &cluster, &mut sources).await;
        let newest = reports.borrow().back().cloned();
        if let Some(own) = newest.filter(|_| has_report) {
            record(&broker, &cluster, own).await;
        }
    }
}

async fn query<T: Message + Default + 'static>(
    cluster: &Cluster,
    (node, topic): (NodeId, &'static str),
    request: Vec<u8>,
) -> Option<T> {
    let response = cluster.query_node(node, topic, request.into()).await.ok()?;
    background::spawn(|| T::decode(response).ok()).await.ok()?
}

/// Takes over the archive that reaches back furthest.
async fn copy_archive(broker: &Broker, cluster: &Cluster, sources: &mut Sources) {
    let archive = &broker.statistics.recorder.archive;
    let mut others = cluster.running();
    others.remove(&cluster.node());
    for node in sources.due(&others, Instant::now()) {
        let oldest = archive.lock().await.nodes.oldest();
        let request = ArchiveRequest { oldest }.encode_to_vec();
        let copy = query::<ArchiveCopy>(cluster, (node, ARCHIVE), request).await;
        sources.responded.extend(copy.is_some().then_some(node));
        let copy = copy.map(Archive::of_copy);
        if let Some(copy) = copy.filter(|it| it.is_older_than(oldest)) {
            *archive.lock().await = copy;
        }
    }
}

async fn fetch_reports(broker: &Broker, cluster: &Arc<Cluster>) -> BTreeMap<u64, PeriodReport> {
    let archive = &broker.statistics.recorder.archive;
    let received = archive.lock().await.received.clone();
    let mut fetches = JoinSet::new();
    for node in cluster.running() {
        let received = received.get(&node.0).copied().unwrap_or(0);
        let (cluster, request) = (Arc::clone(cluster), ReportRequest { received });
        fetches.spawn(async move {
            let fetch = query::<PeriodReport>(&cluster, (node, REPORT), request.encode_to_vec());
            Some((node.0, timeout(REPORT_TIMEOUT, fetch).await.ok()??))
        });
    }
    fetches.join_all().await.into_iter().flatten().collect()
}

async fn record(broker: &Broker, cluster: &Arc<Cluster>, own: OwnReport) -> Option<()> {
    let reports = fetch_reports(broker, cluster).await;
    let (directory, running) = (cluster.directory(), cluster.running());
    let members = directory.members().map(|(id, row)| Member {
        id: id.0,
        name: row.name.clone(),
        is_running: running.contains(&id),
        started: reports.get(&id.0).map(|it| it.started),
    });
    let members: Vec<Member> = members.collect();
    let topology = Arc::clone(&broker.topology());
    let archive = Arc::clone(&broker.statistics.recorder.archive);
    let mut archive = archive.lock_owned().await;
    let recording = background::spawn(move || {
        let shards = topology.queue_counts().filter(|(_, queues)| *queues > 0);
        let vhosts = topology.vhosts().map(|it| Series::Vhost(it.name()).key());
        let end = own.report.end;
        archive.record(&Period {
            end,
            members,
            reports,
            shards: shards.map(|(shard, _)| shard.0).collect(),
            vhosts: vhosts.collect(),
        });
        // Definitions that are replayed from the log are no changes.
        let annotations = &mut archive.annotations;
        if own.has_definitions || annotations.definitions > 0 {
            let definitions = topology.version(RowStore::Replicated).0;
            annotations.compare_policies(end, definitions, || KnownPolicy::all(&topology));
        }
    });
    recording.await.ok()
}

impl Broker {
    /// Reports the period that ends with this snapshot, and returns the reporter for the next one.
    pub(in crate::broker::statistics) async fn report_period(
        self: &Arc<Self>,
        mut reporter: Reporter,
        snapshot: Arc<Snapshot>,
    ) -> Reporter {
        let directory = self.cluster().map(|it| it.directory());
        let members = directory.map_or(1, |it| it.members().count());
        let connections = Arc::clone(&self.statistics.recorder.connections);
        let (broker, mut connections) = (Arc::clone(self), connections.lock_owned().await);
        let reporting = background::spawn(move || {
            let (topology, summary) = (Arc::clone(&broker.topology()), &*snapshot.summary);
            let (parts, now) = ((summary, &snapshot.queues), events::now_millis());
            if let Some(report) = reporter.report((&topology, members), parts, now) {
                let mut definitions = summary.replicas.iter().filter(|it| it.shard == 0);
                let own = OwnReport {
                    at: Instant::now(),
                    report: Arc::new(report),
                    has_definitions: definitions.all(|it| it.applied >= it.last),
                };
                broker.statistics.recorder.reports.send_modify(|kept| {
                    kept.push_back(own);
                    kept.drain(..kept.len().saturating_sub(REPORTS_KEPT));
                });
            }
            let frame = &*snapshot.connections.changes;
            let seen = Observation {
                increments: frame.changes.iter().collect(),
                is_counted: true,
                ..Observation::default()
            };
            Arc::make_mut(&mut *connections).record(period_at(frame.end), &seen);
            reporter
        });
        reporting.await.unwrap_or_default()
    }

    /// The samples of a subject. It has at least those of this time, for one series or for all.
    pub async fn past(&self, subject: Subject, age_millis: u64, key: Option<Key>) -> Past {
        if subject == Subject::Connections {
            return self.past_of_connections(age_millis, key).await;
        }
        let archive = self.statistics.recorder.archive.lock().await;
        Past(match subject {
            Subject::Queues => vec![Arc::clone(&archive.queues)],
            _ => vec![Arc::clone(&archive.totals), Arc::clone(&archive.nodes)],
        })
    }

    async fn past_of_connections(&self, age_millis: u64, key: Option<Key>) -> Past {
        let Some(cluster) = self.cluster() else {
            return Past::default();
        };
        let request = ConnectionsRequest {
            first: period_at(events::now_millis().saturating_sub(age_millis)).saturating_sub(1),
            key: key.map(|it| it.0),
        };
        let mut fetches = JoinSet::new();
        for node in cluster.running() {
            let cluster = Arc::clone(&cluster);
            fetches.spawn(async move {
                query::<History>(&cluster, (node, CONNECTIONS), request.encode_to_vec()).await
            });
        }
        let histories = fetches.join_all().await.into_iter().flatten();
        Past(histories.map(Arc::new).collect())
    }

    /// The annotations since this time, oldest first.
    pub async fn annotations(&self, since_millis: u64) -> Vec<Annotation> {
        let archive = self.statistics.recorder.archive.lock().await;
        let all = archive.annotations.found.iter();
        let mut recent = Vec::from_iter(all.filter(|it| it.time >= since_millis).cloned());
        recent.sort_by_key(|it| it.time);
        recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_is_asked_until_it_responds_but_only_for_a_while_after_the_first_link() {
        let (mut sources, start) = (Sources::default(), Instant::now());
        let (restarted, survivor) = (NodeId(2), NodeId(3));
        assert!(sources.due(&BTreeSet::new(), start).is_empty());
        let linked = start + 10 * COPY_TIME;
        let first = BTreeSet::from([restarted]);
        assert_eq!(sources.due(&first, linked), [restarted]);
        sources.responded.insert(restarted);
        let both = BTreeSet::from([restarted, survivor]);
        assert_eq!(sources.due(&both, linked + COPY_TIME / 2), [survivor]);
        assert!(sources.due(&both, linked + COPY_TIME).is_empty());
    }
}
