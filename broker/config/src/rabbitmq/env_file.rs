//! `rabbitmq-env.conf`: assignments with the quoting and variable expansion of a POSIX shell.
//!
//! No shell runs, because root's `rabbitmqctl` reads this file too. Any syntax that would need a
//! shell is refused, so a value never differs silently from the one that RabbitMQ would see.

use super::{Environment, Error, FILE_BYTES_MAX};

const NESTING_MAX: usize = 8;
const NOT_AN_ASSIGNMENT: &str = "only NAME=VALUE is supported; quote a value that contains spaces";
const NEEDS_SHELL: &str = "this syntax needs a shell; write the value itself, in single quotes";
const UNCLOSED: &str = "a quote or brace is not closed";

type Parsed<T> = Result<T, &'static str>;

/// Returns the variables that the file assigns. `host` is the output of `hostname`.
pub(super) fn variables(
    text: &str,
    file: &str,
    environment: &Environment,
    host: &str,
) -> Result<Environment, Error> {
    let mut parser = Parser {
        rest: text,
        assigned: Environment::new(),
        environment,
        host,
        expanded_bytes: 0,
    };
    while !parser.rest.is_empty() {
        let before = &text[..text.len() - parser.rest.len()];
        if let Err(cause) = parser.statement() {
            let line = before.matches('\n').count() + 1;
            return Err(Error::malformed(&format!("{file}, line {line}"), cause));
        }
    }
    Ok(parser.assigned)
}

struct Parser<'a> {
    rest: &'a str,
    assigned: Environment,
    environment: &'a Environment,
    host: &'a str,
    expanded_bytes: usize,
}

impl<'a> Parser<'a> {
    fn take(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        rest.map(|rest| self.rest = rest).is_some()
    }

    fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|it| !wanted(it)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.rest = rest;
        taken
    }

    fn take_char(&mut self) -> Parsed<char> {
        let first = self.rest.chars().next().ok_or(UNCLOSED)?;
        self.rest = &self.rest[first.len_utf8()..];
        Ok(first)
    }

    fn skip_blanks(&mut self) {
        while self.take(" ") || self.take("\t") || self.take("\\\n") {}
    }

    fn name(&mut self) -> Option<&'a str> {
        let is_name = self
            .rest
            .starts_with(|it: char| it.is_ascii_alphabetic() || it == '_');
        is_name.then(|| self.take_while(|it| it.is_ascii_alphanumeric() || it == '_'))
    }

    fn statement(&mut self) -> Parsed<()> {
        self.skip_blanks();
        let is_export = self.take("export ") || self.take("export\t");
        loop {
            self.skip_blanks();
            if self.take("#") {
                self.take_while(|it| it != '\n');
            }
            if self.rest.is_empty() || self.take("\n") || self.take(";") {
                return Ok(());
            }
            let name = self.name().ok_or(NOT_AN_ASSIGNMENT)?;
            if !self.take("=") {
                // A shell refuses `NAME = VALUE`, but released versions of Warren accept it.
                self.skip_blanks();
                match self.take("=") {
                    true => self.skip_blanks(),
                    false if is_export => continue,
                    false => return Err(NOT_AN_ASSIGNMENT),
                }
            }
            let value = self.word(None, false, 0)?;
            self.assigned.insert(name.to_owned(), value);
        }
    }

    /// Reads up to and including `end`, or else to the end of an unquoted word.
    fn word(&mut self, end: Option<char>, is_quoted: bool, nesting: usize) -> Parsed<String> {
        if nesting > NESTING_MAX || (!is_quoted && self.rest.starts_with('~')) {
            return Err(NEEDS_SHELL);
        }
        let mut word = String::new();
        while end.is_some() || self.rest.starts_with(|it| !" \t\n;".contains(it)) {
            match self.take_char()? {
                next if Some(next) == end => break,
                '\\' => match self.take_char()? {
                    '\n' => {}
                    next if !is_quoted || "$`\"\\".contains(next) || Some(next) == end => {
                        word.push(next);
                    }
                    next => word.extend(['\\', next]),
                },
                '\'' if !is_quoted => {
                    word += self.take_while(|it| it != '\'');
                    self.take_char()?;
                }
                '"' => word += &self.word(Some('"'), true, nesting + 1)?,
                '`' => word += self.command('`')?,
                '$' if self.take("(") => word += self.command(')')?,
                '$' => word += &self.parameter(is_quoted, nesting)?,
                ':' if !is_quoted && self.rest.starts_with('~') => return Err(NEEDS_SHELL),
                '&' | '|' | '<' | '>' | '(' | ')' if end.is_none() => return Err(NEEDS_SHELL),
                next => word.push(next),
            }
        }
        Ok(word)
    }

    /// Command substitution, for the only command that is common in node names.
    fn command(&mut self, end: char) -> Parsed<&'a str> {
        let command = self.take_while(|it| it != end);
        self.take_char()?;
        match command.trim() {
            "hostname" => Ok(self.host),
            "hostname -s" => Ok(self.host.split('.').next().unwrap_or_default()),
            _ => Err(NEEDS_SHELL),
        }
    }

    /// Reads `NAME`, `{NAME}` or `{NAME:-DEFAULT}` after a dollar sign.
    fn parameter(&mut self, is_quoted: bool, nesting: usize) -> Parsed<String> {
        let has_braces = self.take("{");
        let Some(name) = self.name() else {
            let is_last = self.rest.starts_with([' ', '\n'])
                || self.rest.is_empty()
                || (is_quoted && self.rest.starts_with('"'));
            return (is_last && !has_braces)
                .then(|| "$".to_owned())
                .ok_or(NEEDS_SHELL);
        };
        let mut value = match self
            .assigned
            .get(name)
            .or_else(|| self.environment.get(name))
        {
            None if name == "HOSTNAME" => self.host.to_owned(),
            found => found.cloned().unwrap_or_default(),
        };
        if has_braces && self.take(":-") {
            let default = self.word(Some('}'), is_quoted, nesting + 1)?;
            if value.is_empty() {
                value = default;
            }
        } else if has_braces && !self.take("}") {
            return Err(NEEDS_SHELL);
        }
        self.expanded_bytes += value.len();
        match self.expanded_bytes <= FILE_BYTES_MAX {
            true => Ok(value),
            false => Err("the variables expand to too much text"),
        }
    }
}
