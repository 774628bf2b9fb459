//! The frame bodies of the SASL layer.

use super::field::composite;
use super::{DecodeError, Fields, Symbol, Symbols, descriptor};

/// The values of [`Outcome::code`].
pub mod code {
    pub const OK: u8 = 0;
    /// The credentials are wrong.
    pub const AUTH: u8 = 1;
    /// A temporary failure of the server.
    pub const SYS_TEMP: u8 = 4;
}

composite! {
    Mechanisms("sasl-mechanisms", descriptor::SASL_MECHANISMS) {
        mechanisms: Symbols<'a>,
    }
}

composite! {
    Init("sasl-init", descriptor::SASL_INIT) {
        mechanism: Symbol<'a>,
        initial_response: Option<&'a [u8]>,
        hostname: Option<&'a str>,
    }
}

composite! {
    Challenge("sasl-challenge", descriptor::SASL_CHALLENGE) {
        challenge: &'a [u8],
    }
}

composite! {
    Response("sasl-response", descriptor::SASL_RESPONSE) {
        response: &'a [u8],
    }
}

composite! {
    Outcome("sasl-outcome", descriptor::SASL_OUTCOME) {
        code: u8,
        additional_data: Option<&'a [u8]>,
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Sasl<'a> {
    Mechanisms(Mechanisms<'a>),
    Init(Init<'a>),
    Challenge(Challenge<'a>),
    Response(Response<'a>),
    Outcome(Outcome<'a>),
}

impl<'a> Sasl<'a> {
    pub fn parse(body: &'a [u8]) -> Result<Self, DecodeError> {
        let (code, fields, _) = Fields::parse(body)?;
        match code {
            descriptor::SASL_MECHANISMS => Mechanisms::from_fields(fields).map(Self::Mechanisms),
            descriptor::SASL_INIT => Init::from_fields(fields).map(Self::Init),
            descriptor::SASL_CHALLENGE => Challenge::from_fields(fields).map(Self::Challenge),
            descriptor::SASL_RESPONSE => Response::from_fields(fields).map(Self::Response),
            descriptor::SASL_OUTCOME => Outcome::from_fields(fields).map(Self::Outcome),
            _ => Err(DecodeError::Malformed("the frame body is not a SASL frame")),
        }
    }
}
