//! Asks the nodes of connected clients about those connections.
//!
//! A node answers from its latest statistics and from its mailboxes, so no connection is woken.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::timeout;
use warren_api::admin_v1 as proto;
use warren_broker_core::ids::SessionId;
use warren_cluster::cluster::Cluster;
use warren_cluster_core::ids::NodeId;

use super::DETAILS_LIMIT;
use crate::broker::statistics::report::Connection;
use crate::broker::{Broker, events};

const TOPIC: &str = "devices/connections";
/// The wait for statistics that include a new connection.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(200);

#[derive(Clone, Message)]
struct Request {
    #[prost(uint64, repeated, tag = "1")]
    sessions: Vec<u64>,
}

#[derive(Clone, Message)]
struct Response {
    #[prost(message, repeated, tag = "1")]
    reports: Vec<Report>,
}

#[derive(Clone, Message)]
pub(super) struct Report {
    #[prost(uint64, tag = "1")]
    session: u64,
    #[prost(uint64, optional, tag = "2")]
    pub(super) last_contact_ms: Option<u64>,
    #[prost(message, optional, tag = "3")]
    pub(super) connection: Option<proto::MqttConnection>,
}

pub(super) fn node_name(broker: &Broker, node: NodeId) -> Option<String> {
    let directory = broker.cluster()?.directory();
    Some(directory.nodes.get(&node)?.value.name.clone())
}

/// The result lacks the connections of nodes that do not respond.
pub(super) async fn fetch(broker: &Broker, sessions: &[SessionId]) -> BTreeMap<SessionId, Report> {
    let Some(cluster) = broker.cluster() else {
        return BTreeMap::new();
    };
    let mut queries = Vec::new();
    for node in cluster.running() {
        let own = sessions.iter().filter(|it| it.node() == node);
        let sessions = Vec::from_iter(own.map(|it| it.0));
        if !sessions.is_empty() {
            let request = Request { sessions }.encode_to_vec().into();
            queries.push(timeout(
                DETAILS_LIMIT,
                cluster.query_node(node, TOPIC, request),
            ));
        }
    }
    let responses = join_all(queries).await.into_iter();
    let responses = responses.filter_map(|it| Response::decode(it.ok()?.ok()?).ok());
    let reports = responses.flat_map(|it| it.reports);
    reports.map(|it| (SessionId(it.session), it)).collect()
}

pub(super) fn serve(broker: &Arc<Broker>, cluster: &Cluster) {
    let broker = Arc::downgrade(broker);
    cluster.answer(TOPIC, move |request: Bytes| {
        let broker = broker.upgrade();
        async move {
            let broker = broker.ok_or("the node is shutting down")?;
            let request = Request::decode(request).map_err(|error| error.to_string())?;
            Ok(respond(&broker, request).await.encode_to_vec().into())
        }
    });
}

async fn respond(broker: &Arc<Broker>, request: Request) -> Response {
    let sessions = request.sessions.into_iter().map(SessionId);
    let open = Vec::from_iter(sessions.filter_map(|it| Some((it, broker.sessions().find(it)?))));
    let mut snapshot = broker.last_snapshot();
    let known = &snapshot.connections.open;
    if !open.iter().all(|(session, _)| known.contains_key(session))
        && let Ok(newer) = timeout(SNAPSHOT_WAIT, broker.snapshot()).await
    {
        snapshot = newer;
    }
    let (now, now_ms) = (broker.now(), events::now_millis());
    let reports = open.iter().map(|(session, mailbox)| Report {
        session: session.0,
        last_contact_ms: Some(now_ms.saturating_sub(now.micros_since(mailbox.last_input()) / 1000)),
        connection: snapshot
            .connections
            .open
            .get(session)
            .map(|it| describe(it)),
    });
    Response {
        reports: reports.collect(),
    }
}

fn describe(connection: &Connection) -> proto::MqttConnection {
    let [(host, port), _] = connection.ends();
    proto::MqttConnection {
        name: connection.name.clone(),
        user: connection.user.clone(),
        peer_host: host.to_owned(),
        peer_port: port.into(),
        protocol: connection.protocol_name().to_owned(),
        tls: connection.tls.is_some(),
        keep_alive_seconds: connection.heartbeat as u32,
        state: connection.state.clone(),
        realm: connection.realm.clone(),
    }
}
