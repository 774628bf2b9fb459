//! RabbitMQ's addresses of queues and exchanges, whose names are percent-encoded.

use std::borrow::Cow;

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

pub fn encode(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    for &byte in name {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(byte.into());
        } else {
            let digit = |it: u8| char::from(b"0123456789ABCDEF"[usize::from(it)]);
            text.extend(['%', digit(byte >> 4), digit(byte & 15)]);
        }
    }
    text
}

/// Returns `None` for an incomplete escape.
pub fn decode(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    if !text.contains(&b'%') {
        return Some(Cow::Borrowed(text));
    }
    let (mut bytes, mut name) = (text.iter(), Vec::with_capacity(text.len()));
    while let Some(&byte) = bytes.next() {
        let mut digit = || char::from(*bytes.next()?).to_digit(16);
        name.push(match byte {
            b'%' => (digit()? << 4 | digit()?) as u8,
            _ => byte,
        });
    }
    Some(Cow::Owned(name))
}
