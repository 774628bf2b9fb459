//! The offset `shovel:NAME`, under which version 0.3.0 stores a shovel's position in a destination
//! stream of its own cluster.
//!
//! After the upgrade, the shovel adopts the offset into its state and deletes it.

use bytes::Bytes;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::definitions::links::{ShovelDestination, offset_name};
use warren_broker_core::shard::stream::{StreamAnswer, StreamRequest};
use warren_broker_core::topology::Queue;
use warren_link_engine::plan::Spec;
use warren_runtime::broker::Broker;

pub(crate) struct OldOffset {
    stream: Queue,
    name: Bytes,
}

impl OldOffset {
    /// `None` if version 0.3.0 stores no offset for this link.
    pub(crate) fn of(broker: &Broker, spec: &Spec) -> Option<Self> {
        let shovel = spec.job.as_ref().ok()?.shovel()?;
        shovel.consumer_arguments.get("x-stream-offset")?;
        let ShovelDestination::Queue { name, .. } = &shovel.destination else {
            return None;
        };
        let uri = shovel.uris.iter().find(|it| it.address.is_none())?;
        let topology = broker.topology();
        let stream = topology.vhost(uri.vhost())?.queue(name.as_bytes())?;
        (stream.row.kind == QueueKind::Stream && !shovel.is_static).then(|| Self {
            stream: stream.clone(),
            name: offset_name(spec.name.as_bytes()).into(),
        })
    }

    /// Waits until the stream responds, because starting without the offset would repeat messages.
    pub(crate) async fn read(&self, broker: &Broker) -> Option<u64> {
        loop {
            match broker
                .request_from_stream(&self.stream, StreamRequest::Describe)
                .await
            {
                Some(StreamAnswer::Summary(summary)) => {
                    let mut offsets = summary.offsets.into_iter();
                    return offsets.find(|it| it.name == self.name).map(|it| it.offset);
                }
                Some(_) => return None,
                None => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
            }
        }
    }

    /// A failure is harmless, because the shovel's state takes precedence.
    pub(crate) async fn delete(&self, broker: &Broker) {
        let request = StreamRequest::Store {
            name: self.name.clone(),
            offset: None,
        };
        broker.request_from_stream(&self.stream, request).await;
    }
}
