//! Tests the parsing of definitions files. Export is covered by the plan tests, which build
//! topologies.

use warren_protocol::ShortString;
use warren_protocol::table::FieldValue;

use super::*;

fn read(json: &str) -> Definitions {
    whole(json.as_bytes(), None).expect("the file is right")
}

/// Parses a file, and fails if any item is invalid.
fn whole(json: &[u8], vhost: Option<&str>) -> Result<Definitions, ParseError> {
    let found = parse(json, vhost)?;
    found.check()?;
    Ok(found)
}

#[track_caller]
fn fails(vhost: Option<&str>, json: &str, expected: &str) {
    let error = whole(json.as_bytes(), vhost).expect_err(json);
    assert_eq!(error.to_string(), expected, "{json}");
}

/// Invalid files, each with its error.
const MALFORMED: &[(&str, &str)] = &[
    (
        "",
        "not a valid JSON definitions file: EOF while parsing a value at line 1 column 0",
    ),
    (
        "[]",
        "not a valid JSON definitions file: invalid type: sequence, expected an object with the \
         definitions at line 1 column 2",
    ),
    (
        "{} x",
        "not a valid JSON definitions file: trailing characters at line 1 column 4",
    ),
    (
        r#"{"queues":[{"name":"a","vhost":"/"},{"name":}]}"#,
        "queues[1]: not a valid JSON definitions file: expected value at line 1 column 45",
    ),
    (
        r#"{"queues":"many"}"#,
        "queues: not a valid JSON definitions file: invalid type: string \"many\", expected an \
         array at line 1 column 16",
    ),
    (
        r#"{"users":[{"tags":""}]}"#,
        "users[0], name: required field is missing",
    ),
    (
        r#"{"users":[{"name":""}]}"#,
        "users[0], name: must not be empty",
    ),
    (
        r#"{"users":[{"name":7}]}"#,
        "users[0], name: must be a string",
    ),
    (
        r#"{"users":[{"name":"u","password_hash":"?"}]}"#,
        "users[0] 'u', password_hash: is not valid base64",
    ),
    (
        r#"{"users":[{"name":"u","password_hash":"AAAA"}]}"#,
        "users[0] 'u', password_hash: no supported algorithm produces a hash of 3 bytes",
    ),
    (
        r#"{"users":[{"name":"u","password_hash":"","hashing_algorithm":"rot13"}]}"#,
        "users[0] 'u', hashing_algorithm: unknown algorithm 'rot13'",
    ),
    (
        r#"{"users":[{"name":"u","tags":[1]}]}"#,
        "users[0] 'u', tags: a tag must be a string",
    ),
    (
        r#"{"users":[{"name":"u","limits":7}]}"#,
        "users[0] 'u', limits: must be an object or an array",
    ),
    (
        r#"{"users":[{"name":"u"},{"name":"u","tags":"administrator"}]}"#,
        "users[1] 'u': the file defines this object twice with different values",
    ),
    (
        r#"{"vhosts":[{"name":"v","metadata":"x"}]}"#,
        "vhosts[0] 'v', metadata: must be an object",
    ),
    (
        r#"{"vhosts":[{"name":"v","metadata":{"description":1}}]}"#,
        "vhosts[0] 'v', metadata.description: must be a string of at most 16384 bytes",
    ),
    (
        r#"{"permissions":[{"user":"u","vhost":"/","configure":"","write":""}]}"#,
        "permissions[0] 'u', read: required field is missing",
    ),
    (
        r#"{"queues":[{"name":"q"}]}"#,
        "queues[0] 'q', vhost: required field is missing; to import a single-vhost file, specify \
         the target vhost",
    ),
    (
        r#"{"queues":[{"name":"a\nb","vhost":"/"}]}"#,
        "queues[0] 'a\nb', name: must not contain a line break",
    ),
    (
        r#"{"queues":[{"name":"q","vhost":"/","durable":"yes"}]}"#,
        "queues[0] 'q', durable: must be true or false",
    ),
    (
        r#"{"queues":[{"name":"q","vhost":"/","type":"quorum",
            "arguments":{"x-queue-type":"classic"}}]}"#,
        "queues[0] 'q', type: 'quorum' conflicts with the argument 'x-queue-type', which is \
         'classic'",
    ),
    (
        r#"{"queues":[{"name":"q","vhost":"/","arguments":7}]}"#,
        "queues[0] 'q', arguments: must be an object",
    ),
    (
        r#"{"queues":[{"name":"q","vhost":"/",
            "arguments":{"a":{"b":[1,{"c":9223372036854775808}]}}}]}"#,
        "queues[0] 'q', arguments.a.b[1].c: the integer 9223372036854775808 is larger than \
         9223372036854775807",
    ),
    (
        r#"{"exchanges":[{"name":"e","vhost":"/"}]}"#,
        "exchanges[0] 'e', type: required field is missing",
    ),
    (
        r#"{"bindings":[{"source":"e","destination":"q","destination_type":"topic","vhost":"/"}]}"#,
        "bindings[0] 'e', destination_type: must be 'queue' or 'exchange', not 'topic'",
    ),
    (
        r#"{"bindings":[{"source":"","destination":"q","destination_type":"queue",
            "vhost":"/","routing_key":"other"}]}"#,
        "bindings[0], source: operation not permitted on the default exchange",
    ),
    (
        r#"{"limits":[["max-queues",1]]}"#,
        "limits: this is a single-vhost file; specify the target vhost",
    ),
    (r#"{"limits":3}"#, "limits: must be an object or an array"),
];

