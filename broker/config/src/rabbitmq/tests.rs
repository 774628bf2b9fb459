//! Tests the parsing of RabbitMQ's configuration formats.

mod auth;
mod files;
mod links;
mod protocols;

use super::*;

pub(super) fn applied(settings: Result<Vec<Setting>, Error>) -> Result<Config, String> {
    let mut config = Config::default();
    let applied = settings.and_then(|settings| apply(&mut config, settings));
    applied.map(|()| config).map_err(|error| error.to_string())
}

pub(super) fn of_conf(text: &str) -> Result<Config, String> {
    let environment = [("WHO".to_owned(), "ann".to_owned())].into();
    let settings = conf::settings(text, Path::new("it"));
    applied(settings.and_then(|it| conf::expand(&it, &environment)))
}

#[test]
fn conf_lines_are_parsed_as_in_rabbitmq() {
    let config = of_conf(
        "## all\n  heartbeat   = 5 # s\nheartbeat=7\ndefault_user = $(WHO)-1\n\
         default_pass = 'a#b' # c\n\
         listeners.tcp.2 = :::2\nlisteners.tcp.default = 1\nloopback_users.guest = false\n\
         ssl_options.versions.1 = tlsv1.1\nssl_options.versions.2 = tlsv1.2\nhipe_compile = false",
    )
    .expect("is valid");
    assert_eq!(config.connections.heartbeat_secs, 7);
    assert_eq!(
        config.default_user.zip(config.default_pass),
        Some(("ann-1".into(), "a#b".into()))
    );
    assert_eq!(format!("{:?}", config.amqp), "[127.0.0.1:1, [::]:2]");
    assert_eq!(
        (config.loopback_users.len(), config.tls.amqp.versions.len()),
        (0, 1)
    );
    let [version, key] = &config.notes[..] else {
        panic!("{:?}", config.notes);
    };
    assert!(version.starts_with("ssl_options.versions: ") && version.ends_with("ignored: tlsv1.1"));
    assert!(key.starts_with("it, line 11: 'hipe_compile'"));
}

#[test]
fn erlang_settings_can_forbid_older_amqp10_addresses() {
    let text = "[{rabbit, [{permit_deprecated_features, #{amqp_address_v1 => false}}]}].";
    let config = applied(erlang::settings(text, "it")).expect("is valid");
    assert!(!config.connections.permits_address_v1);
}

#[test]
fn default_prefetch_and_interceptors_are_read_in_rabbitmqs_forms() {
    for (global, expected) in [(false, (5, 0)), (true, (0, 5))] {
        let text = format!("[{{rabbit, [{{default_consumer_prefetch, {{{global}, 5}}}}]}}].");
        let it = applied(erlang::settings(&text, "it")).expect("is valid");
        assert_eq!(
            (
                it.channels.default_consumer_prefetch,
                it.channels.default_global_prefetch
            ),
            expected
        );
    }
    let line = "message_interceptors.incoming.set_header_timestamp.overwrite = true";
    let mut config = of_conf(line).expect("is valid");
    let names = ["rabbitmq_message_timestamp", "rabbitmq_routing_node_stamp"];
    plugins::enable(&mut config, &names.map(String::from));
    assert_eq!(config.channels.timestamp_interceptor, Some(true));
    assert_eq!(config.channels.routing_node_interceptor, Some(false));
}

