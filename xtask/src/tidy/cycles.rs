//! Rejects dependency cycles between the directories of a package. Modules in a cycle can only be
//! understood, changed and moved together.

use std::collections::BTreeMap;

use super::Finding;
use super::source::Source;
use super::tokens;

/// The packages that it holds for.
const PACKAGES: &[&str] = &[
    "broker/core/src/",
    "broker/runtime/src/",
    "cluster/core/src/",
];

/// For each folder or file at the top of a package the others that it uses, each with a place.
type Uses<'a> = BTreeMap<String, BTreeMap<String, (&'a Source, usize)>>;

/// Finds a use that closes a circle, one for each circle.
pub(super) fn check(sources: &[Source], findings: &mut Vec<Finding>) {
    for package in PACKAGES {
        let uses = uses(sources, package);
        let mut done: Vec<&str> = Vec::new();
        for (user, used) in &uses {
            for (other, (source, line)) in used {
                let known = done.contains(&user.as_str()) || done.contains(&other.as_str());
                if known || !reaches(&uses, other, user) {
                    continue;
                }
                let with = |it: &&String| reaches(&uses, it, user) && reaches(&uses, user, it);
                done.extend(uses.keys().filter(with).map(String::as_str));
                let text = format!("`{user}` and `{other}` use each other");
                findings.push(Finding::new(source, *line, "circle", text));
            }
        }
    }
}

fn uses<'a>(sources: &'a [Source], package: &str) -> Uses<'a> {
    let mut uses = Uses::new();
    for source in sources {
        let Some(path) = source.path.strip_prefix(package) else {
            continue;
        };
        let mut module: Vec<&str> = path.trim_end_matches(".rs").split('/').collect();
        if module.last() == Some(&"mod") {
            module.pop();
        }
        let top = module[0];
        if ["lib", "main"].contains(&top) {
            continue;
        }
        let own = uses.entry(top.to_owned()).or_default();
        for path in tokens::paths(&source.tokens) {
            let supers = path.segments.iter().take_while(|it| *it == "super").count();
            let used = match path.segments.first().map(String::as_str) {
                Some("crate") => path.segments.get(1),
                Some("super") if supers == module.len() => path.segments.get(supers),
                _ => None,
            };
            if let Some(used) = used.filter(|used| *used != top && !source.tests[path.line]) {
                own.entry(used.clone()).or_insert((source, path.line));
            }
        }
    }
    uses
}

/// Whether `from` uses `to`, directly or not.
fn reaches(uses: &Uses<'_>, from: &str, to: &str) -> bool {
    let (mut seen, mut next) = (vec![from], vec![from]);
    while let Some(at) = next.pop() {
        for used in uses.get(at).into_iter().flat_map(BTreeMap::keys) {
            if used == to {
                return true;
            }
            if !seen.contains(&used.as_str()) {
                seen.push(used);
                next.push(used);
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Vec<String> {
        let sources = files.iter().map(|(path, text)| Source::new(path, text));
        let sources: Vec<Source> = sources.collect();
        let mut findings = Vec::new();
        check(&sources, &mut findings);
        findings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn folders_that_use_each_other_are_found() {
        let queue = ("broker/core/src/queue/mod.rs", "use crate::shard::Shard;");
        let shard = ("broker/core/src/shard.rs", "\nuse super::log::{self, Log};");
        let log = ("broker/core/src/log/deep/a.rs", "use crate::queue::Queue;");
        let inner = ("broker/core/src/log/mod.rs", "use super::log::deep::A;");
        assert_eq!(found(&[queue, shard, inner]), Vec::<String>::new());
        assert_eq!(
            found(&[queue, shard, log]),
            ["broker/core/src/log/deep/a.rs:1: [circle] `log` and `queue` use each other"]
        );
    }

    #[test]
    fn tests_may_use_anything() {
        let queue = ("broker/core/src/queue.rs", "use crate::shard::Shard;");
        let text = "#[cfg(test)]\nmod tests {\n    use crate::queue::Queue;\n}\n";
        assert_eq!(
            found(&[queue, ("broker/core/src/shard.rs", text)]),
            Vec::<String>::new()
        );
    }
}
