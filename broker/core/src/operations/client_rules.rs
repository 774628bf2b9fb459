//! Creates and deletes the bans and the traces of MQTT clients.
//!
//! Invariant: the number of rules is limited. Creating one deletes expired ones, so no background
//! task is needed.

use std::sync::Arc;

use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::Refusal;
use crate::definitions::{ClientRule, RuleKind, Selector, VhostKey};
use crate::topology::{Topology, Vhost};

pub const BANS_PER_VHOST_MAX: usize = 10_000;
/// Every connecting client is compared with each pattern and network.
pub const WIDE_BANS_PER_VHOST_MAX: usize = 100;
/// Each trace can take a buffer on every node.
pub const TRACES_MAX: usize = 64;
pub const BAN_SECONDS_MAX: u64 = 366 * 86_400;
pub const TRACE_SECONDS_MAX: u64 = 3600;
const REASON_BYTES_MAX: usize = 1000;
/// The number of expired bans that one transaction deletes.
const PRUNED_MAX: usize = 100;

/// Creates a rule, or replaces the one with the same selector.
///
/// # Errors
/// If the rule is not valid, its vhost does not exist, or there are too many rules.
pub fn set(topology: &Topology, rule: &ClientRule) -> Result<Transaction, Refusal> {
    let vhost = find_vhost(topology, &rule.vhost)?;
    validate(rule).map_err(Refusal::Invalid)?;
    let obsolete = match rule.kind {
        RuleKind::Ban => admit_ban(vhost, rule),
        RuleKind::Trace => admit_trace(topology, rule),
    };
    let mut writes = Vec::from_iter(obsolete.map_err(Refusal::Invalid)?.into_iter().map(delete));
    writes.push(Write::Put {
        row: rule.row_key(),
        value: rule.to_row().encode(),
    });
    let name = &rule.vhost;
    Ok(Transaction {
        preconditions: vec![Precondition::Present(VhostKey { name }.encode())],
        writes,
    })
}

/// # Errors
/// If there is no such rule.
pub fn clear(
    topology: &Topology,
    vhost: &str,
    kind: RuleKind,
    selector: &Selector,
) -> Result<Transaction, Refusal> {
    let rule = find(topology, vhost, kind, selector)?;
    Ok(Transaction {
        preconditions: Vec::new(),
        writes: vec![delete(rule)],
    })
}

/// # Errors
/// If there is no such rule.
pub fn find<'a>(
    topology: &'a Topology,
    vhost: &str,
    kind: RuleKind,
    selector: &Selector,
) -> Result<&'a Arc<ClientRule>, Refusal> {
    let rules = find_vhost(topology, vhost)?.client_rules(kind);
    rules.get(selector).ok_or_else(|| {
        let (noun, type_name, value) = (noun(kind), selector.type_name(), selector.value());
        Refusal::NotFound(format!(
            "no {noun} of {type_name} '{value}' in vhost '{vhost}'"
        ))
    })
}

/// The deletions of all rules of a vhost, which would otherwise apply to a new vhost of its name.
pub(super) fn deletions(vhost: &Vhost) -> impl Iterator<Item = Write> {
    let kinds = RuleKind::ALL.into_iter();
    kinds.flat_map(|it| vhost.client_rules(it).iter().map(delete))
}

fn find_vhost<'a>(topology: &'a Topology, name: &str) -> Result<&'a Arc<Vhost>, Refusal> {
    let found = topology.vhost(name);
    found.ok_or_else(|| Refusal::NotFound(format!("no vhost '{name}'")))
}

fn noun(kind: RuleKind) -> &'static str {
    match kind {
        RuleKind::Ban => "ban",
        RuleKind::Trace => "trace",
    }
}

fn delete(rule: &Arc<ClientRule>) -> Write {
    let row = rule.row_key();
    Write::Delete { row }
}

fn validate(rule: &ClientRule) -> Result<(), String> {
    let seconds_max = match (rule.kind, &rule.selector) {
        (RuleKind::Ban, _) => BAN_SECONDS_MAX,
        (RuleKind::Trace, Selector::ClientId(_)) => TRACE_SECONDS_MAX,
        (RuleKind::Trace, _) => return Err("a trace applies to one client id".to_owned()),
    };
    let (noun, millis) = (
        noun(rule.kind),
        rule.expires_ms.saturating_sub(rule.created_ms),
    );
    if !(1..=seconds_max * 1000).contains(&millis) {
        return Err(format!("a {noun} must last 1 to {seconds_max} seconds"));
    }
    if rule.reason.len() > REASON_BYTES_MAX {
        return Err(format!(
            "the {noun}'s reason is longer than {REASON_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

/// Returns the bans to delete together with the creation of this one.
fn admit_ban<'a>(vhost: &'a Vhost, ban: &ClientRule) -> Result<Vec<&'a Arc<ClientRule>>, String> {
    let bans = vhost.client_rules(RuleKind::Ban).iter();
    let (mut expired, active): (Vec<_>, Vec<_>) = bans
        .filter(|it| it.selector != ban.selector)
        .partition(|it| it.has_expired(ban.created_ms));
    if active.len() >= BANS_PER_VHOST_MAX {
        return Err(format!(
            "the vhost has reached its limit of {BANS_PER_VHOST_MAX} bans; delete some, or ban a \
             pattern, a user or a network"
        ));
    }
    let wide = active.iter().filter(|it| it.selector.is_wide());
    if ban.selector.is_wide() && wide.count() >= WIDE_BANS_PER_VHOST_MAX {
        return Err(format!(
            "the vhost has reached its limit of {WIDE_BANS_PER_VHOST_MAX} bans of patterns and \
             networks; delete some"
        ));
    }
    // Patterns and networks sort last, and are deleted first because they cost every client time.
    expired.reverse();
    expired.truncate(PRUNED_MAX);
    Ok(expired)
}

/// Returns the finished traces to delete. The others stay, so that their packets can be read.
fn admit_trace<'a>(
    topology: &'a Topology,
    trace: &ClientRule,
) -> Result<Vec<&'a Arc<ClientRule>>, String> {
    let all = topology.vhosts();
    let all = all.flat_map(|it| it.client_rules(RuleKind::Trace).iter());
    let mut others =
        Vec::from_iter(all.filter(|it| it.vhost != trace.vhost || it.selector != trace.selector));
    others.sort_by_key(|it| it.expires_ms);
    others.truncate((others.len() + 1).saturating_sub(TRACES_MAX));
    match others.iter().all(|it| it.has_expired(trace.created_ms)) {
        true => Ok(others),
        false => Err(format!(
            "the cluster has reached its limit of {TRACES_MAX} running traces; stop one"
        )),
    }
}
