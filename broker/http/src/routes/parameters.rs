//! Routes for global parameters, including the cluster name, and for vhost parameters. Those are
//! limits, shovels, federation upstreams and upstream sets.

use serde_json::{Value, json};
use warren_broker_core::auth::identity::Privilege;
use warren_broker_core::definitions::links::{Component, without_passwords};
use warren_broker_core::definitions::{
    CLUSTER_NAME, OptionalCheck, ParameterKey, ParameterRow, VhostLimits,
};
use warren_broker_core::interchange::{self, table_to_json};
use warren_broker_core::operations::{limits, links, parameters};
use warren_broker_core::topology::{LinkParameter, Topology, Vhost};

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::Error;
use crate::fields::Fields;
use crate::guard;
use crate::list::list;
use crate::route::Needs::{Administrator, Management, Policymaker};
use crate::route::Schema::{Any, Object, Text};
use crate::route::{Route, Schema};

const PARAMETER: Schema = Object(
    "Parameter",
    &[
        ("vhost", Text),
        ("component", Text),
        ("name", Text),
        ("value", Any),
    ],
);
const GLOBAL: Schema = Object("GlobalParameter", &[("name", Text), ("value", Any)]);
const VALUE: Schema = Object("ParameterValue", &[("value", Any)]);
const NAME: Schema = Object("ClusterName", &[("name", Text)]);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/parameters", Policymaker,
            "Lists all vhost parameters", all).lists(&PARAMETER),
        Route::get("/api/parameters/{component}", Policymaker,
            "Lists the parameters of a component", all).lists(&PARAMETER),
        Route::get("/api/parameters/{component}/{vhost}", Policymaker,
            "Lists the parameters of a component in a vhost", all).lists(&PARAMETER),
        Route::get("/api/parameters/{component}/{vhost}/{name}", Policymaker,
            "Returns a vhost parameter", one).gives(&PARAMETER),
        Route::put("/api/parameters/{component}/{vhost}/{name}", Policymaker,
            "Sets a shovel, an upstream, an upstream set, or vhost-limits (administrators)", put)
            .takes(&VALUE),
        Route::delete("/api/parameters/{component}/{vhost}/{name}", Policymaker,
            "Deletes a vhost parameter; vhost-limits only for administrators", delete),
        Route::get("/api/global-parameters", Policymaker,
            "Lists global parameters", globals).lists(&GLOBAL),
        Route::get("/api/global-parameters/{name}", Policymaker,
            "Returns a global parameter", global).gives(&GLOBAL),
        Route::put("/api/global-parameters/{name}", Policymaker,
            "Sets a global parameter", put_global).takes(&VALUE),
        Route::delete("/api/global-parameters/{name}", Policymaker,
            "Deletes a global parameter", delete_global),
        Route::get("/api/cluster-name", Management, "Returns the cluster name", cluster_name)
            .gives(&NAME).without_leader(),
        Route::put("/api/cluster-name", Administrator, "Renames the cluster", rename).takes(&NAME),
    ]
}

/// Whether the path's component and name, if it has them, match the vhost limits parameter.
fn names_limits(call: &Call) -> bool {
    let key = ParameterKey::limits("");
    let is = |name, wanted: &str| call.segment(name).is_none_or(|it| it == wanted.as_bytes());
    is("component", key.component) && is("name", key.name)
}

fn shown(vhost: &Vhost) -> Option<Value> {
    let (key, limits) = (ParameterKey::limits(vhost.name()), vhost.limits());
    let value = table_to_json(&limits.to_table());
    let shown =
        json!({ "vhost": key.vhost, "component": key.component, "name": key.name, "value": value });
    (limits != VhostLimits::default()).then_some(shown)
}

fn shown_link(vhost: &Vhost, it: &LinkParameter, is_administrator: bool) -> Value {
    // The shovels of `warren migrate` contain the password of an administrator.
    let is_migration = it.name.starts_with("migrate:") || it.name.starts_with("migrate-back:");
    let hidden = (is_migration && !is_administrator).then(|| without_passwords(&it.row));
    let row = hidden.as_ref().unwrap_or(&it.row);
    let (vhost, value) = (&**vhost.name(), interchange::parameter_to_json(row));
    json!({ "vhost": vhost, "component": it.component.name(), "name": it.name, "value": value })
}

/// The vhost, component and name in the path, if the component is one of a link.
fn link_key(call: &Call) -> Result<Option<(&str, Component, &str)>, Error> {
    let (vhost, name) = (call.text("vhost")?, call.text("name")?);
    Ok(Component::from_name(call.text("component")?).map(|it| (vhost, it, name)))
}

async fn all(call: Call) -> Answer {
    let (vhosts, has_limits) = (call.vhosts()?, names_limits(&call));
    let component = call.segment("component").map(<[u8]>::to_vec);
    let (topology, caller) = (call.topology(), call.caller.clone());
    let is_administrator = call.caller.may(Privilege::Administration);
    let rows = move || {
        let mut rows = Vec::new();
        for vhost in &vhosts {
            rows.extend(shown(vhost).filter(|_| has_limits));
            // URIs contain passwords, which the monitoring tag alone must not reveal.
            if is_administrator || caller.may_enter(&topology, vhost.name()) {
                let links = vhost.link_parameters().iter().filter(|it| {
                    let name = it.component.name().as_bytes();
                    component.as_ref().is_none_or(|wanted| wanted == name)
                });
                rows.extend(links.map(|it| shown_link(vhost, it, is_administrator)));
            }
        }
        rows
    };
    list(&call, rows).await
}

