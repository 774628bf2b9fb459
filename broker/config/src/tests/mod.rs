//! Tests the loading of TOML files and variables.

mod page;
mod rows;

use std::path::Path;

use super::load::{has_unquoted_string, parse_toml};
use super::*;

fn with_variables(config: Config, variables: &[(&str, &str)]) -> Config {
    let variables = variables.iter().map(|it| (it.0.into(), it.1.into()));
    config.load(None, &variables.collect()).expect("is valid")
}

fn from_toml(text: &str) -> Result<Config, Error> {
    let mut config = Config::default();
    let table: toml::Table = toml::from_str(text).expect("test text is TOML");
    config.apply_table(&table, "", "test.toml").map(|()| config)
}

#[test]
fn variable_overrides_the_file_and_an_unknown_one_causes_a_warning() {
    let config = from_toml("heartbeat = 30\nlisteners.tcp.default = 5700").expect("known keys");
    let variables = [
        ("WARREN_HEARTBEAT", "15"),
        ("WARREN_NONSENSE", "1"),
        ("PATH", "x"),
    ];
    let config = with_variables(config, &variables);
    assert_eq!(config.connections.heartbeat_secs, 15);
    assert_eq!(config.amqp, vec![SocketAddr::from(([127, 0, 0, 1], 5700))]);
    assert_eq!(
        config.notes,
        ["unknown environment variable WARREN_NONSENSE is ignored"]
    );
}

#[test]
fn empty_variable_counts_as_unset() {
    let config = from_toml("cluster_name = 'shop'").expect("a known key");
    let empty = [
        "WARREN_CLUSTER_NAME",
        "WARREN_NODE_NAME",
        "WARREN_HEARTBEAT",
        "WARREN_LOOPBACK_USERS",
    ];
    let config = with_variables(config, &empty.map(|name| (name, "")));
    assert_eq!(config.notes, [""; 0]);
    let default = Config::default();
    assert_eq!(config.cluster_name(), "shop");
    assert_eq!(config.node_name, default.node_name);
    assert_eq!(
        config.connections.heartbeat_secs,
        default.connections.heartbeat_secs
    );
    assert_eq!(config.loopback_users, [""; 0], "this key may be empty");
    for key in ["cluster_name", "warren.node_name"] {
        let error = from_toml(&format!("{key} = ' '")).expect_err("no name");
        assert!(error.to_string().contains("must not be empty"), "{error}");
    }
}

#[test]
fn io_threads_leave_one_core_to_the_log_by_default() {
    let config = Config::default();
    assert_eq!([1, 2, 8].map(|cores| config.io_threads(cores)), [1, 1, 7]);
    let config = from_toml("warren.io_threads = 2").expect("a known key");
    assert_eq!(config.io_threads(8), 2);
    assert!(from_toml("warren.io_threads = 0").is_err());
}

#[test]
fn current_name_overrides_a_former_one() {
    for text in [
        "log.sync = 'os'\nwarren.storage.sync = 'data'",
        "warren.storage.sync = 'data'\nlog.sync = 'os'",
    ] {
        assert!(from_toml(text).expect("known keys").storage.log_sync);
    }
    let variables = [("WARREN_LOG_SYNC", "os"), ("WARREN_STORAGE_SYNC", "data")];
    assert!(
        with_variables(Config::default(), &variables)
            .storage
            .log_sync
    );
}

#[test]
fn later_source_overrides_an_earlier_one_under_either_name() {
    let config = from_toml("warren.storage.sync = 'os'").expect("a known key");
    let config = with_variables(config, &[("WARREN_LOG_SYNC", "data")]);
    assert!(config.storage.log_sync);
}

#[test]
fn hint_suggests_the_current_name_with_its_prefix() {
    for unknown in ["log.syncs", "storage.sync", "warren.storage.synk"] {
        let hint = keys::hint(unknown);
        assert_eq!(hint, " (did you mean 'warren.storage.sync'?)");
    }
}

#[test]
fn unknown_keys_are_refused_by_name() {
    let error = from_toml("hartbeat = 30")
        .expect_err("misspelt")
        .to_string();
    assert_eq!(
        error,
        "test.toml: unknown key 'hartbeat' (did you mean 'heartbeat'?)"
    );
    let error = from_toml("trust_store.directory = 'a'")
        .expect_err("not built")
        .to_string();
    assert!(error.contains("'trust_store.directory'"), "{error}");
    assert!(error.contains("not supported yet"), "{error}");
}

