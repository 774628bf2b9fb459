//! Parses a definitions file one item at a time, without building the whole JSON tree in memory.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::fields::{self, Item};
use super::{
    BindingDefinition, Contents, Definitions, ExchangeDefinition, FileLocation, ObjectKind,
    PRODUCT, ParseError, QueueDefinition, Section, Unsupported, UserDefinition, encoding,
    objects_max, values,
};
use crate::definitions::links::Component;
use crate::definitions::{
    DestinationKind, ParameterRow, PermissionRow, PolicyKind, PolicyRow, Quota, TopicPermissionRow,
    UserLimits, VhostLimits, policy_settings,
};

/// Parses a definitions file. The caller must have limited its size. `vhost` is the target of a
/// single-vhost file.
///
/// Invalid items are listed in [`Definitions::unsupported`].
///
/// # Errors
/// If the file as a whole is invalid. The error has the location.
pub fn parse(json: &[u8], vhost: Option<&str>) -> Result<Definitions, ParseError> {
    let mut parser = Parser {
        definitions: Definitions {
            vhost: vhost.map(str::to_owned),
            ..Definitions::default()
        },
        section: None,
        index: 0,
        objects: 0,
        objects_max: objects_max(json.len()),
        permissions: Vec::new(),
        named: BTreeSet::new(),
        is_of_cluster: false,
        misplaced: Vec::new(),
        overrules: false,
        error: None,
    };
    let json = encoding::utf8(json)?;
    let mut deserializer = serde_json::Deserializer::from_slice(&json);
    let read = deserializer
        .deserialize_any(&mut parser)
        .and_then(|()| deserializer.end());
    match (parser.error.take(), read) {
        (Some(error), _) => Err(error),
        (None, Err(error)) => Err(parser.broken(&error)),
        (None, Ok(())) => Ok(without_mirroring(parser.finish())),
    }
}

/// Removes the keys of mirrored queues from RabbitMQ's policies. A policy without other keys stays,
/// so that a lower-priority TTL does not start to apply. Warren's own files are left unchanged,
/// because a backup must restore exactly the policies that were set.
fn without_mirroring(mut definitions: Definitions) -> Definitions {
    if definitions.is_own {
        return definitions;
    }
    let policies = definitions
        .contents
        .values_mut()
        .flat_map(|it| &mut it.policies);
    for ((kind, name), policy) in policies {
        let settings = policy
            .definition
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()));
        let (old, kept): (Vec<_>, Vec<_>) =
            settings.partition(|(key, _)| policy_settings::is_mirroring_key(key.as_bytes()));
        let Some((key, _)) = old.first() else {
            continue;
        };
        let mut note = format!(
            "policy '{name}': skipped mirroring keys such as '{key}', because all durable queues \
             are replicated"
        );
        if kept.is_empty() {
            note.push_str(
                "; the policy's only remaining effect is to override policies with a lower \
                 priority",
            );
            *policy = policy_settings::mirroring_placeholder(std::mem::take(policy), *kind);
        } else {
            policy.definition = kept.into_iter().collect();
        }
        definitions.notes.push(note);
    }
    definitions
}

/// The definitions so far, and the current position in the file.
struct Parser {
    definitions: Definitions,
    section: Option<Section>,
    index: usize,
    objects: usize,
    objects_max: usize,
    /// The permissions that are nested in users.
    permissions: Vec<((String, String), PermissionRow)>,
    /// The vhosts that the file's policies and parameters name, if the file has a target vhost.
    named: BTreeSet<String>,
    /// Whether the file is that of a whole cluster although it has a target vhost.
    is_of_cluster: bool,
    /// The items of another vhost, with their positions. Their meaning is known only at the end.
    misplaced: Vec<(Section, usize, Value)>,
    /// Whether items are imported into the target vhost even if they name another vhost.
    overrules: bool,
    /// The parser's own error, which serde cannot carry.
    error: Option<ParseError>,
}

/// The items of one section.
struct Items<'p> {
    parser: &'p mut Parser,
    section: Section,
}

