//! The regular expressions of permissions, policies and list filters.
//!
//! Most patterns are matched in linear time. Look-around and backreferences need backtracking. If
//! a name needs too many backtracking steps, it does not match. RabbitMQ does the same, with a
//! higher limit.
//!
//! Invariant: a pattern is compiled only after its estimated cost has passed a limit.

mod cost;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;

use fancy_regex::BytesMode;
use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_automata::util::syntax;

use self::cost::Estimate;
use super::limits::{PATTERN_COST_MAX, STORED_PATTERN_COST_MAX, TEXT_BYTES_MAX};

/// The pattern that matches everything, which most permissions use.
const ANYTHING: &str = ".*";
/// The maximum size of one automaton. A backtracking expression can have many automata.
const AUTOMATON_BYTES_MAX: usize = 256 << 10;
/// The maximum size of the match cache of each automaton in a backtracking expression.
const PART_CACHE_BYTES_MAX: usize = 8 << 10;
/// The maximum number of instructions of a backtracking expression.
const INSTRUCTIONS_MAX: usize = 4096;
/// The maximum number of backtracking steps per name.
const BACKTRACKS_MAX: usize = 20_000;

/// A pattern that is compiled when it is first needed.
#[derive(Debug)]
pub struct Pattern {
    source: Box<str>,
    /// Whether to save memory at the expense of matching speed.
    is_compact: bool,
    estimate: OnceLock<Estimate>,
    compiled: OnceLock<Option<Expression>>,
}

#[derive(Debug)]
enum Expression {
    Plain(Regex),
    /// The bytes with which a name starts.
    Prefix(Box<[u8]>),
    Backtracking(Box<fancy_regex::Regex>),
}

/// Why a new pattern is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PatternError {
    #[error("'{0}' is not a valid or supported regular expression")]
    Invalid(String),
    #[error("the regular expression is longer than {TEXT_BYTES_MAX} bytes")]
    TooLong,
    #[error(
        "the regular expression is too complex: its estimated size exceeds {} MiB; use fewer \
         look-arounds, groups and Unicode classes, or smaller repetition counts",
        PATTERN_COST_MAX >> 20
    )]
    TooComplex,
}

impl Pattern {
    /// Whether `source` is a regular expression within the limits.
    #[must_use]
    pub fn is_valid(source: &str) -> bool {
        Self::new(source).check().is_ok()
    }

    #[must_use]
    pub fn new(source: &str) -> Self {
        Self {
            source: source.into(),
            is_compact: false,
            estimate: OnceLock::new(),
            compiled: OnceLock::new(),
        }
    }

    /// A policy's pattern. Unlike in a permission, the empty pattern matches every name. It is
    /// compact because a vhost can have thousands of policies, which are not matched per message.
    pub(crate) fn of_policy(source: &str) -> Self {
        Self {
            is_compact: true,
            ..Self::new(if source.is_empty() { ANYTHING } else { source })
        }
    }

    /// A topic permission after its variables were replaced. Each connection may have its own, so
    /// the usual form, a literal prefix, needs no automaton.
    pub(crate) fn of_topics(source: &str) -> Self {
        let mut pattern = Self::new(source);
        if let Some(prefix) = literal_prefix(source) {
            pattern.compiled = OnceLock::from(Some(Expression::Prefix(prefix)));
        }
        pattern
    }

    /// Checks a new pattern without compiling it.
    ///
    /// # Errors
    /// The pattern is too long or too complex.
    pub fn check_limits(&self) -> Result<(), PatternError> {
        if self.source.len() > TEXT_BYTES_MAX {
            return Err(PatternError::TooLong);
        }
        if self.cost() > PATTERN_COST_MAX {
            return Err(PatternError::TooComplex);
        }
        Ok(())
    }

    /// Checks a pattern that is about to be stored.
    pub fn check(&self) -> Result<(), PatternError> {
        if self.quick(b"").is_some() {
            return Ok(());
        }
        self.check_limits()?;
        let invalid = || PatternError::Invalid(self.source.to_string());
        self.compiled().map(drop).ok_or_else(invalid)
    }

    /// The estimated size of the compiled pattern, in bytes.
    pub(crate) fn cost(&self) -> u64 {
        self.estimate().bytes
    }

    /// Whether the pattern matches nothing because compiling it would endanger the node.
    pub(crate) fn is_disabled(&self) -> bool {
        self.quick(b"").is_none() && self.cost() > STORED_PATTERN_COST_MAX
    }

    /// Compiles the pattern now, so that its first match does not have to.
    pub(crate) fn precompile(&self) {
        if self.quick(b"").is_none() {
            self.compiled();
        }
    }

