//! RabbitMQ's configuration: `rabbitmq.conf`, Erlang terms, and the variables of its image.
//!
//! All of them become `Setting`s under the keys of `rabbitmq.conf`, and the last value of a key
//! applies.
//!
//! Invariants:
//! - Each setting is applied, named in a warning, or refused.
//! - No error repeats a secret.

mod aliases;
mod auth_terms;
mod conf;
mod declarations;
pub mod enabled_plugins;
mod env_file;
mod erlang;
#[cfg(test)]
mod fuzz;
pub mod health_checks;
pub mod image;
pub mod payload;
pub mod plugins;
mod proplist;
mod static_shovels;
#[cfg(test)]
mod tests;
mod unsupported_keys;
mod variables;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use self::unsupported_keys::{HTTP_TLS, Verdict};
use super::{Config, Error, keys, secret_files, terms, text};
use crate::auth::Backend;
use crate::protocols::OptionalProtocol;

pub type Environment = BTreeMap<String, String>;

const FILE_BYTES_MAX: usize = 4 << 20;

/// The RabbitMQ version that Warren reports to tools.
pub const RABBITMQ_VERSION: &str = "4.3.0";

/// A key with its value and its place in a file or variable.
#[derive(Clone)]
struct Setting {
    place: String,
    key: String,
    value: String,
    /// The value is written in a `.conf` file, so it may contain references.
    is_conf_text: bool,
    /// The setting is an Erlang term, whose key RabbitMQ does not check.
    is_erlang: bool,
    /// The value of a key that has no form in `rabbitmq.conf`.
    term: Option<terms::Term>,
}

/// Whether the key has numbered or named items, such as `KEY.1`. The TLS lists also exist under
/// older prefixes, which `aliases` renames later.
fn is_list(key: &str) -> bool {
    key.ends_with(".versions")
        || key.ends_with(".ciphers")
        || keys::find(key).is_some_and(|it| it.is_list)
}

pub(crate) fn read(path: &Path) -> Result<String, Error> {
    text::read(path, FILE_BYTES_MAX).map_err(|cause| Error::Read {
        path: path.to_owned(),
        cause,
    })
}

/// True also if the path cannot be examined, so that reading it stops the start with the cause.
fn exists(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

/// The files that match a wildcard pattern, sorted. A path without wildcards is returned as it is.
fn matching(path: &Path) -> Result<Vec<PathBuf>, Error> {
    let pattern = path.to_string_lossy();
    if exists(path) || !pattern.contains(['*', '?', '[', '{']) {
        return Ok(vec![path.to_owned()]);
    }
    let failed = |cause: &str| Error::malformed(&pattern, cause);
    if pattern.contains('{') {
        return Err(failed("only the wildcards *, ? and [...] are supported"));
    }
    let found = glob::glob(&pattern).map_err(|error| failed(error.msg))?;
    found
        .map(|it| it.map_err(|error| failed(&error.to_string())))
        .collect()
}

/// The file itself, or a directory's files with this extension, sorted by name.
pub fn files(path: &Path, extension: &str) -> Result<Vec<PathBuf>, Error> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let listed = std::fs::read_dir(path).and_then(|all| all.map(|it| Ok(it?.path())).collect());
    let mut files: Vec<PathBuf> = listed.map_err(|cause| Error::Read {
        path: path.to_owned(),
        cause,
    })?;
    files.retain(|it| it.extension().is_some_and(|it| it == extension));
    files.sort_unstable();
    Ok(files)
}

/// Reads files, and directories such as `conf.d`. A subdirectory that is named like a file is an
/// error, unless the caller has warned of it and sets `skips_directories`.
fn settings_in(
    paths: impl IntoIterator<Item: AsRef<Path>>,
    skips_directories: bool,
    environment: &Environment,
) -> Result<Vec<Setting>, Error> {
    let mut settings = Vec::new();
    for path in paths {
        for file in files(path.as_ref(), "conf")? {
            if skips_directories && file.is_dir() {
                continue;
            }
            let text = read(&file)?;
            let is_erlang = file.extension().is_some_and(|it| it == "config")
                || text.trim_start().starts_with(['[', '%']);
            settings.extend(match is_erlang {
                true => erlang::settings(&text, &file.display().to_string())?,
                false => conf::settings(&text, &file)?,
            });
        }
    }
    conf::expand(&settings, environment)
}

