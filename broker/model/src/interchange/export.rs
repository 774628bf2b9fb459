//! Writes a definitions file incrementally. Only one buffer and the sort order of the objects are
//! held in memory.
//!
//! As in RabbitMQ, an export omits exclusive and transient queues, transient exchanges, the default
//! exchange and its bindings, predeclared objects and, unless requested, internal exchanges. It
//! also omits bindings whose source or destination is omitted.

use std::cell::LazyCell;
use std::cmp::Ordering;
use std::sync::Arc;

use serde_json::Value;
use warren_protocol::table::FieldTable;

use super::sessions::{SessionExpiries, with_expiry};
use super::{ObjectKind, PRODUCT, destination_type, values};
use crate::auth::password;
use crate::definitions::mqtt::is_group_exchange;
use crate::definitions::{DestinationKind, HashingAlgorithm, PolicyKind, PolicyRow};
use crate::topology::{Binding, Exchange, Queue, Topology, Vhost};

/// The size of a chunk. A chunk exceeds it by at most one object. Every chunk except the last ends
/// with an object, which lets a backup check each chunk separately.
const CHUNK_BYTES: usize = 32 << 10;
/// An exchange with more than one in this many of its vhost's bindings is exported by visiting all
/// destinations in order. Sorting those bindings would take more memory than the topology does.
const LARGE_SOURCE_ONE_IN: usize = 16;
/// The maximum number of notes about values that JSON cannot express.
const NOTES_MAX: usize = 100;

/// The part of the definitions to export.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope<'a> {
    Cluster,
    Vhost(&'a str),
}

/// The scope of an export, and the versions and name in its header.
#[derive(Clone, Copy, Debug)]
pub struct ExportOptions<'a> {
    pub scope: Scope<'a>,
    /// RabbitMQ omits internal exchanges, but a backup must have them.
    pub internal_exchanges: bool,
    /// The RabbitMQ version that the exported file reports to tools.
    pub rabbitmq_version: &'a str,
    pub product_version: &'a str,
    pub cluster_name: &'a str,
}

/// The summary of an export.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Exported {
    pub objects: u64,
    /// Names up to 100 objects with invalid UTF-8. They are written with replacement characters, so
    /// they differ when they are imported again.
    pub notes: Vec<String>,
    /// The number of users whose password hash RabbitMQ cannot check.
    pub own_hashes: u64,
}

/// The vhost to export does not exist.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("vhost '{vhost}' not found")]
pub struct NoSuchVhost {
    pub vhost: String,
}

/// Writes the definitions of `topology` as a file with one object per line.
///
/// # Errors
/// If the vhost of the scope does not exist. Nothing is written then.
pub fn export(
    topology: &Topology,
    options: &ExportOptions<'_>,
    emit: &mut dyn FnMut(&[u8]),
) -> Result<Exported, NoSuchVhost> {
    export_with_sessions(topology, options, &SessionExpiries::new(), emit)
}

/// Like [`export()`], with the expiries of MQTT sessions, which the topology does not know.
///
/// # Errors
/// If the vhost of the scope does not exist. Nothing is written then.
pub fn export_with_sessions(
    topology: &Topology,
    options: &ExportOptions<'_>,
    sessions: &SessionExpiries,
    emit: &mut dyn FnMut(&[u8]),
) -> Result<Exported, NoSuchVhost> {
    let mut vhosts: Vec<_> = match options.scope {
        Scope::Cluster => topology.vhosts().collect(),
        Scope::Vhost(name) => match topology.vhost(name) {
            Some(vhost) => vec![vhost],
            None => {
                let vhost = name.to_owned();
                return Err(NoSuchVhost { vhost });
            }
        },
    };
    vhosts.sort_unstable_by(|a, b| a.name().cmp(b.name()));
    let mut file = File {
        emit,
        buffer: String::with_capacity(CHUNK_BYTES + 4096),
        first: true,
        with_vhost: options.scope == Scope::Cluster,
        internal: options.internal_exchanges,
        exported: Exported::default(),
    };
    file.head(options, vhosts.first().map(AsRef::as_ref));
    if options.scope == Scope::Cluster {
        file.users(topology);
        file.vhosts(&vhosts);
        file.permissions(topology);
        file.topic_permissions(topology);
    }
    file.section("parameters", |file| {
        let policies = vhosts.iter();
        policies.for_each(|vhost| file.policies(vhost, PolicyKind::Operator));
        vhosts.iter().for_each(|vhost| file.limits_parameter(vhost));
        vhosts.iter().for_each(|vhost| file.link_parameters(vhost));
    });
    if options.scope == Scope::Cluster {
        file.global_parameters(topology);
    }
    file.section("policies", |file| {
        let policies = vhosts.iter();
        policies.for_each(|vhost| file.policies(vhost, PolicyKind::User));
    });
    file.section("exchanges", |file| {
        vhosts.iter().for_each(|vhost| file.exchanges(vhost));
    });
    file.section("queues", |file| {
        vhosts.iter().for_each(|vhost| file.queues(vhost, sessions));
    });
    file.section("bindings", |file| {
        vhosts.iter().for_each(|vhost| file.bindings(vhost));
    });
    file.buffer.push_str("\n}\n");
    file.flush();
    Ok(file.exported)
}

