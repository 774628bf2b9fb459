//! Prepares the source of a link, and starts and cancels its consumer.

use warren_broker_core::definitions::OwnQueue;
use warren_broker_core::definitions::links::{ShovelSource, Uri};
use warren_protocol::methods::{BasicCancel, BasicConsume, BasicQos};
use warren_protocol::{FieldTable, Method, ShortStr, ShortString, Table};

use super::connection::Connection;
use super::mirror::Mirror;
use super::{Context, declare};
use crate::engine::client::Error;
use crate::engine::forward::Route;
use crate::engine::names;
use crate::engine::plan::Job;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Consumer {
    Absent,
    /// The response to `basic.consume` has not arrived.
    Starting,
    Active,
    /// Deliveries can still arrive.
    Cancelling,
}

pub(super) struct Source {
    pub(super) connection: Connection,
    pub(super) route: Route,
    pub(super) consumer: Consumer,
    pub(super) mirror: Option<Mirror>,
    /// The ready messages of the queue. `None` if the user may not see them.
    pub(super) backlog: Option<u32>,
    /// A request for the backlog has no response yet.
    pub(super) is_counting: bool,
    /// The arguments of the consumer.
    pub(super) arguments: FieldTable,
    queue: ShortString,
    tag: ShortString,
}

impl Source {
    pub(super) async fn open(context: &Context, uri: &Uri) -> Result<Self, Error> {
        let (spec, job, cluster) = (&*context.spec, &context.job, context.broker.cluster_name());
        let queue = names::source_queue(spec, job, uri, &cluster);
        if uri.address.is_none() && OwnQueue::is_internal_name(queue.as_bytes()) {
            return Err(Error::Other(format!(
                "access to system queue '{queue}' is not allowed"
            )));
        }
        let connection = context.connect(uri).await?;
        let route = Route {
            cluster,
            source_cluster: connection.client.cluster_name.clone().unwrap_or_default(),
            source_vhost: uri.vhost().to_owned(),
            source_uri: uri.to_string(),
            source_name: names::source_exchange(spec, job).unwrap_or(&queue).clone(),
            destination_uri: String::new(),
        };
        let tag = match job {
            Job::Shovel(shovel, _) => Some(shovel.consumer_tag.clone()),
            Job::Exchange(it, _) | Job::Queue(it, ..) => it.consumer_tag.clone(),
        };
        let tag = tag.filter(|it| !it.as_bytes().is_empty());
        let mut source = Self {
            connection,
            route,
            consumer: Consumer::Absent,
            mirror: None,
            backlog: None,
            is_counting: false,
            arguments: match job {
                Job::Shovel(shovel, _) => shovel.consumer_arguments.clone(),
                Job::Exchange(..) => FieldTable::new(),
                // The upstream's own consumers come first.
                Job::Queue(..) => FieldTable::new().with("x-priority", -1),
            },
            queue,
            tag: tag.unwrap_or_else(|| ShortStr::truncated(&spec.title()).to_short_string()),
        };
        source.refuse_loop(context)?;
        source.declare(context).await?;
        Ok(source)
    }

    fn refuse_loop(&self, context: &Context) -> Result<(), Error> {
        let (route, spec) = (&self.route, &context.spec);
        let is_here = route.cluster == route.source_cluster && route.source_vhost == *spec.vhost;
        if !is_here || route.source_name != spec.name || matches!(context.job, Job::Shovel(..)) {
            return Ok(());
        }
        Err(Error::Other(format!(
            "federation loop: the upstream is this same {}; if it is in another cluster, that \
             cluster must not also be named '{}'",
            spec.kind.name(),
            route.cluster
        )))
    }

    async fn declare(&mut self, context: &Context) -> Result<(), Error> {
        let (connection, queue) = (&mut self.connection, &self.queue);
        match &context.job {
            Job::Shovel(shovel, _) => {
                // Otherwise a deleted stream would come back as a classic queue.
                let arguments = shovel.source_arguments.clone().map(|it| {
                    match shovel.reads_stream() && it.get("x-queue-type").is_none() {
                        true => it.with("x-queue-type", "stream"),
                        false => it,
                    }
                });
                let arguments = arguments.as_ref();
                let ShovelSource::Exchange { name, key } = &shovel.source else {
                    self.backlog = connection.ensure_queue(queue, true, arguments).await?;
                    return Ok(());
                };
                connection.require_exchange(name).await?;
                let arguments = arguments.cloned().unwrap_or_default();
                let arguments = arguments.with("x-internal-purpose", "shovel");
                self.backlog = connection
                    .ensure_queue(queue, true, Some(&arguments))
                    .await?;
                connection.bind_queue(queue, name, key).await?;
            }
            Job::Queue(_, _, row) => {
                let arguments = row.arguments.clone().with("x-queue-type", row.kind.name());
                self.backlog = connection
                    .ensure_queue(queue, row.durable, Some(&arguments))
                    .await?;
            }
            Job::Exchange(upstream, row) => {
                if !connection.has_exchange(&self.route.source_name).await? {
                    connection
                        .declare_exchange(&self.route.source_name, row)
                        .await?;
                }
                let arguments = Some(&upstream.queue_arguments);
                self.backlog = connection.ensure_queue(queue, true, arguments).await?;
                let opening =
                    Mirror::open(context, connection, &self.route, (queue, upstream.max_hops));
                self.mirror = Some(opening.await?);
            }
        }
        Ok(())
    }

    /// `remaining` is the number of messages that the link may still take.
    pub(super) async fn set_prefetch(&mut self, job: &Job, remaining: u64) -> Result<(), Error> {
        let prefetch = match job {
            Job::Shovel(shovel, _) => shovel.prefetch,
            Job::Exchange(it, _) | Job::Queue(it, ..) => it.prefetch,
        };
        let qos = BasicQos {
            prefetch_size: 0,
            prefetch_count: remaining.clamp(1, prefetch.into()) as u16,
            global: false,
        };
        self.connection.call(&Method::BasicQos(qos)).await.map(drop)
    }

    pub(super) fn consume(&mut self) {
        if self.consumer != Consumer::Absent {
            return;
        }
        self.connection
            .client
            .send(&Method::BasicConsume(BasicConsume {
                queue: self.queue.as_short_str(),
                consumer_tag: self.tag.as_short_str(),
                no_local: false,
                no_ack: false,
                exclusive: false,
                nowait: false,
                arguments: Table::from_raw(&self.arguments.to_bytes()),
            }));
        self.consumer = Consumer::Starting;
    }

    pub(super) fn cancel(&mut self) {
        if matches!(self.consumer, Consumer::Starting | Consumer::Active) {
            let (consumer_tag, nowait) = (self.tag.as_short_str(), false);
            let cancel = BasicCancel {
                consumer_tag,
                nowait,
            };
            self.connection.client.send(&Method::BasicCancel(cancel));
            self.consumer = Consumer::Cancelling;
        }
    }

    /// Requests the backlog. Without a consumer it does not, because that would keep the queue from
    /// expiring.
    pub(super) fn count(&mut self) {
        if self.consumer == Consumer::Active && self.backlog.is_some() && !self.is_counting {
            self.is_counting = true;
            self.connection.client.send(&declare::count(&self.queue));
        }
    }
}