/// Whether it is a key of RabbitMQ that Warren does not have.
pub(super) fn is_unsupported(key: &str) -> bool {
    unsupported_keys::classify(key, "").is_some()
}

/// Applies files, and directories such as `conf.d`.
pub(super) fn apply_files<'a>(
    config: &mut Config,
    paths: impl Iterator<Item = &'a Path>,
    environment: &Environment,
) -> Result<(), Error> {
    let paths: Vec<PathBuf> = paths.map(Path::to_path_buf).collect();
    record_files(config, &paths)?;
    apply(config, settings_in(&paths, false, environment)?)
}

/// Adds the files that [`settings_in`] reads to [`Config::sources`].
fn record_files(config: &mut Config, paths: &[PathBuf]) -> Result<(), Error> {
    for path in paths {
        let mut found = files(path, "conf")?;
        found.retain(|it| !it.is_dir());
        config.sources.files.extend(found);
    }
    Ok(())
}

fn apply(config: &mut Config, mut settings: Vec<Setting>) -> Result<(), Error> {
    aliases::rename(&mut settings);
    config.notes.extend(aliases::cap(&mut settings));
    let mut lists: BTreeMap<&str, toml::Table> = BTreeMap::new();
    let mut refusals = Vec::new();
    if config.is_drop_in
        && settings
            .iter()
            .any(|it| it.key.starts_with("default_user_tags"))
    {
        // In RabbitMQ the listed tags replace `administrator`.
        config.defaults.user_tags.clear();
    }
    let members = settings.iter().enumerate();
    let last_members =
        BTreeMap::from_iter(members.filter_map(|(index, it)| Some((it.member()?.0, index))));
    for (index, setting) in settings.iter().enumerate() {
        if let Some(term) = &setting.term {
            refusals.extend(set_static_shovels(config, setting, term).err());
            continue;
        }
        if let Some(key) = secret_files::key_of(&setting.key) {
            let refused = key.set_from_file(config, setting.value.as_ref()).err();
            refusals.extend(refused.map(|cause| setting.refused(cause)));
            continue;
        }
        let mut value = toml::Value::String(setting.value.clone());
        let member = setting.member();
        let name = member.map_or(&*setting.key, |(list, _)| list);
        let Some(known) = keys::find(name) else {
            refusals.extend(report_unsupported(config, setting).err());
            continue;
        };
        if let Some((list, member)) = member {
            let members = lists.entry(list).or_default();
            members.insert(member.to_owned(), value);
            // A list is checked as a whole, at its last member.
            if last_members[list] != index {
                continue;
            }
            value = std::mem::take(members).into();
        } else {
            lists.remove(name);
        }
        let refused = known.set(config, &value).err();
        refusals.extend(refused.map(|cause| setting.refused(cause)));
    }
    refusals.retain(|error| !defer(config, error));
    if !refusals.is_empty() {
        return Err(Error::Several(refusals));
    }
    apply_implied_settings(config, &settings);
    Ok(())
}

/// Keeps an error in the key of a protocol or a backend until it is known whether that is enabled.
/// Released versions ignored these keys, and must be replaceable without a change to the file.
fn defer(config: &mut Config, error: &Error) -> bool {
    let (Error::Value { key, .. } | Error::Unknown { key, .. }) = error else {
        return false;
    };
    if let Some(backend) = Backend::of_key(key) {
        config.auth.errors.push((backend, error.to_string()));
        return true;
    }
    let protocol = OptionalProtocol::of_key(key);
    let deferred = protocol.map(|it| (it, error.to_string()));
    config.protocols.errors.extend(deferred);
    protocol.is_some()
}

