//! The send queues of a simulated link with a limited bandwidth.
//!
//! As in a real link, each traffic class has its own connection, and the connections share the
//! bandwidth equally. A full send queue drops messages. A connection stalls while the receiver's
//! socket buffer is full.

use std::collections::VecDeque;

use bytes::Bytes;

/// Connections of a link: one for each traffic class.
pub(super) const CLASSES: usize = 3;
/// Buffers in an overload run are this many times smaller than in a real node.
pub(super) const SCALE: usize = 64;
/// The defaults of `LinkOptions`, by traffic class.
const QUEUE_BYTES_MAX: [usize; CLASSES] =
    [(8 << 20) / SCALE, (64 << 20) / SCALE, (64 << 20) / SCALE];
const SOCKET_BYTES_MAX: usize = (4 << 20) / SCALE;
/// A link is closed if its control connection stalls for this long.
const STALL_MICROS_MAX: u64 = 3_000_000;
const PACKET_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct SendQueues {
    queues: [VecDeque<Bytes>; CLASSES],
    /// The size of each queue's messages.
    pub(super) bytes: [usize; CLASSES],
    /// The transmitted part of each queue's first message.
    sent: [usize; CLASSES],
    next_class: usize,
    stalled_micros: u64,
}

impl SendQueues {
    pub(super) fn push(&mut self, class: usize, message: Bytes) {
        if self.bytes[class] < QUEUE_BYTES_MAX[class] {
            self.bytes[class] += message.len();
            self.queues[class].push_back(message);
        }
    }

    /// Transmits for `micros`, and returns the completed messages with their classes. `unread` has
    /// the bytes in the receiver's sockets.
    pub(super) fn transmit(
        &mut self,
        micros: u64,
        bytes_per_second: u64,
        mut unread: [usize; CLASSES],
    ) -> Vec<(usize, Bytes)> {
        let is_stalled = unread[0] >= SOCKET_BYTES_MAX;
        self.stalled_micros = if is_stalled {
            self.stalled_micros + micros
        } else {
            0
        };
        let mut budget = (micros * bytes_per_second / 1_000_000) as usize;
        let (mut completed, mut skipped) = (Vec::new(), 0);
        while budget > 0 && skipped < CLASSES {
            let class = self.next_class;
            self.next_class = (class + 1) % CLASSES;
            let first = self.queues[class].front().map(Bytes::len);
            let Some(length) = first.filter(|_| unread[class] < SOCKET_BYTES_MAX) else {
                skipped += 1;
                continue;
            };
            let packet = (length - self.sent[class]).min(PACKET_BYTES).min(budget);
            (budget, skipped) = (budget - packet, 0);
            self.sent[class] += packet;
            if self.sent[class] == length {
                self.sent[class] = 0;
                self.bytes[class] -= length;
                unread[class] += length;
                completed.extend(self.queues[class].pop_front().map(|it| (class, it)));
            }
        }
        completed
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.stalled_micros >= STALL_MICROS_MAX
    }
}
