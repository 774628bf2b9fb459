//! Tests whether a plan treats each object as new, changed, unchanged or conflicting.

use bytes::Bytes;
use warren_cluster_core::rows::{Precondition, Write};
use warren_protocol::table::{FieldTable, FieldValue};

use super::*;
use crate::auth::password;
use crate::definitions::{
    BindingKey, DestinationKind, ExchangeKey, ExchangeKind, ExchangeRow, HashingAlgorithm,
    QueueKey, QueueKind, QueueRow, UserKey, VhostKey,
};

const PRESENT: &str = r#"{"vhosts":[{"name":"/"},{"name":"q","default_queue_type":"quorum"}],
    "users":[{"name":"guest","password":"guest","tags":"administrator"}],
    "permissions":[{"user":"guest","vhost":"/","configure":".*","write":".*","read":".*"}],
    "exchanges":[{"name":"e","vhost":"/","type":"topic"},{"name":"h","vhost":"/","type":"headers"}],
    "queues":[{"name":"c","vhost":"/"},{"name":"a","vhost":"/","auto_delete":true}],
    "bindings":[{"source":"e","vhost":"/","destination":"c","destination_type":"queue",
        "routing_key":"k"}]}"#;

/// Checks the plan for a file with this one item, when `PRESENT` is already imported.
#[track_caller]
fn assert_plan(section: &str, item: &str, expected: &[&str]) {
    let world = World::with(PRESENT);
    let file = read(&format!(r#"{{"{section}":[{item}]}}"#));
    let plan = world.plan(&file, &OPTIONS);
    assert_eq!(shown(&plan), expected, "{item}");
    let wrong = plan.entries.iter().any(|entry| entry.action.blocks());
    assert_eq!(plan.is_whole(), !wrong, "{item}");
    let changes = |entry: &Entry| matches!(entry.action, Action::Create | Action::Change);
    let any = plan.entries.iter().any(changes);
    assert_eq!(!plan.transactions.is_empty(), any, "{item}");
    let strict = world.plan(&file, &STRICT);
    assert_eq!(!strict.transactions.is_empty(), any && !wrong, "{item}");
}

const QUEUES: &[(&str, &[&str])] = &[
    (r#"{"name":"c","vhost":"/"}"#, &[]),
    (
        r#"{"name":"c","vhost":"/","type":"classic","arguments":{"x-unknown":1}}"#,
        &[],
    ),
    (
        r#"{"name":"n","vhost":"/"}"#,
        &["create queue 'n' in vhost '/'"],
    ),
    (r#"{"name":"amq.gen-x","vhost":"/"}"#, &[]),
    (
        r#"{"name":"c","vhost":"/","durable":false}"#,
        &[
            "conflict queue 'c' in vhost '/': inequivalent arg 'durable' for queue 'c' in vhost \
           '/': received 'false' but current is 'true'",
        ],
    ),
    (
        r#"{"name":"a","vhost":"/"}"#,
        &[
            "conflict queue 'a' in vhost '/': inequivalent arg 'auto_delete' for queue 'a' in \
           vhost '/': received 'false' but current is 'true'",
        ],
    ),
    (
        r#"{"name":"c","vhost":"/","type":"quorum"}"#,
        &[
            "conflict queue 'c' in vhost '/': inequivalent arg 'x-queue-type' for queue 'c' in \
           vhost '/': received 'quorum' but current is 'classic'",
        ],
    ),
    (
        r#"{"name":"c","vhost":"/","arguments":{"x-message-ttl":10}}"#,
        &[
            "conflict queue 'c' in vhost '/': inequivalent arg 'x-message-ttl' for queue 'c' in \
           vhost '/': received the value '10' of type 'long' but current is none",
        ],
    ),
    (
        r#"{"name":"n","vhost":"/","type":"stream"}"#,
        &["create queue 'n' in vhost '/'"],
    ),
    (
        r#"{"name":"n","vhost":"/","type":"quorum",
            "arguments":{"x-member-placement-tag":"a"}}"#,
        &[
            "unsupported queue 'n' in vhost '/': argument 'x-member-placement-tag' \
           is not supported yet",
        ],
    ),
    (
        r#"{"name":"n","vhost":"/","arguments":{"x-max-length":-10}}"#,
        &[
            "conflict queue 'n' in vhost '/': invalid arg 'x-max-length' for queue 'n' in vhost \
           '/': {value_negative,-10}",
        ],
    ),
    (
        r#"{"name":"n","vhost":"/","type":"quorum","auto_delete":true}"#,
        &[
            "conflict queue 'n' in vhost '/': invalid property 'auto-delete' for queue 'n' in \
           vhost '/'",
        ],
    ),
    (
        r#"{"name":"n","vhost":"/","arguments":{"x-queue-version":1}}"#,
        &["create queue 'n' in vhost '/'"],
    ),
    (
        r#"{"name":"n","vhost":"/","type":"fast"}"#,
        &[
            "conflict queue 'n' in vhost '/': invalid arg 'x-queue-type' for queue 'n' in vhost \
           '/': \"unsupported queue type 'fast'\"",
        ],
    ),
    (
        r#"{"name":"n","vhost":"/","durable":false}"#,
        &["create queue 'n' in vhost '/'"],
    ),
];

#[test]
fn imported_queue_is_compared_with_the_existing_one() {
    for (item, expected) in QUEUES {
        assert_plan("queues", item, expected);
    }
    let world = World::with(PRESENT);
    let file = read(r#"{"queues":[{"name":"n","vhost":"nowhere"}]}"#);
    let plan = world.plan(&file, &OPTIONS);
    assert_eq!(shown(&plan), ["create queue 'n' in vhost 'nowhere'"]);
    assert_eq!(
        blocked(&plan),
        ["vhost 'nowhere': vhost 'nowhere' not found"]
    );
    assert_eq!(plan.transactions, []);
}

const EXCHANGES: &[(&str, &[&str])] = &[
    (r#"{"name":"e","vhost":"/","type":"topic"}"#, &[]),
    (r#"{"name":"amq.topic","vhost":"/","type":"topic"}"#, &[]),
    (
        r#"{"name":"n","vhost":"/","type":"direct","internal":true}"#,
        &["create exchange 'n' in vhost '/'"],
    ),
    (
        r#"{"name":"e","vhost":"/","type":"direct"}"#,
        &[
            "conflict exchange 'e' in vhost '/': inequivalent arg 'type' for exchange 'e' in \
           vhost '/': received 'direct' but current is 'topic'",
        ],
    ),
    (
        r#"{"name":"e","vhost":"/","type":"topic","arguments":{"alternate-exchange":"x"}}"#,
        &[
            "conflict exchange 'e' in vhost '/': inequivalent arg 'alternate-exchange' for \
           exchange 'e' in vhost '/': received the value 'x' of type 'longstr' but current is \
           none",
        ],
    ),
    (
        r#"{"name":"n","vhost":"/","type":"direct","arguments":{"alternate-exchange":1}}"#,
        &[
            "conflict exchange 'n' in vhost '/': invalid type 'long' for arg \
           'alternate-exchange' in exchange 'n' in vhost '/'",
        ],
    ),
    (r#"{"name":"amq.mine","vhost":"/","type":"direct"}"#, &[]),
    (
        r#"{"name":"n","vhost":"/","type":"x-jms-topic"}"#,
        &["unsupported exchange 'n' in vhost '/': unknown exchange type 'x-jms-topic'"],
    ),
    (
        r#"{"name":"n","vhost":"/","type":"direct","durable":false}"#,
        &["create exchange 'n' in vhost '/'"],
    ),
];

#[test]
fn imported_exchange_is_compared_with_the_existing_one() {
    for (item, expected) in EXCHANGES {
        assert_plan("exchanges", item, expected);
    }
}

#[test]
fn imported_binding_is_compared_with_the_existing_ones() {
    let binding = |source: &str, destination: &str, kind: &str, rest: &str| {
        format!(
            r#"{{"source":"{source}","destination":"{destination}","destination_type":"{kind}",
                "vhost":"/"{rest}}}"#
        )
    };
    let cases: [(String, &[&str]); 6] = [
        (binding("e", "c", "queue", r#","routing_key":"k""#), &[]),
        (
            binding(
                "amq.direct",
                "e",
                "exchange",
                r#","arguments":{"b":1,"a":"x"}"#,
            ),
            &[
                "create binding 'amq.direct' -> exchange 'e' and arguments {\"a\":\"x\",\"b\":1} \
               in vhost '/'",
            ],
        ),
        (
            binding("e", "n", "queue", ""),
            &[
                "conflict binding 'e' -> queue 'n' in vhost '/': no queue 'n' in vhost '/', and \
                 the file does not define it (RabbitMQ does not export exclusive queues)",
            ],
        ),
        (
            binding("n", "c", "queue", ""),
            &[
                "conflict binding 'n' -> queue 'c' in vhost '/': no exchange 'n' in vhost '/', and \
                 the file does not define it (RabbitMQ does not export internal exchanges)",
            ],
        ),
        (
            binding("h", "c", "queue", r#","arguments":{"x-match":"some"}"#),
            &[
                "conflict binding 'h' -> queue 'c' and arguments {\"x-match\":\"some\"} in vhost \
               '/': Invalid x-match field value <<\"some\">>; expected all, any, all-with-x, or \
               any-with-x",
            ],
        ),
        (
            binding("h", "c", "queue", r#","arguments":{"x-match":1}"#),
            &[
                "conflict binding 'h' -> queue 'c' and arguments {\"x-match\":1} in vhost '/': \
               Invalid x-match field type long (value 1); expected longstr",
            ],
        ),
    ];
    for (item, expected) in cases {
        assert_plan("bindings", &item, expected);
    }
}

#[test]
fn local_random_exchange_cannot_be_bound_to_a_quorum_queue() {
    let world = World::with(PRESENT);
    let json = r#"{"exchanges":[{"name":"l","vhost":"/","type":"x-local-random"}],
        "queues":[{"name":"r","vhost":"/","type":"quorum"}],
        "bindings":[
            {"source":"l","vhost":"/","destination":"c","destination_type":"queue"},
            {"source":"l","vhost":"/","destination":"r","destination_type":"queue"}]}"#;
    assert_eq!(
        shown(&world.plan(&read(json), &OPTIONS)),
        [
            "create exchange 'l' in vhost '/'",
            "create queue 'r' in vhost '/'",
            "create binding 'l' -> queue 'c' in vhost '/'",
            "conflict binding 'l' -> queue 'r' in vhost '/': Queue type rabbit_quorum_queue not \
             valid for this exchange type",
        ]
    );
}

#[test]
fn imported_user_is_compared_with_the_existing_one() {
    assert_plan(
        "users",
        r#"{"name":"guest","password":"guest","tags":"administrator"}"#,
        &[],
    );
    assert_plan(
        "users",
        r#"{"name":"new","tags":"management"}"#,
        &["create user 'new'"],
    );
    assert_plan(
        "users",
        r#"{"name":"guest","password":"other","tags":["administrator","monitoring"]}"#,
        &["change user 'guest': password, tags: 'administrator' -> 'administrator,monitoring'"],
    );
    assert_plan(
        "users",
        r#"{"name":"guest","password":"guest","tags":"management"}"#,
        &[
            "conflict user 'guest': this would leave no user with the tag 'administrator' who can \
             log in",
        ],
    );
    // The only administrator would be unable to log in with this hash.
    assert_plan(
        "users",
        r#"{"name":"guest","password_hash":"AAAA","tags":"administrator",
            "hashing_algorithm":"rabbit_password_hashing_md5"}"#,
        &[
            "conflict user 'guest': this would leave no user with the tag 'administrator' who can \
             log in",
        ],
    );
}

#[test]
fn imported_vhosts_and_permissions_are_compared_with_the_existing_ones() {
    assert_plan("vhosts", r#"{"name":"/"}"#, &[]);
    assert_plan(
        "vhosts",
        r#"{"name":"/","metadata":{"description":"d","tags":["t"],"default_queue_type":"quorum"}}"#,
        &[
            "change vhost '/': description: \"\" -> \"d\", tags: [] -> [\"t\"], \
           default_queue_type: \"\" -> \"quorum\"",
        ],
    );
    assert_plan(
        "vhosts",
        r#"{"name":"n","default_queue_type":"lazy"}"#,
        &[
            "unsupported vhost 'n': default queue type 'lazy' is not supported yet; the vhost \
             keeps its current default",
            "create vhost 'n'",
        ],
    );
    let permission = |user: &str, vhost: &str, read: &str| {
        format!(
            r#"{{"user":"{user}","vhost":"{vhost}","configure":".*","write":".*","read":"{read}"}}"#
        )
    };
    assert_plan("permissions", &permission("guest", "/", ".*"), &[]);
    assert_plan(
        "permissions",
        &permission("guest", "/", "^a"),
        &["change permission 'guest' in vhost '/': read: \".*\" -> \"^a\""],
    );
    assert_plan(
        "permissions",
        &permission("nobody", "/", "^a"),
        &["conflict permission 'nobody' in vhost '/': user 'nobody' not found"],
    );
    assert_plan(
        "permissions",
        &permission("guest", "n", "^a"),
        &["conflict permission 'guest' in vhost 'n': vhost 'n' not found"],
    );
}

/// RabbitMQ's exports have empty limits for users, and handwritten files often omit queue types.
#[test]
fn settings_that_the_file_omits_are_kept_except_in_a_restore() {
    let present = r#"{"users":[{"name":"u","limits":{"max-connections":5,"max-channels":9}}],
        "vhosts":[{"name":"q","default_queue_type":"quorum"}]}"#;
    let json = r#"{"users":[{"name":"u","limits":{}}],
        "vhosts":[{"name":"q","metadata":{"default_queue_type":"undefined"}}],
        "queues":[{"name":"jobs","vhost":"q"}]}"#;
    let imported = |json: &str, options: &PlanOptions<'_>| {
        let mut world = World::with(present);
        world.import(&read(json), options);
        let limits = world.topology.user("u").expect("it is there").row.limits;
        let vhost = world.topology.vhost("q").expect("it is there");
        let queue = vhost.queue(b"jobs").map(|queue| queue.row.kind);
        let by_default = vhost.row().default_queue_type.clone();
        (limits.to_table(), by_default, queue)
    };
    let both = FieldTable::new()
        .with("max-connections", 5_i64)
        .with("max-channels", 9_i64);
    let stays = (both, "quorum".to_owned(), Some(QueueKind::Quorum));
    assert_eq!(imported(json, &OPTIONS), stays);
    let restores = PlanOptions {
        resets: true,
        ..OPTIONS
    };
    let is_reset = (FieldTable::new(), String::new(), Some(QueueKind::Classic));
    assert_eq!(imported(json, &restores), is_reset);
    // A limit in the file replaces only the limit of the same name. A negative value is kept.
    let one = r#"{"users":[{"name":"u","limits":{"max-channels":-1}}]}"#;
    let connections = FieldTable::new().with("max-connections", 5_i64);
    let limits = connections.with("max-channels", -1_i64);
    assert_eq!(imported(one, &OPTIONS).0, limits);
}

#[test]
fn imported_password_gets_its_own_salt_and_can_be_verified() {
    let mut world = World::new();
    let json = r#"{"users":[{"name":"a","password":"geheim"},{"name":"b","password":"geheim"}]}"#;
    world.import(&read(json), &OPTIONS);
    let row = |name: &str| world.topology.user(name).expect("it was made").row.clone();
    assert_eq!(password::check(&row("a"), b"geheim"), Ok(()));
    assert_eq!(password::check(&row("b"), b"geheim"), Ok(()));
    assert_ne!(row("a").password_hash, row("b").password_hash);
}

#[test]
fn argon2_hashes_are_imported() {
    let hash = password::to_base64(&[7; 48]);
    let json = format!(
        r#"{{"users":[{{"name":"a","password_hash":"{hash}"}},{{"name":"b","password":"x"}}]}}"#
    );
    let mut world = World::new();
    let own = HashingAlgorithm::Argon2id;
    world.topology.set_password_hashing(own);
    world.import(&read(&json), &OPTIONS);
    let user = |name| world.topology.user(name).map(|user| user.row.algorithm);
    assert_eq!([user("a"), user("b")], [Some(own); 2]);
}

#[test]
fn queue_type_in_the_file_overrides_the_default_of_the_vhost() {
    let mut world = World::with(PRESENT);
    let json = r#"{"queues":[{"name":"c","vhost":"q","type":"classic"},
        {"name":"d","vhost":"q"},{"name":"e","vhost":"q","type":"quorum"}]}"#;
    world.import(&read(json), &OPTIONS);
    let vhost = world.topology.vhost("q").expect("it is there");
    let kind = |name: &[u8]| vhost.queue(name).expect("it was made").row.kind;
    assert_eq!(kind(b"c"), QueueKind::Classic);
    assert_eq!(kind(b"d"), QueueKind::Quorum);
    assert_eq!(kind(b"e"), QueueKind::Quorum);
}

#[test]
fn export_writes_the_queue_type_where_rabbitmq_reads_it() {
    let json = r#"{"queues":[{"name":"d","vhost":"q"},{"name":"e","vhost":"q","type":"classic"}]}"#;
    let mut world = World::with(PRESENT);
    world.import(&read(json), &OPTIONS);
    let exported = world.export(Scope::Cluster);
    let queues = &exported.contents["q"].queues;
    let said = |name: &str| queues[name].arguments.get("x-queue-type").cloned();
    assert_eq!(said("d"), Some("quorum".into()));
    assert_eq!(said("e"), Some("classic".into()));
}

/// Old files list them, and a new vhost already has them.
#[test]
fn predeclared_exchanges_count_as_existing() {
    let json = r#"{"vhosts":[{"name":"n"}],
        "exchanges":[{"name":"amq.topic","vhost":"n","type":"topic"}],
        "queues":[{"name":"q","vhost":"n"}],
        "bindings":[{"source":"amq.topic","vhost":"n","destination":"q",
            "destination_type":"queue","routing_key":"k"}]}"#;
    let mut world = World::new();
    let plan = world.import(&read(json), &OPTIONS);
    assert!(plan.is_whole(), "{plan:?}");
    assert_eq!(
        (plan.count(Action::Same), plan.count(Action::Create)),
        (1, 3)
    );
    assert_eq!(
        shown(&world.plan(&read(json), &PRUNE)),
        Vec::<String>::new()
    );
    let json = json.replace(r#""type":"topic""#, r#""type":"fanout""#);
    let plan = World::new().import(&read(&json), &OPTIONS);
    assert!(plan.is_whole());
    let note = "skipped exchange 'amq.topic' in vhost 'n': its name is reserved for the server";
    assert_eq!(plan.notes.lines(), [note]);
}

/// The file has reserved names, unsupported objects, and bindings that need them.
#[test]
fn bindings_of_skipped_objects_are_skipped_too() {
    let json = r#"{"vhosts":[{"name":"/"}],
        "exchanges":[{"name":"amq.rabbitmq.log","vhost":"/","type":"topic"},
            {"name":"late","vhost":"/","type":"x-jms-topic"},
            {"name":"passing","vhost":"/","type":"fanout","durable":false}],
        "queues":[{"name":"amq.gen-1","vhost":"/"},{"name":"q","vhost":"/"},
            {"name":"log","vhost":"/","type":"quorum",
             "arguments":{"x-member-placement-tag":"a"}}],
        "bindings":[
            {"source":"passing","vhost":"/","destination":"amq.gen-1","destination_type":"queue"},
            {"source":"passing","vhost":"/","destination":"q","destination_type":"queue"},
            {"source":"passing","vhost":"/","destination":"log","destination_type":"queue"},
            {"source":"passing","vhost":"/","destination":"late","destination_type":"exchange"},
            {"source":"amq.rabbitmq.log","vhost":"/","destination":"q",
             "destination_type":"queue"}]}"#;
    let mut world = World::new();
    let plan = world.import(&read(json), &OPTIONS);
    assert_eq!(
        shown(&plan),
        [
            "create vhost '/'",
            "unsupported exchange 'late' in vhost '/': unknown exchange type 'x-jms-topic'",
            "create exchange 'passing' in vhost '/'",
            "unsupported queue 'log' in vhost '/': argument 'x-member-placement-tag' is not \
             supported yet",
            "create queue 'q' in vhost '/'",
            "create binding 'passing' -> queue 'q' in vhost '/'",
            "unsupported binding 'amq.rabbitmq.log' -> queue 'q' in vhost '/': exchange \
             'amq.rabbitmq.log' was skipped",
            "unsupported binding 'passing' -> queue 'log' in vhost '/': queue 'log' was skipped",
            "unsupported binding 'passing' -> exchange 'late' in vhost '/': exchange 'late' was \
             skipped",
        ]
    );
    let notes = [
        "skipped exchange 'amq.rabbitmq.log' in vhost '/': its name is reserved for the server",
        "skipped queue 'amq.gen-1' in vhost '/': its name is reserved for the server",
    ];
    assert_eq!(plan.notes.lines(), notes);
    assert_eq!(blocked(&plan), ["5 objects in vhost '/': 5 unsupported"]);
    let vhost = world.topology.vhost("/").expect("it was made");
    let passing = vhost.exchange(b"passing").expect("it was made");
    assert!(!passing.row.durable);
    // Warren exports a queue with a reserved name only if it is durable, so it is imported.
    let own = json.replacen('{', r#"{"product_name":"Warren","#, 1);
    let plan = World::new().import(&read(&own), &OPTIONS);
    assert!(shown(&plan).contains(&"create queue 'amq.gen-1' in vhost '/'".to_owned()));
}

/// RabbitMQ exports the bindings of exclusive queues, but not the queues.
#[test]
fn bindings_of_exclusive_queues_are_skipped_without_an_error() {
    let binding = |queue: &str| {
        format!(
            r#"{{"source":"e","vhost":"/","destination":"{queue}","destination_type":"queue"}}"#
        )
    };
    let queues = ["amq.gen-1", "amq.gen-2", "c"].map(binding).join(",");
    let json = format!(r#"{{"bindings":[{queues}]}}"#);
    let mut world = World::with(PRESENT);
    let plan = world.import(&read(&json), &STRICT);
    assert_eq!(plan.blocked, []);
    assert_eq!(
        shown(&plan),
        ["create binding 'e' -> queue 'c' in vhost '/'"]
    );
    let note = "bindings to server-named exclusive queues in vhost '/': 2 skipped";
    assert_eq!(plan.notes.lines(), [note]);
}

#[test]
fn a_pattern_that_matches_nothing_is_noted() {
    let json = r#"{"permissions":[
        {"user":"guest","vhost":"/","configure":"^(?!amq\\.)","write":"(","read":""}],
        "topic_permissions":[{"user":"guest","vhost":"/","exchange":"e","write":"^{username}\\.",
            "read":"["}]}"#;
    let mut world = World::with(PRESENT);
    let plan = world.import(&read(json), &OPTIONS);
    let notes = [
        "topic permission 'guest///e': the read pattern matches nothing, because '[' is not a \
         valid or supported regular expression",
        "permission 'guest' in vhost '/': the write pattern matches nothing, because '(' is not a \
         valid or supported regular expression",
    ];
    assert_eq!(plan.notes.lines(), notes);
    assert!(plan.is_whole());
    assert!(world.plan(&read(json), &OPTIONS).notes.lines().is_empty());
}

#[test]
fn contents_of_a_new_vhost_are_skipped_if_the_cluster_unit_is_blocked() {
    let json = r#"{"vhosts":[{"name":"n"},{"name":"s","default_queue_type":"lazy"}],
        "queues":[{"name":"a","vhost":"n"},{"name":"b","vhost":"/"}]}"#;
    let mut world = World::with(PRESENT);
    let strict = world.import(&read(json), &STRICT);
    assert_eq!(
        blocked(&strict),
        [
            "users, vhosts and permissions: 1 unsupported",
            "vhost 'n': vhost 'n' is not created, because the import of users, vhosts and \
             permissions is blocked",
        ]
    );
    let vhost = world.topology.vhost("/").expect("it is there");
    assert!(vhost.queue(b"b").is_some());
    assert!(world.topology.vhost("n").is_none());
    let plan = world.import(&read(json), &OPTIONS);
    assert_eq!(
        blocked(&plan),
        ["1 of users, vhosts and permissions: 1 unsupported"]
    );
    assert!(
        world
            .topology
            .vhost("n")
            .is_some_and(|vhost| vhost.queue(b"a").is_some())
    );
    assert!(world.topology.vhost("s").is_some());
}

/// JSON has one integer type, so a client's binding with another integer type must still match.
#[test]
fn binding_arguments_are_compared_as_json_values() {
    let mut world = World::with(PRESENT);
    let arguments = FieldTable::new()
        .with("x-match", "all")
        .with("count", FieldValue::SignedInt(3))
        .with("at", FieldValue::Timestamp(9));
    let key = BindingKey {
        vhost: "/",
        source: b"h",
        destination: b"c",
        destination_kind: DestinationKind::Queue,
        routing_key: b"\xFF",
        arguments,
    };
    let write = Write::Put {
        row: key.encode(),
        value: BindingKey::value(),
    };
    world.commit(RowStore::Replicated, &one(write));
    let file = world.export(Scope::Cluster);
    let plan = world.import(&file, &PRUNE);
    assert_eq!(shown(&plan), Vec::<String>::new());
    assert_eq!(
        world
            .topology
            .vhost("/")
            .expect("it is there")
            .bindings()
            .count(),
        2
    );
    let exported = crate::interchange::export(
        &world.topology,
        &export_options(Scope::Cluster),
        &mut |_| {},
    );
    let notes = exported.expect("the cluster is there").notes;
    assert_eq!(
        notes,
        [
            "binding 'h -> c' in vhost '/' contains bytes that are not valid UTF-8 and cannot be \
             exported exactly"
        ]
    );
}

fn one(write: Write) -> Transaction {
    Transaction {
        preconditions: Vec::new(),
        writes: vec![write],
    }
}

/// An export omits node-local objects, and pruning keeps them.
#[test]
fn transient_objects_stay_out_of_files() {
    let mut world = World::with(PRESENT);
    let before = world.export(Scope::Cluster);
    let row = QueueRow {
        kind: QueueKind::Classic,
        durable: false,
        auto_delete: false,
        owner: None,
        shard: warren_cluster_core::ids::ShardId::queues_of(NodeId(1)),
        created: None,
        home: None,
        arguments: FieldTable::new(),
    };
    let exchange = ExchangeRow {
        kind: ExchangeKind::Direct,
        durable: false,
        auto_delete: false,
        internal: false,
        arguments: FieldTable::new(),
    };
    let put = |row, value: Bytes| Write::Put { row, value };
    let (vhost, name): (_, &[u8]) = ("/", b"t");
    let binding = BindingKey {
        vhost,
        source: b"e",
        destination: name,
        destination_kind: DestinationKind::Queue,
        routing_key: b"",
        arguments: FieldTable::new(),
    };
    let writes = [
        put(QueueKey { vhost, name }.encode(), row.encode()),
        put(ExchangeKey { vhost, name }.encode(), exchange.encode()),
        put(binding.encode(), BindingKey::value()),
    ];
    for write in writes {
        world.commit(RowStore::Local, &one(write));
    }
    assert_eq!(world.export(Scope::Cluster), before);
    let json = r#"{"bindings":[{"source":"t","vhost":"/","destination":"c",
        "destination_type":"queue"}],"queues":[{"name":"t","vhost":"/","durable":false}]}"#;
    let plan = world.plan(&read(json), &OPTIONS);
    assert_eq!(
        shown(&plan),
        [
            "unsupported binding 't' -> queue 'c' in vhost '/': the destination exists only on one \
             node, so a client must create this binding"
        ]
    );
}

