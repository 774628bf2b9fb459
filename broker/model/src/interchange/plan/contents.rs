//! Plans the import of a vhost's exchanges, queues and bindings.

use std::collections::BTreeSet;

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Write};
use warren_protocol::{FieldTable, FieldValue, ReplyCode, ShortString};

use super::global::Pruned;
use super::links::has_upstreams;
use super::{Action, Links, Planner, UnitPlan};
use crate::definitions::changes::{self, BindingEnd};
use crate::definitions::mqtt::{SHARED_PREFIX, StoreLayout, StoreName, client_of, is_session_name};
use crate::definitions::shard_choice::ShardChooser;
use crate::definitions::{
    BindingKey, DeclareQueue, DestinationKind, ExchangeKind, ExchangeRow, IncarnationRow,
    NodeIncarnation, PolicyKind, Predeclared, QueueKey, QueueKind, QueueRow, RowStore, arguments,
    delayed_type, equivalence,
};
use crate::exception::Exception;
use crate::interchange::{
    BindingDefinition, Contents, ExchangeDefinition, ObjectKind, QueueDefinition, Section,
    normalized, sessions,
};
use crate::splitmix::mix;
use crate::topology::{Binding, Vhost, hash_and_random, headers};

/// One vhost, and the file's objects for it.
pub(super) struct VhostImport<'a> {
    pub(super) name: &'a str,
    /// The vhost's default queue type after the import.
    default_kind: QueueKind,
    /// The existing vhost, or `None` if the import creates it.
    pub(super) present: Option<&'a Vhost>,
    pub(super) wanted: &'a Contents,
    /// Whether Warren wrote the file.
    is_own: bool,
    session_expiry_seconds_max: u32,
    /// `None` if the file has no queue of an MQTT session.
    mqtt_layout: Option<StoreLayout>,
    home: NodeIncarnation,
    /// The precondition under which this node may create a transient queue. `Err` if the node is
    /// fenced.
    alive: Result<Option<Precondition>, ()>,
    pub(super) links: Links,
    /// Whether the vhost already has a federation upstream, so that a policy can start a link.
    pub(super) has_upstreams: bool,
}

/// The skipped objects of the file. Bindings that need them are skipped too.
#[derive(Default)]
struct LeftOut<'a> {
    exchanges: BTreeSet<&'a str>,
    queues: BTreeSet<&'a str>,
    /// Queues with reserved names. Their bindings are ignored without an error.
    ignored: BTreeSet<&'a str>,
}

