//! Serves this node's share of the charts to nodes before 0.4.0, during a rolling upgrade.
//!
//! Such a node computes a sample from the current value and the later frames of all nodes.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::{ARCHIVES_SINCE, Frame, KEPT_MILLIS, Key};

pub(super) const TOPIC: &str = "statistics/past";
/// The number of changes that are kept per subject. Each takes 24 bytes.
const CHANGES_MAX: usize = 200_000;

#[derive(Clone, Copy, Message)]
struct Request {
    /// A position in [`RecentFrames`].
    #[prost(uint32, tag = "1")]
    subject: u32,
    #[prost(uint64, tag = "2")]
    age_millis: u64,
    /// `None` for all series.
    #[prost(fixed64, optional, tag = "3")]
    key: Option<u64>,
}

#[derive(Message)]
struct Response {
    #[prost(message, repeated, tag = "1")]
    frames: Vec<Frame>,
}

/// This node's frames of totals, of queues and of connections, oldest first.
#[derive(Clone, Default)]
pub(super) struct RecentFrames([VecDeque<Arc<Frame>>; 3]);

impl RecentFrames {
    pub(super) fn record<'a>(
        &mut self,
        cluster_version: u32,
        frames: impl FnOnce() -> [&'a Frame; 3],
    ) {
        if cluster_version >= ARCHIVES_SINCE {
            *self = Self::default();
            return;
        }
        for (kept, frame) in self.0.iter_mut().zip(frames()) {
            // The clock may have been set back.
            kept.retain(|it| it.end <= frame.end && frame.end - it.end <= KEPT_MILLIS);
            if !frame.changes.is_empty() {
                kept.push_back(Arc::new(frame.clone()));
            }
            let mut changes: usize = kept.iter().map(|it| it.changes.len()).sum();
            while let Some(oldest) = kept.pop_front_if(|_| changes > CHANGES_MAX) {
                changes -= oldest.changes.len();
            }
        }
    }

    /// `None` if the request is malformed.
    pub(super) fn answer(&self, request: Bytes, now: u64) -> Option<Bytes> {
        let request = Request::decode(request).ok()?;
        let since = now.saturating_sub(request.age_millis);
        let kept = self.0.get(request.subject as usize)?.iter();
        let frames = kept.filter(|it| it.end > since).map(|frame| Frame {
            end: frame.end,
            millis: frame.millis,
            changes: match request.key {
                Some(key) => frame.of(Key(key)).to_vec(),
                None => frame.changes.clone(),
            },
        });
        let frames = frames.filter(|it| !it.changes.is_empty()).collect();
        Some(Response { frames }.encode_to_vec().into())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Figure;
    use super::*;

    #[test]
    fn newest_frames_are_served_until_the_upgrade_is_complete() {
        let (mut recent, empty) = (RecentFrames::default(), Frame::default());
        for end in [5000, 10_000, 15_000] {
            let changes = (0..CHANGES_MAX as u64 / 2).map(|key| (Key(key), Figure::READY, 1));
            let frame = Frame::new(end, 5000, changes);
            recent.record(3, || [&empty, &frame, &empty]);
        }
        let served = |recent: &RecentFrames, subject: u32, age_millis: u64| {
            let request = Request {
                subject,
                age_millis,
                key: Some(7),
            };
            let response = recent.answer(request.encode_to_vec().into(), 16_000)?;
            let frames = Response::decode(response).unwrap().frames.into_iter();
            Some(Vec::from_iter(frames.map(|it| (it.end, it.changes.len()))))
        };
        let all = served(&recent, 1, u64::MAX);
        assert_eq!(all, Some(vec![(10_000, 1), (15_000, 1)]));
        assert_eq!(served(&recent, 1, 5000), Some(vec![(15_000, 1)]));
        assert_eq!(served(&recent, 3, 5000), None);
        recent.record(ARCHIVES_SINCE, || [&empty; 3]);
        assert_eq!(served(&recent, 1, 5000), Some(vec![]));
    }
}
