//! Decides whether a message matches a search.
//!
//! Invariant: a match takes linear time in the size of the message, whatever the criteria are.

use serde_json::Value;

use crate::messages::{Message, properties};

const TEXT_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 255;

/// A message must meet all criteria that are given.
#[derive(Debug, Default)]
pub struct Criteria {
    /// In lower case.
    text: Option<String>,
    header: Option<(String, Option<String>)>,
    /// The words of a topic pattern.
    routing_key: Option<Vec<String>>,
}

impl Criteria {
    /// An empty `text` or `header` is the same as none.
    ///
    /// # Errors
    /// If a criterion is too long, or a header value has no header.
    pub fn new(
        text: Option<&str>,
        (header, header_value): (Option<&str>, Option<&str>),
        routing_key: Option<&str>,
    ) -> Result<Self, String> {
        for (name, given, limit) in [
            ("text", text, TEXT_BYTES_MAX),
            ("header name", header, NAME_BYTES_MAX),
            ("header value", header_value, TEXT_BYTES_MAX),
            ("routing key", routing_key, NAME_BYTES_MAX),
        ] {
            if given.is_some_and(|it| it.len() > limit) {
                return Err(format!(
                    "the {name} to search for is longer than {limit} bytes"
                ));
            }
        }
        let header = header.filter(|it| !it.is_empty());
        if header.is_none() && header_value.is_some() {
            return Err("a header value needs the name of its header".to_owned());
        }
        Ok(Self {
            text: text.filter(|it| !it.is_empty()).map(lower_case),
            header: header.map(|name| (name.to_owned(), header_value.map(str::to_owned))),
            routing_key: routing_key.map(|it| words(it).map(str::to_owned).collect()),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.text.is_none() && self.header.is_none() && self.routing_key.is_none()
    }

    pub(super) fn reads_body(&self) -> bool {
        self.text.is_some()
    }

    pub(super) fn matches(&self, message: &Message) -> bool {
        let key = String::from_utf8_lossy(&message.routing_key);
        if self
            .routing_key
            .as_ref()
            .is_some_and(|it| !matches_topic(it, &key))
        {
            return false;
        }
        if self.text.is_none() && self.header.is_none() {
            return true;
        }
        let properties = properties::to_json(&message.properties);
        let has_header = self.header.as_ref().is_none_or(|(name, wanted)| {
            let value = properties.get("headers").and_then(|it| it.get(name));
            value.is_some_and(|value| {
                let wanted = wanted.as_deref();
                wanted.is_none_or(|wanted| any_text(value, &|it| it == wanted))
            })
        });
        has_header
            && self.text.as_deref().is_none_or(|text| {
                let contains = |it: &str| lower_case(it).contains(text);
                // Numeric properties are left out, or `2` would match each persistent message.
                let mut searched = properties.values().filter(|it| !it.is_number());
                contains(&key)
                    || searched.any(|it| any_text(it, &contains))
                    || contains(&String::from_utf8_lossy(&message.body))
            })
    }
}

/// Unlike `str::to_lowercase`, this maps a character in the same way wherever it is in a word.
fn lower_case(text: &str) -> String {
    match text.is_ascii() {
        true => text.to_ascii_lowercase(),
        false => {
            let lower = text.chars().flat_map(char::to_lowercase);
            lower.map(|it| if it == 'ς' { 'σ' } else { it }).collect()
        }
    }
}

/// Whether the value, or any value inside it, passes the test as text.
fn any_text(value: &Value, test: &dyn Fn(&str) -> bool) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => test(text),
        Value::Array(items) => items.iter().any(|it| any_text(it, test)),
        Value::Object(fields) => fields.values().any(|it| any_text(it, test)),
        other => test(&other.to_string()),
    }
}

/// As in a topic exchange, an empty key has no words.
fn words(key: &str) -> impl Iterator<Item = &str> {
    key.split('.').filter(move |_| !key.is_empty())
}

