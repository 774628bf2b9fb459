//! Reads ([`parse()`]), writes ([`export()`]), compares and imports RabbitMQ's definitions files.
//!
//! Invariants:
//! - The parser tolerates omitted and unknown fields and is strict about the rest. An invalid item
//!   is reported with its location and does not affect other items.
//! - Unsupported or invalid items are kept as [`Unsupported`], never dropped. Items that have a
//!   meaning only in RabbitMQ produce a note.
//! - Values are reduced to the types that JSON can express ([`normalized`]), so an export reads
//!   back equal.
//! - Objects are sorted by name, so equal definitions produce equal bytes.
//!
//! This is the only module of the broker core that uses JSON.

pub mod diff;
mod encoding;
mod export;
mod fields;
mod link_state;
mod notes;
mod parse;
pub mod plan;
mod sessions;
mod values;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use warren_cluster_core::rows::RowKey;
use warren_protocol::table::FieldTable;

use crate::auth::password;
use crate::definitions::links::Component;
use crate::definitions::{
    BindingKey, DeclareExchange, DeclareQueue, DestinationKind, HashingAlgorithm, LinkState,
    ParameterRow, PermissionRow, PolicyKind, PolicyRow, TopicPermissionRow, UserRow, VhostLimits,
    VhostRow,
};
use crate::topology::Topology;

pub use crate::definitions::limits::{
    ARGUMENTS_BYTES_MAX, NAME_BYTES_MAX, TAGS_MAX, TEXT_BYTES_MAX,
};
pub(super) use export::touches_internal;
pub use export::{ExportOptions, Exported, NoSuchVhost, Scope, export, export_with_sessions};
pub use notes::Notes;
pub use parse::parse;
pub use sessions::{Origin, SessionExpiries, skipped_subscriptions_note};
pub use values::to_text as arguments_text;
pub use values::{integer_from_json, normalized, parameter_to_json};

/// Converts JSON to arguments.
///
/// # Errors
/// The path and the cause, to be appended to the field's name: `.x-max-length: ..` or `: ..`.
pub fn table_from_json(json: &serde_json::Value) -> Result<FieldTable, String> {
    values::table(json).map_err(|wrong| format!("{}: {}", wrong.path, wrong.cause))
}

#[must_use]
pub fn table_to_json(table: &FieldTable) -> serde_json::Value {
    values::table_to_json(table, &mut false)
}

/// Parses the definition of a policy.
///
/// # Errors
/// If the text is not JSON, or does not fit into an AMQP table.
pub fn definition_from_json(json: &str) -> Result<FieldTable, String> {
    let value = serde_json::from_str(json).map_err(|error| format!("not JSON: {error}"))?;
    values::table(&value).map_err(|wrong| format!("{}{}", wrong.path, wrong.cause))
}

/// Parses the value of a parameter.
///
/// # Errors
/// If the text is not JSON, or does not fit into an AMQP table.
pub fn parameter_from_json(json: &str) -> Result<ParameterRow, String> {
    let value = serde_json::from_str(json).map_err(|error| format!("not JSON: {error}"))?;
    values::parameter(&value).map_err(|wrong| format!("{}{}", wrong.path, wrong.cause))
}

/// A parameter's value as JSON.
#[must_use]
pub fn parameter_text(row: &ParameterRow) -> String {
    parameter_to_json(row).to_string()
}

/// The `product_name` in Warren's own exports.
const PRODUCT: &str = "Warren";
/// Every node accepts a file of this size. A node's own export may be larger.
pub const FILE_BYTES_MAX: usize = 256 << 20;
/// The total number of objects that a file of any size may have.
const OBJECTS_MAX: usize = 2_000_000;
/// A lower bound for the size of an exported object.
const OBJECT_BYTES_MIN: usize = 48;

/// The maximum number of objects in a file of this size. Every export can be imported again, but a
/// crafted file cannot take many times its size in memory.
fn objects_max(bytes: usize) -> usize {
    OBJECTS_MAX.max(bytes / OBJECT_BYTES_MIN)
}