impl<'de> Visitor<'de> for &mut Parser {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the definitions")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<Cow<'de, str>>()? {
            if let Some(section) = Section::from_name(&key) {
                self.section = Some(section);
                self.index = 0;
                map.next_value_seed(Items {
                    parser: self,
                    section,
                })?;
                self.section = None;
            } else if key == "product_name" {
                let value = map.next_value::<Value>()?;
                self.definitions.is_own = value.as_str() == Some(PRODUCT);
            } else if key == "limits" {
                let value = map.next_value::<Value>()?;
                let taken = self.vhost_limits(&value);
                self.keep(taken)?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Items<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Items<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let definitions = &mut self.parser.definitions;
        if definitions.vhost.is_some() && self.section.is_global() {
            let mut count = 0;
            while items.next_element::<IgnoredAny>()?.is_some() {
                count += 1;
            }
            if count > 0 {
                let name = self.section.name();
                let note =
                    format!("{name}: skipped {count}, because the import is limited to one vhost");
                definitions.notes.push(note);
                self.parser.is_of_cluster = true;
            }
            return Ok(());
        }
        definitions.sections.insert(self.section);
        while let Some(value) = items.next_element::<Value>()? {
            let taken = self.parser.item(self.section, &value);
            self.parser.keep(taken)?;
            self.parser.index += 1;
        }
        Ok(())
    }
}

impl ParseError {
    pub(super) fn file(cause: impl Into<String>) -> Self {
        Self {
            place: None,
            cause: cause.into(),
        }
    }
}

impl Parser {
    /// Stores the parser's own error, and gives serde an empty one that stops it.
    fn keep<E: serde::de::Error>(&mut self, taken: Result<(), ParseError>) -> Result<(), E> {
        taken.map_err(|error| {
            self.error = Some(error);
            E::custom("")
        })
    }

    /// The error for text that is not JSON, or that has the wrong structure.
    fn broken(&self, error: &serde_json::Error) -> ParseError {
        let place = self.section.map(|section| FileLocation {
            section,
            index: Some(self.index).filter(|index| *index > 0),
            name: String::new(),
            field: String::new(),
        });
        let mut cause = format!("not a valid JSON definitions file: {error}");
        if cause.contains("invalid unicode") {
            cause.push_str("; save the file as UTF-8");
        }
        ParseError { place, cause }
    }

    /// Completes and sorts the definitions.
    fn finish(mut self) -> Definitions {
        self.handle_misplaced();
        let mut definitions = self.definitions;
        for (key, row) in self.permissions {
            definitions.permissions.entry(key).or_insert(row);
        }
        definitions.unsupported.sort_unstable();
        definitions.unsupported.dedup();
        definitions
    }

    /// Reads an item. It fails only if the whole file must be refused.
    fn item(&mut self, section: Section, value: &Value) -> Result<(), ParseError> {
        self.objects += 1;
        if self.objects > self.objects_max {
            let cause = format!("more than {} objects in one file", self.objects_max);
            return Err(ParseError::file(cause));
        }
        let Some(item) = Item::new(section, self.index, value) else {
            self.definitions.unread.insert(section);
            let (name, index) = (section.name(), self.index);
            let note = format!("skipped {name}[{index}], because it is not a JSON object");
            self.definitions.notes.push(note);
            return Ok(());
        };
        if !section.is_global() && self.definitions.vhost.is_none() && item.field("vhost").is_none()
        {
            let cause = "required field is missing; to import a single-vhost file, specify the \
                         target vhost";
            return Err(item.error("vhost", cause));
        }
        if self.is_misplaced(section, &item) {
            self.misplaced.push((section, self.index, value.clone()));
        } else if let Err(error) = self.handle_item(section, &item) {
            self.malformed(section, &item, &error);
        }
        Ok(())
    }

    /// Whether the item is a policy or a parameter that names another vhost than the target.
    fn is_misplaced(&mut self, section: Section, item: &Item<'_>) -> bool {
        let own = item.field("vhost").and_then(Value::as_str);
        let (Some(own), Some(vhost)) = (own, &self.definitions.vhost) else {
            return false;
        };
        let is_other = own != vhost;
        if matches!(section, Section::Policies | Section::Parameters) {
            self.named.insert(own.to_owned());
            return is_other;
        }
        self.is_of_cluster |= is_other;
        false
    }

