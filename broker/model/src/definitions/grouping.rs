//! The settings of ordered groups and fair queues (decision 0182).

use warren_protocol::table::{FieldTable, FieldValue};

const HEADER_BYTES_MAX: usize = 200;

/// The names of the three settings.
#[derive(Clone, Copy, Debug)]
pub struct Names {
    pub source: &'static str,
    pub mode: &'static str,
    pub batch_size: &'static str,
}

pub const POLICY_KEYS: Names = Names {
    source: "group-by",
    mode: "group-mode",
    batch_size: "group-batch-size",
};

pub const ARGUMENTS: Names = Names {
    source: "x-group-by",
    mode: "x-group-mode",
    batch_size: "x-group-batch-size",
};

/// These texts complete the error "… is not a valid".
pub(super) const SOURCES: &str =
    "group source (routing-key, group-id or header:NAME, with a name of 1 to 200 bytes)";
pub(super) const MODES: &str = "group mode (ordered, fair or ordered-fair)";
pub(super) const BATCH_SIZES: &str = "group batch size (1 to 65535)";

/// The part of a message that names its group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupSource {
    RoutingKey,
    /// AMQP 1.0's `group-id`, which is stored as the `app_id` of AMQP 0-9-1.
    GroupId,
    Header(Box<[u8]>),
}

/// The discriminants are stored in logs and checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GroupMode {
    Ordered = 1,
    Fair = 2,
    OrderedFair = 3,
}

/// How a queue divides its messages into groups, and how it delivers them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grouping {
    pub source: GroupSource,
    pub mode: GroupMode,
    /// The maximum number of an ordered group's unacknowledged messages.
    pub batch_size: u16,
}

impl GroupSource {
    pub(super) fn of(value: &FieldValue) -> Option<Self> {
        Self::parse(value.as_long_str()?)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        match text {
            b"routing-key" => Some(Self::RoutingKey),
            b"group-id" => Some(Self::GroupId),
            _ => {
                let name = text.strip_prefix(b"header:")?;
                let fits = (1..=HEADER_BYTES_MAX).contains(&name.len());
                fits.then(|| Self::Header(name.into()))
            }
        }
    }

    /// The value of `group-by` that selects this source.
    #[must_use]
    pub fn text(&self) -> Vec<u8> {
        match self {
            Self::RoutingKey => b"routing-key".to_vec(),
            Self::GroupId => b"group-id".to_vec(),
            Self::Header(name) => [&b"header:"[..], &name[..]].concat(),
        }
    }
}

impl GroupMode {
    pub const ALL: [Self; 3] = [Self::Ordered, Self::Fair, Self::OrderedFair];

    pub(super) fn of(value: &FieldValue) -> Option<Self> {
        let name = value.as_str()?;
        Self::ALL.into_iter().find(|it| it.name() == name)
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ordered => "ordered",
            Self::Fair => "fair",
            Self::OrderedFair => "ordered-fair",
        }
    }

    #[inline]
    #[must_use]
    pub fn is_ordered(self) -> bool {
        self != Self::Fair
    }

    #[inline]
    #[must_use]
    pub fn is_fair(self) -> bool {
        self != Self::Ordered
    }
}

/// Digits are accepted too, because some frameworks send every argument as a string.
pub(super) fn batch_size(value: &FieldValue) -> Option<u16> {
    let size = value.as_i64().or_else(|| value.as_str()?.parse().ok())?;
    u16::try_from(size).ok().filter(|it| *it > 0)
}