/// As in a topic binding, `*` matches one word, and `#` any number of words.
fn matches_topic(pattern: &[String], key: &str) -> bool {
    let words = Vec::from_iter(words(key));
    // `reached[n]` says whether the pattern so far matches the first `n` words.
    let mut reached = vec![false; words.len() + 1];
    reached[0] = true;
    for part in pattern {
        if part == "#" {
            let first = reached.iter().position(|it| *it).unwrap_or(reached.len());
            reached[first..].fill(true);
            continue;
        }
        for (at, word) in words.iter().enumerate().rev() {
            reached[at + 1] = reached[at] && (part == "*" || part == word);
        }
        reached[0] = false;
    }
    reached[words.len()]
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;

    use super::*;

    fn message() -> Message {
        let fields = json!({
            "message_id": "Order-17",
            "delivery_mode": 2,
            "headers": { "tenant": "acme", "attempt": 3, "x-death": [{ "queue": "jobs" }] },
        });
        let fields = fields.as_object().expect("an object");
        Message {
            exchange: Bytes::new(),
            routing_key: Bytes::from_static(b"orders.eu.paid"),
            properties: properties::from_json(fields).expect("are valid").into(),
            native: Bytes::new(),
            body: [&b"\xff"[..], "Grüße (a.b)".as_bytes()].concat().into(),
        }
    }

    fn matches(
        text: Option<&str>,
        header: (Option<&str>, Option<&str>),
        key: Option<&str>,
    ) -> bool {
        let criteria = Criteria::new(text, header, key).expect("are valid");
        criteria.matches(&message())
    }

    #[test]
    fn text_is_found_in_any_case_in_the_body_the_key_and_the_properties() {
        for text in ["GRÜßE", "(a.b)", "order-17", "ACME", "jobs", ".eu."] {
            assert!(matches(Some(text), (None, None), None), "{text}");
        }
        for text in ["tenant", "a.*b", "2"] {
            assert!(!matches(Some(text), (None, None), None), "{text}");
        }
    }

    #[test]
    fn header_must_exist_and_have_exactly_the_value() {
        for (name, value, expected) in [
            ("tenant", None, true),
            ("tenant", Some("acme"), true),
            ("tenant", Some("acm"), false),
            ("attempt", Some("3"), true),
            ("x-death", Some("jobs"), true),
            ("missing", None, false),
        ] {
            assert_eq!(matches(None, (Some(name), value), None), expected, "{name}");
        }
        assert!(!matches(Some("absent"), (Some("tenant"), None), None));
    }

    #[test]
    fn routing_key_is_matched_like_a_topic_binding() {
        for key in [
            "orders.eu.paid",
            "orders.*.paid",
            "#",
            "orders.#",
            "#.eu.#.paid.#",
        ] {
            assert!(matches(None, (None, None), Some(key)), "{key}");
        }
        for key in ["orders", "orders.*", "", "#.us.#", "*.*.*.*"] {
            assert!(!matches(None, (None, None), Some(key)), "{key}");
        }
    }

    #[test]
    fn oversized_or_incomplete_criteria_are_refused() {
        let long = "x".repeat(TEXT_BYTES_MAX + 1);
        assert!(Criteria::new(Some(&long), (None, None), None).is_err());
        assert!(Criteria::new(None, (None, Some("value")), None).is_err());
    }

    #[test]
    fn empty_routing_key_has_no_words() {
        let message = Message {
            routing_key: Bytes::new(),
            ..message()
        };
        for (pattern, expected) in [("", true), ("#", true), ("*", false)] {
            let criteria = Criteria::new(None, (None, None), Some(pattern)).expect("are valid");
            assert_eq!(criteria.matches(&message), expected, "{pattern}");
        }
    }

    #[test]
    fn final_sigma_matches_its_capital() {
        assert_eq!(lower_case("ΟΔΟΣ"), lower_case("οδος"));
    }
}
