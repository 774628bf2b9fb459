//! The gRPC service `Policies`, which sets, clears, previews and lists policies.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::definitions::{ApplyTo, PolicyKey, PolicyKind, PolicyRow, changes};
use warren_broker_core::interchange;
use warren_broker_core::operations::policies;
use warren_broker_core::topology::{Policy, Topology, Vhost};

use super::access::who;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::policies_server::Policies;
use warren_runtime::broker::{Broker, random};
use warren_runtime::policy_preview::{self, LISTED_DEFAULT, ListedQueue, Proposal};

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
}

#[tonic::async_trait]
impl Policies for Service {
    async fn set_policy(
        &self,
        request: Request<proto::SetPolicyRequest>,
    ) -> Result<Response<proto::SetPolicyResponse>, Status> {
        let who = who(&request)?;
        let policy = request.into_inner().policy.unwrap_or_default();
        let row = row(&policy)?;
        let key = PolicyKey {
            vhost: &policy.vhost,
            kind: kind(policy.operator),
            name: &policy.name,
        };
        let shard = changes::queue_shard(random(), &*self.broker);
        let change = |topology: &Topology| policies::set(topology, key, &row, shard);
        let before = Arc::clone(&*self.broker.topology());
        self.broker.change_patterns(change).await?;
        let (vhost, name, operator) = (key.vhost, key.name, policy.operator);
        tracing::info!(vhost, name, operator, pattern = row.pattern, %who, "policy set");
        let warning = policy_preview::order_warning(before, key, Some(row)).await;
        let warnings = Vec::from_iter(warning);
        Ok(Response::new(proto::SetPolicyResponse { warnings }))
    }

    async fn clear_policy(
        &self,
        request: Request<proto::ClearPolicyRequest>,
    ) -> Result<Response<proto::ClearPolicyResponse>, Status> {
        let who = who(&request)?;
        let proto::ClearPolicyRequest {
            vhost,
            name,
            operator,
        } = request.into_inner();
        let key = PolicyKey {
            vhost: &vhost,
            kind: kind(operator),
            name: &name,
        };
        let change = |topology: &Topology| policies::clear(topology, key);
        let before = Arc::clone(&*self.broker.topology());
        self.broker.change(change).await?;
        tracing::info!(vhost, name, operator, %who, "policy cleared");
        let warnings = Vec::from_iter(policy_preview::order_warning(before, key, None).await);
        Ok(Response::new(proto::ClearPolicyResponse { warnings }))
    }

    async fn preview_policy(
        &self,
        request: Request<proto::PreviewPolicyRequest>,
    ) -> Result<Response<proto::PreviewPolicyResponse>, Status> {
        who(&request)?;
        let request = request.into_inner();
        let policy = request.policy.unwrap_or_default();
        let proposal = Proposal {
            row: (!request.clear).then(|| row(&policy)).transpose()?,
            kind: kind(policy.operator),
            vhost: policy.vhost,
            name: policy.name,
        };
        let limit = request.limit.map_or(LISTED_DEFAULT, |it| it as usize);
        let found = policy_preview::preview(&self.broker, proposal, limit).await?;
        let totals = found.totals;
        Ok(Response::new(proto::PreviewPolicyResponse {
            applies: totals.applies,
            overridden: totals.overridden,
            released: totals.released,
            unsuited: totals.unsuited,
            dropped: totals.dropped,
            dead_lettered: totals.dead_lettered,
            estimated: totals.is_estimate,
            expiring_queues: totals.expiring_queues,
            expiring_messages: totals.expiring_messages,
            unknown_queues: totals.unknown_queues,
            warned_queues: totals.warned_queues,
            unchecked: totals.unchecked,
            exchanges: totals.exchanges,
            exchanges_losing_alternate: totals.exchanges_losing_alternate,
            losing_alternate: found.losing_alternate,
            queues: found.queues.into_iter().map(previewed).collect(),
        }))
    }

    async fn list_policies(
        &self,
        request: Request<proto::ListPoliciesRequest>,
    ) -> Result<Response<proto::ListPoliciesResponse>, Status> {
        who(&request)?;
        let wanted = request.into_inner().vhost;
        let topology = self.broker.topology();
        let is_wanted = |vhost: &&Arc<Vhost>| wanted.is_empty() || **vhost.name() == *wanted;
        let mut vhosts: Vec<_> = topology.vhosts().filter(is_wanted).collect();
        if vhosts.is_empty() && !wanted.is_empty() {
            return Err(Status::not_found(format!("no vhost '{wanted}'")));
        }
        vhosts.sort_unstable_by(|a, b| a.name().cmp(b.name()));
        let policies = vhosts.iter().flat_map(|vhost| {
            let policies = vhost.policies().iter();
            policies.map(|policy| shown(vhost, policy))
        });
        let policies = policies.collect();
        Ok(Response::new(proto::ListPoliciesResponse { policies }))
    }
}

fn previewed(ListedQueue { impact, settings }: ListedQueue) -> proto::PreviewedQueue {
    let policy = |at: usize| impact.policies[at].as_ref().map(|it| it.name.to_string());
    let settings = settings
        .into_iter()
        .map(|(key, [before, after])| proto::ChangedSetting {
            key,
            before: before.to_string(),
            after: after.to_string(),
        });
    let warnings = impact.warnings.iter().map(|it| proto::PolicyWarning {
        kind: it.kind().to_owned(),
        text: it.to_string(),
    });
    proto::PreviewedQueue {
        name: impact.queue.name.to_vec().into(),
        relation: impact.relation.name().to_owned(),
        policy_before: policy(0),
        policy_after: policy(1),
        ready: impact.ready,
        dropped: impact.dropped(),
        dead_lettered: impact.dead_lettered(),
        estimated: impact.is_estimate,
        settings: settings.collect(),
        warnings: warnings.collect(),
    }
}

fn kind(operator: bool) -> PolicyKind {
    if operator {
        PolicyKind::Operator
    } else {
        PolicyKind::User
    }
}

fn row(policy: &proto::Policy) -> Result<PolicyRow, Status> {
    let apply_to = ApplyTo::parse(&policy.apply_to).map_err(Status::invalid_argument)?;
    let definition = interchange::definition_from_json(&policy.definition);
    let definition =
        definition.map_err(|cause| Status::invalid_argument(format!("definition: {cause}")))?;
    Ok(PolicyRow {
        pattern: policy.pattern.clone(),
        apply_to,
        priority: policy.priority,
        definition,
    })
}

fn shown(vhost: &Vhost, policy: &Policy) -> proto::Policy {
    proto::Policy {
        vhost: vhost.name().to_string(),
        name: policy.name.to_string(),
        operator: policy.kind == PolicyKind::Operator,
        pattern: policy.row.pattern.clone(),
        apply_to: policy.row.apply_to.name().to_owned(),
        priority: policy.row.priority,
        definition: interchange::arguments_text(&policy.row.definition),
    }
}
