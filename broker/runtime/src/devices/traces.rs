//! Starts and stops traces, and collects their packets from all nodes.
//!
//! The caller's API decides who may trace. A reader's cursor has one position per node, so it
//! misses no packet if the nodes' clocks differ.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;
use warren_api::admin_v1 as proto;
use warren_broker_core::definitions::{ClientRule, RuleKind};
use warren_broker_core::operations::client_rules;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::NodeId;

use super::bans::selector;
use super::{DETAILS_LIMIT, Devices};
use crate::audit;
use crate::broker::operations::ChangeError;
use crate::broker::packet_traces::{PAGE_PACKETS, Page};
use crate::broker::{Broker, events};

const TOPIC: &str = "devices/trace";
const TRACE_SECONDS_DEFAULT: u64 = 300;

#[derive(Clone, Message)]
struct Request {
    #[prost(string, tag = "1")]
    vhost: String,
    #[prost(string, tag = "2")]
    client_id: String,
    #[prost(uint64, tag = "3")]
    trace_ms: u64,
    /// The number of the first packet that the reader lacks.
    #[prost(uint64, tag = "4")]
    from: u64,
}

pub(super) fn serve(broker: &Arc<Broker>, cluster: &Cluster) {
    let broker = Arc::downgrade(broker);
    cluster.answer(TOPIC, move |request: Bytes| {
        let broker = broker.upgrade();
        async move {
            let broker = broker.ok_or("the node is shutting down")?;
            let request = Request::decode(request).map_err(|error| error.to_string())?;
            let key = (request.vhost, request.client_id);
            let page = broker.traced_packets(&key, request.trace_ms, request.from);
            Ok(page.encode_to_vec().into())
        }
    });
}

/// The number of the next packet of each node.
#[derive(Default, PartialEq, Debug)]
struct Cursor(BTreeMap<NodeId, u64>);

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let positions = text.split_terminator('.').map(|it| {
            let (node, number) = it.split_once('-')?;
            Some((NodeId(node.parse().ok()?), number.parse().ok()?))
        });
        positions.collect::<Option<_>>().map(Self)
    }

    fn text(&self) -> String {
        let positions = self.0.iter().map(|(node, it)| format!("{}-{it}", node.0));
        Vec::from_iter(positions).join(".")
    }

    /// Takes the oldest packets of the nodes' pages, and keeps the order within each node.
    fn advance(&mut self, pages: Vec<(NodeId, Page)>) -> proto::ReadMqttTraceResponse {
        let mut response = proto::ReadMqttTraceResponse::default();
        let mut rests = Vec::new();
        for (node, page) in pages.into_iter().filter(|it| it.1.first != 0) {
            response.dropped += page.dropped;
            self.0.insert(node, page.first);
            rests.push((node, VecDeque::from(page.packets)));
        }
        rests.retain(|it| !it.1.is_empty());
        while response.packets.len() < PAGE_PACKETS
            && let Some((node, rest)) = rests.iter_mut().min_by_key(|it| it.1[0].time_ms)
        {
            response.packets.extend(rest.pop_front());
            *self.0.entry(*node).or_default() += 1;
            rests.retain(|it| !it.1.is_empty());
        }
        response.has_more = !rests.is_empty();
        response.cursor = self.text();
        response
    }
}

impl Devices {
    #[must_use]
    pub fn list_traces(&self) -> Vec<proto::MqttTrace> {
        let traces = self.vhost.client_rules(RuleKind::Trace).iter();
        traces.map(|it| describe(it)).collect()
    }

