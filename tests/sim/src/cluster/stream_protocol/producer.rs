//! A named producer that resends its unconfirmed messages on each new connection.

use warren_protocol::stream::{ClientFrame, Code, Compression, Entry, ServerFrame, SubBatch};

use super::connection::{Connection, PARTITIONS};
use super::ledger::Checked;
use crate::body;
use crate::checker::MessageKey;
use crate::rng::Rng;

/// The maximum number of unconfirmed messages.
const WINDOW: u64 = 24;

pub(super) struct Producer {
    number: u32,
    pub(super) connection: Option<Connection>,
    /// Publishing ids count from 1.
    created: u64,
    confirmed: u64,
    /// The last id that this connection has sent, once its publisher is declared.
    sent: Option<u64>,
}

impl Producer {
    pub(super) fn new(number: u32) -> Self {
        Self {
            number,
            connection: None,
            created: 1,
            confirmed: 0,
            sent: None,
        }
    }

    /// The number of messages per publishing id. More than one are a sub-batch.
    fn batch_size(&self) -> u64 {
        1 + u64::from(self.number) / PARTITIONS.len() as u64 * 2
    }

    pub(super) fn messages(&self) -> u64 {
        self.created * self.batch_size()
    }

    pub(super) fn confirmed_messages(&self) -> u64 {
        self.confirmed * self.batch_size()
    }

    fn partition(&self) -> usize {
        self.number as usize % PARTITIONS.len()
    }

    pub(super) fn create(&mut self, count: u64) {
        self.created = (self.created + count).min(self.confirmed + WINDOW);
    }

    /// Returns the previous connection.
    pub(super) fn reconnect(&mut self, next: Option<Connection>) -> Option<Connection> {
        self.sent = None;
        std::mem::replace(&mut self.connection, next)
    }

    pub(super) fn publish(&mut self, rng: &mut Rng) {
        let queue = self.partition() as u32;
        let size = self.batch_size();
        let sent = self.sent.filter(|it| *it < self.created);
        let (Some(connection), Some(sent)) = (&mut self.connection, sent) else {
            return;
        };
        let last = self.created.min(sent + rng.between(1, 4));
        let publisher = self.number;
        let bodies = Vec::from_iter((sent * size + 1..=last * size).map(|seq| {
            // The sizes differ, so that a small batch can pass the limit that refused a large one.
            let bytes = if seq.is_multiple_of(5) { 1500 } else { 20 };
            let key = MessageKey {
                queue,
                publisher,
                seq,
            };
            body::write(key, bytes)
        }));
        let bodies = Vec::from_iter(bodies.iter().map(|it| &it[..]));
        let mut buffers = vec![Vec::new(); (last - sent) as usize];
        let batches = bodies.chunks(size as usize).zip(&mut buffers);
        let entries = batches.map(|(messages, buffer)| match messages {
            [message] => Entry::Message(message),
            _ => Entry::SubBatch(
                SubBatch::pack(Compression::Snappy, messages, buffer).expect("fits"),
            ),
        });
        let entries = (sent + 1..).zip(entries).collect();
        connection.send(&ClientFrame::Publish {
            publisher: 0,
            entries,
        });
        self.sent = Some(last);
    }

    pub(super) fn read(&mut self) -> Checked {
        let stream = PARTITIONS[self.partition()];
        let Some(connection) = &mut self.connection else {
            return Ok(());
        };
        while let Some(bytes) = connection.take_frame() {
            match ServerFrame::decode(&bytes).expect("a frame") {
                ServerFrame::PublisherDeclared { code: Code::OK, .. } => {
                    self.sent = Some(self.confirmed);
                }
                ServerFrame::Confirm { ids, .. } => {
                    for id in ids {
                        self.confirmed += 1;
                        if id != self.confirmed {
                            let text = format!("id {id} is confirmed before {}", self.confirmed);
                            return Err(("stream-deduplicated", text));
                        }
                    }
                }
                // Real clients continue too, until they get a metadata update.
                ServerFrame::PublishError { .. } => {}
                other => {
                    if connection.handle_other(&other) {
                        let name = &self.number.to_string();
                        connection.send(&ClientFrame::DeclarePublisher {
                            id: 0,
                            publisher: 0,
                            name,
                            stream,
                        });
                    }
                }
            }
        }
        Ok(())
    }
}