fn named(call: &Call) -> Result<Value, Error> {
    let vhost = call.vhost()?;
    let found = match link_key(call)? {
        Some((_, component, name)) => {
            let found = vhost.link_parameters().get(component, name);
            found.map(|it| shown_link(&vhost, it, call.caller.may(Privilege::Administration)))
        }
        None => shown(&vhost).filter(|_| names_limits(call)),
    };
    found.ok_or_else(Error::not_found)
}

fn value_of(fields: &Fields) -> Result<ParameterRow, Error> {
    fields.require(&["value"])?;
    let value = fields.get("value").unwrap_or(&Value::Null);
    let row = interchange::parameter_from_json(&value.to_string());
    row.map_err(|cause| Error::bad_request(format!("value: {cause}")))
}

async fn one(call: Call) -> Answer {
    answer::object(&call, &named(&call)?)
}

async fn put(call: Call) -> Answer {
    let (vhost, fields) = (call.vhost()?, call.fields().await?);
    fields.require(&["value"])?;
    if let Some((key, setter)) = link_key(&call)?.zip(call.caller.identity.as_ref()) {
        let (row, existed) = (value_of(&fields)?, named(&call).is_ok());
        call.change(|topology: &Topology| links::set(topology, key, &row, setter))
            .await?;
        return answer::stored(existed);
    }
    if !names_limits(&call) {
        let (component, name) = (call.text("component")?, call.text("name")?);
        return Err(Error::bad_request(format!(
            "parameter '{name}' of component '{component}' is not supported: Warren supports only \
             shovel, federation-upstream, federation-upstream-set, and 'limits' of 'vhost-limits'"
        )));
    }
    let value = fields.table("value")?;
    for (name, limit) in value.iter() {
        let name = String::from_utf8_lossy(name.as_bytes());
        if !VhostLimits::NAMES.contains(&&*name) || limit.as_i64().is_none() {
            let names = VhostLimits::NAMES.join(" and ");
            let reason =
                format!("value.{name}: only {names} are allowed, and they must be numbers");
            return Err(Error::bad_request(reason));
        }
    }
    set_limits(&call, VhostLimits::of_table(&value)).await?;
    answer::stored(shown(&vhost).is_some())
}

async fn delete(call: Call) -> Answer {
    named(&call)?;
    match link_key(&call)? {
        Some(key) => {
            call.change(|topology: &Topology| links::clear(topology, key))
                .await?;
            warren_links::await_removed(&call.broker, key).await;
        }
        None => set_limits(&call, VhostLimits::default()).await?,
    }
    answer::done()
}

/// Only administrators may set limits, because limits also restrict policymakers.
async fn set_limits(call: &Call, wanted: VhostLimits) -> Result<(), Error> {
    guard::require_of(call, Privilege::Administration)?;
    let vhost = call.text("vhost")?;
    let change = |topology: &Topology| limits::set_of_vhost(topology, vhost, wanted);
    call.change(change).await
}

/// The value of a global parameter. The cluster name always has one, even if it was never set.
fn global_value(call: &Call, name: &str) -> Option<Value> {
    if name == CLUSTER_NAME {
        return Some(call.broker.cluster_name().into());
    }
    let topology = call.topology();
    let (_, row) = topology.global_parameter(name)?;
    Some(interchange::parameter_to_json(row))
}

async fn globals(call: Call) -> Answer {
    let (topology, cluster) = (call.topology(), call.broker.cluster_name());
    let rows = move || {
        let others = topology.global_parameters();
        let others = others.filter(|(name, _)| ***name != *CLUSTER_NAME);
        let others = others.map(|(name, row)| (&**name, interchange::parameter_to_json(row)));
        let all = others.chain([(CLUSTER_NAME, cluster.into())]);
        let rows = all.map(|(name, value)| json!({ "name": name, "value": value }));
        rows.collect()
    };
    list(&call, rows).await
}

async fn global(call: Call) -> Answer {
    let name = call.text("name")?;
    let value = global_value(&call, name).ok_or_else(Error::not_found)?;
    answer::object(&call, &json!({ "name": name, "value": value }))
}

/// The path's `{name}`, if the caller may change that parameter.
fn changeable(call: &Call) -> Result<&str, Error> {
    let name = call.text("name")?;
    if name == CLUSTER_NAME || OptionalCheck::from_parameter(name).is_some() {
        guard::require_of(call, Privilege::Administration)?;
    }
    Ok(name)
}

async fn put_global(call: Call) -> Answer {
    let (name, fields) = (changeable(&call)?, call.fields().await?);
    let row = value_of(&fields)?;
    let existed = global_value(&call, name).is_some();
    call.change(|_: &Topology| parameters::set(name, &row))
        .await?;
    answer::stored(existed)
}

async fn delete_global(call: Call) -> Answer {
    let name = changeable(&call)?;
    let change = |topology: &Topology| parameters::clear(topology, name);
    call.change(change).await?;
    answer::done()
}

async fn cluster_name(call: Call) -> Answer {
    answer::object(&call, &json!({ "name": call.broker.cluster_name() }))
}

async fn rename(call: Call) -> Answer {
    let [name] = call.fields().await?.required_texts(["name"])?;
    let row = ParameterRow::new(name.as_str());
    let change = |_: &Topology| parameters::set(CLUSTER_NAME, &row);
    call.change(change).await?;
    answer::done()
}
