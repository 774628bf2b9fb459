//! Direct reply-to addresses: `amq.rabbitmq.reply-to.` followed by 36 hexadecimal digits, which
//! encode the consumer's session, its channel and a nonce.
//!
//! Invariant: an address works only in its consumer's vhost.

use sha2::{Digest as _, Sha256};

use crate::ids::SessionId;

/// The name of the pseudo-queue, which a request also uses as its `reply_to`.
pub const NAME: &str = "amq.rabbitmq.reply-to";

pub const ADDRESS_PREFIX: &str = "amq.rabbitmq.reply-to.";

/// Every nonce has this bit. Version 0.5.0 binds an address to its vhost only if the bit is set.
const BOUND: u64 = 1 << 63;

/// Identifies the reply consumer of a channel.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ReplyAddress {
    pub session: SessionId,
    pub channel: u16,
    /// Chosen randomly for each consumer, so that an address cannot be guessed or reused.
    pub nonce: u64,
}

/// The nonce for a new address.
#[must_use]
pub fn nonce(random: u64) -> u64 {
    random | BOUND
}

impl ReplyAddress {
    /// Resolves a client's address within its vhost. The hash prevents a client from computing an
    /// address that resolves to a consumer in another vhost.
    #[must_use]
    pub fn within(self, vhost: &str) -> Self {
        let hash = Sha256::new()
            .chain_update(self.nonce.to_le_bytes())
            .chain_update(vhost)
            .finalize();
        let start = hash.first_chunk().copied().unwrap_or_default();
        Self {
            nonce: u64::from_le_bytes(start) | BOUND,
            ..self
        }
    }
}

/// Whether this is the pseudo-queue or a reply address. No real queue has such a name.
#[must_use]
pub fn is_reply_address(name: &[u8]) -> bool {
    name == NAME.as_bytes() || name.starts_with(ADDRESS_PREFIX.as_bytes())
}

/// The address as clients see it.
#[must_use]
pub fn address_text(address: ReplyAddress) -> String {
    let ReplyAddress {
        session,
        channel,
        nonce,
    } = address;
    format!(
        "{ADDRESS_PREFIX}{:016x}{channel:04x}{nonce:016x}",
        session.0
    )
}

/// Reads an address; `None` for anything else.
#[must_use]
pub fn parse_address(name: &[u8]) -> Option<ReplyAddress> {
    let digits = name.strip_prefix(ADDRESS_PREFIX.as_bytes())?;
    let digits = std::str::from_utf8(digits).ok()?;
    if digits.len() != 36 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    Some(ReplyAddress {
        session: SessionId(u64::from_str_radix(&digits[..16], 16).ok()?),
        channel: u16::from_str_radix(&digits[16..20], 16).ok()?,
        nonce: u64::from_str_radix(&digits[20..], 16).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_works_only_in_its_own_vhost() {
        let address = |nonce| ReplyAddress {
            session: SessionId(1),
            channel: 1,
            nonce,
        };
        let told = address(nonce(7));
        let here = told.within("here");
        assert_ne!(here, told.within("there"));
        // A resolved address is not valid as an address that a client sends.
        assert_ne!(here.within("there"), here);
    }

    #[test]
    fn addresses_round_trip_and_other_names_are_refused() {
        let address = ReplyAddress {
            session: SessionId(u64::MAX - 3),
            channel: 2047,
            nonce: 99,
        };
        let text = address_text(address);
        assert_eq!(parse_address(text.as_bytes()), Some(address));
        assert_eq!(parse_address(&text.as_bytes()[..57]), None);
        assert_eq!(parse_address(b"amq.rabbitmq.reply-to"), None);
        let signs = format!("{ADDRESS_PREFIX}{}", "+".repeat(36));
        assert_eq!(parse_address(signs.as_bytes()), None);
    }
}
