//! Splits the payload of a transfer into the sections of a message, without copying.
//!
//! Invariant: all metadata is checked completely. Of the body, only the extent is checked.

use super::field::composite;
use super::value::{read, read_descriptor};
use super::{DecodeError, Fields, Map, Value, descriptor};

/// The header section, without its delivery count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Header {
    pub durable: Option<bool>,
    pub priority: Option<u8>,
    /// In milliseconds.
    pub ttl: Option<u32>,
    pub first_acquirer: bool,
}

composite! {
    /// The fields may have any type, because a broker forwards them unchanged.
    MessageProperties("properties", descriptor::PROPERTIES) {
        message_id: Value<'a>,
        user_id: Value<'a>,
        to: Value<'a>,
        subject: Value<'a>,
        reply_to: Value<'a>,
        correlation_id: Value<'a>,
        content_type: Value<'a>,
        content_encoding: Value<'a>,
        absolute_expiry_time: Value<'a>,
        creation_time: Value<'a>,
        group_id: Value<'a>,
        group_sequence: Value<'a>,
        reply_to_group_id: Value<'a>,
    }
}

/// A message. Delivery annotations are skipped, because they end at the first receiver.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sections<'a> {
    pub header: Header,
    pub annotations: Map<'a>,
    /// The encoded map of `annotations`, or nothing.
    pub encoded_annotations: &'a [u8],
    /// The checked fields of the properties section.
    pub property_list: super::List<'a>,
    pub application_properties: Map<'a>,
    /// The encoded properties and application properties. The bare message is these and `body`.
    pub bare_head: &'a [u8],
    /// The encoded body sections.
    pub body: &'a [u8],
    /// The content of the first body section, if the body consists of data sections.
    pub data: Option<&'a [u8]>,
    pub body_and_footer: &'a [u8],
}

impl<'a> Sections<'a> {
    /// A message without a body is accepted, because some clients send one for a null body.
    #[inline]
    pub fn scan(payload: &'a [u8]) -> Result<Self, DecodeError> {
        let (mut it, mut rest, mut previous) = (Self::default(), payload, 0);
        // The offsets at which the bare message, the body and the footer begin.
        let (mut bare, mut body, mut footer) = (0, 0, 0);
        while !rest.is_empty() {
            let (code, content) = split_descriptor(rest)?;
            let may_follow = match previous {
                descriptor::DATA | descriptor::AMQP_SEQUENCE => {
                    code == previous || code == descriptor::FOOTER
                }
                _ => code > previous,
            };
            if !may_follow {
                return Err(DecodeError::Malformed(
                    "the sections of a message are repeated or out of order",
                ));
            }
            (rest, previous) = (it.take(code, content)?, code);
            let end = payload.len() - rest.len();
            match code {
                ..descriptor::PROPERTIES => (bare, body, footer) = (end, end, end),
                descriptor::PROPERTIES..descriptor::DATA => (body, footer) = (end, end),
                descriptor::DATA..descriptor::FOOTER => footer = end,
                _ => {}
            }
        }
        (it.bare_head, it.body) = (&payload[bare..body], &payload[body..footer]);
        it.body_and_footer = &payload[body..];
        Ok(it)
    }

    /// Reads the value of one section, and returns the bytes after it.
    #[inline]
    fn take(&mut self, code: u64, content: &'a [u8]) -> Result<&'a [u8], DecodeError> {
        let (value, rest) = match code {
            descriptor::HEADER | descriptor::DATA..descriptor::FOOTER => read(content)?,
            _ => Value::parse(content)?,
        };
        match (code, value) {
            (descriptor::HEADER, Value::List(list)) => {
                let mut fields = Fields::new(list);
                self.header = Header {
                    durable: fields.read("header.durable")?,
                    priority: fields.read("header.priority")?,
                    ttl: fields.read("header.ttl")?,
                    first_acquirer: fields.read("header.first-acquirer")?,
                };
            }
            (descriptor::DATA, Value::Binary(data)) => _ = self.data.get_or_insert(data),
            (descriptor::DATA, Value::Null) => _ = self.data.get_or_insert(&[]),
            (descriptor::MESSAGE_ANNOTATIONS, Value::Map(map)) => {
                self.annotations = map;
                self.encoded_annotations = &content[..content.len() - rest.len()];
            }
            (descriptor::PROPERTIES, Value::List(list)) => self.property_list = list,
            (descriptor::APPLICATION_PROPERTIES, Value::Map(map)) => {
                self.application_properties = map;
            }
            (descriptor::DELIVERY_ANNOTATIONS | descriptor::FOOTER, Value::Map(_))
            | (descriptor::AMQP_SEQUENCE, Value::List(_))
            | (descriptor::AMQP_VALUE, _)
            | (_, Value::Null) => {}
            _ => {
                return Err(DecodeError::Malformed(
                    "a section of a message has the wrong type",
                ));
            }
        }
        Ok(rest)
    }

    /// Decodes the properties. Absent fields are null.
    pub fn properties(&self) -> MessageProperties<'a> {
        MessageProperties::from_fields(Fields::new(self.property_list)).unwrap_or_default()
    }

    /// The body, if it is a valid `amqp-value` section.
    pub fn value(&self) -> Option<Value<'a>> {
        let (code, content) = split_descriptor(self.body).ok()?;
        let (value, _) = Value::parse(content).ok()?;
        (code == descriptor::AMQP_VALUE).then_some(value)
    }

    /// Splits each data section into its prefix and its content.
    #[inline]
    pub fn data_sections(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let mut rest = self.data.map(|_| self.body).unwrap_or_default();
        std::iter::from_fn(move || {
            let (value, after) = read(split_descriptor(rest).ok()?.1).ok()?;
            let len = match value {
                Value::Binary(content) => content.len(),
                _ => 0,
            };
            let section = rest.split_off(..rest.len() - after.len())?;
            Some(section.split_at(section.len() - len))
        })
    }
}

#[inline]
fn split_descriptor(input: &[u8]) -> Result<(u64, &[u8]), DecodeError> {
    if let [0, described @ ..] = input
        && let (descriptor, content) = read_descriptor(described)?
        && let Some(code @ descriptor::HEADER..=descriptor::FOOTER) = descriptor.as_code()
    {
        return Ok((code, content));
    }
    Err(DecodeError::Malformed(
        "a message contains a value that is not a section",
    ))
}
