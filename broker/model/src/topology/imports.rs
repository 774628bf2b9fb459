//! The markers of unfinished imports, which make publishes wait (decision 0009).

use std::sync::Arc;

use super::{OrdMap, Topology, Vhost};

/// The names of one vhost's markers.
#[derive(Clone, Debug, Default)]
pub(super) struct Markers {
    /// The markers that hold all publishes.
    of_vhost: OrdMap<Arc<str>, ()>,
    /// The markers that hold the publishes to the exchange with their name.
    of_exchanges: OrdMap<Arc<str>, ()>,
}

impl Markers {
    /// `holds_all` is `None` if the marker was deleted.
    pub(super) fn set(&mut self, name: &str, holds_all: Option<bool>) {
        self.of_vhost.remove(name);
        self.of_exchanges.remove(name);
        match holds_all {
            Some(true) => self.of_vhost.insert(name.into(), ()),
            Some(false) => self.of_exchanges.insert(name.into(), ()),
            None => None,
        };
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.of_vhost.keys().chain(self.of_exchanges.keys())
    }
}

impl Topology {
    #[must_use]
    #[inline]
    pub fn has_unfinished_imports(&self) -> bool {
        !self.unfinished_imports.is_empty()
    }

    #[must_use]
    pub fn is_importing(&self, vhost: &str) -> bool {
        self.unfinished_imports.contains_key(vhost)
    }

    /// The names of the markers that unfinished imports have in this vhost.
    pub fn unfinished_imports(&self, vhost: &str) -> impl Iterator<Item = &Arc<str>> {
        let markers = self.unfinished_imports.get(vhost);
        markers.into_iter().flat_map(Markers::names)
    }

    pub fn importing_vhosts(&self) -> impl Iterator<Item = &Arc<Vhost>> {
        self.unfinished_imports
            .keys()
            .filter_map(|it| self.vhost(it))
    }

    /// Whether a publish to this exchange must wait, because an import may add to its routes.
    #[must_use]
    pub fn awaits_import(&self, vhost: &str, exchange: &[u8]) -> bool {
        self.unfinished_imports.get(vhost).is_some_and(|markers| {
            let name = std::str::from_utf8(exchange);
            !markers.of_vhost.is_empty()
                || name.is_ok_and(|it| markers.of_exchanges.contains_key(it))
        })
    }
}