    /// Reads the policies and parameters that name another vhost. RabbitMQ 3.7 to 3.11 wrote the
    /// vhost into the policies of a single-vhost file, and still imports them into any other vhost.
    fn handle_misplaced(&mut self) {
        self.overrules = !self.is_of_cluster && self.named.len() == 1;
        for (section, index, value) in std::mem::take(&mut self.misplaced) {
            self.index = index;
            let Some(item) = Item::new(section, index, &value) else {
                continue;
            };
            if let Err(error) = self.handle_item(section, &item) {
                self.malformed(section, &item, &error);
            }
        }
    }

    /// Records an invalid item, which does not affect other items.
    fn malformed(&mut self, section: Section, item: &Item<'_>, error: &ParseError) {
        self.definitions.unread.insert(section);
        let vhost = if section.is_global() {
            None
        } else {
            self.vhost_of(item).ok()
        };
        self.definitions.unsupported.push(Unsupported {
            is_malformed: true,
            kind: section.kind(),
            vhost,
            name: item.title(),
            cause: error.to_string(),
            value: item.to_json(),
        });
    }

    fn handle_item(&mut self, section: Section, item: &Item<'_>) -> Result<(), ParseError> {
        match section {
            Section::Users => self.user(item),
            Section::Vhosts => self.vhost(item),
            Section::Permissions => self.permission(item),
            Section::TopicPermissions => self.topic_permission(item),
            Section::Parameters => self.parameter(item),
            Section::GlobalParameters => self.global_parameter(item),
            Section::Policies => self.policy(item),
            Section::Exchanges => self.exchange(item),
            Section::Queues => self.queue(item),
            Section::Bindings => self.binding(item),
        }
    }

    fn user(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let name = item.name("name")?.to_owned();
        let has_limits = item.field("limits").is_some_and(|limits| !limits.is_null());
        let (limits, unknown) =
            fields::known_limits(item.limits()?, UserLimits::NAMES, &Quota::RATES)
                .map_err(|cause| item.error("limits", cause))?;
        for (limit, value) in unknown {
            let limit = unknown_limit(
                ObjectKind::UserLimit,
                None,
                format!("{name}/{limit}"),
                value,
            );
            self.definitions.unsupported.push(limit);
        }
        let user = UserDefinition {
            secret: item.secret()?,
            tags: item.user_tags()?,
            limits: has_limits.then_some(limits),
        };
        for (vhost, row) in item.permissions()? {
            self.permissions.push(((name.clone(), vhost), row));
        }
        if user.secret.is_broken() {
            let note =
                format!("user '{name}' has an invalid password hash and needs a new password");
            self.definitions.notes.push(note);
        }
        unique(&mut self.definitions.users, name, user, item)
    }

    fn vhost(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let name = item.name("name")?.to_owned();
        let limits = item.limits()?;
        self.keep_vhost_limits(&name, limits)
            .map_err(|cause| item.error("limits", cause))?;
        let row = item.vhost_row()?;
        if item.is_protected() {
            self.definitions.protected.insert(name.clone());
        }
        unique(&mut self.definitions.vhosts, name, row, item)
    }

    fn permission(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let key = (
            item.name("user")?.to_owned(),
            item.name("vhost")?.to_owned(),
        );
        unique(
            &mut self.definitions.permissions,
            key,
            item.permission()?,
            item,
        )
    }

    fn topic_permission(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let key = (
            item.name("user")?.to_owned(),
            item.name("vhost")?.to_owned(),
            item.short_text("exchange")?.to_owned(),
        );
        let row = TopicPermissionRow {
            write: item.text("write")?.to_owned(),
            read: item.text("read")?.to_owned(),
        };
        unique(&mut self.definitions.topic_permissions, key, row, item)
    }

    fn policy(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let policy = item.policy()?;
        self.keep_policy(PolicyKind::User, policy, item)
    }

    fn keep_policy(
        &mut self,
        kind: PolicyKind,
        policy: PolicyRow,
        item: &Item<'_>,
    ) -> Result<(), ParseError> {
        let name = item.name("name")?.to_owned();
        let policies = &mut self.contents_of(item)?.policies;
        unique(policies, (kind, name), policy, item)
    }