/// A concurrent declaration is not overwritten, and a new plan does the remaining work.
#[test]
fn concurrent_change_makes_the_transaction_conflict() {
    let json = r#"{"vhosts":[{"name":"/"}],"queues":[{"name":"a","vhost":"/"},
        {"name":"b","vhost":"/"}]}"#;
    let mut world = World::with(r#"{"vhosts":[{"name":"/"}]}"#);
    let late = world.plan(&read(json), &OPTIONS);
    world.import(&read(r#"{"queues":[{"name":"b","vhost":"/"}]}"#), &OPTIONS);
    let [planned] = &late.transactions[..] else {
        panic!("one transaction: {late:?}");
    };
    let committed = world.commit(planned.store, &planned.transaction);
    let row = QueueKey {
        vhost: "/",
        name: b"b",
    };
    assert!(
        matches!(&committed, Committed::Conflict { row: found, .. } if *found == row.encode()),
        "{committed:?}"
    );
    assert!(
        world
            .topology
            .vhost("/")
            .expect("it is there")
            .queue(b"a")
            .is_none()
    );
    let plan = world.import(&read(json), &OPTIONS);
    assert_eq!(shown(&plan), ["create queue 'a' in vhost '/'"]);
    // The vhost is deleted before its contents are created.
    let late = world.plan(&read(r#"{"queues":[{"name":"n","vhost":"/"}]}"#), &OPTIONS);
    let gone = Write::Delete {
        row: VhostKey { name: "/" }.encode(),
    };
    world.commit(RowStore::Replicated, &one(gone));
    let committed = world.commit(RowStore::Replicated, &late.transactions[0].transaction);
    assert!(
        matches!(committed, Committed::Conflict { .. }),
        "{committed:?}"
    );
}

#[test]
fn import_overwrites_a_user_only_if_its_row_is_unchanged() {
    let world = World::with(PRESENT);
    let json = r#"{"users":[{"name":"guest","password":"x","tags":"administrator"}]}"#;
    let plan = world.plan(&read(json), &OPTIONS);
    let key = UserKey { name: "guest" }.encode();
    let version = world.topology.user("guest").expect("it is there").version;
    assert_eq!(
        plan.transactions[0].transaction.preconditions,
        [Precondition::Unchanged(key, version)]
    );
}
