//! Checks Markdown pages: links, anchors and source paths must exist, and the compatibility page
//! may use only its three states.

use std::collections::BTreeMap;

use super::Finding;

const COMPATIBILITY: &str = "docs/reference/compatibility.md";
const STATES: &[&str] = &["supported", "accepted", "refused"];

/// Checks `pages`, which maps paths to texts. `files` lists every file of the repository.
pub(super) fn check(pages: &BTreeMap<&str, String>, files: &[String], findings: &mut Vec<Finding>) {
    // With a slash at both ends, a substring search matches whole path components.
    let files = Vec::from_iter(files.iter().map(|file| format!("/{file}/")));
    for (path, text) in pages {
        let mut report = |line, rule, text| {
            let path = (*path).to_owned();
            findings.push(Finding {
                path,
                line,
                rule,
                text,
            });
        };
        for (line, content) in prose(text) {
            for link in links(content) {
                let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = resolved(path, target);
                let lacks_anchor = |page: &String| !anchors(page).any(|it| it == anchor);
                if !is_at_root(&files, &target) {
                    report(line, "link", format!("`{link}` does not exist"));
                } else if !anchor.is_empty() && pages.get(&*target).is_some_and(lacks_anchor) {
                    report(line, "link", format!("`{link}` matches no heading"));
                }
            }
            for code in content.split('`').skip(1).step_by(2) {
                if is_missing_source(&files, code) {
                    report(line, "source-path", format!("`{code}` does not exist"));
                }
            }
        }
        if *path == COMPATIBILITY {
            for (line, state) in unknown_states(text) {
                let text = format!("`{state}` is not one of {}", STATES.join(", "));
                report(line, "compatibility", text);
            }
        }
    }
}

/// The numbered lines outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code = false;
    text.lines().enumerate().filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// The targets of a line's links, except for external ones.
fn links(line: &str) -> impl Iterator<Item = &str> {
    let targets = line
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains(':'))
}

/// The anchors that GitHub derives from a page's headings.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    let headings = prose(text).filter_map(|(_, line)| line.strip_prefix('#'));
    headings.map(|heading| {
        let mut anchor = heading
            .trim_start_matches('#')
            .trim()
            .to_lowercase()
            .replace(' ', "-");
        anchor.retain(|it| it.is_alphanumeric() || "-_".contains(it));
        anchor
    })
}

/// Converts a link on the page at `path` to a path from the repository's root.
fn resolved(path: &str, target: &str) -> String {
    let mut parts = Vec::from_iter(path.split('/'));
    if !target.is_empty() {
        parts.pop();
    }
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => drop(parts.pop()),
            other => parts.push(other),
        }
    }
    parts.join("/")
}

fn is_at_root(files: &[String], path: &str) -> bool {
    let path = format!("/{path}/");
    files.iter().any(|file| file.starts_with(&path))
}

/// Whether a code span looks like a source path but matches no file or directory. A path may omit
/// its leading directories. Absolute paths and placeholders such as `DATA/` are not source paths.
fn is_missing_source(files: &[String], code: &str) -> bool {
    let is_plain = code.starts_with(|it: char| it.is_ascii_lowercase())
        && code
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it));
    let is_path = code.ends_with('/')
        || matches!(code.rsplit_once('.'), Some((_, "rs" | "proto" | "md")))
        || code
            .split_once('/')
            .is_some_and(|(first, _)| is_at_root(files, first));
    let path = format!("/{}/", code.trim_end_matches('/'));
    is_plain && is_path && !files.iter().any(|file| file.contains(&path))
}

/// The numbered cells of `state` columns that do not begin with a known state.
fn unknown_states(text: &str) -> Vec<(usize, &str)> {
    let mut unknown = Vec::new();
    let mut column = None;
    for (line, content) in text.lines().enumerate() {
        if !content.starts_with('|') {
            column = None;
            continue;
        }
        let mut cells = content.split('|').map(str::trim);
        let Some(column) = column else {
            column = cells.position(|cell| cell == "state");
            continue;
        };
        let state = cells.nth(column).unwrap_or_default();
        let word = state.split(' ').next().unwrap_or_default();
        if !state.starts_with("--") && !STATES.contains(&word) {
            unknown.push((line, state));
        }
    }
    unknown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(path: &str, text: &str) -> Vec<String> {
        let readme = "# Two `words` (0.1)\n```sh\n# comment\n```\n";
        let pages = BTreeMap::from([("README.md", readme.to_owned()), (path, text.to_owned())]);
        let files = ["README.md", "core/src/log/mod.rs", path].map(str::to_owned);
        let mut findings = Vec::new();
        check(&pages, &files, &mut findings);
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn existing_links_and_paths_pass() {
        let text = "## Here\n[a](../README.md#two-words-01) [b](../core/) [c](https://x.y) \
                    [d](#here)\n```\n[x](y)\n```\n`log/mod.rs` `core/src` `log/` `DATA/tls/` `a/b`";
        assert_eq!(findings("docs/b.md", text), [""; 0]);
    }

    #[test]
    fn missing_links_anchors_and_paths_are_reported() {
        let found = findings("docs/b.md", "fine\n[gone](gone.md)");
        assert_eq!(found, ["docs/b.md:2: [link] `gone.md` does not exist"]);
        for text in [
            "[a](#gone)",
            "[a](../README.md#comment)",
            "[a](../../README.md)",
            "`og/mod.rs`",
            "`core/limits.toml`",
            "`gone/`",
        ] {
            assert_eq!(findings("docs/b.md", text).len(), 1, "{text}");
        }
    }

    #[test]
    fn unknown_state_is_reported_only_on_the_compatibility_page() {
        let table = |state: &str| {
            format!("| what | state |\n|---|---|\n| x | {state} |\n\n| other |\n|---|\n| free |\n")
        };
        for good in ["supported", "refused", "accepted", "supported in part"] {
            assert_eq!(findings(COMPATIBILITY, &table(good)), [""; 0]);
        }
        assert_eq!(findings(COMPATIBILITY, &table("ignored")).len(), 1);
        assert_eq!(findings("docs/a.md", &table("ignored")), [""; 0]);
    }
}
