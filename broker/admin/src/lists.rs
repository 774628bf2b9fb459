//! Lists the queues, exchanges and bindings of a vhost by name, on background threads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tonic::Status;
use warren_broker_core::definitions::{DestinationKind, PolicyKind, PolicyRow};
use warren_broker_core::interchange::arguments_text;
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster::task::spawn_blocking;

use warren_api::admin_v1 as proto;
use warren_runtime::broker::Broker;

/// The number of queues that are queried in one step of the lane, and the time limit for their
/// leaders.
const QUERIED_MAX: usize = 256;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs `list` for a vhost on a blocking thread. It completes even if the caller disconnects.
pub(super) async fn of<T: Send + 'static>(
    broker: &Arc<Broker>,
    name: &str,
    list: fn(&Broker, &Vhost) -> T,
) -> Result<T, Status> {
    let vhost = broker.topology().vhost(name).cloned();
    let vhost = vhost.ok_or_else(|| Status::not_found(format!("no vhost '{name}'")))?;
    let broker = Arc::clone(broker);
    let listed = spawn_blocking(move || list(&broker, &vhost)).await;
    listed.map_err(|_| Status::unavailable("the node is shutting down"))
}

pub(super) fn queues(broker: &Broker, vhost: &Vhost) -> Vec<proto::Queue> {
    let all: Vec<Queue> = vhost.queues().cloned().collect();
    let (mut listed, mut silent) = (Vec::with_capacity(all.len()), BTreeSet::new());
    for some in all.chunks(QUERIED_MAX) {
        // A shard that has not responded is not queried again, so that it causes only one timeout.
        let (skipped, queried): (Vec<_>, Vec<_>) = some
            .iter()
            .cloned()
            .partition(|it| silent.contains(&it.row.shard));
        listed.extend(skipped.iter().map(|it| queue(vhost, it, None)));
        let replies =
            tokio::runtime::Handle::current().block_on(broker.count(&queried, RESPONSE_TIMEOUT));
        for (queried, reply) in queried.iter().zip(replies) {
            silent.extend(reply.is_none().then_some(queried.row.shard));
            listed.push(queue(vhost, queried, reply.as_ref()));
        }
    }
    listed.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    listed
}

pub(super) fn queue(vhost: &Vhost, queue: &Queue, reply: Option<&Reply>) -> proto::Queue {
    let [policy, operator_policy] = vhost
        .policy_names(queue)
        .map(|it| it.unwrap_or_default().to_owned());
    proto::Queue {
        name: Bytes::copy_from_slice(&queue.name),
        kind: queue.row.kind.name().to_owned(),
        durable: queue.row.durable,
        auto_delete: queue.row.auto_delete,
        exclusive: queue.row.owner.is_some(),
        arguments: arguments_text(&queue.row.arguments),
        policy,
        operator_policy,
        counts: match reply {
            Some(&Reply::Counts {
                ready,
                unacked,
                consumers,
            }) => Some(proto::QueueCounts {
                ready,
                unacked,
                consumers,
            }),
            _ => None,
        },
    }
}

pub(super) fn exchanges(_: &Broker, vhost: &Vhost) -> Vec<proto::Exchange> {
    let policy = |name: &[u8]| {
        // No policy applies to the default exchange.
        let takes = |it: &PolicyRow| it.apply_to.takes_exchanges() && !name.is_empty();
        let found = vhost.policies().find(PolicyKind::User, name, takes);
        found.map(|it| it.name.to_string()).unwrap_or_default()
    };
    let listed = vhost.exchanges().map(|it| proto::Exchange {
        name: Bytes::copy_from_slice(&it.name),
        kind: it.row.kind.name().to_owned(),
        durable: it.row.durable,
        auto_delete: it.row.auto_delete,
        internal: it.row.internal,
        policy: policy(&it.name),
        arguments: arguments_text(&it.row.arguments),
    });
    let mut listed: Vec<_> = listed.collect();
    listed.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    listed
}

/// Includes the bindings of the default exchange, which have no rows.
pub(super) fn bindings(_: &Broker, vhost: &Vhost) -> Vec<proto::Binding> {
    let implied = vhost.queues().map(|it| proto::Binding {
        destination: Bytes::copy_from_slice(&it.name),
        routing_key: Bytes::copy_from_slice(&it.name),
        arguments: "{}".to_owned(),
        ..proto::Binding::default()
    });
    let mut declared: Vec<_> = vhost.bindings().collect();
    declared.sort_by_cached_key(|it| it.row_key());
    let declared = declared.into_iter().map(|it| proto::Binding {
        source: Bytes::copy_from_slice(&it.source),
        destination: Bytes::copy_from_slice(&it.destination),
        to_exchange: it.destination_kind == DestinationKind::Exchange,
        routing_key: Bytes::copy_from_slice(&it.routing_key),
        arguments: arguments_text(&it.arguments),
    });
    let mut listed: Vec<_> = implied.chain(declared).collect();
    listed.sort_by(|a, b| (&a.source, &a.destination).cmp(&(&b.source, &b.destination)));
    listed
}
