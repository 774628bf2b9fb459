//! Reports the progress of long cluster operations, such as draining a node. The desired state is
//! stored in rows, so an operation continues if its caller disconnects.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use warren_cluster::cluster::Cluster as Node;
use warren_cluster::task::spawn;

use super::Answers;
use crate::access::Administrator;
use warren_api::admin_v1 as proto;
use warren_runtime::cluster::maintenance::undrained_connections;
use warren_runtime::cluster::progress::{Work, abort_reason, left};

/// The interval between two progress reports.
const PERIOD: Duration = Duration::from_millis(300);

/// Reports progress until the work is done, the caller disconnects, or its credential is revoked.
pub(super) fn watch(
    who: Administrator,
    node: Arc<Node>,
    work: Work,
) -> Answers<proto::WorkProgress> {
    let (sender, receiver) = mpsc::channel(1);
    spawn(report_progress(who, node, work, sender));
    Box::pin(ReceiverStream::new(receiver))
}

async fn report_progress(
    who: Administrator,
    node: Arc<Node>,
    work: Work,
    sender: mpsc::Sender<Result<proto::WorkProgress, Status>>,
) {
    let mut total = 0;
    let mut period = tokio::time::interval(PERIOD);
    loop {
        period.tick().await;
        if let Err(status) = who.check() {
            let _ = sender.send(Err(status)).await;
            return;
        }
        let overview = node.overview().await;
        if let Some(why) = abort_reason(&overview, work) {
            // This fails only if the caller has disconnected.
            let _ = sender.send(Err(Status::aborted(why))).await;
            return;
        }
        let mut left = left(&node, &overview, work);
        if let (Work::Drain(id), true) = (work, left.is_done)
            && let count @ 1.. = undrained_connections(&node, id).await
        {
            left.text = format!("node {id} waits for the workers of {count} connections");
            left.is_done = false;
        }
        total = left.count.max(total);
        let progress = proto::WorkProgress {
            done: total - left.count,
            total,
            text: left.text,
            finished: left.is_done,
        };
        let sent = sender.send(Ok(progress)).await;
        if sent.is_err() || left.is_done {
            return;
        }
    }
}
