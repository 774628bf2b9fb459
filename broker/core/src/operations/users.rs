//! Changes users and permissions. Each transaction requires the rows that it read to be unchanged,
//! and is rebuilt after a conflict.

use std::sync::Arc;

use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::Refusal;
use crate::auth::password;
use crate::definitions::limits::{NAME_BYTES_MAX, TAGS_MAX, TEXT_BYTES_MAX};
use crate::definitions::{
    HashingAlgorithm, Pattern, PermissionKey, PermissionRow, Quota, TopicPermissionKey,
    TopicPermissionRow, UserKey, UserLimits, UserRow, VhostKey,
};
use crate::topology::{Topology, User};

/// A hashed password.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    hash: Vec<u8>,
    algorithm: HashingAlgorithm,
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

impl Secret {
    /// Hashes a password with a salt from `random`. This is slow with a costly algorithm.
    ///
    /// # Errors
    /// If the password is empty or too long.
    pub fn new(
        algorithm: HashingAlgorithm,
        random: password::Random,
        password: &str,
    ) -> Result<Self, Refusal> {
        if password.is_empty() {
            return Err(Refusal::Invalid("the password is empty".to_owned()));
        }
        if password.len() > TEXT_BYTES_MAX {
            return Err(Refusal::Invalid("the password is too long".to_owned()));
        }
        let hash = password::hash_new(algorithm, random, password.as_bytes());
        Ok(Self { hash, algorithm })
    }

    /// Imports a hash in base64. Without the name of an algorithm, the hash's length determines it.
    ///
    /// # Errors
    /// If no password could match the hash.
    pub fn hashed(algorithm: Option<&str>, hash: &str) -> Result<Self, Refusal> {
        let wrong = |cause: &str| Refusal::Invalid(format!("password_hash: {cause}"));
        let hash = password::from_base64(hash).ok_or_else(|| wrong("is not valid base64"))?;
        let fits = |it: &HashingAlgorithm| {
            password::hash_bytes(*it) == hash.len()
                && algorithm.is_none_or(|name| name == it.name())
        };
        let found = HashingAlgorithm::ALL.into_iter().find(fits);
        let algorithm = found.ok_or_else(|| match algorithm {
            Some(name) => wrong(&format!("not a valid '{name}' hash")),
            None => wrong("no supported algorithm produces a hash of this length"),
        })?;
        Ok(Self { hash, algorithm })
    }

    /// The secret of a user that logs in only with a certificate.
    #[must_use]
    pub fn none() -> Self {
        Self {
            hash: Vec::new(),
            algorithm: HashingAlgorithm::default(),
        }
    }

    fn put_into(&self, row: &mut UserRow) {
        row.password_hash.clone_from(&self.hash);
        row.algorithm = self.algorithm;
    }
}

/// Creates a user.
///
/// # Errors
/// If the name or the tags are invalid, or the user exists.
pub fn add(
    topology: &Topology,
    name: &str,
    secret: &Secret,
    tags: &[String],
) -> Result<Transaction, Refusal> {
    check_name("the user's name", name)?;
    if topology.user(name).is_some() {
        return Err(Refusal::Exists(format!("user '{name}' already exists")));
    }
    let mut row = UserRow {
        tags: checked_tags(tags)?,
        generation: topology.new_generation(),
        ..UserRow::default()
    };
    secret.put_into(&mut row);
    let key = UserKey { name }.encode();
    Ok(Transaction {
        preconditions: vec![Precondition::Absent(key.clone())],
        writes: vec![Write::Put {
            row: key,
            value: row.encode(),
        }],
    })
}

/// Creates a user, or replaces its password and tags.
///
/// # Errors
/// If the name or the tags are invalid.
pub fn put(
    topology: &Topology,
    name: &str,
    secret: &Secret,
    tags: &[String],
) -> Result<Transaction, Refusal> {
    if topology.user(name).is_none() {
        return add(topology, name, secret, tags);
    }
    let tags = checked_tags(tags)?;
    change(topology, name, |row| {
        secret.put_into(row);
        row.tags = tags;
    })
}

