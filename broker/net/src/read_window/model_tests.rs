//! Runs read windows, consumer lags and permits together, with events in random orders.
//!
//! A connection runs only after it was woken, so a lost wake-up leaves its publishes unread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use warren_broker_core::dispatch::work::Work;
use warren_broker_core::ids::{Holder, QueueId, SessionId};
use warren_broker_core::shard::input::{Input, Window};
use warren_cluster_core::ids::ShardId;
use warren_runtime::broker::lagging_queues::{LaggingQueues, Permit};

use super::{ReadWindow, WINDOW_BYTES};
use crate::consumer_lag::ConsumerLag;

const CONNECTIONS: usize = 5;
const EVENTS: usize = 300;
const WINDOW: Window = Window {
    messages: 100,
    bytes: 1000,
};

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A delivery, or the credit that its consumer returns.
#[derive(Clone, Copy)]
struct Delivery {
    connection: usize,
    queue: QueueId,
    messages: u32,
    /// The number of further deliveries in the consumer's backlog.
    backlog: usize,
}

#[derive(Default)]
struct Lane {
    /// `None` stands for publishes.
    inputs: VecDeque<Option<Delivery>>,
    handled: usize,
    waiters: Vec<(usize, Waker)>,
}

impl Lane {
    fn submit(&mut self, input: Option<Delivery>) -> usize {
        self.inputs.push_back(input);
        self.handled + self.inputs.len()
    }

    fn poll_handled(&mut self, receipt: usize, waker: &Waker) -> Poll<()> {
        if receipt <= self.handled {
            return Poll::Ready(());
        }
        self.waiters.push((receipt, waker.clone()));
        Poll::Pending
    }
}

/// It may publish and consume, also on the same queue.
struct Connection {
    window: ReadWindow<usize, Permit>,
    lag: ConsumerLag<usize>,
    woken: Arc<Woken>,
    /// The queue and size of each publish in the socket.
    unread: VecDeque<(QueueId, usize)>,
    last_queue: QueueId,
    mailbox: Vec<Delivery>,
    is_socket_full: bool,
}

impl Connection {
    fn new() -> Self {
        Self {
            window: ReadWindow::new(),
            lag: ConsumerLag::new(),
            woken: Arc::default(),
            unread: VecDeque::new(),
            last_queue: QueueId(0),
            mailbox: Vec::new(),
            is_socket_full: false,
        }
    }

    /// Makes the calls of a real connection's round, in the same order.
    fn round(&mut self, lane: &mut Lane, queues: &LaggingQueues) {
        if !self.woken.0.swap(false, Ordering::Relaxed) {
            return;
        }
        let waker = Waker::from(Arc::clone(&self.woken));
        let may_read = self.window.may_read(
            &mut Context::from_waker(&waker),
            |receipt, cx| lane.poll_handled(*receipt, cx.waker()),
            || queues.request_permit(self.last_queue),
        );
        if may_read && let Some((queue, bytes)) = self.unread.pop_front() {
            self.last_queue = queue;
            self.window.record_read(bytes);
            self.window.record_publishes(lane.submit(None));
            waker.wake_by_ref();
        }
        self.lag.begin_round(|it| lane.poll_handled(*it, &waker));
        while !self.is_socket_full
            && let Some(delivery) = self.mailbox.pop()
        {
            self.lag.record_work(&credit(delivery), WINDOW, queues);
            self.lag.record_receipt(&lane.submit(Some(delivery)));
            waker.wake_by_ref();
        }
        self.lag.end_round(!self.mailbox.is_empty());
    }
}

fn credit(delivery: Delivery) -> Work {
    let (session, number) = (SessionId(1), 1);
    let credit = Input::Credit {
        queue: delivery.queue,
        holder: Holder { session, number },
        messages: delivery.messages,
        bytes: 0,
    };
    let mut work = Work::default();
    work.request(ShardId(1), credit);
    work
}

struct Node {
    random: u64,
    lane: Lane,
    queues: LaggingQueues,
    connections: [Connection; CONNECTIONS],
}

impl Node {
    fn below(&mut self, bound: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 33) as usize % bound
    }

    fn wake(&mut self, at: usize) -> &mut Connection {
        self.connections[at].woken.wake_by_ref();
        &mut self.connections[at]
    }

    fn step_lane(&mut self, inputs: usize) {
        for _ in 0..inputs.min(self.lane.inputs.len()) {
            self.lane.handled += 1;
            if let Some(mut next) = self.lane.inputs.pop_front().flatten()
                && next.backlog > 0
            {
                next.backlog -= 1;
                self.wake(next.connection).mailbox.push(next);
            }
        }
        let handled = self.lane.handled;
        let due = self.lane.waiters.extract_if(.., |it| it.0 <= handled);
        due.for_each(|(_, waker)| waker.wake());
    }

    fn random_event(&mut self) {
        let (at, queue) = (self.below(CONNECTIONS), QueueId(self.below(2) as u64));
        match self.below(50) {
            0 => self.connections[at] = Connection::new(),
            1 => self.wake(at).is_socket_full ^= true,
            2 | 3 => {
                let delivery = Delivery {
                    connection: at,
                    queue,
                    messages: [50, 100, 100][self.below(3)],
                    backlog: [0, 0, 1, 2, 5, usize::MAX][self.below(6)],
                };
                self.wake(at).mailbox.push(delivery);
            }
            4..20 => {
                let bytes = self.below(2 * WINDOW_BYTES);
                self.wake(at).unread.push_back((queue, bytes));
            }
            inputs @ 20..28 => self.step_lane(inputs - 19),
            _ => self.connections[at].round(&mut self.lane, &self.queues),
        }
    }
}

/// In the end only the node's threads run. Full sockets stay full, and some backlogs never end.
#[test]
fn no_publisher_waits_forever_after_any_order_of_events() {
    let mut slowed = 0;
    for seed in 0..1000 {
        let mut node = Node {
            random: seed,
            lane: Lane::default(),
            queues: LaggingQueues::default(),
            connections: std::array::from_fn(|_| Connection::new()),
        };
        (0..node.below(EVENTS)).for_each(|_| node.random_event());
        slowed += u32::from(
            node.connections
                .iter()
                .any(|it| it.window.waits_for_permit()),
        );
        let is_done = (0..2 * EVENTS).any(|_| {
            node.step_lane(usize::MAX);
            for connection in &mut node.connections {
                connection.round(&mut node.lane, &node.queues);
            }
            let mut all = node.connections.iter();
            all.all(|it| it.unread.is_empty() && !it.window.is_waiting())
        });
        assert!(is_done, "seed {seed}");
    }
    assert!(slowed > 50, "only {slowed} runs have slowed a publisher");
}
