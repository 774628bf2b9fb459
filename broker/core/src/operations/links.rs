//! Sets and clears the parameters of shovels, federation upstreams and upstream sets.
//!
//! Invariant: a URI without a host needs no password, so a policymaker can use it only for the
//! vhosts in which the policymaker has permissions. That includes the URI of an upstream that the
//! policymaker selects with a set or a policy, because these choose the objects to read.

use std::collections::BTreeSet;

use warren_cluster_core::rows::{Precondition, Transaction, Write};
use warren_protocol::FieldTable;

use super::Refusal;
use super::users::check_name;
use crate::auth::identity::{Identity, Privilege};
use crate::definitions::links::{self, Component, Upstream, Uri, set_members};
use crate::definitions::{LinkKey, ParameterRow, Pattern, VhostKey};
use crate::topology::{LinkParameters, Topology};

/// Creates or replaces a parameter.
///
/// # Errors
/// The vhost does not exist, the value is invalid, or `setter` may not use a vhost that it names.
pub fn set(
    topology: &Topology,
    (vhost, component, name): (&str, Component, &str),
    row: &ParameterRow,
    setter: &Identity,
) -> Result<Transaction, Refusal> {
    check_name("the parameter's name", name)?;
    if topology.vhost(vhost).is_none() {
        return Err(Refusal::NotFound(format!("no vhost '{vhost}'")));
    }
    let invalid = |cause| Refusal::Invalid(format!("{} '{name}': {cause}", component.name()));
    let uris = component.check(row).map_err(invalid)?;
    let checked = match component {
        Component::Shovel => check_uris(topology, &uris, "/", setter),
        Component::Upstream => check_uris(topology, &uris, vhost, setter),
        Component::UpstreamSet => {
            let names = member_names(row);
            check_upstreams(topology, vhost, |name| names.contains(name), setter)
        }
    };
    checked.map_err(invalid)?;
    Ok(Transaction {
        preconditions: vec![Precondition::Present(VhostKey { name: vhost }.encode())],
        writes: vec![Write::Put {
            row: component.key(vhost, name).encode(),
            value: row.encode(),
        }],
    })
}

/// Checks that `setter` may use the upstreams that a policy with this definition selects.
///
/// # Errors
/// One of them reads a vhost of this cluster in which `setter` has no permissions.
pub fn check_policy(
    topology: &Topology,
    vhost: &str,
    definition: &FieldTable,
    setter: &Identity,
) -> Result<(), Refusal> {
    let value = |key| definition.get(key)?.as_str();
    let check = |is_selected: &dyn Fn(&str) -> bool| {
        check_upstreams(topology, vhost, is_selected, setter).map_err(Refusal::Invalid)
    };
    if let Some(upstream) = value(links::POLICY_UPSTREAM) {
        check(&|name| name == upstream)?;
    }
    if let Some(pattern) = value(links::POLICY_UPSTREAM_PATTERN).map(Pattern::new) {
        check(&|name| pattern.matches(name.as_bytes()))?;
    }
    let Some(set) = value(links::POLICY_UPSTREAM_SET) else {
        return Ok(());
    };
    let found = parameters(topology, vhost).and_then(|it| it.get(Component::UpstreamSet, set));
    let names = found.map(|it| member_names(&it.row)).unwrap_or_default();
    check(&|name| set == "all" || names.contains(name))
}

fn parameters<'a>(topology: &'a Topology, vhost: &str) -> Option<&'a LinkParameters> {
    Some(topology.vhost(vhost)?.link_parameters())
}

fn member_names(set: &ParameterRow) -> BTreeSet<String> {
    let members = set_members(set).unwrap_or_default();
    members.into_iter().map(|(name, _)| name).collect()
}

fn check_upstreams(
    topology: &Topology,
    vhost: &str,
    is_selected: impl Fn(&str) -> bool,
    setter: &Identity,
) -> Result<(), String> {
    let all = parameters(topology, vhost).into_iter();
    let all = all.flat_map(|it| it.of(Component::Upstream));
    for parameter in all.filter(|it| is_selected(&it.name)) {
        // An invalid upstream has no link.
        let uris = Upstream::parse(&parameter.row, None).map(|it| it.uris);
        check_uris(topology, &uris.unwrap_or_default(), vhost, setter)
            .map_err(|cause| format!("upstream '{}': {cause}", parameter.name))?;
    }
    Ok(())
}

/// Checks that the setter may use the local vhosts that these URIs name. `default` is the vhost of
/// a URI that names none.
fn check_uris(
    topology: &Topology,
    uris: &[Uri],
    default: &str,
    setter: &Identity,
) -> Result<(), String> {
    let Some(user) = setter
        .user()
        .filter(|_| !setter.may(Privilege::Administration))
    else {
        return Ok(());
    };
    let local = uris.iter().filter(|it| it.address.is_none());
    let mut targets = local.map(|it| it.vhost.as_deref().unwrap_or(default));
    match targets.find(|it| !setter.may_enter(topology, it)) {
        Some(target) => Err(format!("user '{user}' has no access to vhost '{target}'")),
        None => Ok(()),
    }
}

/// Deletes a parameter.
///
/// # Errors
/// The parameter does not exist.
pub fn clear(
    topology: &Topology,
    (vhost, component, name): (&str, Component, &str),
) -> Result<Transaction, Refusal> {
    let found = topology.vhost(vhost);
    let Some(found) = found.and_then(|it| it.link_parameters().get(component, name)) else {
        let text = format!("no {} '{name}' in vhost '{vhost}'", component.name());
        return Err(Refusal::NotFound(text));
    };
    let row = found.row_key(vhost);
    // A new shovel of the same name must not inherit the position, even if no node runs this one.
    let has_state = component == Component::Shovel;
    let state = has_state.then(|| LinkKey::of_shovel(vhost, name).encode());
    let rows = state.into_iter().chain([row.clone()]);
    Ok(Transaction {
        preconditions: vec![Precondition::Unchanged(row, found.version)],
        writes: rows.map(|row| Write::Delete { row }).collect(),
    })
}