fn set_static_shovels(
    config: &mut Config,
    setting: &Setting,
    term: &terms::Term,
) -> Result<(), Error> {
    let shovels = static_shovels::parse(term).map_err(|cause| setting.refused(cause))?;
    for (name, shovel) in &shovels {
        let note = |it: &String| format!("{}: shovel '{name}': {it}", setting.place);
        config.notes.extend(shovel.notes.iter().map(note));
    }
    config.amqp_client.static_shovels = shovels;
    Ok(())
}

/// Applies the values that RabbitMQ derives from the absence of a key.
fn apply_implied_settings(config: &mut Config, settings: &[Setting]) {
    if settings
        .iter()
        .map(|it| it.key.trim_end_matches("_file"))
        .any(|key| key == "default_user" || key == "default_pass")
    {
        for part in [&mut config.default_user, &mut config.default_pass] {
            part.get_or_insert_with(|| "guest".to_owned());
        }
    }
    // If RabbitMQ would open no plain port, Warren keeps it on loopback for local health checks.
    let value = |key: String| Some(&*settings.iter().rfind(|it| it.key == key)?.value);
    for (section, plain) in [
        ("management", &mut config.http),
        ("prometheus", &mut config.metrics),
    ] {
        let has = |key| value(format!("{section}.{key}")).is_some();
        let is_off = value(format!("{section}.tcp.listener")) == Some("none");
        if is_off || (has("ssl.port") && !has("tcp.port") && !has("tcp.ip")) {
            plain.set_ip(Ipv4Addr::LOCALHOST.into());
        }
    }
}

fn report_unsupported(config: &mut Config, setting: &Setting) -> Result<(), Error> {
    let Setting {
        place, key, value, ..
    } = setting;
    match unsupported_keys::classify(key, value) {
        Some(Verdict::Satisfied) => {}
        Some(Verdict::Inactive(why) | Verdict::Ignored(why)) => config
            .notes
            .push(format!("{place}: '{key}' is ignored: {why}")),
        Some(Verdict::Refused(why)) => return Err(setting.refused(why.to_owned())),
        None if setting.is_erlang && may_be_ignored(key) => {
            let hint = keys::hint(key);
            let note = format!("{place}: '{key}' is ignored: Warren has no such setting{hint}");
            config.notes.push(note);
        }
        None => {
            return Err(Error::Unknown {
                place: place.clone(),
                key: key.clone(),
                hint: keys::hint(key),
            });
        }
    }
    Ok(())
}

/// RabbitMQ starts with any key in its Erlang files. An unknown key is still refused if it is a TLS
/// option or one of Warren's own, or if it stands for a value of a known key in an unknown form.
fn may_be_ignored(key: &str) -> bool {
    let mut parents = key.match_indices('.').map(|(at, _)| &key[..at]);
    let is_strict = |it| ["warren", "ssl_options"].contains(&it) || HTTP_TLS.contains(&it);
    !parents.any(|it| is_strict(it) || keys::find(it).is_some() || aliases::is_limit(it))
}

impl Setting {
    fn new(place: &str, key: &str, value: &str) -> Self {
        Self {
            place: place.to_owned(),
            key: key.to_owned(),
            value: value.to_owned(),
            is_conf_text: false,
            is_erlang: false,
            term: None,
        }
    }

    fn is_secret(&self) -> bool {
        let words = ["pass", "secret", "token", "key", "cookie", "uri", "url"];
        words.iter().any(|it| self.key.contains(it))
    }

    /// The list's key and the member's name, which may contain dots.
    fn member(&self) -> Option<(&str, &str)> {
        let mut dots = self.key.match_indices('.').map(|(at, _)| at);
        let at = dots.find(|at| is_list(&self.key[..*at]))?;
        Some((&self.key[..at], &self.key[at + 1..]))
    }

    fn refused(&self, cause: String) -> Error {
        Error::Value {
            place: self.place.clone(),
            key: self.key.clone(),
            cause,
        }
    }
}
