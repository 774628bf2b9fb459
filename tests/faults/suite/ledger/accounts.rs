//! The pure accounting of the ledger test. It compares a publisher's confirms with the messages
//! that arrived, and lists everything that the manual does not explain.
//!
//! Invariant: each message is published once, under its own number. Every further copy was
//! therefore created by a broker.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

/// The number of ranges that a finding prints.
const PRINTED_RANGES_MAX: usize = 20;

/// The body of a message. All of it depends on the flow and the number, so corruption is noticed.
pub(super) fn body(flow: &str, number: u64) -> Vec<u8> {
    let repetitions = match number % 97 {
        96 => 1_000,
        rest => 1 + rest % 7,
    };
    let text = format!("{flow}:{number};").repeat(repetitions as usize);
    text.into_bytes()
}

/// Returns `None` unless [`body`] has created these bytes for this flow.
pub(super) fn number_in(flow: &str, bytes: &[u8]) -> Option<u64> {
    let (first, _) = str::from_utf8(bytes).ok()?.split_once(';')?;
    let number = first.strip_prefix(flow)?.strip_prefix(':')?.parse().ok()?;
    (body(flow, number) == bytes).then_some(number)
}

/// The record of one flow's publisher.
#[derive(Default)]
pub(super) struct Published {
    /// The latest batch. No earlier message still waits for its confirm.
    pub(super) batch: Range<u64>,
    pub(super) confirmed: BTreeSet<u64>,
    pub(super) refused: u64,
}

impl Published {
    /// The number of the next message.
    pub(super) fn end(&self) -> u64 {
        self.batch.end
    }

    pub(super) fn begin_batch(&mut self, messages: u64) -> Range<u64> {
        self.batch = self.end()..self.end() + messages;
        self.batch.clone()
    }

    pub(super) fn answer(&mut self, number: u64, is_confirmed: bool) {
        if is_confirmed {
            self.confirmed.insert(number);
        } else {
            self.refused += 1;
        }
    }
}

/// Discards that the user has configured.
#[derive(Clone, Copy)]
pub(super) struct Discard {
    /// The label of `warren_messages_discarded_total`.
    pub(super) reason: &'static str,
    /// Whether the configuration allows the broker to discard the message with this number.
    pub(super) applies: fn(u64) -> bool,
}

/// Duplicates that the manual allows for some messages.
#[derive(Clone, Debug)]
pub(super) struct Allowance {
    pub(super) numbers: Range<u64>,
    /// Further copies of each message.
    pub(super) each: u64,
    /// Further copies that the messages share, in addition to `each`.
    pub(super) shared: u64,
    /// Whether a copy may arrive after a later message of its group. Planned operations do not
    /// allow that, because workers finish before their connections are closed.
    pub(super) may_be_late: bool,
}

/// Maps the number of a message to its ordered group.
pub(super) type GroupOf = fn(u64) -> u64;

/// The record of one outlet, at which each confirmed message must arrive once.
#[derive(Default)]
pub(super) struct Account {
    pub(super) discard: Option<Discard>,
    copies: BTreeMap<u64, u64>,
    corrupt: Vec<String>,
    group_of: Option<GroupOf>,
    /// With ordered groups, the messages in the order of arrival, and whether each is a repetition.
    arrivals: Vec<(u64, bool)>,
    /// The discards that the broker counted while only these messages were published. The metric
    /// is inexact around a leader change, so other messages may be discarded without a count.
    counted: Vec<(Range<u64>, u64)>,
    /// Messages that a restored backup need not contain.
    written_off: Vec<Range<u64>>,
    /// Ordered by the end of their range.
    allowances: Vec<Allowance>,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Finding {
    Missing(Vec<u64>),
    /// These messages may be discarded, but more of them are missing than the broker has counted.
    Uncounted {
        numbers: Vec<u64>,
        counted: u64,
    },
    /// Messages with more copies than allowed, and the sum of the excess copies.
    Multiplied {
        numbers: Vec<u64>,
        excess: u64,
    },
    NeverPublished(Vec<u64>),
    /// Messages that arrived after a later message of their ordered group.
    Overtaken(Vec<u64>),
    /// The beginnings of bodies that no publisher of the flow has created.
    Corrupt(Vec<String>),
}

impl Account {
    pub(super) fn new(discard: Option<Discard>, group_of: Option<GroupOf>) -> Self {
        Self {
            discard,
            group_of,
            ..Self::default()
        }
    }

    pub(super) fn receive(&mut self, number: u64) {
        if self.group_of.is_some() {
            self.arrivals
                .push((number, self.copies.contains_key(&number)));
        }
        *self.copies.entry(number).or_default() += 1;
    }

    pub(super) fn receive_corrupt(&mut self, bytes: &[u8]) {
        let start = &bytes[..bytes.len().min(40)];
        self.corrupt.push(start.escape_ascii().to_string());
    }

    /// Forgets the arrivals, because a stream will be read again from its first message.
    pub(super) fn rewind(&mut self) {
        self.copies.clear();
    }

