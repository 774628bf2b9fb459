//! Estimates the cost of a pattern from its syntax tree, without compiling it.
//!
//! The libraries limit the size of each automaton, but not the number of automata in a pattern or
//! the work on Unicode classes. The unit is bytes of memory. Work that only takes time is charged
//! as the memory that could be compiled in that time.
//!
//! Invariant: the estimate depends only on the pattern's text, so all nodes agree on it.

use fancy_regex::{Assertion, Expr, LookAround};

use crate::definitions::limits::{PATTERN_COST_MAX, STORED_PATTERN_COST_MAX};

const PATTERN_BYTES: u64 = 4 << 10;
/// The extra cost of a pattern that needs backtracking.
const BACKTRACKING_BYTES: u64 = 32 << 10;
/// The cost of one state of an automaton, in both search directions.
const STATE_BYTES: u64 = 96;
/// The cost of each part of a backtracking pattern that may get its own automaton.
const PART_BYTES: u64 = 8 << 10;
/// The number of automaton states that decode one UTF-8 character, and the number of a class such
/// as `\w` in Unicode.
const UTF8_STATES: u64 = 10;
const UNICODE_CLASS_STATES: u64 = 400;
/// The cost of case-folding a class, which visits every code point in it.
const CASE_FOLDING_BYTES: u64 = 256 << 10;
/// The cost of a pattern that only the linear-time engine can parse. It has one automaton of
/// limited size.
const UNPARSED_BYTES: u64 = 1 << 20;
/// The number of times that the library expands a group inside itself.
const RECURSION_MAX: usize = 19;
/// The maximum depth of the expanded tree, which protects the stack.
const DEPTH_MAX: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(super) struct Estimate {
    pub(super) bytes: u64,
    /// Whether the pattern may need Unicode mode, and was therefore estimated for that mode.
    pub(super) covers_unicode: bool,
}

impl Estimate {
    pub(super) fn of(source: &str) -> Self {
        let for_bytes = Expr::parse_tree_with_flags(source, 0);
        let fits_bytes = for_bytes
            .as_ref()
            .is_ok_and(|tree| !tree.expr.has_descendant_or_self(is_non_ascii_class));
        let covers_unicode = !fits_bytes
            || count_escapes(source, "pPuU") > 0
            || source.contains(r"\x{")
            || has_flag(source, 'u');
        let of_tree = match for_bytes.or_else(|_| Expr::parse_tree(source)) {
            Ok(tree) => Walk::cost(&tree.expr, covers_unicode),
            Err(_) => UNPARSED_BYTES,
        };
        // The linear-time engine has its own parser, so its classes are counted in the text.
        let of_classes = match covers_unicode {
            true => unicode_class_cost(source, has_flag(source, 'i')),
            false => 0,
        };
        let bytes = PATTERN_BYTES + of_tree.max(of_classes).min(STORED_PATTERN_COST_MAX);
        Self {
            bytes,
            covers_unicode,
        }
    }
}

/// A walk through the tree that expands references to groups, as the compiler does.
#[derive(Default)]
struct Walk<'a> {
    /// The whole pattern, followed by the capture groups in their order.
    groups: Vec<&'a Expr>,
    expanding: Vec<usize>,
    is_unicode: bool,
    backtracks: bool,
    states: u64,
    other_bytes: u64,
}

/// The position of an expression in the expanded tree.
#[derive(Clone, Copy, Default)]
struct Nesting {
    depth: usize,
    /// Whether a repetition encloses the expression, within the innermost look-around that
    /// `rescans` counts.
    is_repeated: bool,
    /// The number of enclosing look-arounds that repeat without using up backtracking steps.
    rescans: usize,
}

impl<'a> Walk<'a> {
    fn cost(root: &'a Expr, is_unicode: bool) -> u64 {
        let mut walk = Self {
            groups: vec![root],
            is_unicode,
            backtracks: root.has_descendant_or_self(needs_backtracking),
            ..Self::default()
        };
        walk.collect_groups(root);
        walk.visit(root, 1, Nesting::default());
        walk.bytes()
    }

    fn collect_groups(&mut self, expr: &'a Expr) {
        if matches!(expr, Expr::Group(_)) {
            self.groups.push(expr);
        }
        expr.children_iter().for_each(|it| self.collect_groups(it));
    }

    fn bytes(&self) -> u64 {
        // The backtracking engine tracks four positions per capture group in each state.
        let (base, per_state) = match self.backtracks {
            true => (
                BACKTRACKING_BYTES,
                STATE_BYTES + 32 * self.groups.len() as u64,
            ),
            false => (0, STATE_BYTES),
        };
        let of_states = self.states.saturating_mul(per_state);
        of_states.saturating_add(base + self.other_bytes)
    }

