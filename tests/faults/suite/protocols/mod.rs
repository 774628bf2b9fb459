//! Tests of protocols other than AMQP 0-9-1 with real nodes. Other tests also use their clients.

pub(crate) mod amqp10;
mod diagnosis;
mod external;
mod failover;
mod group_workers;
mod groups;
mod loads;
pub(crate) mod mqtt;
mod socket;
pub(crate) mod stomp;
pub(crate) mod stream;
mod stream_checks;
mod stream_clients;

use anyhow::{Context as _, Result};
use serde_json::Value;

pub(crate) use self::external::prepare;
use crate::Context;
use crate::admin::done;
use crate::broker::Node;
use crate::system::eventually;
use crate::transient_objects::Trio;

pub(crate) const TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![
        diagnosis::protocols_log_errors_and_list_no_session_stores,
        failover::protocols_keep_their_state_when_a_node_is_killed,
        groups::protocols_keep_groups_in_order_and_let_them_take_turns,
        groups::protocols_obey_pauses_and_delivery_rates,
        loads::protocols_carry_checked_loads,
        stream_checks::protocols_share_streams_with_stream_clients,
    ],
    long: crate::tests![
        failover::protocols_keep_their_state_when_a_node_is_paused,
        groups::federated_queue_fetches_other_groups_while_one_is_blocked,
        groups::groups_apply_behind_a_shovel_and_a_federated_exchange,
        groups::groups_apply_to_restored_messages,
        loads::protocols_lose_nothing_under_load_when_a_node_is_killed,
        loads::protocols_resume_streams_under_load_when_a_node_is_killed,
    ],
    external: crate::tests![
        external::protocol_client_amqp_go,
        external::protocol_client_paho_go,
        external::protocol_client_paho_python,
        external::protocol_client_stomp_python,
        external::protocol_client_browser,
        external::protocol_client_spring,
        external::protocol_client_conversions,
        external::protocol_client_proton,
        external::protocol_client_rhea,
        external::protocol_client_jms,
        external::protocol_client_artemis,
        external::protocol_client_rabbitmqadmin,
        stream_clients::protocol_client_stream_go,
        stream_clients::protocol_client_stream_java,
        stream_clients::protocol_client_stream_python,
        group_workers::protocol_client_groups,
    ],
};

/// The address of a listener such as `web_mqtt`. It changes with each start of the node.
pub(crate) fn address(node: &Node, listener: &str) -> Result<String> {
    let ports: Value = serde_json::from_slice(&std::fs::read(node.data().join("node.json"))?)?;
    let address = ports[listener].as_str().map(str::to_owned);
    address.with_context(|| format!("node.json has no {listener} address"))
}

/// The addresses of a listener on all three nodes.
fn addresses(trio: &Trio, listener: &str) -> Result<Vec<String>> {
    (0..3).map(|it| address(trio.node(it), listener)).collect()
}

fn configure(node: &mut Node) {
    node.enable_protocols();
    // With Argon2, the logins would take most of a test's CPU time.
    node.set(
        "WARREN_PASSWORD_HASHING_MODULE",
        "rabbit_password_hashing_sha256",
    );
}

/// Starts three nodes, and waits until they can lose any one of them.
fn start_trio(context: &Context) -> Result<Trio> {
    let trio = Trio::start_with(context, "protocols", configure)?;
    eventually(|| done(trio.node(0), &["cluster", "resize", "3"]))?;
    Ok(trio)
}
