//! Simulates a single node for one seed, with its disk, clients and faults.
//!
//! Invariants:
//! - The seed and the number of steps determine the whole run.
//! - Each step is one small action: a client acts, bytes are transferred, a session or the lane
//!   runs, a disk operation completes, the clock advances, or a fault occurs. Only the setup of a
//!   connection can take several actions in one step.

use warren_broker_core::dispatch::work::Ticket;
use warren_cluster_core::ids::{Instant, Now, Time};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::log::sim::SimDisk;

use crate::agree::States;
use crate::checker::Checker;
use crate::client::{Client, QueueSpec};
use crate::client_kinds::Kind;
use crate::connection::{Link, transfer_limit};
use crate::node::{Node, Phase, number};
use crate::policies::Policy;
use crate::report::{Report, RunStats};
use crate::rng::Rng;
use crate::run_options::RunOptions;
use crate::trace::Trace;
use crate::world::unsynced::Unsynced;

pub(crate) mod faults;
mod heal;
mod unsynced;

/// Where the wall clock begins, in milliseconds since 1970.
const WALL_MILLIS: u64 = 1_700_000_000_000;
/// The share of connections that are set up within one step. Faults can interrupt the others.
const QUICK_SETUP_PERMILLE: u64 = 800;
/// A setup that takes longer, for example on a stalled disk, continues in random steps.
const SETUP_ROUNDS_MAX: u32 = 200;

/// Runs a seed for `steps` steps, then ends all faults and checks the final state.
#[must_use]
pub fn run(seed: u64, steps: u64, trace: Trace) -> Report {
    let mut world = World::new(seed, trace);
    world.go(steps);
    world.report()
}

/// A slot for one client, which reconnects when it loses its connection.
struct ClientSlot {
    kind: Kind,
    link: Option<Link>,
}

/// The state of a single-node run.
struct World {
    rng: Rng,
    trace: Trace,
    checker: Checker,
    run_options: RunOptions,
    now: Now,
    disk: SimDisk,
    node: Option<Node>,
    /// The state of the previous process when it ended, and whether its shutdown was graceful.
    before: Option<(States, bool)>,
    slots: Vec<ClientSlot>,
    /// Broken connections whose sessions still exist.
    broken: Vec<Link>,
    /// The steps at which a disk stall, a report of low disk space and an alarm end.
    stalled_until: u64,
    short_until: u64,
    alarm_until: u64,
    /// The wall clock has an offset of `clock_error_millis` until `clock_error_until`.
    clock_error_millis: i64,
    began_with_wrong_clock: bool,
    clock_error_until: Instant,
    step: u64,
    next_id: u32,
    stats: RunStats,
    /// A requested policy that its queue does not apply yet.
    policy: Option<(QueueSpec, Policy)>,
    /// The run is in its final phase, without faults.
    is_healing: bool,
    /// The number of unacknowledged deliveries at the last graceful shutdown, until it is compared
    /// after the restart.
    seen: Option<u64>,
    unsynced: Unsynced,
    /// The run has failed and cannot continue.
    over: bool,
}

impl World {
    fn new(seed: u64, trace: Trace) -> Self {
        let mut rng = Rng::new(seed);
        let mut run_options = RunOptions::draw(&mut rng.fork());
        run_options.node.lane.age = crate::run_options::age_of(seed);
        trace.say(|| format!("{run_options:?}"));
        let mut slots = Vec::new();
        let publisher = || ClientSlot {
            kind: Kind::Publisher,
            link: None,
        };
        slots.extend((0..run_options.publishers).map(|_| publisher()));
        let churner = |id| ClientSlot {
            kind: Kind::Churner { id },
            link: None,
        };
        slots.extend((0..run_options.churners).map(churner));
        let auto_delete_slot = |id| ClientSlot {
            kind: Kind::AutoDelete { id },
            link: None,
        };
        slots.extend((0..run_options.auto_delete_clients).map(auto_delete_slot));
        let owner = |id| ClientSlot {
            kind: Kind::Owner { id },
            link: None,
        };
        slots.extend((0..run_options.owners).map(owner));
        for _ in 0..run_options.consumers {
            let kind = Kind::Consumer {
                queue: rng.below(run_options.queues.len() as u64) as usize,
                auto_ack: rng.permille(150),
            };
            slots.push(ClientSlot { kind, link: None });
        }
        Self {
            disk: SimDisk::new(rng.draw()),
            rng,
            trace,
            checker: Checker::of_seed(seed),
            run_options,
            now: Now {
                mono: Instant(1_000_000),
                wall: Time(WALL_MILLIS),
            },
            node: None,
            before: None,
            slots,
            broken: Vec::new(),
            stalled_until: 0,
            short_until: 0,
            alarm_until: 0,
            clock_error_millis: 0,
            began_with_wrong_clock: false,
            clock_error_until: Instant(0),
            step: 0,
            next_id: 0,
            stats: RunStats::default(),
            policy: None,
            is_healing: false,
            seen: None,
            unsynced: Unsynced::default(),
            over: false,
        }
    }

