//! Plans the import of a vhost's shovels, federation upstreams and upstream sets, and finds the
//! other changes that start a link.

use warren_cluster_core::rows::{Precondition, Transaction};

use super::contents::VhostImport;
use super::global::{delete, put};
use super::{Action, Links, UnitPlan};
use crate::definitions::links::{Component, POLICY_KEYS, Shovel, ShovelSource, Upstream, Uri};
use crate::definitions::{LinkKey, ParameterRow, PolicyKind, PolicyRow, RowStore};
use crate::interchange::{ObjectKind, diff};
use crate::printable::printable;
use crate::topology::{LinkParameter, Topology, Vhost};

impl VhostImport<'_> {
    /// Writes the states from a backup ahead of their links. An existing state is newer, and stays.
    pub(super) fn link_states(
        &self,
        topology: &Topology,
        unit: &mut UnitPlan,
        links: &mut UnitPlan,
    ) {
        let (vhost, states) = (self.name, &self.wanted.link_states);
        let mut exchanges = self.wanted.exchanges.keys();
        let starts_early = !states.is_empty() && exchanges.any(|it| self.starts_link(it));
        for (&id, state) in states {
            let key = LinkKey {
                vhost: vhost.into(),
                id,
            };
            let present = topology.link_state(&key).map(|it| it.1);
            let queue = state.queue.as_ref().map(|queue| {
                let cluster = state.source_cluster.as_deref().unwrap_or_default();
                printable(&format!(
                    "the upstream queue '{queue}' of cluster '{cluster}'"
                ))
            });
            if let Some(present) = present {
                if let Some(queue) = queue.filter(|_| present.queue != state.queue) {
                    unit.notes.push(format!(
                        "a link in vhost '{vhost}' may leave behind {queue}, which would keep its \
                         messages and keep growing"
                    ));
                }
                continue;
            }
            let piece = Transaction {
                preconditions: vec![Precondition::Absent(key.encode())],
                writes: vec![state.restore(&key)],
            };
            let route = queue.map(|it| format!("a link in vhost '{vhost}' takes over {it}"));
            // The state is written early if its link may start before the others, as the link of a
            // new exchange does.
            if starts_early && state.position.is_none() {
                unit.puts.add(RowStore::Replicated, piece);
                route.into_iter().for_each(|it| unit.notes.push(it));
            } else {
                links.puts.add(RowStore::Replicated, piece);
                links.link_states += 1;
                route.into_iter().for_each(|it| links.notes.push(it));
            }
        }
    }

    pub(super) fn link_parameters(&self, links: &mut UnitPlan) {
        for (key @ (component, name), wanted) in &self.wanted.link_parameters {
            let (kind, shown) = (ObjectKind::Parameter, diff::link_name(key));
            if let Err(cause) = component.check(wanted) {
                links.entry(kind, shown, Action::Unsupported, cause);
                continue;
            }
            let present = self.present.map(Vhost::link_parameters);
            let present = present.and_then(|it| it.get(*component, name));
            let changes = present.map(|it| diff::link_parameters(&it.row, wanted));
            if changes.as_ref().is_none_or(|it| !it.is_empty()) {
                self.describe_link(component.name(), name, &route(*component, wanted), links);
            }
            let row = component.key(self.name, name).encode();
            let row = (row, present.map(|it| it.version), wanted.encode());
            put(links, kind, &shown, &changes.unwrap_or_default(), row);
        }
    }

    /// Deletes the parameters that the file lacks. A shovel is deleted before the queues are
    /// pruned, because it would declare its queues again.
    pub(super) fn prune_link_parameters(&self, unit: &mut UnitPlan, links: &mut UnitPlan) {
        let Some(vhost) = self.present else {
            return;
        };
        for present in vhost.link_parameters().iter() {
            let key = (present.component, present.name.clone());
            if !self.wanted.link_parameters.contains_key(&key) {
                match present.component == Component::Shovel && self.links != Links::Only {
                    true => delete_link_parameter(vhost, present, unit),
                    false => delete_link_parameter(vhost, present, links),
                }
            }
        }
    }

    pub(super) fn describe_link(&self, kind: &str, name: &str, route: &str, links: &mut UnitPlan) {
        let text = format!("{kind} '{name}' in vhost '{}'{route}", self.name);
        links.notes.push(printable(&text));
    }

    /// Whether the import creates this exchange, and an existing policy federates it immediately.
    pub(super) fn starts_link(&self, exchange: &str) -> bool {
        let Some(vhost) = self.present.filter(|_| self.has_upstreams) else {
            return false;
        };
        let (name, takes) = (exchange.as_bytes(), |it: &PolicyRow| {
            it.apply_to.takes_exchanges()
        });
        let policy = || vhost.policies().find(PolicyKind::User, name, takes);
        vhost.exchange(name).is_none() && policy().is_some_and(|it| federates(&it.row))
    }
}

pub(super) fn has_upstreams(vhost: &Vhost) -> bool {
    let mut upstreams = vhost.link_parameters().of(Component::Upstream);
    upstreams.next().is_some()
}

/// Whether a policy selects federation upstreams.
#[must_use]
pub fn federates(policy: &PolicyRow) -> bool {
    let has = |key: &&str| policy.definition.get(key).is_some();
    POLICY_KEYS.iter().any(has)
}

/// The brokers that a link parameter connects, without their credentials.
fn route(component: Component, row: &ParameterRow) -> String {
    let route = match component {
        Component::Shovel => Shovel::parse(row).ok().map(|shovel| {
            let source = match &shovel.source {
                ShovelSource::Address { address, .. } => format!("address '{address}'"),
                ShovelSource::Queue(name) => format!("queue '{name}'"),
                ShovelSource::Exchange { name, .. } => format!("exchange '{name}'"),
            };
            let (from, to) = (brokers(&shovel.source_uris), brokers(&shovel.uris));
            format!(", from {source} at {from} to {to}")
        }),
        Component::Upstream => {
            let upstream = Upstream::parse(row, None).ok();
            upstream.map(|it| format!(", from {}", brokers(&it.uris)))
        }
        Component::UpstreamSet => None,
    };
    route.unwrap_or_default()
}

/// Names the brokers of one end of a link, without their credentials.
#[must_use]
pub fn brokers(uris: &[Uri]) -> String {
    let name = |uri: &Uri| match uri.address {
        Some(_) => uri.to_string(),
        None => "this cluster".to_owned(),
    };
    Vec::from_iter(uris.iter().map(name)).join(" or ")
}

pub(super) fn delete_link_parameter(vhost: &Vhost, parameter: &LinkParameter, unit: &mut UnitPlan) {
    let name = diff::link_name(&(parameter.component, parameter.name.clone()));
    let row = parameter.row_key(vhost.name());
    delete(unit, ObjectKind::Parameter, name, row, parameter.version);
}
