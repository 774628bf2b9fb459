//! Reads the fields of a JSON request body as leniently as RabbitMQ does. Unknown fields are
//! ignored, `null` counts as missing, and a wrong type returns a 400 that names the field.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Map, Value};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use warren_broker_core::interchange;
use warren_protocol::FieldTable;

use super::answer::blocking;
use super::error::Error;

/// Longer bodies are parsed on a background thread.
const PARSED_INLINE_BYTES_MAX: usize = 16 << 10;

/// The maximum number of JSON values in a body. A parsed value can take a hundred times its size in
/// the text.
const VALUES_MAX: usize = 20_000;
/// The budget of values that all bodies with more than [`FEW_VALUES`] share while they are in use.
static PARSED_VALUES: Semaphore = Semaphore::const_new(5 * VALUES_MAX);
const FEW_VALUES: usize = 100;
const VALUES_WAIT: Duration = Duration::from_secs(10);

/// Runs `reader` on the body, in the background if the body is long.
async fn read<T: Send + 'static>(body: &Bytes, reader: fn(&[u8]) -> T) -> Result<T, Error> {
    if body.len() <= PARSED_INLINE_BYTES_MAX {
        return Ok(reader(body));
    }
    let body = body.clone();
    blocking(move || reader(&body)).await
}

/// Estimates the number of values in a JSON text.
fn values(body: &[u8]) -> usize {
    let (mut is_text, mut is_escaped, mut values) = (false, false, 0);
    for byte in body {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_text = !is_text,
            b',' | b'[' | b'{' if !is_text => values += 1,
            _ => {}
        }
    }
    values
}

/// The JSON object in a request's body.
#[derive(Default, Debug)]
pub(super) struct Fields {
    object: Map<String, Value>,
    _permit: Option<SemaphorePermit<'static>>,
}

impl Fields {
    pub(super) async fn parse(body: Bytes) -> Result<Self, Error> {
        let count = read(&body, values).await?;
        if count > VALUES_MAX {
            let reason = format!("the body has more than {VALUES_MAX} values");
            return Err(Error::bad_request(reason));
        }
        let mut permit = None;
        if count > FEW_VALUES {
            let acquired = timeout(VALUES_WAIT, PARSED_VALUES.acquire_many(count as u32)).await;
            permit = acquired
                .map_err(|_| {
                    Error::unavailable("too many large requests are in progress; try again later")
                })?
                .ok();
        }
        Ok(Self {
            object: read(&body, Self::parse_object).await??,
            _permit: permit,
        })
    }

    fn parse_object(body: &[u8]) -> Result<Map<String, Value>, Error> {
        match serde_json::from_slice(body) {
            Ok(Value::Object(fields)) => Ok(fields),
            Ok(Value::Null) => Ok(Map::new()),
            Err(_) if body.is_empty() => Ok(Map::new()),
            Ok(Value::String(_)) => Err(Error::bad_request(
                "invalid payload: the request body JSON-decoded to a string. Is the input \
                 doubly-JSON-encoded?",
            )),
            Ok(_) | Err(_) => Err(Error::bad_request("not_json")),
        }
    }

    /// Refuses a body that lacks any of these keys. The error names all missing keys.
    pub(super) fn require(&self, keys: &[&str]) -> Result<(), Error> {
        let missing = keys.iter().filter(|key| !self.object.contains_key(**key));
        let missing: Vec<_> = missing.map(|it| format!("{{key_missing,{it}}}")).collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(Error::bad_request(format!("[{}]", missing.join(","))))
    }

    /// Refuses a body that has any other key.
    pub(super) fn allow_only(&self, keys: &[&str]) -> Result<(), Error> {
        match self.object.keys().find(|it| !keys.contains(&it.as_str())) {
            Some(key) => Err(Error::bad_request(format!(
                "unknown field '{key}'; the fields are {}",
                keys.join(" and ")
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.object.get(key).filter(|value| !value.is_null())
    }

    pub(super) fn text(&self, key: &str) -> Result<Option<&str>, Error> {
        self.typed(key, "a string", Value::as_str)
    }

    /// The values of required string fields.
    pub(super) fn required_texts<const N: usize>(
        &self,
        keys: [&str; N],
    ) -> Result<[String; N], Error> {
        self.require(&keys)?;
        let mut texts = [const { String::new() }; N];
        for (text, key) in texts.iter_mut().zip(keys) {
            let null = || Error::bad_request(format!("{key} should be a string"));
            self.text(key)?.ok_or_else(null)?.clone_into(text);
        }
        Ok(texts)
    }

    pub(super) fn integer(&self, key: &str) -> Result<Option<i64>, Error> {
        self.typed(key, "an integer", interchange::integer_from_json)
    }

    /// A boolean field. The strings `"true"` and `"false"` are accepted too.
    pub(super) fn flag(&self, key: &str) -> Result<Option<bool>, Error> {
        let read = |value: &Value| value.as_bool().or_else(|| value.as_str()?.parse().ok());
        self.typed(key, "true or false", read)
    }

    pub(super) fn texts(&self, key: &str) -> Result<Option<Vec<String>>, Error> {
        self.typed(key, "a list of strings", texts)
    }

    /// A list of strings, or one comma-separated string.
    pub(super) fn tags(&self, key: &str) -> Result<Option<Vec<String>>, Error> {
        let split = |text: &str| {
            let tags = text.split(',').map(str::trim).filter(|it| !it.is_empty());
            tags.map(str::to_owned).collect()
        };
        let read = |value: &Value| value.as_str().map(split).or_else(|| texts(value));
        self.typed(key, "a string or a list of strings", read)
    }

    /// A table of arguments, which is empty if the key is missing.
    pub(super) fn table(&self, key: &str) -> Result<FieldTable, Error> {
        let table = self.get(key).map(interchange::table_from_json).transpose();
        let table = table.map_err(|cause| Error::bad_request(format!("{key}{cause}")))?;
        Ok(table.unwrap_or_default())
    }

    fn typed<'a, T>(
        &'a self,
        key: &str,
        kind: &str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let wrong = || Error::bad_request(format!("{key} should be {kind}"));
        let value = self.get(key).map(|value| read(value).ok_or_else(wrong));
        value.transpose()
    }
}

fn texts(value: &Value) -> Option<Vec<String>> {
    let texts = value.as_array()?.iter();
    texts.map(|it| it.as_str().map(str::to_owned)).collect()
}
