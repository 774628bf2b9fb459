//! Tests the rules for the rows of all keys, and that released keys keep their meaning.

use std::collections::BTreeMap;

use super::{from_toml, with_variables};
use crate::rabbitmq::Environment;
use crate::{Config, keys};

/// A line of `keys-0.3.0.txt`.
struct Released {
    key: &'static str,
    variable: &'static str,
    value: &'static str,
    default: Option<&'static str>,
}

fn released() -> Vec<Released> {
    let lines = include_str!("keys-0.3.0.txt").lines();
    let parse = |line: &'static str| {
        let words = Vec::from_iter(line.split(' '));
        Released {
            key: words[0],
            variable: words[1],
            value: words[2],
            default: words.get(3).copied(),
        }
    };
    lines.filter(|it| !it.starts_with('#')).map(parse).collect()
}

fn with(key: &str, value: &str) -> Config {
    let mut config = Config::default();
    assert_eq!(config.set(key, value), Ok(()), "{key}");
    config
}

#[test]
fn released_keys_and_variables_are_applied_without_a_warning() {
    let file = std::env::temp_dir().join(format!("warren-released-{}.conf", std::process::id()));
    for Released {
        key,
        variable,
        value,
        ..
    } in released()
    {
        let mut expected = with(key, value);
        assert_ne!(expected, Config::default(), "{key}");
        assert_eq!(expected.notes, [""; 0], "{key}");

        let is_bare = value.parse::<f64>().is_ok() || value.parse::<bool>().is_ok();
        let quote = if is_bare { "" } else { "'" };
        let toml = from_toml(&format!("{key} = {quote}{value}{quote}"));
        assert_eq!(toml.expect(key), expected, "{key}");
        let from_variable = with_variables(Config::default(), &[(variable, value)]);
        assert_eq!(from_variable, expected, "{variable}");

        // The second line is not TOML, so the file is read in RabbitMQ's format.
        let text = format!("{key} = {value}\nauth_backends.1 = internal");
        std::fs::write(&file, text).expect("is writable");
        let conf = Config::default().load(Some(&file), &Environment::new());
        if ["default_user", "default_pass"].contains(&key) {
            expected.default_user.get_or_insert_with(|| "guest".into());
            expected.default_pass.get_or_insert_with(|| "guest".into());
        }
        expected.sources.files.push(file.clone());
        assert_eq!(conf.expect(key), expected, "{key}");
    }
    std::fs::remove_file(file).expect("exists");
}

/// The released defaults are bare numbers and the current ones have units, so this also fails if
/// the unit of a key changes.
#[test]
fn released_defaults_are_unchanged() {
    for Released { key, default, .. } in released() {
        if let Some(default) = default {
            // An explicit list also binds AMQP 1.0, which 0.3.0 did not serve.
            let expected = Config {
                amqp10_adds_anonymous: key != "auth_mechanisms",
                ..Config::default()
            };
            assert_eq!(with(key, default), expected, "{key}");
        }
    }
}

#[test]
fn former_names_set_the_same_fields_in_the_same_units() {
    assert_eq!(with("shutdown_timeout", "7").shutdown_timeout, 7);
    assert_eq!(with("cluster.shards", "7").shards, 7);
    assert_eq!(
        with("cluster.replace_after", "7")
            .recovery
            .replace_after_secs,
        7
    );
    assert_eq!(with("cluster.transfer_rate", "7").recovery.transfer_rate, 7);
    assert_eq!(with("log.young_bytes", "7").storage.recent_bytes, 7);
    assert_eq!(with("log.recent_bytes", "7").storage.recent_bytes, 7);
    assert_eq!(
        with("log.segment_bytes", "2MiB").storage.segment_bytes,
        2 << 20
    );
    assert!(!with("log.sync", "os").storage.log_sync && Config::default().storage.log_sync);
}

#[test]
fn defaults_equal_those_that_the_simulator_uses() {
    use warren_broker_model::{auth::sasl::Mechanism, topology::CONSUMER_TIMEOUT};
    let config = Config::default();
    assert_eq!(config.consumer_timeout, CONSUMER_TIMEOUT);
    assert_eq!(config.mechanisms, Mechanism::DEFAULT);
    assert_eq!(
        config.connections.frame_max,
        warren_protocol::limits::FRAME_MAX_BYTES_DEFAULT
    );
}

#[test]
fn every_row_has_a_description_and_its_own_names_and_variables() {
    let (mut names, mut variables) = (BTreeMap::new(), BTreeMap::new());
    for key in keys::all() {
        assert!(key.description.ends_with('.'), "{}", key.name);
        for name in key.names() {
            assert_eq!(names.insert(name, key.name), None, "{name}");
            let owner = *variables.entry(keys::variable(name)).or_insert(key.name);
            // This conflict is released.
            let is_known = (name, owner) == ("warren.listeners.tcp", "listeners.tcp");
            assert!(owner == key.name || is_known, "{name} and {owner}");
        }
    }
}
