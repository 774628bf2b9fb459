//! `BEGIN`, `COMMIT` and `ABORT`. A transaction keeps its frames, and applies them at the commit.
//!
//! Invariants:
//! - a frame is checked when it arrives. A failure closes the connection, so that the client cannot
//!   commit the rest;
//! - acknowledgements take effect only after all messages of the transaction are stored;
//! - the receipt of a commit follows when its acknowledgements are committed too.

use std::collections::VecDeque;

use warren_protocol::stomp::Head;

use super::acknowledge::Acknowledgement;
use super::error::{Error, shown};
use super::input::{Frame, Stop, pass};
use super::send::Mode;
use super::{CHANNEL, StompSession, Wait};
use crate::client::Lifecycle as _;
use crate::endpoint::consumer::unacked::Unacked;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::shard::command::SUPERSEDE_SINCE;
use crate::shard::input::Verdict;

/// The memory of a transaction or of one of its frames, without their text.
const ENTRY_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Transaction {
    /// The `SEND` frames.
    frames: VecDeque<Box<[u8]>>,
    /// The commit turns them into `settles`.
    acknowledgements: Vec<Acknowledgement>,
    pub(super) settles: Vec<(Unacked, Verdict)>,
    /// The bytes that count towards the memory budget.
    bytes: usize,
}

impl Transaction {
    pub(super) fn acknowledges(&self) -> bool {
        !self.acknowledgements.is_empty()
    }
}

impl StompSession {
    pub(super) fn begin(&mut self, head: &Head<'_>) -> Result<(), Stop> {
        let id = id_of(head)?;
        match self.transactions.get(id) {
            None => _ = self.grow_transaction(id, id.len())?,
            Some(open) if open.frames.is_empty() && !open.acknowledges() => {}
            // RabbitMQ would silently discard the transaction's frames.
            Some(_) => {
                let detail = format!("transaction \"{}\" has already begun", shown(id));
                return Err(Error::new("Bad transaction", detail).into());
            }
        }
        self.answer(head);
        Ok(())
    }

    pub(super) fn add_to_transaction(
        &mut self,
        id: &[u8],
        frame: &Frame<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        if !self.transactions.contains_key(id) {
            return Err(unknown(id).into());
        }
        if frame.head.command != "SEND" {
            let ack = self
                .read_acknowledgement(&frame.head)
                .map_err(Error::fatal)?;
            self.grow_transaction(id, 0)?.acknowledgements.push(ack);
            // As in RabbitMQ, only the receipt of a `SEND` waits for the commit.
            self.answer(&frame.head);
            return Ok(());
        }
        self.send(frame, Mode::Check, cx).map_err(Stop::fatal)?;
        let transaction = self.grow_transaction(id, frame.raw.len())?;
        transaction.frames.push_back(frame.raw.into());
        Ok(())
    }

    fn grow_transaction(&mut self, id: &[u8], bytes: usize) -> Result<&mut Transaction, Error> {
        self.client.reserve_uncommitted(bytes + ENTRY_BYTES)?;
        let transaction = self.transactions.entry(id.into()).or_default();
        transaction.bytes += bytes + ENTRY_BYTES;
        Ok(transaction)
    }

    pub(super) fn roll_back(&mut self, head: &Head<'_>) -> Result<(), Stop> {
        let id = id_of(head)?;
        let transaction = self.transactions.remove(id).ok_or_else(|| unknown(id))?;
        self.client.free_uncommitted(transaction.bytes);
        self.answer(head);
        Ok(())
    }

    pub(super) fn commit(
        &mut self,
        head: &Head<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let id = id_of(head)?;
        let mut transaction = self.transactions.remove(id).ok_or_else(|| unknown(id))?;
        if let Err(stop) = self.apply_frames(&mut transaction, cx) {
            self.transactions.insert(id.into(), transaction);
            return Err(stop);
        }
        self.client.free_uncommitted(transaction.bytes);
        let (receipt, settles) = (self.reserve_receipt(head), &transaction.settles);
        let barrier = self.client.endpoint.settle_durably(CHANNEL, settles, cx);
        match barrier.is_done() {
            true => self.grant_receipt(receipt),
            false => self.wait = Some(Wait::Commit { barrier, receipt }),
        }
        Ok(())
    }

    /// Takes the deliveries that a transaction settles. This precedes its first publish, because a
    /// client that repeats a failed commit would duplicate the published messages.
    fn take_deliveries(&mut self, transaction: &mut Transaction) -> Result<(), Error> {
        let is_valid = |ack: &Acknowledgement| {
            let subscription = self.subscriptions.get(&ack.number);
            subscription.is_some_and(|it| it.unacked.contains(&ack.tag))
        };
        if !transaction.acknowledgements.iter().all(is_valid) {
            let detail = "a message of the transaction was settled, or its subscription has ended";
            return Err(Error::new("Bad transaction", detail).fatal());
        }
        for ack in std::mem::take(&mut transaction.acknowledgements) {
            if let Some(subscription) = self.subscriptions.get_mut(&ack.number) {
                let unacked = &mut self.channel.consumers.unacked;
                let entries = subscription
                    .take_tags(ack.tag)
                    .filter_map(|it| unacked.take(it));
                transaction
                    .settles
                    .extend(entries.map(|it| (it, ack.verdict)));
            }
        }
        Ok(())
    }

    /// Applies the remaining frames of a transaction, within the limits of flow control.
    fn apply_frames(
        &mut self,
        transaction: &mut Transaction,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let is_first_try = transaction.acknowledges();
        self.take_deliveries(transaction)?;
        if is_first_try
            && !transaction.frames.is_empty()
            && cx.env.topology.cluster_version() >= SUPERSEDE_SINCE
        {
            let (channel, endpoint) = (&mut self.channel, &mut self.client.endpoint);
            for originals in endpoint.originals(&transaction.settles, cx) {
                let seq = channel.confirms.issue();
                channel.producer.supersede(&originals, seq, endpoint, cx);
            }
        }
        while let Some(raw) = transaction.frames.front() {
            pass(!self.is_stalled())?;
            if let Some(head) = Head::parse(raw, self.version)? {
                self.send(&Frame { head, raw }, Mode::Commit, cx)
                    .map_err(Stop::fatal)?;
            }
            self.results.clear();
            transaction.frames.pop_front();
        }
        if !transaction.settles.is_empty() {
            self.write_receipts(cx);
            if self.channel.confirms.unconfirmed() > 0 {
                self.wait = Some(Wait::Confirms);
            }
            pass(self.wait.is_none() && self.client.is_open())?;
        }
        Ok(())
    }

    /// Takes a shard's confirmation that the settlements of a transaction are committed.
    pub(super) fn settled(&mut self, token: Token) {
        if let Some(Wait::Commit { barrier, receipt }) = &mut self.wait
            && barrier.handle_response(token)
            && barrier.is_done()
        {
            let receipt = *receipt;
            self.wait = None;
            self.grant_receipt(receipt);
        }
    }
}

fn id_of<'a>(head: &'a Head<'_>) -> Result<&'a [u8], Error> {
    head.get("transaction").ok_or_else(|| {
        let detail = format!("\"{}\" must include a 'transaction' header", head.command);
        Error::new("Missing transaction", detail)
    })
}

fn unknown(id: &[u8]) -> Error {
    let detail = format!("Invalid transaction identifier: \"{}\"", shown(id));
    Error::new("Bad transaction", detail)
}
