//! Sets vhost and user limits, and enforces their connection and channel limits.
//!
//! A counted connection is announced to all nodes ([`ConnectionRow`]) before it opens. Two
//! concurrent connections on different nodes may both be admitted. Connections that were open
//! before the limit was set announce themselves when their node learns of it.

use warren_cluster_core::rows::{Change, Precondition, Transaction, Write};
use warren_protocol::ReplyCode;

use super::Refusal;
use crate::auth::subject::Subject;
use crate::definitions::limits::applies;
use crate::definitions::{
    ConnectionRow, ParameterKey, ParameterRow, RowStore, UserKey, UserLimits, VhostKey,
    VhostLimits, kind,
};
use crate::dispatch::work::Work;
use crate::exception::Exception;
use crate::ids::{SessionId, Token};
use crate::topology::{Topology, Vhost};

/// Replaces the limits of a vhost.
///
/// # Errors
/// If the vhost does not exist.
pub fn set_of_vhost(
    topology: &Topology,
    name: &str,
    limits: VhostLimits,
) -> Result<Transaction, Refusal> {
    if topology.vhost(name).is_none() {
        return Err(Refusal::NotFound(format!("no vhost '{name}'")));
    }
    let vhost = Precondition::Present(VhostKey { name }.encode());
    Ok(Transaction {
        preconditions: vec![vhost],
        writes: vec![write(name, limits)],
    })
}

/// Changes some limits of a vhost, without overwriting a concurrent change of the others.
///
/// # Errors
/// If the vhost does not exist.
pub fn change_of_vhost(
    topology: &Topology,
    name: &str,
    change: impl FnOnce(&mut VhostLimits),
) -> Result<Transaction, Refusal> {
    let vhost = topology.vhost(name);
    let mut limits = vhost.map(|vhost| vhost.limits()).unwrap_or_default();
    change(&mut limits);
    let mut transaction = set_of_vhost(topology, name, limits)?;
    let row = ParameterKey::limits(name).encode();
    let unchanged = match vhost.and_then(|vhost| vhost.limits_version()) {
        Some(version) => Precondition::Unchanged(row, version),
        None => Precondition::Absent(row),
    };
    transaction.preconditions.push(unchanged);
    Ok(transaction)
}

/// Writes the row of a vhost's limits, or deletes it if there are none.
#[must_use]
pub fn write(vhost: &str, limits: VhostLimits) -> Write {
    let row = ParameterKey::limits(vhost).encode();
    if limits == VhostLimits::default() {
        return Write::Delete { row };
    }
    let value = ParameterRow::new(limits.to_table()).encode();
    Write::Put { row, value }
}

/// The limits of an internal user. A login without such an account has none.
fn of_user(topology: &Topology, account: Option<&str>) -> UserLimits {
    let user = account.and_then(|it| topology.user(it));
    user.map(|it| it.row.limits).unwrap_or_default()
}

/// Checks the connection limits for a new connection.
///
/// # Errors
/// 530 if the vhost or the user has reached its limit.
pub fn check_connection(
    topology: &Topology,
    vhost: &Vhost,
    subject: &Subject,
) -> Result<(), Exception> {
    let (name, user) = (vhost.name(), subject.name());
    if let Some(limit) = vhost.limits().connections_max
        && topology.open_in_vhost(name).connections >= limit
    {
        let text = format!(
            "access to vhost '{name}' refused for user '{user}': connection limit ({limit}) is \
             reached"
        );
        return Err(Exception::new(ReplyCode::NotAllowed, text));
    }
    if let Some(limit) = of_user(topology, subject.account()).connections_max
        && topology.open_of_user(user).connections >= limit
    {
        let text = format!(
            "connection refused for user '{user}': user connection limit ({limit}) is reached"
        );
        return Err(Exception::new(ReplyCode::NotAllowed, text));
    }
    Ok(())
}

/// Checks the user's channel limit for a session that already has `channels` channels.
///
/// # Errors
/// 530 if the user has reached its limit.
pub fn check_channel(
    topology: &Topology,
    (user, session): (&str, SessionId),
    channels: u64,
) -> Result<(), Exception> {
    let Some(limit) = of_user(topology, Some(user)).channels_max else {
        return Ok(());
    };
    let others = topology.open_of_user(user).channels - topology.channels_of(session);
    if others + channels < limit {
        return Ok(());
    }
    let text = format!(
        "number of channels opened for user '{user}' has reached the maximum allowed user limit \
         of ({limit})"
    );
    Err(Exception::new(ReplyCode::NotAllowed, text))
}

/// Whether any limit applies to a connection, so that it must be counted.
#[must_use]
pub fn counts(topology: &Topology, vhost: &str, account: Option<&str>) -> bool {
    is_user_limited(topology, account) || is_vhost_limited(topology, vhost)
}

fn is_user_limited(topology: &Topology, account: Option<&str>) -> bool {
    let limits = of_user(topology, account);
    applies(limits.connections_max) || applies(limits.channels_max)
}

fn is_vhost_limited(topology: &Topology, name: &str) -> bool {
    let vhost = topology.vhost(name);
    vhost.is_some_and(|it| applies(it.limits().connections_max))
}

/// Whether a change gives an existing vhost or user its first limit on connections or channels,
/// or changes its quotas. `before` returns the topology without the change.
pub fn is_added_by<'a>(
    change: &Change,
    before: impl Fn() -> &'a Topology,
    after: &Topology,
) -> bool {
    let key = &change.row.key;
    match change.row.kind {
        kind::USER => UserKey::decode(key).is_ok_and(|UserKey { name }| {
            let was_unlimited =
                |it: &Topology| it.user(name).is_some() && !is_user_limited(it, Some(name));
            let quotas = |it: &Topology| it.user(name).map(|user| user.row.limits.quotas);
            is_user_limited(after, Some(name)) && was_unlimited(before())
                || quotas(after)
                    .zip(quotas(before()))
                    .is_some_and(|it| it.0 != it.1)
        }),
        kind::PARAMETER => ParameterKey::decode(key).is_ok_and(|ParameterKey { vhost, .. }| {
            let was_unlimited =
                |it: &Topology| it.vhost(vhost).is_some() && !is_vhost_limited(it, vhost);
            let quotas = |it: &Topology| it.vhost(vhost).map(|found| found.limits().quotas);
            is_vhost_limited(after, vhost) && was_unlimited(before())
                || quotas(after)
                    .zip(quotas(before()))
                    .is_some_and(|it| it.0 != it.1)
        }),
        _ => false,
    }
}

/// Announces a counted connection to all nodes, or its end if `row` is `None`. A `token` is
/// answered when all nodes know.
pub fn announce(
    session: SessionId,
    row: Option<&ConnectionRow>,
    token: Option<Token>,
    work: &mut Work,
) {
    let key = ConnectionRow::key(session);
    let write = match row {
        Some(row) => Write::Put {
            row: key,
            value: row.encode(),
        },
        None => Write::Delete { row: key },
    };
    let transaction = Transaction {
        preconditions: Vec::new(),
        writes: vec![write],
    };
    work.transact(RowStore::Local.shard(), transaction, token);
}
