//! Tests that imports start shovels and federation links last.

use serde_json::{Value, json};
use warren_cluster_core::rows::Write;

use super::*;
use crate::definitions::links::Component;
use crate::definitions::{LinkKey, LinkState, PolicyKind, kind};

const OMIT: PlanOptions<'_> = PlanOptions {
    links: Links::Omit,
    ..OPTIONS
};
const ONLY: PlanOptions<'_> = PlanOptions {
    links: Links::Only,
    ..OPTIONS
};

fn file(sections: &[(&str, Value)]) -> Definitions {
    let mut all = json!({ "vhosts": [{ "name": "a" }, { "name": "b" }] });
    for (section, item) in sections {
        let mut items = all[section].as_array().cloned().unwrap_or_default();
        items.push(item.clone());
        all[section] = items.into();
    }
    read(&all.to_string())
}

fn world(sections: &[(&str, Value)]) -> World {
    let mut world = World::new();
    assert!(world.import(&file(sections), &OPTIONS).is_whole());
    world
}

/// A shovel in vhost `a` that fills a queue in vhost `b`.
fn shovel() -> (&'static str, Value) {
    let value = json!({ "src-uri": "amqp://app:secret@old", "src-queue": "out",
        "dest-uri": "amqp:///b", "dest-queue": "q" });
    let item = json!({ "vhost": "a", "component": "shovel", "name": "s", "value": value });
    ("parameters", item)
}

fn upstream(name: &str) -> (&'static str, Value) {
    let item = json!({ "vhost": "b", "component": "federation-upstream", "name": name,
        "value": { "uri": "amqp://app:secret@old" } });
    ("parameters", item)
}

fn policy(name: &str) -> (&'static str, Value) {
    let item = json!({ "vhost": "b", "name": name, "pattern": "^x$",
        "definition": { "federation-upstream-set": "all", "alternate-exchange": "lost" } });
    ("policies", item)
}

