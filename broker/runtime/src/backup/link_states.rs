//! Saves the stored states of shovels and federation links, and prepares them for a restore.
//!
//! A state has a link's position in a source stream, and the name of its queue on another broker.
//! Definitions files cannot express either, so a backup has them in a file of its own.

use std::collections::BTreeMap;

use warren_broker_core::definitions::links::{Component, Shovel, ShovelSource};
use warren_broker_core::definitions::{LinkKey, LinkState, ParameterRow};
use warren_broker_core::interchange::Definitions;
use warren_broker_core::topology::{Queue, Topology};

use super::manifest::Manifest;
use super::messages::summary;
use super::read::Checked;
use super::{Backups, Error, Info};
use crate::broker::Broker;

pub(super) const LINK_STATES: &str = "links.json";

/// By vhost and link id.
pub(super) type LinkStates = BTreeMap<String, BTreeMap<u64, LinkState>>;

/// The contents of the file, if there are any states. They must be read before the backup's cut, so
/// that a position never passes a message that the backup lacks in the link's destination.
pub(super) fn encode(topology: &Topology) -> Option<Vec<u8>> {
    let mut states = LinkStates::new();
    // A static shovel belongs to one node, which a restore does not bring back.
    for (key, state) in topology.link_states().filter(|it| !it.1.is_static) {
        let of_vhost = states.entry(key.vhost.to_string()).or_default();
        of_vhost.insert(key.id, state.clone());
    }
    let encode = || serde_json::to_vec(&states).expect("it has only text and numbers");
    (!states.is_empty()).then(encode)
}

impl Backups {
    pub(super) async fn link_states(&self, name: &str, manifest: &Manifest) -> Checked<LinkStates> {
        if manifest.sum_of(LINK_STATES).is_err() {
            return Ok(Ok(LinkStates::new()));
        }
        let key = self.key_of(name, manifest)?;
        let file = self.listed_file((name, manifest), LINK_STATES, key).await?;
        let unreadable = |error| format!("{LINK_STATES} cannot be read: {error}");
        Ok(file.and_then(|it| serde_json::from_slice(&it).map_err(unreadable)))
    }

    pub(super) async fn read_link_states(&self, name: &str) -> Result<LinkStates, Error> {
        let states = match self.existing_manifest(name).await? {
            Ok(manifest) => self.link_states(name, &manifest).await?,
            Err(fault) => Err(fault),
        };
        states.map_err(|fault| Error::damaged(name, fault))
    }
}

/// Adds the states to the vhosts whose links are restored.
pub(super) async fn attach(
    broker: &Broker,
    backup: &Info,
    mut states: LinkStates,
    definitions: &mut Definitions,
) -> Result<(), Error> {
    let may_have_streams = backup.messages.is_some() || !backup.is_foreign;
    for (vhost, contents) in &mut definitions.contents {
        let states = states.remove(vhost);
        let Some(mut states) = states.filter(|_| !contents.link_parameters.is_empty()) else {
            continue;
        };
        for ((component, name), row) in &contents.link_parameters {
            // A position in a stream that has started again from offset 0 would skip messages.
            if *component == Component::Shovel
                && let Some(state) = states.get_mut(&LinkKey::of_shovel(vhost, name).id)
                && state.stream.is_some()
                && !(may_have_streams && has_source_messages(broker, row).await?)
            {
                state.position = None;
            }
        }
        contents.link_states = states;
    }
    Ok(())
}

/// Whether a shovel's source is a stream of this cluster that has ever had a message.
async fn has_source_messages(broker: &Broker, shovel: &ParameterRow) -> Result<bool, Error> {
    let stream = local_sources(&broker.topology(), shovel).pop();
    match stream {
        Some(stream) => Ok(summary(broker, &stream)
            .await?
            .is_some_and(|it| it.next > 0)),
        None => Ok(false),
    }
}

/// The existing queues of this cluster that a shovel's parameter names as its source.
pub(super) fn local_sources(topology: &Topology, shovel: &ParameterRow) -> Vec<Queue> {
    let Ok(shovel) = Shovel::parse(shovel) else {
        return Vec::new();
    };
    let (ShovelSource::Queue(name) | ShovelSource::Address { queue: name, .. }) = &shovel.source
    else {
        return Vec::new();
    };
    let local = shovel.source_uris.iter().filter(|it| it.address.is_none());
    let queues = local.filter_map(|it| topology.vhost(it.vhost())?.queue(name.as_bytes()));
    queues.cloned().collect()
}
