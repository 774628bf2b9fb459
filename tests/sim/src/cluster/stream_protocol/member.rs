//! A member of one partition's group. It resumes after the group's stored offset.

use warren_protocol::stream::{Chunk, ClientFrame, Code, Entry, OffsetSpec, ServerFrame};

use super::connection::{Connection, PARTITIONS, SUPER_STREAM};
use super::ledger::{Checked, Ledger};
use crate::body;
use crate::cluster::Cluster;

const GROUP: &str = "billing";
/// The longest time that a member needs to step down. It is far below the handover's deadline.
const STEP_DOWN_MICROS_MAX: u64 = 300_000;

pub(super) struct Member {
    pub(super) connection: Connection,
    pub(super) partition: usize,
    /// It responds to no consumer update.
    pub(super) is_silent: bool,
    was_suspected: bool,
    /// The correlation id of the last consumer update.
    update: u32,
    /// The next offset, from the response to an activation until the next update.
    pub(super) next: Option<u64>,
    steps_down_at: Option<u64>,
    owed_credit: u16,
}

impl Member {
    pub(super) fn new(connection: Connection, partition: usize) -> Self {
        Self {
            connection,
            partition,
            is_silent: false,
            was_suspected: false,
            update: 0,
            next: None,
            steps_down_at: None,
            owed_credit: 0,
        }
    }

    /// All members do this before any of them reads, so that the ledger has the current roles.
    pub(super) fn act(&mut self, cluster: &mut Cluster, ledger: &mut Ledger) {
        cluster.checker.node = cluster.hosts[self.connection.socket.host].id.0;
        self.was_suspected |= cluster.checker.is_doubtful();
        let steps_down = self
            .steps_down_at
            .take_if(|it| *it <= cluster.now)
            .is_some();
        if steps_down || self.was_suspected {
            ledger.active.remove(&self.connection.number);
        }
        if steps_down {
            self.respond(OffsetSpec::None);
        }
        if self.owed_credit > 0 && cluster.rng.permille(100) {
            let credit = std::mem::take(&mut self.owed_credit);
            self.connection.send(&ClientFrame::Credit {
                subscription: 0,
                credit,
            });
        }
    }

    /// Transfers all bytes, so that the ledger sees chunks in the order in which sessions write
    /// them. Returns false once the session is gone.
    pub(super) fn turn(&mut self, cluster: &mut Cluster, ledger: &mut Ledger) -> bool {
        let exists = self.connection.socket.pump_up_to(cluster, [usize::MAX; 3]);
        while let Some(bytes) = self.connection.take_frame() {
            let frame = ServerFrame::decode(&bytes).expect("a frame");
            if let Err((invariant, text)) = self.handle_frame(&frame, cluster, ledger) {
                cluster.fail(invariant, &text);
            }
        }
        if !self.connection.is_open() {
            ledger.active.remove(&self.connection.number);
        }
        exists
    }

    fn respond(&mut self, start: OffsetSpec) {
        if !self.is_silent {
            self.connection.send(&ClientFrame::ConsumerUpdated {
                id: self.update,
                code: Code::OK,
                start,
            });
        }
    }

    fn handle_frame(
        &mut self,
        frame: &ServerFrame<'_>,
        cluster: &mut Cluster,
        ledger: &mut Ledger,
    ) -> Checked {
        let stream = PARTITIONS[self.partition];
        let number = self.connection.number;
        match *frame {
            ServerFrame::Subscribed { code: Code::OK, .. } => {}
            ServerFrame::ConsumerUpdate { id, is_active, .. } => {
                cluster
                    .trace
                    .say(|| format!("member {number} of {stream} gets {frame:?}"));
                (self.update, self.next) = (id, None);
                self.steps_down_at =
                    (!is_active).then(|| cluster.now + cluster.rng.below(STEP_DOWN_MICROS_MAX));
                if is_active {
                    self.connection.send(&ClientFrame::QueryOffset {
                        id,
                        name: GROUP,
                        stream,
                    });
                }
                if is_active && !self.was_suspected {
                    ledger.activated(number)?;
                }
            }
            ServerFrame::Offset {
                code: code @ (Code::OK | Code::NO_OFFSET),
                offset,
                ..
            } => {
                let next = if code == Code::OK { offset + 1 } else { 0 };
                self.next = Some(next).filter(|_| !self.is_silent);
                self.respond(OffsetSpec::Offset(next));
            }
            ServerFrame::Deliver { chunk, .. } => self.handle_chunk(chunk, ledger)?,
            _ => {
                if self.connection.handle_other(frame) {
                    self.subscribe();
                }
            }
        }
        Ok(())
    }

    fn subscribe(&mut self) {
        self.connection.send(&ClientFrame::Subscribe {
            id: 0,
            subscription: 0,
            stream: PARTITIONS[self.partition],
            start: OffsetSpec::Next,
            credit: 2,
            properties: vec![
                ("single-active-consumer", "true"),
                ("name", GROUP),
                ("super-stream", SUPER_STREAM),
            ],
        });
    }

    fn handle_chunk(&mut self, chunk: Chunk<'_>, ledger: &mut Ledger) -> Checked {
        let reader = (self.connection.number, self.update);
        let first = chunk.first_offset;
        if self.next != Some(first) {
            let text = format!("{reader:?} gets offset {first} instead of {:?}", self.next);
            return Err(("stream-no-gaps", text));
        }
        let mut next = first;
        for entry in chunk.entries() {
            let mut buffer = Vec::new();
            let messages = match entry.expect("an entry") {
                Entry::Message(message) => vec![message],
                Entry::SubBatch(it) => it.unpack(usize::MAX, &mut buffer).expect("is intact"),
            };
            for message in messages {
                let (key, _) = body::read(message)
                    .filter(|it| it.1)
                    .expect("an intact body");
                ledger.delivered(reader, next, key)?;
                next += 1;
            }
        }
        assert_eq!(next, first + u64::from(chunk.messages));
        self.next = Some(next);
        self.owed_credit += 1;
        self.connection.send(&ClientFrame::StoreOffset {
            name: GROUP,
            stream: PARTITIONS[self.partition],
            // The next member may then start within a sub-batch.
            offset: (next - 1).saturating_sub(u64::from(next.is_multiple_of(3))),
        });
        Ok(())
    }
}
