//! Describes a shovel, and parses the parameter of a dynamic one.

use warren_protocol::amqp10::address;
use warren_protocol::table::{FieldTable, FieldValue};
use warren_protocol::{Properties, PropertiesEditor, ShortStr, ShortString};

use super::fields::{Fields, PREFETCH, RECONNECT_SECONDS, whole_number};
use super::remarks::Remarks;
use super::{Declaration, Uri};
use crate::definitions::ParameterRow;

/// The prefix of the names under which shovels store their offsets. Such an offset is a position in
/// another stream, so it has no lag.
pub const SHOVEL_OFFSET_PREFIX: &[u8] = b"shovel:";
/// RabbitMQ's minimum of `src-delete-after-duration`.
const DURATION_SECONDS_MIN: u32 = 15;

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
    /// The shovel also deletes itself when it has run for this long.
    pub delete_after_seconds: Option<u32>,
    /// The URIs of the destination.
    pub uris: Vec<Uri>,
    pub destination: ShovelDestination,
    /// Messages go into a queue of this cluster, and keep their original exchange and routing key.
    pub keeps_routing: bool,
    /// One message at a time is published if the destination can refuse messages.
    pub keeps_order: bool,
    pub adds_forward_headers: bool,
    pub adds_timestamp: bool,
    /// Properties that replace those of each message. See [`Shovel::set_properties`].
    properties: FieldTable,
    /// The delay before a failed shovel reconnects. With 0, it stays stopped.
    pub reconnect_seconds: u32,
    /// The shovel is in the configuration of this node, and has no parameter.
    pub is_static: bool,
    /// The methods that a static shovel sends to its source after each connect. If the source
    /// queue has an empty name, it is the queue that these declare last.
    pub source_declarations: Vec<Declaration>,
    /// The methods that a static shovel sends to its destination after each connect.
    pub declarations: Vec<Declaration>,
    /// Notes on the keys and URI options that have no effect or weaken TLS.
    pub notes: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShovelSource {
    Queue(ShortString),
    Exchange {
        name: ShortString,
        key: ShortString,
    },
    /// An address of AMQP 1.0. `queue` is the name in `/queues/NAME`, or else the whole address.
    Address {
        address: String,
        queue: ShortString,
    },
}

impl ShovelSource {
    #[must_use]
    pub fn at(address: &ShortString) -> Self {
        Self::Address {
            queue: queue_at(address.as_bytes()).unwrap_or_else(|| address.clone()),
            address: String::from_utf8_lossy(address.as_bytes()).into_owned(),
        }
    }
}

fn queue_at(address: &[u8]) -> Option<ShortString> {
    ShortString::try_from(&*address::queue_name(address)?).ok()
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
    /// An address of AMQP 1.0.
    Address(String),
}

impl ShovelDestination {
    #[must_use]
    pub fn at(address: &ShortString) -> Self {
        Self::Address(String::from_utf8_lossy(address.as_bytes()).into_owned())
    }

    /// The queue's name, if the destination is known to be one queue.
    #[must_use]
    pub fn queue(&self) -> Option<ShortString> {
        match self {
            Self::Queue { name, .. } => Some(name.clone()),
            Self::Address(address) => queue_at(address.as_bytes()),
            Self::Exchange { .. } => None,
        }
    }
}

/// When a shovel deletes its own parameter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeleteAfter {
    Never,
    /// The shovel is deleted after it has moved as many messages as its source queue had at the
    /// start.
    QueueLength,
    Messages(u64),
}

impl Shovel {
    /// # Errors
    /// The first invalid key, with the cause.
    pub fn parse(row: &ParameterRow) -> Result<Self, String> {
        Self::parse_with(row, false)
    }

    /// Parses a shovel's parameter. `is_predeclared` is the default of `src-predeclared` and
    /// `dest-predeclared`.
    ///
    /// # Errors
    /// The first invalid key, with the cause.
    pub fn parse_with(row: &ParameterRow, is_predeclared: bool) -> Result<Self, String> {
        Ok(Self::parse_remarked(row, is_predeclared)?.0)
    }

