//! The gRPC service `Statistics`, which returns filtered and sorted cluster statistics in pages.
//!
//! Rows are selected on background threads, and each page is built when the caller can receive it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use futures_lite::stream;
use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tonic::{Request, Response, Status};
use warren_broker_core::definitions::mqtt::StoreName;
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster_core::ids::NodeId;

use super::access::who;
use super::definitions::Answers;
use super::statistics_convert;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::statistics_server::{Statistics, StatisticsServer};
use warren_runtime::background;
use warren_runtime::broker::Broker;
use warren_runtime::broker::statistics::report::Connection;
use warren_runtime::broker::statistics::{View, ViewScope};

/// The maximum number of lists that are being built or read.
const LISTS_MAX: usize = 16;
/// The rows of one page. A connection counts as one row, plus one per channel.
const PAGE_ROWS: usize = 256;
/// The reason that closed clients receive if the caller gives none.
const REASON: &str = "Closed by an administrator";

pub(super) struct Service {
    broker: Arc<Broker>,
    lists: Arc<Semaphore>,
}

pub(super) fn server(broker: &Arc<Broker>) -> StatisticsServer<Service> {
    let service = Service {
        broker: Arc::clone(broker),
        lists: Arc::new(Semaphore::new(LISTS_MAX)),
    };
    StatisticsServer::new(service).max_decoding_message_size(super::MESSAGE_BYTES_LIMIT)
}

impl Service {
    /// Streams the rows that `choose` selects from the view, in the pages that `page` builds.
    async fn list<T: Send + 'static, P: Send + 'static>(
        &self,
        view: impl Future<Output = Arc<View>>,
        vhost: Option<String>,
        choose: impl FnOnce(&View) -> Vec<T> + Send + 'static,
        page: impl Fn(&View, &mut std::vec::IntoIter<T>) -> P + Send + 'static,
    ) -> Result<Response<Answers<P>>, Status> {
        if let Some(name) = vhost.filter(|name| self.broker.topology().vhost(name).is_none()) {
            return Err(Status::not_found(format!("no vhost '{name}'")));
        }
        let permit = Arc::clone(&self.lists).try_acquire_owned();
        let permit = permit.map_err(|_| {
            Status::resource_exhausted("too many concurrent list requests; try again later")
        })?;
        let view = view.await;
        // The permit moves into the background work, which continues if the caller disconnects.
        let choose = move || (choose(&view).into_iter(), view, page, permit);
        let left = background::spawn(choose).await.map_err(shutting_down)?;
        let pages = stream::try_unfold(left, move |mut left| async move {
            let next = background::spawn(move || {
                let (rows, view, page, _permit) = &mut left;
                let page = (rows.len() > 0).then(|| page(view, rows))?;
                Some((page, left))
            });
            next.await.map_err(shutting_down)
        });
        Ok(Response::new(Box::pin(pages)))
    }
}

#[tonic::async_trait]
impl Statistics for Service {
    async fn get_overview(
        &self,
        request: Request<proto::GetOverviewRequest>,
    ) -> Result<Response<proto::Overview>, Status> {
        who(&request)?;
        let view = self.broker.view(ViewScope::SUMMARIES).await;
        Ok(Response::new(statistics_convert::overview(
            &view,
            self.broker.cluster_name(),
        )))
    }

    type ListQueueStatusStream = Answers<proto::ListQueueStatusResponse>;

    async fn list_queue_status(
        &self,
        request: Request<proto::ListQueueStatusRequest>,
    ) -> Result<Response<Self::ListQueueStatusStream>, Status> {
        who(&request)?;
        let request = request.into_inner();
        let vhost = request.vhost.clone();
        let is_fresh = request.fresh;
        let view = async move {
            match is_fresh {
                true => self.broker.fresh_view(ViewScope::QUEUES).await,
                false => self.broker.view(ViewScope::QUEUES).await,
            }
        };
        let choose = move |view: &View| queues(view, &request);
        let problems = self.broker.queue_problems();
        self.list(view, vhost, choose, move |view, rows| {
            let rows = rows.take(PAGE_ROWS);
            let queues = rows
                .map(|(vhost, queue)| statistics_convert::queue(view, &problems, &vhost, &queue));
            proto::ListQueueStatusResponse {
                queues: queues.collect(),
            }
        })
        .await
    }

    type ListConnectionsStream = Answers<proto::ListConnectionsResponse>;

    async fn list_connections(
        &self,
        request: Request<proto::ListConnectionsRequest>,
    ) -> Result<Response<Self::ListConnectionsStream>, Status> {
        who(&request)?;
        let (request, me) = (request.into_inner(), self.broker.home().node);
        let vhost = request.vhost.clone();
        // Sorting by traffic is for monitors, which poll and can use cached data. Other callers may
        // act on the list.
        let is_watching = request.by_traffic;
        let view = async move {
            match is_watching {
                true => self.broker.view(ViewScope::ALL).await,
                false => self.broker.fresh_view(ViewScope::ALL).await,
            }
        };
        let choose = move |view: &View| connections(view, &request, me);
        self.list(view, vhost, choose, |view, rows| {
            let (mut connections, mut size) = (Vec::new(), 0);
            while size < PAGE_ROWS
                && let Some(connection) = rows.next()
            {
                size += 1 + connection.channels.len();
                connections.extend(statistics_convert::connection(view, &connection));
            }
            proto::ListConnectionsResponse { connections }
        })
        .await
    }

