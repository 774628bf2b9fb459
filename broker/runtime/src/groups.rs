//! Lists a queue's largest and blocked groups for the HTTP and gRPC APIs.
//!
//! Keys are parts of messages, so a caller needs the same permission as for browsing them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use warren_broker_core::exception::Exception;
use warren_broker_core::ids::Holder;
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::shard::group_report::{
    Blocker, GroupQuery, GroupReport, GroupStatus, LISTED_MAX,
};
use warren_broker_core::shard::input::Input;
use warren_protocol::ReplyCode;

use crate::broker::statistics::ViewScope;
use crate::browse::Browser;

const LISTED_DEFAULT: u64 = 20;
/// This is longer than an election.
const RESPONSE_LIMIT: Duration = Duration::from_secs(10);

/// A leader's report, with the names of the consumers that block its groups.
pub struct Groups {
    pub report: GroupReport,
    consumers: BTreeMap<Holder, Consumer>,
}

pub struct Consumer {
    pub tag: Bytes,
    pub connection: String,
}

impl Groups {
    /// `None` also for `basic.get`, and for a consumer that the statistics do not list yet.
    pub fn consumer(&self, group: &GroupStatus) -> Option<&Consumer> {
        self.consumers.get(&holder(group)?)
    }
}

/// The value of `blocked_by` in the APIs.
pub fn blocked_by(group: &GroupStatus) -> Option<&'static str> {
    Some(match group.blocker? {
        Blocker::Holder(_) => "consumer",
        Blocker::RetryDelay => "retry_delay",
        Blocker::Removal => "commit",
        Blocker::Corrupt => "corruption",
    })
}

fn holder(group: &GroupStatus) -> Option<Holder> {
    match group.blocker? {
        Blocker::Holder(holder) => Some(holder),
        Blocker::RetryDelay | Blocker::Removal | Blocker::Corrupt => None,
    }
}

impl Browser {
    /// Lists up to `limit` groups of each kind. The lists are empty if the queue has no groups.
    pub async fn groups(&self, limit: Option<u64>) -> Result<Groups, Exception> {
        let limit = limit.unwrap_or(LISTED_DEFAULT);
        if !(1..=u64::from(LISTED_MAX)).contains(&limit) {
            let text = format!("limit must be from 1 to {LISTED_MAX}");
            return Err(Exception::new(ReplyCode::PreconditionFailed, text));
        }
        // An empty listing applies all access rules, such as those of exclusive queues.
        self.page(u64::MAX, 1, 0).await?;
        let report = self.group_report(limit as u32).await?;
        let holders = Vec::from_iter(report.blocked.iter().filter_map(holder));
        let mut consumers = BTreeMap::new();
        if !holders.is_empty() {
            let view = self.broker.view(ViewScope::CONNECTIONS).await;
            for it in view.consumers(&self.queue) {
                let holder = Holder {
                    session: it.connection.id(),
                    number: it.consumer.number,
                };
                if holders.contains(&holder) {
                    let tag = it.consumer.tag.clone();
                    let connection = it.connection.name.clone();
                    consumers.insert(holder, Consumer { tag, connection });
                }
            }
        }
        Ok(Groups { report, consumers })
    }

    async fn group_report(&self, limit: u32) -> Result<GroupReport, Exception> {
        let queue = &self.queue;
        let input = |requester, token| {
            Input::Groups(GroupQuery {
                queue: queue.id(),
                limit,
                requester,
                token,
            })
        };
        match self
            .broker
            .query_leader(queue.row.shard, input, RESPONSE_LIMIT)
            .await
        {
            Some(Reply::Groups(report)) => Ok(*report),
            Some(Reply::NoQueue) => Err(Exception::no_such("queue", &queue.name, &queue.vhost)),
            _ => Err(Exception::new(
                ReplyCode::InternalError,
                "the queue's leader did not list its groups in time. Try again",
            )),
        }
    }
}
