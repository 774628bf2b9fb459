//! Runs the `rabbitmq_http_client` crate against a node: `-H HOST -P PORT NODE`. The crate
//! deserialises every response, so it detects missing or mistyped fields.
//!
//! The node must have a queue named `held` with a consumer.

use std::error::Error;

use rabbitmq_http_client::blocking_api::Client;
use rabbitmq_http_client::commons::{
    BindingDestinationType, PaginationParams, SupportedProtocol, UserLimitTarget,
    VirtualHostLimitTarget,
};
use rabbitmq_http_client::password_hashing::{base64_encoded_salted_password_hash_sha256, salt};
use rabbitmq_http_client::requests::{
    BindingDeletionParams, EnforcedLimitParams, ExchangeParams, PolicyDefinitionBuilder,
    PolicyParams, TopicPermissions, UserParams, VirtualHostParams,
};

type Api<'a> = Client<&'a str, &'a str, &'a str>;
type Outcome = Result<(), Box<dyn Error>>;

const VHOST: &str = "a/b ü";

fn main() -> Outcome {
    let words: Vec<String> = std::env::args().collect();
    let [_, _, host, _, port, node] = &words[..] else {
        return Err("-H HOST -P PORT NODE".into());
    };
    let endpoint = format!("http://{host}:{port}/api");
    let api = Api::new(&endpoint, "guest", "guest");
    nodes(&api, node)?;
    clients(&api)?;
    access(&api, &endpoint)?;
    objects(&api)?;
    let file = api.export_cluster_wide_definitions_as_string()?;
    api.export_cluster_wide_definitions_as_data()?;
    api.export_vhost_definitions_as_data(VHOST)?;
    api.delete_vhost(VHOST, false)?;
    api.import_cluster_wide_definitions(file.parse()?)?;
    assert_eq!(api.list_queues_in(VHOST)?.len(), 2);
    println!("all answers were read");
    Ok(())
}

fn nodes(api: &Api<'_>, node: &str) -> Outcome {
    assert_eq!(api.overview()?.node, node);
    assert_eq!(api.list_nodes()?.len(), 1);
    api.get_node_info(node)?;
    api.get_node_memory_footprint(node)?;
    api.auth_attempts_statistics(node)?;
    api.list_all_cluster_plugins()?;
    api.list_feature_flags()?;
    api.enable_all_stable_feature_flags()?;
    api.list_all_deprecated_features()?;
    api.list_deprecated_features_in_use()?;
    api.set_cluster_name("named")?;
    assert_eq!(api.get_cluster_name()?.name, "named");
    api.list_global_runtime_parameters()?;
    api.health_check_cluster_wide_alarms()?;
    api.health_check_local_alarms()?;
    api.health_check_if_node_is_quorum_critical()?;
    api.health_check_protocol_listener(SupportedProtocol::AMQP)?;
    assert!(api.health_check_port_listener(1).is_err());
    Ok(api.rebalance_queue_leaders()?)
}

fn clients(api: &Api<'_>) -> Outcome {
    let page = PaginationParams::first_page(10);
    let connection = api.list_connections()?.pop().ok_or("no connection")?;
    api.get_connection_info(&connection.name)?;
    assert_eq!(api.list_connections_paged(&page)?.len(), 1);
    assert_eq!(api.list_user_connections("guest")?.len(), 1);
    for channel in api.list_channels_on(&connection.name)? {
        api.get_channel_info(channel.name)?;
    }
    assert!(!api.list_channels_in_paged("/", &page)?.is_empty());
    assert_eq!(api.list_consumers()?.len(), 1);
    assert_eq!(api.get_queue_info("/", "held")?.consumer_count, 1);
    Ok(api.close_connection(&connection.name, Some("asked"), false)?)
}

fn access(api: &Api<'_>, endpoint: &str) -> Outcome {
    api.create_vhost(&VirtualHostParams::named(VHOST).with_description("odd"))?;
    api.get_vhost(VHOST)?;
    assert_eq!(api.list_vhosts()?.len(), 2);
    let hash = base64_encoded_salted_password_hash_sha256(&salt(), "secret");
    api.create_user(&UserParams::monitoring("ann", &hash))?;
    assert_eq!(
        Api::new(endpoint, "ann", "secret").current_user()?.name,
        "ann"
    );
    assert_eq!(api.list_users_without_permissions()?.len(), 1);
    api.grant_full_permissions("guest", VHOST)?;
    assert_eq!(api.get_permissions(VHOST, "guest")?.read, ".*");
    api.declare_topic_permissions(&TopicPermissions {
        user: "ann",
        vhost: VHOST,
        exchange: "amq.topic",
        read: "a",
        write: "b",
    })?;
    assert_eq!(api.list_topic_permissions_of("ann")?.len(), 1);
    api.set_user_limit(
        "ann",
        EnforcedLimitParams::new(UserLimitTarget::MaxChannels, 5),
    )?;
    assert_eq!(api.list_all_user_limits()?.len(), 1);
    api.set_vhost_limit(
        VHOST,
        EnforcedLimitParams::new(VirtualHostLimitTarget::MaxQueues, 5),
    )?;
    assert_eq!(api.list_vhost_limits(VHOST)?.len(), 1);
    api.list_runtime_parameters()?;
    Ok(api.delete_users(vec!["ann"])?)
}

fn objects(api: &Api<'_>) -> Outcome {
    api.declare_quorum_queue(VHOST, "quorum")?;
    api.declare_classic_queue(VHOST, "classic")?;
    api.declare_exchange(VHOST, &ExchangeParams::durable_topic("x", None))?;
    api.get_exchange_info(VHOST, "x")?;
    api.list_exchanges()?;
    api.bind_queue(VHOST, "quorum", "x", Some("a.#"), None)?;
    api.bind_exchange(VHOST, "amq.fanout", "x", Some("b"), None)?;
    assert_eq!(api.list_exchange_bindings_with_source(VHOST, "x")?.len(), 2);
    let definition = PolicyDefinitionBuilder::new().max_length(9).build();
    let policy = PolicyParams::new(VHOST, "short", ".*", definition);
    api.declare_policy(&policy)?;
    api.declare_operator_policy(&policy)?;
    assert_eq!(api.get_policy(VHOST, "short")?.pattern, ".*");
    assert_eq!(api.list_operator_policies()?.len(), 1);
    assert!(
        api.publish_message(VHOST, "x", "a.b", "body", Default::default())?
            .routed
    );
    assert_eq!(
        api.get_messages(VHOST, "quorum", 1, "ack_requeue_true")?
            .len(),
        1
    );
    assert_eq!(api.list_queues_with_details()?.len(), 3);
    assert_eq!(api.list_quorum_queues()?.len(), 1);
    api.purge_queue(VHOST, "quorum")?;
    let binding = BindingDeletionParams {
        virtual_host: VHOST,
        source: "x",
        destination: "quorum",
        destination_type: BindingDestinationType::Queue,
        routing_key: "a.#",
        arguments: None,
    };
    api.delete_binding(&binding, false)?;
    assert_eq!(api.list_queue_bindings(VHOST, "quorum")?.len(), 1);
    Ok(())
}
