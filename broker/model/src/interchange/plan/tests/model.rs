//! Property tests with random definitions: export and import round-trip, and an import with pruning
//! always results in the file's contents.

use std::collections::BTreeMap;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use warren_protocol::ShortString;
use warren_protocol::table::{FieldTable, FieldValue};

use super::*;
use crate::definitions::{
    ApplyTo, DestinationKind, HashingAlgorithm, PermissionRow, PolicyKind, PolicyRow, VhostRow,
};
use crate::interchange::{
    BindingDefinition, Contents, ExchangeDefinition, QueueDefinition, Secret, UserDefinition,
    normalized,
};

/// The names of generated objects. There are few, so that files overlap, and some need escaping.
const NAMES: [&str; 4] = ["a", "ü\"\\/\t", "東京 🐇", "{}[],:"];
const KINDS: [&str; 4] = ["direct", "fanout", "topic", "headers"];

fn name() -> impl Strategy<Value = String> {
    prop::sample::select(NAMES.as_slice()).prop_map(str::to_owned)
}

fn value() -> impl Strategy<Value = FieldValue> {
    let scalar = prop_oneof![
        any::<bool>().prop_map(FieldValue::Bool),
        any::<i8>().prop_map(FieldValue::Byte),
        any::<i32>().prop_map(FieldValue::SignedInt),
        any::<i64>().prop_map(FieldValue::Long),
        any::<f32>().prop_map(FieldValue::Float),
        any::<f64>().prop_map(FieldValue::Double),
        any::<u64>().prop_map(FieldValue::Timestamp),
        ".{0,8}".prop_map(FieldValue::from),
        vec(any::<u8>(), 0..6).prop_map(FieldValue::Binary),
        Just(FieldValue::Void),
    ];
    scalar.prop_recursive(3, 12, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(FieldValue::Array),
            fields(inner).prop_map(FieldValue::Table),
        ]
    })
}

fn fields(values: impl Strategy<Value = FieldValue>) -> impl Strategy<Value = FieldTable> {
    let field = ("y-[a-z]{1,3}", values).prop_map(|(name, value)| {
        let name = ShortString::try_from(name.as_str()).expect("it is short");
        (name, value)
    });
    vec(field, 0..3).prop_map(FieldTable)
}

fn arguments() -> impl Strategy<Value = FieldTable> {
    fields(value()).prop_map(|table| normalized(&table))
}

fn policy_kind() -> impl Strategy<Value = PolicyKind> {
    prop::sample::select(vec![PolicyKind::User, PolicyKind::Operator])
}

fn policy() -> impl Strategy<Value = PolicyRow> {
    let pattern = prop::sample::select(vec!["", "^a", "東"]);
    (pattern, -3i64..3, 0i64..3).prop_map(|(pattern, priority, length)| PolicyRow {
        pattern: pattern.to_owned(),
        apply_to: ApplyTo::Queues,
        priority,
        definition: FieldTable::new().with("max-length", length),
    })
}

fn contents() -> impl Strategy<Value = Contents> {
    let exchange = (0..KINDS.len(), any::<bool>(), any::<bool>(), arguments());
    let exchange =
        exchange.prop_map(
            |(kind, auto_delete, internal, arguments)| ExchangeDefinition {
                kind: KINDS[kind].to_owned(),
                durable: true,
                auto_delete,
                internal,
                arguments,
            },
        );
    let queue = (any::<bool>(), any::<bool>(), arguments());
    let queue = queue.prop_map(|(quorum, auto_delete, arguments)| QueueDefinition {
        kind: Some(if quorum { "quorum" } else { "classic" }.to_owned()),
        durable: true,
        auto_delete: auto_delete && !quorum,
        arguments,
    });
    let ends = (any::<usize>(), any::<usize>(), any::<bool>());
    let binding = (ends, ".{0,8}", arguments());
    let exchanges = btree_map(name(), exchange, 0..4);
    let queues = btree_map(name(), queue, 0..4);
    let policies = btree_map((policy_kind(), name()), policy(), 0..3);
    let all = (exchanges, queues, vec(binding, 0..6), policies);
    all.prop_map(|(exchanges, queues, bindings, policies)| {
        let mut contents = Contents {
            link_states: Default::default(),
            sessions_in_use: Default::default(),
            exchanges,
            queues,
            bindings: BTreeMap::new(),
            policies,
            link_parameters: BTreeMap::new(),
        };
        for ((source, destination, to_exchange), routing_key, arguments) in bindings {
            let sources: Vec<_> = contents.exchanges.keys().cloned().collect();
            let queues: Vec<_> = contents.queues.keys().cloned().collect();
            let (kind, destinations) = match to_exchange {
                true => (DestinationKind::Exchange, &sources),
                false => (DestinationKind::Queue, &queues),
            };
            if sources.is_empty() || destinations.is_empty() {
                continue;
            }
            let binding = BindingDefinition {
                source: sources[source % sources.len()].clone(),
                destination: destinations[destination % destinations.len()].clone(),
                destination_kind: kind,
                routing_key,
                arguments,
            };
            let key = binding.key("any").encode();
            contents.bindings.insert(key, binding);
        }
        contents
    })
}

