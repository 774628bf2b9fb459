//! A bounded list of notes for the operator. It keeps the first lines and counts the rest.

/// The most lines.
const LINES_MAX: usize = 100;

/// Lines for people.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Notes {
    lines: Vec<String>,
    more: usize,
}

impl Notes {
    /// Adds a line, unless it is there or there are enough.
    pub fn push(&mut self, line: String) {
        if self.lines.contains(&line) {
            return;
        }
        if self.lines.len() < LINES_MAX {
            self.lines.push(line);
        } else {
            self.more += 1;
        }
    }

    /// Adds another's lines.
    pub fn append(&mut self, other: &Self) {
        other.lines.iter().cloned().for_each(|line| self.push(line));
        self.more += other.more;
    }

    /// All that is told.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let mut lines = self.lines.clone();
        if self.more > 0 {
            lines.push(format!("and {} more notes", self.more));
        }
        lines
    }
}
