//! Routes for policies and operator policies.

use serde_json::{Value, json};
use warren_broker_core::definitions::{ApplyTo, PolicyKey, PolicyKind, PolicyRow, changes};
use warren_broker_core::interchange::table_to_json;
use warren_broker_core::operations::{links, policies};
use warren_broker_core::topology::{Policy, Topology, Vhost};
use warren_runtime::policy_preview::order_warning;

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::Error;
use crate::list::list;
use crate::route::Needs::{Administrator, Management, Policymaker};
use crate::route::Schema::{Integer, Map, Object, Optional, Text};
use crate::route::{Route, Schema};
use warren_runtime::broker::random;

const POLICY: Schema = Object(
    "Policy",
    &[
        ("vhost", Text),
        ("name", Text),
        ("pattern", Text),
        ("apply-to", Text),
        ("definition", Map),
        ("priority", Integer),
    ],
);
pub(super) const SETTINGS: Schema = Object(
    "PolicySettings",
    &[
        ("pattern", Text),
        ("definition", Map),
        ("apply-to", Optional(&Text)),
        ("priority", Optional(&Integer)),
    ],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    use PolicyKind::{Operator, User};
    vec![
        Route::get("/api/policies", Management,
            "Lists all policies", |call| all(call, User)).lists(&POLICY),
        Route::get("/api/policies/{vhost}", Management,
            "Lists the policies in a vhost", |call| all(call, User)).lists(&POLICY),
        Route::get("/api/policies/{vhost}/{name}", Policymaker,
            "Returns a policy", |call| one(call, User)).gives(&POLICY),
        Route::put("/api/policies/{vhost}/{name}", Policymaker,
            "Sets a policy", |call| put(call, User)).takes(&SETTINGS),
        Route::delete("/api/policies/{vhost}/{name}", Policymaker,
            "Deletes a policy", |call| delete(call, User)),
        Route::get("/api/operator-policies", Management,
            "Lists all operator policies", |call| all(call, Operator)).lists(&POLICY),
        Route::get("/api/operator-policies/{vhost}", Management,
            "Lists the operator policies in a vhost", |call| all(call, Operator)).lists(&POLICY),
        Route::get("/api/operator-policies/{vhost}/{name}", Administrator,
            "Returns an operator policy", |call| one(call, Operator)).gives(&POLICY),
        Route::put("/api/operator-policies/{vhost}/{name}", Administrator,
            "Sets an operator policy", |call| put(call, Operator)).takes(&SETTINGS),
        Route::delete("/api/operator-policies/{vhost}/{name}", Administrator,
            "Deletes an operator policy", |call| delete(call, Operator)),
    ]
}

fn shown(vhost: &Vhost, policy: &Policy) -> Value {
    json!({
        "vhost": &**vhost.name(),
        "name": policy.name,
        "pattern": policy.row.pattern,
        "apply-to": policy.row.apply_to.name(),
        "definition": table_to_json(&policy.row.definition),
        "priority": policy.row.priority,
    })
}

fn key(call: &Call, kind: PolicyKind) -> Result<PolicyKey<'_>, Error> {
    let (vhost, name) = (call.text("vhost")?, call.text("name")?);
    Ok(PolicyKey { vhost, kind, name })
}

async fn all(call: Call, kind: PolicyKind) -> Answer {
    let vhosts = call.vhosts()?;
    let rows = move || {
        let rows = vhosts.iter().flat_map(|vhost| {
            let policies = vhost.policies().iter().filter(|it| it.kind == kind);
            policies.map(|policy| shown(vhost, policy))
        });
        rows.collect()
    };
    list(&call, rows).await
}

async fn one(call: Call, kind: PolicyKind) -> Answer {
    let vhost = call.vhost()?;
    let policy = vhost.policies().get(kind, call.text("name")?);
    answer::object(&call, &shown(&vhost, policy.ok_or_else(Error::not_found)?))
}

/// The policy in the request's body.
pub(super) async fn row(call: &Call) -> Result<PolicyRow, Error> {
    let fields = call.fields().await?;
    fields.require(&["pattern", "definition"])?;
    let [pattern] = fields.required_texts(["pattern"])?;
    let apply_to = ApplyTo::parse(fields.text("apply-to")?.unwrap_or_default());
    Ok(PolicyRow {
        pattern,
        apply_to: apply_to.map_err(Error::bad_request)?,
        priority: fields.integer("priority")?.unwrap_or_default(),
        definition: fields.table("definition")?,
    })
}

async fn put(call: Call, kind: PolicyKind) -> Answer {
    let (vhost, key, row) = (call.vhost()?, key(&call, kind)?, row(&call).await?);
    let shard = changes::queue_shard(random(), &*call.broker);
    let change = |topology: &Topology| {
        let transaction = policies::set(topology, key, &row, shard)?;
        if let Some(setter) = &call.caller.identity {
            links::check_policy(topology, key.vhost, &row.definition, setter)?;
        }
        Ok(transaction)
    };
    let before = call.topology();
    call.change_patterns(change).await?;
    let answer = answer::stored(vhost.policies().get(kind, key.name).is_some());
    answer::with_warning(answer, order_warning(before, key, Some(row)).await)
}

async fn delete(call: Call, kind: PolicyKind) -> Answer {
    let key = key(&call, kind)?;
    let change = |topology: &Topology| policies::clear(topology, key);
    let before = call.topology();
    call.change(change).await?;
    answer::with_warning(answer::done(), order_warning(before, key, None).await)
}
