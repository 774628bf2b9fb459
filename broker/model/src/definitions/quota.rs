//! The quotas among the limits of a vhost or a user: four rates, and the stored bytes.

use std::num::NonZeroU64;

use warren_protocol::table::FieldTable;

use super::limits::{self, UNLIMITED};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Quota {
    Messages,
    Bytes,
    Declarations,
    Connections,
    /// Only a vhost has this quota.
    StoredBytes,
}

impl Quota {
    pub const RATES: [Self; 4] = [
        Self::Messages,
        Self::Bytes,
        Self::Declarations,
        Self::Connections,
    ];
    pub const ALL: [Self; 5] = [
        Self::Messages,
        Self::Bytes,
        Self::Declarations,
        Self::Connections,
        Self::StoredBytes,
    ];

    /// The name in definitions files and in the APIs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Messages => "max-message-rate",
            Self::Bytes => "max-byte-rate",
            Self::Declarations => "max-declaration-rate",
            Self::Connections => "max-connection-rate",
            Self::StoredBytes => "max-stored-bytes",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name() == name)
    }
}

/// A value for each quota that is set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quotas([Option<NonZeroU64>; Quota::ALL.len()]);

/// The configured rates of clients that have no row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DefaultQuotas {
    pub external_user: Quotas,
    pub connection: Quotas,
    /// A user's own rate replaces that of `connection` for the user's connections.
    pub is_replaced_by_user: bool,
}

impl Quotas {
    /// The value as it was set, which may be [`UNLIMITED`].
    #[must_use]
    pub fn get(&self, quota: Quota) -> Option<u64> {
        self.0[quota as usize].map(NonZeroU64::get)
    }

    /// The value, if it can be reached.
    #[must_use]
    pub fn limit(&self, quota: Quota) -> Option<u64> {
        self.get(quota).filter(|it| *it != UNLIMITED)
    }

    /// Whether any quota can be reached.
    #[must_use]
    pub fn apply(&self) -> bool {
        Quota::ALL.iter().any(|it| self.limit(*it).is_some())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// `None` and 0 remove the quota. A user's input must pass [`Self::check_value`] first.
    #[must_use]
    pub fn with(mut self, quota: Quota, value: Option<u64>) -> Self {
        self.0[quota as usize] = value.and_then(NonZeroU64::new);
        self
    }

    /// These quotas, and those of `other` that are not set here.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at].or(other.0[at])))
    }

    /// # Errors
    /// If the value is 0, which would make clients wait forever.
    pub fn check_value(quota: Quota, value: Option<u64>) -> Result<(), String> {
        match value {
            Some(0) => Err(format!("{} must be at least 1", quota.name())),
            _ => Ok(()),
        }
    }

    pub(super) fn of_table(table: &FieldTable) -> Self {
        let values = limits::read(table, Quota::ALL.map(Quota::name));
        Self(values.map(|it| it.and_then(NonZeroU64::new)))
    }

    pub(super) fn add_to(self, mut table: FieldTable) -> FieldTable {
        let own = limits::write(Quota::ALL.map(|it| (it.name(), self.get(it))));
        table.0.extend(own.0);
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::{UserRow, VhostLimits};

    #[test]
    fn user_row_has_the_old_format_unless_it_has_a_quota() {
        let mut row = UserRow::default();
        assert_eq!(row.encode()[0], 1);
        row.limits.quotas = Quotas::default().with(Quota::Connections, Some(7));
        assert_eq!(row.encode()[0], 2);
        assert_eq!(UserRow::decode(&row.encode()), Ok(row));
    }

    #[test]
    fn negative_quota_reads_back_and_does_not_apply() {
        let table = FieldTable::new().with("max-stored-bytes", -1_i64);
        let limits = VhostLimits::of_table(&table);
        assert!(!limits.quotas.apply());
        assert_eq!(limits.to_table(), table);
    }
}
