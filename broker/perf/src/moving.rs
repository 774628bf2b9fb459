//! Times how long the broker takes to move a backlog to other queues (`--moved-to`).
//!
//! Another program starts the move, for example by setting a policy. The time therefore counts from
//! the last poll that found no new message in the target queues.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use warren_protocol::methods::QueueDeclare;
use warren_protocol::{Method, ShortStr, Table};

use super::client::Connection;
use super::clock::{Clock, nanoseconds, seconds};
use super::context::CHANNEL;
use super::plan::Plan;
use super::report::{Part, rate, rounded};
use super::topology;

const POLL: Duration = Duration::from_millis(10);

/// Waits until the target queues hold `messages`.
///
/// # Errors
/// If no message arrives for `--patience`, or the connection is lost.
pub(super) async fn watch(plan: &Plan, clock: Clock, messages: u64) -> Result<Part> {
    let mut connection = topology::connect(plan).await?;
    let early = count(&mut connection, plan).await?;
    let (mut start_ns, mut changed_ns, mut arrived) = (clock.now(), clock.now(), early);
    eprintln!("phase move begins");
    while arrived < messages {
        tokio::time::sleep(POLL).await;
        let (found, now) = (count(&mut connection, plan).await?, clock.now());
        if found == early && arrived == early {
            start_ns = now;
        }
        if found != arrived {
            (arrived, changed_ns) = (found, now);
        }
        ensure!(
            now - changed_ns < nanoseconds(plan.patience),
            "only {arrived} of {messages} messages reached the queues of --moved-to; set a policy \
             or a shovel that moves them, or raise --patience"
        );
    }
    connection.close().await?;
    let (moved, seconds) = (
        arrived.saturating_sub(early),
        seconds(changed_ns - start_ns),
    );
    Ok(Part {
        seconds: rounded(seconds),
        messages: moved,
        rate: rate(moved, seconds),
        cost: None,
    })
}

async fn count(connection: &mut Connection, plan: &Plan) -> Result<u64> {
    let mut messages = 0;
    for queue in 0..plan.queues {
        let name = plan.consumed_name(queue);
        let declare = QueueDeclare {
            queue: ShortStr::new(name.as_bytes())?,
            passive: true,
            durable: false,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments: Table::EMPTY,
        };
        connection.put(CHANNEL, &Method::QueueDeclare(declare));
        let Method::QueueDeclareOk(ok) = connection.wait_method().await? else {
            bail!("the broker did not answer queue.declare for {name} with declare-ok");
        };
        messages += u64::from(ok.message_count);
    }
    Ok(messages)
}
