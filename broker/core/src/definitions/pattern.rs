//! A permission's pattern: a regular expression as RabbitMQ takes them.
//!
//! Most are matched in time that grows with the name alone. Those that only backtracking can match
//! (look-around, references to groups) are, for so many steps; then they match nothing, as in
//! RabbitMQ, whose limit is higher.

use std::sync::OnceLock;

use fancy_regex::BytesMode;
use regex::bytes::{Regex, RegexBuilder};

/// The pattern of most permissions.
const ANYTHING: &str = ".*";
/// Bytes that a compiled expression may take; larger ones match nothing.
const COMPILED_BYTES_MAX: usize = 256 * 1024;
/// Steps of a compiled expression that backtracks.
const COMPILED_STEPS_MAX: usize = 4096;
/// How often such an expression may go back for one name.
const BACKTRACKS_MAX: usize = 20_000;

/// A permission's pattern, compiled when it is first needed.
#[derive(Debug)]
pub struct Pattern {
    source: Box<str>,
    compiled: OnceLock<Option<Expression>>,
}

#[derive(Debug)]
enum Expression {
    Plain(Regex),
    Backtracking(Box<fancy_regex::Regex>),
}

impl Pattern {
    /// Whether it is an expression at all; one that is not matches nothing.
    #[must_use]
    pub fn is_valid(source: &str) -> bool {
        source.is_empty() || source == ANYTHING || compile(source).is_some()
    }

    #[must_use]
    pub fn new(source: &str) -> Self {
        Self {
            source: source.into(),
            compiled: OnceLock::new(),
        }
    }

    /// Whether the name matches.
    #[must_use]
    pub fn matches(&self, name: &[u8]) -> bool {
        self.quick(name).unwrap_or_else(|| {
            let compiled = self.compiled.get().unwrap_or_else(|| {
                // Outside of the lock: a publisher must not wait for a thread that gives way.
                let compiled = compile(&self.source);
                self.compiled.get_or_init(|| compiled)
            });
            match compiled {
                Some(Expression::Plain(regex)) => regex.is_match(name),
                Some(Expression::Backtracking(regex)) => regex.is_match(name).unwrap_or(false),
                None => false,
            }
        })
    }

    /// The answer of a pattern that needs no expression.
    pub(crate) fn quick(&self, name: &[u8]) -> Option<bool> {
        match &*self.source {
            "" => Some(name.is_empty()),
            ANYTHING => Some(true),
            _ => None,
        }
    }
}

/// Bytes first, as Erlang's `re` without the option `unicode`; what then is not valid, as a class
/// with letters beyond ASCII, is taken as Unicode.
fn compile(source: &str) -> Option<Expression> {
    let plain = |unicode| {
        let mut builder = RegexBuilder::new(source);
        builder.unicode(unicode).size_limit(COMPILED_BYTES_MAX);
        builder.build().ok().map(Expression::Plain)
    };
    plain(false)
        .or_else(|| plain(true))
        .or_else(|| backtracking(source, BytesMode::Ascii))
        .or_else(|| backtracking(source, BytesMode::UnicodeBytes))
}

fn backtracking(source: &str, mode: BytesMode) -> Option<Expression> {
    // Blanks in RabbitMQ's dialect, hexadecimal digits in this one.
    if source.contains(r"\h") || source.contains(r"\H") {
        return None;
    }
    let regex = fancy_regex::RegexBuilder::new(source)
        .bytes_mode(mode)
        .backtrack_limit(BACKTRACKS_MAX)
        .max_prog_size(COMPILED_STEPS_MAX)
        .delegate_size_limit(COMPILED_BYTES_MAX)
        .delegate_dfa_size_limit(COMPILED_BYTES_MAX)
        .delegate_dfa_skip_cache_capacity_check(false)
        .build();
    let regex = regex.ok().map(Box::new);
    regex.map(Expression::Backtracking)
}
