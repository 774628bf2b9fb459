//! Erlang's terms, as far as `rabbitmq.config`, `advanced.config` and `enabled_plugins` have them.

use super::{Error, Setting};

const DEPTH_MAX: usize = 32;

/// Keys whose name in `rabbitmq.conf` is not their path.
const NAMES: [(&str, &str); 13] = [
    ("rabbit", ""),
    ("rabbitmq_management", "management"),
    ("rabbitmq_prometheus", "prometheus"),
    ("rabbitmq_mqtt", "mqtt"),
    ("rabbitmq_stomp", "stomp"),
    ("tcp_listeners", "listeners.tcp"),
    ("ssl_listeners", "listeners.ssl"),
    ("management.tcp_config", "management.tcp"),
    ("management.ssl_config", "management.ssl"),
    ("disk_free_limit.mem_relative", "disk_free_limit.relative"),
    ("default_permissions.1", "default_permissions.configure"),
    ("default_permissions.2", "default_permissions.write"),
    ("default_permissions.3", "default_permissions.read"),
];

enum Term {
    /// An atom, a number, a string or a binary.
    Text(String),
    List(Vec<Self>),
    Tuple(Vec<Self>),
}

struct Reader<'a>(&'a str);

impl Reader<'_> {
    /// Takes this, if it is what comes behind blanks and comments.
    fn takes(&mut self, wanted: &str) -> bool {
        self.0 = self.0.trim_start();
        while self.0.starts_with('%') {
            self.0 = self
                .0
                .split_once('\n')
                .map_or("", |(_, rest)| rest)
                .trim_start();
        }
        self.0
            .strip_prefix(wanted)
            .map(|rest| self.0 = rest)
            .is_some()
    }

    fn is_at_end(&mut self) -> bool {
        self.takes("") && self.0.is_empty()
    }

    fn term(&mut self, depth: usize) -> Option<Term> {
        let depth = depth.checked_sub(1)?;
        if self.takes("[") {
            self.items("]", depth).map(Term::List)
        } else if self.takes("{") {
            self.items("}", depth).map(Term::Tuple)
        } else if self.takes("<<") {
            self.term(depth).filter(|_| self.takes(">>"))
        } else {
            self.text().map(Term::Text)
        }
    }

    fn items(&mut self, end: &str, depth: usize) -> Option<Vec<Term>> {
        let mut items = Vec::new();
        while !self.takes(end) {
            (items.is_empty() || self.takes(",")).then_some(())?;
            items.push(self.term(depth)?);
        }
        Some(items)
    }

    fn text(&mut self) -> Option<String> {
        self.takes("");
        let mut chars = self.0.chars();
        let Some(quote @ ('"' | '\'')) = chars.next() else {
            let end = self
                .0
                .find(|c: char| c.is_whitespace() || ",[]{}>".contains(c));
            let (word, rest) = self.0.split_at(end.unwrap_or(self.0.len()));
            self.0 = rest;
            return (!word.is_empty()).then(|| word.to_owned());
        };
        let mut text = String::new();
        loop {
            match chars.next()? {
                '\\' => text.push(chars.next()?),
                c if c == quote => break,
                c => text.push(c),
            }
        }
        self.0 = chars.as_str();
        Some(text)
    }

    fn failed(&self, whole: &str, place: &str) -> Error {
        let line = whole[..whole.len() - self.0.len()].matches('\n').count() + 1;
        Error::Malformed {
            place: format!("{place}, line {line}"),
            cause: "Erlang's terms are expected".to_owned(),
        }
    }
}

/// The list that a file consists of.
fn file(text: &str, place: &str) -> Result<Vec<Term>, Error> {
    let mut reader = Reader(text);
    if reader.is_at_end() {
        return Ok(Vec::new());
    }
    match reader.term(DEPTH_MAX) {
        Some(Term::List(items)) if reader.takes(".") && reader.is_at_end() => Ok(items),
        _ => Err(reader.failed(text, place)),
    }
}

/// The names in `[a, b].`
pub(super) fn names(text: &str, place: &str) -> Result<Vec<String>, Error> {
    let names = file(text, place)?
        .into_iter()
        .filter_map(|term| match term {
            Term::Text(name) => Some(name),
            _ => None,
        });
    Ok(names.collect())
}

/// Those of `[{rabbit, [{key, value}]}].`
pub(super) fn settings(text: &str, place: &str) -> Result<Vec<Setting>, Error> {
    let mut settings = Vec::new();
    flatten("", &Term::List(file(text, place)?), place, &mut settings);
    Ok(settings)
}

/// Those of `-rabbit key value` among the flags of Erlang's machine, whose own mean nothing here.
pub(super) fn flags(text: &str, place: &str) -> Result<Vec<Setting>, Error> {
    let (mut reader, mut settings) = (Reader(text), Vec::new());
    let mut application = None;
    while !reader.is_at_end() {
        match (reader.term(DEPTH_MAX), &application) {
            (Some(Term::Text(flag)), _) if flag.starts_with(['-', '+']) => {
                application = flag.starts_with("-rabbit").then(|| below("", &flag[1..]));
            }
            (Some(Term::Text(key)), Some(application)) => {
                let value = reader
                    .term(DEPTH_MAX)
                    .ok_or_else(|| reader.failed(text, place))?;
                flatten(&below(application, &key), &value, place, &mut settings);
            }
            (Some(_), None) => {}
            _ => return Err(reader.failed(text, place)),
        }
    }
    Ok(settings)
}

fn below(key: &str, name: &str) -> String {
    let path = if key.is_empty() {
        name.to_owned()
    } else {
        format!("{key}.{name}")
    };
    let renamed = NAMES.iter().find(|(old, _)| *old == path);
    renamed.map_or(path, |(_, name)| (*name).to_owned())
}

fn flatten(key: &str, term: &Term, place: &str, out: &mut Vec<Setting>) {
    let setting = |key: &str, value: &str| Setting {
        place: place.to_owned(),
        key: key.to_owned(),
        value: value.to_owned(),
    };
    let items = match term {
        Term::Text(value) => return out.push(setting(key, value)),
        Term::List(items) => &items[..],
        Term::Tuple(_) => std::slice::from_ref(term),
    };
    let is_listener = key.starts_with("listeners.");
    if is_listener || key == "loopback_users" {
        out.push(setting(key, "none"));
    }
    for (number, item) in (1..).zip(items) {
        let numbered = below(key, &number.to_string());
        match item {
            Term::Text(name) if ["loopback_users", "default_user_tags"].contains(&key) => {
                out.push(setting(&below(key, name), "true"));
            }
            Term::Tuple(parts) => match &parts[..] {
                [Term::Text(ip), Term::Text(port)] if is_listener => {
                    out.push(setting(&numbered, &format!("{ip}:{port}")));
                }
                [Term::Text(name), value] => flatten(&below(key, name), value, place, out),
                _ => out.push(setting(&numbered, "a tuple")),
            },
            _ => flatten(&numbered, item, place, out),
        }
    }
}