    fn go(&mut self, steps: u64) {
        for step in 0..steps {
            self.step = step;
            self.trace.at(step);
            let micros = self.rng.below(200);
            self.pass(micros);
            self.act();
            self.trace_messages();
            self.inject_fault();
            self.end_faults();
            if self.is_over() {
                return;
            }
        }
        self.heal();
    }

    fn trace_messages(&mut self) {
        for (what, key) in self.checker.notes.drain(..) {
            self.trace.message(what, key);
            self.unsynced.note(key);
        }
        self.unsynced.observe(&self.disk);
    }

    fn is_over(&self) -> bool {
        self.over || !self.checker.violations().is_empty()
    }

    fn report(self) -> Report {
        Report::new(&self.checker, &self.trace, self.stats)
    }

    fn pass(&mut self, micros: u64) {
        self.now.mono.0 += micros;
        if self.clock_error_until <= self.now.mono {
            // A node that has started with its clock behind sees the correction as a jump ahead.
            let was_behind = std::mem::take(&mut self.clock_error_millis) < 0;
            if std::mem::take(&mut self.began_with_wrong_clock) && was_behind {
                self.checker.clock_was_ahead();
            }
        }
        let wall = WALL_MILLIS + self.now.mono.0 / 1000;
        self.checker.now = Time(wall);
        self.now.wall = Time(wall.saturating_add_signed(self.clock_error_millis));
    }

    /// Performs one small random action that is not a fault.
    fn act(&mut self) {
        if self.node.is_none() {
            if self.rng.permille(100) {
                self.start();
            }
            return;
        }
        match self.rng.below(100) {
            0..18 => self.client_acts(),
            18..36 => self.send_to_broker(),
            36..54 => self.run_session(),
            54..68 => self.send_to_client(),
            68..84 => self.step_lane(),
            84..93 => self.complete_disk_ops(),
            93..96 => self.connect_one(),
            96 => self.do_chore(),
            97 => self.push(Input::Tick),
            98 => self.pass(1000),
            _ => self.notice_break(),
        }
    }

    fn any_slot(&mut self) -> usize {
        self.rng.below(self.slots.len() as u64) as usize
    }

    fn client_acts(&mut self) {
        let at = self.any_slot();
        if let Some(link) = &mut self.slots[at].link {
            link.client.act(&mut self.checker);
        }
    }

    fn send_to_broker(&mut self) {
        let at = self.any_slot();
        let unsent = match &self.slots[at].link {
            Some(link) => link.client.to_broker.len(),
            None => return,
        };
        let count = transfer_limit(&mut self.rng).min(unsent);
        self.transfer_to_broker(at, count);
        let link = self.slots[at].link.as_ref();
        if link.is_some_and(|link| link.client.has_left()) {
            self.cut(at);
        }
    }

    fn transfer_to_broker(&mut self, at: usize, count: usize) -> usize {
        let (Some(link), Some(node)) = (&mut self.slots[at].link, &mut self.node) else {
            return 0;
        };
        link.send(node, count)
    }

    fn run_session(&mut self) {
        let broken = self.broken.len() as u64;
        let at = self.rng.below(self.slots.len() as u64 + broken) as usize;
        let events_max = transfer_limit(&mut self.rng);
        self.turn(at, events_max);
    }

    /// Runs the session of a client slot. Indexes after the slots refer to broken connections.
    fn turn(&mut self, at: usize, events_max: usize) -> usize {
        let Some(node) = &mut self.node else {
            return 0;
        };
        let link = match at.checked_sub(self.slots.len()) {
            None => self.slots[at].link.as_mut(),
            Some(broken) => self.broken.get_mut(broken),
        };
        let Some(link) = link else {
            return 0;
        };
        let read = node.turn(link.session, self.now.mono, events_max);
        let closes = node.phase() != Phase::Serving;
        link.client.broker_read(read, closes, &mut self.checker);
        let session = link.session;
        if link.noticed && !node.has_session(session) {
            self.broken.retain(|link| link.session != session);
        }
        self.trace
            .note("read of session", number(session), read as u64);
        read
    }

    fn send_to_client(&mut self) {
        let at = self.any_slot();
        let written = transfer_limit(&mut self.rng);
        let given = transfer_limit(&mut self.rng);
        self.transfer_to_client(at, written, given);
    }

    /// Moves up to `written` bytes from the session to the socket, and up to `given` bytes from
    /// there to the client.
    fn transfer_to_client(&mut self, at: usize, written: usize, given: usize) -> usize {
        let (Some(link), Some(node)) = (&mut self.slots[at].link, &mut self.node) else {
            return 0;
        };
        let bytes = link.receive(node, written, given);
        link.client.handle_bytes(&bytes, &mut self.checker);
        self.trace.bytes(&bytes);
        self.trace.note(
            "bytes for session",
            number(link.session),
            bytes.len() as u64,
        );
        if link.is_closed(node) {
            self.trace
                .note("closed by the node", number(link.session), 0);
            self.cut(at);
            self.detect_disconnects();
        }
        bytes.len()
    }

