//! Applies a configuration file and the `WARREN_*` variables.
//!
//! An unknown key in a file is an error, and an unknown variable causes a warning.

use std::path::Path;

use crate::rabbitmq::{self, Environment};
use crate::{Config, Error, container, keys, secret_files, values};

/// Variables that are not keys, because other parts of Warren read them.
const IGNORED_VARIABLES: &[&str] = &[
    "WARREN_CONFIG",
    container::DEFAULTS,
    "WARREN_BIN",
    "WARREN_SERVER",
    "WARREN_PASSWORD",
    "WARREN_PASSWORD_FILE",
    "WARREN_LOG",
    "WARREN_FROM",
    "WARREN_FROM_AMQP",
    "WARREN_FROM_USER",
    "WARREN_FROM_PASSWORD",
    "WARREN_FROM_PASSWORD_FILE",
];

impl Config {
    /// Applies `file`, if there is one, and then the `WARREN_*` variables.
    ///
    /// # Errors
    /// An unreadable file, an unknown key or an invalid value.
    pub fn load(mut self, file: Option<&Path>, environment: &Environment) -> Result<Self, Error> {
        if let Some(path) = file {
            let has_rabbitmq_name = path.is_dir()
                || path
                    .extension()
                    .is_some_and(|it| it == "conf" || it == "config");
            // A TOML file may also have such a name.
            let is_toml = !has_rabbitmq_name || self.clone().apply_file(path).is_ok();
            if is_toml {
                self.apply_file(path)?;
                self.sources.files.push(path.to_owned());
            }
            let conf_d = path.with_file_name("conf.d");
            let has_conf_d = path.ends_with("rabbitmq.conf") && conf_d.is_dir();
            let files = [(!is_toml).then_some(path), has_conf_d.then_some(&*conf_d)];
            rabbitmq::apply_files(&mut self, files.into_iter().flatten(), environment)?;
        }
        let mut settings = environment.clone();
        settings.retain(|name, value| !container::is_service_link(name, value, environment));
        let unknown = self.apply_environment(settings.into_iter())?;
        self.notes.extend(
            unknown
                .iter()
                .map(|it| format!("unknown environment variable {it} is ignored")),
        );
        Ok(self)
    }

    fn apply_file(&mut self, path: &Path) -> Result<(), Error> {
        let text = std::fs::read_to_string(path).map_err(|cause| Error::Read {
            path: path.to_owned(),
            cause,
        })?;
        let table = parse_toml(&text, path)?;
        self.apply_table(&table, "", &path.display().to_string())
    }

    pub(crate) fn apply_table(
        &mut self,
        table: &toml::Table,
        prefix: &str,
        place: &str,
    ) -> Result<(), Error> {
        for (name, value) in table {
            let key = if prefix.is_empty() {
                name.clone()
            } else {
                format!("{prefix}.{name}")
            };
            // These keys are also prefixes of other keys.
            let prefixes = [
                "log.file",
                "auth_ldap.dn_lookup_bind",
                "auth_ldap.other_bind",
            ];
            let is_section = prefixes.contains(&key.as_str()) && value.is_table();
            let refused = |cause| Error::Value {
                place: place.to_owned(),
                key: key.clone(),
                cause,
            };
            if let Some(known) = keys::find(&key).filter(|_| !is_section) {
                known.set(self, value).map_err(refused)?;
            } else if let Some(known) = secret_files::key_of(&key) {
                let path = values::text(value).map_err(refused)?;
                known.set_from_file(self, path.as_ref()).map_err(refused)?;
            } else if let toml::Value::Table(inner) = value {
                self.apply_table(inner, &key, place)?;
            } else {
                let hint = keys::hint(&key);
                return Err(Error::Unknown {
                    place: place.to_owned(),
                    key,
                    hint,
                });
            }
        }
        Ok(())
    }

    /// Returns the names of the unknown variables.
    fn apply_environment(
        &mut self,
        environment: impl Iterator<Item = (String, String)>,
    ) -> Result<Vec<String>, Error> {
        let (mut unknown, environment) = (Vec::new(), Environment::from_iter(environment));
        for (name, value) in &environment {
            if !name.starts_with("WARREN_") || IGNORED_VARIABLES.contains(&name.as_str()) {
                continue;
            }
            let direct = keys::find_variable(name);
            let stem = name.strip_suffix("_FILE").unwrap_or_default();
            let Some(known) = direct.or_else(|| keys::find_variable(stem)) else {
                unknown.push(name.clone());
                continue;
            };
            if value.is_empty() && !(direct.is_some() && known.may_be_empty) {
                continue;
            }
            let set = if direct.is_some() {
                known.set(self, &value.as_str().into())
            } else if environment.get(stem).is_some_and(|it| !it.is_empty()) {
                Err(format!("{stem} is also set; use only one of them"))
            } else {
                known.set_from_file(self, value.as_ref())
            };
            set.map_err(|cause| Error::Value {
                place: format!("environment variable {name}"),
                key: known.name.to_owned(),
                cause,
            })?;
        }
        Ok(unknown)
    }
}

pub(crate) fn parse_toml(text: &str, path: &Path) -> Result<toml::Table, Error> {
    toml::from_str(text).map_err(|cause| {
        let start = cause.span().map_or(0, |span| span.start);
        let before = text.get(..start).unwrap_or_default();
        let line = before.rsplit('\n').next().unwrap_or_default();
        Error::Syntax {
            path: path.to_owned(),
            line: before.matches('\n').count() + 1,
            column: line.chars().count() + 1,
            hint: if has_unquoted_string(text) {
                " (quote string values; for RabbitMQ's format, use a file name that ends in .conf)"
            } else {
                ""
            },
            cause: cause.message().to_owned(),
        }
    })
}

/// Whether any value is a string without quotes, as in RabbitMQ's files.
pub(crate) fn has_unquoted_string(text: &str) -> bool {
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let mut values = lines.filter_map(|line| Some(line.split_once('=')?.1.trim()));
    values.any(|value| {
        let word = value.split([' ', '#']).next().unwrap_or_default();
        let is_toml = value.starts_with(['"', '\'', '[', '{']);
        !is_toml && !["true", "false"].contains(&word) && word.contains(char::is_alphabetic)
    })
}

/// This process's environment variables, without those that are not valid UTF-8.
pub fn environment() -> Environment {
    let all = std::env::vars_os();
    all.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .collect()
}