/// A top-level list in a definitions file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Section {
    Users,
    Vhosts,
    Permissions,
    TopicPermissions,
    Parameters,
    GlobalParameters,
    Policies,
    Exchanges,
    Queues,
    Bindings,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ObjectKind {
    User,
    UserLimit,
    Vhost,
    VhostLimit,
    Permission,
    GlobalParameter,
    TopicPermission,
    Policy,
    OperatorPolicy,
    Parameter,
    Exchange,
    Queue,
    Binding,
}

/// The contents of a definitions file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Definitions {
    /// The target vhost of a single-vhost file. `None` for a file of a whole cluster.
    pub vhost: Option<String>,
    /// Whether Warren wrote the file.
    pub is_own: bool,
    /// If this is set, an import keeps the later changes of MQTT clients. No file has it.
    pub origin: Option<Origin>,
    /// The sections that the file contains, including empty ones.
    pub sections: BTreeSet<Section>,
    /// The sections with unreadable items. It is unknown which objects such a section lacks.
    pub unread: BTreeSet<Section>,
    pub users: BTreeMap<String, UserDefinition>,
    /// The vhosts by name. Their tags are sorted.
    pub vhosts: BTreeMap<String, VhostRow>,
    /// The permissions by user and vhost.
    pub permissions: BTreeMap<(String, String), PermissionRow>,
    /// The topic permissions by user, vhost and exchange.
    pub topic_permissions: BTreeMap<(String, String, String), TopicPermissionRow>,
    /// Vhosts that the file protects from deletion. No import lifts a protection.
    pub protected: BTreeSet<String>,
    /// The limits of each vhost.
    pub vhost_limits: BTreeMap<String, VhostLimits>,
    pub global_parameters: BTreeMap<String, ParameterRow>,
    /// The objects in each vhost.
    pub contents: BTreeMap<String, Contents>,
    /// The items that Warren does not support or cannot read, sorted.
    pub unsupported: Vec<Unsupported>,
    /// Describes the items that were skipped because they apply only to the source cluster.
    pub notes: Notes,
}

/// The objects in one vhost.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Contents {
    pub exchanges: BTreeMap<String, ExchangeDefinition>,
    pub queues: BTreeMap<String, QueueDefinition>,
    /// The bindings by row key.
    pub bindings: BTreeMap<RowKey, BindingDefinition>,
    /// The policies by kind and name.
    pub policies: BTreeMap<(PolicyKind, String), PolicyRow>,
    /// Shovels, federation upstreams and upstream sets. The plan validates them.
    pub link_parameters: BTreeMap<(Component, String), ParameterRow>,
    /// The stored states of links, by link id. Only a backup has them, in a file of its own.
    pub link_states: BTreeMap<u64, LinkState>,
    /// The queues of MQTT sessions whose clients may have changed them since the file was written.
    /// An import neither creates them nor changes their bindings. No file has this list.
    pub sessions_in_use: BTreeSet<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UserDefinition {
    pub secret: Secret,
    /// The user's tags, sorted.
    pub tags: Vec<String>,
    /// The user's limits by their names in files. A negative value means no limit. `None` if the
    /// file has no limits.
    pub limits: Option<FieldTable>,
}

/// A user's password or its hash. `Debug` prints neither.
#[derive(Clone, PartialEq, Eq)]
pub enum Secret {
    Hash {
        algorithm: HashingAlgorithm,
        /// Salt and digest; empty for a user without a password.
        hash: Vec<u8>,
    },
    Password(String),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExchangeDefinition {
    pub kind: String,
    pub durable: bool,
    pub auto_delete: bool,
    pub internal: bool,
    pub arguments: FieldTable,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueDefinition {
    /// The field `type`, or the argument `x-queue-type`.
    pub kind: Option<String>,
    pub durable: bool,
    pub auto_delete: bool,
    pub arguments: FieldTable,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BindingDefinition {
    pub source: String,
    pub destination: String,
    pub destination_kind: DestinationKind,
    pub routing_key: String,
    pub arguments: FieldTable,
}

/// An item that Warren does not support or cannot read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Unsupported {
    /// The item is invalid, rather than unsupported.
    pub is_malformed: bool,
    pub kind: ObjectKind,
    /// The item's vhost, or `None` for a cluster-wide object.
    pub vhost: Option<String>,
    pub name: String,
    pub cause: String,
    /// The whole item as JSON, for comparisons.
    pub value: String,
}

/// The location and the cause of an error in a file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct ParseError {
    /// The error's location, or `None` if it concerns the whole file.
    pub place: Option<FileLocation>,
    pub cause: String,
}

/// A place in a definitions file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileLocation {
    pub section: Section,
    /// The item's position in the section, from 0. `None` for the whole section.
    pub index: Option<usize>,
    /// The item's name, or empty if it has none.
    pub name: String,
    /// The item's field, such as `arguments.x-max-length`. Empty for the whole item.
    pub field: String,
}

