//! The settings of the stream protocol.

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamOptions {
    /// The frame size that the server proposes, in bytes. 0 proposes no limit.
    pub frame_max: u32,
    /// The heartbeat interval that the server proposes, in seconds.
    pub heartbeat: u32,
    /// The time in which a consumer must respond to its activation or deactivation.
    pub handover_millis: u64,
    /// Whether chunks may contain sub-batches, and messages that a filter does not select. `None`
    /// leaves that to the version with which the cluster was created.
    pub published_chunks: Option<bool>,
    /// The host and the port to which clients are told to connect, for every stream.
    pub host: String,
    pub port: u16,
}

impl Default for StreamOptions {
    fn default() -> Self {
        Self {
            frame_max: 1 << 20,
            heartbeat: 60,
            handover_millis: 30_000,
            published_chunks: None,
            host: "localhost".to_owned(),
            port: 5552,
        }
    }
}
