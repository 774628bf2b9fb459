//! Parses the parameter of a dynamic shovel.

use warren_protocol::table::{FieldTable, FieldValue};
use warren_protocol::{Properties, PropertiesEditor, ShortStr, ShortString};

use super::Uri;
use super::fields::Fields;
use crate::definitions::ParameterRow;

/// A stored offset with this prefix is a position in another stream, so it has no lag.
pub const SHOVEL_OFFSET_PREFIX: &[u8] = b"shovel:";

/// A shovel, which moves messages from a source to a destination.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shovel {
    pub source_uris: Vec<Uri>,
    pub source: ShovelSource,
    /// The arguments for the source queue if it is missing. `None` if it must exist.
    pub source_arguments: Option<FieldTable>,
    pub consumer_tag: ShortString,
    pub consumer_arguments: FieldTable,
    pub prefetch: u16,
    pub delete_after: DeleteAfter,
    /// Of the destination.
    pub uris: Vec<Uri>,
    pub destination: ShovelDestination,
    /// Messages go into a queue of this cluster with their own exchange and routing key.
    pub keeps_routing: bool,
    pub adds_forward_headers: bool,
    pub adds_timestamp: bool,
    /// Properties that replace those of each message. See [`Shovel::set_properties`].
    properties: FieldTable,
    /// 0 means that a failed shovel stays stopped.
    pub reconnect_seconds: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShovelSource {
    Queue(ShortString),
    Exchange { name: ShortString, key: ShortString },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShovelDestination {
    Queue {
        name: ShortString,
        /// The arguments for the queue if it is missing. `None` if it must exist.
        arguments: Option<FieldTable>,
    },
    /// A message keeps its own exchange or routing key if that field is `None`.
    Exchange {
        name: Option<ShortString>,
        key: Option<ShortString>,
    },
}

/// When a shovel deletes its own parameter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeleteAfter {
    Never,
    /// After as many messages as the source queue had when the shovel started.
    QueueLength,
    Messages(u64),
}

impl Shovel {
    /// # Errors
    /// The first invalid key, with the cause.
    pub fn parse(row: &ParameterRow) -> Result<Self, String> {
        let mut fields = Fields::of(row.value())?;
        fields.rename("prefetch-count", "src-prefetch-count");
        fields.rename("delete-after", "src-delete-after");
        fields.rename("add-forward-headers", "dest-add-forward-headers");
        fields.rename("publish-properties", "dest-publish-properties");
        fields.skip_ack_mode()?;
        let shovel = Self {
            source_uris: uris(&mut fields, "src")?,
            uris: uris(&mut fields, "dest")?,
            source: source(&mut fields)?,
            source_arguments: queue_arguments(&mut fields, "src")?,
            consumer_tag: fields.text("src-consumer-name")?.unwrap_or_default(),
            consumer_arguments: fields.table("src-consumer-args")?,
            prefetch: fields.prefetch("src-prefetch-count")?,
            delete_after: delete_after(&mut fields)?,
            destination: destination(&mut fields)?,
            keeps_routing: fields.flag("dest-keep-routing")?,
            adds_forward_headers: fields.flag("dest-add-forward-headers")?,
            adds_timestamp: fields.flag("dest-add-timestamp-header")?,
            properties: fields.table("dest-publish-properties")?,
            reconnect_seconds: fields.reconnect_seconds()?,
        };
        fields.finish()?;
        for (key, value) in shovel.properties.iter() {
            set_property(Properties::EMPTY.edit(), key, value).ok_or_else(|| {
                format!("'dest-publish-properties': '{key}' is unknown or has an invalid value")
            })?;
        }
        let is_local = |uri: &Uri| uri.address.is_none() && uri.password.is_none();
        let has_queue = matches!(shovel.destination, ShovelDestination::Queue { .. });
        if shovel.keeps_routing && !(has_queue && shovel.uris.iter().all(is_local)) {
            let text =
                "'dest-keep-routing' needs 'dest-queue', and a URI without host and password";
            return Err(text.to_owned());
        }
        if shovel.is_loop() {
            return Err(
                "the source and the destination are the same, so messages would circle \
                        for ever"
                    .to_owned(),
            );
        }
        Ok(shovel)
    }

    /// Applies `dest-publish-properties`. Returns `None` if the shovel has none.
    #[must_use]
    pub fn set_properties(&self, properties: Properties<'_>) -> Option<Vec<u8>> {
        if self.properties.is_empty() {
            return None;
        }
        let set = |editor, (key, value)| set_property(editor, key, value);
        Some(
            self.properties
                .iter()
                .try_fold(properties.edit(), set)?
                .finish(),
        )
    }

