//! A binding, as it is decoded from the index on demand.

use std::ops::Deref;
use std::sync::Arc;

use smallvec::SmallVec;
use warren_cluster_core::rows::{RowKey, Version};
use warren_protocol::table::FieldTable;

use crate::definitions::{BindingFields, DestinationKind, RowStore};
use crate::names::Name;

/// The number of different [`SharedFields`] that a [`Decoder`] remembers.
const RECENT_MAX: usize = 8;

/// A binding. All fields except the store and the version are its identity.
#[derive(Clone, Debug)]
pub struct Binding {
    shared: Arc<SharedFields>,
    pub version: Version,
    pub destination: Name,
    pub routing_key: Name,
}

/// The fields that the bindings of an exchange mostly have in common.
#[derive(Debug)]
pub struct SharedFields {
    vhost: Arc<str>,
    pub store: RowStore,
    pub source: Name,
    pub destination_kind: DestinationKind,
    /// The binding's arguments in canonical order.
    pub arguments: FieldTable,
    encoded_arguments: Name,
}

/// A binding that borrows its fields from a row key or from the index.
#[derive(Clone, Copy)]
pub(super) struct BindingRef<'a> {
    pub(super) fields: BindingFields<'a>,
    pub(super) store: RowStore,
    pub(super) version: Version,
}

/// Makes owned bindings that share their equal fields, so that a long list of them stays small.
pub(super) struct Decoder<'a> {
    vhost: &'a Arc<str>,
    recent: SmallVec<[Arc<SharedFields>; RECENT_MAX]>,
}

impl Deref for Binding {
    type Target = SharedFields;

    fn deref(&self) -> &SharedFields {
        &self.shared
    }
}

impl Binding {
    #[must_use]
    pub fn row_key(&self) -> RowKey {
        self.borrowed().fields.encode(&self.vhost)
    }

    pub(super) fn borrowed(&self) -> BindingRef<'_> {
        let fields = BindingFields {
            destination_kind: self.destination_kind,
            destination: &self.destination,
            source: &self.source,
            routing_key: &self.routing_key,
            arguments: &self.encoded_arguments,
        };
        BindingRef {
            fields,
            store: self.store,
            version: self.version,
        }
    }
}

impl BindingRef<'_> {
    pub(super) fn arguments(&self) -> FieldTable {
        self.fields
            .table()
            .expect("a row with unreadable arguments is not applied")
    }
}

impl<'a> Decoder<'a> {
    pub(super) fn new(vhost: &'a Arc<str>) -> Self {
        let recent = SmallVec::new();
        Self { vhost, recent }
    }

    pub(super) fn decode(&mut self, binding: BindingRef<'_>) -> Binding {
        let BindingRef {
            fields,
            store,
            version,
        } = binding;
        let known = self.recent.iter().find(|it| {
            (it.store, it.destination_kind) == (store, fields.destination_kind)
                && *it.source == *fields.source
                && *it.encoded_arguments == *fields.arguments
        });
        let shared = known.cloned().unwrap_or_else(|| {
            let shared = Arc::new(SharedFields {
                vhost: Arc::clone(self.vhost),
                store,
                source: Name::new(fields.source),
                destination_kind: fields.destination_kind,
                arguments: binding.arguments(),
                encoded_arguments: Name::new(fields.arguments),
            });
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.insert(0, Arc::clone(&shared));
            shared
        });
        Binding {
            shared,
            version,
            destination: Name::new(fields.destination),
            routing_key: Name::new(fields.routing_key),
        }
    }
}
