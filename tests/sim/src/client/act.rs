//! Chooses the next action of a connected client: publishing or settling.

use warren_protocol::ShortStr;
use warren_protocol::methods::{BasicAck, BasicGet, BasicNack, BasicReject};

use super::{CHANNEL, Client, QueueSpec, Role, Settlement, Stage, has_dead_letters};
use crate::checker::Checker;

/// The maximum number of unacknowledged messages that a `basic.get` client holds.
const HELD_MAX: usize = 20;

impl Client {
    /// Performs one random action of the client's role.
    pub fn act(&mut self, checker: &mut Checker) {
        if self.stage != Stage::Ready {
            return;
        }
        match self.role {
            Role::Publisher { id } => self.publish_some(id, checker),
            Role::Consumer { .. } => self.settle_some(checker),
            Role::Getter { queue, .. } => self.get_or_settle(queue, checker),
            Role::Churner { id } => self.churn_some(id, checker),
            Role::AutoDelete { id } => self.use_auto_delete_queue(id),
            Role::Caller => self.call(checker),
            Role::Owner { id } => self.own(id, checker),
            Role::Instance => self.act_as_instance(checker),
            Role::Worker => self.act_as_worker(checker),
            Role::Inspector => {}
        }
    }

    fn get_or_settle(&mut self, queue: QueueSpec, checker: &mut Checker) {
        let full = self.held.len() >= HELD_MAX;
        if self.getting {
            // Later methods on the channel would wait behind the `basic.get`.
            return;
        }
        if self.draining || full || self.rng.permille(300) {
            self.settle_some(checker);
            return;
        }
        self.getting = true;
        self.send(|out| {
            BasicGet {
                queue: ShortStr::truncated(&queue.name()),
                no_ack: false,
            }
            .encode_frame(CHANNEL, out);
        });
    }

    fn settle_some(&mut self, checker: &mut Checker) {
        if self.held.is_empty() {
            return;
        }
        let count = self.rng.between(1, self.held.len() as u64) as usize;
        match if self.draining { 0 } else { self.rng.below(20) } {
            0..=11 => self.acknowledge_first(count, checker),
            12..=15 => self.acknowledge_one(count - 1, checker),
            16 => self.requeue_first(count, checker),
            17 => self.reject_one(count - 1, true, checker),
            18 => self.reject_one(count - 1, false, checker),
            // Keep the messages unacknowledged.
            _ => {}
        }
    }

    fn acknowledge_first(&mut self, count: usize, checker: &mut Checker) {
        let (delivery_tag, _) = self.held[count - 1];
        self.send(|out| {
            BasicAck {
                delivery_tag,
                multiple: true,
            }
            .encode_frame(CHANNEL, out);
        });
        for (_, key) in self.held.drain(..count).collect::<Vec<_>>() {
            self.release(key, checker);
            self.settling
                .push_back((self.sent, key, Settlement::Acknowledged));
        }
    }

    fn acknowledge_one(&mut self, index: usize, checker: &mut Checker) {
        let Some((delivery_tag, key)) = self.held.remove(index) else {
            return;
        };
        self.send(|out| {
            BasicAck {
                delivery_tag,
                multiple: false,
            }
            .encode_frame(CHANNEL, out);
        });
        self.release(key, checker);
        self.settling
            .push_back((self.sent, key, Settlement::Acknowledged));
    }

    fn requeue_first(&mut self, count: usize, checker: &mut Checker) {
        let (delivery_tag, _) = self.held[count - 1];
        self.send(|out| {
            BasicNack {
                delivery_tag,
                multiple: true,
                requeue: true,
            }
            .encode_frame(CHANNEL, out);
        });
        for (_, key) in self.held.drain(..count).collect::<Vec<_>>() {
            self.release(key, checker);
        }
    }

    fn reject_one(&mut self, index: usize, requeue: bool, checker: &mut Checker) {
        let Some((delivery_tag, key)) = self.held.remove(index) else {
            return;
        };
        self.release(key, checker);
        if requeue {
            checker.fails(key);
        }
        self.send(|out| {
            BasicReject {
                delivery_tag,
                requeue,
            }
            .encode_frame(CHANNEL, out);
        });
        if !requeue {
            let settlement = match has_dead_letters(key.queue) {
                true => Settlement::Rejected,
                false => Settlement::Acknowledged,
            };
            self.settling.push_back((self.sent, key, settlement));
        }
    }
}
