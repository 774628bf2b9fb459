//! Quotas of vhosts, users and connections (decisions 0180 and 0181).
//!
//! Sessions charge their node's [`Meter`] of each tenant. In each period, a node measures its
//! queues ([`StoredBytes`]), fetches the other nodes' [`Report`]s, and gives each meter its part of
//! the tenant's quotas ([`Sharing`]).
//!
//! Invariant: a client without quotas has no meter, and a message never waits for a query.

mod applied;
mod meter;
mod sharing;
mod storage;
mod stored;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::definitions::{DefaultQuotas, Quotas};
use crate::topology::Topology;

pub use self::applied::AppliedQuotas;
pub use self::meter::{Demand, Meter};
pub use self::sharing::{Demands, PERIOD_MILLIS, Report, Sharing};
pub use self::storage::Tier;
pub use self::stored::{ByVhost, Stored, StoredBytes};
pub use self::usage::{Usage, usage};

/// The owner of quotas that several connections share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tenant {
    Vhost(Arc<str>),
    User(Arc<str>),
    /// A user without an account, as `realm:name`.
    External(Arc<str>),
}

impl Tenant {
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Vhost(_) => "vhost",
            Self::User(_) => "user",
            Self::External(_) => "external-user",
        }
    }

    #[must_use]
    pub fn name(&self) -> &Arc<str> {
        let (Self::Vhost(name) | Self::User(name) | Self::External(name)) = self;
        name
    }

    #[must_use]
    pub fn quotas(&self, topology: &Topology, defaults: &DefaultQuotas) -> Quotas {
        let quotas = match self {
            Self::Vhost(name) => topology.vhost(name).map(|it| it.limits().quotas),
            Self::User(name) => topology.user(name).map(|it| it.row.limits.quotas),
            Self::External(_) => Some(defaults.external_user),
        };
        quotas.unwrap_or_default()
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}'", self.kind(), self.name())
    }
}

/// Finds the meter that all sessions of a tenant share on this node.
pub trait MeterDirectory: fmt::Debug + Send + Sync {
    fn meter(&self, tenant: &Tenant) -> Arc<Meter>;
}

pub type Meters = BTreeMap<Tenant, Arc<Meter>>;

/// A directory for a fixed set of tenants. The sessions of any other tenant share nothing.
impl MeterDirectory for Meters {
    fn meter(&self, tenant: &Tenant) -> Arc<Meter> {
        self.get(tenant).cloned().unwrap_or_default()
    }
}
