//! A simulated STOMP client, which sends to a topic and has a durable subscription to it.
//!
//! It checks that each message with a receipt is delivered until it is acknowledged, that aborted
//! frames have no effect, and that receipts keep their order.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use warren_broker_core::protocol::Protocol;
use warren_protocol::stomp::{Head, Version, number, written_frame_bytes};

use super::Unmet;
use super::ledger::Fate;
use crate::cluster::Cluster;
use crate::cluster::socket::Socket;
use crate::rng::Rng;
use crate::run_options::any;

const TOPIC: &str = "destination:/topic/stomp";
const RECEIPTS_MAX: usize = 8;
const RECONNECT_MICROS: u64 = 100_000;

pub(super) struct StompClient {
    name: usize,
    rng: Rng,
    socket: Option<Socket>,
    abandoned: Vec<Socket>,
    connects_at: u64,
    /// The messages that each awaited receipt confirms. The range is also the receipt's id.
    receipts: VecDeque<Range<usize>>,
    /// The delivered messages, and whether the client has acknowledged them.
    delivered: BTreeMap<usize, bool>,
}

impl StompClient {
    pub(super) fn new(name: usize, rng: Rng) -> Self {
        Self {
            name,
            rng,
            socket: None,
            abandoned: Vec::new(),
            connects_at: 0,
            receipts: VecDeque::new(),
            delivered: BTreeMap::new(),
        }
    }

    pub(super) fn awaited(&self, fates: &[Fate]) -> Unmet {
        let (name, receipts) = (self.name, &self.receipts);
        if self.socket.is_none() || !receipts.is_empty() || !self.abandoned.is_empty() {
            return Some((
                "liveness",
                format!("STOMP client {name} waits for {receipts:?}"),
            ));
        }
        let mut required = (0..fates.len()).filter(|at| fates[*at] == Fate::Required);
        let missing = required.find(|at| self.delivered.get(at) != Some(&true))?;
        Some((
            "confirmed-survives",
            format!("STOMP client {name} lacks message {missing}"),
        ))
    }

    /// Connects if necessary, and exchanges frames. Returns whether any has arrived.
    pub(super) fn turn(&mut self, cluster: &mut Cluster, fates: &mut [Fate]) -> bool {
        self.abandoned.retain_mut(|it| it.pump(cluster));
        if self.socket.is_none() && self.connects_at <= cluster.now {
            self.connect(cluster);
        }
        let Some(socket) = &mut self.socket else {
            return false;
        };
        socket.pump(cluster);
        let (mut has_ended, mut has_received) = (socket.is_closed(), false);
        while let Some(input) = self.socket.as_mut().map(|it| &mut it.input)
            && let Some(size) = written_frame_bytes(input).filter(|it| *it <= input.len())
        {
            let frame = input.split_to(size);
            let text = |name| format!("STOMP client {name} gets {}", frame.escape_ascii());
            cluster.trace.bytes(&frame);
            cluster.trace.say(|| text(self.name));
            let head = Head::parse(&frame, Version::V1_2)
                .ok()
                .flatten()
                .expect("a valid frame");
            if let Err(invariant) = self.receive(&head, fates) {
                cluster.fail(invariant, &text(self.name));
            }
            has_ended |= head.command == "ERROR";
            has_received = true;
        }
        if has_ended {
            self.hang_up(cluster);
        }
        has_received
    }

    pub(super) fn hang_up(&mut self, cluster: &mut Cluster) {
        if let Some(mut socket) = self.socket.take() {
            cluster
                .trace
                .note("STOMP client hangs up", self.name as u64, 0);
            socket.closes_at = Some(cluster.now + any(&mut self.rng, &[0, 300_000]));
            self.abandoned.push(socket);
            self.connects_at = cluster.now + self.rng.below(RECONNECT_MICROS);
        }
    }

    /// Sends one message, or a transaction with two.
    pub(super) fn publish(&mut self, fates: &mut Vec<Fate>) {
        if self.socket.is_none() || self.receipts.len() >= RECEIPTS_MAX {
            return;
        }
        let first = fates.len();
        if self.rng.permille(600) {
            fates.push(Fate::Unknown);
            return self.request(&format!("SEND\n{TOPIC}\nnumber:{first}"), first..first + 1);
        }
        self.send("BEGIN\ntransaction:t");
        for number in first..first + 2 {
            self.send(&format!("SEND\n{TOPIC}\nnumber:{number}\ntransaction:t"));
        }
        if self.rng.permille(700) {
            fates.extend([Fate::Unknown; 2]);
            self.request("COMMIT\ntransaction:t", first..first + 2);
        } else {
            fates.extend([Fate::Forbidden; 2]);
            self.request("ABORT\ntransaction:t", first..first);
        }
    }

    fn connect(&mut self, cluster: &mut Cluster) {
        self.socket = Socket::open(cluster, Protocol::Stomp, self.name);
        self.receipts.clear();
        self.send("CONNECT\naccept-version:1.2\nlogin:guest\npasscode:guest");
        let ack = any(&mut self.rng, &["client", "client-individual"]);
        let (id, prefetch) = (self.name, any(&mut self.rng, &[2, 100]));
        let options = format!("durable:true\nauto-delete:false\nprefetch-count:{prefetch}");
        self.request(
            &format!("SUBSCRIBE\n{TOPIC}\nid:{id}\nack:{ack}\n{options}"),
            0..0,
        );
    }

    fn send(&mut self, head: &str) {
        if let Some(socket) = &mut self.socket {
            socket.output.extend_from_slice(head.as_bytes());
            socket.output.extend_from_slice(b"\n\n\0");
        }
    }

    fn request(&mut self, head: &str, messages: Range<usize>) {
        self.send(&format!("{head}\nreceipt:{messages:?}"));
        self.receipts.push_back(messages);
    }

    /// Fails with the invariant that the frame violates.
    fn receive(&mut self, head: &Head<'_>, fates: &mut [Fate]) -> Result<(), &'static str> {
        let header = |name| head.get(name).unwrap_or_default();
        if head.command == "RECEIPT" {
            let oldest = self.receipts.pop_front();
            let messages = oldest.filter(|it| format!("{it:?}").as_bytes() == header("receipt-id"));
            fates[messages.ok_or("stomp-receipt-order")?].fill(Fate::Required);
        } else if head.command == "MESSAGE" {
            let is_sent = |at: &usize| fates.get(*at).is_some_and(|it| *it != Fate::Forbidden);
            let number = number(header("number"))
                .filter(is_sent)
                .ok_or("no-ghosts")?;
            if self.delivered.contains_key(&number) && header("redelivered") != b"true" {
                return Err("stomp-redelivered");
            }
            let is_acknowledged = self.settle(&String::from_utf8_lossy(header("ack")));
            *self.delivered.entry(number).or_default() |= is_acknowledged;
        }
        Ok(())
    }

    /// Acknowledges or requeues a message. Returns whether it was acknowledged.
    fn settle(&mut self, id: &str) -> bool {
        if self.rng.permille(800) {
            self.send(&format!("ACK\nid:{id}"));
            return true;
        }
        self.send("BEGIN\ntransaction:t");
        self.send(&format!("ACK\nid:{id}\ntransaction:t"));
        let commits = self.rng.permille(500);
        if commits {
            self.request("COMMIT\ntransaction:t", 0..0);
        } else {
            self.send("ABORT\ntransaction:t");
            self.send(&format!("NACK\nid:{id}\nrequeue:true"));
        }
        commits
    }
}
