//! Checks users, permissions, queues and the clients that are connected now.

use std::collections::BTreeMap;

use warren_broker_core::auth::identity::ADMINISTRATOR;
use warren_broker_core::auth::password;
use warren_broker_core::definitions::{OptionalCheck, QueueKind};
use warren_broker_core::endpoint::counters::Count;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::{TopicPermission, Topology};

use super::{Check, Findings, checks};
use crate::broker::statistics::View;

/// Each Argon2 check takes tens of milliseconds, so only administrators are tested for these.
const DEFAULT_PASSWORDS: [&str; 4] = ["guest", "admin", "password", "changeme"];
const EXAMPLES_MAX: usize = 3;

pub(super) fn check(view: &View, findings: &mut Findings) {
    let mut groups = Groups::default();
    check_users(&view.topology, findings, &mut groups);
    check_switches(&view.topology, findings);
    check_overlaps(&view.topology, &mut groups);
    check_queues(&view.topology, &mut groups);
    check_clients(view, &mut groups);
    for ((_, subject), group) in groups.0 {
        let more = if group.count > EXAMPLES_MAX {
            " and others"
        } else {
            ""
        };
        let (count, examples) = (group.count, group.examples.join(", "));
        findings.add(
            group.check,
            subject,
            format!("{count} {}: {examples}{more}", group.text),
        );
    }
}

/// Combines the objects of one subject into one finding, because there can be millions.
#[derive(Default)]
struct Groups<'a>(BTreeMap<(&'static str, &'a str), Group>);

struct Group {
    check: &'static Check,
    text: &'static str,
    count: usize,
    examples: Vec<String>,
}

impl<'a> Groups<'a> {
    fn add(&mut self, check: &'static Check, subject: &'a str, text: &'static str, name: &[u8]) {
        let group = self.0.entry((check.name, subject)).or_insert(Group {
            check,
            text,
            count: 0,
            examples: Vec::new(),
        });
        group.count += 1;
        if group.count <= EXAMPLES_MAX {
            group
                .examples
                .push(format!("'{}'", String::from_utf8_lossy(name)));
        }
    }
}

fn is_administrator(topology: &Topology, name: &str) -> bool {
    topology
        .user(name)
        .is_some_and(|it| it.row.has_tag(ADMINISTRATOR))
}

fn check_users<'a>(topology: &'a Topology, findings: &mut Findings, groups: &mut Groups<'a>) {
    for user in topology.users() {
        let (name, row) = (&*user.name, &user.row);
        if name == "guest" {
            findings.add(checks::GUEST_USER, name, "the default user exists");
            continue;
        }
        let is_password = |text: &str| password::check(row, text.as_bytes()).is_ok();
        if row.has_tag(ADMINISTRATOR)
            && DEFAULT_PASSWORDS.into_iter().chain([name]).any(is_password)
        {
            let message = "the administrator's password is its name or a well-known default";
            findings.add(checks::WEAK_PASSWORD, name, message);
        }
        if !row.password_hash.is_empty() && !password::is_costly(row.algorithm) {
            let message = "the password's hash is quick to crack if a backup or an export leaks";
            findings.add(checks::PASSWORD_HASH, name, message);
        }
    }
    let matches_all = |it: &str| [".*", "^.*", ".*$", "^.*$", ".+", "^.+$", ".", "^"].contains(&it);
    for (user, vhost, grants) in topology.all_grants() {
        let may_delete_all = grants
            .permission()
            .is_some_and(|it| matches_all(&it.row.configure));
        if may_delete_all && !is_administrator(topology, user) {
            let text = "vhost(s) in which the user may delete every queue and exchange";
            groups.add(checks::BROAD_PERMISSIONS, user, text, vhost.as_bytes());
        }
    }
}

/// A pattern such as `^{username}\.` gives `bob` the topics of `bob.smith`.
fn check_overlaps<'a>(topology: &'a Topology, groups: &mut Groups<'a>) {
    let has_variable = |it: &TopicPermission| {
        it.row.read.contains("{username}") || it.row.write.contains("{username}")
    };
    for (user, vhost, grants) in topology.all_grants() {
        for (at, _) in user.match_indices('.') {
            let Some(shorter) = topology.grants(&user[..at], vhost) else {
                continue;
            };
            if grants.topics().any(|(exchange, it)| {
                has_variable(it) && shorter.topic(exchange).is_some_and(|it| has_variable(it))
            }) {
                let text = "user(s) whose {username} in topic permissions also covers this user";
                groups.add(checks::TOPIC_OVERLAP, user, text, &user.as_bytes()[..at]);
            }
        }
    }
}

