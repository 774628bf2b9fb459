//! `warren mqtt trace`: starts, prints and deletes the packet traces of clients.
//!
//! Invariant: a trace that lacks packets says so on standard error, and in the exit code.

use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Subcommand;
use serde_json::json;
use tokio::time::sleep;
use warren_api::admin_v1 as proto;

use super::{Mqtt, report, shown, warn_of_star};
use crate::client::refused;
use crate::output::{EXIT_NO, printable, printable_json};
use crate::tables::{self, Row as _};

const POLL_PERIOD: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub(super) enum Traces {
    /// Start a trace, and print its packets until it ends. After Ctrl-C, the trace keeps running.
    Start {
        /// The client ID. The client need not be connected.
        client_id: String,
        /// How long to trace, such as 30s or 15m (default: 5m, at most 1h).
        #[arg(long = "for", value_name = "DURATION", value_parser = crate::cluster::seconds)]
        seconds: Option<u64>,
        /// Only start the trace. Print it later with `trace show`.
        #[arg(long)]
        detach: bool,
    },
    /// List the running and the finished traces.
    List,
    /// Print the recorded packets of a trace. Exits with 3 if packets are missing.
    Show {
        /// The client ID.
        client_id: String,
        /// Keep printing new packets until the trace ends.
        #[arg(long)]
        follow: bool,
    },
    /// Stop a trace, and delete its packets.
    Delete {
        /// The client ID.
        client_id: String,
    },
}

impl Mqtt {
    /// Returns the exit code.
    pub(super) async fn traces(mut self, verb: Traces) -> Result<i32> {
        let vhost = self.vhost.clone();
        match verb {
            Traces::Start {
                client_id,
                seconds,
                detach,
            } => {
                warn_of_star(&client_id, "start one trace per client")?;
                let request = proto::StartMqttTraceRequest {
                    vhost,
                    client_id,
                    seconds,
                };
                let response = self.service.start_mqtt_trace(request).await;
                let trace = response.map_err(refused)?.into_inner();
                let text = format!("tracing until {}", shown::time(trace.expires_ms));
                if !detach {
                    writeln!(io::stderr(), "{text}")?;
                    return self.print_trace(&trace.client_id, true).await;
                }
                report(self.is_json, &trace.json(), &text)?;
            }
            Traces::List => {
                let request = proto::ListMqttTracesRequest { vhost };
                let response = self.service.list_mqtt_traces(request).await;
                let traces = response.map_err(refused)?.into_inner().traces;
                tables::list(&traces, self.is_json)?;
            }
            Traces::Show { client_id, follow } => {
                return self.print_trace(&client_id, follow).await;
            }
            Traces::Delete { client_id } => {
                let request = proto::DeleteMqttTraceRequest { vhost, client_id };
                let response = self.service.delete_mqtt_trace(request).await;
                response.map_err(refused)?;
            }
        }
        Ok(0)
    }

    async fn print_trace(mut self, client_id: &str, follows: bool) -> Result<i32> {
        let (mut cursor, mut created_ms) = (String::new(), None);
        let (mut has_dropped, mut silent_nodes) = (false, Vec::new());
        loop {
            let request = proto::ReadMqttTraceRequest {
                vhost: self.vhost.clone(),
                client_id: client_id.to_owned(),
                cursor,
            };
            let response = self.service.read_mqtt_trace(request).await;
            let page = response.map_err(refused)?.into_inner();
            let trace = page.trace.unwrap_or_default();
            ensure!(
                *created_ms.get_or_insert(trace.created_ms) == trace.created_ms,
                "a new trace of this client has replaced the trace"
            );
            if page.dropped > 0 {
                has_dropped = true;
                let text = "packets are missing, because the trace's buffer was full";
                writeln!(io::stderr(), "warning: {} {text}", page.dropped)?;
            }
            for node in &page.silent_nodes {
                if !silent_nodes.contains(node) {
                    let text = "does not respond, so its packets are missing";
                    writeln!(io::stderr(), "warning: node {} {text}", printable(node))?;
                }
            }
            for packet in &page.packets {
                writeln!(io::stdout(), "{}", line(packet, self.is_json))?;
            }
            (cursor, silent_nodes) = (page.cursor, page.silent_nodes);
            if page.has_more {
                continue;
            }
            if !(follows && trace.running) {
                let is_complete = !has_dropped && silent_nodes.is_empty();
                return Ok(if is_complete { 0 } else { EXIT_NO });
            }
            sleep(POLL_PERIOD).await;
        }
    }
}

/// JSON has one object per line, so that the output is valid after Ctrl-C.
fn line(packet: &proto::MqttTracedPacket, is_json: bool) -> String {
    let proto::MqttTracedPacket {
        time_ms,
        node,
        peer,
        direction,
        r#type: kind,
        bytes,
        details,
    } = packet;
    if is_json {
        let object = json!({
            "time_ms": time_ms,
            "node": node,
            "peer": peer,
            "direction": direction,
            "type": kind,
            "bytes": bytes,
            "details": details,
        });
        return printable_json(object.to_string());
    }
    let time = shown::precise_time(*time_ms);
    let line = format!("{time}  {node}  {peer}  {direction:4} {kind:11} {bytes:5} B  {details}");
    printable(line.trim_end())
}