/// Changes a user's password. With `disconnect`, one transaction deletes and recreates the user, so
/// that nodes close its connections. Its permissions stay.
///
/// # Errors
/// If the user does not exist.
pub fn set_password(
    topology: &Topology,
    name: &str,
    secret: &Secret,
    disconnect: bool,
) -> Result<Transaction, Refusal> {
    let mut transaction = change(topology, name, |row| {
        secret.put_into(row);
        if disconnect {
            row.generation = topology.new_generation();
        }
    })?;
    if disconnect {
        let row = UserKey { name }.encode();
        transaction.writes.insert(0, Write::Delete { row });
    }
    Ok(transaction)
}

/// Replaces a user's tags.
///
/// # Errors
/// If the tags are invalid or the user does not exist.
pub fn set_tags(topology: &Topology, name: &str, tags: &[String]) -> Result<Transaction, Refusal> {
    let tags = checked_tags(tags)?;
    change(topology, name, |row| row.tags = tags)
}

/// Replaces a user's limits.
///
/// # Errors
/// If the user does not exist, or cannot have one of the quotas.
pub fn set_limits(
    topology: &Topology,
    name: &str,
    limits: UserLimits,
) -> Result<Transaction, Refusal> {
    if limits.quotas.get(Quota::StoredBytes).is_some() {
        return Err(Refusal::Invalid(
            "max-stored-bytes applies only to vhosts".to_owned(),
        ));
    }
    change(topology, name, |row| row.limits = limits)
}

fn change(
    topology: &Topology,
    name: &str,
    change: impl FnOnce(&mut UserRow),
) -> Result<Transaction, Refusal> {
    let user = find(topology, name)?;
    let mut row = user.row.clone();
    change(&mut row);
    let key = UserKey { name }.encode();
    Ok(Transaction {
        preconditions: vec![Precondition::Unchanged(key.clone(), user.version)],
        writes: vec![Write::Put {
            row: key,
            value: row.encode(),
        }],
    })
}

/// Deletes a user and its permissions. Repeat the call until it returns nothing, because a
/// permission may be set concurrently.
#[must_use]
pub fn delete(topology: &Topology, name: &str) -> Vec<Transaction> {
    let mut transaction = Transaction::default();
    for (user, vhost, _) in topology.all_grants().filter(|(user, ..)| ***user == *name) {
        delete_grants(topology, user, vhost, &mut transaction);
    }
    if let Some(user) = topology.user(name) {
        let row = UserKey { name }.encode();
        let precondition = Precondition::Unchanged(row.clone(), user.version);
        transaction.preconditions.push(precondition);
        transaction.writes.push(Write::Delete { row });
    }
    let some = (!transaction.writes.is_empty()).then_some(transaction);
    some.into_iter().collect()
}

/// Deletes a user's permission and topic permissions in a vhost.
pub(super) fn delete_grants(
    topology: &Topology,
    user: &str,
    vhost: &str,
    transaction: &mut Transaction,
) {
    let Some(grants) = topology.grants(user, vhost) else {
        return;
    };
    let topics = grants.topics().map(|(exchange, _)| {
        let key = TopicPermissionKey {
            user,
            vhost,
            exchange,
        };
        key.encode()
    });
    let permission = grants.permission();
    let permission = permission.map(|_| PermissionKey { user, vhost }.encode());
    let gone = topics.chain(permission).map(|row| Write::Delete { row });
    transaction.writes.extend(gone);
}

/// Creates or replaces a user's permission in a vhost.
///
/// # Errors
/// If a pattern is invalid, or the user or the vhost does not exist.
pub fn set_permission(
    topology: &Topology,
    user: &str,
    vhost: &str,
    permission: &PermissionRow,
) -> Result<Transaction, Refusal> {
    check_patterns(permission)?;
    find(topology, user)?;
    if topology.vhost(vhost).is_none() {
        return Err(Refusal::NotFound(format!("no vhost '{vhost}'")));
    }
    Ok(Transaction {
        preconditions: vec![
            Precondition::Present(UserKey { name: user }.encode()),
            Precondition::Present(VhostKey { name: vhost }.encode()),
        ],
        writes: vec![Write::Put {
            row: PermissionKey { user, vhost }.encode(),
            value: permission.encode(),
        }],
    })
}