    /// Replaces the count for these messages. `None` means that the count is unreliable.
    pub(super) fn set_counted(&mut self, numbers: Range<u64>, discards: Option<u64>) {
        self.counted.retain(|it| it.0 != numbers);
        self.counted.extend(discards.map(|count| (numbers, count)));
    }

    pub(super) fn write_off(&mut self, numbers: Range<u64>) {
        self.written_off.push(numbers);
    }

    pub(super) fn allow(&mut self, allowance: Allowance) {
        self.allowances.push(allowance);
        self.allowances.sort_by_key(|it| it.numbers.end);
    }

    /// The number of different messages that have arrived.
    pub(super) fn arrived(&self) -> u64 {
        self.copies.len() as u64
    }

    pub(super) fn duplicates(&self) -> u64 {
        self.copies.values().sum::<u64>() - self.arrived()
    }

    /// The findings that can disappear when more messages arrive.
    pub(super) fn shortfalls(&self, published: &Published) -> Vec<Finding> {
        let absent = published.confirmed.iter().copied().filter(|number| {
            !self.copies.contains_key(number)
                && !self.written_off.iter().any(|it| it.contains(number))
        });
        let (discarded, missing): (Vec<_>, Vec<_>) =
            absent.partition(|&number| self.discard.is_some_and(|it| (it.applies)(number)));
        let mut findings = Vec::new();
        if !missing.is_empty() {
            findings.push(Finding::Missing(missing));
        }
        for &(ref range, counted) in &self.counted {
            let numbers = Vec::from_iter(discarded.iter().copied().filter(|it| range.contains(it)));
            if numbers.len() as u64 > counted {
                findings.push(Finding::Uncounted { numbers, counted });
            }
        }
        findings
    }

    /// The findings about messages that should not have arrived.
    pub(super) fn surpluses(&self, published: &Published) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.multiplied());
        findings.extend(self.overtaken(published));
        let unknown = Vec::from_iter(self.copies.range(published.end()..).map(|it| *it.0));
        if !unknown.is_empty() {
            findings.push(Finding::NeverPublished(unknown));
        }
        if !self.corrupt.is_empty() {
            findings.push(Finding::Corrupt(self.corrupt.clone()));
        }
        findings
    }

    /// An unconfirmed message has no order, because it can reach its queue after a later one.
    fn overtaken(&self, published: &Published) -> Option<Finding> {
        let group_of = self.group_of?;
        let mut highest = BTreeMap::<u64, u64>::new();
        let mut numbers = Vec::new();
        for &(number, is_repeated) in &self.arrivals {
            let excuses = |it: &Allowance| it.may_be_late && it.numbers.contains(&number);
            let is_excused = is_repeated && self.allowances.iter().any(excuses);
            if published.confirmed.contains(&number) && !is_excused {
                let highest = highest.entry(group_of(number)).or_default();
                match number < *highest {
                    true => numbers.push(number),
                    false => *highest = number,
                }
            }
        }
        numbers.sort_unstable();
        (!numbers.is_empty()).then_some(Finding::Overtaken(numbers))
    }

    fn multiplied(&self) -> Option<Finding> {
        let (mut left, mut numbers, mut excess) = (self.allowances.clone(), Vec::new(), 0);
        for (number, copies) in &self.copies {
            let applies = |it: &Allowance| it.numbers.contains(number);
            let each: u64 = left.iter().filter(|it| applies(it)).map(|it| it.each).sum();
            let mut extra = (copies - 1).saturating_sub(each);
            // The allowance that ends first is used first, because later messages cannot use it.
            for allowance in left.iter_mut().filter(|it| applies(it)) {
                let used = extra.min(allowance.shared);
                allowance.shared -= used;
                extra -= used;
            }
            if extra > 0 {
                numbers.push(*number);
                excess += extra;
            }
        }
        (excess > 0).then_some(Finding::Multiplied { numbers, excess })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(numbers) => write!(f, "confirmed but missing: {}", list(numbers)),
            Self::Uncounted { numbers, counted } => {
                write!(f, "{counted} discards counted for {}", list(numbers))
            }
            Self::Multiplied { numbers, excess } => {
                write!(f, "{excess} copies beyond the bound of {}", list(numbers))
            }
            Self::NeverPublished(numbers) => write!(f, "never published: {}", list(numbers)),
            Self::Overtaken(numbers) => write!(f, "overtaken in their group: {}", list(numbers)),
            Self::Corrupt(bodies) => write!(f, "corrupt or foreign bodies: {bodies:?}"),
        }
    }
}

/// Prints ascending numbers as in `4 messages (1-3, 7)`.
fn list(numbers: &[u64]) -> String {
    let runs = numbers.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    let mut runs = Vec::from_iter(runs);
    if runs.len() > PRINTED_RANGES_MAX {
        runs.splice(PRINTED_RANGES_MAX.., ["...".to_owned()]);
    }
    format!("{} messages ({})", numbers.len(), runs.join(", "))
}
