//! Versions each part of a node's statistics, so that a peer can fetch only the changes.
//!
//! Invariant: a version number identifies one value, even across restarts. A peer whose version is
//! no longer kept receives the whole part.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;

use super::cache::Counted;
use super::report::{Part, push};
use crate::broker::random;
use crate::lock::lock;

/// A version is kept for longer than a period, in which each peer asks once. At most `KEPT_MAX`
/// versions are kept.
const KEPT_FOR: Duration = Duration::from_secs(7);
const KEPT_MAX: usize = 4;

/// One version of a part. The default has the number 0 and is empty.
#[derive(Debug, Default)]
pub(super) struct ReportVersion<T> {
    number: u64,
    pub(super) part: Arc<T>,
}

/// A request, and the header of its response.
#[derive(Clone, Copy, Message)]
struct Numbers {
    /// The version that the requester has. In a response, the base version of the delta.
    #[prost(fixed64, tag = "1")]
    known: u64,
    #[prost(fixed64, tag = "2")]
    newest: u64,
    /// Always true. Without it, version 0.5.0 would respond in an older format.
    #[prost(bool, tag = "3")]
    reads_packed: bool,
}

/// The versions that were last sent to other nodes, with the times.
#[derive(Default)]
pub(super) struct SentVersions<T>(Mutex<VecDeque<(Instant, ReportVersion<T>)>>);

impl<T: Counted> Counted for ReportVersion<T> {
    fn objects(&self) -> usize {
        self.part.objects()
    }
}

impl<T> Clone for ReportVersion<T> {
    fn clone(&self) -> Self {
        Self {
            number: self.number,
            part: Arc::clone(&self.part),
        }
    }
}

impl<T: Part> ReportVersion<T> {
    pub(super) fn question(&self) -> Bytes {
        let numbers = Numbers {
            known: self.number,
            newest: 0,
            reads_packed: true,
        };
        numbers.encode_to_vec().into()
    }

    /// Applies the response to this version's request, and returns the new version.
    pub(super) fn next(&self, mut answer: Bytes) -> Result<Self, String> {
        let numbers = Numbers::decode_length_delimited(&mut answer);
        let Numbers { known, newest, .. } = numbers.map_err(|error| error.to_string())?;
        let part = match known {
            0 => T::decode_beyond(&T::default(), answer),
            _ if known != self.number => {
                return Err("the statistics delta is based on an unexpected version".to_owned());
            }
            _ if known == newest => return Ok(self.clone()),
            _ => T::decode_beyond(&self.part, answer),
        };
        Ok(Self {
            number: newest,
            part: Arc::new(part.map_err(|error| error.to_string())?),
        })
    }
}

impl<T: Part> SentVersions<T> {
    /// This is slow for a large part. `None` if the request is unreadable.
    pub(super) fn answer(&self, part: &Arc<T>, question: Bytes) -> Option<Bytes> {
        let question = Numbers::decode(question).ok()?;
        let mut given = lock(&self.0);
        let known = given.iter().find(|(_, it)| it.number == question.known);
        let known = known.map(|(_, it)| it.clone()).unwrap_or_default();
        let same = given.iter().position(|(_, it)| Arc::ptr_eq(&it.part, part));
        let same = same.and_then(|at| given.remove(at));
        let newest = same.map_or_else(|| random().max(1), |(_, it)| it.number);
        let version = ReportVersion {
            number: newest,
            part: Arc::clone(part),
        };
        let _oldest = (given.len() == KEPT_MAX).then(|| given.pop_front());
        given.push_back((Instant::now(), version));
        drop(given);
        let mut out = Vec::new();
        let numbers = Numbers {
            known: known.number,
            newest,
            reads_packed: true,
        };
        push(&mut out, &numbers);
        if known.number != newest {
            part.encode_beyond(&known.part, &mut out);
        }
        Some(out.into())
    }

    /// This is slow for a large part.
    pub(super) fn forget_unwanted(&self) {
        lock(&self.0).retain(|(at, _)| at.elapsed() < KEPT_FOR);
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::ids::QueueId;
    use warren_broker_core::shard::stats::QueueLevels;

    use super::super::report::Queues;
    use super::super::table::Table;
    use super::*;

    fn queues(count: u64) -> Arc<Queues> {
        let levels = (0..count).map(|id| QueueLevels {
            id: QueueId(id),
            ready: 1,
            ..QueueLevels::default()
        });
        Arc::new(Queues {
            levels: Table::of(levels.map(|it| (it.id, it))),
            ..Queues::default()
        })
    }

    /// Returns the size of the response.
    fn follow(
        had: &mut ReportVersion<Queues>,
        given: &SentVersions<Queues>,
        part: &Arc<Queues>,
    ) -> usize {
        let answer = given.answer(part, had.question()).expect("is understood");
        *had = had.next(answer.clone()).expect("is read");
        assert_eq!(had.part, *part);
        answer.len()
    }

    #[test]
    fn current_peer_gets_a_delta_and_outdated_peer_gets_the_whole_part() {
        let given = SentVersions::default();
        let (mut follower, mut idler) = (ReportVersion::default(), ReportVersion::default());
        let first = queues(1000);
        assert!(follow(&mut follower, &given, &first) > 1000);
        assert!(follow(&mut idler, &given, &first) > 1000);
        for count in [1001, 999, 1002, 1003] {
            let part = queues(count);
            assert!(follow(&mut follower, &given, &part) < 64);
            let before = Arc::clone(&follower.part);
            follow(&mut follower, &given, &part);
            assert!(Arc::ptr_eq(&before, &follower.part));
        }
        assert!(follow(&mut idler, &given, &queues(900)) > 1000);
    }

    #[test]
    fn restarted_node_sends_the_whole_part() {
        let mut had = ReportVersion::default();
        follow(&mut had, &SentVersions::default(), &queues(10));
        let (given, mut others) = (SentVersions::default(), ReportVersion::default());
        follow(&mut others, &given, &queues(3));
        follow(&mut had, &given, &queues(4));
    }
}
