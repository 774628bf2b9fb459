//! `RECEIPT` frames. Every frame with a `receipt` header has a number in the confirm tracker.
//!
//! Invariants:
//! - the receipt of a `SEND` means what a publisher confirm means;
//! - receipts are sent in the order in which their frames took effect, and none follows a refusal.

use std::collections::VecDeque;

use warren_protocol::stomp::{Head, HeadWriter};

use super::error::Error;
use super::{StompSession, Wait};
use crate::client::Lifecycle as _;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::confirms::{Confirm, ConfirmTracker};
use crate::exception::Exception;

/// Reading pauses while the unsent receipts take this much memory.
const BYTES_MAX: usize = 1024 * 1024;
/// The memory of a receipt without its id.
const ENTRY_BYTES: usize = 48;

/// The ids of the receipts that are not sent yet.
#[derive(Default)]
pub(super) struct Receipts {
    ids: VecDeque<(u64, Box<[u8]>)>,
    bytes: usize,
    /// The receipt of `DISCONNECT`.
    pub(super) last: Option<Box<[u8]>>,
}

impl Receipts {
    /// Numbers the frame's receipt, if it asks for one. Later receipts wait for it, so the frame
    /// must either get a result or close the connection.
    pub(super) fn reserve(
        &mut self,
        head: &Head<'_>,
        confirms: &mut ConfirmTracker,
    ) -> Option<u64> {
        let (id, seq) = (head.get("receipt")?, confirms.issue());
        self.bytes += id.len() + ENTRY_BYTES;
        self.ids.push_back((seq, id.into()));
        Some(seq)
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    pub(super) fn trim(&mut self) {
        self.ids.shrink_to_fit();
    }

    fn take(&mut self, seq: u64) -> Option<Box<[u8]>> {
        let (_, id) = self.ids.pop_front_if(|it| it.0 == seq)?;
        self.bytes -= id.len() + ENTRY_BYTES;
        Some(id)
    }
}

impl StompSession {
    pub(super) fn reserve_receipt(&mut self, head: &Head<'_>) -> Option<u64> {
        self.receipts.reserve(head, &mut self.channel.confirms)
    }

    /// Releases the receipt of a frame that is not a publish.
    pub(super) fn grant_receipt(&mut self, receipt: Option<u64>) {
        if let Some(seq) = receipt {
            self.channel.confirms.resolve_request(seq);
        }
    }

    /// Answers a frame that has nothing to wait for.
    pub(super) fn answer(&mut self, head: &Head<'_>) {
        let receipt = self.reserve_receipt(head);
        self.grant_receipt(receipt);
    }

    /// Answers the newest frame, after it has waited for a response.
    pub(super) fn complete(
        &mut self,
        receipt: Option<u64>,
        result: Result<(), Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Err(error) = result else {
            return self.grant_receipt(receipt);
        };
        let id = receipt.and_then(|_| Some(self.receipts.ids.back()?.1.clone()));
        self.refuse(&error.into(), id.as_deref(), cx);
    }

    pub(super) fn write_receipts(&mut self, cx: &mut StepContext<'_, '_>) {
        while !self.client.is_released()
            && let Some((seq, confirm)) = self.channel.confirms.pop_in_order()
        {
            let id = self.receipts.take(seq);
            if confirm == Confirm::Refused {
                self.client.endpoint.count_not_stored(1);
                // A full destination must not use up the delivery limit of a worker's input.
                self.requeue_all(cx);
                let detail = "the message was not stored, because a queue is full or unavailable";
                let error = Error::new("Message refused", detail).fatal();
                self.write_error(&error, id.as_deref().map(|id| ("receipt-id", id)), cx);
            } else if let Some(id) = id {
                self.write_receipt(&id);
            }
        }
        if matches!(self.wait, Some(Wait::Confirms)) && self.channel.confirms.unconfirmed() == 0 {
            self.wait = None;
        }
    }

    pub(super) fn write_last_receipt(&mut self) {
        if let Some(id) = self.receipts.last.take() {
            self.write_receipt(&id);
        }
    }

    fn write_receipt(&mut self, id: &[u8]) {
        let mut frame = HeadWriter::new(self.client.out(), "RECEIPT", self.version);
        frame.name("receipt-id").text(id).body(&[]);
    }
}
