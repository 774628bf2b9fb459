//! Validates new mutes, and finds the mute of a finding.

use std::sync::Arc;

use warren_broker_core::definitions::Mute;
use warren_broker_core::glob;
use warren_broker_core::operations::Refusal;
use warren_broker_core::topology::Topology;

use super::kinds::{Class, Kind};

const SECONDS_MAX: u64 = 366 * 24 * 3600;

/// A caller's request to mute findings. [`Mute`] describes the fields.
#[derive(Clone, Debug, Default)]
pub struct MuteRequest {
    pub kind: String,
    pub vhost: Option<String>,
    pub name: Option<String>,
    /// It may be repeated as `name`, which is the only field that a node of 0.4.0 reads.
    pub name_pattern: Option<String>,
    pub reason: String,
    /// `None` for a mute that does not expire.
    pub seconds: Option<u64>,
}

impl MuteRequest {
    /// # Errors
    /// If the kind cannot be muted, or the mute could never match.
    pub fn into_mute(self, user: &str, now_ms: u64) -> Result<Mute, Refusal> {
        let refuse = |text: String| Err(Refusal::Invalid(text));
        let mutable = || Kind::ALL.iter().filter(|it| it.is_mutable());
        let Some(kind) = mutable().find(|it| it.name() == self.kind) else {
            let known = Vec::from_iter(mutable().map(|it| it.name())).join(", ");
            return refuse(format!("only these kinds can be muted: {known}"));
        };
        let is_of_connections = matches!(kind, Kind::ConnectionsRefused | Kind::ConnectionsFailing);
        if self.vhost.is_some() && (is_of_connections || !kind.class().has_vhost()) {
            return refuse(format!("a problem of the kind {} has no vhost", self.kind));
        }
        let is_pattern = self.name_pattern.is_some();
        if is_pattern && self.name.is_some() && self.name != self.name_pattern {
            return refuse("a mute has either a name or a name pattern".to_owned());
        }
        if self.name_pattern.as_deref() == Some("") {
            return refuse("the name pattern is empty; omit it to mute all objects".to_owned());
        }
        let name = self.name_pattern.or(self.name);
        if name.is_some() && kind.class() == Class::Backup {
            return refuse(format!("a problem of the kind {} has no name", self.kind));
        }
        if self.seconds.is_some_and(|it| it == 0 || it > SECONDS_MAX) {
            return refuse(format!(
                "a mute lasts from 1 to {SECONDS_MAX} seconds; omit the duration for no limit"
            ));
        }
        Ok(Mute {
            kind: self.kind,
            vhost: self.vhost,
            name,
            is_pattern,
            reason: self.reason,
            user: user.to_owned(),
            created_ms: now_ms,
            expires_ms: self.seconds.map(|it| now_ms + it * 1000),
        })
    }
}

/// A kind, a vhost, whether the name is a pattern, and the name.
type Key<'a> = (&'a str, Option<&'a str>, bool, Option<&'a str>);

fn key(mute: &Mute) -> Key<'_> {
    let (vhost, name) = (mute.vhost.as_deref(), mute.name.as_deref());
    (&mute.kind, vhost, mute.is_pattern, name)
}

/// The mutes that have not expired, in the order of their keys.
pub(super) struct Mutes(Vec<Arc<Mute>>);

impl Mutes {
    pub(super) fn of(topology: &Topology, now_ms: u64) -> Self {
        let current = topology.mutes().filter(|it| !it.1.has_expired(now_ms));
        let mut mutes = Vec::from_iter(current.map(|it| Arc::clone(it.1)));
        mutes.sort_unstable_by(|a, b| key(a).cmp(&key(b)));
        Self(mutes)
    }

    /// The most specific mute that matches.
    pub(super) fn find(
        &self,
        kind: Kind,
        vhost: Option<&str>,
        name: Option<&[u8]>,
    ) -> Option<Arc<Mute>> {
        if self.0.is_empty() || !kind.is_mutable() {
            return None;
        }
        let text = name.map(String::from_utf8_lossy);
        let name = text.as_deref();
        let found = [vhost, None].into_iter().find_map(|vhost| {
            name.and_then(|_| self.exact((kind.name(), vhost, false, name)))
                .or_else(|| self.matching(kind.name(), vhost, name?))
                .or_else(|| self.exact((kind.name(), vhost, false, None)))
        });
        found.cloned()
    }

    fn exact(&self, wanted: Key<'_>) -> Option<&Arc<Mute>> {
        let at = self.0.binary_search_by(|it| key(it).cmp(&wanted)).ok()?;
        self.0.get(at)
    }

    fn matching(&self, kind: &str, vhost: Option<&str>, name: &str) -> Option<&Arc<Mute>> {
        let first = self
            .0
            .partition_point(|it| key(it) < (kind, vhost, true, None));
        let rest = self.0[first..].iter();
        let mut patterns = rest.take_while(|it| it.kind == kind && it.vhost.as_deref() == vhost);
        patterns.find(|it| {
            let pattern = it.name_pattern();
            pattern.is_some_and(|it| glob::matches(it.as_bytes(), name.as_bytes()))
        })
    }
}
