//! Lets a worker finish its messages of ordered groups before a drain or a shutdown closes its
//! connection. Otherwise it would keep processing them while other workers move on.
//!
//! Invariant: the connection is closed by the deadline, whatever the client does.

use std::sync::Arc;

use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;

use super::{Client, Handler, events, read_ahead};
use crate::endpoint::consumer::holders::HolderState;
use crate::endpoint::context::StepContext;

/// A close that waits for acknowledgements.
pub(super) struct Finish {
    text: Arc<str>,
    deadline: Instant,
    /// The holders of ordered queues, in ascending order. They get no further messages.
    holders: Vec<u32>,
    /// The holders before this position have finished.
    finished: usize,
}

impl<P> Client<P> {
    #[inline]
    pub(super) fn finish_deadline(&self) -> Option<Instant> {
        Some(self.finish.as_ref()?.deadline)
    }

    /// Whether the holder's new deliveries stay unwritten, until the close requeues them.
    #[inline]
    pub(super) fn is_finishing(&self, holder: u32) -> bool {
        let finish = self.finish.as_ref();
        finish.is_some_and(|it| it.holders.binary_search(&holder).is_ok())
    }

    /// Whether a get must find the queue empty, because the worker would otherwise never finish.
    #[inline]
    pub(crate) fn withholds(&self, queue: &[u8], cx: &StepContext<'_, '_>) -> bool {
        let vhost = self
            .finish
            .as_ref()
            .and_then(|_| cx.env.topology.vhost(self.endpoint.vhost_name()));
        vhost.is_some_and(|vhost| {
            vhost
                .queue(queue)
                .is_some_and(|it| vhost.has_ordered_groups(it))
        })
    }

    pub(super) fn begin_finish(
        &mut self,
        text: Arc<str>,
        millis: u64,
        cx: &mut StepContext<'_, '_>,
    ) {
        let deadline = cx.now.plus_millis(millis);
        if let Some(finish) = &mut self.finish {
            finish.deadline = finish.deadline.min(deadline);
            return;
        }
        let endpoint = &self.endpoint;
        let is_ordered =
            |it: &&HolderState| !it.auto_ack && endpoint.has_ordered_groups(it, cx.env.topology);
        let is_busy = endpoint.holders.iter().any(|it| it.outstanding > 0)
            && !broken!("drain_interrupts_workers");
        let all = endpoint.holders.iter().filter(|_| is_busy);
        let ordered = Vec::from_iter(all.filter(is_ordered));
        for holding in ordered.iter().filter(|it| it.is_consumer()) {
            endpoint.stop_deliveries(holding, cx.work);
        }
        self.finish = Some(Box::new(Finish {
            text,
            deadline,
            holders: ordered.iter().map(|it| it.number).collect(),
            finished: 0,
        }));
    }

    fn has_finished(&mut self, now: Instant) -> bool {
        let is_open = self.is_open();
        let Some(finish) = &mut self.finish else {
            return false;
        };
        if !is_open || finish.deadline <= now || finish.holders.is_empty() {
            return true;
        }
        let holders = &self.endpoint.holders;
        let is_done = |number: &u32| holders.get(*number).is_none_or(|it| it.outstanding == 0);
        let rest = finish.holders[finish.finished..].iter();
        finish.finished += rest.take_while(|it| is_done(it)).count();
        // A delivery that was waiting may have been written to a holder that had finished.
        finish.finished == finish.holders.len() && finish.holders.iter().all(is_done)
    }
}

/// Closes the connection if its worker has finished, or its time is over.
#[inline]
pub(super) fn poll(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let client = session.client_mut();
    if client.finish.is_some()
        && client.has_finished(cx.now)
        && let Some(finish) = client.finish.take()
    {
        read_ahead::publish_overtaken(session, cx);
        events::force_close(session, &finish.text, cx);
    }
}
