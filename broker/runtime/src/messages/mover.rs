//! Puts messages into one queue with their own exchange and routing key, which AMQP cannot do.
//!
//! The caller bounds the number of unconfirmed messages, and obeys the memory alarm.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use warren_broker_core::auth::subject::Subject;
use warren_broker_core::endpoint::internal::{Confirm, NewMessage, Request, Response};
use warren_protocol::ShortString;

use super::driver::Driver;
use super::{Caller, Error};
use crate::broker::Broker;

pub struct Mover {
    driver: Driver,
    queue: ShortString,
}

impl Mover {
    /// `user` is an internal user. Without one, the mover needs no permissions.
    pub fn open(
        broker: &Arc<Broker>,
        (vhost, user): (&str, Option<&str>),
        queue: ShortString,
    ) -> Result<Self, Error> {
        let caller = Caller {
            user: user.map(|it| Subject::Internal(it.into())),
            vhost: vhost.into(),
            address: (Ipv4Addr::LOCALHOST, 0).into(),
        };
        let driver = Driver::open(broker, &caller, true)?;
        Ok(Self { driver, queue })
    }

    /// Queues a message for the next [`Mover::poll`]. `address` is its exchange and routing key.
    pub fn publish(
        &mut self,
        id: u32,
        address: (ShortString, ShortString),
        (properties, native): (&[u8], &[u8]),
        body: &[u8],
    ) {
        let message = NewMessage {
            exchange: ShortString::default(),
            routing_key: self.queue.clone(),
            stored_address: Some(address),
            is_migrated: true,
            properties: properties.to_vec().into(),
            native: Bytes::copy_from_slice(native),
            body: body.to_vec().into(),
        };
        self.driver.submit(Request::Publish { id, message });
    }

    /// Does all pending work. It is ready if a confirm or an error may have arrived.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.driver.poll_events(cx)
    }

    /// The id and the result of the next finished publish.
    pub fn take_confirm(&mut self) -> Result<Option<(u32, Confirm)>, Error> {
        Ok(match self.driver.session.take_response()? {
            Some(Response::Published { id, confirm }) => Some((id, confirm)),
            _ => None,
        })
    }

    pub fn queue(&self) -> &ShortString {
        &self.queue
    }

    /// The reason why flow control holds messages back.
    pub fn blocked_reason(&self) -> Option<&str> {
        self.driver.session.blocked_reason()
    }
}
