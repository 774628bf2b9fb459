//! Collects the notes of a parser about the parts of a valid link that have no effect.

/// The maximum number of notes per definition. A list of URIs could otherwise cause thousands.
const NOTES_MAX: usize = 16;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Remarks {
    pub(super) notes: Vec<String>,
}

impl Remarks {
    pub(super) fn note(&mut self, note: String) {
        if self.notes.len() < NOTES_MAX && !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// Adds the remarks on the value of `key`.
    pub(super) fn append(&mut self, key: &str, other: Self) {
        for note in other.notes {
            self.note(format!("'{key}': {note}"));
        }
    }
}
