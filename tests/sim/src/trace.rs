//! The trace of a run: readable lines, and a hash that must be equal for equal seeds.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use crate::checker::MessageKey;

/// The number of bytes that are mixed into the hash at a time.
const WORD: usize = 8;

/// The trace of one run.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    step: u64,
    into: Into,
}

/// The destination of the trace's lines.
#[derive(Debug)]
enum Into {
    Nowhere,
    Output,
    Lines(Lines),
}

/// The last lines of a trace.
#[derive(Clone, Debug, Default)]
pub struct Lines(Arc<Mutex<VecDeque<String>>>);

/// The number of lines that [`Lines`] keeps.
const LINES_MAX: usize = 60;

impl Lines {
    fn push(&self, line: String) {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(line);
    }

    /// Prints the lines to standard output.
    pub fn print(&self) {
        let lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lines.iter().for_each(|line| println!("{line}"));
    }
}

impl Trace {
    /// Creates a trace that computes a hash, and also prints its lines if `prints` is set.
    #[must_use]
    pub fn new(prints: bool) -> Self {
        Self {
            hash: 0xcbf2_9ce4_8422_2325,
            step: 0,
            into: if prints { Into::Output } else { Into::Nowhere },
        }
    }

    /// A trace whose last lines are kept.
    #[must_use]
    pub fn into_lines(lines: Lines) -> Self {
        Self {
            into: Into::Lines(lines),
            ..Self::new(false)
        }
    }

    fn line(&self, text: impl FnOnce() -> String) {
        match &self.into {
            Into::Nowhere => {}
            Into::Output => println!("{:>6}  {}", self.step, text()),
            Into::Lines(lines) => lines.push(format!("{:>6}  {}", self.step, text())),
        }
    }

    /// Sets the step number of the following lines.
    pub fn at(&mut self, step: u64) {
        self.step = step;
        self.mix(step);
    }

    /// Records an event with its subject and a value, in the hash and as a line.
    pub fn note(&mut self, event: &'static str, subject: u64, value: u64) {
        self.bytes(event.as_bytes());
        self.mix(subject);
        self.mix(value);
        self.line(|| format!("{event} {subject}: {value}"));
    }

    /// Records an event of a message, in the hash and as a line.
    pub fn message(&mut self, event: &'static str, key: MessageKey) {
        self.bytes(event.as_bytes());
        self.mix(u64::from(key.queue) << 32 | u64::from(key.publisher));
        self.mix(key.seq);
        self.line(|| {
            let MessageKey {
                queue,
                publisher,
                seq,
            } = key;
            format!("{event} {publisher}.{seq} of queue {queue}")
        });
    }

    /// Records an event in the hash only.
    pub fn count(&mut self, subject: u64, value: u64) {
        self.mix(subject);
        self.mix(value);
    }

    pub(crate) fn is_detailed(&self) -> bool {
        matches!(self.into, Into::Output)
    }

    /// Adds a line that appears only in a fully printed trace, and does not affect the hash.
    pub fn detail(&self, text: impl FnOnce() -> String) {
        if self.is_detailed() {
            self.line(text);
        }
    }

    /// Adds a line that does not affect the hash.
    pub fn say(&self, text: impl FnOnce() -> String) {
        self.line(text);
    }

    /// Adds bytes that a client has received to the hash.
    pub fn bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<WORD>();
        for word in words {
            self.mix(u64::from_le_bytes(*word));
        }
        for byte in rest {
            self.mix(u64::from(*byte));
        }
    }

    /// The hash of all events, which is equal for identical runs.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    fn mix(&mut self, word: u64) {
        self.hash = (self.hash ^ word)
            .wrapping_mul(0x0100_0000_01b3)
            .rotate_left(23);
    }
}