fn check_switches(topology: &Topology, findings: &mut Findings) {
    for check in OptionalCheck::ALL {
        let risk = match check {
            OptionalCheck::SharedGroups => {
                "an MQTT client can join any shared subscription's group, and take its messages"
            }
            OptionalCheck::DottedVariables => {
                "the client identifier or claim 'bob.inbox' gives access to topics of 'bob'"
            }
        };
        if !topology.enforces(check) {
            let message = format!("the check is off, so {risk}");
            findings.add(checks::OPTIONAL_CHECK, check.parameter(), message);
        }
    }
}

fn check_queues<'a>(topology: &'a Topology, groups: &mut Groups<'a>) {
    for queue in topology.queues() {
        let mut add = |check, text| groups.add(check, &queue.vhost, text, &queue.name);
        // Exclusive and auto-delete queues are meant to be temporary.
        if queue.is_own() || queue.row.is_exclusive() || queue.row.auto_delete {
            continue;
        }
        if !queue.row.durable {
            add(checks::TRANSIENT_QUEUE, "queue(s) are lost with their node");
            continue;
        }
        let options = topology.options(queue);
        if options.delivery_limit.is_some() && options.dead_letters.is_none() {
            add(
                checks::DEAD_LETTER,
                "queue(s) discard messages that keep failing",
            );
        }
        let has_retention = options.stream.is_some_and(|it| it != Default::default());
        if options.max_length.is_none() && options.max_length_bytes.is_none() && !has_retention {
            add(checks::LENGTH_LIMIT, "queue(s) can fill the disks");
        }
    }
}

fn check_clients<'a>(view: &'a View, groups: &mut Groups<'a>) {
    for (_, connection) in view.connections() {
        let (user, channels) = (&connection.user, &connection.channels);
        let mut add = |check, text| groups.add(check, user, text, connection.name.as_bytes());
        if connection.realm.is_none() && is_administrator(&view.topology, user) {
            add(
                checks::ADMINISTRATOR_CLIENT,
                "connection(s) use an administrator",
            );
        }
        // MQTT and STOMP request a confirm per message, and devices have only one connection.
        let is_amqp = connection.other_protocol.is_none();
        let publishers = || {
            channels
                .iter()
                .filter(move |it| is_amqp && it.traffic()[Count::Publish] > 0)
        };
        if publishers().any(|it| !it.confirm && !it.transactional) {
            add(
                checks::PUBLISHER_CONFIRMS,
                "connection(s) publish without confirms",
            );
        }
        let consumers = || channels.iter().flat_map(|it| it.consumers.iter());
        let is_kept = |id| {
            view.topology
                .queue(QueueId(id))
                // A stream keeps its messages, and its own protocol has no acknowledgements.
                .is_some_and(|it| it.is_kept() && it.row.kind != QueueKind::Stream)
        };
        if consumers().any(|it| it.auto_ack && is_kept(it.queue)) {
            add(
                checks::AUTO_ACK,
                "connection(s) consume durable queues without acknowledgements",
            );
        }
        if publishers().next().is_some() && consumers().any(|it| !it.auto_ack) {
            add(
                checks::SHARED_CONNECTION,
                "connection(s) both publish and consume",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::definitions::{InitialVersion, ParameterKey, ParameterRow, RowStore};
    use warren_cluster_core::rows::{Change, Version};

    use super::*;

    /// The optional checks that the doctor advises for a cluster with this one parameter.
    fn advised(key: ParameterKey<'_>, row: &ParameterRow) -> Vec<String> {
        let (mut topology, mut findings) = (Topology::new(0), Findings(Vec::new()));
        let change = Change {
            row: key.encode(),
            value: Some(row.encode()),
            version: Version(1),
        };
        topology.apply(RowStore::Replicated, &[change]).unwrap();
        check_switches(&topology, &mut findings);
        findings.0.into_iter().map(|it| it.subject).collect()
    }

    #[test]
    fn optional_check_is_advised_on_an_upgraded_cluster_until_it_is_on() {
        let [groups, dots] = OptionalCheck::ALL.map(OptionalCheck::parameter);
        let switch = |is_on| advised(ParameterKey::global(groups), &ParameterRow::new(is_on));
        assert_eq!(switch(false), [groups, dots]);
        assert_eq!(switch(true), [dots]);
        assert!(advised(InitialVersion::KEY, &InitialVersion(5).to_row()).is_empty());
    }
}