impl Planner<'_> {
    /// The vhosts whose contents the import examines.
    pub(super) fn vhosts(&self) -> BTreeSet<&str> {
        let file = self.definitions;
        let mut vhosts: BTreeSet<&str> = file.contents.keys().map(String::as_str).collect();
        let unsupported = file.unsupported.iter();
        vhosts.extend(unsupported.filter_map(|object| self.vhost_of(object)));
        if self.options.prune || self.options.part == super::Part::Earlier {
            vhosts.extend(file.vhosts.keys().map(String::as_str));
        }
        // Even an empty single-vhost file requires its vhost to exist.
        vhosts.extend(file.vhost.as_deref());
        vhosts
    }

    /// Plans a vhost. The changes that start or redirect links go to `links`.
    pub(super) fn contents(
        &self,
        name: &str,
        cluster_is_blocked: bool,
        unit: &mut UnitPlan,
        links: &mut UnitPlan,
    ) {
        let has_only_links = self.options.links == Links::Only;
        let present = self.topology.vhost(name).map(AsRef::as_ref);
        let wanted_row = self.definitions.vhosts.get(name);
        if present.is_none() && (wanted_row.is_none() || has_only_links) {
            unit.blocked = Some(format!("vhost '{name}' not found"));
        } else if present.is_none() && cluster_is_blocked {
            let cause = "because the import of users, vhosts and permissions is blocked";
            unit.blocked = Some(format!("vhost '{name}' is not created, {cause}"));
        }
        let coming = wanted_row.filter(|_| !cluster_is_blocked);
        let coming = coming.map(|wanted| self.vhost_to_be(name, wanted).0);
        let row = coming.or_else(|| present.map(|vhost| vhost.row().clone()));
        let none = Contents::default();
        let wanted = self.definitions.contents.get(name).unwrap_or(&none);
        // The choice of a layout can visit all queues of the vhost.
        let mut queues = wanted.queues.keys();
        let has_sessions = queues.any(|it| client_of(it.as_bytes()).is_some());
        let choose_layout = || {
            self.topology
                .choose_mqtt_layout(name, &self.chooser.borrow())
        };
        let import = VhostImport {
            name,
            default_kind: self.topology.default_queue_kind(&row.unwrap_or_default()),
            present,
            wanted,
            is_own: self.definitions.is_own,
            session_expiry_seconds_max: self.options.session_expiry_seconds_max,
            mqtt_layout: has_sessions.then(choose_layout),
            home: self.options.home,
            alive: self.alive(),
            links: self.options.links,
            has_upstreams: present.is_some_and(has_upstreams),
        };
        if !has_only_links {
            self.unsupported(unit);
            if self.definitions.vhost.is_some() {
                self.vhost_limits(&Pruned::default(), unit);
            }
        }
        let prunes = |section| self.options.prune && self.has_complete_section(section);
        let shard = self.chooser.borrow_mut().at(self.options.random);
        import.link_states(self.topology, unit, links);
        import.policies(shard, unit, links);
        import.link_parameters(links);
        if prunes(Section::Parameters) {
            import.prune_link_parameters(unit, links);
        }
        if !has_only_links {
            self.routing(&import, unit);
            if self.options.prune {
                let sections = [Section::Exchanges, Section::Queues, Section::Bindings];
                import.prune(sections.map(prunes), unit);
            }
        }
        let prunes_policies = |kind| match kind {
            PolicyKind::User => prunes(Section::Policies),
            PolicyKind::Operator => prunes(Section::Parameters),
        };
        import.prune_policies(prunes_policies, unit, links);
    }

    /// Plans the exchanges, queues and bindings that the file has for a vhost.
    fn routing(&self, import: &VhostImport<'_>, unit: &mut UnitPlan) {
        let mut chooser = self.chooser.borrow_mut();
        let mut left_out = LeftOut::default();
        for (at, (name, wanted)) in import.wanted.exchanges.iter().enumerate() {
            let draw = mix(!self.options.random, at as u64);
            let shard = chooser.at(draw);
            if !import.exchange(name, wanted, shard, unit) {
                left_out.exchanges.insert(name);
            }
        }
        for (name, wanted) in &import.wanted.queues {
            if import.is_ignored(name) {
                left_out.ignored.insert(name);
                let cause = "its name is reserved for the server";
                let note = format!("skipped queue '{name}' in vhost '{}': {cause}", import.name);
                unit.notes.push(note);
            } else if !import.is_ended_session(name)
                && !import.queue(name, wanted, &mut chooser, unit)
            {
                left_out.queues.insert(name);
            }
        }
        import.bindings(&left_out, unit);
        import.keep_layout(&chooser, unit);
        for changes in std::mem::take(&mut unit.new_sessions).into_values() {
            unit.puts.add_together(changes);
        }
    }

    fn alive(&self) -> Result<Option<Precondition>, ()> {
        let home = self.options.home;
        if self.topology.is_over(home) {
            return Err(());
        }
        let incarnation = self.topology.incarnation(home.node);
        Ok(incarnation
            .map(|(version, _)| Precondition::Unchanged(IncarnationRow::key(home.node), version)))
    }
}

