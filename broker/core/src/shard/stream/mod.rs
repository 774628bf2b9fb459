//! Streams: append-only queues that consumers read by offset (decision 0084).
//!
//! A stream is published to like a queue. Its replicated state is in `queue/stream.rs`. A consumer
//! keeps its position in its session and requests pages, which any replica can serve.
//!
//! - `request`: the requests and their answers. `wire` encodes them for other nodes.
//! - `command`, `apply` and `checkpoint`: the logged commands, their effect, and the saved state.
//! - `block`: the formats of a block. `backup` reads and restores messages for backups.
//! - `reads`: serves pages on every replica. `run` is a part of a page that is still encoded.
//! - `unpack`: decompresses sub-batches for their readers.
//! - `leader`: handles the other requests. `upkeep` proposes packing and retention.
//! - `append`: publishes of the stream protocol. `coordinator` runs its consumer groups.

mod adjacent;
mod append;
mod apply;
pub(super) mod backup;
mod block;
pub(super) mod checkpoint;
pub(super) mod command;
mod coordinator;
mod leader;
pub(super) mod reads;
mod request;
mod run;
mod unpack;
pub(super) mod upkeep;
pub(super) mod wire;

pub use crate::shard::queue::stream::{OFFSETS_MAX, first_offset_of_block};
pub use crate::shard::queue::stream_clients::{
    MEMBERS_MAX, PRODUCER_RETENTION_MILLIS, PRODUCERS_MAX, Role,
};
pub(crate) use append::AppendBuilder;
#[cfg(test)]
pub(super) use coordinator::ABSENCE_MILLIS;
pub(super) use coordinator::revoke_watch;
pub use request::{
    ConsumerOffset, Entry, Filter, Membership, Position, Read, Requester, Source, Start,
    StreamAnswer, StreamInput, StreamReply, StreamRequest, Summary,
};
pub use run::Run;
pub(crate) use unpack::Selection;