#[test]
fn malformed_items_are_reported_with_their_location() {
    for (json, expected) in MALFORMED {
        fails(None, json, expected);
    }
}

#[test]
fn single_vhost_file_is_read_only_into_its_target_vhost() {
    let json = r#"{"queues":[{"name":"q"}],"limits":{"max-queues":5}}"#;
    let found = whole(json.as_bytes(), Some("there")).expect("the file is right");
    assert_eq!(found.contents["there"].queues.len(), 1);
    assert_eq!(found.vhost_limits["there"].queues_max, Some(5));
    fails(
        Some("there"),
        r#"{"queues":[{"name":"q","vhost":"/"}]}"#,
        "queues[0] 'q', vhost: '/' differs from the target vhost 'there'",
    );
    let json = br#"{"users":[{"name":"u"}],"vhosts":[],"permissions":[{},3]}"#;
    let found = parse(json, Some("there")).expect("the rest is for others");
    assert!(found.is_empty() && found.sections.is_empty());
    let notes = [
        "users: skipped 1, because the import is limited to one vhost",
        "permissions: skipped 2, because the import is limited to one vhost",
    ];
    assert_eq!(found.notes.lines(), notes);
}

/// RabbitMQ 3.7 to 3.11 wrote the vhost only into the policies of such a file.
#[test]
fn policies_of_a_single_vhost_file_are_read_into_its_target_vhost() {
    let policy = |name: &str, vhost: &str| {
        format!(
            r#"{{"name":"{name}","vhost":"{vhost}","pattern":"","definition":{{"max-length":1}}}}"#
        )
    };
    let found = |policies: &[String], rest: &str| {
        let json = format!(r#"{{"policies":[{}]{rest}}}"#, policies.join(","));
        let found = parse(json.as_bytes(), Some("there")).expect("it can be read");
        let contents = found.contents.get("there");
        let policies = contents.map_or(0, |contents| contents.policies.len());
        (policies, found.unsupported.len())
    };
    let (one, two) = (policy("a", "shop"), policy("b", "shop"));
    let queue = r#","queues":[{"name":"q"}]"#;
    assert_eq!(found(&[one.clone(), two], queue), (2, 0));
    // From a cluster's file, only the policies of the target vhost are taken.
    let own = policy("b", "there");
    assert_eq!(found(&[one.clone(), own], ""), (1, 1));
    let others = [one.clone(), policy("b", "/")];
    assert_eq!(found(&others, ""), (0, 2));
    for rest in [
        r#","users":[{"name":"u"}]"#,
        r#","queues":[{"name":"q","vhost":"shop"}]"#,
    ] {
        assert_eq!(found(std::slice::from_ref(&one), rest).0, 0, "{rest}");
    }
}

#[test]
fn error_for_an_oversized_item_names_the_exceeded_limit() {
    let long = "n".repeat(256);
    let queue = |fields: &str| format!(r#"{{"queues":[{{"vhost":"/",{fields}}}]}}"#);
    let shown = format!("{}..", "n".repeat(64));
    fails(
        None,
        &queue(&format!(r#""name":"{long}""#)),
        &format!("queues[0] '{shown}', name: 256 bytes exceed the limit of 255"),
    );
    fails(
        None,
        &queue(&format!(r#""name":"q","arguments":{{"{long}":1}}"#)),
        &format!("queues[0] 'q', arguments.{shown}: the name is longer than 255 bytes"),
    );
    let large = "x".repeat(ARGUMENTS_BYTES_MAX);
    fails(
        None,
        &queue(&format!(r#""name":"q","arguments":{{"a":"{large}"}}"#)),
        "queues[0] 'q', arguments: 131079 bytes exceed the limit of 131072",
    );
    let deep = format!("{}{}", "[".repeat(65), "]".repeat(65));
    let error = whole(
        queue(&format!(r#""name":"q","arguments":{{"a":{deep}}}"#)).as_bytes(),
        None,
    );
    let error = error.expect_err("too deep").to_string();
    assert!(error.ends_with("[0]: nested deeper than 64"), "{error}");
    let deeper = "[".repeat(100_000);
    let error = parse(queue(&format!(r#""name":{deeper}"#)).as_bytes(), None);
    let error = error.expect_err("too deep").to_string();
    assert!(error.contains("recursion limit exceeded"), "{error}");
    let text = "t".repeat(TEXT_BYTES_MAX + 1);
    fails(
        None,
        &format!(r#"{{"users":[{{"name":"u","password":"{text}"}}]}}"#),
        "users[0] 'u', password: 16385 bytes exceed the limit of 16384",
    );
    let tags = vec![r#""t""#; TAGS_MAX + 1].join(",");
    fails(
        None,
        &format!(r#"{{"users":[{{"name":"u","tags":[{tags}]}}]}}"#),
        "users[0] 'u', tags: 1001 tags exceed the limit of 1000",
    );
    fails(
        None,
        &format!(r#"{{"users":[{{"name":"u","tags":"a,{long}"}}]}}"#),
        "users[0] 'u', tags: a tag of 256 bytes exceeds the limit of 255",
    );
}

#[test]
fn formats_of_different_rabbitmq_versions_parse_equally() {
    let row = |json: &str| {
        let file = read(&format!(r#"{{"vhosts":[{{"name":"v",{json}}}]}}"#));
        assert_eq!(file.unsupported, []);
        file.vhosts["v"].clone()
    };
    let full = VhostRow {
        description: "d".into(),
        tags: vec!["a".into(), "b".into()],
        default_queue_type: "quorum".into(),
        generation: 0,
    };
    for json in [
        r#""metadata":{"description":"d","tags":["b","a"],"default_queue_type":"quorum"}"#,
        r#""description":"d","tags":"a, b","default_queue_type":"quorum","metadata":[]"#,
        r#""description":"d","tags":["a","b","a"],"default_queue_type":"quorum","limits":[]"#,
        r#""metadata":{"description":"d","tags":"b,a"},"default_queue_type":"quorum","limits":{}"#,
    ] {
        assert_eq!(row(json), full, "{json}");
    }
    for json in [
        r#""metadata":{"description":"","tags":[],"default_queue_type":"undefined"}"#,
        r#""default_queue_type":"undefined","limits":null,"description":null,"unknown":[1]"#,
        r#""metadata":{"default_queue_type":null}"#,
    ] {
        assert_eq!(row(json), VhostRow::default(), "{json}");
    }
    for limits in [
        r#"[["max-queues",10],["max-connections","5"]]"#,
        r#"{"max-queues":10,"max-connections":5}"#,
        r#"[{"max-queues":"10"},{"max-connections":5}]"#,
    ] {
        let file = read(&format!(
            r#"{{"vhosts":[{{"name":"v","limits":{limits}}}]}}"#
        ));
        let expected = VhostLimits {
            connections_max: Some(5),
            queues_max: Some(10),
            ..VhostLimits::default()
        };
        assert_eq!(file.vhost_limits["v"], expected, "{limits}");
    }
}

#[test]
fn omitted_fields_get_their_defaults() {
    let file = read(
        r#"{"queues":[{"name":"q","vhost":"/"}],"topic_permissions":null,
            "exchanges":[{"name":"e","vhost":"/","type":"fanout","arguments":[]}],
            "bindings":[{"source":"e","vhost":"/","destination":"q","destination_type":"queue"},
                {"source":"","vhost":"/","destination":"q","destination_type":"queue",
                 "routing_key":"q"}],
            "users":[{"name":"u"}],
            "global_parameters":[{"name":"internal_cluster_id","value":"x"},
                {"name":"cluster_name","value":"y"}],
            "something_new":{"a":[1,2]}}"#,
    );
    let contents = &file.contents["/"];
    let queue = &contents.queues["q"];
    assert!(queue.durable && !queue.auto_delete && queue.kind.is_none());
    let exchange = &contents.exchanges["e"];
    assert!(exchange.durable && !exchange.auto_delete && !exchange.internal);
    let bindings: Vec<_> = contents
        .bindings
        .values()
        .map(ToString::to_string)
        .collect();
    assert_eq!(bindings, ["'e' -> queue 'q'"]);
    let nobody = Secret::Hash {
        algorithm: HashingAlgorithm::Sha256,
        hash: Vec::new(),
    };
    assert_eq!(file.users["u"].secret, nobody);
    assert_eq!(file.unsupported, []);
    assert_eq!(
        file.notes.lines(),
        [
            "skipped global parameter 'internal_cluster_id', because it describes the source \
             cluster",
            "skipped global parameter 'cluster_name', because it describes the source cluster",
        ]
    );
    assert!(!file.sections.contains(&Section::TopicPermissions));
    assert!(file.sections.contains(&Section::GlobalParameters));
    assert_eq!(file.len(), 4);
    assert!(Definitions::default().is_empty());
}

/// The file has one example of each oddity that RabbitMQ ignores or still accepts.
#[test]
fn odd_items_do_not_affect_other_items() {
    let file = parse(
        br#"{"users":["guest",{"name":"old","administrator":true,"password":"x",
                "permissions":{"/":{"configure":"a","write":"b","read":"c"}}},
                {"name":"template","password_hash":"{{ hash }}"},
                {"name":"short","password_hash":"AAAA",
                 "hashing_algorithm":"rabbit_password_hashing_sha256"}],
            "vhosts":["/",{"name":"/","metadata":{"default_queue_type":"rabbit_quorum_queue",
                "protected_from_deletion":true}}],
            "global_parameters":[{"name":"cluster_tags","value":[]}],
            "exchanges":[{"name":"","vhost":"/","type":"direct"},
                {"name":"e","vhost":"/","type":"topic"},{"name":"e","vhost":"/","type":"fanout"}],
            "queues":[7,{"name":"q","vhost":"/"}]}"#,
        None,
    )
    .expect("it can be read");
    assert_eq!(file.users["old"].tags, ["administrator"]);
    assert_eq!(file.users.len(), 2);
    assert_eq!(file.vhosts["/"].default_queue_type, "quorum");
    assert!(file.protected.contains("/"));
    let permission = &file.permissions[&("old".to_owned(), "/".to_owned())];
    assert_eq!(
        [&*permission.configure, &permission.write, &permission.read],
        ["a", "b", "c"]
    );
    assert_eq!(file.contents["/"].exchanges["e"].kind, "topic");
    assert!(file.contents["/"].queues.contains_key("q"));
    let unread = [
        Section::Users,
        Section::Vhosts,
        Section::Exchanges,
        Section::Queues,
    ];
    assert_eq!(file.unread, BTreeSet::from(unread));
    let notes = [
        "skipped users[0], because it is not a JSON object",
        "user 'short' has an invalid password hash and needs a new password",
        "skipped vhosts[0], because it is not a JSON object",
        "skipped global parameter 'cluster_tags', because it describes the source cluster",
        "skipped the default exchange, because every vhost already has it",
        "skipped queues[0], because it is not a JSON object",
    ];
    assert_eq!(file.notes.lines(), notes);
    let error = file.check().expect_err("two items are wrong").to_string();
    let expected = "users[2] 'template', password_hash: is not valid base64; exchanges[2] 'e': the \
                    file defines this object twice with different values";
    assert_eq!(error, expected);
}

#[test]
fn number_of_notes_is_limited() {
    let mut notes = Notes::default();
    (0..300).for_each(|number| notes.push(format!("{}", number % 150)));
    let lines = notes.lines();
    assert_eq!((lines.len(), &*lines[99]), (101, "99"));
    assert_eq!(lines[100], "and 100 more notes");
}

/// The Windows shell and editors save files in these encodings.
#[test]
fn file_may_be_utf16_or_have_a_byte_order_mark() {
    let json = r#"{"queues":[{"name":"Zürich 🐇","vhost":"/"}]}"#;
    let utf16 = |unit: fn(u16) -> [u8; 2]| json.encode_utf16().flat_map(unit).collect::<Vec<_>>();
    let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
    for file in [
        [b"\xEF\xBB\xBF", json.as_bytes()].concat(),
        [&b"\xFF\xFE"[..], &little].concat(),
        [&b"\xFE\xFF"[..], &big].concat(),
        little.clone(),
        big,
    ] {
        assert_eq!(parse(&file, None), parse(json.as_bytes(), None));
        assert!(read(json).contents["/"].queues.contains_key("Zürich 🐇"));
    }
    let error = parse(&little[..little.len() - 1], None).expect_err("it is cut");
    let expected =
        "the file has a UTF-16 byte order mark but is not valid UTF-16; save it as UTF-8";
    assert_eq!(error.to_string(), expected);
}

#[test]
fn user_may_have_a_password_hash_a_plain_password_or_none() {
    let secret = |fields: &str| {
        let file = read(&format!(r#"{{"users":[{{"name":"u",{fields}}}]}}"#));
        file.users["u"].secret.clone()
    };
    let hash = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR";
    let Secret::Hash { algorithm, .. } = secret(&format!(r#""password_hash":"{hash}""#)) else {
        panic!("it is a hash");
    };
    assert_eq!(algorithm, HashingAlgorithm::Sha256);
    let old = secret(&format!(
        r#""password_hash":"{}","hashing_algorithm":"rabbit_password_hashing_md5""#,
        "AAAAAAAAAAAAAAAAAAAAAAAAAAA="
    ));
    let same = secret(r#""password_hash":"AAAAAAAAAAAAAAAAAAAAAAAAAAA=""#);
    assert_eq!(old, same);
    let plain = secret(r#""password":"geheim""#);
    let none = secret(r#""password_hash":"""#);
    assert_eq!(secret(r#""password":"""#), none);
    assert_eq!(plain, Secret::Password("geheim".into()));
    let known = Secret::Password("test12".into());
    let hashed = secret(&format!(r#""password_hash":"{hash}""#));
    assert!(known.agrees_with(&hashed) && hashed.agrees_with(&known));
    assert!(known.agrees_with(&known) && hashed.agrees_with(&hashed));
    assert!(!plain.agrees_with(&hashed) && !plain.agrees_with(&known));
    assert_eq!(
        format!("{plain:?} {old:?}"),
        "Password Hash(rabbit_password_hashing_md5)"
    );
}

#[test]
fn values_that_json_can_express_are_preserved() {
    let json = r#"{"queues":[{"name":"q","vhost":"/","arguments":{"int":-5,
        "max":9223372036854775807,
        "float":1.5,"whole":2.0,"text":"Zürich","yes":true,"no":false,"none":null,
        "list":[1,"two",[3],{"four":4}],"table":{"b":1,"a":{"deep":[]}}}}]}"#;
    let file = read(json);
    let found = &file.contents["/"].queues["q"].arguments;
    let name = |text: &str| ShortString::try_from(text).expect("it is short");
    let table = |fields: &[(&str, FieldValue)]| -> FieldTable {
        fields
            .iter()
            .map(|(field, value)| (name(field), value.clone()))
            .collect()
    };
    let expected = table(&[
        ("float", FieldValue::Double(1.5)),
        ("int", FieldValue::Long(-5)),
        (
            "list",
            FieldValue::Array(vec![
                FieldValue::Long(1),
                "two".into(),
                FieldValue::Array(vec![FieldValue::Long(3)]),
                table(&[("four", FieldValue::Long(4))]).into(),
            ]),
        ),
        ("max", FieldValue::Long(i64::MAX)),
        ("no", false.into()),
        ("none", FieldValue::Void),
        (
            "table",
            table(&[
                (
                    "a",
                    table(&[("deep", FieldValue::Array(Vec::new()))]).into(),
                ),
                ("b", FieldValue::Long(1)),
            ])
            .into(),
        ),
        ("text", "Zürich".into()),
        ("whole", FieldValue::Double(2.0)),
        ("yes", true.into()),
    ]);
    assert_eq!(*found, expected);
    assert_eq!(normalized(found), expected);
    let pairs = read(
        r#"{"queues":[{"name":"q","vhost":"/","arguments":[["x-a",1],["x-b",[["no","table"]]]]}]}"#,
    );
    let text = values::to_text(&pairs.contents["/"].queues["q"].arguments);
    assert_eq!(text, r#"{"x-a":1,"x-b":[["no","table"]]}"#);
}

#[test]
fn types_that_json_lacks_become_the_closest_json_type() {
    let cases = [
        (FieldValue::Byte(-1), FieldValue::Long(-1)),
        (FieldValue::UnsignedByte(255), FieldValue::Long(255)),
        (FieldValue::Short(-300), FieldValue::Long(-300)),
        (FieldValue::UnsignedShort(65_535), FieldValue::Long(65_535)),
        (FieldValue::SignedInt(7), FieldValue::Long(7)),
        (
            FieldValue::UnsignedInt(u32::MAX),
            FieldValue::Long(4_294_967_295),
        ),
        (
            FieldValue::Timestamp(1_700_000_000),
            FieldValue::Long(1_700_000_000),
        ),
        (FieldValue::Timestamp(u64::MAX), FieldValue::Long(i64::MAX)),
        (FieldValue::Float(0.5), FieldValue::Double(0.5)),
        (FieldValue::Double(f64::NAN), FieldValue::Void),
        (
            FieldValue::Decimal {
                scale: 2,
                value: 271,
            },
            FieldValue::Double(2.71),
        ),
        (FieldValue::Binary(b"bytes".to_vec()), "bytes".into()),
        (FieldValue::LongStr(vec![b'a', 0xFF]), "a\u{FFFD}".into()),
    ];
    for (value, expected) in cases {
        let table = FieldTable::new().with("a", value.clone());
        let found = normalized(&table);
        assert_eq!(found.get("a"), Some(&expected), "{value:?}");
        assert_eq!(normalized(&found), found, "{value:?}");
    }
    let twice = FieldTable(vec![
        (ShortString::try_from("b").expect("short"), 2_i64.into()),
        (ShortString::try_from("a").expect("short"), 1_i64.into()),
        (ShortString::try_from("b").expect("short"), 3_i64.into()),
    ]);
    assert_eq!(values::to_text(&normalized(&twice)), r#"{"a":1,"b":2}"#);
}

/// The parser must not panic on a truncated file, or on one with a changed byte.
#[test]
fn corrupt_file_is_parsed_or_refused_without_a_panic() {
    let file = include_bytes!("testdata/rabbitmq-3.10-unsupported.json");
    let spacing = 8 / warren_cluster_core::cases!(8);
    for end in (0..file.len()).step_by(3 * spacing) {
        let error = parse(&file[..end], None).expect_err("its end is missing");
        assert!(
            error.to_string().contains("EOF while parsing"),
            "{end}: {error}"
        );
    }
    let mut refused = 0;
    for at in (0..file.len()).step_by(7 * spacing) {
        for byte in [b'"', b'}', b'0', b',', 0xFF] {
            let mut damaged = file.to_vec();
            damaged[at] = byte;
            refused += usize::from(whole(&damaged, None).is_err());
        }
    }
    assert!(refused > file.len() / (7 * spacing), "{refused}");
}

#[test]
fn export_of_any_size_stays_within_the_object_limit_of_an_import() {
    let queue = r#"{"name":"q","durable":true,"auto_delete":false,"arguments":{}},"#;
    for queues in [1, OBJECTS_MAX, 10 * OBJECTS_MAX] {
        assert!(objects_max(queues * queue.len()) >= queues);
    }
}