impl Definitions {
    /// The current definitions of a topology.
    ///
    /// # Errors
    /// If the vhost does not exist, or if a row has a name that is invalid in a file.
    pub fn of_topology(
        topology: &Topology,
        options: &ExportOptions<'_>,
    ) -> Result<Self, ParseError> {
        let mut file = Vec::new();
        let exported = export(topology, options, &mut |piece| {
            file.extend_from_slice(piece);
        });
        exported.map_err(|error| ParseError {
            place: None,
            cause: error.to_string(),
        })?;
        let found = parse(&file, options.scope.vhost())?;
        found.check()?;
        Ok(found)
    }

    /// Checks that all items could be read, for callers that accept only a completely valid file.
    ///
    /// # Errors
    /// The errors of the unreadable items.
    pub fn check(&self) -> Result<(), ParseError> {
        let malformed = self.unsupported.iter().filter(|it| it.is_malformed);
        let mut causes = Notes::default();
        malformed.for_each(|it| causes.push(it.cause.clone()));
        match causes.lines() {
            lines if lines.is_empty() => Ok(()),
            lines => Err(ParseError::file(lines.join("; "))),
        }
    }

    /// The number of objects.
    #[must_use]
    pub fn len(&self) -> usize {
        let contents = self.contents.values().map(|contents| {
            contents.exchanges.len()
                + contents.queues.len()
                + contents.bindings.len()
                + contents.policies.len()
                + contents.link_parameters.len()
        });
        let permissions = self.permissions.len() + self.topic_permissions.len();
        let parameters = self.vhost_limits.len() + self.global_parameters.len();
        let global = self.users.len() + self.vhosts.len() + permissions + parameters;
        global + self.unsupported.len() + contents.sum::<usize>()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl ExchangeDefinition {
    /// The equivalent declaration.
    #[must_use]
    pub fn declare(&self, name: &str) -> DeclareExchange {
        DeclareExchange {
            name: name.into(),
            kind: self.kind.clone().into_bytes(),
            passive: false,
            durable: self.durable,
            auto_delete: self.auto_delete,
            internal: self.internal,
            arguments: self.arguments.clone(),
        }
    }
}

impl QueueDefinition {
    /// The equivalent declaration.
    #[must_use]
    pub fn declare(&self, name: &str) -> DeclareQueue {
        DeclareQueue {
            name: name.into(),
            passive: false,
            durable: self.durable,
            exclusive: false,
            auto_delete: self.auto_delete,
            arguments: self.arguments.clone(),
        }
    }
}

impl BindingDefinition {
    /// The key of the binding's row in a vhost.
    #[must_use]
    pub fn key<'a>(&'a self, vhost: &'a str) -> BindingKey<'a> {
        BindingKey {
            vhost,
            source: self.source.as_bytes(),
            destination: self.destination.as_bytes(),
            destination_kind: self.destination_kind,
            routing_key: self.routing_key.as_bytes(),
            arguments: self.arguments.clone(),
        }
    }
}

impl Section {
    const ALL: [Self; 10] = [
        Self::Users,
        Self::Vhosts,
        Self::Permissions,
        Self::TopicPermissions,
        Self::Parameters,
        Self::GlobalParameters,
        Self::Policies,
        Self::Exchanges,
        Self::Queues,
        Self::Bindings,
    ];

    /// The section's key in the file.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Users => "users",
            Self::Vhosts => "vhosts",
            Self::Permissions => "permissions",
            Self::TopicPermissions => "topic_permissions",
            Self::Parameters => "parameters",
            Self::GlobalParameters => "global_parameters",
            Self::Policies => "policies",
            Self::Exchanges => "exchanges",
            Self::Queues => "queues",
            Self::Bindings => "bindings",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|section| section.name() == name)
    }

