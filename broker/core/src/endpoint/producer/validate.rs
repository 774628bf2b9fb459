//! The checks that a message must pass before it is routed: size, permissions and properties.

use warren_protocol::{DecodeError, Properties, Property, ReplyCode, ShortStr};

use super::Publish;
use super::expiration::check_expiration;
use crate::dispatch::reply_address::{self, ReplyAddress};
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::exception::Exception;
use crate::topology::Vhost;

impl Endpoint {
    /// Refuses a body above the configured maximum (406).
    #[inline]
    pub(crate) fn check_size(&self, size: u64) -> Result<(), Exception> {
        let limit = self.options.max_message_size;
        if size <= limit {
            return Ok(());
        }
        let text = if limit >= warren_protocol::limits::BODY_BYTES_MAX {
            format!("message size {size} is larger than max size {limit}")
        } else {
            format!("message size {size} is larger than configured max size {limit}")
        };
        Err(Exception::new(ReplyCode::PreconditionFailed, text))
    }

    /// Checks the write permissions and returns the vhost.
    #[inline(always)]
    pub(crate) fn may_publish<'a>(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        cx: &mut StepContext<'a, '_>,
    ) -> Result<&'a Vhost, Exception> {
        let vhost = cx.vhost(self, publish.exchange)?;
        if let Some(external) = self.principal.external_permissions() {
            let address = (publish.exchange, publish.routing_key);
            return external
                .check_publish(vhost, address, properties)
                .map(|()| vhost);
        }
        let mut routing = self.take_routing();
        let allowed = routing.check(cx, vhost, publish, properties);
        self.put_routing(routing);
        allowed.map(|()| vhost)
    }

    /// Checks permissions and properties. Returns new properties if direct reply-to or an
    /// interceptor changes them. `reply_to` is the address of the channel's reply consumer.
    #[inline(always)]
    pub(crate) fn validate(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        reply_to: Option<&ReplyAddress>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Option<Vec<u8>>, Exception> {
        const INTERPRETED: u16 =
            Property::ReplyTo.flag() | Property::Expiration.flag() | Property::UserId.flag();
        let vhost = self.may_publish(publish, properties, cx)?;
        if let Err(error) = properties.validate() {
            let error = DecodeError::from(error);
            return Err(Exception::new(error.reply_code(), error.to_string()));
        }
        if properties.flags() & INTERPRETED == 0 && self.options.interceptors.is_none() {
            return Ok(None);
        }
        let rewritten = self.interpret(properties, reply_to, cx);
        if rewritten.is_err() {
            // An error of the exchange takes precedence over an error of the message.
            vhost.exchange_to_publish(publish.exchange)?;
        }
        rewritten
    }

    /// Checks and rewrites the properties that have a meaning for the broker.
    fn interpret(
        &self,
        properties: Properties<'_>,
        reply_to: Option<&ReplyAddress>,
        cx: &StepContext<'_, '_>,
    ) -> Result<Option<Vec<u8>>, Exception> {
        let mut rewritten = None;
        if properties
            .reply_to()
            .is_some_and(|to| to == reply_address::NAME)
        {
            let missing = || Exception::precondition("fast reply consumer does not exist");
            let address = reply_address::address_text(*reply_to.ok_or_else(missing)?);
            let reply_to = ShortStr::truncated(&address);
            rewritten = Some(properties.edit().reply_to(reply_to).finish());
        }
        check_expiration(properties)?;
        self.check_user_id(properties, cx)?;
        let properties = rewritten
            .as_deref()
            .map_or(properties, Properties::from_raw);
        Ok(self.intercept(properties).or(rewritten))
    }
}