impl Grouping {
    /// Reads the settings from a queue's arguments or from a policy's definition.
    ///
    /// # Errors
    /// The reason, if a value is invalid or the settings contradict each other. It begins with the
    /// key that is at fault.
    pub fn read(table: &FieldTable, names: Names) -> Result<Option<Self>, String> {
        let invalid = |key: &str, kind: &str| format!("{key} is not a valid {kind}");
        let Some(source) = table.get(names.source) else {
            let mut others = [names.mode, names.batch_size].into_iter();
            return match others.find(|key| table.get(key).is_some()) {
                Some(key) => Err(format!("{key} requires {}", names.source)),
                None => Ok(None),
            };
        };
        let mode = table
            .get(names.mode)
            .map_or(Some(GroupMode::Ordered), GroupMode::of);
        let size = table.get(names.batch_size).map_or(Some(1), batch_size);
        let grouping = Self {
            source: GroupSource::of(source).ok_or_else(|| invalid(names.source, SOURCES))?,
            mode: mode.ok_or_else(|| invalid(names.mode, MODES))?,
            batch_size: size.ok_or_else(|| invalid(names.batch_size, BATCH_SIZES))?,
        };
        if !grouping.mode.is_ordered() && table.get(names.batch_size).is_some() {
            return Err(format!(
                "{} requires ordered groups, because mode 'fair' does not limit a group",
                names.batch_size
            ));
        }
        Ok(Some(grouping))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.mode as u8];
        out.extend_from_slice(&self.batch_size.to_le_bytes());
        out.extend_from_slice(&self.source.text());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[mode, low, high], source) = bytes.split_first_chunk::<3>()?;
        Some(Self {
            source: GroupSource::parse(source)?,
            mode: GroupMode::ALL.into_iter().find(|it| *it as u8 == mode)?,
            batch_size: u16::from_le_bytes([low, high]),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::arguments::check_queue;
    use crate::definitions::policy_settings::{HOLD_UNTIL, check_policy};
    use crate::definitions::{ApplyTo, DeclareQueue, PolicyKind, PolicyRow, QueueKind};

    #[test]
    fn arguments_need_a_source_and_a_queue() {
        let accepts = |arguments, kind| {
            let wanted = DeclareQueue {
                name: b"q".to_vec(),
                passive: false,
                durable: true,
                exclusive: false,
                auto_delete: false,
                arguments,
            };
            check_queue("/", kind, &wanted).is_ok()
        };
        let valid = || FieldTable::new().with("x-group-by", "group-id");
        assert!(accepts(valid(), QueueKind::Quorum));
        assert!(!accepts(valid(), QueueKind::Stream));
        for wrong in [
            FieldTable::new().with("x-group-mode", "fair"),
            FieldTable::new().with("x-group-by", "header:"),
            valid().with("x-group-batch-size", 0),
            valid()
                .with("x-group-mode", "fair")
                .with("x-group-batch-size", 2),
        ] {
            assert!(!accepts(wrong, QueueKind::Classic));
        }
    }

    #[test]
    fn error_for_a_long_header_name_states_the_limit() {
        let read = |bytes: usize| {
            let source = format!("header:{}", "a".repeat(bytes));
            let table = FieldTable::new().with("group-by", source.as_str());
            Grouping::read(&table, POLICY_KEYS)
        };
        assert!(read(HEADER_BYTES_MAX).is_ok());
        let error = read(HEADER_BYTES_MAX + 1).unwrap_err();
        assert!(error.contains(&format!("{HEADER_BYTES_MAX} bytes")));
    }

    #[test]
    fn policy_that_cannot_keep_its_guarantee_is_refused() {
        let accepts = |definition, apply_to| {
            let policy = PolicyRow {
                definition,
                apply_to,
                ..PolicyRow::default()
            };
            check_policy(&policy, PolicyKind::User).is_ok()
        };
        let ordered = || FieldTable::new().with("group-by", "routing-key");
        let holding = || ordered().with(HOLD_UNTIL, "eta");
        assert!(accepts(ordered(), ApplyTo::All));
        assert!(!accepts(ordered(), ApplyTo::Streams));
        assert!(accepts(holding(), ApplyTo::All));
        assert!(accepts(holding().with("group-mode", "fair"), ApplyTo::All));
    }
}
