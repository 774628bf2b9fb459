//! Tests the import of unmodified files exported by RabbitMQ 3.10.

use super::*;

const CLUSTER: &str = include_str!("../../testdata/rabbitmq-3.10-cluster.json");
const VHOST: &str = include_str!("../../testdata/rabbitmq-3.10-vhost.json");
const UNSUPPORTED: &str = include_str!("../../testdata/rabbitmq-3.10-unsupported.json");

#[test]
fn imported_cluster_file_equals_its_export() {
    let file = read(CLUSTER);
    assert_eq!(file.users.len(), 5);
    assert_eq!(file.vhosts.len(), 3);
    assert_eq!(file.permissions.len(), 6);
    let mut world = World::new();
    let plan = world.import(&file, &OPTIONS);
    assert_eq!(plan.blocked, []);
    assert_eq!(plan.count(Action::Create), file.len());
    assert_eq!(plan.entries.len(), file.len());
    assert_eq!(
        plan.transactions.len(),
        4,
        "the vhosts, the contents of two of them, and the users"
    );
    assert!(plan.notes.lines().is_empty() && plan.is_whole());
    let exported = world.export(Scope::Cluster);
    assert_same(&file, &exported);
    assert_same(&exported, &file);
    // Warren's own export gives the same result in an empty broker.
    let mut other = World::new();
    other.import(&exported, &OPTIONS);
    assert_eq!(other.export(Scope::Cluster), exported);
    // Pruning finds nothing to prune.
    let pruned = world.plan(&file, &PRUNE);
    assert_eq!(shown(&pruned), Vec::<String>::new());
}

#[test]
fn imported_queues_keep_their_declared_properties() {
    let mut world = World::new();
    world.import(&read(CLUSTER), &OPTIONS);
    let vhost = world.topology.vhost("shop").expect("it was made");
    let name = "Zürich 東京 🐇 \"quoted\" \\ /slash";
    assert!(vhost.queue(name.as_bytes()).is_some());
    let kind = |name: &str| {
        vhost
            .queue(name.as_bytes())
            .expect("it was made")
            .row
            .kind
            .name()
    };
    assert_eq!(kind("quorum"), "quorum");
    assert_eq!(kind("plain"), "classic");
    let shards: BTreeSet<u32> = vhost.queues().map(|queue| queue.row.shard.0).collect();
    assert!(shards.iter().all(|shard| (1..=4).contains(shard)));
    assert!(shards.len() > 1, "{shards:?}");
    assert_eq!(vhost.row().description, "Orders & invoices");
}

#[test]
fn single_vhost_file_imports_into_another_vhost() {
    let mut world = World::with(r#"{"vhosts":[{"name":"elsewhere"}]}"#);
    let file = parse(VHOST.as_bytes(), Some("elsewhere")).expect("the file is right");
    let plan = world.import(&file, &OPTIONS);
    assert_eq!(plan.count(Action::Create), file.len());
    assert_same(&file, &world.export(Scope::Vhost("elsewhere")));
    let vhost = world.topology.vhost("elsewhere").expect("it was made");
    assert!(vhost.exchange(b"inner").expect("it was made").row.internal);
    // RabbitMQ's cluster exports omit internal exchanges, and Warren's can do so too.
    let options = ExportOptions {
        internal_exchanges: false,
        ..export_options(Scope::Vhost("elsewhere"))
    };
    let without = Definitions::of_topology(&world.topology, &options).expect("it can be read");
    let missing: Vec<_> = diff(&file, &without)
        .into_iter()
        .map(|found| found.name)
        .collect();
    assert_eq!(missing, ["inner", "'inner' -> queue 'plain' with key 'x'"]);
    let plan = World::new().plan(&file, &OPTIONS);
    assert_eq!(
        blocked(&plan),
        ["vhost 'elsewhere': vhost 'elsewhere' not found"]
    );
    assert_eq!(plan.transactions, []);
}

#[test]
fn unsupported_objects_are_reported_and_skipped() {
    let file = UNSUPPORTED.replace("\"max-connections\":5", "\"max-ports\":5");
    let file = read(&file);
    let mut world = World::with(CLUSTER);
    let before = world.export(Scope::Cluster);
    let plan = world.plan(&file, &STRICT);
    let hint = ", and the file does not define it (RabbitMQ does not export internal exchanges)";
    let expected = [
        "unsupported user limit 'bob/max-ports': unknown limit name",
        "create topic permission 'bob/shop/amq.topic'",
        "create vhost limit 'shop'",
        "create global parameter 'site'",
        &format!(
            "conflict binding 'inner' -> queue 'plain' with key 'x' in vhost '/': no exchange \
             'inner' in vhost '/'{hint}"
        ),
        "create policy 'ttl' in vhost 'shop'",
        "create operator policy 'cap' in vhost 'shop'",
        "create queue 'dead' in vhost 'shop'",
        "create queue 'stream' in vhost 'shop'",
        "create queue 'transient' in vhost 'shop'",
        &format!(
            "conflict binding 'inner' -> queue 'plain' with key 'x' in vhost 'shop': no exchange \
             'inner' in vhost 'shop'{hint}"
        ),
    ];
    assert_eq!(shown(&plan), expected);
    assert_eq!(
        blocked(&plan),
        [
            "users, vhosts and permissions: 1 unsupported",
            "vhost '/': 1 in conflict",
            "vhost 'shop': 1 in conflict",
        ]
    );
    assert_eq!(plan.transactions, []);
    world.apply(&plan);
    assert_eq!(world.export(Scope::Cluster), before);
    assert!(!plan.is_whole());
    // Without `strict`, the rest of each unit is imported.
    let plan = World::new().import(&file, &OPTIONS);
    assert_eq!(
        blocked(&plan),
        [
            "1 of users, vhosts and permissions: 1 unsupported",
            "1 object in vhost '/': 1 in conflict",
            "1 object in vhost 'shop': 1 in conflict",
        ]
    );
}
