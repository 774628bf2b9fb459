//! Parses the parameters of federation upstreams and upstream sets.

use warren_protocol::ShortString;
use warren_protocol::table::{FieldTable, FieldValue};

use super::Uri;
use super::fields::Fields;
use super::remarks::Remarks;
use crate::definitions::ParameterRow;
use crate::definitions::arguments::EXPIRY_MS_MAX;

/// A broker from which federated exchanges and queues receive messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Upstream {
    pub uris: Vec<Uri>,
    /// The upstream exchange, if its name is not that of the federated exchange.
    pub exchange: Option<ShortString>,
    /// The upstream queue, if its name is not that of the federated queue.
    pub queue: Option<ShortString>,
    pub consumer_tag: Option<ShortString>,
    pub prefetch: u16,
    pub reconnect_seconds: u32,
    pub max_hops: i16,
    pub trusts_user_id: bool,
    /// The arguments of the queue in which an exchange link's messages wait on the upstream.
    pub queue_arguments: FieldTable,
    /// Whether that queue is deleted together with the link.
    pub cleans_up: bool,
    /// Notes on the keys and URI options that have no effect or weaken TLS.
    pub notes: Vec<String>,
}

impl Upstream {
    /// Parses an upstream's parameter. `overrides` are the keys that an upstream set has for this
    /// upstream.
    ///
    /// # Errors
    /// The first invalid key, with the cause.
    pub fn parse(row: &ParameterRow, overrides: Option<&FieldTable>) -> Result<Self, String> {
        Ok(Self::parse_remarked(row, overrides)?.0)
    }

    pub(super) fn parse_remarked(
        row: &ParameterRow,
        overrides: Option<&FieldTable>,
    ) -> Result<(Self, Remarks), String> {
        let mut fields = Fields::of(row.value())?;
        overrides.into_iter().for_each(|it| fields.set_all(it));
        Self::with_uris(fields.uris("uri", false)?, fields)
    }

    fn with_uris(uris: Vec<Uri>, mut fields: Fields) -> Result<(Self, Remarks), String> {
        fields.skip_ack_mode()?;
        skip_tuning(&mut fields)?;
        let cleanup = fields.choice("resource-cleanup-mode", &["default", "never"])?;
        // Queue links ignore this key, so RabbitMQ runs them with any value.
        let max_hops = fields.clamped("max-hops", i64::MIN, 1..=i16::MAX.into())?;
        let mut upstream = Self {
            uris,
            exchange: fields.name("exchange")?,
            queue: fields.name("queue")?,
            consumer_tag: fields.name("consumer-tag")?,
            prefetch: fields.prefetch("prefetch-count")?,
            reconnect_seconds: fields.reconnect_seconds()?,
            max_hops: max_hops.unwrap_or(1),
            trusts_user_id: fields.flag("trust-user-id")?,
            queue_arguments: queue_arguments(&mut fields)?,
            cleans_up: cleanup != Some("never"),
            notes: Vec::new(),
        };
        let remarks = fields.finish()?;
        upstream.notes.clone_from(&remarks.notes);
        Ok((upstream, remarks))
    }
}

/// Reads the keys that tune RabbitMQ's own implementation. Their defaults cause no note.
fn skip_tuning(fields: &mut Fields) -> Result<(), String> {
    if fields.flag("bind-nowait")? {
        fields.note_ignored("bind-nowait", "a link always waits for its bindings");
    }
    if fields.choice("channel-use-mode", &["multiple", "single"])? == Some("single") {
        fields.note_ignored("channel-use-mode", "a link always uses one channel");
    }
    if fields.name("ha-policy")?.is_some() {
        fields.note_ignored(
            "ha-policy",
            "use 'queue-type' for a replicated upstream queue",
        );
    }
    Ok(())
}

fn queue_arguments(fields: &mut Fields) -> Result<FieldTable, String> {
    let mut arguments = FieldTable::new().with("x-internal-purpose", "federation");
    let expires = fields.number::<i64>("expires", 0..=EXPIRY_MS_MAX)?;
    let ttl = fields.number::<i64>("message-ttl", 0..=EXPIRY_MS_MAX)?;
    if let Some(expires @ 1..) = expires {
        arguments = arguments.with("x-expires", expires);
    }
    if let Some(ttl) = ttl {
        arguments = arguments.with("x-message-ttl", ttl);
    }
    let kind = fields.choice("queue-type", &["classic", "quorum"])?;
    Ok(arguments.with("x-queue-type", kind.unwrap_or("classic")))
}

/// The name of each upstream in a set, with the keys that the set overrides.
///
/// # Errors
/// The first invalid key, with the cause.
pub fn set_members(row: &ParameterRow) -> Result<Vec<(String, FieldTable)>, String> {
    members_remarked(row, &mut Remarks::default())
}

pub(super) fn members_remarked(
    row: &ParameterRow,
    remarks: &mut Remarks,
) -> Result<Vec<(String, FieldTable)>, String> {
    let expected = "the value must be a list of objects with the key 'upstream'";
    let members = row.value().and_then(FieldValue::as_array).ok_or(expected)?;
    let member = |value: &FieldValue| {
        let mut overrides = value.as_table().ok_or(expected)?.clone();
        overrides.0.retain(|(_, value)| *value != FieldValue::Void);
        let name = overrides.remove("upstream");
        let name = name.as_ref().and_then(FieldValue::as_str).ok_or(expected)?;
        let fields = Fields::of(Some(&overrides.clone().into()))?;
        remarks.append(name, Upstream::with_uris(Vec::new(), fields)?.1);
        Ok((name.to_owned(), overrides))
    };
    members.iter().map(member).collect()
}