    fn step_lane(&mut self) {
        let Some(node) = &mut self.node else {
            return;
        };
        let result = node.step(self.now, &mut self.disk, &mut self.trace);
        let incarnation = node.phase();
        if node.take_cleared().is_some() {
            self.checker.transient_exchanges_deleted();
        }
        self.checker
            .record_corruptions(&node.take_corruptions(), true);
        node.show_shards(&mut self.checker);
        // A queue drops messages by a command, which must reach the disk.
        let too_long = node.too_long().filter(|_| !self.disk.is_stalled());
        self.checker.sees_length(0, too_long);
        for session in node.take_overdue() {
            let links = self.slots.iter_mut().filter_map(|slot| slot.link.as_mut());
            let mut links = links.chain(&mut self.broken);
            if let Some(link) = links.find(|link| link.session == session) {
                self.trace.note("is overdue", number(session), 0);
                link.client.consumer_timed_out(&mut self.checker);
            }
        }
        if let Err(error) = result {
            if self.disk.take_failed_sync() {
                self.kill();
            } else {
                self.fail("lane", &error.to_string());
            }
            return;
        }
        self.trace
            .note("lane", incarnation as u64, self.disk.waiting().len() as u64);
        if incarnation == Phase::Stopped {
            self.stopped();
        } else {
            self.check_redelivered_count();
        }
    }

    /// Checks that a graceful shutdown marks only delivered messages as redelivered. The check
    /// needs a node without clients.
    fn check_redelivered_count(&mut self) {
        let Some(node) = &self.node else {
            return;
        };
        let (Some(before), Some(now)) = (self.seen, node.seen()) else {
            return;
        };
        self.seen = None;
        if node.sessions().is_empty() && now > before {
            let text = format!("{now} messages are marked, {before} were handed out");
            self.checker.violate("exact-mark", text);
        }
    }

    fn complete_disk_ops(&mut self) {
        for _ in 0..self.rng.between(1, 4) {
            let Some(completion) = self.disk.complete_one() else {
                return;
            };
            self.trace.note(
                "disk",
                completion.token.0,
                u64::from(completion.result.is_ok()),
            );
            self.unsynced.observe(&self.disk);
            self.push(Input::Disk(completion));
        }
    }

    fn push(&mut self, input: Input<warren_broker_core::shard::input::Input, Ticket>) {
        if let Some(node) = &mut self.node {
            node.push(input);
        }
    }

    fn do_chore(&mut self) {
        if let Some(node) = &mut self.node {
            node.sweep(true);
            node.do_chores(self.now.mono);
        }
        self.request_pending_policies();
    }

    fn connect_one(&mut self) {
        let at = self.any_slot();
        let is_new = self.slots[at].link.is_none();
        self.connect(at);
        if is_new && self.rng.permille(QUICK_SETUP_PERMILLE) {
            self.finish_setup(at);
        }
    }

    /// Runs a client's handshake and declarations without faults. In random steps, these round
    /// trips take longer than most connections last, so most runs would publish nothing.
    fn finish_setup(&mut self, at: usize) {
        for _ in 0..SETUP_ROUNDS_MAX {
            let link = self.slots[at].link.as_ref();
            if self.is_over() || link.is_none_or(|link| link.client.is_ready()) {
                return;
            }
            self.transfer_to_broker(at, usize::MAX);
            self.turn(at, usize::MAX);
            self.step_lane();
            self.complete_disk_ops();
            self.transfer_to_client(at, usize::MAX, usize::MAX);
        }
    }

    fn connect(&mut self, at: usize) {
        let Some(node) = &mut self.node else {
            return;
        };
        let kind = self.slots[at].kind;
        if self.slots[at].link.is_some() || node.phase() != Phase::Serving {
            return;
        }
        if self
            .broken
            .iter()
            .any(|link| kind.waits_for(link.client.role()))
        {
            return;
        }
        self.next_id += 1;
        let role = self.slots[at].kind.role(
            self.next_id,
            self.is_healing,
            &self.run_options.queues,
            &mut self.rng,
        );
        let session = node.open_session(self.now.mono, self.rng.draw());
        self.trace
            .say(|| format!("session {} is {role:?}", number(session)));
        let client = Client::new(role, self.run_options.queues.clone(), self.rng.fork());
        self.slots[at].link = Some(Link::new(client, session));
    }

    /// Reports a violation and ends the run.
    fn fail(&mut self, invariant: &'static str, text: &str) {
        self.checker.violate(invariant, text.to_owned());
        self.over = true;
    }
}