impl VhostImport<'_> {
    /// Plans the import of one exchange. Returns whether an exchange of this name exists
    /// afterwards.
    fn exchange(
        &self,
        name: &str,
        wanted: &ExchangeDefinition,
        shard: ShardId,
        unit: &mut UnitPlan,
    ) -> bool {
        let declare = wanted.declare(name);
        let kind = ObjectKind::Exchange;
        let present = self
            .present
            .and_then(|vhost| vhost.exchange(name.as_bytes()))
            .map(|exchange| exchange.row.clone())
            .or_else(|| predeclared(self.name, name).map(Predeclared::row));
        let same = present.as_ref().map(|present| {
            let known = ExchangeKind::from_name(&declare.kind).ok_or_else(|| unknown(wanted));
            known.and_then(|_| equivalence::check_exchange(self.name, present, &declare))
        });
        // RabbitMQ creates these exchanges itself, and also ignores them in files.
        if name.starts_with("amq.") && !matches!(same, Some(Ok(()))) {
            let cause = "its name is reserved for the server";
            let vhost = self.name;
            let note = format!("skipped exchange '{name}' in vhost '{vhost}': {cause}");
            unit.notes.push(note);
            return present.is_some();
        }
        if let Some(same) = same {
            add_existing(unit, kind, name, same);
            return true;
        }
        let Some(exchange_kind) = ExchangeKind::from_name(&declare.kind) else {
            refuse(unit, kind, name, &unknown(wanted));
            return false;
        };
        let declared = (exchange_kind, &declare.arguments);
        let checked = arguments::check_exchange(self.name, &declare.name, declared);
        let checked = checked.and_then(|()| match exchange_kind {
            ExchangeKind::ConsistentHash => hash_and_random::check_exchange(&declare.arguments),
            _ => Ok(()),
        });
        if let Err(exception) = checked {
            refuse(unit, kind, name, &exception);
            return false;
        }
        let row = ExchangeRow {
            kind: exchange_kind,
            durable: wanted.durable,
            auto_delete: wanted.auto_delete,
            internal: wanted.internal,
            arguments: declare.arguments,
        };
        unit.entry(kind, name, Action::Create, "");
        let own_queue = row.own_queue().map(|own| own.name(name.as_bytes()));
        let present = self.present.zip(own_queue);
        let present = present.and_then(|(vhost, queue)| vhost.queue(&queue));
        let shard = present.is_none().then_some(shard);
        let piece = changes::create_exchange(self.name, name.as_bytes(), &row, shard);
        let is_federated = self.starts_link(name);
        unit.batch(is_federated).add(RowStore::Replicated, piece);
        true
    }

    /// Whether the queue has a reserved name from another broker. RabbitMQ ignores these in files
    /// too.
    fn is_ignored(&self, name: &str) -> bool {
        let present = self.present.and_then(|vhost| vhost.queue(name.as_bytes()));
        name.starts_with("amq.") && !self.is_own && present.is_none()
    }

    /// Whether the queue belongs to an MQTT client that has since begun a session without it.
    fn is_ended_session(&self, name: &str) -> bool {
        let is_present = |vhost: &Vhost| vhost.queue(name.as_bytes()).is_some();
        self.wanted.sessions_in_use.contains(name) && !self.present.is_some_and(is_present)
    }

    /// Whether a binding with this destination is a subscription that only its client may change.
    pub(super) fn is_session_in_use(&self, kind: DestinationKind, destination: &str) -> bool {
        kind == DestinationKind::Queue && self.wanted.sessions_in_use.contains(destination)
    }

    /// The groups that would have no member, because only sessions in use were in them. Their
    /// queues are created for the messages that may follow, but only a new member binds them.
    fn abandoned_groups(&self) -> BTreeSet<&str> {
        let (mut left, mut joined) = (BTreeSet::new(), BTreeSet::new());
        let bindings = self.wanted.bindings.values();
        for member in bindings.filter(|it| it.source.as_bytes().starts_with(SHARED_PREFIX)) {
            match self.is_session_in_use(member.destination_kind, &member.destination) {
                true => left.insert(member.source.as_str()),
                false => joined.insert(member.source.as_str()),
            };
        }
        left.retain(|group| {
            let has_member = |it: &Vhost| it.is_source(group.as_bytes());
            !joined.contains(group) && !self.present.is_some_and(has_member)
        });
        left
    }

    /// Plans the import of one queue. Returns whether a queue of this name exists afterwards.
    fn queue(
        &self,
        name: &str,
        wanted: &QueueDefinition,
        chooser: &mut ShardChooser,
        unit: &mut UnitPlan,
    ) -> bool {
        let kind = ObjectKind::Queue;
        let mut declare = self.typed(name, wanted);
        let present = self.present.and_then(|vhost| vhost.queue(name.as_bytes()));
        if let Some(present) = present {
            let row = &present.row;
            sessions::keep_present_expiry(name, &mut declare.arguments, &row.arguments);
            let same = equivalence::check_queue(self.name, self.default_kind, row, &declare, None);
            add_existing(unit, kind, name, same);
            return true;
        }
        let queue_kind = match arguments::check_queue(self.name, self.default_kind, &declare) {
            Ok(queue_kind) => queue_kind,
            Err(exception) => {
                refuse(unit, kind, name, &exception);
                return false;
            }
        };
        let shard = if wanted.durable {
            // The leader locator is ignored, because an import has no client and would put all
            // queues on one node.
            match client_of(name.as_bytes()).zip(self.mqtt_layout) {
                Some((client_id, layout)) => chooser.of_session(self.name, layout, client_id),
                None => chooser.choose(self.name, &wanted.arguments, false),
            }
        } else {
            ShardId::queues_of(self.home.node)
        };
        let row = QueueRow {
            kind: queue_kind,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            owner: None,
            home: (!wanted.durable).then(|| Box::new(self.home)),
            shard,
            created: None,
            // The row has the type, so the argument is stored only if the file has it.
            arguments: self.new_arguments(name, wanted),
        };
        let mut piece =
            changes::create_queue(self.name, name.as_bytes(), RowStore::Replicated, &row);
        // A transient queue belongs to this node, as if a client had declared it here.
        match &self.alive {
            _ if wanted.durable => {}
            Ok(alive) => piece.preconditions.extend(alive.clone()),
            Err(()) => {
                let cause = "cannot create a non-durable queue while this node is rejoining the \
                             cluster; repeat the import";
                unit.entry(kind, name, Action::Conflict, cause);
                return false;
            }
        }
        unit.entry(kind, name, Action::Create, "");
        match is_session_name(name.as_bytes()) {
            true => new_session(unit, name).push(piece),
            false => unit.puts.add(RowStore::Replicated, piece),
        }
        true
    }

    /// Makes new sessions conflict with a concurrent creation of the other layout's stores, in
    /// either order. Nodes can choose differently if their limits differ.
    fn keep_layout(&self, chooser: &ShardChooser, unit: &mut UnitPlan) {
        let has_stores = self.present.and_then(Vhost::mqtt_layout).is_some();
        let needs_stores = !has_stores && !unit.new_sessions.is_empty();
        let Some(layout) = self.mqtt_layout.filter(|_| needs_stores) else {
            return;
        };
        let vhost = self.name;
        let stores = layout.stores().map(|store| {
            changes::create_own_queue(vhost, &store.queue(), chooser.of_store(vhost, store))
        });
        unit.puts.add_together(stores.collect());
        // Later transactions are already in flight when an earlier one conflicts.
        let name = &StoreName::Sessions(StoreLayout::Narrow as u8).queue();
        let wide_store = QueueKey { vhost, name }.encode();
        let has_layout = match layout {
            StoreLayout::Narrow => Precondition::Absent(wide_store),
            StoreLayout::Wide => Precondition::Present(wide_store),
        };
        for first in unit
            .new_sessions
            .values_mut()
            .filter_map(|it| it.first_mut())
        {
            first.preconditions.push(has_layout.clone());
        }
    }

    fn new_arguments(&self, name: &str, wanted: &QueueDefinition) -> FieldTable {
        match wanted.kind.as_deref() {
            Some("stream") => wanted.arguments.clone(),
            _ => sessions::of_new_queue(name, &wanted.arguments, self.session_expiry_seconds_max),
        }
    }

    /// The queue's declaration. It gets `x-queue-type` if the vhost's default is another type.
    fn typed(&self, name: &str, wanted: &QueueDefinition) -> DeclareQueue {
        let mut declare = wanted.declare(name);
        let Some(kind) = &wanted.kind else {
            return declare;
        };
        let has_argument = declare.arguments.get("x-queue-type").is_some();
        let by_default = arguments::queue_kind(self.default_kind, &declare);
        let needs_argument = by_default.name() != kind;
        if !has_argument
            && needs_argument
            && let Ok(argument) = ShortString::try_from("x-queue-type")
        {
            let value = FieldValue::from(kind.as_str());
            declare.arguments.set(argument, value);
        }
        declare
    }

    /// Whether the binding belongs to a server-named exclusive queue. RabbitMQ exports such
    /// bindings without their queues.
    fn is_of_exclusive_queue(&self, binding: &BindingDefinition) -> bool {
        let name = &*binding.destination;
        let present = self.present.and_then(|vhost| vhost.queue(name.as_bytes()));
        binding.destination_kind == DestinationKind::Queue
            && name.starts_with("amq.")
            && !self.wanted.queues.contains_key(name)
            && present.is_none()
    }

    /// The keys of the existing bindings to the file's destinations, as a file would give them.
    fn existing_bindings(&self) -> BTreeSet<RowKey> {
        let Some(vhost) = self.present else {
            return BTreeSet::new();
        };
        let key = |binding| file_key(self.name, &binding);
        let wanted = self.wanted.bindings.values();
        let ends = BTreeSet::from_iter(wanted.map(|it| (it.destination_kind, &*it.destination)));
        ends.into_iter()
            .flat_map(|(kind, name)| vhost.bindings_of_destination(kind, name.as_bytes()))
            .map(key)
            .collect()
    }

    fn bindings(&self, left_out: &LeftOut<'_>, unit: &mut UnitPlan) {
        let existing = self.existing_bindings();
        let abandoned = self.abandoned_groups();
        let (mut of_exclusive_queues, mut of_sessions) = (0, 0);
        for (row, binding) in &self.wanted.bindings {
            if self.is_of_exclusive_queue(binding) {
                of_exclusive_queues += 1;
            } else if self.is_session_in_use(binding.destination_kind, &binding.destination)
                && !existing.contains(row)
            {
                of_sessions += 1;
            } else if !abandoned.contains(binding.destination.as_str()) || existing.contains(row) {
                self.binding(row, binding, (&existing, left_out), unit);
            }
        }
        if of_exclusive_queues > 0 {
            let what = "bindings to server-named exclusive queues";
            let vhost = self.name;
            let note = format!("{what} in vhost '{vhost}': {of_exclusive_queues} skipped");
            unit.notes.push(note);
        }
        if of_sessions > 0 {
            let note = sessions::skipped_subscriptions_note(of_sessions, self.name);
            unit.notes.push(note);
        }
    }

    fn binding(
        &self,
        row: &RowKey,
        wanted: &BindingDefinition,
        (existing, left_out): (&BTreeSet<RowKey>, &LeftOut<'_>),
        unit: &mut UnitPlan,
    ) {
        let kind = ObjectKind::Binding;
        let name = wanted.to_string();
        let to_queue = wanted.destination_kind == DestinationKind::Queue;
        if to_queue && left_out.ignored.contains(&*wanted.destination) {
            return;
        }
        let ends = self
            .source(&wanted.source, left_out)
            .and_then(|(source_kind, source)| {
                if source_kind == Some(ExchangeKind::Headers) {
                    headers::check_binding(&wanted.arguments)?;
                }
                let destination = self.destination(wanted, left_out)?;
                if let Some(kind) = source_kind {
                    let to = self.queue_kind(wanted);
                    hash_and_random::check_binding(kind, wanted.routing_key.as_bytes(), to)?;
                }
                Ok((source, destination))
            });
        let (source, destination) = match ends {
            Ok(ends) => ends,
            Err(exception) => {
                refuse(unit, kind, &name, &exception);
                return;
            }
        };
        if existing.contains(row) {
            unit.entry(kind, name, Action::Same, "");
            return;
        }
        let (store, preconditions) = changes::binding_ends(destination, source);
        if store == RowStore::Local {
            transient(unit, kind, &name);
            return;
        }
        unit.entry(kind, name, Action::Create, "");
        let piece = Transaction {
            preconditions,
            writes: vec![Write::Put {
                row: row.clone(),
                value: BindingKey::value(),
            }],
        };
        let is_federated = self.starts_link(&wanted.source)
            || (!to_queue && self.starts_link(&wanted.destination));
        let session = unit.new_sessions.get_mut(without_qos(&wanted.destination));
        match session.filter(|_| to_queue && !is_federated) {
            Some(changes) => changes.push(piece),
            None => unit.batch(is_federated).add(store, piece),
        }
    }

    /// The type of a binding's source (`None` if it is unsupported), and its row.
    fn source(
        &self,
        name: &str,
        left_out: &LeftOut<'_>,
    ) -> Result<(Option<ExchangeKind>, BindingEnd), Exception> {
        let (vhost, bytes) = (self.name, name.as_bytes());
        let present = self.present.and_then(|vhost| vhost.exchange(bytes));
        if let Some(present) = present.filter(|present| !present.is_predeclared()) {
            let end = BindingEnd::exchange(vhost, bytes, present.store);
            return Ok((Some(present.row.routes_as()), end));
        }
        if let Some(exchange) = predeclared(vhost, name) {
            return Ok((Some(exchange.kind), BindingEnd::predeclared()));
        }
        if left_out.exchanges.contains(name) {
            return Err(skipped_end("exchange", name));
        }
        if let Some(wanted) = self.wanted.exchanges.get(name) {
            let kind = ExchangeKind::from_name(wanted.kind.as_bytes());
            let kind = match kind {
                Some(ExchangeKind::Delayed) => delayed_type(&wanted.declare(name).arguments),
                kind => kind,
            };
            return Ok((
                kind,
                BindingEnd::exchange(vhost, bytes, RowStore::Replicated),
            ));
        }
        let mut exception = Exception::no_such("exchange", bytes, vhost);
        let hint =
            ", and the file does not define it (RabbitMQ does not export internal exchanges)";
        exception.text.push_str(hint);
        Err(exception)
    }

    fn destination(
        &self,
        wanted: &BindingDefinition,
        left_out: &LeftOut<'_>,
    ) -> Result<BindingEnd, Exception> {
        let name = &*wanted.destination;
        if wanted.destination_kind == DestinationKind::Exchange {
            return self.source(name, left_out).map(|(_, end)| end);
        }
        let (vhost, bytes) = (self.name, name.as_bytes());
        if let Some(present) = self.present.and_then(|vhost| vhost.queue(bytes)) {
            return Ok(BindingEnd::queue(vhost, bytes, present.store));
        }
        if left_out.queues.contains(name) {
            return Err(skipped_end("queue", name));
        }
        if self.wanted.queues.contains_key(name) {
            return Ok(BindingEnd::queue(vhost, bytes, RowStore::Replicated));
        }
        let mut exception = Exception::no_such("queue", bytes, vhost);
        let hint = ", and the file does not define it (RabbitMQ does not export exclusive queues)";
        exception.text.push_str(hint);
        Err(exception)
    }

    /// The type of the queue that the binding leads to.
    fn queue_kind(&self, binding: &BindingDefinition) -> Option<QueueKind> {
        if binding.destination_kind == DestinationKind::Exchange {
            return None;
        }
        let name = &*binding.destination;
        let present = self.present.and_then(|vhost| vhost.queue(name.as_bytes()));
        present.map(|queue| queue.row.kind).or_else(|| {
            let wanted = self.typed(name, self.wanted.queues.get(name)?);
            Some(arguments::queue_kind(self.default_kind, &wanted))
        })
    }
}

