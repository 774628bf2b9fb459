//! Translates the method, path and body of a management request.

use warren_protocol::FieldTable;
use warren_protocol::amqp10::{Map, Value};

use super::table;
use crate::amqp10::address;
use crate::definitions::limits::NAME_BYTES_MAX;
use crate::definitions::{Bind, DeclareExchange, DeclareQueue, DestinationKind, ExchangeKind};
use crate::operations::Operation;

pub(super) enum Request<'a> {
    Run(Operation),
    /// Lists the bindings that differ from this one only in their arguments.
    ListBindings(Bind),
    /// Deletes the binding whose arguments have this fingerprint.
    Unbind(Bind, Vec<u8>),
    RenewToken(&'a [u8]),
}

impl<'a> Request<'a> {
    /// # Errors
    /// The text of a response with the status 400.
    pub(super) fn parse(method: &str, target: &str, body: Value<'a>) -> Result<Self, String> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let segments = Vec::from_iter(path.trim_start_matches('/').splitn(4, '/'));
        let fields = || match body {
            Value::Map(map) => Ok(Body(map)),
            _ => Err("the body must be an amqp-value section with a map"),
        };
        Ok(Self::Run(match (method, &segments[..]) {
            ("GET", ["queues", it]) => Body(Map::default()).queue(name(it)?, true)?,
            ("PUT", ["queues", it]) => fields()?.queue(name(it)?, false)?,
            ("DELETE", ["queues", it]) => Operation::DeleteQueue {
                name: name(it)?,
                if_unused: false,
                if_empty: false,
            },
            ("DELETE", ["queues", it, "messages"]) => Operation::PurgeQueue { name: name(it)? },
            ("PUT", ["exchanges", it]) => fields()?.exchange(name(it)?)?,
            ("DELETE", ["exchanges", it]) => Operation::DeleteExchange {
                name: name(it)?,
                if_unused: false,
            },
            ("POST", ["bindings"]) => fields()?.binding()?,
            ("GET", ["bindings"]) => {
                return binding(&query.replace('+', " "), '&').map(|it| Self::ListBindings(it.0));
            }
            ("DELETE", ["bindings", it]) => {
                return binding(it, ';').map(|it| Self::Unbind(it.0, it.1));
            }
            ("PUT", ["auth", "tokens"]) => match body {
                Value::Binary(token) | Value::String(token) => return Ok(Self::RenewToken(token)),
                _ => return Err("the body must be the token as a binary value".to_owned()),
            },
            _ => return Err(format!("unknown request '{method} {path}'")),
        }))
    }

    /// The queue that the request names.
    pub(super) fn queue(&self) -> Option<&[u8]> {
        match self {
            Self::Run(
                Operation::DeclareQueue(DeclareQueue { name, .. })
                | Operation::DeleteQueue { name, .. }
                | Operation::PurgeQueue { name },
            ) => Some(name),
            Self::Run(Operation::Bind(it)) | Self::ListBindings(it) | Self::Unbind(it, _) => {
                (it.destination_kind == DestinationKind::Queue).then_some(&it.destination)
            }
            Self::Run(_) | Self::RenewToken(_) => None,
        }
    }
}

fn decode(segment: &str) -> Result<Vec<u8>, String> {
    let decoded = address::decode(segment).map(|it| it.as_bytes().to_vec());
    decoded.ok_or_else(|| {
        format!("'{segment}' is not percent-encoded text of at most {NAME_BYTES_MAX} bytes")
    })
}

fn name(segment: &str) -> Result<Vec<u8>, String> {
    let name = decode(segment)?;
    if name.is_empty() || name.iter().any(|it| b"\r\n".contains(it)) {
        return Err("a name must not be empty or contain a line break".to_owned());
    }
    Ok(name)
}

/// Reads the parameters `src`, `dstq` or `dste`, `key` and `args`.
fn binding(parameters: &str, separator: char) -> Result<(Bind, Vec<u8>), String> {
    let find = |key: &str| {
        parameters
            .split(separator)
            .find_map(|it| it.strip_prefix(key)?.strip_prefix('='))
    };
    let required = |key| decode(find(key).ok_or_else(|| format!("missing parameter '{key}'"))?);
    let (destination_kind, destination) = match find("dste") {
        Some(exchange) => (DestinationKind::Exchange, decode(exchange)?),
        None => (DestinationKind::Queue, required("dstq")?),
    };
    let bind = Bind {
        source: required("src")?,
        destination,
        destination_kind,
        routing_key: required("key")?,
        arguments: FieldTable::new(),
    };
    Ok((bind, decode(find("args").unwrap_or_default())?))
}

struct Body<'a>(Map<'a>);

impl Body<'_> {
    fn flag(&self, key: &str, default: bool) -> Result<bool, String> {
        match self.0.get(key).unwrap_or_default() {
            Value::Null => Ok(default),
            Value::Bool(flag) => Ok(flag),
            _ => Err(format!("'{key}' must be a boolean")),
        }
    }

    fn text(&self, key: &str) -> Result<Option<Vec<u8>>, String> {
        match self.0.get(key).unwrap_or_default() {
            Value::Null => Ok(None),
            Value::String(text) if text.len() <= NAME_BYTES_MAX => Ok(Some(text.to_vec())),
            _ => Err(format!(
                "'{key}' must be a string of at most {NAME_BYTES_MAX} bytes"
            )),
        }
    }

    fn arguments(&self) -> Result<FieldTable, &'static str> {
        match self.0.get("arguments").unwrap_or_default() {
            Value::Null => Ok(FieldTable::new()),
            Value::Map(map) => table::read(map).ok_or("an argument has an unsupported key or type"),
            _ => Err("'arguments' must be a map"),
        }
    }

    fn queue(&self, name: Vec<u8>, passive: bool) -> Result<Operation, String> {
        Ok(Operation::DeclareQueue(DeclareQueue {
            name,
            passive,
            durable: self.flag("durable", true)?,
            exclusive: self.flag("exclusive", false)?,
            auto_delete: self.flag("auto_delete", false)?,
            arguments: self.arguments()?,
        }))
    }

    fn exchange(&self, name: Vec<u8>) -> Result<Operation, String> {
        let kind = self.text("type")?.unwrap_or_else(|| b"direct".to_vec());
        // The operation would answer 409, which clients read as "exists with other settings".
        if ExchangeKind::from_name(&kind).is_none() {
            return Err(format!("unknown exchange type '{}'", kind.escape_ascii()));
        }
        Ok(Operation::DeclareExchange(DeclareExchange {
            name,
            kind,
            passive: false,
            durable: self.flag("durable", true)?,
            auto_delete: self.flag("auto_delete", false)?,
            internal: self.flag("internal", false)?,
            arguments: self.arguments()?,
        }))
    }

    fn binding(&self) -> Result<Operation, String> {
        let ends = (
            self.text("destination_queue")?,
            self.text("destination_exchange")?,
        );
        let (destination_kind, destination) = match ends {
            (Some(queue), None) => (DestinationKind::Queue, queue),
            (None, Some(exchange)) => (DestinationKind::Exchange, exchange),
            _ => return Err("set either 'destination_queue' or 'destination_exchange'".to_owned()),
        };
        Ok(Operation::Bind(Bind {
            source: self.text("source")?.ok_or("'source' is missing")?,
            destination,
            destination_kind,
            routing_key: self.text("binding_key")?.unwrap_or_default(),
            arguments: self.arguments()?,
        }))
    }
}