    /// The kind of the section's items.
    fn kind(self) -> ObjectKind {
        match self {
            Self::Users => ObjectKind::User,
            Self::Vhosts => ObjectKind::Vhost,
            Self::Permissions => ObjectKind::Permission,
            Self::TopicPermissions => ObjectKind::TopicPermission,
            Self::Parameters => ObjectKind::Parameter,
            Self::GlobalParameters => ObjectKind::GlobalParameter,
            Self::Policies => ObjectKind::Policy,
            Self::Exchanges => ObjectKind::Exchange,
            Self::Queues => ObjectKind::Queue,
            Self::Bindings => ObjectKind::Binding,
        }
    }
}

impl ObjectKind {
    /// The name that is shown to users.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::UserLimit => "user limit",
            Self::Vhost => "vhost",
            Self::VhostLimit => "vhost limit",
            Self::Permission => "permission",
            Self::GlobalParameter => "global parameter",
            Self::TopicPermission => "topic permission",
            Self::Policy => "policy",
            Self::OperatorPolicy => "operator policy",
            Self::Parameter => "parameter",
            Self::Exchange => "exchange",
            Self::Queue => "queue",
            Self::Binding => "binding",
        }
    }
}

/// Shows a binding as `source -> destination`, with its routing key and arguments.
impl fmt::Display for BindingDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = destination_type(self.destination_kind);
        write!(f, "'{}' -> {kind} '{}'", self.source, self.destination)?;
        if !self.routing_key.is_empty() {
            write!(f, " with key '{}'", self.routing_key)?;
        }
        if !self.arguments.is_empty() {
            write!(f, " and arguments {}", values::to_text(&self.arguments))?;
        }
        Ok(())
    }
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for FileLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.section.name())?;
        if let Some(index) = self.index {
            write!(f, "[{index}]")?;
        }
        if !self.name.is_empty() {
            write!(f, " '{}'", self.name)?;
        }
        if !self.field.is_empty() {
            write!(f, ", {}", self.field)?;
        }
        Ok(())
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            Some(place) => write!(f, "{place}: {}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

impl Secret {
    /// Whether any password can match. False for a user without a password.
    #[must_use]
    pub fn allows_login(&self) -> bool {
        match self {
            Self::Hash { algorithm, hash } => hash.len() == password::hash_bytes(*algorithm),
            Self::Password(password) => !password.is_empty(),
        }
    }

    /// Whether the hash is not empty but has the wrong length.
    fn is_broken(&self) -> bool {
        matches!(self, Self::Hash { hash, .. } if !hash.is_empty()) && !self.allows_login()
    }

    /// Whether both accept the same password. Two hashes agree only if they are equal.
    #[must_use]
    pub fn agrees_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Password(password), Self::Hash { algorithm, hash })
            | (Self::Hash { algorithm, hash }, Self::Password(password)) => {
                let user = UserRow {
                    password_hash: hash.clone(),
                    algorithm: *algorithm,
                    ..UserRow::default()
                };
                password::check(&user, password.as_bytes()).is_ok()
            }
            (Self::Password(_), Self::Password(_)) | (Self::Hash { .. }, Self::Hash { .. }) => {
                self == other
            }
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hash { algorithm, .. } => write!(f, "Hash({})", algorithm.name()),
            Self::Password(_) => f.write_str("Password"),
        }
    }
}

/// The value of a binding's field `destination_type`.
fn destination_type(kind: DestinationKind) -> &'static str {
    match kind {
        DestinationKind::Queue => "queue",
        DestinationKind::Exchange => "exchange",
    }
}
