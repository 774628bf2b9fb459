//! Writes the outcomes of the client's transfers as `disposition` frames.
//!
//! Invariant: a publish gets `accepted` only after all its queues have stored it (rule 11).

use bytes::BytesMut;
use warren_protocol::amqp10::{
    DeliveryState, Disposition, Error, Rejected, Role, condition, frame,
};

use super::Amqp10Session;
use super::fault::Fault;
use super::link::Link;
use super::publish::Destination;
use crate::endpoint::Endpoint;
use crate::endpoint::producer::confirms::{Confirm, Range};

const REFUSED: &str = "has exceeded its maximum length or is unavailable";

/// The outcome of consecutive deliveries of a session.
pub(super) struct Outcomes {
    session: u16,
    ids: Range,
    link: u16,
    confirm: Confirm,
}

impl Amqp10Session {
    /// Writes the known outcomes of all due links. Consecutive deliveries share a frame, even if
    /// they belong to different links, unless they were refused.
    pub(super) fn write_all_outcomes(&mut self) {
        let all = &mut self.scratch.outcomes;
        for at in 0..self.links.due.len() {
            if let Some(Link { state, .. }) = self.links.get_mut(self.links.due[at]) {
                while let Some((ids, confirm)) = state.channel.confirms.pop() {
                    all.push(Outcomes {
                        session: state.session,
                        link: state.number(),
                        ids,
                        confirm,
                    });
                }
            }
        }
        all.sort_unstable_by_key(|it| (it.session, it.ids));
        all.dedup_by(|next, run| {
            let continues = (next.session, next.ids.first, next.confirm)
                == (run.session, run.ids.end, run.confirm);
            let continues =
                continues && (next.confirm != Confirm::Refused || next.link == run.link);
            if continues {
                run.ids.end = next.ids.end;
            }
            continues
        });
        for Outcomes {
            session,
            ids,
            link,
            confirm,
        } in all.drain(..)
        {
            let fault;
            let state = match confirm {
                Confirm::Stored => DeliveryState::Accepted,
                Confirm::Unroutable => DeliveryState::Released,
                Confirm::Refused => {
                    self.client.endpoint.count_not_stored(ids.end - ids.first);
                    fault = refusal(self.links.get_mut(link), &self.client.endpoint);
                    rejected(fault.error())
                }
            };
            let ids = (ids.first as u32, (ids.end - 1) as u32);
            write_disposition(session, ids, state, self.client.out());
        }
    }
}

/// A batch's outcome has neither a queue nor a cause, so only a link to a queue can name it.
#[cold]
fn refusal(link: Option<&mut Link>, endpoint: &Endpoint) -> Fault {
    let queue = match link.and_then(Link::receiver).map(|it| &it.1.destination) {
        Some(Destination::Queue { name, .. }) => endpoint.queue_text(name),
        _ => "a queue".to_owned(),
    };
    Fault::new(
        condition::RESOURCE_LIMIT_EXCEEDED,
        format!("{queue} {REFUSED}"),
    )
}

pub(super) fn rejected(error: Error<'_>) -> DeliveryState<'_> {
    DeliveryState::Rejected(Rejected { error: Some(error) })
}

pub(super) fn write_disposition(
    session: u16,
    (first, last): (u32, u32),
    state: DeliveryState<'_>,
    out: &mut BytesMut,
) {
    let disposition = Disposition {
        role: Role::Receiver,
        first,
        last: (last != first).then_some(last),
        settled: true,
        state: Some(state),
        batchable: false,
    };
    frame::encode(out, session, &disposition);
}
