//! The syntax of Erlang terms, as used in `advanced.config`, `enabled_plugins` and VM flags.

use std::fmt;

use crate::Error;

const DEPTH_MAX: usize = 32;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Term {
    /// An atom, a number, a string or a binary.
    Text(String),
    /// A list, or a map as a list of pairs.
    List(Vec<Self>),
    Tuple(Vec<Self>),
}

impl Term {
    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn list(&self) -> Option<&[Self]> {
        match self {
            Self::List(items) => Some(items),
            _ => None,
        }
    }

    pub(crate) fn tuple(&self) -> Option<&[Self]> {
        match self {
            Self::Tuple(parts) => Some(parts),
            _ => None,
        }
    }

    /// The parts of `{Key, Value}`.
    pub(crate) fn pair(&self) -> Option<(&str, &Self)> {
        match self.tuple()? {
            [Self::Text(key), value] => Some((key, value)),
            _ => None,
        }
    }
}

/// Writes the term in a form that [`single`] reads.
impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = |items: &[Self]| Vec::from_iter(items.iter().map(Self::to_string)).join(", ");
        let is_atom = |text: &str| {
            !["", "fun"].contains(&text)
                && text.bytes().all(|it| it.is_ascii_lowercase() || it == b'_')
        };
        match self {
            Self::Text(text) if is_atom(text) => f.write_str(text),
            Self::Text(text) => write!(f, "\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")),
            Self::List(items) => write!(f, "[{}]", joined(items)),
            Self::Tuple(items) => write!(f, "{{{}}}", joined(items)),
        }
    }
}

/// Parses one term, with an optional full stop.
pub(crate) fn single(text: &str) -> Option<Term> {
    let mut reader = Reader {
        rest: text,
        has_comments: true,
    };
    let term = reader.term(DEPTH_MAX)?;
    reader.take(".");
    reader.is_at_end().then_some(term)
}

/// Parses a file that consists of one list.
pub(crate) fn file(text: &str, place: &str) -> Result<Vec<Term>, Error> {
    let mut reader = Reader {
        rest: text,
        has_comments: true,
    };
    if reader.is_at_end() {
        return Ok(Vec::new());
    }
    match reader.term(DEPTH_MAX) {
        Some(Term::List(items)) if reader.take(".") && reader.is_at_end() => Ok(items),
        _ => {
            let line = text[..text.len() - reader.rest.len()].matches('\n').count() + 1;
            let cause = "expected an Erlang list that ends with a full stop";
            Err(Error::malformed(&format!("{place}, line {line}"), cause))
        }
    }
}

/// Parses the first term of a command line, and returns it with the remaining text.
pub(crate) fn argument(text: &str) -> Option<(Term, &str)> {
    let mut reader = Reader {
        rest: text,
        has_comments: false,
    };
    Some((reader.term(DEPTH_MAX)?, reader.rest))
}

struct Reader<'a> {
    rest: &'a str,
    has_comments: bool,
}