fn definitions() -> impl Strategy<Value = Definitions> {
    let tags = || vec(name(), 0..3).prop_map(sorted);
    let user = (vec(any::<u8>(), 0..40), tags()).prop_map(|(hash, tags)| UserDefinition {
        limits: None,
        secret: Secret::Hash {
            algorithm: HashingAlgorithm::Sha512,
            hash,
        },
        tags,
    });
    let vhost = (".{0,8}", tags(), any::<bool>());
    let vhost = vhost.prop_map(|(description, tags, quorum)| VhostRow {
        description,
        tags,
        default_queue_type: if quorum { "quorum" } else { "" }.to_owned(),
        generation: 0,
    });
    let permission = (".{0,8}", ".{0,8}").prop_map(|(configure, write)| PermissionRow {
        configure,
        write,
        read: ".*".to_owned(),
    });
    let users = btree_map(name(), user, 0..4);
    let vhosts = btree_map(name(), (vhost, contents()), 1..4);
    (users, vhosts, permission).prop_map(|(users, vhosts, permission)| {
        let mut file = Definitions {
            sections: sections(),
            users,
            ..Definitions::default()
        };
        for (name, (row, contents)) in vhosts {
            for user in file.users.keys() {
                let key = (user.clone(), name.clone());
                file.permissions.insert(key, permission.clone());
            }
            file.contents
                .insert(name.clone(), in_vhost(&name, contents));
            file.vhosts.insert(name, row);
        }
        file.contents
            .retain(|_, contents| *contents != Contents::default());
        file
    })
}

/// Replaces commas, which separate tags, and tabs, which the parser trims.
fn sorted(tags: Vec<String>) -> Vec<String> {
    let plain = |tag: String| tag.replace([',', '\t'], "_");
    let mut tags: Vec<String> = tags.into_iter().map(plain).collect();
    tags.sort_unstable();
    tags.dedup();
    tags
}

/// The same bindings under the keys that they have in this vhost.
fn in_vhost(vhost: &str, mut contents: Contents) -> Contents {
    let bindings = std::mem::take(&mut contents.bindings).into_values();
    contents.bindings = bindings
        .map(|binding| (binding.key(vhost).encode(), binding))
        .collect();
    contents
}

fn sections() -> BTreeSet<Section> {
    let all = [
        Section::Users,
        Section::Vhosts,
        Section::Permissions,
        Section::TopicPermissions,
        Section::Parameters,
        Section::GlobalParameters,
        Section::Policies,
        Section::Exchanges,
        Section::Queues,
        Section::Bindings,
    ];
    all.into_iter().collect()
}

/// Without internal exchanges, which are not pruned.
fn without_internal(mut file: Definitions) -> Definitions {
    for contents in file.contents.values_mut() {
        for exchange in contents.exchanges.values_mut() {
            exchange.internal = false;
        }
    }
    file
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn export_equals_the_imported_file(file in definitions()) {
        let mut world = World::new();
        let plan = world.import(&file, &OPTIONS);
        prop_assert_eq!(&plan.blocked, &[]);
        prop_assert_eq!(plan.count(Action::Create), file.len());
        let exported = world.export(Scope::Cluster);
        prop_assert_eq!(diff(&file, &exported), []);
        prop_assert_eq!(&exported.sections, &file.sections);
        let mut other = World::new();
        other.import(&exported, &OPTIONS);
        prop_assert_eq!(other.export(Scope::Cluster), exported);
    }

    #[test]
    fn import_with_pruning_turns_any_definitions_into_the_file(
        before in definitions(),
        after in definitions(),
        strict in any::<bool>(),
    ) {
        let (before, after) = (without_internal(before), without_internal(after));
        let mut world = World::new();
        world.import(&before, &OPTIONS);
        let before = world.export(Scope::Cluster);
        let plan = world.import(&after, &PlanOptions { strict, ..PRUNE });
        let found = world.export(Scope::Cluster);
        let left = diff(&found, &after);
        if plan.is_whole() {
            // An existing object keeps the arguments that RabbitMQ does not compare.
            let kept = left.iter().all(|left| {
                use crate::interchange::diff::Change;
                matches!(&left.change, Change::Changed(fields)
                    if fields.iter().all(|field| field.starts_with("arguments: ")))
            });
            prop_assert!(kept, "{left:?}");
        }
        for blocked in &plan.blocked {
            prop_assert_eq!(blocked.objects.is_none(), strict);
            if let (Unit::Vhost(name), true) = (&blocked.unit, strict) {
                // A strict import leaves a vhost unchanged if it skips any of the vhost's objects.
                let at = |side: &Definitions| side.contents.get(&**name).cloned();
                prop_assert_eq!(at(&found), at(&before));
            }
        }
    }
}
