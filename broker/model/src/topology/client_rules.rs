//! Finds the bans or the traces of a vhost that apply to an MQTT client.

use std::sync::Arc;

use imbl::OrdMap;

use super::Vhost;
use crate::definitions::{ClientFacts, ClientRule, RuleKind, Selector};

/// A vhost's rules of one kind, including expired ones.
#[derive(Clone, Default)]
pub struct ClientRules(OrdMap<Selector, Arc<ClientRule>>);

impl ClientRules {
    pub(super) fn put(&mut self, selector: Selector, rule: Option<ClientRule>) {
        match rule {
            Some(rule) => self.0.insert(selector, Arc::new(rule)),
            None => self.0.remove(&selector),
        };
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<ClientRule>> {
        self.0.values()
    }

    #[must_use]
    pub fn get(&self, selector: &Selector) -> Option<&Arc<ClientRule>> {
        self.0.get(selector)
    }

    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A rule that applies to the client now.
    #[must_use]
    pub fn find(&self, client: &ClientFacts<'_>, now_ms: u64) -> Option<&Arc<ClientRule>> {
        let exact = [
            Some(Selector::ClientId(client.client_id.to_owned())),
            client.user.map(|it| Selector::User(it.to_owned())),
            Some(Selector::Address(client.address.to_canonical())),
        ];
        let exact = exact.into_iter().filter_map(|it| self.0.get(&it?));
        let wide = self.0.range(Selector::Pattern(String::new())..);
        let mut all = exact.chain(wide.map(|it| it.1));
        all.find(|it| !it.has_expired(now_ms) && it.selector.matches(client))
    }
}

impl Vhost {
    #[inline]
    #[must_use]
    pub fn client_rules(&self, kind: RuleKind) -> &ClientRules {
        &self.client_rules[kind as usize]
    }
}
