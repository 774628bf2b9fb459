//! A connection that logs in and creates the super stream.

use bytes::BytesMut;
use warren_broker_core::protocol::Protocol;
use warren_protocol::stream::{ClientFrame, Code, ServerFrame, frame_size};

use crate::cluster::Cluster;
use crate::cluster::socket::Socket;

pub(super) const SUPER_STREAM: &str = "orders";
pub(super) const PARTITIONS: [&str; 2] = ["orders-0", "orders-1"];

pub(super) struct Connection {
    pub(super) number: u32,
    pub(super) socket: Socket,
}

impl Connection {
    pub(super) fn open(cluster: &mut Cluster, opened: &mut u32) -> Option<Self> {
        *opened += 1;
        let number = *opened;
        let socket = Socket::open(cluster, Protocol::Stream, number as usize)?;
        let mut connection = Self { number, socket };
        // The node decompresses sub-batches for the other half of the clients.
        let platform = ["Java", "Rust"][number as usize % 2];
        let properties = vec![("product", "RabbitMQ Stream"), ("platform", platform)];
        connection.send(&ClientFrame::PeerProperties { id: 0, properties });
        connection.send(&ClientFrame::Authenticate {
            id: 0,
            mechanism: "PLAIN",
            data: b"\0guest\0guest",
        });
        Some(connection)
    }

    pub(super) fn send(&mut self, frame: &ClientFrame<'_>) {
        frame.encode(&mut self.socket.output);
    }

    pub(super) fn close(&mut self) {
        self.socket.closes_at = Some(0);
    }

    pub(super) fn is_open(&self) -> bool {
        self.socket.closes_at.is_none() && !self.socket.is_closed()
    }

    pub(super) fn take_frame(&mut self) -> Option<BytesMut> {
        let size = frame_size(&self.socket.input)?;
        (self.is_open() && size <= self.socket.input.len())
            .then(|| self.socket.input.split_to(size))
    }

    /// Continues the handshake, and closes the connection after any other frame. Returns true if
    /// this frame has completed the handshake.
    pub(super) fn handle_other(&mut self, frame: &ServerFrame<'_>) -> bool {
        match frame {
            ServerFrame::PeerProperties { .. }
            | ServerFrame::Authenticated { code: Code::OK, .. } => {}
            ServerFrame::Tune { .. } => self.send(&ClientFrame::Open { id: 0, vhost: "/" }),
            ServerFrame::Opened { code: Code::OK, .. } => {
                self.send(&ClientFrame::CreateSuperStream {
                    id: 0,
                    name: SUPER_STREAM,
                    partitions: PARTITIONS.to_vec(),
                    keys: PARTITIONS.to_vec(),
                    arguments: Vec::new(),
                });
            }
            ServerFrame::SuperStreamCreated {
                code: Code::OK | Code::STREAM_EXISTS,
                ..
            } => return true,
            _ => self.close(),
        }
        false
    }
}
