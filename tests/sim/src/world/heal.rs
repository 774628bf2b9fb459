//! Ends a single-node run: stops all faults, drains the queues and checks for leaks.

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::inbox::Input;

use super::{ClientSlot, World};
use crate::client::{Client, Role};
use crate::client_kinds::Kind;
use crate::node::{Node, Phase};

/// Rounds within which everything must have come to rest.
const ROUNDS_MAX: u32 = 500_000;
/// Rounds without progress (and a second each) after which nothing will come any more.
const QUIET_ROUNDS: u32 = 4;
/// Timers that still fire after this many seconds are endless retries.
const RETRY_SECONDS: u32 = 1000;
const SECOND_MICROS: u64 = 1_000_000;
/// Longer than it takes until a clock is believed that was set.
const EXPIRE_MICROS: u64 = 90 * SECOND_MICROS;
/// Longer than dead letters wait behind one whose body is damaged, and how often they may.
const DAMAGED_MICROS: u64 = 130 * SECOND_MICROS;
const DAMAGED_TIMES: u32 = 8;

impl World {
    /// Lets everything come to rest, then checks.
    pub(super) fn heal(&mut self) {
        self.trace.note("healing", 0, 0);
        self.heals = true;
        self.end_all_faults();
        self.let_expire();
        self.add_drains();
        self.settle();
        for _ in 0..DAMAGED_TIMES {
            if self.has_only_damaged() {
                break;
            }
            self.pass(DAMAGED_MICROS);
            self.settle();
        }
        if self.is_over() {
            return;
        }
        self.check_quiet();
        self.check_churned();
        self.check_counts();
        self.checker.drained();
        if self.is_over() {
            return;
        }
        self.check_leaks();
    }

    /// What lives for a second or less is over before anybody comes for it.
    fn let_expire(&mut self) {
        // Dead letters for a full queue are retried until it has a consumer.
        self.settle_within(RETRY_SECONDS);
        self.pass(EXPIRE_MICROS);
        self.checker.nothing_is_under_way();
    }

    /// Whether no message is left whose body is as it was.
    fn has_only_damaged(&self) -> bool {
        let shards = (1..=self.run_options.node.lane.shards).map(ShardId);
        let node = self.node.as_ref();
        let left = node.map_or(0, |node| node.message_count(&shards.collect()));
        left <= self.checker.damaged() as u64
    }

    fn end_all_faults(&mut self) {
        self.set_the_clock_right();
        self.disk.set_stalled(false);
        self.disk.set_failing_sync(false);
        if self.disk.take_failed_sync() {
            self.kill();
        }
        let ends = |node: &Node| matches!(node.phase(), Phase::Closing | Phase::Stopping);
        if self.node.as_ref().is_some_and(ends) {
            self.stop_and_wait();
        }
        if self.node.is_none() && !self.is_over() {
            self.start();
        }
        self.push(Input::FreeDisk { bytes: u64::MAX });
        if let Some(node) = &mut self.node {
            node.alarm(None);
        }
        self.notice_all();
        for place in &mut self.places {
            if let Some(link) = &mut place.link {
                link.client.draining = true;
            }
        }
    }

    /// Consumers for all queues; publishers that are gone stay away.
    fn add_drains(&mut self) {
        // Those with queues of their own come back to delete them; an auto-delete queue that lost
        // its consumer with its node waits for another one.
        let owns = |place: &ClientSlot| {
            let kind = place.kind;
            matches!(
                kind,
                Kind::Churner { .. } | Kind::Fleeting { .. } | Kind::Owner { .. }
            )
        };
        self.places
            .retain(|place| place.link.is_some() || owns(place));
        for queue in 0..self.run_options.queues.len() {
            let kind = Kind::Consumer {
                queue,
                auto_ack: false,
            };
            self.places.push(ClientSlot { kind, link: None });
        }
    }

    /// Lets everything happen until nothing does.
    fn settle(&mut self) {
        self.settle_within(u32::MAX);
    }

    /// Like [`Self::settle`], but waits for timers for at most this many seconds.
    fn settle_within(&mut self, mut seconds: u32) {
        let mut quiet = 0;
        for _ in 0..ROUNDS_MAX {
            if self.is_over() || quiet == QUIET_ROUNDS || seconds == 0 {
                return;
            }
            let progress = self.round();
            self.tell_messages();
            if progress {
                quiet = 0;
                self.pass(100);
            } else {
                quiet += 1;
                seconds -= 1;
                self.pass(SECOND_MICROS);
            }
        }
        let state = self.node.as_ref().map(Node::state).unwrap_or_default();
        self.fail("liveness", &format!("it does not come to rest: {state}"));
    }

    /// A turn for everyone; whether anything happened.
    fn round(&mut self) -> bool {
        let mut progress = false;
        for at in 0..self.places.len() {
            self.connect(at);
            if let Some(link) = &mut self.places[at].link {
                link.client.draining = true;
                link.client.act(&mut self.checker);
            }
            progress |= self.move_up(at, usize::MAX) > 0;
            progress |= self.turn(at, usize::MAX) > 0;
            progress |= self.move_down(at, usize::MAX, usize::MAX) > 0;
        }
        for at in self.places.len()..self.places.len() + self.broken.len() {
            progress |= self.turn(at, usize::MAX) > 0;
        }
        while let Some(completion) = self.disk.complete_one() {
            progress = true;
            self.push(Input::Disk(completion));
        }
        let Some(node) = &mut self.node else {
            return progress;
        };
        node.sweep(true);
        progress |= node.do_chores(self.now.mono);
        progress |= !node.is_idle();
        self.lane_turns();
        progress
    }

