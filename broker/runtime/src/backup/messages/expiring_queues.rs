//! Warns about restored queues that have `x-expires`, whose period starts when the restore ends.

use warren_broker_core::ids::QueueId;

#[derive(Default)]
pub(super) struct ExpiringQueues {
    ids: Vec<QueueId>,
    /// The shortest expiry in milliseconds, and the title of its queue.
    shortest: Option<(u64, String)>,
}

impl ExpiringQueues {
    pub(super) fn add(&mut self, id: QueueId, millis: u64, title: String) {
        self.ids.push(id);
        if self.shortest.as_ref().is_none_or(|it| millis < it.0) {
            self.shortest = Some((millis, title));
        }
    }

    /// One note covers all queues, because a job has a limited number of notes.
    pub(super) fn note(&self) -> Option<String> {
        let (millis, title) = self.shortest.as_ref()?;
        let others = match self.ids.len() - 1 {
            0 => String::new(),
            more => format!(", and {more} more restored queues also expire"),
        };
        Some(format!(
            "{title} expires with its messages after {} s without a consumer{others}; if a queue \
             expires before its consumers start, repeat the restore",
            *millis as f64 / 1000.0
        ))
    }

    /// A leader that has not received the restore's queries yet lets its queues expire.
    pub(super) fn fault(&self, exists: impl Fn(QueueId) -> bool) -> Option<String> {
        let gone = self.ids.iter().filter(|it| !exists(**it)).count();
        (gone > 0).then(|| {
            format!("{gone} restored queues have expired or were deleted; repeat the restore")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_names_the_queue_that_expires_first_and_counts_the_others() {
        let mut queues = ExpiringQueues::default();
        assert_eq!(queues.note(), None);
        queues.add(QueueId(1), 60_000, "queue 'a'".to_owned());
        let note = queues.note().expect("has a queue");
        assert!(note.contains("after 60 s without a consumer;"), "{note}");
        queues.add(QueueId(2), 1_500, "queue 'b'".to_owned());
        queues.add(QueueId(3), 90_000, "queue 'c'".to_owned());
        let note = queues.note().expect("has queues");
        assert!(note.starts_with("queue 'b' expires"), "{note}");
        assert!(note.contains("1.5 s") && note.contains("2 more"), "{note}");
        assert_eq!(queues.fault(|_| true), None);
        let fault = queues.fault(|id| id.0 == 2).expect("two have expired");
        assert!(fault.starts_with("2 restored queues"), "{fault}");
    }
}