#[test]
fn invalid_or_unsafe_setting_is_refused_with_its_line() {
    for (line, why) in [
        ("default_pass hunter2", "`key = value`"),
        ("default_pass = encrypted:hunter2", "encrypted"),
        ("default_user = $(NOBODY)", "NOBODY"),
        ("default_pass = a$(hunter2)", "environment variable"),
        ("default_pass = $(<hunter2)", "cannot read"),
        ("default_pass = 'it\\'s#hunter2'", "closing quote"),
        ("default_pass = '''hunter2", "is missing"),
        ("log.connection.file = c.log", "would not use"),
        ("management.http_log_dir = /logs", "would not use"),
        ("raft.data_dir = /fast", "would not use"),
        ("log.syslog = true", "standard error"),
        ("ssl_options.key.RSAPrivateKey = hunter2", "keyfile"),
        ("hartbeat = 1", "did you mean 'heartbeat'"),
        ("management.ssl.verfy = verify_peer", "did you mean"),
        ("auth_backends.1 = amqp", "not one of internal"),
        ("ssl_options.crl_check = peer", "no such check"),
        (
            "management.restrictions.operator_policy_changes.disabled = true",
            "tags",
        ),
        ("ssl_options.versions.1 = tlsv1", "not one of tlsv1.3"),
        (
            "cluster_formation.peer_discovery_backend = etcd",
            "classic_config",
        ),
    ] {
        let error = of_conf(&format!("auth_backends.1 = internal\n{line}")).expect_err(line);
        assert!(
            error.starts_with("it, line 2: ") && error.contains(why),
            "{error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn last_line_applies_if_a_key_has_both_its_current_and_its_former_name() {
    for text in [
        "log.sync = os\nwarren.storage.sync = data",
        "warren.storage.sync = os\nlog.sync = data",
    ] {
        assert!(of_conf(text).expect("is valid").storage.log_sync, "{text}");
    }
}

#[test]
fn one_error_lists_all_refused_keys() {
    let text = "hartbeat = 1\nheartbeat = 1\nauth_backends.1 = amqp\nchannel_max = many";
    let error = of_conf(text).expect_err("is refused");
    let places = Vec::from_iter(error.lines().filter_map(|it| it.split(':').next()));
    assert_eq!(places, ["it, line 1", "it, line 3", "it, line 4"]);
}

#[test]
fn erlang_terms_and_flags_give_the_same_settings_as_conf_lines() {
    let lines = "loopback_users = none\nlisteners.tcp.1 = 127.0.0.2:7\ndefault_pass = a\"b\n\
                 disk_free_limit.relative = 1.5\nload_definitions = /d.json\n\
                 management.ssl.port = 9";
    let terms = r#"% old
        [{rabbit, [{loopback_users, []}, {tcp_listeners, [{"127.0.0.2", 7}]}, % more
                   {default_pass, <<"a\"b">>}, {disk_free_limit, {mem_relative, 1.5}}]},
         {rabbitmq_management, [{load_definitions, "/d.json"},
                                {listener, [{port, 9}, {ssl, true}]}]}]."#;
    let flags = r#"+S 2:2 -rabbit loopback_users [] tcp_listeners [{"127.0.0.2",7}] -setcookie x
        -rabbit default_pass <<"a\"b">> disk_free_limit {mem_relative,1.5}
        -rabbitmq_management load_definitions "/d.json" ssl_config [{port,9}]"#;
    let expected = of_conf(lines);
    for settings in [erlang::settings(terms, "it"), erlang::flags(flags, "it")] {
        assert_eq!(Ok(applied(settings).expect("is valid")), expected);
    }
    for end in 20..terms.len() {
        assert!(erlang::settings(&terms[..end], "it").is_err(), "{end}");
    }
    assert!(erlang::names(&"[".repeat(1 << 20), "it").is_err());
}

#[test]
fn manual_lists_the_ignored_and_refused_keys() {
    const PAGE: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/rabbitmq-tools.md"
    );
    const BEGIN: &str =
        "<!-- The rest is written by `WRITE_DOCS=1 cargo test -p warren-config`. -->\n";
    let rows = unsupported_keys::TABLE.iter().map(|(verdict, keys)| {
        let keys = keys.replace(' ', "`, `");
        match verdict {
            Verdict::Refused(why) => format!("| `{keys}` | refused | {why} |\n"),
            Verdict::Inactive(why) | Verdict::Ignored(why) => {
                format!("| `{keys}` | ignored | {why} |\n")
            }
            Verdict::Satisfied => String::new(),
        }
    });
    let table = format!(
        "\n| key prefixes | result | reason |\n|---|---|---|\n{}",
        String::from_iter(rows)
    );
    crate::manual::compare(PAGE, BEGIN, &table);
}

#[test]
fn older_management_listener_without_a_certificate_uses_the_amqp_certificate() {
    let text = "ssl_options.certfile = c.pem\nssl_options.keyfile = k.pem\n\
                management.listener.port = 15671\nmanagement.listener.ssl = true\n";
    let certificate = |text: &str| of_conf(text).expect("is valid").tls.http.certfile;
    assert_eq!(certificate(text), Some("c.pem".into()));
    let own = format!("{text}management.listener.ssl_opts.certfile = own.pem");
    assert_eq!(certificate(&own), Some("own.pem".into()));
}

#[test]
fn port_that_rabbitmq_would_not_open_listens_only_on_loopback() {
    for (text, is_local) in [
        (
            "prometheus.tcp.ip = 0.0.0.0\nprometheus.ssl.port = 1",
            false,
        ),
        (
            "prometheus.tcp.ip = 0.0.0.0\nprometheus.tcp.listener = none",
            true,
        ),
    ] {
        let metrics = of_conf(text).expect("is valid").metrics;
        assert_eq!(metrics.ip().is_loopback(), is_local, "{text}");
    }
}

#[test]
fn only_amqp_also_listens_on_ipv6_unless_it_has_an_address() {
    let with = |name: &str, value: &str| {
        let places = ["CONF_ENV_FILE", "CONFIG_FILES", "ADVANCED_CONFIG_FILE"];
        let all = places.map(|it| (it, "/dev/null")).into_iter();
        let all = all.chain([("CONFIG_FILE", "/dev/null"), (name, value)]);
        let all = all.map(|(name, value)| (format!("RABBITMQ_{name}"), value.to_owned()));
        let config = image::config(&all.collect()).expect("is valid");
        format!("{:?} {}", config.amqp, config.http)
    };
    let is_separate = std::fs::read("/proc/sys/net/ipv6/bindv6only").is_ok_and(|it| it == b"1\n");
    let has_both = std::net::TcpListener::bind("[::1]:0").is_ok() && !is_separate;
    let any = if has_both { "[::]" } else { "0.0.0.0" };
    assert_eq!(with("NODENAME", "a"), format!("[{any}:5672] 0.0.0.0:15672"));
    assert_eq!(with("NODE_PORT", "7"), format!("[{any}:7] 0.0.0.0:15672"));
    let given = with("NODE_IP_ADDRESS", "0.0.0.0");
    assert_eq!(given, "[0.0.0.0:5672] 0.0.0.0:15672");
}

#[test]
fn conf_supports_references_triple_quotes_and_escaped_dots() {
    let config = of_conf(
        "default_user = $( cluster_name )!\ncluster_name = $(WHO)\n\
         default_pass = '''\nit's\n#1\n''' # c\nloopback_users.a\\.b = true",
    )
    .expect("is valid");
    assert_eq!(config.default_user.as_deref(), Some("ann!"));
    assert_eq!(config.default_pass.as_deref(), Some("it's\n#1"));
    assert_eq!(config.loopback_users, ["guest", "a.b"]);
    let error = of_conf("a = $(b)$(b)\nb = $(a)").expect_err("is a cycle");
    assert!(error.contains("circular"), "{error}");
}

#[test]
fn absolute_limits_override_relative_ones_in_any_order() {
    let config = of_conf("disk_free_limit.absolute = 7\ndisk_free_limit.relative = 2");
    let config = config.expect("is valid");
    assert_eq!(
        (config.disk_free_limit, config.disk_free_relative),
        (7, None)
    );
}

#[test]
fn equivalent_erlang_spellings_give_the_same_term() {
    for (spelling, plain) in [
        (r#"<<"pä"/utf8>>"#, "pä"),
        (r#"<<"a" "b", 99>>"#, "abc"),
        ("<<>>", "''"),
        ("10% comment\n", "10"),
        ("1_000, 16#FF", "1000, 255"),
        (r#""\x41\101\x{41}\s\t\^a""#, "'AAA \t\x01'"),
        ("#{a=>1, b => 2}", "[{a,1},{b,2}]"),
    ] {
        let parse = |text| terms::file(&format!("[{text}]."), "it").expect(text);
        assert_eq!(parse(spelling), parse(plain));
    }
}

#[test]
fn unknown_erlang_key_causes_a_note_unless_ignoring_it_could_weaken_a_known_setting() {
    let load = |keys: &str| applied(erlang::settings(&format!("[{{rabbit, [{keys}]}}]."), "it"));
    let config = load("{ssl_apps, [asn1]}, {hartbeat, 5}, {license_line, \"x\"}").expect("starts");
    assert_eq!(config.notes.len(), 3);
    assert!(config.notes[1].contains("did you mean 'heartbeat'"));
    for keys in [
        "{ssl_options, [{verfy, verify_peer}]}",
        "{default_pass, {encrypted, <<\"x\">>}}",
        "{disk_free_limit, {relativ, 2}}",
        "{quorum_queues_enabled, false}",
    ] {
        assert!(load(keys).is_err(), "{keys}");
    }
}

#[test]
fn erlang_names_of_interceptors_are_applied() {
    for keys in [
        "{incoming_message_interceptors, [{set_header_timestamp, true}]}",
        "{message_interceptors, [{rabbit_msg_interceptor_timestamp, #{overwrite => true}}]}",
    ] {
        let config = applied(erlang::settings(&format!("[{{rabbit, [{keys}]}}]."), "it"));
        assert_eq!(
            config.expect("is valid").channels.timestamp_interceptor,
            Some(true)
        );
    }
}

#[test]
fn number_above_warrens_maximum_is_reduced_with_a_note() {
    let text = "[{rabbit, [{max_message_size, 1073741824}, {handshake_timeout, infinity},
                           {vm_memory_high_watermark, 1.5}]}].";
    let config = applied(erlang::settings(text, "it")).expect("is valid");
    let limits = (
        config.max_message_size,
        config.connections.handshake_timeout,
    );
    assert_eq!((limits, config.notes.len()), ((512 << 20, 3_600_000), 3));
    assert!(of_conf("vm_memory_high_watermark.relative = 40").is_err());
}

#[test]
fn value_with_a_unit_is_reduced_like_a_bare_number() {
    let text = "max_message_size = 1GiB\nhandshake_timeout = 2h\nheartbeat = 2m";
    let config = of_conf(text).expect("is valid");
    assert_eq!(config.max_message_size, 512 << 20);
    assert_eq!(config.connections.handshake_timeout, 3_600_000);
    assert_eq!(config.connections.heartbeat_secs, 120);
    assert_eq!(config.notes.len(), 2);
    assert!(of_conf("heartbeat = 1GiB").is_err());
}
