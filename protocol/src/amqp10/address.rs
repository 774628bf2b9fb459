//! RabbitMQ's addresses of queues and exchanges, whose names are percent-encoded.

use std::borrow::Cow;

use crate::percent::{decode, encode};

pub const QUEUES: &str = "/queues/";
pub const EXCHANGES: &str = "/exchanges/";

pub fn queue(name: &[u8]) -> String {
    format!("{QUEUES}{}", encode(name))
}

pub fn exchange(name: &[u8], routing_key: &[u8]) -> String {
    format!("{EXCHANGES}{}/{}", encode(name), encode(routing_key))
}

/// The name in the address of a queue.
pub fn queue_name(address: &[u8]) -> Option<Cow<'_, [u8]>> {
    decode(address.strip_prefix(QUEUES.as_bytes())?)
}

/// The routing key in an address, if the address names this exchange.
pub fn routing_key<'a>(address: &'a [u8], exchange: &[u8]) -> Option<Cow<'a, [u8]>> {
    let mut names = address
        .strip_prefix(EXCHANGES.as_bytes())?
        .splitn(2, |it| *it == b'/');
    decode(names.next()?).filter(|it| **it == *exchange)?;
    decode(names.next()?)
}
