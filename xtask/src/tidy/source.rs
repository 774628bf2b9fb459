//! A Rust file as tidy sees it: code without strings and comments, and comments without code.
//!
//! Invariants:
//! - strings are in neither `tokens` nor `comments`, so no rule matches their text;
//! - an allowance (`// tidy: allow RULE: reason`) is for the line that it stands on, or for the
//!   next line of code below it.

use std::cell::Cell;

use anyhow::{Result, anyhow};

use super::tokens::{self, Token};

/// One Rust file.
#[derive(Debug)]
pub(crate) struct Source {
    /// Relative to the root, with `/`.
    pub(crate) path: String,
    /// The lines as they stand in the file.
    pub(crate) lines: Vec<String>,
    pub(crate) comments: Vec<String>,
    pub(crate) tokens: Vec<Token>,
    /// For each line, whether only tests see it.
    pub(crate) tests: Vec<bool>,
    /// `mod name;` under `#[cfg(test)]`: files that only tests see.
    pub(crate) test_modules: Vec<String>,
    pub(crate) allowances: Vec<Allowance>,
}

/// A rule that is set aside for one line, for a reason.
#[derive(Debug)]
pub(crate) struct Allowance {
    pub(crate) rule: String,
    pub(crate) reason: String,
    /// Where it stands, and for which line; counted from 0.
    pub(crate) written: usize,
    pub(crate) line: usize,
    pub(crate) used: Cell<bool>,
}

impl Source {
    #[cfg(test)]
    pub(crate) fn new(path: &str, text: &str) -> Self {
        Self::parse(path, text).expect("valid tokens")
    }

    pub(crate) fn parse(path: &str, text: &str) -> Result<Self> {
        let (tokens, comments) = tokens::lex(text)
            .map_err(|error| anyhow!("{path}:{}: {error}", error.span().start().line))?;
        let regions = tokens::test_regions(&tokens);
        let of_tests = is_of_tests(path);
        let in_region = |line| regions.spans.iter().any(|span| span.contains(&line));
        Ok(Self {
            path: path.to_owned(),
            lines: text.split('\n').map(str::to_owned).collect(),
            tests: (0..comments.len())
                .map(|line| of_tests || in_region(line))
                .collect(),
            test_modules: regions.modules,
            allowances: allowances(&tokens, &comments),
            comments,
            tokens,
        })
    }

    /// Whether a machine wrote the file: lengths do not count there.
    pub(crate) fn is_generated(&self) -> bool {
        self.lines
            .first()
            .is_some_and(|line| line.starts_with("// @generated"))
    }

    /// Everything in it is seen by tests only.
    pub(crate) fn mark_as_tests(&mut self) {
        self.tests.fill(true);
    }

    /// Whether `rule` is set aside on `line`; marks the allowance as used.
    pub(crate) fn allows(&self, rule: &str, line: usize) -> bool {
        let mut found = false;
        for allowance in &self.allowances {
            if allowance.line == line && allowance.rule == rule {
                allowance.used.set(true);
                found = true;
            }
        }
        found
    }
}

/// Whether a path alone says that only tests see the file.
fn is_of_tests(path: &str) -> bool {
    path.starts_with("tests/")
        || path.contains("/tests/")
        || path.ends_with("/tests.rs")
        || path.starts_with("benches/")
        || path.contains("/benches/")
}

fn allowances(tokens: &[Token], comments: &[String]) -> Vec<Allowance> {
    let mut found = Vec::new();
    for (written, comment) in comments.iter().enumerate() {
        let text = comment.trim().trim_start_matches('/').trim_start();
        let Some(text) = text.strip_prefix("tidy: allow ") else {
            continue;
        };
        let (rule, reason) = text.split_once(':').unwrap_or((text, ""));
        let next = tokens.iter().find(|token| token.line >= written);
        let line = next.map_or(written, |token| token.line);
        found.push(Allowance {
            rule: rule.trim().to_owned(),
            reason: reason.trim().to_owned(),
            written,
            line,
            used: Cell::new(false),
        });
    }
    found
}

pub(super) fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_comments_and_strings_are_separated() {
        let source = Source::new(
            "a.rs",
            "/// doc\nf(\"é // x\ny\"); // why\n/* z */ a::b / c",
        );
        let code = String::from_iter(source.tokens.iter().map(|it| it.text.as_str()));
        assert_eq!(code, "f();a::b/c");
        let comments = Vec::from_iter(source.comments.iter().map(|it| it.trim()));
        assert_eq!(comments, ["/// doc", "", "// why", "/* z */"]);
    }

    #[test]
    fn unbalanced_brackets_are_an_error_with_a_position() {
        let error = Source::parse("a.rs", "\nuse a::{b; c").unwrap_err();
        assert!(error.to_string().starts_with("a.rs:2: "), "{error}");
    }

    #[test]
    fn an_allowance_is_for_its_line_or_the_next_of_code() {
        let text = "// tidy: allow sleep: the clock\n// is real.\nnap();\nx(); // tidy: allow y\n";
        let source = Source::new("a.rs", text);
        assert!(source.allows("sleep", 2));
        assert!(!source.allows("sleep", 3));
        assert!(source.allows("y", 3));
        assert_eq!(source.allowances[0].reason, "the clock");
        assert_eq!(source.allowances[1].reason, "");
    }

    #[test]
    fn test_code_is_known_by_path_and_by_attribute() {
        let text = "fn a() {}\n#[cfg(test)]\nmod tests {\n    fn b() {}\n}\nfn c() {}";
        let source = Source::new("x/src/lib.rs", text);
        assert_eq!(source.tests, [false, true, true, true, true, false]);
        assert!(Source::new("tests/sim/src/lib.rs", "fn a() {}").tests[0]);
        assert!(Source::new("x/src/queue/tests.rs", "fn a() {}").tests[0]);
    }
}
