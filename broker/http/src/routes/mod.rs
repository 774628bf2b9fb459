//! The route table. Each submodule defines a group of routes and their handlers.

mod about;
mod annotations;
mod audit_log;
mod backup_jobs;
mod backups;
mod bindings;
mod browse;
mod channels;
mod checks;
mod cluster;
mod connections;
mod definitions;
mod exchanges;
mod explain;
mod features;
mod groups;
mod health;
mod limits;
mod links;
mod listeners;
mod membership;
mod message_search;
mod messages;
mod mqtt;
mod mutes;
mod node_memory;
mod nodes;
mod overview;
mod parameters;
mod pauses;
mod permissions;
mod policies;
mod policy_preview;
mod problems;
mod queue_changes;
mod queue_discards;
mod queue_lists;
mod search;
mod sessions;
mod sign_on;
mod stream_clients;
mod stream_copy;
mod streams;
mod super_streams;
mod unsupported;
mod users;
mod vhosts;

use std::sync::LazyLock;

pub use self::messages::{gets_have_ended, refuse_gets};
use super::route::Route;

/// All routes, in the manual's order.
pub fn all() -> &'static [Route] {
    static ALL: LazyLock<Vec<Route>> = LazyLock::new(|| {
        let families = [
            about::routes,
            overview::routes,
            nodes::routes,
            node_memory::routes,
            connections::routes,
            channels::routes,
            queue_lists::routes,
            health::routes,
            listeners::routes,
            messages::routes,
            checks::routes,
            cluster::routes,
            vhosts::routes,
            users::routes,
            permissions::routes,
            limits::routes,
            policies::routes,
            policy_preview::routes,
            parameters::routes,
            links::routes,
            exchanges::routes,
            queue_changes::routes,
            bindings::routes,
            definitions::routes,
            features::routes,
            sessions::routes,
            sign_on::routes,
            problems::routes,
            mutes::routes,
            annotations::routes,
            search::routes,
            browse::routes,
            message_search::routes,
            stream_copy::routes,
            stream_clients::routes,
            streams::routes,
            super_streams::routes,
            groups::routes,
            pauses::routes,
            mqtt::routes,
            explain::routes,
            membership::routes,
            backups::routes,
            backup_jobs::routes,
            audit_log::routes,
            unsupported::routes,
        ];
        families.iter().flat_map(|routes| routes()).collect()
    });
    &ALL
}
