//! RabbitMQ-compatible subcommands for policies and global parameters.

use anyhow::Result;
use clap::Subcommand;
use serde_json::json;
use warren_broker_model::definitions::CLUSTER_NAME;

use super::Call;
use super::output::Column;
use crate::client::ANSWER_BYTES_MAX;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::parameters_client::ParametersClient;
use warren_api::admin_v1::policies_client::PoliciesClient;

#[derive(clap::Args)]
pub(super) struct Policy {
    /// The policy name.
    name: String,
    /// A regular expression for queue or exchange names.
    pattern: String,
    /// The policy's settings as JSON.
    definition: String,
    /// If several policies match a name, only the one with the highest priority applies.
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    priority: i64,
    /// The objects to match: all, queues, classic_queues, quorum_queues, streams or exchanges.
    #[arg(long)]
    apply_to: Option<String>,
}

#[derive(Subcommand)]
#[command(rename_all = "snake_case")]
pub(super) enum Action {
    /// Create or replace a policy.
    SetPolicy(Policy),
    /// Create or replace an operator policy.
    SetOperatorPolicy(Policy),
    /// Delete a policy.
    ClearPolicy {
        /// The policy name.
        name: String,
    },
    /// Delete an operator policy.
    ClearOperatorPolicy {
        /// The policy name.
        name: String,
    },
    /// List the policies in a vhost.
    ListPolicies,
    /// List the operator policies in a vhost.
    ListOperatorPolicies,
    /// Create or replace a global parameter.
    SetGlobalParameter {
        /// The parameter name.
        name: String,
        /// The value as JSON.
        value: String,
    },
    /// Delete a global parameter.
    ClearGlobalParameter {
        /// The parameter name.
        name: String,
    },
    /// List global parameters.
    ListGlobalParameters,
    /// Rename the cluster.
    SetClusterName {
        /// The new cluster name.
        name: String,
    },
}

const COLUMNS: [Column<proto::Policy>; 6] = [
    ("vhost", |it| json!(it.vhost)),
    ("name", |it| json!(it.name)),
    ("pattern", |it| json!(it.pattern)),
    ("apply-to", |it| json!(it.apply_to)),
    ("definition", |it| json!(it.definition)),
    ("priority", |it| json!(it.priority)),
];
const PARAMETERS: [Column<proto::Parameter>; 2] = [
    ("name", |it| json!(it.name)),
    ("value", |it| json!(it.value)),
];

/// The policies and operator policies of the vhost.
pub(super) async fn all(call: &Call) -> Result<Vec<proto::Policy>> {
    let policies = PoliciesClient::new(call.connect().await?);
    let mut policies = policies.max_decoding_message_size(ANSWER_BYTES_MAX);
    let vhost = call.vhost();
    let all = policies.list_policies(proto::ListPoliciesRequest { vhost });
    Ok(all.await?.into_inner().policies)
}

pub(super) async fn run(verb: Action, call: &Call) -> Result<()> {
    let (connection, out, vhost) = (call.connect().await?, &call.output, call.vhost());
    let mut parameters = ParametersClient::new(connection.clone());
    let mut policies = PoliciesClient::new(connection);
    let operator = matches!(
        verb,
        Action::SetOperatorPolicy(_)
            | Action::ClearOperatorPolicy { .. }
            | Action::ListOperatorPolicies
    );
    match verb {
        Action::SetPolicy(it) | Action::SetOperatorPolicy(it) => {
            out.banner(format!("Setting policy {:?} for vhost {vhost:?}", it.name));
            let policy = Some(proto::Policy {
                vhost,
                operator,
                name: it.name,
                pattern: it.pattern,
                apply_to: it.apply_to.unwrap_or_default(),
                priority: it.priority,
                definition: it.definition,
            });
            let set = policies
                .set_policy(proto::SetPolicyRequest { policy })
                .await?;
            crate::output::warnings(&set.get_ref().warnings);
        }
        Action::ClearPolicy { name } | Action::ClearOperatorPolicy { name } => {
            out.banner(format!("Clearing policy {name:?} on vhost {vhost:?}"));
            let request = proto::ClearPolicyRequest {
                vhost,
                name,
                operator,
            };
            crate::output::warnings(&policies.clear_policy(request).await?.get_ref().warnings);
        }
        Action::ListPolicies | Action::ListOperatorPolicies => {
            out.banner(format!("Listing policies for vhost {vhost:?}"));
            let mut all = all(call).await?;
            all.retain(|it| it.operator == operator);
            out.table(&all, &COLUMNS)?;
        }
        Action::SetGlobalParameter { name, value } => {
            out.banner(format!("Setting global runtime parameter {name:?}"));
            let parameter = Some(proto::Parameter { name, value });
            let request = proto::SetParameterRequest { parameter };
            parameters.set_parameter(request).await?;
        }
        Action::SetClusterName { name } => {
            out.banner(format!("Setting cluster name to {name}"));
            let (name, value) = (CLUSTER_NAME.to_owned(), json!(name).to_string());
            let parameter = Some(proto::Parameter { name, value });
            let request = proto::SetParameterRequest { parameter };
            parameters.set_parameter(request).await?;
        }
        Action::ClearGlobalParameter { name } => {
            out.banner(format!("Clearing global runtime parameter {name:?}"));
            let request = proto::ClearParameterRequest { name };
            parameters.clear_parameter(request).await?;
        }
        Action::ListGlobalParameters => {
            out.banner("Listing global runtime parameters");
            let all = parameters.list_parameters(proto::ListParametersRequest {});
            out.table(&all.await?.get_ref().parameters, &PARAMETERS)?;
        }
    }
    Ok(())
}
