//! `cargo xtask bench --check`: counts the instructions and allocations of the hot paths with
//! callgrind, and fails if a count exceeds its committed limit by more than `GROWTH_MAX`.
//!
//! Counts do not depend on machine load. They depend on the compiler, which is pinned, and slightly
//! on the CPU model.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use xtask_call::Call;

use crate::ci::{OPTIMISED, build_with};
use crate::unavailable::require;
use crate::workspace::Workspace;

const PACKAGE: &str = "warren-benches";
const PROGRAM: &str = "warren-counts";
const LIMITS: &str = "benches/limits.toml";
const ROUNDS: u32 = 200;
/// Messages per round. It must equal the batch size of the benchmarks.
const BATCH: u32 = 64;
/// The fraction by which a count may exceed its limit.
const GROWTH_MAX: f64 = 0.05;

/// The name of each hot path, and the function that contains the whole path.
const PATHS: &[(&str, &str)] = &[
    ("decode publish", "wire::decode"),
    ("encode delivery", "wire::deliveries"),
    ("route: topic, 100k bindings", "definitions::route"),
    ("route: cached", "definitions::route_cached"),
    ("shard: enqueue", "queues::Queues::enqueue"),
    ("shard: deliver", "queues::Queues::deliver"),
    ("shard: settle", "queues::Queues::settle"),
    ("node: publish", "single_node::SingleNode::publish"),
    ("node: lane", "single_node::SingleNode::step"),
    ("node: deliver", "single_node::SingleNode::deliver"),
    ("node: confirm", "single_node::SingleNode::confirm"),
    ("replicated: leader's lane", "cluster::Cluster::step_leader"),
    (
        "replicated: followers' lanes",
        "cluster::Cluster::step_follower",
    ),
];

/// The number of users in `benches/src/users.rs`.
const USERS: f64 = 2048.0;
/// The paths that run once per user. Their allocations are counted too.
const USER_PATHS: &[(&str, &str)] = &[
    ("users: arrival", "users::Users::arrive"),
    ("users: broadcast", "users::Users::broadcast"),
    ("users: message", "users::Users::message"),
];
/// Callgrind appends all callers to the names of these functions, each after an apostrophe.
const ALLOCATORS: [&str; 3] = ["malloc", "calloc", "realloc"];

/// A function's calls, and its instructions including those of its callees.
#[derive(Default)]
struct Cost {
    instructions: u64,
    calls: u64,
}

/// Instructions or allocations per message or user, by hot path.
type Counts = BTreeMap<String, f64>;

/// Compares the counts with the limits. With `write`, it stores the counts as the new limits
/// instead.
///
/// # Errors
/// If a count exceeds its limit, or the counts and the limits name different paths.
pub(crate) fn check(write: bool) -> Result<()> {
    let workspace = Workspace::load()?;
    let counts = count(&workspace)?;
    let file = workspace.root.join(LIMITS);
    if write {
        let text = toml::to_string(&counts).context("cannot encode the counts")?;
        let text = format!(
            "# Instructions or allocations per message or user, with profile `{OPTIMISED}`.\n\
             # `cargo xtask bench --check` fails if one grows by more than {:.0} %.\n\
             # With `--write`, it stores the current counts.\n\n\
             {text}",
            GROWTH_MAX * 100.0
        );
        std::fs::write(&file, text).with_context(|| format!("cannot write {LIMITS}"))?;
        println!("wrote the current counts to {LIMITS}");
        return Ok(());
    }
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {LIMITS}"))?;
    let limits: Counts = toml::from_str(&text).with_context(|| format!("cannot parse {LIMITS}"))?;
    let (table, grown) = compare(&counts, &limits)?;
    println!("{table}");
    if !grown.is_empty() {
        bail!(
            "these paths cost more than {LIMITS} allows: {}. Find the cause, or \
             accept the cost with `cargo xtask bench --check --write`",
            grown.join(", ")
        );
    }
    Ok(())
}

fn count(workspace: &Workspace) -> Result<Counts> {
    require("valgrind")?;
    // An incremental build inlines other functions, which changes counts by more than is allowed.
    build_with(OPTIMISED, PROGRAM)
        .env("CARGO_INCREMENTAL", "0")
        .run()?;
    let out = workspace.target.join("callgrind.out");
    let binary = workspace.binary(OPTIMISED, PROGRAM);
    Call::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--dump-line=no"])
        .args(ALLOCATORS.map(|name| format!("--separate-callers100={name}")))
        .arg(format!("--callgrind-out-file={}", out.display()))
        .args([binary.to_string_lossy(), ROUNDS.to_string().into()])
        .run()
        .with_context(|| format!("counting instructions of {PACKAGE} needs valgrind"))?;
    read(&out)
}

fn read(out: &Path) -> Result<Counts> {
    let text = std::fs::read_to_string(out);
    let text = text.with_context(|| format!("cannot read {}", out.display()))?;
    let functions = inclusive(&text)?;
    let messages = f64::from(ROUNDS * BATCH);
    let instructions = |function: &str| {
        let function = format!("warren_benches::{function}");
        let count = functions.get(&function).map(|it| it.instructions as f64);
        count.with_context(|| format!("{function} was not called, or is inlined"))
    };
    let mut counts = Counts::new();
    for (name, function) in PATHS {
        counts.insert(
            (*name).to_owned(),
            (instructions(function)? / messages).round(),
        );
    }
    for (name, function) in USER_PATHS {
        counts.insert(
            (*name).to_owned(),
            (instructions(function)? / USERS).round(),
        );
        let total = allocations(&functions, function);
        ensure!(total > 0, "callgrind found no allocation in {function}");
        let tenths = (10.0 * total as f64 / USERS).round();
        counts.insert(format!("{name}, allocations"), tenths / 10.0);
    }
    Ok(counts)
}