    async fn close_connections(
        &self,
        request: Request<proto::CloseConnectionsRequest>,
    ) -> Result<Response<proto::CloseConnectionsResponse>, Status> {
        let who = who(&request)?;
        let proto::CloseConnectionsRequest { ids, reason } = request.into_inner();
        let reason = if reason.is_empty() { REASON } else { &reason };
        let ids = BTreeSet::from_iter(ids);
        let view = self.broker.fresh_view(ViewScope::CONNECTIONS).await;
        let are_all = view.has_all_connections();
        let finding = background::spawn(move || {
            let known = view
                .connections()
                .filter(|(_, it)| ids.contains(&it.session));
            Vec::from_iter(known.map(|(_, it)| it.id()))
        });
        let sessions = finding.await.map_err(shutting_down)?;
        let closed = sessions.len() as u64;
        let notified = self.broker.close_connections(&sessions, reason).await;
        notified.map_err(Status::unavailable)?;
        tracing::info!(closed, reason, %who, "connections closed");
        are_all.map_err(Status::unavailable)?;
        Ok(Response::new(proto::CloseConnectionsResponse { closed }))
    }
}

fn shutting_down(_: JoinError) -> Status {
    Status::unavailable("the node is shutting down")
}

/// MQTT's session stores are shown only by name. Their records would look like a
/// backlog, and displace the real queues from a sorted list.
fn is_listed(queue: &Queue) -> bool {
    !matches!(StoreName::parse(&queue.name), Some(StoreName::Sessions(_)))
}

fn queues(view: &View, request: &proto::ListQueueStatusRequest) -> Vec<(Arc<Vhost>, Queue)> {
    let mut found: Vec<(Arc<Vhost>, Queue)> = Vec::new();
    for vhost in view.topology.vhosts() {
        if request
            .vhost
            .as_deref()
            .is_none_or(|name| name == &**vhost.name())
        {
            let with_vhost = |queue: &Queue| (Arc::clone(vhost), queue.clone());
            match &request.name {
                Some(name) => found.extend(vhost.queue(name).map(with_vhost)),
                None => found.extend(vhost.queues().filter(|it| is_listed(it)).map(with_vhost)),
            }
        }
    }
    found.sort_unstable_by(|a, b| (a.0.name(), &*a.1.name).cmp(&(b.0.name(), &*b.1.name)));
    let order = request.order();
    if order != proto::QueueOrder::Unspecified {
        found.sort_by_cached_key(|(_, queue)| {
            let rates = statistics_convert::queue_rates(view, queue);
            let messages = view.levels(queue).map_or(0, |it| it.total());
            Reverse(match order {
                proto::QueueOrder::PublishRate => (rank(rates.publish), messages),
                proto::QueueOrder::DeliverRate => (rank(rates.deliver), messages),
                _ => (messages, rank(rates.publish + rates.deliver)),
            })
        });
    }
    found.truncate(request.limit.map_or(usize::MAX, |it| it as usize));
    found
}

fn connections(
    view: &View,
    request: &proto::ListConnectionsRequest,
    me: NodeId,
) -> Vec<Arc<Connection>> {
    let is_named = |it: &Connection, name: &str| {
        it.name == name
            || it
                .name
                .split_once(" -> ")
                .is_some_and(|(peer, _)| peer == name)
    };
    let consumes = |it: &Connection, name: &[u8]| {
        let queue = view
            .topology
            .vhost(&it.vhost)
            .and_then(|vhost| vhost.queue(name));
        let mut consumers = it.channels.iter().flat_map(|it| it.consumers.iter());
        queue.is_some_and(|queue| consumers.any(|it| it.queue == queue.id().0))
    };
    let found = view.connections().filter(|(node, it)| {
        (!request.local || node.id == me)
            && request.vhost.as_ref().is_none_or(|name| *name == it.vhost)
            && request.user.as_ref().is_none_or(|name| *name == it.user)
            && request.name.as_ref().is_none_or(|name| is_named(it, name))
            && request.queue.as_ref().is_none_or(|name| consumes(it, name))
    });
    let mut found: Vec<_> = found.map(|(_, it)| Arc::clone(it)).collect();
    found.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    if request.by_traffic {
        found.sort_by_cached_key(|it| {
            Reverse(rank(statistics_convert::byte_rates(view, it).iter().sum()))
        });
    }
    found.truncate(request.limit.map_or(usize::MAX, |it| it as usize));
    found
}

/// Converts a rate to an integer, so that it can be a sort key.
fn rank(rate: f64) -> u64 {
    (rate * 1000.0) as u64
}