    fn parameter(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let vhost = self.vhost_of(item)?;
        let component = item.name("component")?;
        let name = item.name("name")?;
        if let Some(component) = Component::from_name(component) {
            let (key, row) = ((component, name.to_owned()), parameter_value(item)?);
            for note in component.notes(&row) {
                let component = component.name();
                let note = format!("{component} '{name}' in vhost '{vhost}': {note}");
                self.definitions.notes.push(note);
            }
            return unique(&mut self.contents_of(item)?.link_parameters, key, row, item);
        }
        match component {
            "operator_policy" | "policy" => {
                let kind = if component == "policy" {
                    PolicyKind::User
                } else {
                    PolicyKind::Operator
                };
                let value = item.object("value")?;
                if let Some(policy) = Item::new(Section::Parameters, self.index, &value) {
                    self.keep_policy(kind, policy.policy()?, item)?;
                }
            }
            "vhost-limits" => {
                let limits = fields::limits(item.field("value"));
                limits
                    .and_then(|limits| self.keep_vhost_limits(&vhost, limits))
                    .map_err(|cause| item.error("value", cause))?;
            }
            _ => {
                let (kind, name) = (ObjectKind::Parameter, format!("{component}/{name}"));
                let cause = format!("component '{component}' is not supported yet");
                self.unsupported(kind, Some(vhost), name, &cause, item);
            }
        }
        Ok(())
    }

    fn global_parameter(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let name = item.name("name")?.to_owned();
        if name.starts_with("internal") || ["cluster_name", "cluster_tags"].contains(&&*name) {
            let note = format!(
                "skipped global parameter '{name}', because it describes the source cluster"
            );
            self.definitions.notes.push(note);
            return Ok(());
        }
        let row = parameter_value(item)?;
        unique(&mut self.definitions.global_parameters, name, row, item)
    }

    fn exchange(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        if item.text("name")?.is_empty() {
            let note = "skipped the default exchange, because every vhost already has it";
            self.definitions.notes.push(note.to_owned());
            return Ok(());
        }
        let name = item.name("name")?.to_owned();
        let exchange = ExchangeDefinition {
            kind: item.short_text("type")?.to_owned(),
            durable: item.flag("durable", true)?,
            auto_delete: item.flag("auto_delete", false)?,
            internal: item.flag("internal", false)?,
            arguments: item.arguments()?,
        };
        unique(&mut self.contents_of(item)?.exchanges, name, exchange, item)
    }

    fn queue(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let name = item.name("name")?.to_owned();
        let arguments = item.arguments()?;
        let argument = arguments
            .get("x-queue-type")
            .and_then(|value| value.as_str());
        let kind = item.optional_text("type")?;
        if let (Some(kind), Some(argument)) = (kind, argument)
            && kind != argument
        {
            let cause = format!(
                "'{kind}' conflicts with the argument 'x-queue-type', which is '{argument}'"
            );
            return Err(item.error("type", cause));
        }
        let queue = QueueDefinition {
            kind: kind.or(argument).map(str::to_owned),
            durable: item.flag("durable", true)?,
            auto_delete: item.flag("auto_delete", false)?,
            arguments,
        };
        unique(&mut self.contents_of(item)?.queues, name, queue, item)
    }

    fn binding(&mut self, item: &Item<'_>) -> Result<(), ParseError> {
        let destination_kind = match item.text("destination_type")? {
            "queue" => DestinationKind::Queue,
            "exchange" => DestinationKind::Exchange,
            other => {
                let cause = format!("must be 'queue' or 'exchange', not '{other}'");
                return Err(item.error("destination_type", cause));
            }
        };
        let binding = BindingDefinition {
            source: item.short_text("source")?.to_owned(),
            destination: item.name("destination")?.to_owned(),
            destination_kind,
            routing_key: item.optional_short_text("routing_key")?.to_owned(),
            arguments: item.arguments()?,
        };
        let implicit = destination_kind == DestinationKind::Queue
            && binding.routing_key == binding.destination;
        if binding.source.is_empty() {
            if !implicit {
                let cause = "operation not permitted on the default exchange";
                return Err(item.error("source", cause));
            }
            // Every queue is bound to the default exchange by its name.
            self.vhost_of(item)?;
            return Ok(());
        }
        let vhost = self.vhost_of(item)?;
        let key = binding.key(&vhost).encode();
        let contents = self.definitions.contents.entry(vhost).or_default();
        contents.bindings.insert(key, binding);
        Ok(())
    }

