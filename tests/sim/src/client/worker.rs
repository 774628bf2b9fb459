//! A worker that uses only transactions. It adds numbered jobs to one queue, moves them to a second
//! queue, and completes them there. Every committed job must be completed, whichever commits fail.

use std::collections::BTreeSet;

use warren_protocol::methods::{
    BasicAck, BasicGet, BasicPublish, QueueDeclare, TxCommit, TxSelect,
};
use warren_protocol::{Method, Properties, ShortStr, Table, content};

use super::{CHANNEL, Client, FRAME_MAX, Stage};
use crate::checker::Checker;

const JOBS: &str = "jobs";
const RESULTS: &str = "results";

/// The jobs of all connections of a run's worker.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    last: u64,
    committed: BTreeSet<u64>,
    completed: BTreeSet<u64>,
    /// At the end of the run, some queue still has messages.
    pub(crate) may_remain: bool,
}

impl Jobs {
    /// The number of queues that a worker declares.
    pub(crate) const QUEUES: usize = 2;

    pub(crate) fn lost(&self) -> impl Iterator<Item = String> {
        let lost = self.committed.difference(&self.completed);
        lost.map(|job| format!("job {job} was committed, and is in neither queue of its worker"))
    }
}

/// The work whose response the worker awaits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Task {
    Add(u64),
    Move,
    Complete,
}

impl Client {
    pub(super) fn act_as_worker(&mut self, checker: &mut Checker) {
        if self.task.is_some() || self.draining && !checker.jobs.may_remain {
            return;
        }
        let task = match self.rng.below(if self.draining { 4 } else { 5 }) {
            0 | 1 => Task::Move,
            2 | 3 => Task::Complete,
            _ => {
                checker.jobs.last += 1;
                Task::Add(checker.jobs.last)
            }
        };
        self.task = Some(task);
        let queue = match task {
            Task::Add(job) => return self.commit(Some((JOBS, job)), None),
            Task::Move => ShortStr::truncated(JOBS),
            Task::Complete => ShortStr::truncated(RESULTS),
        };
        let no_ack = false;
        self.send(|out| BasicGet { queue, no_ack }.encode_frame(CHANNEL, out));
    }

    pub(super) fn handle_as_worker(&mut self, method: &Method<'_>, checker: &mut Checker) {
        match method {
            Method::ChannelOpenOk(_) => self.send(|out| {
                for name in [JOBS, RESULTS] {
                    QueueDeclare {
                        queue: ShortStr::truncated(name),
                        passive: false,
                        durable: true,
                        exclusive: false,
                        auto_delete: false,
                        nowait: false,
                        arguments: Table::EMPTY,
                    }
                    .encode_frame(CHANNEL, out);
                }
                TxSelect.encode_frame(CHANNEL, out);
            }),
            Method::TxSelectOk(_) => self.stage = Stage::Ready,
            Method::BasicGetOk(ok) => self.begin_delivery(ok.delivery_tag, ok.redelivered, false),
            Method::BasicGetEmpty(_) => self.task = None,
            Method::TxCommitOk(_) => {
                if let Some(Task::Add(job)) = self.task.take() {
                    checker.jobs.committed.insert(job);
                }
            }
            // A full disk or a stopping leader has refused a publish.
            Method::ChannelClose(_) => {
                self.task = None;
                self.reopen();
            }
            _ => {}
        }
    }

    /// Handles the message of a `basic.get`.
    pub(super) fn work_on(&mut self, tag: u64, checker: &mut Checker) {
        let Ok(job) = self.body[..].try_into().map(u64::from_le_bytes) else {
            return checker.violate("no-ghosts", "a worker got an unknown body".to_owned());
        };
        if self.task == Some(Task::Complete) {
            checker.jobs.completed.insert(job);
        }
        let result = (self.task == Some(Task::Move)).then_some((RESULTS, job));
        self.commit(result, Some(tag));
    }

    fn commit(&mut self, publish: Option<(&str, u64)>, acknowledged: Option<u64>) {
        self.send(|out| {
            if let Some((queue, job)) = publish {
                BasicPublish {
                    exchange: ShortStr::EMPTY,
                    routing_key: ShortStr::truncated(queue),
                    mandatory: false,
                    immediate: false,
                }
                .encode_frame(CHANNEL, out);
                content::encode(
                    out,
                    CHANNEL,
                    Properties::EMPTY,
                    &job.to_le_bytes(),
                    FRAME_MAX,
                );
            }
            if let Some(delivery_tag) = acknowledged {
                BasicAck {
                    delivery_tag,
                    multiple: false,
                }
                .encode_frame(CHANNEL, out);
            }
            TxCommit.encode_frame(CHANNEL, out);
        });
    }
}