    /// `author` is the name that lists show as the trace's creator.
    pub fn start_trace<'a>(
        &'a self,
        client_id: &'a str,
        seconds: Option<u64>,
        author: &'a str,
    ) -> BoxFuture<'a, Result<proto::MqttTrace, Status>> {
        Box::pin(async move {
            let selector = selector("client-id", client_id)?;
            let seconds = seconds.unwrap_or(TRACE_SECONDS_DEFAULT);
            let trace = self.new_rule(RuleKind::Trace, selector, seconds, author);
            self.set_rule(&trace).await?;
            Ok(describe(&trace))
        })
    }

    pub fn delete_trace<'a>(&'a self, client_id: &'a str) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let selector = selector("client-id", client_id)?;
            self.clear_rule(RuleKind::Trace, &selector).await
        })
    }

    pub fn read_trace<'a>(
        &'a self,
        client_id: &'a str,
        cursor: &'a str,
    ) -> BoxFuture<'a, Result<proto::ReadMqttTraceResponse, Status>> {
        Box::pin(async move {
            let selector = selector("client-id", client_id)?;
            let mut cursor = Cursor::parse(cursor)
                .ok_or_else(|| Status::invalid_argument("`cursor` is not that of a response"))?;
            let vhost = self.vhost.name();
            let trace = client_rules::find(&self.topology, vhost, RuleKind::Trace, &selector)
                .map_err(ChangeError::from)?;
            // A reader that sees a finished trace must have all of its packets.
            let described = describe(trace);
            let (pages, silent_nodes) = self.fetch_pages(trace, &cursor).await?;
            let page = cursor.advance(pages);
            // A reader that follows a trace polls, mostly without a result.
            if !page.packets.is_empty() {
                let event = audit::Event::new("mqtt-trace", "read").vhost(vhost);
                let packets = page.packets.len() as u64;
                audit::describe(event.name(client_id).with("packets", packets));
            }
            Ok(proto::ReadMqttTraceResponse {
                trace: Some(described),
                silent_nodes,
                ..page
            })
        })
    }

    /// Also returns the names of the nodes that do not respond.
    async fn fetch_pages(
        &self,
        trace: &ClientRule,
        cursor: &Cursor,
    ) -> Result<(Vec<(NodeId, Page)>, Vec<String>), Status> {
        let starting = || Status::unavailable("the node is starting");
        let cluster = self.broker.cluster().ok_or_else(starting)?;
        let (directory, running) = (cluster.directory(), cluster.running());
        let (mut asked, mut queries, mut silent) = (Vec::new(), Vec::new(), Vec::new());
        for (node, row) in directory.members() {
            if !running.contains(&node) {
                silent.push(row.name.clone());
                continue;
            }
            let request = Request {
                vhost: trace.vhost.clone(),
                client_id: trace.selector.value(),
                trace_ms: trace.created_ms,
                from: cursor.0.get(&node).copied().unwrap_or(0),
            };
            let query = cluster.query_node(node, TOPIC, request.encode_to_vec().into());
            queries.push(timeout(DETAILS_LIMIT, query));
            asked.push((node, row.name.clone()));
        }
        let mut pages = Vec::new();
        for ((node, name), response) in asked.into_iter().zip(join_all(queries).await) {
            match response.ok().and_then(|it| Page::decode(it.ok()?).ok()) {
                Some(mut page) => {
                    for packet in &mut page.packets {
                        packet.node.clone_from(&name);
                    }
                    pages.push((node, page));
                }
                None => silent.push(name),
            }
        }
        Ok((pages, silent))
    }
}

fn describe(trace: &ClientRule) -> proto::MqttTrace {
    proto::MqttTrace {
        vhost: trace.vhost.clone(),
        client_id: trace.selector.value(),
        user: trace.user.clone(),
        created_ms: trace.created_ms,
        expires_ms: trace.expires_ms,
        running: !trace.has_expired(events::now_millis()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::packet_traces::{BUFFER_BYTES_MAX, Buffer, PACKET_BYTES};

    fn buffer(times: impl Iterator<Item = u64>) -> Buffer {
        let mut buffer = Buffer::new(1, 1);
        for time_ms in times {
            buffer.push(proto::MqttTracedPacket {
                time_ms,
                ..proto::MqttTracedPacket::default()
            });
        }
        buffer
    }

    /// Reads until no packet is left. Returns the times of the packets, and the dropped number.
    fn read_all(buffers: &[Buffer], cursor: &mut Cursor) -> (Vec<u64>, u64) {
        let (mut times, mut dropped) = (Vec::new(), 0);
        loop {
            let nodes = (1..).map(NodeId).zip(buffers);
            let from = |node| cursor.0.get(&node).copied().unwrap_or(0);
            let pages = Vec::from_iter(nodes.map(|(node, it)| (node, it.page(from(node)))));
            let response = cursor.advance(pages);
            assert_eq!(Cursor::parse(&response.cursor).as_ref(), Some(&*cursor));
            times.extend(response.packets.iter().map(|it| it.time_ms));
            dropped += response.dropped;
            if !response.has_more {
                return (times, dropped);
            }
        }
    }

    #[test]
    fn reader_gets_each_packet_of_all_nodes_once_and_in_order() {
        let mut buffers = [0, 1].map(|node| buffer((node..3000).step_by(2)));
        let mut cursor = Cursor::default();
        assert_eq!(read_all(&buffers, &mut cursor), ((0..3000).collect(), 0));
        // This node's clock is behind.
        buffers[0].push(proto::MqttTracedPacket::default());
        assert_eq!(read_all(&buffers, &mut cursor), (vec![0], 0));
    }

    #[test]
    fn full_buffer_drops_its_oldest_packets_and_reports_them_once() {
        let kept = (BUFFER_BYTES_MAX / PACKET_BYTES) as u64;
        let (buffers, mut cursor) = ([buffer(0..kept + 5)], Cursor::default());
        assert_eq!(
            read_all(&buffers, &mut cursor),
            ((5..kept + 5).collect(), 5)
        );
        assert_eq!(read_all(&buffers, &mut cursor), (vec![], 0));
    }

    #[test]
    fn malformed_cursor_is_refused() {
        assert_eq!(Cursor::parse(""), Some(Cursor::default()));
        assert_eq!(
            ["1", "1-x", "1-2..", "n-1"].map(Cursor::parse),
            [const { None }; 4]
        );
    }
}