    /// Whether the name matches. An invalid pattern matches nothing.
    #[must_use]
    pub fn matches(&self, name: &[u8]) -> bool {
        self.try_matches(name).unwrap_or(false)
    }

    /// `None` if the pattern is invalid or exceeds a limit. A caller that negates the result must
    /// not take that for a mismatch.
    #[must_use]
    #[inline]
    pub fn try_matches(&self, name: &[u8]) -> Option<bool> {
        self.quick(name).or_else(|| match self.compiled()? {
            Expression::Prefix(prefix) => Some(name.starts_with(prefix)),
            Expression::Plain(regex) => Some(regex.is_match(name)),
            Expression::Backtracking(regex) => regex.is_match(name).ok(),
        })
    }

    /// Whether a name matches, if the pattern is simple enough to need no compilation.
    #[inline]
    pub(crate) fn quick(&self, name: &[u8]) -> Option<bool> {
        match &*self.source {
            "" => Some(name.is_empty()),
            ANYTHING => Some(true),
            _ => None,
        }
    }

    fn estimate(&self) -> Estimate {
        *get_or_compute(&self.estimate, || Estimate::of(&self.source))
    }

    fn compiled(&self) -> Option<&Expression> {
        get_or_compute(&self.compiled, || self.compile()).as_ref()
    }

    /// Tries bytes first, like Erlang's `re` without the option `unicode`. A pattern that is not
    /// valid for bytes, such as a class with non-ASCII letters, is compiled for Unicode.
    fn compile(&self) -> Option<Expression> {
        if self.is_disabled() {
            return None;
        }
        let modes: &[bool] = match self.estimate().covers_unicode {
            true => &[false, true],
            false => &[false],
        };
        [Self::plain, Self::backtracking].iter().find_map(|engine| {
            modes
                .iter()
                .find_map(|&is_unicode| engine(self, is_unicode))
        })
    }

    fn plain(&self, is_unicode: bool) -> Option<Expression> {
        let mut config = Regex::config()
            .utf8_empty(false)
            .which_captures(WhichCaptures::Implicit)
            .nfa_size_limit(Some(AUTOMATON_BYTES_MAX));
        if self.is_compact {
            config = config
                .dfa(false)
                .onepass(false)
                .auto_prefilter(false)
                .hybrid_cache_capacity(self.cost() as usize);
        }
        let regex = Regex::builder()
            .configure(config)
            .syntax(syntax::Config::new().utf8(false).unicode(is_unicode))
            .build(&self.source);
        regex.ok().map(Expression::Plain)
    }

    fn backtracking(&self, is_unicode: bool) -> Option<Expression> {
        // Patterns with `\h` or `\H` are refused. The escapes mean blanks in RabbitMQ, but
        // hexadecimal digits in this library.
        if self.source.contains(r"\h") || self.source.contains(r"\H") {
            return None;
        }
        let mode = match is_unicode {
            true => BytesMode::UnicodeBytes,
            false => BytesMode::Ascii,
        };
        let regex = fancy_regex::RegexBuilder::new(&self.source)
            .bytes_mode(mode)
            .backtrack_limit(BACKTRACKS_MAX)
            .max_prog_size(INSTRUCTIONS_MAX)
            .delegate_size_limit(AUTOMATON_BYTES_MAX)
            .delegate_dfa_size_limit(PART_CACHE_BYTES_MAX)
            .delegate_dfa_skip_cache_capacity_check(false)
            .build();
        regex.ok().map(Box::new).map(Expression::Backtracking)
    }
}

/// The text of a pattern that has the form `^TEXT` or `^TEXT.*`.
fn literal_prefix(source: &str) -> Option<Box<[u8]>> {
    let text = source.strip_suffix(ANYTHING).unwrap_or(source);
    let (mut letters, mut prefix) = (text.strip_prefix('^')?.chars(), String::new());
    while let Some(letter) = letters.next() {
        prefix.push(match letter {
            '\\' => letters
                .next()
                .filter(|it| regex_syntax::is_meta_character(*it))?,
            _ if letter != '-' && regex_syntax::is_meta_character(letter) => return None,
            _ => letter,
        });
    }
    Some(prefix.into_bytes().into())
}

/// Computes outside of the cell's lock, so that a publisher never waits for a low-priority thread.
fn get_or_compute<T>(cell: &OnceLock<T>, compute: impl FnOnce() -> T) -> &T {
    cell.get().unwrap_or_else(|| {
        let value = compute();
        cell.get_or_init(|| value)
    })
}
