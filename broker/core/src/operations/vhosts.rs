//! Creates, changes and deletes vhosts. An object that is created while its vhost is being deleted
//! has no effect and is cleaned up later ([`super::orphans`]).

use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::removal::Removal;
use super::users::{check_name, checked_tags, delete_grants};
use super::{Refusal, limits};
use crate::definitions::limits::TEXT_BYTES_MAX;
use crate::definitions::{
    Mute, ParameterKey, ParameterRow, PolicyKey, StoreBatches, VhostKey, VhostLimits, VhostRow,
};
use crate::topology::object_limits::NewObjects;
use crate::topology::{Topology, Vhost};

/// Creates a vhost.
///
/// # Errors
/// If its name, tags or description are invalid, or it exists.
pub fn add(
    topology: &Topology,
    name: &str,
    row: &VhostRow,
    limits: VhostLimits,
) -> Result<Transaction, Refusal> {
    check_name("the vhost's name", name)?;
    let mut row = checked(row.clone())?;
    row.generation = topology.new_generation();
    let value = row.encode();
    if topology.vhost(name).is_some() {
        return Err(Refusal::Exists(format!("vhost '{name}' already exists")));
    }
    let allowed = topology.check_object_limits(NewObjects::VHOST);
    allowed.map_err(|cause| Refusal::Invalid(format!("cannot create vhost '{name}': {cause}")))?;
    let key = VhostKey { name }.encode();
    Ok(Transaction {
        preconditions: vec![Precondition::Absent(key.clone())],
        writes: vec![Write::Put { row: key, value }, limits::write(name, limits)],
    })
}

/// Changes a vhost's description, tags or default queue type.
///
/// # Errors
/// If the vhost does not exist, or a new value is invalid.
pub fn change(
    topology: &Topology,
    name: &str,
    change: impl FnOnce(&mut VhostRow),
) -> Result<Transaction, Refusal> {
    let vhost = find(topology, name)?;
    let mut row = vhost.row().clone();
    change(&mut row);
    let value = checked(row)?.encode();
    let key = VhostKey { name }.encode();
    Ok(Transaction {
        preconditions: vec![Precondition::Unchanged(key.clone(), vhost.version())],
        writes: vec![Write::Put { row: key, value }],
    })
}

fn find<'a>(topology: &'a Topology, name: &str) -> Result<&'a Vhost, Refusal> {
    let vhost = topology.vhost(name).map(AsRef::as_ref);
    vhost.ok_or_else(|| Refusal::NotFound(format!("no vhost '{name}'")))
}

/// Validates a row, and normalises its tags.
fn checked(row: VhostRow) -> Result<VhostRow, Refusal> {
    let tags = checked_tags(&row.tags)?;
    if row.description.len() > TEXT_BYTES_MAX {
        return Err(Refusal::Invalid("the description is too long".to_owned()));
    }
    let kind = &row.default_queue_type;
    if !["", "classic", "quorum", "stream"].contains(&&**kind) {
        let text = format!("default queue type '{kind}' is not supported");
        return Err(Refusal::Invalid(text));
    }
    Ok(VhostRow { tags, ..row })
}

/// Switches the firehose tracer of a vhost on or off.
///
/// # Errors
/// If the vhost does not exist.
pub fn set_tracing(topology: &Topology, name: &str, is_on: bool) -> Result<Transaction, Refusal> {
    switch(topology, ParameterKey::tracing(name), is_on)
}

/// Switches a vhost's deletion protection on or off.
///
/// # Errors
/// If the vhost does not exist.
pub fn set_protection(
    topology: &Topology,
    name: &str,
    is_on: bool,
) -> Result<Transaction, Refusal> {
    switch(topology, ParameterKey::protection(name), is_on)
}

/// Checks that a [`delete`] of the vhost may start.
///
/// # Errors
/// If the vhost is protected.
pub fn check_unprotected(vhost: &Vhost) -> Result<(), Refusal> {
    if !vhost.is_protected() {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "Refusing to delete virtual host '{}' because it is protected from deletion",
        vhost.name()
    )))
}

/// Creates or deletes a vhost's parameter whose presence is a flag.
fn switch(topology: &Topology, key: ParameterKey<'_>, is_on: bool) -> Result<Transaction, Refusal> {
    let (name, row) = (key.vhost, key.encode());
    find(topology, name)?;
    let write = match is_on {
        true => Write::Put {
            row,
            value: ParameterRow::new(true).encode(),
        },
        false => Write::Delete { row },
    };
    Ok(Transaction {
        preconditions: vec![Precondition::Present(VhostKey { name }.encode())],
        writes: vec![write],
    })
}

/// Deletes a vhost's contents, with a tombstone for each queue, and then the vhost and its
/// permissions. Repeat the call until it returns nothing, because objects may be created
/// concurrently.
#[must_use]
pub fn delete(topology: &Topology, name: &str) -> Vec<Transaction> {
    let Some(vhost) = topology.vhost(name) else {
        return Vec::new();
    };
    let mut gathered = StoreBatches::default();
    let mut removal = Removal::new(topology);
    for exchange in vhost.exchanges().filter(|it| !it.is_predeclared()) {
        removal.exchange(vhost, exchange);
        removal.take_parts().for_each(|piece| gathered.add(piece));
    }
    for queue in vhost.queues() {
        removal.queue(queue);
        removal.take_parts().for_each(|piece| gathered.add(piece));
    }
    for write in super::client_rules::deletions(vhost) {
        gathered.add(Transaction {
            preconditions: Vec::new(),
            writes: vec![write],
        });
    }
    let row = VhostKey { name }.encode();
    let mut last = Transaction {
        preconditions: vec![Precondition::Unchanged(row.clone(), vhost.version())],
        writes: vec![Write::Delete { row }],
    };
    last.writes.extend(vhost.policies().iter().map(|policy| {
        let key = PolicyKey {
            vhost: name,
            kind: policy.kind,
            name: &policy.name,
        };
        let row = key.encode();
        Write::Delete { row }
    }));
    last.writes
        .push(limits::write(name, VhostLimits::default()));
    let switches = [ParameterKey::tracing(name), ParameterKey::protection(name)];
    last.writes
        .extend(switches.map(|key| Write::Delete { row: key.encode() }));
    for marker in topology.unfinished_imports(name) {
        let row = ParameterKey::unfinished_import(name, marker).encode();
        last.writes.push(Write::Delete { row });
    }
    let links = vhost.link_parameters().iter().map(|it| it.row_key(name));
    let links = links.chain(topology.link_states_of(name).map(|it| it.0.encode()));
    last.writes.extend(links.map(|row| Write::Delete { row }));
    // They would hide the problems of a later vhost with this name.
    let mutes = topology.mutes();
    for (id, _) in mutes.filter(|(_, mute)| mute.vhost.as_deref() == Some(name)) {
        let row = Mute::key(id).encode();
        last.writes.push(Write::Delete { row });
    }
    let grants = topology.all_grants();
    for (user, vhost, _) in grants.filter(|(_, vhost, _)| ***vhost == *name) {
        delete_grants(topology, user, vhost, &mut last);
    }
    gathered.add(last);
    gathered.finish()
}

#[cfg(test)]
mod tests;
