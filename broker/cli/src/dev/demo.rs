//! Runs the sample workload of `warren dev --demo`, and makes its settings that need an operator.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::policies_client::PoliciesClient;
use warren_api::admin_v1::queues_client::QueuesClient;
use warren_broker_model::definitions::delivery_rate;
use warren_perf::demo::{self, DELIVERY_RATE, LIMITED_QUEUE, PAUSED_QUEUE};

use super::readiness::NodeAddress;

const RESTART_DELAY: Duration = Duration::from_secs(3);
const PAUSE_SECONDS: u64 = 3600;

/// Runs forever, and moves to the next node after a failure.
pub(super) async fn run(nodes: Vec<NodeAddress>) {
    // A restart must not undo what the user has changed since.
    let mut is_configured = false;
    for node in nodes.iter().cycle() {
        let configure_once = async {
            if !is_configured {
                configure(node).await?;
                is_configured = true;
            }
            Ok(())
        };
        if let Err(error) = demo::run(node.amqp, configure_once).await {
            super::warn(&format!(
                "the demo workload failed and will restart: {error:#}"
            ));
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

async fn configure(node: &NodeAddress) -> Result<()> {
    let channel = node
        .connect()
        .await
        .context("the admin API does not respond")?;
    let policy = Some(proto::Policy {
        vhost: "/".into(),
        name: LIMITED_QUEUE.into(),
        pattern: format!("^{LIMITED_QUEUE}$"),
        apply_to: "queues".into(),
        definition: json!({ delivery_rate::KEY: DELIVERY_RATE }).to_string(),
        ..Default::default()
    });
    let mut policies = PoliciesClient::new(channel.clone());
    policies
        .set_policy(proto::SetPolicyRequest { policy })
        .await?;
    let request = proto::PauseQueueRequest {
        vhost: "/".into(),
        name: PAUSED_QUEUE.into(),
        seconds: Some(PAUSE_SECONDS),
        reason: "The survey service is being replaced".into(),
    };
    QueuesClient::new(channel).pause_queue(request).await?;
    Ok(())
}