impl<'a> Reader<'a> {
    /// Skips white space and comments, and then `token` if it is next.
    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        while self.has_comments && self.rest.starts_with('%') {
            self.rest = self
                .rest
                .split_once('\n')
                .unwrap_or_default()
                .1
                .trim_start();
        }
        let rest = self.rest.strip_prefix(token);
        rest.map(|rest| self.rest = rest).is_some()
    }

    fn is_at_end(&mut self) -> bool {
        self.take("") && self.rest.is_empty()
    }

    fn take_char(&mut self) -> Option<char> {
        let first = self.rest.chars().next()?;
        self.rest = &self.rest[first.len_utf8()..];
        Some(first)
    }

    fn term(&mut self, depth: usize) -> Option<Term> {
        let depth = depth.checked_sub(1)?;
        if self.take("[") {
            self.items("]", |it| it.term(depth)).map(Term::List)
        } else if self.take("{") {
            self.items("}", |it| it.term(depth)).map(Term::Tuple)
        } else if self.take("#{") {
            let pair = |it: &mut Self| {
                let key = it.term(depth).filter(|_| it.take("=>"))?;
                Some(Term::Tuple(vec![key, it.term(depth)?]))
            };
            self.items("}", pair).map(Term::List)
        } else if self.take("<<") {
            self.binary()
        } else {
            self.text().map(Term::Text)
        }
    }

    fn items<T>(&mut self, end: &str, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.take(end) {
            (items.is_empty() || self.take(",")).then_some(())?;
            items.push(item(self)?);
        }
        Some(items)
    }

    /// Reads the rest of a binary. Raw socket options have binaries that are not text, such as
    /// `<<5000:64/native>>`. These become an empty tuple, so that no key mistakes them for text.
    fn binary(&mut self) -> Option<Term> {
        let opaque = Term::Tuple(Vec::new());
        let (content, rest) = self.rest.split_once(">>")?;
        if content.contains(':') && !content.contains(['"', '%']) {
            self.rest = rest;
            return Some(opaque);
        }
        let bytes = self.items(">>", Self::segment)?.concat();
        Some(String::from_utf8(bytes).map_or(opaque, Term::Text))
    }

    /// A part of a binary: a string or a byte.
    fn segment(&mut self) -> Option<Vec<u8>> {
        let is_string = self.take("") && self.rest.starts_with('"');
        let text = self.text()?;
        match is_string {
            true => (!self.take("/") || self.take("utf8")).then(|| text.into_bytes()),
            false => Some(vec![text.parse().ok()?]),
        }
    }

    fn text(&mut self) -> Option<String> {
        if self.take("'") {
            return self.quoted('\'');
        }
        if self.rest.starts_with('"') {
            // Adjacent strings are one string. Triple quotes differ between Erlang versions.
            (!self.rest.starts_with("\"\"\"")).then_some(())?;
            let mut text = String::new();
            while self.take("\"") {
                text += &self.quoted('"')?;
            }
            return Some(text);
        }
        match self.word()? {
            "fun" => self.word().map(|name| format!("fun {name}")),
            word => Some(integer(word).map_or_else(|| word.to_owned(), |it| it.to_string())),
        }
    }

    fn word(&mut self) -> Option<&'a str> {
        self.take("");
        let ends = |it: char| {
            it.is_whitespace() || ",[]{}>".contains(it) || (self.has_comments && it == '%')
        };
        let mut end = self.rest.find(ends).unwrap_or(self.rest.len());
        if self.rest[..end].ends_with('=') && self.rest[end..].starts_with('>') {
            end -= 1;
        }
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        (!word.is_empty()).then_some(word)
    }

    fn quoted(&mut self, quote: char) -> Option<String> {
        let mut text = String::new();
        loop {
            match self.take_char()? {
                '\\' => text.push(self.escape()?),
                next if next == quote => return Some(text),
                next => text.push(next),
            }
        }
    }

    fn escape(&mut self) -> Option<char> {
        let octal = self
            .rest
            .chars()
            .take(3)
            .take_while(|it| it.is_digit(8))
            .count();
        let ((digits, rest), radix) = if octal > 0 {
            (self.rest.split_at(octal), 8)
        } else if let Some(rest) = self.rest.strip_prefix("x{") {
            (rest.split_once('}')?, 16)
        } else if let Some(rest) = self.rest.strip_prefix('x') {
            (rest.split_at_checked(2)?, 16)
        } else {
            return match self.take_char()? {
                '^' => char::from_u32(u32::from(self.take_char()?) & 31),
                next => match "bdefnrstv".find(next) {
                    Some(at) => "\x08\x7F\x1B\x0C\n\r \t\x0B".chars().nth(at),
                    None => Some(next),
                },
            };
        };
        self.rest = rest;
        char::from_u32(u32::from_str_radix(digits, radix).ok()?)
    }
}

/// Reads the forms `1_000` and `16#FF`.
fn integer(word: &str) -> Option<u64> {
    (word.starts_with(|it: char| it.is_ascii_digit()) && word.contains(['_', '#'])).then_some(())?;
    let (radix, digits) = word.split_once('#').unwrap_or(("10", word));
    let radix = radix.parse().ok().filter(|it| (2..=36).contains(it))?;
    u64::from_str_radix(&digits.replace('_', ""), radix).ok()
}
