//! Follows a migration until the queues that it moves are empty.
//!
//! Invariant: a queue counts as empty only if its broker and its shovel both report that.
//! An unknown count is never taken for zero.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Migration;
use super::local::{self, Direction};
use super::queues::{self, Queues};
use crate::output::{self, Progress};
use warren_api::admin_v1 as proto;

const PERIOD: Duration = Duration::from_secs(1);

/// The state of all moved queues at one moment.
#[derive(Default, Debug)]
pub(super) struct Survey {
    /// The messages that each queue's shovel has forwarded since it last started.
    moved: BTreeMap<(String, String), u64>,
    remaining: u64,
    /// The consumers other than the shovels.
    pub(super) other_consumers: u64,
    /// The first reason, apart from remaining messages, why the queues do not count as empty.
    problem: Option<String>,
}

impl Survey {
    pub(super) fn new(from: &Queues, shovels: &[proto::Link]) -> Self {
        let (shovels, mut survey) = (local::sources(shovels), Self::default());
        for (key @ (vhost, name), queue) in queues::movable(from) {
            let shovel = shovels.get(key);
            let unmoved = shovel.map_or(0, |it| it.backlog.unwrap_or(0) + it.pending);
            survey.remaining += unmoved.max(queue.messages.unwrap_or(0));
            survey.other_consumers += queue.consumers.saturating_sub(shovel.is_some().into());
            survey
                .moved
                .insert(key.clone(), shovel.map_or(0, |it| it.forwarded));
            let problem = match shovel {
                None => "it has no shovel; run `warren migrate move` or `back` again".to_owned(),
                Some(it) if it.state == "starting" => "its shovel is starting".to_owned(),
                Some(it) if it.state != "running" => it.error.clone(),
                Some(_) if queue.messages.is_none() => "its length is not reported".to_owned(),
                Some(_) => continue,
            };
            survey
                .problem
                .get_or_insert_with(|| format!("queue '{name}' in vhost '{vhost}': {problem}"));
        }
        survey
    }

    fn is_empty(&self) -> bool {
        self.remaining == 0 && self.problem.is_none()
    }

    /// Prints the moved messages of each queue, and its length in the cluster that they went to.
    pub(super) fn print(&self, to: &Queues, is_json: bool) -> std::io::Result<()> {
        let rows = self
            .moved
            .iter()
            .map(|(key, moved)| (key, *moved, to.get(key).and_then(|it| it.messages)));
        output::list(
            rows.collect(),
            is_json,
            |(key, moved, messages)| {
                let (vhost, name) = key;
                json!({ "vhost": vhost, "name": name, "moved": moved, "messages": messages })
            },
            ["VHOST", "QUEUE", "MOVED", "MESSAGES NOW"],
            |((vhost, name), moved, messages)| {
                let messages = messages.map(|it| it.to_string()).unwrap_or_default();
                [vhost.clone(), name.clone(), moved.to_string(), messages]
            },
        )
    }
}

impl Migration {
    /// Waits until the queues are empty. With `quiet`, they must also stay empty for that long, and
    /// have no other consumers. Returns `None` after `timeout_seconds`.
    pub(super) async fn await_empty(
        &self,
        direction: Direction,
        timeout_seconds: u64,
        quiet: Option<Duration>,
    ) -> Result<Option<Survey>> {
        let (began, mut progress) = (Instant::now(), Progress::counting("moved", "messages"));
        let (mut last, mut empty_since) = (Survey::default(), None);
        let mut first_total = None;
        loop {
            // A node of either cluster may restart while this runs.
            let survey = self
                .survey(direction, quiet.is_some())
                .await
                .unwrap_or_else(|error| Survey {
                    problem: Some(output::error(&error)),
                    ..Survey::default()
                });
            let moved: u64 = survey.moved.values().sum();
            let small = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
            // The source's length is some seconds old, so it can include moved messages.
            let total = *first_total.get_or_insert(moved + survey.remaining);
            progress.set(small(moved), small(total.max(moved)));
            if let Some(problem) = survey
                .problem
                .as_ref()
                .filter(|_| survey.problem != last.problem)
            {
                eprintln!("waiting: {}", output::printable(problem));
            }
            if !survey.is_empty() || survey.moved != last.moved {
                empty_since = None;
            }
            let is_quiet = |since: &mut Instant| quiet.is_none_or(|it| since.elapsed() >= it);
            if survey.is_empty() && is_quiet(empty_since.get_or_insert_with(Instant::now)) {
                progress.finish();
                return Ok(Some(survey));
            }
            if began.elapsed().as_secs() >= timeout_seconds {
                progress.finish();
                let cause = survey.problem.unwrap_or_else(|| match survey.remaining {
                    0 => "messages have arrived within the quiet period".to_owned(),
                    messages => format!("{messages} messages remain"),
                });
                self.say(&format!("Not done yet: {cause}. The shovels keep running."));
                return Ok(None);
            }
            last = survey;
            sleep(PERIOD).await;
        }
    }

    /// With `is_final`, delayed messages and other consumers also count.
    async fn survey(&self, direction: Direction, is_final: bool) -> Result<Survey> {
        let shovels = self.local.shovels(direction).await?;
        let mut survey = Survey::new(&self.queues(direction).await?, &shovels);
        if is_final && direction == Direction::In {
            survey.remaining += self.source.delayed_messages().await?;
        }
        if let (true, consumers @ 1..) = (is_final, survey.other_consumers) {
            let text = format!("{} still has {consumers} consumers", direction.origin());
            survey.problem.get_or_insert(text);
        }
        Ok(survey)
    }
}

#[cfg(test)]
mod tests {
    use super::super::queues::Queue;
    use super::*;

    #[test]
    fn queue_is_empty_only_if_its_broker_and_its_running_shovel_agree() {
        let is_empty = |messages, shovel: Option<(&str, u64)>| {
            let queue = Queue {
                messages,
                ..Queue::default()
            };
            let queues = Queues::from([((String::new(), "q".to_owned()), queue)]);
            let shovel = shovel.map(|(state, pending)| proto::Link {
                state: state.to_owned(),
                pending,
                source: Some(proto::LinkEnd {
                    queue: Some("q".to_owned()),
                    ..Default::default()
                }),
                ..Default::default()
            });
            Survey::new(&queues, shovel.as_slice()).is_empty()
        };
        assert!(is_empty(Some(0), Some(("running", 0))));
        assert!(!is_empty(Some(1), Some(("running", 0))));
        assert!(!is_empty(None, Some(("running", 0))));
        assert!(!is_empty(Some(0), Some(("running", 1))));
        assert!(!is_empty(Some(0), Some(("failed", 0))));
        assert!(!is_empty(Some(0), None));
    }
}