/// Deletes a user's permission in a vhost.
///
/// # Errors
/// If it does not exist.
pub fn clear_permission(
    topology: &Topology,
    user: &str,
    vhost: &str,
) -> Result<Transaction, Refusal> {
    let Some(permission) = topology.permission(user, vhost) else {
        let text = format!("user '{user}' has no permissions in vhost '{vhost}'");
        return Err(Refusal::NotFound(text));
    };
    let row = PermissionKey { user, vhost }.encode();
    Ok(Transaction {
        preconditions: vec![Precondition::Unchanged(row.clone(), permission.version)],
        writes: vec![Write::Delete { row }],
    })
}

/// Creates or replaces a user's topic permission for an exchange.
///
/// # Errors
/// If a pattern is invalid, or the user or the vhost does not exist.
pub fn set_topic_permission(
    topology: &Topology,
    key: TopicPermissionKey<'_>,
    permission: &TopicPermissionRow,
) -> Result<Transaction, Refusal> {
    let (write, read) = (&permission.write, &permission.read);
    check_expressions([("write", write), ("read", read)])?;
    find(topology, key.user)?;
    if topology.vhost(key.vhost).is_none() {
        return Err(Refusal::NotFound(format!("no vhost '{}'", key.vhost)));
    }
    Ok(Transaction {
        preconditions: vec![
            Precondition::Present(UserKey { name: key.user }.encode()),
            Precondition::Present(VhostKey { name: key.vhost }.encode()),
        ],
        writes: vec![Write::Put {
            row: key.encode(),
            value: permission.encode(),
        }],
    })
}

/// Deletes a user's topic permission for an exchange, which allows all its routing keys.
///
/// # Errors
/// If it does not exist.
pub fn clear_topic_permission(
    topology: &Topology,
    key: TopicPermissionKey<'_>,
) -> Result<Transaction, Refusal> {
    let grants = topology.grants(key.user, key.vhost);
    let Some(permission) = grants.and_then(|grants| grants.topic(key.exchange)) else {
        let exchange = String::from_utf8_lossy(key.exchange);
        let text = format!(
            "user '{}' has no topic permission for exchange '{exchange}' in vhost '{}'",
            key.user, key.vhost
        );
        return Err(Refusal::NotFound(text));
    };
    let row = key.encode();
    Ok(Transaction {
        preconditions: vec![Precondition::Unchanged(row.clone(), permission.version)],
        writes: vec![Write::Delete { row }],
    })
}

fn find<'t>(topology: &'t Topology, name: &str) -> Result<&'t Arc<User>, Refusal> {
    let user = topology.user(name);
    user.ok_or_else(|| Refusal::NotFound(format!("no user '{name}'")))
}

/// Validates a name. `what` describes it in the error.
pub(super) fn check_name(what: &str, name: &str) -> Result<(), Refusal> {
    let wrong = if name.is_empty() {
        "is empty".to_owned()
    } else if name.len() > NAME_BYTES_MAX {
        format!("is longer than {NAME_BYTES_MAX} bytes")
    } else if name.chars().any(char::is_control) {
        "contains control characters".to_owned()
    } else {
        return Ok(());
    };
    Err(Refusal::Invalid(format!("{what} {wrong}")))
}

/// Validates tags, and returns them sorted and without duplicates.
pub(super) fn checked_tags(tags: &[String]) -> Result<Vec<String>, Refusal> {
    if tags.len() > TAGS_MAX {
        let text = format!("too many tags: the limit is {TAGS_MAX}");
        return Err(Refusal::Invalid(text));
    }
    for tag in tags {
        check_name("a tag", tag)?;
    }
    let mut tags = tags.to_vec();
    tags.sort_unstable();
    tags.dedup();
    Ok(tags)
}

fn check_patterns(permission: &PermissionRow) -> Result<(), Refusal> {
    let PermissionRow {
        configure,
        write,
        read,
    } = permission;
    check_expressions([("configure", configure), ("write", write), ("read", read)])
}

fn check_expressions<const N: usize>(patterns: [(&str, &String); N]) -> Result<(), Refusal> {
    for (what, pattern) in patterns {
        let checked = Pattern::new(pattern).check();
        checked.map_err(|error| Refusal::Invalid(format!("{what}: {error}")))?;
    }
    Ok(())
}
