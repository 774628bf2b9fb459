//! Selects the part of a backup to restore: everything, one vhost or one queue.

use serde::{Deserialize, Serialize};
use warren_broker_core::definitions::DestinationKind;
use warren_broker_core::definitions::mqtt::{StoreLayout, StoreName, client_of};
use warren_broker_core::interchange::{Contents, Definitions, NAME_BYTES_MAX};
use warren_broker_core::topology::Topology;

use super::Error;

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Selection {
    pub vhost: Option<String>,
    pub queue: Option<String>,
    /// Another name for the queue.
    pub to: Option<String>,
}

impl Selection {
    /// An empty text counts as absent.
    pub fn new(vhost: &str, queue: &str, to: &str) -> Result<Self, Error> {
        let [vhost, queue, to] = [vhost, queue, to].map(|it| (!it.is_empty()).then(|| it.into()));
        let is_invalid = |it: &String| {
            it.len() > NAME_BYTES_MAX || it.contains(['\r', '\n']) || it.starts_with("amq.")
        };
        let cause = match (&vhost, &queue, &to) {
            (_, _, Some(to)) if is_invalid(to) => {
                "`to` must have at most 255 bytes and no line break, and not begin with `amq.`"
            }
            (_, Some(queue), _) if StoreName::parse(queue.as_bytes()).is_some() => {
                "`queue` cannot select an internal store of MQTT; restore its whole vhost"
            }
            (None, Some(_), _) => "`queue` needs `vhost`",
            (_, None, Some(_)) => "`to` needs `queue`",
            _ => return Ok(Self { vhost, queue, to }),
        };
        Err(Error::Invalid(cause.to_owned()))
    }

    pub fn is_all(&self) -> bool {
        self.vhost.is_none()
    }

    /// The name that a queue is restored under, or `None` if it is not selected.
    pub(super) fn target<'a>(&'a self, vhost: &str, queue: &'a str) -> Option<&'a str> {
        let allows = |wanted: &Option<String>, name| wanted.as_deref().is_none_or(|it| it == name);
        // A backup can have either layout.
        let has_session = |client| {
            let stores = StoreLayout::ALL.map(|it| Some(it.store_of(client)));
            stores.contains(&StoreName::parse(queue.as_bytes()))
        };
        match allows(&self.vhost, vhost) {
            true if allows(&self.queue, queue) => Some(self.to.as_deref().unwrap_or(queue)),
            true if self.client().is_some_and(has_session) => Some(queue),
            _ => None,
        }
    }

    /// The MQTT client whose queue is selected. Its session's record and will are then selected
    /// too, which are in a store. A copy under another name is no session.
    pub(super) fn client(&self) -> Option<&[u8]> {
        let queue = self.queue.as_ref()?;
        let keeps_name = self.to.as_ref().is_none_or(|it| it == queue);
        client_of(queue.as_bytes()).filter(|_| keeps_name)
    }

    /// The selected part of a backup's definitions.
    pub(super) fn apply(
        &self,
        mut all: Definitions,
        prune: bool,
        present: &Topology,
    ) -> Result<Definitions, Error> {
        if prune && !self.is_all() {
            let text = "`prune` needs the whole backup, because it deletes everything else";
            return Err(Error::Invalid(text.to_owned()));
        }
        let Some(vhost) = &self.vhost else {
            return Ok(all);
        };
        let row = all.vhosts.remove_entry(vhost);
        let row =
            row.ok_or_else(|| Error::Invalid(format!("the backup has no vhost '{vhost}'")))?;
        let mut contents = all.contents.remove(vhost).unwrap_or_default();
        let mut part = Definitions {
            is_own: all.is_own,
            sections: all.sections,
            ..Definitions::default()
        };
        if self.queue.is_none() || present.vhost(vhost).is_none() {
            part.vhosts.extend([row]);
        }
        if let Some(queue) = &self.queue {
            contents = self.only_queue(contents, queue).ok_or_else(|| {
                Error::Invalid(format!(
                    "the backup has no queue '{queue}' in vhost '{vhost}'"
                ))
            })?;
            let exists = |name: &[u8]| {
                present
                    .vhost(vhost)
                    .is_some_and(|it| it.exchange(name).is_some())
            };
            let mut arguments = contents.queues.values().map(|it| &it.arguments);
            let target = arguments.find_map(|it| it.get("x-dead-letter-exchange")?.as_long_str());
            if target.is_some_and(|it| !it.is_empty() && !exists(it)) {
                part.notes.push(format!(
                    "the dead-letter exchange of queue '{queue}' does not exist here, so its dead \
                     letters would be unroutable; restore the whole vhost to keep them"
                ));
            }
        } else {
            // Users belong to the whole cluster, so a vhost does not bring them along.
            let applies = |user: &str, of: &str| of == vhost && present.user(user).is_some();
            all.permissions.retain(|key, _| applies(&key.0, &key.1));
            all.topic_permissions
                .retain(|key, _| applies(&key.0, &key.1));
            (part.permissions, part.topic_permissions) = (all.permissions, all.topic_permissions);
            part.vhost_limits
                .extend(all.vhost_limits.remove_entry(vhost));
            part.protected.extend(all.protected.take(vhost));
        }
        part.contents.insert(vhost.clone(), contents);
        Ok(part)
    }

