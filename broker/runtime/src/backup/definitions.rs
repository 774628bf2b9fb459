//! Reads the definitions that a restore imports, and adds the warnings that an operator needs.

use std::sync::Arc;

use warren_broker_core::definitions::links::{Component, Shovel, ShovelSource, Upstream};
use warren_broker_core::definitions::{PolicyKind, PolicyRow};
use warren_broker_core::interchange::plan::{Links, brokers, federates};
use warren_broker_core::interchange::{Definitions, Notes, Origin, parse};
use warren_broker_core::printable::printable;
use warren_broker_core::topology::Topology;
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::Time;

use super::{Backups, Error, Info, Selection, link_states, peers};
use crate::background;
use crate::import::{ImportOptions, LaterParts};

/// Interprets the two options of a restore request that select links.
pub fn links_to_restore(without_links: bool, links_only: bool) -> Result<Links, Error> {
    match (without_links, links_only) {
        (false, false) => Ok(Links::Last),
        (true, false) => Ok(Links::Omit),
        (false, true) => Ok(Links::Only),
        (true, true) => Err(Error::Invalid(
            "set only one of `without_links` and `links_only`".to_owned(),
        )),
    }
}

/// The selected definitions of a backup on any node. With `resubscribe`, every MQTT session gets
/// the subscriptions of the backup. So does a session that is selected by name.
pub fn definitions_to_restore<'a>(
    backups: &'a Backups,
    name: &'a str,
    selection: &'a Selection,
    options: ImportOptions,
    resubscribe: bool,
) -> BoxFuture<'a, Result<(Definitions, LaterParts), Error>> {
    Box::pin(async move {
        let (info, all, later) = read(backups, name, selection, options).await?;
        let mut selected = selection.apply(all, options.prune, &backups.broker.topology())?;
        if !later.parts.is_empty() {
            refuse_early_links(&selected, &backups.broker.topology())?;
        }
        if !resubscribe && selection.queue.is_none() && options.links != Links::Only {
            selected.origin = Some(Origin::Backup(Time(info.created_ms)));
        }
        // These notes come first, because the list has a limit.
        let (mut notes, cluster) = (Notes::default(), backups.broker.cluster_name());
        let warning = info.warning.map(|it| it.describe(name));
        let mut abandoned = Vec::new();
        if info.has_link_states {
            let states = peers::link_states(backups, name).await?;
            link_states::attach(&backups.broker, &info, states, &mut selected).await?;
        } else {
            abandoned = abandoned_queues(&selected, &info.cluster_name, &cluster);
        }
        warning
            .into_iter()
            .chain(abandoned)
            .for_each(|it| notes.push(it));
        if options.links != Links::Only {
            notes.append(&selected.notes);
        }
        selected.notes = notes;
        Ok((selected, later))
    })
}

async fn read(
    backups: &Backups,
    name: &str,
    selection: &Selection,
    options: ImportOptions,
) -> Result<(Info, Definitions, LaterParts), Error> {
    let Some((info, file)) = backups.find_large(name).await? else {
        let (info, file) = peers::read(backups, name).await?;
        let all = background::spawn(move || parse(&file, None)).await?;
        let all = all.map_err(|error| Error::damaged(name, error.to_string()))?;
        return Ok((info, all, LaterParts::default()));
    };
    let is_one_part = selection.queue.is_some() || options.links == Links::Only;
    if options.prune || (options.dry_run && !is_one_part) {
        let option = if options.prune { "prune" } else { "dry_run" };
        return Err(Error::Invalid(format!(
            "{name} is so large that it is restored in parts; repeat the command without `{option}`"
        )));
    }
    let selection = selection.clone();
    let present = Arc::clone(&backups.broker.topology());
    let directory = backups.broker.config().data_dir.clone();
    let spare = backups.spare_disk_bytes();
    let split = move || match is_one_part {
        true => file
            .first_part(&selection)
            .map(|it| (it, LaterParts::default())),
        false => file.split(selection.vhost.as_deref(), &present, &directory, spare),
    };
    let (first, later) = background::spawn(split).await??;
    Ok((info, first, later))
}

