//! Reads and validates the JSON fields of one item in a definitions file. Errors name the field.

use serde_json::{Map, Value};
use warren_protocol::table::FieldTable;

use super::values::{self, WrongValue};
use super::{FileLocation, NAME_BYTES_MAX, ParseError, Secret, Section, TAGS_MAX, TEXT_BYTES_MAX};
use crate::auth::password;
use crate::definitions::{
    ApplyTo, HashingAlgorithm, PermissionRow, PolicyRow, Quota, Quotas, VhostRow,
};

/// One item of a section.
pub(super) struct Item<'a> {
    section: Section,
    index: usize,
    /// The item's name, for error messages.
    name: String,
    fields: &'a Map<String, Value>,
}

impl<'a> Item<'a> {
    /// Wraps an item's value. Returns `None` if it is not a JSON object.
    pub(super) fn new(section: Section, index: usize, value: &'a Value) -> Option<Self> {
        let Value::Object(fields) = value else {
            return None;
        };
        let text = |field: &str| fields.get(field).and_then(Value::as_str);
        let name = match section {
            Section::Permissions | Section::TopicPermissions => text("user"),
            Section::Bindings => text("source"),
            _ => text("name"),
        };
        Some(Self {
            section,
            index,
            name: values::shortened(name.unwrap_or_default()),
            fields,
        })
    }

    /// The item's name, or its position if it has no name.
    pub(super) fn title(&self) -> String {
        if self.name.is_empty() {
            format!("{}[{}]", self.section.name(), self.index)
        } else {
            self.name.clone()
        }
    }

    pub(super) fn error(&self, field: &str, cause: impl Into<String>) -> ParseError {
        ParseError {
            place: Some(FileLocation {
                section: self.section,
                index: Some(self.index),
                name: self.name.clone(),
                field: field.to_owned(),
            }),
            cause: cause.into(),
        }
    }

    /// The whole item as JSON text.
    pub(super) fn to_json(&self) -> String {
        let mut fields = self.fields.clone();
        fields.sort_keys();
        Value::Object(fields).to_string()
    }