impl<'a> Scope<'a> {
    /// The name of the vhost, if only one is exported.
    #[must_use]
    pub fn vhost(self) -> Option<&'a str> {
        match self {
            Self::Cluster => None,
            Self::Vhost(name) => Some(name),
        }
    }
}

/// A file that is being written.
struct File<'e> {
    emit: &'e mut dyn FnMut(&[u8]),
    buffer: String,
    /// Whether the next field or item is the first of its object or array.
    first: bool,
    with_vhost: bool,
    internal: bool,
    exported: Exported,
}

impl File<'_> {
    fn head(&mut self, options: &ExportOptions<'_>, vhost: Option<&Vhost>) {
        self.buffer.push('{');
        self.line("rabbit_version", options.rabbitmq_version);
        self.line("rabbitmq_version", options.rabbitmq_version);
        self.line("product_name", PRODUCT);
        self.line("product_version", options.product_version);
        match (options.scope, vhost) {
            (Scope::Vhost(_), Some(vhost)) => {
                self.line("rabbitmq_definition_format", "single_virtual_host");
                self.line("original_vhost_name", vhost.name());
                self.buffer.push_str(",\n");
                self.first = true;
                self.metadata(vhost);
                self.line("description", &vhost.row().description);
                self.buffer.push('\n');
                self.limits_field(&vhost.limits().to_table());
            }
            _ => {
                self.line("rabbitmq_definition_format", "cluster");
                self.line("original_cluster_name", options.cluster_name);
            }
        }
    }

    fn line(&mut self, field: &str, text: &str) {
        self.comma("\n");
        self.field(field);
        self.text(text);
        self.first = false;
    }

    fn section(&mut self, name: &str, items: impl FnOnce(&mut Self)) {
        self.comma("\n");
        self.field(name);
        self.buffer.push('[');
        self.first = true;
        items(self);
        self.buffer.push(']');
        self.first = false;
    }

    fn item(&mut self, fields: impl FnOnce(&mut Self)) {
        self.comma("\n");
        self.buffer.push('{');
        self.first = true;
        fields(self);
        self.buffer.push('}');
        self.first = false;
        self.exported.objects += 1;
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        (self.emit)(self.buffer.as_bytes());
        self.buffer.clear();
    }

    fn comma(&mut self, separator: &str) {
        if !self.first {
            self.buffer.push(',');
        }
        self.buffer.push_str(separator);
    }

    fn field(&mut self, name: &str) {
        self.text(name);
        self.buffer.push(':');
    }

    fn text(&mut self, text: &str) {
        if text.bytes().any(|it| matches!(it, 0..0x20 | b'"' | b'\\')) {
            self.buffer.push_str(&Value::from(text).to_string());
        } else {
            self.buffer.extend(["\"", text, "\""]);
        }
    }

    fn text_field(&mut self, name: &str, text: &str) {
        self.comma("");
        self.field(name);
        self.text(text);
        self.first = false;
    }

    fn flag_field(&mut self, name: &str, value: bool) {
        self.comma("");
        self.field(name);
        self.buffer.push_str(if value { "true" } else { "false" });
        self.first = false;
    }

    fn tags_field(&mut self, tags: &[String]) {
        let mut tags: Vec<&str> = tags.iter().map(String::as_str).collect();
        tags.sort_unstable();
        self.comma("");
        self.field("tags");
        self.buffer.push_str(&Value::from(tags).to_string());
        self.first = false;
    }

    /// Writes the last field of an object. Adds a note if the arguments have invalid UTF-8, or if
    /// `lossy` says that an earlier field had.
    fn arguments_field(
        &mut self,
        arguments: &FieldTable,
        mut lossy: bool,
        what: impl FnOnce() -> String,
    ) {
        self.comma("");
        self.field("arguments");
        values::write(arguments, &mut self.buffer, &mut lossy);
        self.first = false;
        if lossy && self.exported.notes.len() < NOTES_MAX {
            let note = format!(
                "{} contains bytes that are not valid UTF-8 and cannot be exported exactly",
                what()
            );
            self.exported.notes.push(note);
        }
    }

    fn vhost_field(&mut self, vhost: &Vhost) {
        if self.with_vhost {
            self.text_field("vhost", vhost.name());
        }
    }

    fn users(&mut self, topology: &Topology) {
        let mut users: Vec<_> = topology.users().collect();
        users.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        self.section("users", |file| {
            for user in users {
                file.item(|file| {
                    file.text_field("name", &user.name);
                    let is_own = user.row.algorithm == HashingAlgorithm::Argon2id;
                    file.exported.own_hashes += u64::from(is_own);
                    let hash = password::to_base64(&user.row.password_hash);
                    file.text_field("password_hash", &hash);
                    file.text_field("hashing_algorithm", user.row.algorithm.name());
                    file.tags_field(&user.row.tags);
                    file.limits_field(&user.row.limits.to_table());
                });
            }
        });
    }

    fn vhosts(&mut self, vhosts: &[&Arc<Vhost>]) {
        self.section("vhosts", |file| {
            for vhost in vhosts {
                file.item(|file| {
                    file.text_field("name", vhost.name());
                    file.buffer.push(',');
                    file.metadata(vhost);
                    file.limits_field(&vhost.limits().to_table());
                });
            }
        });
    }

    fn limits_field(&mut self, limits: &FieldTable) {
        self.comma("");
        self.field("limits");
        values::write(limits, &mut self.buffer, &mut false);
        self.first = false;
    }

    /// Repeats a vhost's limits as a parameter, which is where RabbitMQ reads them.
    fn limits_parameter(&mut self, vhost: &Vhost) {
        let limits = vhost.limits().to_table();
        if limits.is_empty() {
            return;
        }
        self.item(|file| {
            file.vhost_field(vhost);
            file.text_field("component", "vhost-limits");
            file.text_field("name", "limits");
            file.comma("");
            file.field("value");
            values::write(&limits, &mut file.buffer, &mut false);
            file.first = false;
        });
    }

    fn link_parameters(&mut self, vhost: &Vhost) {
        for parameter in vhost.link_parameters().iter() {
            self.item(|file| {
                file.vhost_field(vhost);
                file.text_field("component", parameter.component.name());
                file.text_field("name", &parameter.name);
                file.comma("");
                file.field("value");
                file.buffer.push_str(&super::parameter_text(&parameter.row));
                file.first = false;
            });
        }
    }

    fn global_parameters(&mut self, topology: &Topology) {
        self.section("global_parameters", |file| {
            for (name, row) in topology.global_parameters() {
                file.item(|file| {
                    file.text_field("name", name);
                    file.comma("");
                    file.field("value");
                    let value = values::parameter_to_json(row).to_string();
                    file.buffer.push_str(&value);
                    file.first = false;
                });
            }
        });
    }

    fn metadata(&mut self, vhost: &Vhost) {
        let row = vhost.row();
        self.field("metadata");
        self.buffer.push('{');
        self.first = true;
        self.text_field("description", &row.description);
        self.tags_field(&row.tags);
        if !row.default_queue_type.is_empty() {
            self.text_field("default_queue_type", &row.default_queue_type);
        }
        if vhost.is_protected() {
            self.buffer.push_str(",\"protected_from_deletion\":true");
        }
        self.buffer.push('}');
        self.first = false;
    }

    fn permissions(&mut self, topology: &Topology) {
        // Rows may outlive their user or their vhost.
        let mut grants: Vec<_> = topology
            .all_grants()
            .filter(|(user, vhost, _)| {
                topology.user(user).is_some() && topology.vhost(vhost).is_some()
            })
            .filter_map(|(user, vhost, grants)| Some((user, vhost, grants.permission()?)))
            .collect();
        grants.sort_unstable_by(|a, b| (a.0, a.1).cmp(&(b.0, b.1)));
        self.section("permissions", |file| {
            for (user, vhost, permission) in grants {
                file.item(|file| {
                    file.text_field("user", user);
                    file.text_field("vhost", vhost);
                    file.text_field("configure", &permission.row.configure);
                    file.text_field("write", &permission.row.write);
                    file.text_field("read", &permission.row.read);
                });
            }
        });
    }

    fn topic_permissions(&mut self, topology: &Topology) {
        let grants = topology.all_grants().filter(|(user, vhost, _)| {
            topology.user(user).is_some() && topology.vhost(vhost).is_some()
        });
        let permissions = grants.flat_map(|(user, vhost, grants)| {
            let topics = grants.topics();
            topics.map(move |(exchange, permission)| (user, vhost, exchange, permission))
        });
        let mut permissions: Vec<_> = permissions.collect();
        permissions.sort_unstable_by(|a, b| (a.0, a.1, a.2).cmp(&(b.0, b.1, b.2)));
        self.section("topic_permissions", |file| {
            for (user, vhost, exchange, permission) in permissions {
                file.item(|file| {
                    file.text_field("user", user);
                    file.text_field("vhost", vhost);
                    file.text_field("exchange", &exchange.to_text());
                    file.text_field("write", &permission.row.write);
                    file.text_field("read", &permission.row.read);
                });
            }
        });
    }

    /// As in RabbitMQ, operator policies are written as parameters.
    fn policies(&mut self, vhost: &Vhost, kind: PolicyKind) {
        let policies = vhost.policies().iter().filter(|policy| policy.kind == kind);
        let mut policies: Vec<_> = policies.collect();
        policies.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        for policy in policies {
            self.item(|file| {
                file.vhost_field(vhost);
                file.text_field("name", &policy.name);
                if kind == PolicyKind::Operator {
                    file.text_field("component", "operator_policy");
                    file.comma("");
                    file.field("value");
                    file.buffer.push('{');
                    file.first = true;
                    file.policy_fields(&policy.row);
                    file.buffer.push('}');
                    file.first = false;
                } else {
                    file.policy_fields(&policy.row);
                }
            });
        }
    }

    fn policy_fields(&mut self, policy: &PolicyRow) {
        self.text_field("pattern", &policy.pattern);
        self.text_field("apply-to", policy.apply_to.name());
        self.comma("");
        self.field("definition");
        values::write(&policy.definition, &mut self.buffer, &mut false);
        self.first = false;
        self.comma("");
        self.field("priority");
        self.buffer.push_str(&policy.priority.to_string());
    }

    fn exchanges(&mut self, vhost: &Vhost) {
        let written = |exchange: &&Arc<Exchange>| {
            is_exported(exchange) && (self.internal || !is_internal(exchange))
        };
        let mut exchanges: Vec<_> = vhost.exchanges().filter(written).collect();
        exchanges.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        for exchange in exchanges {
            self.item(|file| {
                let mut lossy = false;
                file.text_field("name", &values::text(&exchange.name, &mut lossy));
                file.vhost_field(vhost);
                file.text_field("type", exchange.row.kind.name());
                file.flag_field("durable", exchange.row.durable);
                file.flag_field("auto_delete", exchange.row.auto_delete);
                file.flag_field("internal", exchange.row.internal);
                file.arguments_field(&exchange.row.arguments, lossy, || {
                    note(ObjectKind::Exchange, &exchange.name.to_text(), vhost)
                });
            });
        }
    }

    fn queues(&mut self, vhost: &Vhost, sessions: &SessionExpiries) {
        for queue in sorted_queues(vhost) {
            self.item(|file| {
                let mut lossy = false;
                file.text_field("name", &values::text(&queue.name, &mut lossy));
                file.vhost_field(vhost);
                file.text_field("type", queue.row.kind.name());
                file.flag_field("durable", queue.row.durable);
                file.flag_field("auto_delete", queue.row.auto_delete);
                // RabbitMQ reads the type only from this argument, and otherwise uses its default.
                let arguments = queue.row.arguments.clone();
                let mut arguments = arguments.with("x-queue-type", queue.row.kind.name());
                if let Some(seconds) = sessions.get(&queue.id()) {
                    arguments = with_expiry(arguments, *seconds);
                }
                file.arguments_field(&arguments, lossy, || {
                    note(ObjectKind::Queue, &queue.name.to_text(), vhost)
                });
            });
        }
    }

    fn bindings(&mut self, vhost: &Vhost) {
        let mut exchanges = Vec::from_iter(vhost.exchanges());
        exchanges.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let counts = exchanges
            .iter()
            .map(|it| vhost.count_bindings_of_source(&it.name));
        let counts = Vec::from_iter(counts);
        let small_max = counts.iter().sum::<usize>() / LARGE_SOURCE_ONE_IN;
        let queues = LazyCell::new(|| sorted_queues(vhost));
        for (source, count) in exchanges.iter().zip(counts) {
            if count <= small_max {
                let bindings = vhost.bindings_of_source(&source.name);
                self.sorted_bindings(vhost, bindings.filter(|it| has_destination(vhost, it)));
                continue;
            }
            let to_queues = queues.iter().map(|it| (DestinationKind::Queue, &*it.name));
            let to_exchanges = exchanges
                .iter()
                .map(|it| (DestinationKind::Exchange, &*it.name));
            for (kind, name) in to_queues.chain(to_exchanges) {
                let bindings = vhost.bindings_of_destination(kind, name);
                self.sorted_bindings(vhost, bindings.filter(|it| *it.source == *source.name));
            }
        }
    }

    /// Both ends of each binding must exist.
    fn sorted_bindings(&mut self, vhost: &Vhost, bindings: impl Iterator<Item = Binding>) {
        let written = |binding: &Binding| {
            vhost.keeps(binding) && (self.internal || !touches_internal(vhost, binding))
        };
        let mut bindings: Vec<_> = bindings.filter(written).collect();
        // Bindings often come in long sorted runs, which only the stable sort merges.
        bindings.sort_by(in_order);
        for binding in bindings {
            self.item(|file| {
                let mut lossy = false;
                file.text_field("source", &values::text(&binding.source, &mut lossy));
                file.vhost_field(vhost);
                let destination = values::text(&binding.destination, &mut lossy);
                file.text_field("destination", &destination);
                let kind = destination_type(binding.destination_kind);
                file.text_field("destination_type", kind);
                let routing_key = values::text(&binding.routing_key, &mut lossy);
                file.text_field("routing_key", &routing_key);
                file.arguments_field(&binding.arguments, lossy, || {
                    let name = format!("{} -> {}", binding.source, binding.destination);
                    note(ObjectKind::Binding, &name, vhost)
                });
            });
        }
    }
}