/// The allocations of a function and its callees.
fn allocations(functions: &BTreeMap<String, Cost>, function: &str) -> u64 {
    let within = functions.iter().filter(|(name, _)| {
        let split = name.split_once('\'');
        split.is_some_and(|(callee, callers)| {
            ALLOCATORS.contains(&callee) && callers.contains(function)
        })
    });
    within.map(|(_, cost)| cost.calls).sum()
}

/// Parses callgrind's output. The line `fn=(id) name` begins a function, and `cfn=` names a callee.
/// `calls=` has the number of those calls, and the next line their cost.
fn inclusive(text: &str) -> Result<BTreeMap<String, Cost>> {
    let mut names: BTreeMap<&str, String> = BTreeMap::new();
    let mut costs: BTreeMap<String, Cost> = BTreeMap::new();
    let mut current = None;
    let mut callee = None;
    for line in text.lines() {
        let named = line
            .strip_prefix("fn=")
            .or_else(|| line.strip_prefix("cfn="));
        if let Some(named) = named {
            let (id, name) = named.split_once(')').context("a function without an id")?;
            if !name.trim().is_empty() {
                names.insert(id, plain(name.trim()));
            }
            if line.starts_with("fn=") {
                current = names.get(id).cloned();
            } else {
                callee = names.get(id).cloned();
            }
        } else if let Some((calls, callee)) = line.strip_prefix("calls=").zip(callee.as_ref()) {
            let calls = calls.split(' ').next().unwrap_or(calls).parse::<u64>();
            costs.entry(callee.clone()).or_default().calls += calls.context("invalid `calls=`")?;
        } else if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first)) {
            let cost = line.split_whitespace().nth(1).map(str::parse::<u64>);
            if let (Some(Ok(cost)), Some(function)) = (cost, &current) {
                costs.entry(function.clone()).or_default().instructions += cost;
            }
        }
    }
    ensure!(!costs.is_empty(), "callgrind counted nothing");
    Ok(costs)
}

/// Removes brackets and hashes: `<a::B>::c` and `a::B::c::h0123456789abcdef` become `a::B::c`.
fn plain(name: &str) -> String {
    let name = match name.rsplit_once("::h") {
        Some((front, hash)) if hash.len() == 16 => front,
        _ => name,
    };
    name.replace(['<', '>'], "")
}

/// Returns a table of all paths, and a list of the paths that exceed their limit.
fn compare(counts: &Counts, limits: &Counts) -> Result<(String, Vec<String>)> {
    let same = counts.keys().eq(limits.keys());
    ensure!(
        same,
        "{LIMITS} lists different paths; run `cargo xtask bench --check --write`"
    );
    let mut table = format!(
        "{:<30} {:>9} {:>9} {:>8}\n",
        "per message or user", "counted", "limit", ""
    );
    let mut grown = Vec::new();
    for (name, count) in counts {
        let limit = limits[name];
        let growth = count / limit - 1.0;
        table += &format!(
            "{name:<30} {count:>9} {limit:>9} {:>+7.1} %\n",
            growth * 100.0
        );
        if *count > limit * (1.0 + GROWTH_MAX) {
            grown.push(format!("{name} ({:+.1} %)", growth * 100.0));
        }
    }
    Ok((table, grown))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_of_a_function_includes_its_callees() {
        let text = "events: Ir\n\nfn=(1) <warren_benches::wire>::decode\n0 100\n\
                    cfn=(2) core::str::len::h0123456789abcdef\ncalls=4 0\n0 40\n\n\
                    fn=(2)\n0 40\n\nfn=(1)\n0 7\n";
        let costs = inclusive(text).unwrap();
        assert_eq!(costs["warren_benches::wire::decode"].instructions, 147);
        assert_eq!(costs["core::str::len"].instructions, 40);
        assert!(inclusive("events: Ir\n").is_err());
    }

    #[test]
    fn allocations_count_towards_each_of_their_callers() {
        let text = "fn=(1) grow\ncfn=(2) malloc'grow'first\ncalls=4 0\n0 40\n\
                    cfn=(3) realloc'grow'second\ncalls=3 0\n0 30\n";
        let costs = inclusive(text).unwrap();
        let counts = ["first", "second", "grow"].map(|it| allocations(&costs, it));
        assert_eq!(counts, [4, 3, 7]);
    }

    #[test]
    fn growth_of_more_than_five_percent_is_reported() {
        let of = |a: f64, b: f64| Counts::from([("a".to_owned(), a), ("b".to_owned(), b)]);
        let (_, grown) = compare(&of(105.0, 50.0), &of(100.0, 100.0)).unwrap();
        assert!(grown.is_empty());
        let (table, grown) = compare(&of(106.0, 100.0), &of(100.0, 100.0)).unwrap();
        assert_eq!(grown, ["a (+6.0 %)"]);
        assert!(table.contains("+6.0 %"), "{table}");
        assert!(compare(&of(1.0, 1.0), &Counts::new()).is_err());
    }
}