    pub(super) fn parse_remarked(
        row: &ParameterRow,
        is_predeclared: bool,
    ) -> Result<(Self, Remarks), String> {
        let mut fields = Fields::of(row.value())?;
        fields.rename("add-timestamp-header", "dest-add-timestamp-header");
        fields.rename("prefetch-count", "src-prefetch-count");
        fields.rename("delete-after", "src-delete-after");
        fields.rename("add-forward-headers", "dest-add-forward-headers");
        fields.rename("publish-properties", "dest-publish-properties");
        fields.skip_ack_mode()?;
        skip_protection(&mut fields)?;
        let (source_uris, uris) = (uris(&mut fields, "src")?, uris(&mut fields, "dest")?);
        let mut shovel = Self {
            source: source(&mut fields, &source_uris[0])?,
            source_uris,
            source_arguments: queue_arguments(&mut fields, "src", is_predeclared)?,
            consumer_tag: fields.text("src-consumer-name")?.unwrap_or_default(),
            consumer_arguments: fields.table("src-consumer-args")?,
            prefetch: fields.prefetch("src-prefetch-count")?,
            delete_after: delete_after(&mut fields)?,
            delete_after_seconds: duration(&mut fields)?,
            destination: destination(&mut fields, &uris[0], is_predeclared)?,
            uris,
            keeps_routing: fields.flag("dest-keep-routing")?,
            keeps_order: fields.flag("dest-keep-order")?,
            adds_forward_headers: fields.flag("dest-add-forward-headers")?,
            adds_timestamp: fields.flag("dest-add-timestamp-header")?,
            properties: properties(&mut fields)?,
            reconnect_seconds: fields.reconnect_seconds()?,
            is_static: false,
            source_declarations: Vec::new(),
            declarations: Vec::new(),
            notes: Vec::new(),
        };
        let remarks = fields.finish()?;
        shovel.check_amqp10()?;
        let has_queue = matches!(shovel.destination, ShovelDestination::Queue { .. });
        if shovel.keeps_routing && !(has_queue && shovel.uris.iter().all(Uri::skips_login)) {
            let text =
                "'dest-keep-routing' needs 'dest-queue', and a URI without host and password";
            return Err(text.to_owned());
        }
        if shovel.is_loop() && shovel.delete_after == DeleteAfter::Never {
            let text = "the source and the destination are the same, so messages would circle for \
                        ever; set 'src-delete-after'";
            return Err(text.to_owned());
        }
        shovel.notes.clone_from(&remarks.notes);
        Ok((shovel, remarks))
    }

