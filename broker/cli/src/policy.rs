//! `warren policy`: manages policies and operator policies.

use clap::Subcommand;
use serde_json::{Value, json};

use super::client::{self, Connection, Target, refused};
use super::suggestions::policy_refused;
use super::{output, policy_preview};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::policies_client::PoliciesClient;

/// Policies.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    verb: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Create or replace a policy.
    Set {
        /// The policy name.
        name: String,
        /// A regular expression for queue or exchange names. It may match any part of a name.
        pattern: String,
        /// The policy's settings as JSON, such as '{"message-ttl": 60000}'.
        definition: String,
        /// The virtual host.
        #[arg(long, value_name = "VHOST", default_value = "/")]
        vhost: String,
        /// If several policies match a name, only the one with the highest priority applies.
        #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
        priority: i64,
        /// The objects to match: all, queues, classic_queues, quorum_queues, streams or exchanges.
        #[arg(long, value_name = "WHAT", default_value = "all")]
        apply_to: String,
        /// Set an operator policy, which applies in addition to a regular policy.
        #[arg(long)]
        operator: bool,
        #[command(flatten)]
        preview: policy_preview::Flags,
    },
    /// Delete a policy.
    Clear {
        /// The policy name.
        name: String,
        /// The virtual host.
        #[arg(long, value_name = "VHOST", default_value = "/")]
        vhost: String,
        /// Delete an operator policy.
        #[arg(long)]
        operator: bool,
        #[command(flatten)]
        preview: policy_preview::Flags,
    },
    /// List policies.
    List {
        /// Only the policies in this vhost (default: all vhosts).
        #[arg(long, value_name = "VHOST", default_value = "")]
        vhost: String,
    },
}

/// Runs the subcommand and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> anyhow::Result<i32> {
    let Arguments { target, verb } = arguments;
    client::run(execute(verb, &target))
}

async fn execute(verb: Action, target: &Target) -> anyhow::Result<i32> {
    let mut policies = PoliciesClient::new(target.connect().await?)
        .max_decoding_message_size(client::ANSWER_BYTES_MAX);
    match verb {
        Action::Set {
            name,
            pattern,
            definition,
            vhost,
            priority,
            apply_to,
            operator,
            preview,
        } => {
            let policy = proto::Policy {
                vhost,
                name,
                operator,
                pattern,
                apply_to,
                priority,
                definition: definition.clone(),
            };
            if preview.dry_run {
                return preview.run(&mut policies, policy, false, target.json).await;
            }
            let policy = Some(policy);
            let request = proto::SetPolicyRequest { policy };
            let set = policies.set_policy(request).await;
            let set = set.map_err(|status| policy_refused(status, &definition, operator))?;
            output::warnings(&set.get_ref().warnings);
        }
        Action::Clear {
            name,
            vhost,
            operator,
            preview,
        } => {
            if preview.dry_run {
                let policy = proto::Policy {
                    vhost,
                    name,
                    operator,
                    ..Default::default()
                };
                return preview.run(&mut policies, policy, true, target.json).await;
            }
            let request = proto::ClearPolicyRequest {
                vhost,
                name,
                operator,
            };
            let cleared = policies.clear_policy(request).await.map_err(refused)?;
            output::warnings(&cleared.get_ref().warnings);
        }
        Action::List { vhost } => list(&mut policies, vhost, target.json).await?,
    }
    Ok(0)
}

async fn list(
    policies: &mut PoliciesClient<Connection>,
    vhost: String,
    is_json: bool,
) -> anyhow::Result<()> {
    let response = policies
        .list_policies(proto::ListPoliciesRequest { vhost })
        .await;
    let found = response.map_err(refused)?.into_inner().policies;
    let as_json = |policy: &proto::Policy| {
        let definition: Value = serde_json::from_str(&policy.definition).unwrap_or_default();
        json!({
            "vhost": policy.vhost,
            "name": policy.name,
            "operator": policy.operator,
            "pattern": policy.pattern,
            "apply-to": policy.apply_to,
            "priority": policy.priority,
            "definition": definition,
        })
    };
    let as_row = |policy: proto::Policy| {
        let name = if policy.operator {
            format!("{} (operator)", policy.name)
        } else {
            policy.name
        };
        [
            policy.vhost,
            name,
            policy.pattern,
            policy.apply_to,
            policy.priority.to_string(),
            policy.definition,
        ]
    };
    let head = [
        "VHOST",
        "NAME",
        "PATTERN",
        "APPLY TO",
        "PRIORITY",
        "DEFINITION",
    ];
    Ok(output::list(found, is_json, as_json, head, as_row)?)
}
