//! RabbitMQ's configuration: `rabbitmq.conf`, Erlang terms, and the variables of its image.
//!
//! All of them become [`Setting`]s under the keys of `rabbitmq.conf`, of which the last one counts.
//! Always holds: each is obeyed, named in a note, or refused; and no error repeats a line.

mod conf;
mod erlang;
mod foreign;
pub(crate) mod image;
pub(crate) mod plugins;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use self::foreign::Verdict;
use super::{Config, Error, keys, text};

pub(crate) type Environment = BTreeMap<String, String>;

/// Keys that have numbered or named ones below them, by their ends.
const FAMILIES: [&str; 7] = [
    "management.cors.allow_origins",
    "listeners.tcp",
    "listeners.ssl",
    "loopback_users",
    "auth_mechanisms",
    ".versions",
    ".ciphers",
];

/// A key with its value, and where they stand.
#[derive(Clone)]
struct Setting {
    place: String,
    key: String,
    value: String,
}

fn read(path: &Path) -> Result<String, Error> {
    let bytes = std::fs::read(path).map_err(|cause| Error::Read {
        path: path.to_owned(),
        cause,
    })?;
    Ok(text::decode(&bytes))
}

/// The file, or those of a folder that end so, by their names.
pub(crate) fn files(path: &Path, extension: &str) -> Result<Vec<PathBuf>, Error> {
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

fn settings_in(path: &Path, environment: &Environment) -> Result<Vec<Setting>, Error> {
    let mut settings = Vec::new();
    for file in files(path, "conf")? {
        let (text, place) = (read(&file)?, file.display().to_string());
        settings.extend(match file.extension().is_some_and(|it| it == "config") {
            true => erlang::settings(&text, &place)?,
            false => conf::settings(&text, &place, environment)?,
        });
    }
    Ok(settings)
}

/// Whether it is a key of RabbitMQ that Warren does not have.
pub(super) fn is_foreign(key: &str) -> bool {
    foreign::judge(key, "").is_some()
}

/// Applies files, and folders like `conf.d`.
pub(super) fn apply_files<'a>(
    config: &mut Config,
    paths: impl Iterator<Item = &'a Path>,
    environment: &Environment,
) -> Result<(), Error> {
    let settings: Result<Vec<_>, _> = paths.map(|path| settings_in(path, environment)).collect();
    apply(config, settings?.concat())
}

fn apply(config: &mut Config, mut settings: Vec<Setting>) -> Result<(), Error> {
    foreign::rename(&mut settings);
    let mut families: BTreeMap<&str, toml::Table> = BTreeMap::new();
    let mut refusals = Vec::new();
    for setting in &settings {
        let mut value = toml::Value::String(setting.value.clone());
        let member = setting.key.rsplit_once('.');
        let member = member.filter(|(family, _)| FAMILIES.iter().any(|it| family.ends_with(it)));
        let name = member.map_or(&*setting.key, |(family, _)| family);
        let Some(known) = keys::find(name) else {
            refusals.extend(pass_over(config, setting).err());
            continue;
        };
        if let Some((family, member)) = member {
            let members = families.entry(family).or_default();
            members.insert(member.to_owned(), value);
            value = members.clone().into();
            // A list is judged whole, at its last member.
            let is_member =
                |it: &&Setting| it.key.rsplit_once('.').is_some_and(|it| it.0 == family);
            if settings
                .iter()
                .rfind(is_member)
                .is_some_and(|last| !std::ptr::eq(last, setting))
            {
                continue;
            }
        } else {
            families.remove(name);
        }
        let refused = known.set(config, &value).err();
        refusals.extend(refused.map(|cause| setting.refused(cause)));
    }
    if !refusals.is_empty() {
        return Err(Error::Several(refusals));
    }
    complete(config, &settings);
    Ok(())
}

/// What RabbitMQ makes of keys that are not there.
fn complete(config: &mut Config, settings: &[Setting]) {
    if settings
        .iter()
        .any(|it| it.key == "default_user" || it.key == "default_pass")
    {
        for part in [&mut config.default_user, &mut config.default_pass] {
            part.get_or_insert_with(|| "guest".to_owned());
        }
    }
    // It has no port without TLS then. Ours is for health checks on the machine.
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

fn pass_over(config: &mut Config, setting: &Setting) -> Result<(), Error> {
    let Setting { place, key, value } = setting;
    match foreign::judge(key, value) {
        Some(Verdict::Holds) => {}
        Some(Verdict::PassedOver(why)) => config
            .notes
            .push(format!("{place}: '{key}' is passed over: {why}")),
        Some(Verdict::Refused(why)) => return Err(setting.refused(why.to_owned())),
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

impl Setting {
    fn refused(&self, cause: String) -> Error {
        Error::Value {
            place: self.place.clone(),
            key: self.key.clone(),
            cause,
        }
    }
}