    /// A static shovel that has the default of every other setting.
    ///
    /// # Errors
    /// The name of the first property that is unknown or has an invalid value.
    pub fn new_static(
        (source_uris, queue): (Vec<Uri>, ShortString),
        (uris, destination): (Vec<Uri>, ShovelDestination),
        properties: FieldTable,
    ) -> Result<Self, ShortString> {
        check_properties(&properties)?;
        Ok(Self {
            source_uris,
            source: ShovelSource::Queue(queue),
            source_arguments: None,
            consumer_tag: ShortString::default(),
            consumer_arguments: FieldTable::new(),
            prefetch: PREFETCH,
            delete_after: DeleteAfter::Never,
            delete_after_seconds: None,
            uris,
            destination,
            keeps_routing: false,
            keeps_order: false,
            adds_forward_headers: false,
            adds_timestamp: false,
            properties,
            reconnect_seconds: RECONNECT_SECONDS,
            is_static: true,
            source_declarations: Vec::new(),
            declarations: Vec::new(),
            notes: Vec::new(),
        })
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

    /// # Errors
    /// The first setting that an AMQP 1.0 end of this shovel cannot honour.
    pub fn check_amqp10(&self) -> Result<(), String> {
        if matches!(self.destination, ShovelDestination::Address(_))
            && !(self.properties.is_empty() && self.declarations.is_empty())
        {
            return Err("an AMQP 1.0 destination has no publish properties or declarations".into());
        }
        let ShovelSource::Address { address, .. } = &self.source else {
            return Ok(());
        };
        let is_local = self.source_uris.iter().any(|it| it.address.is_none());
        let mut arguments = self.consumer_arguments.iter();
        let cause = if is_local && queue_at(address.as_bytes()).is_none() {
            "without a host needs an address of the form /queues/NAME"
        } else if arguments.any(|it| it.0.as_bytes() != b"x-stream-offset") {
            "supports only the consumer argument x-stream-offset"
        } else if self.delete_after == DeleteAfter::QueueLength {
            "has no queue-length; delete the shovel after a number of messages instead"
        } else if self.keeps_routing || !self.source_declarations.is_empty() {
            "supports neither 'dest-keep-routing' nor declarations"
        } else {
            return Ok(());
        };
        Err(format!("an AMQP 1.0 source {cause}"))
    }

    fn is_loop(&self) -> bool {
        let is_source = |uri| self.source_uris.iter().any(|it| it.is_same_place(uri));
        let returns = match (&self.source, &self.destination) {
            (ShovelSource::Address { address, .. }, ShovelDestination::Address(to)) => {
                address == to
            }
            (ShovelSource::Queue(from) | ShovelSource::Address { queue: from, .. }, to) => {
                to.queue().as_ref() == Some(from)
            }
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
    let mut uris = fields.uris(&format!("{end}-uri"), protocol == Some("amqp10"))?;
    if protocol == Some("local") {
        uris.iter_mut().for_each(|it| it.address = None);
    }
    Ok(uris)
}

/// Ignores the keys that RabbitMQ's plugins set on the shovels that they manage.
fn skip_protection(fields: &mut Fields) -> Result<(), String> {
    fields.table("internal_owner")?;
    if fields.flag("internal")? {
        fields.note_ignored("internal", "the shovel is not protected from deletion");
    }
    Ok(())
}

fn queue_arguments(
    fields: &mut Fields,
    end: &str,
    is_predeclared: bool,
) -> Result<Option<FieldTable>, String> {
    let arguments = fields.table(&format!("{end}-queue-args"))?;
    let key = format!("{end}-predeclared");
    let given = fields.take(&key, "true or false", FieldValue::as_bool)?;
    Ok((!given.unwrap_or(is_predeclared)).then_some(arguments))
}

fn amqp10_address(fields: &mut Fields, key: &str) -> Result<ShortString, String> {
    fields
        .name(key)?
        .ok_or_else(|| format!("'{key}' is required for AMQP 1.0"))
}

fn source(fields: &mut Fields, uri: &Uri) -> Result<ShovelSource, String> {
    if uri.amqp10.is_some() {
        return Ok(ShovelSource::at(&amqp10_address(fields, "src-address")?));
    }
    let key = fields.text("src-exchange-key")?.unwrap_or_default();
    match (fields.name("src-queue")?, fields.name("src-exchange")?) {
        (Some(name), None) => Ok(ShovelSource::Queue(name)),
        (None, Some(name)) => Ok(ShovelSource::Exchange { name, key }),
        _ => Err("set exactly one of 'src-queue' and 'src-exchange'".to_owned()),
    }
}

fn destination(
    fields: &mut Fields,
    uri: &Uri,
    is_predeclared: bool,
) -> Result<ShovelDestination, String> {
    let (arguments, key) = (
        queue_arguments(fields, "dest", is_predeclared)?,
        fields.text("dest-exchange-key")?,
    );
    if uri.amqp10.is_some() {
        for key in [
            "dest-properties",
            "dest-application-properties",
            "dest-message-annotations",
        ] {
            if !fields.table(key)?.is_empty() {
                fields.note_ignored(key, "a shovel does not change AMQP 1.0 messages");
            }
        }
        return Ok(ShovelDestination::at(&amqp10_address(
            fields,
            "dest-address",
        )?));
    }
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

fn duration(fields: &mut Fields) -> Result<Option<u32>, String> {
    const KEY: &str = "src-delete-after-duration";
    let seconds: Option<u32> = fields.number(KEY, 1..=u32::MAX.into())?;
    if seconds.is_some_and(|it| it < DURATION_SECONDS_MIN) {
        let note = format!("'{KEY}' is raised to its minimum of {DURATION_SECONDS_MIN} seconds");
        fields.remarks.note(note);
    }
    Ok(seconds.map(|it| it.max(DURATION_SECONDS_MIN)))
}

fn properties(fields: &mut Fields) -> Result<FieldTable, String> {
    const KEY: &str = "dest-publish-properties";
    let properties = fields.table(KEY)?;
    check_properties(&properties)
        .map_err(|name| format!("'{KEY}': '{name}' is unknown or has an invalid value"))?;
    Ok(properties)
}

/// Validates the properties that a shovel sets on its messages. The error is the name of the first
/// invalid one.
fn check_properties(properties: &FieldTable) -> Result<(), ShortString> {
    let mut properties = properties.iter();
    let invalid =
        properties.find(|it| set_property(Properties::EMPTY.edit(), it.0, it.1).is_none());
    invalid.map_or(Ok(()), |(name, _)| Err(name.clone()))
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
        b"headers" => editor.headers_from(value.as_table()?),
        b"delivery_mode" => editor.delivery_mode(whole_number(value)?.try_into().ok()?),
        b"priority" => editor.priority(whole_number(value)?.try_into().ok()?),
        b"correlation_id" => editor.correlation_id(text()?),
        b"reply_to" => editor.reply_to(text()?),
        b"expiration" => editor.expiration(text()?),
        b"message_id" => editor.message_id(text()?),
        b"timestamp" => editor.timestamp(whole_number(value)?.try_into().ok()?),
        b"type" => editor.message_type(text()?),
        b"user_id" => editor.user_id(text()?),
        b"app_id" => editor.app_id(text()?),
        b"cluster_id" => editor.cluster_id(text()?),
        _ => return None,
    })
}
