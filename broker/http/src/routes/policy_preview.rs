//! Previews the effect of setting or deleting a policy.
//!
//! The previews have their own paths, because an older node would ignore a query parameter and make
//! the change.

use serde_json::Value;
use warren_broker_core::definitions::{PolicyKind, PolicyRow};
use warren_broker_core::operations::links;
use warren_broker_core::topology::policy_change::Relation;
use warren_runtime::audit;
use warren_runtime::policy_preview::{self, LISTED_DEFAULT, ListedQueue, Proposal};

use super::policies::{SETTINGS, row};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::names;
use crate::route::Needs::{Administrator, Policymaker};
use crate::route::Route;
use crate::route::Schema::Integer;

described! {
    struct PolicyPreview {
        applies: u64,
        overridden: u64,
        released: u64,
        unsuited: u64,
        dropped: u64,
        dead_lettered: u64,
        estimated: bool,
        expiring_queues: u64,
        expiring_messages: u64,
        unknown_queues: u64,
        warned_queues: u64,
        unchecked: u64,
        exchanges: u64,
        exchanges_losing_alternate: u64,
        losing_alternate: Vec<String>,
        queues: Vec<PreviewedQueue>,
    }

    struct PreviewedQueue {
        name: String,
        name_encoded: Option<String>,
        relation: &'static str = Relation::NAMES,
        policy_before: Option<String>,
        policy_after: Option<String>,
        messages_ready: Option<u64>,
        dropped: Option<u64>,
        dead_lettered: Option<u64>,
        estimated: bool,
        settings: Vec<ChangedSetting>,
        warnings: Vec<PolicyWarning>,
    }

    struct ChangedSetting {
        key: String,
        before: Value,
        after: Value,
    }

    struct PolicyWarning {
        kind: &'static str,
        text: String,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    use PolicyKind::{Operator, User};
    let routes = [
        Route::post("/api/policies/{vhost}/{name}/preview", Policymaker,
            "Shows what setting a policy would do", |call| set(call, User)).takes(&SETTINGS),
        Route::get("/api/policies/{vhost}/{name}/deletion-preview", Policymaker,
            "Shows what deleting a policy would do", |call| preview(call, User, None)),
        Route::post("/api/operator-policies/{vhost}/{name}/preview", Administrator,
            "Shows what setting an operator policy would do", |call| set(call, Operator))
            .takes(&SETTINGS),
        Route::get("/api/operator-policies/{vhost}/{name}/deletion-preview", Administrator,
            "Shows what deleting an operator policy would do",
            |call| preview(call, Operator, None)),
    ];
    Vec::from(routes.map(|it| it.query(&[("limit", Integer)]).gives(&PolicyPreview::SCHEMA)))
}

async fn set(call: Call, kind: PolicyKind) -> Answer {
    let (vhost, row) = (call.vhost()?, row(&call).await?);
    if let Some(setter) = &call.caller.identity {
        links::check_policy(&call.topology(), vhost.name(), &row.definition, setter)?;
    }
    audit::pass_over();
    preview(call, kind, Some(row)).await
}

async fn preview(call: Call, kind: PolicyKind, row: Option<PolicyRow>) -> Answer {
    let proposal = Proposal {
        vhost: call.vhost()?.name().to_string(),
        kind,
        name: call.text("name")?.to_owned(),
        row,
    };
    let limit = call
        .number("limit")?
        .map_or(LISTED_DEFAULT, |it| it as usize);
    let found = policy_preview::preview(&call.broker, proposal, limit).await?;
    let totals = found.totals;
    let preview = PolicyPreview {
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
        queues: found.queues.into_iter().map(shown).collect(),
    };
    answer::blocking(move || answer::object(&call, &preview)).await?
}

fn shown(ListedQueue { impact, settings }: ListedQueue) -> PreviewedQueue {
    let policy = |at: usize| impact.policies[at].as_ref().map(|it| it.name.to_string());
    let settings = settings.into_iter();
    let settings = settings.map(|(key, [before, after])| ChangedSetting { key, before, after });
    let warnings = impact.warnings.iter().map(|it| PolicyWarning {
        kind: it.kind(),
        text: it.to_string(),
    });
    PreviewedQueue {
        name: names::text(&impact.queue.name),
        name_encoded: names::encoded(&impact.queue.name),
        relation: impact.relation.name(),
        policy_before: policy(0),
        policy_after: policy(1),
        messages_ready: impact.ready,
        dropped: impact.dropped(),
        dead_lettered: impact.dead_lettered(),
        estimated: impact.is_estimate,
        settings: settings.collect(),
        warnings: warnings.collect(),
    }
}