    /// Reads the limits at the top level of a single-vhost file.
    fn vhost_limits(&mut self, value: &Value) -> Result<(), ParseError> {
        let limits = fields::limits(Some(value));
        let wrong = |cause| ParseError::file(format!("limits: {cause}"));
        let limits = limits.map_err(wrong)?;
        if limits.is_empty() {
            return Ok(());
        }
        let Some(vhost) = self.definitions.vhost.clone() else {
            return Err(ParseError::file(
                "limits: this is a single-vhost file; specify the target vhost",
            ));
        };
        self.keep_vhost_limits(&vhost, limits).map_err(wrong)
    }

    /// Merges limits, because a file can have some in the vhost's item and others in a parameter.
    fn keep_vhost_limits(
        &mut self,
        vhost: &str,
        limits: Vec<(String, String)>,
    ) -> Result<(), String> {
        let (limits, unknown) = fields::known_limits(limits, VhostLimits::NAMES, &Quota::ALL)?;
        for (limit, value) in unknown {
            let limit = unknown_limit(ObjectKind::VhostLimit, Some(vhost), limit, value);
            self.definitions.unsupported.push(limit);
        }
        if !limits.is_empty() {
            let limits = VhostLimits::of_table(&limits);
            let kept = self.definitions.vhost_limits.entry(vhost.to_owned());
            let kept = kept.or_default();
            kept.connections_max = limits.connections_max.or(kept.connections_max);
            kept.queues_max = limits.queues_max.or(kept.queues_max);
            kept.quotas = limits.quotas.or(kept.quotas);
        }
        Ok(())
    }

    fn contents_of(&mut self, item: &Item<'_>) -> Result<&mut Contents, ParseError> {
        let vhost = self.vhost_of(item)?;
        Ok(self.definitions.contents.entry(vhost).or_default())
    }

    /// The item's vhost, or the file's target vhost.
    fn vhost_of(&self, item: &Item<'_>) -> Result<String, ParseError> {
        let own = match item.field("vhost") {
            Some(_) => Some(item.name("vhost")?),
            None => None,
        };
        match (own, &self.definitions.vhost) {
            (Some(own), None) => Ok(own.to_owned()),
            (None, Some(vhost)) => Ok(vhost.clone()),
            (Some(own), Some(vhost)) if own == vhost || self.overrules => Ok(vhost.clone()),
            (Some(own), Some(vhost)) => {
                let cause = format!("'{own}' differs from the target vhost '{vhost}'");
                Err(item.error("vhost", cause))
            }
            (None, None) => Err(item.error("vhost", "required field is missing")),
        }
    }

    fn unsupported(
        &mut self,
        kind: ObjectKind,
        vhost: Option<String>,
        name: String,
        cause: &str,
        item: &Item<'_>,
    ) {
        self.definitions.unsupported.push(Unsupported {
            is_malformed: false,
            kind,
            vhost,
            name,
            cause: cause.to_owned(),
            value: item.to_json(),
        });
    }
}

fn parameter_value(item: &Item<'_>) -> Result<ParameterRow, ParseError> {
    let row = values::parameter(item.field("value").unwrap_or(&Value::Null));
    row.map_err(|wrong| item.error(wrong.path.get(1..).unwrap_or_default(), wrong.cause))
}

impl Section {
    /// Whether the section's items are cluster-wide.
    fn is_global(self) -> bool {
        match self {
            Self::Users
            | Self::Vhosts
            | Self::Permissions
            | Self::TopicPermissions
            | Self::GlobalParameters => true,
            Self::Parameters | Self::Policies | Self::Exchanges | Self::Queues | Self::Bindings => {
                false
            }
        }
    }
}

/// Adds an object. An equal duplicate is accepted, and a different object of the same name is not.
fn unique<K: Ord, V: PartialEq>(
    objects: &mut std::collections::BTreeMap<K, V>,
    key: K,
    value: V,
    item: &Item<'_>,
) -> Result<(), ParseError> {
    match objects.get(&key) {
        Some(present) if *present != value => Err(item.error(
            "",
            "the file defines this object twice with different values",
        )),
        Some(_) => Ok(()),
        None => {
            objects.insert(key, value);
            Ok(())
        }
    }
}

fn unknown_limit(
    kind: ObjectKind,
    vhost: Option<&str>,
    name: String,
    value: String,
) -> Unsupported {
    Unsupported {
        is_malformed: false,
        kind,
        vhost: vhost.map(str::to_owned),
        name,
        cause: "unknown limit name".to_owned(),
        value,
    }
}
