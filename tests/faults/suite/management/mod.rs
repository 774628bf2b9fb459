//! Tests the management HTTP API of a real process, against recorded RabbitMQ responses and with
//! bad input.

mod bad_input;
mod hung_nodes;
mod metrics;
mod replay;
mod shapes;
mod unread;

pub(crate) use self::bad_input::{
    management_refuses_bad_input_and_changes_nothing,
    management_serves_below_a_prefix_and_the_pages_of_allowed_sites,
    management_streams_long_lists_and_files,
    management_takes_back_what_is_revoked_and_keeps_what_is_protected,
};
pub(crate) use self::hung_nodes::{
    management_counts_a_node_that_hangs_as_down, management_ends_every_call_without_a_majority,
};
pub(crate) use self::metrics::management_has_the_metrics_of_a_rabbitmq;
pub(crate) use self::replay::management_answers_as_a_rabbitmq_did;
pub(crate) use self::unread::{
    management_bounds_unread_gets_and_loses_nothing_to_them,
    management_ends_a_settled_get_ahead_of_a_stop,
    management_records_a_get_that_cannot_settle_as_undecided,
    management_records_the_publishes_of_callers_who_leave,
};