    /// Whether the consumer has arguments that only streams use.
    #[must_use]
    pub fn reads_stream(&self) -> bool {
        self.consumer_arguments
            .iter()
            .any(|(key, _)| key.as_bytes().starts_with(b"x-stream-"))
    }

    fn is_loop(&self) -> bool {
        let is_source = |uri| self.source_uris.iter().any(|it| it.is_same_place(uri));
        let returns = match (&self.source, &self.destination) {
            (ShovelSource::Queue(from), ShovelDestination::Queue { name, .. }) => from == name,
            (
                ShovelSource::Exchange { name: from, .. },
                ShovelDestination::Exchange { name, key: None },
            ) => name.as_ref().is_none_or(|name| name == from),
            _ => false,
        };
        returns && self.uris.iter().any(is_source)
    }
}

/// The name under which a shovel stores its source offset in a destination stream.
#[must_use]
pub fn offset_name(shovel: &[u8]) -> Vec<u8> {
    let mut name = [SHOVEL_OFFSET_PREFIX, shovel].concat();
    name.truncate(u8::MAX.into());
    name
}

fn uris(fields: &mut Fields, end: &str) -> Result<Vec<Uri>, String> {
    let key = format!("{end}-protocol");
    let protocol = fields.choice(&key, &["amqp091", "local", "amqp10"])?;
    if protocol == Some("amqp10") {
        return Err(format!("'{key}': AMQP 1.0 is not supported; use amqp091"));
    }
    let mut uris = fields.uris(&format!("{end}-uri"))?;
    if protocol == Some("local") {
        uris.iter_mut().for_each(|it| it.address = None);
    }
    Ok(uris)
}

fn queue_arguments(fields: &mut Fields, end: &str) -> Result<Option<FieldTable>, String> {
    let arguments = fields.table(&format!("{end}-queue-args"))?;
    let is_predeclared = fields.flag(&format!("{end}-predeclared"))?;
    Ok((!is_predeclared).then_some(arguments))
}

fn source(fields: &mut Fields) -> Result<ShovelSource, String> {
    let key = fields.text("src-exchange-key")?.unwrap_or_default();
    match (fields.name("src-queue")?, fields.name("src-exchange")?) {
        (Some(name), None) => Ok(ShovelSource::Queue(name)),
        (None, Some(name)) => Ok(ShovelSource::Exchange { name, key }),
        _ => Err("set exactly one of 'src-queue' and 'src-exchange'".to_owned()),
    }
}

fn destination(fields: &mut Fields) -> Result<ShovelDestination, String> {
    let (arguments, key) = (
        queue_arguments(fields, "dest")?,
        fields.text("dest-exchange-key")?,
    );
    match (fields.name("dest-queue")?, fields.text("dest-exchange")?) {
        (Some(_), Some(exchange)) if !exchange.as_bytes().is_empty() => {
            Err("set only one of 'dest-queue' and 'dest-exchange'".to_owned())
        }
        (Some(name), _) => Ok(ShovelDestination::Queue { name, arguments }),
        (None, name) => Ok(ShovelDestination::Exchange { name, key }),
    }
}

fn delete_after(fields: &mut Fields) -> Result<DeleteAfter, String> {
    let expected = "never, queue-length or a number of messages";
    let found = fields.take("src-delete-after", expected, |value| match value.as_str() {
        Some("never") => Some(DeleteAfter::Never),
        Some("queue-length") => Some(DeleteAfter::QueueLength),
        Some(text) => text.parse().ok().map(DeleteAfter::Messages),
        None => value.as_i64()?.try_into().ok().map(DeleteAfter::Messages),
    });
    Ok(found?.unwrap_or(DeleteAfter::Never))
}

fn set_property<'a>(
    editor: PropertiesEditor<'a>,
    key: &ShortString,
    value: &FieldValue,
) -> Option<PropertiesEditor<'a>> {
    let text = || ShortStr::new(value.as_long_str()?).ok();
    Some(match key.as_bytes() {
        b"content_type" => editor.content_type(text()?),
        b"content_encoding" => editor.content_encoding(text()?),
        b"delivery_mode" => editor.delivery_mode(value.as_i64()?.try_into().ok()?),
        b"priority" => editor.priority(value.as_i64()?.try_into().ok()?),
        b"correlation_id" => editor.correlation_id(text()?),
        b"reply_to" => editor.reply_to(text()?),
        b"expiration" => editor.expiration(text()?),
        b"message_id" => editor.message_id(text()?),
        b"timestamp" => editor.timestamp(value.as_i64()?.try_into().ok()?),
        b"type" => editor.message_type(text()?),
        b"user_id" => editor.user_id(text()?),
        b"app_id" => editor.app_id(text()?),
        b"cluster_id" => editor.cluster_id(text()?),
        _ => return None,
    })
}