    /// A queue with its bindings and their exchanges. A copy under another name gets no bindings,
    /// because it would receive new messages.
    fn only_queue(&self, mut all: Contents, queue: &str) -> Option<Contents> {
        let name = self.to.as_deref().unwrap_or(queue).to_owned();
        let queues = [(name, all.queues.remove(queue)?)].into();
        all.bindings.retain(|_, it| {
            let leads_here =
                it.destination_kind == DestinationKind::Queue && it.destination == queue;
            leads_here && self.to.is_none()
        });
        let sources = all.bindings.values().map(|it| &it.source);
        Some(Contents {
            queues,
            exchanges: sources
                .filter_map(|it| all.exchanges.remove_entry(it))
                .collect(),
            bindings: all.bindings,
            ..Contents::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::interchange::parse;

    use super::*;

    const FILE: &str = r#"{
        "users": [{"name": "app", "password": "secret", "tags": []}],
        "vhosts": [{"name": "a"}, {"name": "b"}],
        "permissions": [{"user": "app", "vhost": "a", "configure": "", "write": "", "read": ""}],
        "exchanges": [{"vhost": "a", "name": "x", "type": "fanout", "durable": true},
            {"vhost": "a", "name": "y", "type": "fanout", "durable": true}],
        "queues": [{"vhost": "a", "name": "q", "durable": true},
            {"vhost": "a", "name": "r", "durable": true},
            {"vhost": "b", "name": "q", "durable": true}],
        "bindings": [{"vhost": "a", "source": "x", "destination": "q",
            "destination_type": "queue", "routing_key": ""}]
    }"#;

    fn select([vhost, queue, to]: [&str; 3], prune: bool) -> Result<Definitions, String> {
        let all = parse(FILE.as_bytes(), None).expect("parses");
        let selection = Selection::new(vhost, queue, to);
        let part = selection.and_then(|it| it.apply(all, prune, &Topology::new(1)));
        part.map_err(|error| error.to_string())
    }

    #[test]
    fn selection_keeps_only_its_vhost_or_its_queue_with_bindings() {
        let objects = |selection| select(selection, false).map(|it| it.len());
        assert_eq!(objects(["", "", ""]), Ok(10));
        assert_eq!(objects(["a", "", ""]), Ok(6));
        assert_eq!(objects(["a", "q", ""]), Ok(4));
        let copy = select(["a", "q", "copy"], false).expect("selects");
        assert!(copy.len() == 2 && copy.contents["a"].queues.contains_key("copy"));
    }

    #[test]
    fn selection_that_is_not_in_the_backup_or_would_prune_the_rest_is_refused() {
        for (selection, prune, cause) in [
            (["c", "", ""], false, "no vhost 'c'"),
            (["b", "r", ""], false, "no queue 'r' in vhost 'b'"),
            (["a", "amq.mqtt.retained", ""], false, "whole vhost"),
            (["", "q", ""], false, "needs `vhost`"),
            (["a", "", "copy"], false, "needs `queue`"),
            (["a", "q", "amq.held"], false, "not begin with"),
            (["a", "q", "a\nb"], false, "no line break"),
            (["a", "q", &"y".repeat(256)], false, "255 bytes"),
            (["a", "", ""], true, "needs the whole backup"),
        ] {
            let error = select(selection, prune).expect_err("is refused");
            assert!(error.contains(cause), "{error}");
        }
    }
}
