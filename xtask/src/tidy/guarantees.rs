//! Checks that each promise on the page of guarantees names a check that exists.
//!
//! A promise is a list item or a table row. Its checks follow the word `Check:`, or are in the last
//! column. A check is a test function, an invariant of the simulator or a broken build.

use super::Finding;
use super::source::Source;

pub(super) const PAGE: &str = "docs/reference/guarantees.md";
const WORDS_MAX: usize = 1_200;
const SIMULATOR: &str = "tests/sim/src/";

/// Reports promises without a check, unknown checks, and a page that is too long.
pub(super) fn check(page: &str, sources: &[Source], breaks: &[&str], findings: &mut Vec<Finding>) {
    let mut report = |line, text| {
        findings.push(Finding {
            path: PAGE.to_owned(),
            line,
            rule: "guarantees",
            text,
        });
    };
    let is_word = |it: &&str| it.contains(char::is_alphanumeric);
    let words = page.split_whitespace().filter(is_word).count();
    if words > WORDS_MAX {
        report(
            0,
            format!("the page has {words} words, but the limit is {WORDS_MAX}"),
        );
    }
    for (line, checks) in promises(page) {
        let names = Vec::from_iter(checks.split('`').skip(1).step_by(2));
        if names.is_empty() {
            report(line, "this promise names no check".to_owned());
        }
        for name in names {
            if !breaks.contains(&name) && !sources.iter().any(|it| defines(it, name)) {
                report(
                    line,
                    format!("`{name}` is no test, invariant or broken build"),
                );
            }
        }
    }
}

/// The first line of each promise, and the text that names its checks.
fn promises(page: &str) -> Vec<(usize, String)> {
    let lines = Vec::from_iter(page.lines());
    let is_ruler = |at: usize| lines.get(at).is_some_and(|it| it.starts_with("|--"));
    let mut found = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        if line.starts_with("- ") {
            let rest = lines[at + 1..].iter().take_while(|it| it.starts_with(' '));
            let item: String = std::iter::once(line).chain(rest).copied().collect();
            let checks = item.split_once("Check:").unwrap_or_default().1;
            found.push((at, checks.to_owned()));
        } else if line.starts_with('|') && !is_ruler(at) && !is_ruler(at + 1) {
            let checks = line.rsplit('|').nth(1).unwrap_or_default();
            found.push((at, checks.to_owned()));
        }
    }
    found
}

fn defines(source: &Source, name: &str) -> bool {
    let (function, invariant) = (format!("fn {name}("), format!("\"{name}\""));
    let is_invariant = source.path.starts_with(SIMULATOR) && !name.contains('_');
    let mut lines = source.lines.iter().zip(&source.tests);
    lines.any(|(line, is_test)| {
        *is_test && (line.contains(&function) || is_invariant && line.contains(&invariant))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_unknown_checks_are_reported() {
        let page = "- A `word`. Check: `a_test`,\n  `no_sync`.\n- B.\n- C. Check: `product`.\n\n\
                    | `what` | check |\n|---|---|\n| `D` | `fifo` |\n| E | `lifo` |\n";
        let sources = [
            Source::new("tests/faults/a.rs", "fn a_test() {}"),
            Source::new("tests/sim/src/b.rs", "const A: &str = \"fifo\";"),
            Source::new("broker/core/src/c.rs", "fn product() {}"),
        ];
        let mut findings = Vec::new();
        check(page, &sources, &["no_sync"], &mut findings);
        assert_eq!(Vec::from_iter(findings.iter().map(|it| it.line)), [2, 3, 8]);

        findings.clear();
        check(&"word ".repeat(WORDS_MAX + 1), &[], &[], &mut findings);
        assert!(findings[0].text.contains("1201 words"), "{findings:?}");
    }
}