/// An existing policy federates a new exchange at once, but its bindings come in later parts.
fn refuse_early_links(first: &Definitions, present: &Topology) -> Result<(), Error> {
    for (name, contents) in &first.contents {
        let vhost = present.vhost(name);
        let vhost = vhost.filter(|it| {
            it.link_parameters()
                .of(Component::Upstream)
                .next()
                .is_some()
        });
        let Some(vhost) = vhost else {
            continue;
        };
        for exchange in contents.exchanges.keys() {
            let bytes = exchange.as_bytes();
            let takes = |it: &PolicyRow| it.apply_to.takes_exchanges();
            let policy = vhost.policies().find(PolicyKind::User, bytes, takes);
            if vhost.exchange(bytes).is_none() && policy.is_some_and(|it| federates(&it.row)) {
                return Err(Error::Invalid(printable(&format!(
                    "a policy would federate exchange '{exchange}' in vhost '{name}' before its \
                     bindings are restored, which drops messages; exclude it from the policy first"
                ))));
            }
        }
    }
    Ok(())
}

/// Names the queues on other brokers that the links of a backup from version 0.3 leave behind. Such
/// a backup has no link states, so its links derive the names of their queues from the cluster's.
fn abandoned_queues(definitions: &Definitions, old: &str, new: &str) -> Vec<String> {
    let mut notes = Vec::new();
    if old.is_empty() || old == new {
        return notes;
    }
    for (vhost, contents) in &definitions.contents {
        let mut policies = contents.policies.values();
        let federates_exchanges = policies.any(|it| it.apply_to.takes_exchanges() && federates(it));
        for ((component, name), row) in &contents.link_parameters {
            let found = match component {
                Component::Upstream if federates_exchanges => {
                    let upstream = Upstream::parse(row, None).ok();
                    upstream.map(|it| (format!("federation: EXCHANGE -> {old}"), it.uris))
                }
                Component::Shovel => Shovel::parse(row).ok().and_then(|it| match it.source {
                    ShovelSource::Exchange { name: exchange, .. } => {
                        let queue = format!("shovel: {exchange} -> {old}:{vhost}:{name}");
                        Some((queue, it.source_uris))
                    }
                    ShovelSource::Queue(_) | ShovelSource::Address { .. } => None,
                }),
                Component::Upstream | Component::UpstreamSet => None,
            };
            notes.extend(found.map(|(queue, uris)| {
                printable(&format!(
                    "{} '{name}' in vhost '{vhost}' leaves behind the upstream queue '{queue}' at \
                     {}, which keeps its messages and keeps growing",
                    component.name(),
                    brokers(&uris)
                ))
            }));
        }
    }
    if !notes.is_empty() {
        let advice = format!(
            "upstream queues are named after the cluster, which was '{old}' and is now '{new}'; to \
             take them over, run `warren parameter set cluster_name '{}'` before their links \
             start, or delete those links and then restore with --links-only",
            serde_json::Value::from(old)
                .to_string()
                .replace('\'', "\\u0027")
        );
        notes.insert(0, printable(&advice));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"{
        "policies": [{"vhost": "/", "name": "p", "pattern": "^events$", "apply-to": "exchanges",
            "definition": {"federation-upstream": "up"}}],
        "parameters": [
            {"vhost": "/", "component": "federation-upstream", "name": "up",
                "value": {"uri": "amqp://app:secret@eu"}},
            {"vhost": "unused", "component": "federation-upstream", "name": "up",
                "value": {"uri": "amqp://eu"}},
            {"vhost": "/", "component": "shovel", "name": "copy", "value": {"src-uri": "amqp://us",
                "src-exchange": "logs", "dest-uri": "amqp://", "dest-queue": "logs"}},
            {"vhost": "/", "component": "shovel", "name": "move", "value": {"src-uri": "amqp://us",
                "src-queue": "orders", "dest-uri": "amqp://", "dest-queue": "orders"}}]
    }"#;

    #[test]
    fn restore_under_another_cluster_name_names_the_upstream_queues_that_it_leaves_behind() {
        let definitions = parse(FILE.as_bytes(), None).expect("parses");
        assert_eq!(abandoned_queues(&definitions, "shop", "shop"), [""; 0]);
        let notes = abandoned_queues(&definitions, "shop", "new");
        let expected = [
            r#"`warren parameter set cluster_name '"shop"'`"#,
            "'federation: EXCHANGE -> shop' at amqp://eu:5672,",
            "'shovel: logs -> shop:/:copy' at amqp://us:5672,",
        ];
        assert_eq!(notes.len(), expected.len(), "{notes:?}");
        for (note, expected) in notes.iter().zip(expected) {
            assert!(note.contains(expected), "{note}");
        }
    }
}