/// The changes that create the session of this queue.
fn new_session<'a>(unit: &'a mut UnitPlan, queue: &str) -> &'a mut Vec<Transaction> {
    let name = without_qos(queue).to_owned();
    unit.new_sessions.entry(name).or_default()
}

/// The part of the name that RabbitMQ's two queues of an MQTT session share.
fn without_qos(queue: &str) -> &str {
    let stem = queue.strip_suffix("qos0");
    stem.or_else(|| queue.strip_suffix("qos1")).unwrap_or(queue)
}

fn unknown(wanted: &ExchangeDefinition) -> Exception {
    let text = format!("unknown exchange type '{}'", wanted.kind);
    Exception::new(ReplyCode::NotImplemented, text)
}

/// The error for a valid binding whose source or destination was skipped.
fn skipped_end(kind: &str, name: &str) -> Exception {
    let text = format!("{kind} '{name}' was skipped");
    Exception::new(ReplyCode::NotImplemented, text)
}

/// The predeclared exchange of this name, if there is one.
fn predeclared(vhost: &str, name: &str) -> Option<Predeclared> {
    let mut all = Predeclared::of_vhost(vhost);
    all.find(|exchange| exchange.name == name)
}

/// The key that a binding would have if it had been read from a file.
pub(super) fn file_key(vhost: &str, binding: &Binding) -> RowKey {
    let is_text = std::str::from_utf8(&binding.routing_key).is_ok();
    if binding.arguments.is_empty() && is_text {
        return binding.row_key();
    }
    let routing_key = binding.routing_key.to_text();
    let key = BindingKey {
        vhost,
        source: &binding.source,
        destination: &binding.destination,
        destination_kind: binding.destination_kind,
        routing_key: routing_key.as_bytes(),
        arguments: normalized(&binding.arguments),
    };
    key.encode()
}

/// Adds the entry for an existing object, which either matches the file or conflicts with it.
fn add_existing(unit: &mut UnitPlan, kind: ObjectKind, name: &str, same: Result<(), Exception>) {
    match same {
        Ok(()) => unit.entry(kind, name, Action::Same, ""),
        Err(exception) => refuse(unit, kind, name, &exception),
    }
}

fn refuse(unit: &mut UnitPlan, kind: ObjectKind, name: &str, exception: &Exception) {
    let action = match exception.code {
        ReplyCode::NotImplemented => Action::Unsupported,
        _ => Action::Conflict,
    };
    unit.entry(kind, name, action, exception.text.clone());
}

fn transient(unit: &mut UnitPlan, kind: ObjectKind, name: &str) {
    let cause = "the destination exists only on one node, so a client must create this binding";
    unit.entry(kind, name, Action::Unsupported, cause);
}