#[test]
fn unquoted_strings_identify_a_file_in_rabbitmqs_format() {
    for text in [
        "a = b\nlog.file = x.log",
        "disk_free_limit.absolute = 2GB # much",
    ] {
        assert!(has_unquoted_string(text), "{text}");
    }
    for text in [
        "# a = b\nheartbeat = 30 # s",
        "a = 'b'\nb = [\"c\"]\nc = true",
        "a b",
    ] {
        assert!(!has_unquoted_string(text), "{text}");
    }
    let config = from_toml("loopback_users.guest = false\nloopback_users.ann = true");
    assert_eq!(config.expect("a known key").loopback_users, ["ann"]);
}

#[test]
fn error_does_not_show_the_password() {
    for (text, place) in [
        ("a = 1\ndefault_pass = \"hunter2", "line 2, column "),
        ("default_pass = hunter2", "line 1, column 16"),
        ("default_pass = 4711", "default_pass"),
    ] {
        let read = parse_toml(text, Path::new("warren.toml"));
        let read = read.and_then(|table| Config::default().apply_table(&table, "", "it"));
        let error = read.expect_err("no text").to_string();
        assert!(error.contains(place), "{error}");
        assert!(
            !error.contains("hunter") && !error.contains("4711"),
            "{error}"
        );
    }
}

#[test]
fn error_for_an_invalid_value_names_its_key() {
    let error = from_toml("frame_max = 12")
        .expect_err("too small")
        .to_string();
    assert_eq!(
        error,
        "test.toml: key 'frame_max': 12 is not between 4096 and 2147483647"
    );
    let error = from_toml("heartbeat = 'often'")
        .expect_err("no number")
        .to_string();
    assert_eq!(
        error,
        "test.toml: key 'heartbeat': 'often' is not a whole number"
    );
}

#[test]
fn log_levels_are_translated_and_unknown_ones_are_refused() {
    for (given, level) in [
        (" info\n", "info"),
        ("Debug", "debug"),
        ("notice", "warn"),
        ("emergency", "error"),
        ("none", "off"),
        ("info,warren=debug", "info,warren=debug"),
    ] {
        let config = from_toml(&format!("log.console.level = {given:?}"));
        assert_eq!(config.expect("a level").logging.levels()[0], level);
    }
    for wrong in ["inof", "", "warren", "info,warren=inof"] {
        let error = from_toml(&format!("log.console.level = '{wrong}'")).expect_err("no level");
        assert!(error.to_string().contains("log.console.level"), "{error}");
    }
}

#[test]
fn backup_time_is_a_time_of_day_or_off() {
    let config = from_toml("warren.backup.time = '23:59'\nwarren.backup.keep_days = 7");
    let config = config.expect("known keys");
    assert_eq!(config.backup.time, Some(TimeOfDay { minutes: 1439 }));
    assert_eq!(config.backup.keep_days, 7);
    let config = from_toml("warren.backup.time = 'off'").expect("known");
    assert_eq!(config.backup.time, None);
    for wrong in ["24:00", "2", "02:60", "2:00 pm", "+2:00"] {
        let error = from_toml(&format!("warren.backup.time = '{wrong}'")).expect_err("no time");
        assert!(error.to_string().contains("HH:MM"), "{error}");
    }
}

#[test]
fn sizes_and_durations_accept_units() {
    let config = from_toml(
        "vm_memory_high_watermark.absolute = '1GiB'\ndisk_free_limit.absolute = '2GB'\n\
         warren.cluster.fence_after = '20s'\nwarren.cluster.replace_after = '20s'",
    );
    let config = with_variables(config.expect("known keys"), &[("WARREN_HEARTBEAT", "2m")]);
    assert_eq!(config.memory_high_watermark, MemoryLimit::Absolute(1 << 30));
    assert_eq!(config.disk_free_limit, 2_000_000_000);
    assert_eq!(
        (
            config.recovery.fence_after,
            config.recovery.replace_after_secs
        ),
        (20_000, 20)
    );
    assert_eq!(config.connections.heartbeat_secs, 120);
    assert_eq!(
        Config::default().set("handshake_timeout", "2h"),
        Err("7200000 is not between 1 and 3600000 ('2h' in milliseconds)".into())
    );
}
