//! `disposition` frames, with which the client settles its deliveries.
//!
//! Invariant: the cost depends on the unsettled deliveries in the range, and not on its size.

use bytes::Bytes;
use warren_protocol::amqp10::{
    DeliveryState, Disposition, Map, Role, condition, descriptor, frame, serial_distance,
};

use super::Amqp10Session;
use super::fault::Stop;
use super::link::Link;
use crate::endpoint::context::StepContext;
use crate::message::amqp10::{encoded_originals, headers_of};
use crate::shard::input::{ANNOTATION_BYTES_MAX, Verdict};

/// The most bytes of annotations that one frame may add to all its deliveries together.
const RANGE_ANNOTATION_BYTES_MAX: usize = 4 << 20;

impl Amqp10Session {
    #[inline]
    pub(super) fn handle_disposition(
        &mut self,
        channel: u16,
        disposition: &Disposition<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let Some((verdict, headers)) = interpret(disposition)? else {
            return Ok(());
        };
        let session = self.sessions.require(channel)?;
        let (first, last) = (
            disposition.first,
            disposition.last.unwrap_or(disposition.first),
        );
        if last < first && serial_distance(first, last) == 0 {
            let text = format!("the disposition's last id ({last}) precedes its first ({first})");
            return Err(Stop::session(condition::INVALID_FIELD, text));
        }
        let behind = (session.next_delivery as u32).wrapping_sub(first);
        let mut from = session.next_delivery - u64::from(behind);
        let (to, mut annotated) = (from + u64::from(last.wrapping_sub(first)), 0);
        let mut resumed = Vec::new();
        while from <= to
            && let Some(entry) = session.unsettled.take_first_in(from..=to)
        {
            from = entry.tag + 1;
            let link = self.links.get_mut(entry.holder as u16);
            let unacked = link.map(|it| &mut it.state.channel.consumers.unacked);
            let Some(delivery) = unacked.and_then(|it| it.take(entry.message.0)) else {
                let link = entry.holder as u16;
                if self.links.get_mut(link).is_some_and(Link::settle_overdue) {
                    resumed.push(link);
                }
                continue;
            };
            if let Some(headers) = &headers {
                annotated += headers.len();
                check_size(annotated, RANGE_ANNOTATION_BYTES_MAX)?;
                self.client
                    .endpoint
                    .annotate(&delivery, headers.clone(), cx.work);
            }
            self.client.endpoint.settle(&delivery, verdict, cx);
        }
        if !disposition.settled {
            let state = disposition
                .state
                .filter(|it| *it == DeliveryState::Accepted);
            let answer = Disposition {
                role: Role::Sender,
                settled: true,
                state,
                ..*disposition
            };
            frame::encode(self.client.out(), channel, &answer);
        }
        for link in resumed {
            self.resume_overdue(link, cx);
        }
        Ok(())
    }
}

/// The verdict and the new headers, or `None` if the frame settles no delivery of the server.
#[inline]
fn interpret(disposition: &Disposition<'_>) -> Result<Option<(Verdict, Option<Bytes>)>, Stop> {
    let verdict = match &disposition.state {
        _ if disposition.role == Role::Sender => return Ok(None),
        Some(DeliveryState::Accepted) => Verdict::Ack,
        Some(DeliveryState::Rejected(_)) => Verdict::Reject,
        Some(DeliveryState::Modified(modified)) => {
            let verdict = match modified.undeliverable_here {
                true => Verdict::Reject,
                false => Verdict::Requeue {
                    failed: modified.delivery_failed,
                },
            };
            let annotations = modified.message_annotations.filter(|it| !it.is_empty());
            return Ok(Some((verdict, annotations.map(headers).transpose()?)));
        }
        Some(DeliveryState::Other(code)) if *code != descriptor::RECEIVED => {
            let text = format!("the delivery state {code:#x} is not supported");
            return Err(Stop::session(condition::NOT_IMPLEMENTED, text));
        }
        None | Some(DeliveryState::Other(_)) if !disposition.settled => return Ok(None),
        None | Some(DeliveryState::Released | DeliveryState::Other(_)) => {
            Verdict::Requeue { failed: false }
        }
    };
    Ok(Some((verdict, None)))
}

#[cold]
fn headers(annotations: Map<'_>) -> Result<Bytes, Stop> {
    let mut keys = annotations
        .iter()
        .map(|(key, _)| key.as_str().unwrap_or_default());
    if let Some(key) = keys.find(|it| !it.starts_with("x-")) {
        let text = format!("the annotation '{key}' is reserved; use a key that starts with 'x-'");
        return Err(Stop::session(condition::INVALID_FIELD, text));
    }
    let headers = headers_of(annotations);
    if headers.len() < annotations.len() {
        let text = "a modified outcome allows 256 annotations with keys of at most 255 bytes, \
                    and neither x-death nor x-held-*";
        return Err(Stop::session(condition::INVALID_FIELD, text));
    }
    let mut headers = headers.to_bytes();
    check_size(headers.len(), ANNOTATION_BYTES_MAX)?;
    // The other half of the limit is left for the values of later outcomes.
    let originals = encoded_originals(annotations);
    if headers.len() + originals.len() <= ANNOTATION_BYTES_MAX / 2 {
        headers.extend_from_slice(&originals);
    }
    Ok(headers.into())
}

fn check_size(bytes: usize, max: usize) -> Result<(), Stop> {
    if bytes > max {
        let text = format!("the annotations of a modified outcome exceed {max} bytes");
        return Err(Stop::session(condition::RESOURCE_LIMIT_EXCEEDED, text));
    }
    Ok(())
}