/// The exchange `x` in vhost `b`, and a queue that is bound to it.
fn routing() -> [(&'static str, Value); 3] {
    let exchange = json!({ "vhost": "b", "name": "x", "type": "fanout" });
    let queue = json!({ "vhost": "b", "name": "q", "durable": true });
    let binding = json!({ "vhost": "b", "source": "x", "destination": "q",
        "destination_type": "queue", "routing_key": "" });
    [
        ("exchanges", exchange),
        ("queues", queue),
        ("bindings", binding),
    ]
}

fn with_routing(sections: &[(&'static str, Value)]) -> Definitions {
    file(&[sections, &routing()].concat())
}

/// The kinds of the rows in each transaction that may start a link. These must be the last ones.
fn link_steps(plan: &Plan) -> Vec<Vec<u8>> {
    let last = plan.transactions.iter().skip_while(|it| !it.starts_links);
    let kind = |write: &Write| match write {
        Write::Put { row, .. } | Write::Delete { row } => row.kind,
        Write::Leap(_) => panic!("an import writes only rows"),
    };
    Vec::from_iter(last.map(|planned| {
        assert!(planned.starts_links);
        planned.transaction.writes.iter().map(kind).collect()
    }))
}

#[test]
fn link_parameters_are_written_after_the_contents_of_all_vhosts() {
    let all = with_routing(&[shovel(), upstream("up"), policy("p")]);
    let plan = world(&[]).import(&all, &OPTIONS);
    assert_eq!(link_steps(&plan), [[kind::PARAMETER], [kind::PARAMETER]]);
    assert_eq!(
        plan.links.lines(),
        [
            "shovel 's' in vhost 'a', from queue 'out' at amqp://old:5672 to this cluster",
            "federation-upstream 'up' in vhost 'b', from amqp://old:5672",
        ]
    );
}

#[test]
fn policy_that_selects_an_existing_upstream_is_written_last() {
    let plan = world(&[upstream("up")]).import(&with_routing(&[policy("p")]), &OPTIONS);
    assert_eq!(link_steps(&plan), [[kind::POLICY]]);
    assert_eq!(plan.links.lines(), ["federation policy 'p' in vhost 'b'"]);
}

#[test]
fn exchange_that_an_existing_policy_federates_is_created_together_with_its_bindings() {
    let plan = world(&[upstream("up"), policy("p")]).import(&with_routing(&[]), &OPTIONS);
    assert_eq!(link_steps(&plan), [[kind::EXCHANGE, kind::BINDING]]);
}

#[test]
fn omitting_the_links_and_adding_them_later_equals_one_import() {
    let all = with_routing(&[shovel(), upstream("up"), policy("p")]);
    for before in [&[][..], &[upstream("up")], &[upstream("up"), policy("old")]] {
        let (mut once, mut twice) = (world(before), world(before));
        let whole = once.import(&all, &OPTIONS);
        let first = twice.import(&all, &OMIT);
        assert_eq!((&first.links, first.omitted_links), (&whole.links, 2));
        let parameters = twice.topology.vhosts().map(|it| it.link_parameters());
        let parameters = parameters.flat_map(|it| it.iter()).count();
        assert_eq!(parameters, before.len().min(1));
        let second = twice.import(&all, &ONLY);
        assert_eq!(link_steps(&second).len(), second.transactions.len());
        assert_same(&twice.export(Scope::Cluster), &once.export(Scope::Cluster));
    }
}

#[test]
fn omitted_federation_policy_applies_its_other_keys_unless_it_could_override_a_running_link() {
    let stored = |before: &[(&str, Value)]| {
        let mut world = world(before);
        world.import(&with_routing(&[policy("p")]), &OMIT);
        let vhost = world.topology.vhost("b").expect("exists");
        let policy = vhost.policies().get(PolicyKind::User, "p");
        policy.map(|it| crate::interchange::table_to_json(&it.row.definition))
    };
    let placeholder = json!({ "alternate-exchange": "lost", "federation-upstream-pattern": "^$" });
    assert_eq!(stored(&[upstream("up")]), Some(placeholder));
    assert_eq!(stored(&[upstream("up"), policy("old")]), None);
}

#[test]
fn pruned_upstream_and_policy_are_deleted_only_after_their_successors_exist() {
    let mut world = world(&[shovel(), upstream("old"), policy("old")]);
    let plan = world.plan(&file(&[upstream("new"), policy("new")]), &PRUNE);
    assert_eq!(link_steps(&plan).len(), 2);
    for planned in &plan.transactions {
        world.commit(planned.store, &planned.transaction);
        let vhost = world.topology.vhost("b").expect("exists");
        assert!(vhost.link_parameters().of(Component::Upstream).count() > 0);
        assert!(vhost.policies().iter().count() > 0);
    }
    assert_eq!(plan.count(Action::Delete), 3);
}

#[test]
fn links_of_a_blocked_or_missing_vhost_are_not_started() {
    let broken = json!({ "vhost": "b", "name": "y", "type": "unknown" });
    let all = file(&[upstream("up"), ("exchanges", broken)]);
    let strict = world(&[]).plan(&all, &STRICT);
    assert!(link_steps(&strict).is_empty() && strict.links.lines().is_empty());
    let empty = World::new();
    let plan = empty.plan(&all, &ONLY);
    assert_eq!(plan.transactions, []);
    assert_eq!(blocked(&plan), ["vhost 'b': vhost 'b' not found"]);
}

#[test]
fn state_of_a_link_is_restored_with_the_link_but_never_replaces_a_newer_one() {
    let with_state = |queue: &str| {
        let state = LinkState {
            queue: Some(queue.to_owned()),
            source_cluster: Some("eu".to_owned()),
            ..LinkState::default()
        };
        let mut all = file(&[shovel()]);
        let contents = all.contents.get_mut("a").expect("has the shovel");
        contents.link_states = [(LinkKey::of_shovel("a", "s").id, state)].into();
        all
    };
    let mut world = world(&[]);
    world.import(&with_state("new"), &OMIT);
    assert_eq!(world.topology.link_states().count(), 0);
    let plan = world.import(&with_state("new"), &ONLY);
    assert_eq!(link_steps(&plan), [[kind::LINK_STATE, kind::PARAMETER]]);
    let named = "takes over the upstream queue 'new' of cluster 'eu'";
    assert!(plan.links.lines()[0].ends_with(named));
    let plan = world.import(&with_state("old"), &OPTIONS);
    assert_eq!(plan.transactions, []);
    assert!(plan.notes.lines()[0].contains("leave behind the upstream queue 'old'"));
}