/// Whether a user has declared the exchange, and it is not transient.
fn is_exported(exchange: &Exchange) -> bool {
    exchange.is_kept() && !exchange.is_predeclared() && !exchange.name.starts_with(b"amq.")
}

/// The exchange of a shared MQTT subscription is always exported. Without it, an import would
/// create a queue that has no members and is never deleted.
fn is_internal(exchange: &Exchange) -> bool {
    exchange.row.internal && !is_group_exchange(&exchange.name, exchange.row.auto_delete)
}

fn in_order(a: &Binding, b: &Binding) -> Ordering {
    let arguments = |binding: &Binding| values::to_text(&binding.arguments);
    (a.source.cmp(&b.source))
        .then_with(|| a.destination_kind.cmp(&b.destination_kind))
        .then_with(|| a.destination.cmp(&b.destination))
        .then_with(|| a.routing_key.cmp(&b.routing_key))
        .then_with(|| arguments(a).cmp(&arguments(b)))
}

fn sorted_queues(vhost: &Vhost) -> Vec<&Queue> {
    let mut queues = Vec::with_capacity(vhost.queues().len());
    queues.extend(vhost.queues().filter(|queue| queue.is_kept()));
    queues.sort_unstable_by(|a: &&Queue, b: &&Queue| <[u8]>::cmp(&a.name, &b.name));
    queues
}

fn has_destination(vhost: &Vhost, binding: &Binding) -> bool {
    match binding.destination_kind {
        DestinationKind::Queue => vhost.queue(&binding.destination).is_some(),
        DestinationKind::Exchange => vhost.exchange(&binding.destination).is_some(),
    }
}

/// Whether an end of the binding is an internal exchange.
pub(crate) fn touches_internal(vhost: &Vhost, binding: &Binding) -> bool {
    let internal = |name: &[u8]| {
        let exchange = vhost.exchange(name);
        exchange.is_some_and(|exchange| is_internal(exchange) && !exchange.is_predeclared())
    };
    internal(&binding.source)
        || (binding.destination_kind == DestinationKind::Exchange && internal(&binding.destination))
}

fn note(kind: ObjectKind, name: &str, vhost: &Vhost) -> String {
    format!("{kind} '{name}' in vhost '{}'", vhost.name())
}
