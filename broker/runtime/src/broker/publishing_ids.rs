//! Reads and imports the highest publishing id of each named producer of a stream.

use bytes::Bytes;
use futures_util::future::join_all;
use warren_broker_core::interchange::NAME_BYTES_MAX;
use warren_broker_core::shard::stream::{StreamAnswer, StreamRequest};
use warren_broker_core::topology::Queue;

use super::Broker;

const REQUESTS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum ImportError {
    #[error("the name of a producer must have 1 to {NAME_BYTES_MAX} bytes")]
    InvalidName,
    #[error("the stream's leader does not respond; see `warren cluster status`")]
    Unavailable,
    #[error("the stream was deleted")]
    Deleted,
    #[error("the stream accepts no further producer names")]
    TooManyProducers,
}

impl Broker {
    /// `None` if the stream's leader does not respond.
    pub async fn publishing_ids(&self, stream: &Queue) -> Option<Vec<(Bytes, u64)>> {
        match self
            .request_from_stream(stream, StreamRequest::ListSequences)
            .await?
        {
            StreamAnswer::Sequences(ids) => Some(ids),
            _ => Some(Vec::new()),
        }
    }

    /// The stream must already have the messages with these ids, because it drops them afterwards.
    /// It skips the names that it knows. Returns the number of producers that now have their id.
    pub async fn import_publishing_ids(
        &self,
        stream: &Queue,
        ids: &[(Bytes, u64)],
    ) -> Result<u64, ImportError> {
        if ids
            .iter()
            .any(|it| !(1..=NAME_BYTES_MAX).contains(&it.0.len()))
        {
            return Err(ImportError::InvalidName);
        }
        let mut accepted = 0;
        for some in ids.chunks(REQUESTS_MAX) {
            let requests = Vec::from_iter(some.iter().map(|(name, id)| {
                let request = StreamRequest::RaiseSequence {
                    name: name.clone(),
                    last: Some(*id),
                };
                self.request_from_stream(stream, request)
            }));
            let answers = join_all(requests).await;
            for (answer, (_, id)) in answers.into_iter().zip(some) {
                match answer.ok_or(ImportError::Unavailable)? {
                    StreamAnswer::Number(last) => accepted += u64::from(last == Some(*id)),
                    StreamAnswer::Gone => return Err(ImportError::Deleted),
                    _ => return Err(ImportError::TooManyProducers),
                }
            }
        }
        Ok(accepted)
    }
}