    /// The field, unless it is missing or `null`.
    pub(super) fn field(&self, field: &str) -> Option<&'a Value> {
        self.fields.get(field).filter(|value| !value.is_null())
    }

    pub(super) fn optional_text(&self, field: &str) -> Result<Option<&'a str>, ParseError> {
        let Some(value) = self.field(field) else {
            return Ok(None);
        };
        let Value::String(text) = value else {
            return Err(self.error(field, "must be a string"));
        };
        if text.len() > TEXT_BYTES_MAX {
            let cause = format!("{} bytes exceed the limit of {TEXT_BYTES_MAX}", text.len());
            return Err(self.error(field, cause));
        }
        Ok(Some(text))
    }

    pub(super) fn text(&self, field: &str) -> Result<&'a str, ParseError> {
        self.optional_text(field)?
            .ok_or_else(|| self.error(field, "required field is missing"))
    }

    /// A routing key, or the name of a binding's source or destination. It has 0 to 255 bytes.
    pub(super) fn short_text(&self, field: &str) -> Result<&'a str, ParseError> {
        let text = self.text(field)?;
        if text.len() > NAME_BYTES_MAX {
            let cause = format!("{} bytes exceed the limit of {NAME_BYTES_MAX}", text.len());
            return Err(self.error(field, cause));
        }
        Ok(text)
    }

    /// Like [`Item::short_text`], but a missing field is empty.
    pub(super) fn optional_short_text(&self, field: &str) -> Result<&'a str, ParseError> {
        match self.field(field) {
            Some(_) => self.short_text(field),
            None => Ok(""),
        }
    }

    /// A name that a client could use: not empty, and without line breaks.
    pub(super) fn name(&self, field: &str) -> Result<&'a str, ParseError> {
        let name = self.short_text(field)?;
        if name.is_empty() {
            return Err(self.error(field, "must not be empty"));
        }
        if name.contains(['\r', '\n']) {
            return Err(self.error(field, "must not contain a line break"));
        }
        Ok(name)
    }

    pub(super) fn flag(&self, field: &str, default: bool) -> Result<bool, ParseError> {
        let Some(value) = self.field(field) else {
            return Ok(default);
        };
        let flag = value.as_bool().or_else(|| value.as_str()?.parse().ok());
        flag.ok_or_else(|| self.error(field, "must be true or false"))
    }

    pub(super) fn arguments(&self) -> Result<FieldTable, ParseError> {
        let Some(value) = self.field("arguments") else {
            return Ok(FieldTable::new());
        };
        values::table(value).map_err(|WrongValue { path, cause }| {
            let field = format!("arguments{path}");
            self.error(&field, cause)
        })
    }

    /// The fields of a policy.
    pub(super) fn policy(&self) -> Result<PolicyRow, ParseError> {
        let definition = self.field("definition");
        let definition =
            definition.ok_or_else(|| self.error("definition", "required field is missing"))?;
        let definition = values::table(definition);
        let definition = definition.map_err(|WrongValue { path, cause }| {
            self.error(&format!("definition{path}"), cause)
        })?;
        let apply_to = self.optional_text("apply-to")?.unwrap_or("all");
        let apply_to = ApplyTo::from_name(apply_to).ok_or_else(|| {
            let cause = format!("unknown value '{}'", values::shortened(apply_to));
            self.error("apply-to", cause)
        })?;
        let priority = match self.field("priority") {
            None => Some(0),
            Some(value) => values::integer_from_json(value),
        };
        Ok(PolicyRow {
            pattern: self.text("pattern")?.to_owned(),
            apply_to,
            priority: priority.ok_or_else(|| self.error("priority", "must be a whole number"))?,
            definition,
        })
    }

    /// A field that is an object, or a list of pairs.
    pub(super) fn object(&self, field: &str) -> Result<Value, ParseError> {
        let value = self.field(field).and_then(values::pairs);
        let value = value.ok_or_else(|| self.error(field, "must be an object"))?;
        let fields = value.into_iter();
        let fields = fields.map(|(key, value)| (key.to_owned(), value.clone()));
        Ok(Value::Object(fields.collect()))
    }

    /// Reads an array of tags or a comma-separated string. The result is sorted, without
    /// duplicates.
    pub(super) fn tags(&self) -> Result<Vec<String>, ParseError> {
        tags_of(self.field("tags")).map_err(|cause| self.error("tags", cause))
    }

    /// The tags of a user. Old files have the field `administrator` instead.
    pub(super) fn user_tags(&self) -> Result<Vec<String>, ParseError> {
        match (self.field("tags"), self.field("administrator")) {
            (None, Some(Value::Bool(true))) => Ok(vec!["administrator".to_owned()]),
            (None, Some(Value::String(text))) if text == "true" => {
                Ok(vec!["administrator".to_owned()])
            }
            _ => self.tags(),
        }
    }

    /// The three patterns of a permission.
    pub(super) fn permission(&self) -> Result<PermissionRow, ParseError> {
        Ok(PermissionRow {
            configure: self.text("configure")?.to_owned(),
            write: self.text("write")?.to_owned(),
            read: self.text("read")?.to_owned(),
        })
    }

    /// The permissions that are nested in a user's item, by vhost.
    pub(super) fn permissions(&self) -> Result<Vec<(String, PermissionRow)>, ParseError> {
        let by_vhost = match self.field("permissions") {
            None => return Ok(Vec::new()),
            Some(Value::Object(by_vhost)) => by_vhost,
            Some(Value::Array(none)) if none.is_empty() => return Ok(Vec::new()),
            Some(_) => return Err(self.error("permissions", "must be an object")),
        };
        let permission = |(vhost, value): (&String, &'a Value)| {
            let Some(item) = Self::new(self.section, self.index, value) else {
                let field = format!("permissions.{}", values::shortened(vhost));
                return Err(self.error(&field, "must be an object"));
            };
            if vhost.is_empty() || vhost.len() > NAME_BYTES_MAX {
                return Err(self.error("permissions", "a vhost name is empty or too long"));
            }
            Ok((vhost.clone(), item.permission()?))
        };
        by_vhost.iter().map(permission).collect()
    }

    /// A password hash or a password. If the algorithm is not named, the hash's length determines
    /// it.
    pub(super) fn secret(&self) -> Result<Secret, ParseError> {
        let text = self.optional_text("password_hash")?;
        if let (None, Some(password)) = (text, self.optional_text("password")?)
            && !password.is_empty()
        {
            return Ok(Secret::Password(password.to_owned()));
        }
        let Some(hash) = password::from_base64(text.unwrap_or_default()) else {
            return Err(self.error("password_hash", "is not valid base64"));
        };
        let algorithm = match self.optional_text("hashing_algorithm")? {
            Some(name) => HashingAlgorithm::from_name(name).ok_or_else(|| {
                let cause = format!("unknown algorithm '{name}'");
                self.error("hashing_algorithm", cause)
            })?,
            None if hash.is_empty() => HashingAlgorithm::default(),
            None => HashingAlgorithm::ALL
                .into_iter()
                .find(|algorithm| password::hash_bytes(*algorithm) == hash.len())
                .ok_or_else(|| {
                    let cause = format!(
                        "no supported algorithm produces a hash of {} bytes",
                        hash.len()
                    );
                    self.error("password_hash", cause)
                })?,
        };
        Ok(Secret::Hash { algorithm, hash })
    }

    /// Reads a vhost's `metadata`, or in older files the same fields at the top of the item.
    pub(super) fn vhost_row(&self) -> Result<VhostRow, ParseError> {
        let none = Map::new();
        let metadata = match self.field("metadata") {
            None => &none,
            Some(Value::Object(fields)) => fields,
            // Erlang writes an empty object as an empty list.
            Some(Value::Array(fields)) if fields.is_empty() => &none,
            Some(_) => return Err(self.error("metadata", "must be an object")),
        };
        let text = |field: &str| match metadata.get(field) {
            None | Some(Value::Null) => self.optional_text(field),
            Some(Value::String(text)) if text.len() <= TEXT_BYTES_MAX => Ok(Some(text.as_str())),
            Some(_) => {
                let cause = format!("must be a string of at most {TEXT_BYTES_MAX} bytes");
                Err(self.error(&format!("metadata.{field}"), cause))
            }
        };
        let description = text("description")?.unwrap_or_default().to_owned();
        let default_queue_type = match text("default_queue_type")?.unwrap_or_default() {
            "undefined" => "",
            // RabbitMQ may write the name of the queue type's module.
            "rabbit_classic_queue" => "classic",
            "rabbit_quorum_queue" => "quorum",
            "rabbit_stream_queue" => "stream",
            kind => kind,
        };
        let tags = match metadata.get("tags") {
            None | Some(Value::Null) => self.tags()?,
            tags => tags_of(tags).map_err(|cause| self.error("metadata.tags", cause))?,
        };
        Ok(VhostRow {
            description,
            tags,
            default_queue_type: default_queue_type.to_owned(),
            ..VhostRow::default()
        })
    }

    /// Whether a vhost must not be deleted.
    pub(super) fn is_protected(&self) -> bool {
        let metadata = self.field("metadata");
        let said = metadata.and_then(|fields| fields.get("protected_from_deletion"));
        said.and_then(Value::as_bool) == Some(true)
    }

    /// Limits by name: an object, a list of pairs, or a list of objects.
    pub(super) fn limits(&self) -> Result<Vec<(String, String)>, ParseError> {
        limits(self.field("limits")).map_err(|cause| self.error("limits", cause))
    }
}

