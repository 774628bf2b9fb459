//! Defines what a configuration key is, and finds keys by their names and variables.
//!
//! Each key is one row in a file of `sections/`. Its default, its environment variable, its `_file`
//! form and its line in the manual all come from that row.
//!
//! Invariants:
//! - A key that RabbitMQ has keeps RabbitMQ's name. Every other key begins with `warren.`.
//! - A released name, its variable, and the unit of its bare numbers never change their meaning.

use crate::Config;
use crate::sections::SECTIONS;
use crate::units::Unit;

type Setter = fn(&mut Config, &toml::Value) -> Result<(), String>;

/// Related keys, which share a table in the manual.
pub(crate) struct Section {
    /// `None` if the manual describes these keys only in the rows of another section.
    #[cfg_attr(not(test), expect(dead_code, reason = "a test generates the manual"))]
    pub(crate) title: Option<&'static str>,
    pub(crate) keys: &'static [Key],
}

/// A row of the key table. `S` is `()` until [`Key::sets`] completes the row.
pub(crate) struct Key<S = Setter> {
    pub(crate) name: &'static str,
    /// Earlier names, which keep working without a warning.
    pub(crate) former_names: &'static [&'static str],
    /// Without a default, the field keeps its empty value.
    pub(crate) default: Option<&'static str>,
    pub(crate) unit: Option<Unit>,
    pub(crate) is_list: bool,
    pub(crate) may_be_empty: bool,
    pub(crate) description: &'static str,
    setter: S,
}

/// Begins a row.
pub(crate) const fn key(name: &'static str) -> Key<()> {
    Key {
        name,
        former_names: &[],
        default: None,
        unit: None,
        is_list: false,
        may_be_empty: false,
        description: "",
        setter: (),
    }
}

impl Key<()> {
    pub(crate) const fn formerly(mut self, names: &'static [&'static str]) -> Self {
        self.former_names = names;
        self
    }

    /// The value that [`Config::default`] passes to the setter, as a user would write it.
    pub(crate) const fn default(mut self, value: &'static str) -> Self {
        self.default = Some(value);
        self
    }

    /// Accepts values such as `10s` or `64MiB`. The setter receives a whole number of `unit`, which
    /// is also the meaning of a bare number.
    pub(crate) const fn unit(mut self, unit: Unit) -> Self {
        self.unit = Some(unit);
        self
    }

    /// In `rabbitmq.conf`, the items may be written as `KEY.1` or `KEY.NAME`. The setter receives
    /// them together, as a table.
    pub(crate) const fn list(mut self) -> Self {
        self.is_list = true;
        self
    }

    /// An empty variable sets the key to the empty string. For other keys it counts as unset,
    /// because Compose files turn unset variables into empty ones.
    pub(crate) const fn may_be_empty(mut self) -> Self {
        self.may_be_empty = true;
        self
    }

    /// The description in the manual, as Markdown.
    pub(crate) const fn about(mut self, description: &'static str) -> Self {
        self.description = description;
        self
    }

    pub(crate) const fn sets(self, setter: Setter) -> Key {
        Key {
            name: self.name,
            former_names: self.former_names,
            default: self.default,
            unit: self.unit,
            is_list: self.is_list,
            may_be_empty: self.may_be_empty,
            description: self.description,
            setter,
        }
    }
}

impl Key {
    pub(crate) fn set(&self, config: &mut Config, value: &toml::Value) -> Result<(), String> {
        config.sources.secret_files.remove(self.name);
        if let (Some(unit), Some(text)) = (self.unit, value.as_str())
            && let Some(number) = unit.convert(text)?
        {
            // TOML's integers are signed, so a string holds more.
            let set = (self.setter)(config, &number.to_string().into());
            return set.map_err(|cause| format!("{cause} ('{text}' in {})", unit.name()));
        }
        (self.setter)(config, value)
    }

    /// The current name, and then the former ones.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.former_names.iter().copied())
    }
}

/// Stores a parsed value, for use in setters.
pub(crate) fn put<T>(value: Result<T, String>, field: &mut T) -> Result<(), String> {
    *field = value?;
    Ok(())
}

/// Like [`put`], for an optional field.
pub(crate) fn put_some<T>(value: Result<T, String>, field: &mut Option<T>) -> Result<(), String> {
    put(value.map(Some), field)
}

pub(crate) fn all() -> impl Iterator<Item = &'static Key> {
    SECTIONS.iter().flat_map(|section| section.keys)
}

/// Finds a key by its current name or a former one.
pub(crate) fn find(name: &str) -> Option<&'static Key> {
    all().find(|key| key.names().any(|it| it == name))
}

/// `listeners.tcp.default` is `WARREN_LISTENERS_TCP_DEFAULT`, and `warren.zone` is `WARREN_ZONE`.
pub(crate) fn variable(name: &str) -> String {
    let name = name.strip_prefix("warren.").unwrap_or(name);
    format!("WARREN_{}", name.replace('.', "_").to_ascii_uppercase())
}

pub(crate) fn find_variable(wanted: &str) -> Option<&'static Key> {
    all().find(|key| key.names().any(|it| variable(it) == wanted))
}

/// The text that follows "unknown key": the most similar key, or that only RabbitMQ has this one.
pub(crate) fn hint(unknown: &str) -> String {
    let unsupported = || " (a key of RabbitMQ that is not supported yet)".to_owned();
    let prefixed = format!("warren.{unknown}");
    let distance_to = |name| edit_distance(unknown, name).min(edit_distance(&prefixed, name));
    all()
        .flat_map(|key| key.names().map(|name| (distance_to(name), key.name)))
        .min()
        .filter(|(distance, _)| *distance <= 2)
        .map(|(_, name)| format!(" (did you mean '{name}'?)"))
        .or_else(|| crate::rabbitmq::is_unsupported(unknown).then(unsupported))
        .unwrap_or_default()
}

/// The Levenshtein distance.
#[must_use]
pub fn edit_distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut corner = row[0];
        row[0] = i + 1;
        for (j, y) in b.bytes().enumerate() {
            let next = (corner + usize::from(x != y))
                .min(row[j] + 1)
                .min(row[j + 1] + 1);
            corner = row[j + 1];
            row[j + 1] = next;
        }
    }
    row[b.len()]
}