    /// Adds an expression of which counted repetitions make this number of `copies`.
    fn visit(&mut self, expr: &Expr, mut copies: u64, mut nesting: Nesting) {
        nesting.depth += 1;
        if nesting.depth > DEPTH_MAX || self.bytes() > STORED_PATTERN_COST_MAX {
            self.states = u64::MAX;
            return;
        }
        let states = self.own_states(expr).saturating_mul(copies);
        self.states = self.states.saturating_add(states);
        if self.backtracks {
            self.other_bytes += part_cost(expr);
        }
        match *expr {
            Expr::Repeat { lo, hi, .. } => {
                let count = if hi == usize::MAX { lo } else { hi.max(lo) };
                copies = copies.saturating_mul(count.max(1) as u64);
                if hi > 1 {
                    nesting.is_repeated = true;
                    // A repetition inside a repeated look-around rescans the name, and each such
                    // level multiplies the matching time by the name's length. The limit on
                    // backtracking does not stop this, because no step has to fail.
                    self.other_bytes += match nesting.rescans {
                        0 => 0,
                        1 => PATTERN_COST_MAX,
                        _ => STORED_PATTERN_COST_MAX,
                    };
                }
            }
            Expr::LookAround(..) if nesting.is_repeated && !counts_as_one_backtrack(expr) => {
                nesting.is_repeated = false;
                nesting.rescans += 1;
            }
            Expr::Delegate { ref inner, casei } if self.is_unicode => {
                self.other_bytes += unicode_class_cost(inner, casei);
            }
            Expr::SubroutineCall(group) | Expr::Backref { group, .. } => {
                let recursion = self.expanding.iter().filter(|it| **it == group).count();
                if let Some(&target) = self.groups.get(group).filter(|_| recursion < RECURSION_MAX)
                {
                    self.expanding.push(group);
                    self.visit(target, copies, nesting);
                    self.expanding.pop();
                }
            }
            _ => {}
        }
        for child in expr.children_iter() {
            self.visit(child, copies, nesting);
        }
    }

    fn own_states(&self, expr: &Expr) -> u64 {
        match expr {
            Expr::Literal { val, .. } => val.len() as u64,
            Expr::Any { .. } if self.is_unicode => UTF8_STATES,
            Expr::Delegate { inner, .. } if self.is_unicode => {
                UTF8_STATES + inner.len() as u64 + large_classes(inner) * UNICODE_CLASS_STATES
            }
            Expr::Delegate { inner, .. } => 2 + inner.len() as u64 / 4,
            _ => 1,
        }
    }
}

/// Whether a look-around scans in linear time, and uses up a backtracking step whenever it holds.
fn counts_as_one_backtrack(expr: &Expr) -> bool {
    matches!(
        expr,
        Expr::LookAround(_, LookAround::LookAheadNeg | LookAround::LookBehindNeg)
    ) && !expr.has_descendant(needs_backtracking)
}

/// Outside of a class, a non-ASCII character is a sequence of bytes and needs no Unicode mode.
fn is_non_ascii_class(expr: &Expr) -> bool {
    matches!(expr, Expr::Delegate { inner, .. } if !inner.is_ascii())
}

fn needs_backtracking(expr: &Expr) -> bool {
    !matches!(
        expr,
        Expr::Empty
            | Expr::Any { .. }
            | Expr::Literal { .. }
            | Expr::Delegate { .. }
            | Expr::Concat(_)
            | Expr::Alt(_)
            | Expr::Group(_)
            | Expr::Repeat { .. }
            | Expr::Assertion(Assertion::StartText | Assertion::EndText)
    )
}

/// The share of an expression in the automata of a backtracking pattern.
fn part_cost(expr: &Expr) -> u64 {
    match expr {
        Expr::Literal { casei: false, .. } | Expr::Concat(_) => 0,
        Expr::Literal { .. } => PART_BYTES / 8,
        Expr::Any { .. } | Expr::Delegate { .. } | Expr::Assertion(_) => PART_BYTES / 4,
        _ => PART_BYTES,
    }
}

/// The cost of looking up and case-folding the Unicode classes in `text`.
fn unicode_class_cost(text: &str, ignores_case: bool) -> u64 {
    let large = large_classes(text);
    let is_wide = |end: &&str| {
        end.trim_start()
            .starts_with(|it| it >= '\u{1000}' || it == '\\' || it == '#')
    };
    let wide_ranges = text.split('-').skip(1).filter(is_wide).count() as u64;
    // Each enclosing bracket folds its content again, and a negation makes a small class large.
    let brackets = text.matches('[').count() as u64;
    let has_negation = text.trim_start_matches('^').contains('^');
    match ignores_case && (large + wide_ranges > 0 || has_negation) {
        true => (large + brackets) * CASE_FOLDING_BYTES,
        false => large * PART_BYTES,
    }
}

fn large_classes(text: &str) -> u64 {
    count_escapes(text, "pPwWdDS")
}

/// Counts the escape sequences that start with one of these letters.
fn count_escapes(text: &str, letters: &str) -> u64 {
    let (mut characters, mut count) = (text.chars(), 0);
    while characters.any(|it| it == '\\') {
        count += u64::from(characters.next().is_some_and(|it| letters.contains(it)));
    }
    count
}

/// Whether a group such as `(?i)` or `(?i:..)` may turn this flag on.
fn has_flag(text: &str, flag: char) -> bool {
    // With the flag `x`, white space and comments may follow the parenthesis.
    let opens_group = |at: usize| text[..at].ends_with(|it: char| it == '(' || it.is_whitespace());
    text.match_indices('?').any(|(at, _)| {
        let mut flags = text[at + 1..].chars().take_while(char::is_ascii_alphabetic);
        opens_group(at) && flags.any(|it| it == flag)
    })
}