/// Reads a list of tags from a value, as [`Item::tags`] describes.
fn tags_of(value: Option<&Value>) -> Result<Vec<String>, String> {
    let words: Vec<&str> = match value {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(text)) => text.split(',').take(TAGS_MAX + 1).collect(),
        Some(Value::Array(words)) => words
            .iter()
            .map(|word| word.as_str().ok_or("a tag must be a string"))
            .collect::<Result<_, _>>()?,
        Some(_) => return Err("must be an array or a string".to_owned()),
    };
    if words.len() > TAGS_MAX {
        return Err(format!(
            "{} tags exceed the limit of {TAGS_MAX}",
            words.len()
        ));
    }
    if let Some(long) = words.iter().find(|word| word.len() > NAME_BYTES_MAX) {
        return Err(format!(
            "a tag of {} bytes exceeds the limit of {NAME_BYTES_MAX}",
            long.len()
        ));
    }
    let words = words.into_iter().map(str::trim);
    let mut tags: Vec<String> = words
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect();
    tags.sort_unstable();
    tags.dedup();
    Ok(tags)
}

/// Reads limits by name, as [`Item::limits`] describes. Values are as in the file: numbers, or
/// numbers in strings.
pub(super) fn limits(value: Option<&Value>) -> Result<Vec<(String, String)>, String> {
    let Some(value) = value.filter(|value| !value.is_null()) else {
        return Ok(Vec::new());
    };
    let printed = |(name, value): (&str, &Value)| {
        let value = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        (name.to_owned(), value)
    };
    let mut limits: Vec<_> = match (values::pairs(value), value) {
        (Some(pairs), _) => pairs.into_iter().map(printed).collect(),
        (None, Value::Array(items)) if items.iter().all(Value::is_object) => items
            .iter()
            .filter_map(values::pairs)
            .flatten()
            .map(printed)
            .collect(),
        _ => return Err("must be an object or an array".to_owned()),
    };
    limits.sort_unstable();
    Ok(limits)
}

/// Splits limits into those with one of these names or quotas, and the unknown ones.
pub(super) fn known_limits(
    limits: Vec<(String, String)>,
    names: [&'static str; 2],
    quotas: &[Quota],
) -> Result<(FieldTable, Vec<(String, String)>), String> {
    let mut known = FieldTable::new();
    let mut unknown = Vec::new();
    for (name, value) in limits {
        let mut all = names.into_iter().chain(quotas.iter().map(|it| it.name()));
        let Some(name) = all.find(|known| **known == *name) else {
            unknown.push((name, value));
            continue;
        };
        let number = serde_json::from_str(&value).ok();
        let number = number.as_ref().and_then(values::integer_from_json);
        let number = number.or_else(|| value.trim().parse().ok());
        let number = number.ok_or_else(|| format!("{name} must be a number, not '{value}'"))?;
        if let Some(quota) = Quota::from_name(name) {
            Quotas::check_value(quota, u64::try_from(number).ok())?;
        }
        known = known.with(name, number);
    }
    Ok((known, unknown))
}
