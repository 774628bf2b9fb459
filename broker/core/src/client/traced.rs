//! The packets that a session reports to its driver while its client is traced.

use std::sync::Arc;

use crate::definitions::ClientRule;

#[derive(Debug)]
pub struct Traced {
    pub trace: Arc<ClientRule>,
    /// In the order in which the session has handled or written them.
    pub packets: Vec<TracedPacket>,
}

#[derive(Debug)]
pub struct TracedPacket {
    pub direction: Direction,
    /// The type of the packet, or the name of a note.
    pub name: &'static str,
    pub bytes: usize,
    pub details: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    Received,
    Sent,
    /// A step of the connection that no packet shows, such as its end.
    Note,
}