    /// Whoever asked has an answer.
    fn check_quiet(&mut self) {
        let places = self.places.iter();
        let waits =
            |place: &&ClientSlot| place.link.as_ref().is_none_or(|it| !it.client.is_quiet());
        let names = places.filter(waits).map(|place| match &place.link {
            Some(link) => format!("{:?} {}", link.client.role(), link.client.state()),
            None => format!("{:?} cannot connect", place.kind),
        });
        let names: Vec<String> = names.collect();
        for name in names {
            self.checker
                .violate("liveness", format!("waits for ever: {name}"));
        }
    }

    /// Churning clients have deleted their queues, and deleted they are.
    fn check_churned(&mut self) {
        for place in &self.places {
            if let Kind::Churner { id } = place.kind
                && !Client::has_tidied_up(id, &self.checker)
            {
                let text = format!("churning client {id} cannot delete its queues");
                self.checker.violate("liveness", text);
            }
        }
    }

    /// All queues are empty, as they say themselves.
    fn check_counts(&mut self) {
        let Some(node) = &mut self.node else {
            return;
        };
        let session = node.open_session(self.now.mono, self.rng.draw());
        let mut client = Client::new(
            Role::Inspector,
            self.run_options.queues.clone(),
            self.rng.fork(),
        );
        client.draining = true;
        self.places.push(ClientSlot {
            kind: Kind::Publisher,
            link: Some(super::Link {
                client,
                session,
                wire: bytes::BytesMut::new(),
                noticed: false,
            }),
        });
        self.settle();
        let Some(place) = self.places.pop() else {
            return;
        };
        let Some(link) = place.link else {
            self.fail("liveness", "the inspector's connection broke");
            return;
        };
        if link.client.counts().len() != self.run_options.queues.len() {
            self.fail("liveness", "the inspector has no answer");
        }
        for (queue, messages, consumers) in link.client.counts() {
            if *messages > 0 || *consumers == 0 {
                let text = format!("queue {queue} has {messages} messages, {consumers} consumers");
                self.checker.violate("liveness", text);
            }
        }
        if let Some(node) = &mut self.node {
            node.disconnect(session, self.now.mono);
        }
    }

    /// Only the durable queues of the run are left, everywhere.
    fn check_queues(&mut self) {
        let Some(node) = &self.node else {
            return;
        };
        if node.has_exchange(Client::PASSING) {
            let text = "a transient exchange is there after a start".to_owned();
            self.checker.violate("nothing-leaks", text);
            return;
        }
        let durable = self
            .run_options
            .queues
            .iter()
            .filter(|it| it.durable)
            .count();
        let (named, held, tombstones) = node.queue_counts();
        // Not every durable queue was declared in a short run.
        // And what waits at an exchange or for a time has one. Two more test a length limit.
        if named > 3 * durable + 4 || held != named || tombstones > 0 {
            let text = format!(
                "{named} queues have names, {held} are in shards, {tombstones} tombstones: \
                 {durable} durable ones were used, with a detour and dead letters each"
            );
            self.checker.violate("nothing-leaks", text);
        }
    }

    /// Ends the node in order.
    fn stop_and_wait(&mut self) {
        let is_up = |node: &Node| !matches!(node.phase(), Phase::Stopping);
        if self.node.as_ref().is_some_and(is_up) {
            self.stop_lane();
        }
        for _ in 0..ROUNDS_MAX {
            if self.node.is_none() || self.is_over() {
                return;
            }
            while let Some(completion) = self.disk.complete_one() {
                self.push(Input::Disk(completion));
            }
            self.pass(SECOND_MICROS / 100);
            self.lane_turns();
        }
        self.fail("liveness", "the lane does not stop");
    }

    /// Segments, memory and checkpoints are back at their floor.
    fn check_leaks(&mut self) {
        let Some(node) = &self.node else {
            return;
        };
        let figures = node.figures();
        if figures.memory_bytes > 0 {
            let text = format!("{} bytes of drained unlogged queues", figures.memory_bytes);
            self.checker.violate("nothing-leaks", text);
        }
        self.stop_and_wait();
        if self.is_over() {
            return;
        }
        self.places.clear();
        self.start();
        self.settle();
        self.check_queues();
        let names = self.disk.names();
        let sizes = names
            .iter()
            .map(|name| (*name, self.disk.len(*name).unwrap_or(0)));
        let sizes: Vec<_> = sizes.collect();
        self.trace.say(|| format!("left on the disk: {sizes:?}"));
        let used: u64 = sizes.iter().map(|(_, len)| len).sum();
        let lane = &self.run_options.node.lane;
        let floor = 4 * u64::from(lane.segment_bytes) + FLOOR_CHECKPOINT_BYTES;
        // What a shard has in the log without a checkpoint stays.
        let all_saved = lane.last_checkpoint_bytes_min == 1;
        // What is damaged stays, with the segment that it is in.
        if all_saved && used > floor && self.checker.damaged() == 0 {
            let text = format!("{used} bytes on the disk, floor {floor}: {sizes:?}");
            self.checker.violate("nothing-leaks", text);
        }
    }
}

/// Checkpoints of empty shards, all together.
const FLOOR_CHECKPOINT_BYTES: u64 = 16 << 10;
