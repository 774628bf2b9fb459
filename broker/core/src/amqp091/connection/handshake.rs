//! The handshake, from the protocol header to `connection.open-ok` (AMQP 0-9-1, 4.2.2 and 2.2.4).
//!
//! Invariant: an unauthenticated client learns nothing about users, and is told of a failed login
//! only if it supports `authentication_failure_close`.

use std::sync::Arc;

use bytes::Bytes;
use warren_protocol::frame::Frame;
use warren_protocol::limits::FRAME_MAX_BYTES_MIN;
use warren_protocol::methods::{
    ConnectionOpen, ConnectionOpenOk, ConnectionStart, ConnectionStartOk, ConnectionTune,
    ConnectionTuneOk,
};
use warren_protocol::preamble::{self, Preamble};
use warren_protocol::{FieldTable, FieldValue, FrameKind, LongStr, Method, ReplyCode, Table};

use super::ConnectionState;
use crate::amqp091::Session;
use crate::amqp091::fault::Fault;
use crate::auth::sasl::Mechanism;
use crate::auth::{Login, LoginError};
use crate::client::{Details, Lifecycle as _, Phase, Proof, RABBITMQ_VERSION, SessionOptions};
use crate::endpoint::context::StepContext;
use crate::message::native_frames;

const CAPABILITIES: [&str; 9] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
];

/// An upper bound on the size of `connection.start` without its properties.
const START_BYTES: usize = 128;

/// A client may be silent for this many heartbeat intervals, the most that RabbitMQ tolerates.
const SILENT_INTERVALS: u64 = 3;

/// State that is needed only between the protocol header and `connection.open-ok`.
pub(crate) struct Handshake {
    stage: Stage,
    mechanism: Mechanism,
    client_properties: Bytes,
    /// Whether the client supports `authentication_failure_close`.
    close_on_failure: bool,
}

/// The frame that the client must send next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    StartOk,
    TuneOk,
    Open,
}

impl Session {
    /// Whether the protocol header has not arrived yet.
    #[inline]
    pub(crate) fn wants_preamble(&self) -> bool {
        matches!(self.conn.phase, Phase::Handshake(_)) && self.handshake.is_none()
    }

    /// Checks the protocol header, and returns the number of bytes consumed.
    pub(crate) fn preamble(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        match preamble::parse(input) {
            Preamble::NeedMore => 0,
            Preamble::Refused { answer } => {
                self.conn.out().extend_from_slice(&answer);
                self.finish(cx);
                input.len()
            }
            Preamble::Accepted { consumed } => {
                write_start(&mut self.conn);
                self.handshake = Some(Box::new(Handshake {
                    stage: Stage::StartOk,
                    mechanism: Mechanism::Plain,
                    client_properties: Bytes::new(),
                    close_on_failure: false,
                }));
                consumed
            }
        }
    }

    /// Handles a frame of the handshake.
    pub(crate) fn handshake_frame(
        &mut self,
        frame: &Frame<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let Some(handshake) = &mut self.handshake else {
            return Ok(());
        };
        if frame.kind == FrameKind::Heartbeat {
            return Ok(());
        }
        if frame.kind != FrameKind::Method || frame.channel != 0 {
            let text = "expected method frame, got non method frame instead";
            return Err(Fault::new(ReplyCode::UnexpectedFrame, text));
        }
        let method = Method::parse(frame.payload)?;
        let ids = method.ids();
        let result = match (handshake.stage, &method) {
            (Stage::StartOk, Method::ConnectionStartOk(start_ok)) => {
                return self.start_ok(start_ok, cx);
            }
            (Stage::TuneOk, Method::ConnectionTuneOk(tune_ok)) => self.tune_ok(tune_ok, cx),
            (Stage::Open, Method::ConnectionOpen(open)) => self.open(open, cx),
            (_, Method::ConnectionClose(_)) => {
                self.send_close_ok(cx);
                Ok(())
            }
            (stage, _) => {
                let state = match stage {
                    Stage::StartOk => "starting",
                    Stage::TuneOk => "tuning",
                    Stage::Open => "opening",
                };
                let text = format!("unexpected method in connection state {state}");
                Err(Fault::new(ReplyCode::ChannelError, text))
            }
        };
        result.map_err(|fault| fault.of(ids))
    }

    fn start_ok(
        &mut self,
        start_ok: &ConnectionStartOk<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let client_properties = start_ok.client_properties.to_field_table()?;
        let capability = |name| {
            let capabilities = client_properties.get("capabilities");
            capabilities
                .and_then(FieldValue::as_table)
                .and_then(|table| table.get(name))
                .and_then(FieldValue::as_bool)
                .unwrap_or(false)
        };
        let close_on_failure = capability("authentication_failure_close");
        self.conn.wire.cancel_notify = capability("consumer_cancel_notify");
        self.conn.wire.blocked_notify = capability("connection.blocked");
        self.conn.wire.has_native_frames =
            self.conn.logs_in_trusted() && client_properties.get(native_frames::PROPERTY).is_some();
        let chosen = Mechanism::from_name(start_ok.mechanism.as_bytes());
        let Some(mechanism) = self.conn.mechanisms().find(|it| Some(*it) == chosen) else {
            let text = format!("unknown authentication mechanism '{}'", start_ok.mechanism);
            return Err(Fault::new(ReplyCode::CommandInvalid, text).of((10, 11)));
        };
        let credentials = mechanism.credentials(start_ok.response.as_bytes());
        let credentials = credentials.map_err(|error| Fault::from(error).of((10, 11)))?;
        if let Some(handshake) = &mut self.handshake {
            handshake.mechanism = mechanism;
            handshake.client_properties =
                Bytes::copy_from_slice(start_ok.client_properties.as_bytes());
            handshake.close_on_failure = close_on_failure;
            self.conn.note_properties(&handshake.client_properties);
        }
        let proof = match mechanism {
            Mechanism::External => Proof::Certificate,
            Mechanism::Anonymous => Proof::Anonymous,
            Mechanism::Plain | Mechanism::AmqPlain => Proof::Password(Login {
                user: String::from_utf8_lossy(credentials.user).into_owned(),
                password: credentials.password.to_vec(),
            }),
        };
        self.conn.note_mechanism(mechanism.name());
        self.log_in(proof, cx);
        Ok(())
    }

    /// Answers `connection.start-ok`.
    ///
    /// After a temporary failure the client gets no reply until the handshake times out. Clients
    /// treat any reply other than connection.tune as a refusal, and some never retry after one.
    pub(crate) fn answer_login(
        &mut self,
        result: Result<(), LoginError>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some(handshake) = &mut self.handshake else {
            return;
        };
        match result {
            Ok(()) => handshake.stage = Stage::TuneOk,
            Err(error) if error.is_temporary() => return,
            Err(_) if handshake.close_on_failure => {
                let refused = handshake.mechanism.refused();
                return self.fail_on(0, &refused.into(), cx);
            }
            Err(_) => return self.finish(cx),
        }
        let options = &self.conn.options;
        let tune = ConnectionTune {
            channel_max: options.channel_max,
            frame_max: options.frame_max,
            heartbeat: options.heartbeat,
        };
        tune.encode_frame(0, self.conn.out());
    }

    fn tune_ok(
        &mut self,
        tune_ok: &ConnectionTuneOk,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let options = &self.conn.options;
        let channel_max = u32::from(options.channel_max);
        check_tuned(
            "frame_max",
            FRAME_MAX_BYTES_MIN,
            options.frame_max,
            tune_ok.frame_max,
        )?;
        check_tuned(
            "channel_max",
            1,
            channel_max,
            u32::from(tune_ok.channel_max),
        )?;
        self.conn.wire.frame_max = tune_ok.frame_max;
        self.conn.wire.channel_max = tune_ok.channel_max;
        let (heartbeat, millis) = (
            &mut self.conn.heartbeat,
            u64::from(tune_ok.heartbeat) * 1000,
        );
        heartbeat.start(millis, millis * SILENT_INTERVALS, cx.now);
        if let Some(handshake) = &mut self.handshake {
            handshake.stage = Stage::Open;
        }
        Ok(())
    }

    fn open(
        &mut self,
        open: &ConnectionOpen<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Fault> {
        let Some(handshake) = &mut self.handshake else {
            return Ok(());
        };
        let details = Details {
            version: "0-9-1",
            mechanism: handshake.mechanism.name(),
            client_properties: std::mem::take(&mut handshake.client_properties),
            client_id: None,
        };
        let vhost = String::from_utf8_lossy(open.virtual_host.as_bytes());
        self.enter(&vhost, details, cx)
            .map_err(|it| it.error.into())
    }

    /// Completes the handshake.
    pub(crate) fn complete_handshake(&mut self) {
        self.handshake = None;
        ConnectionOpenOk.encode_frame(0, self.conn.out());
    }
}

fn write_start(conn: &mut ConnectionState) {
    let mechanisms = conn
        .mechanisms()
        .map(Mechanism::name)
        .collect::<Vec<_>>()
        .join(" ");
    let options = Arc::clone(&conn.options);
    let made = || server_properties(&options).to_bytes();
    let properties = options.server_properties.get_or_init(made);
    let start = ConnectionStart {
        version_major: 0,
        version_minor: 9,
        server_properties: Table::from_raw(properties),
        mechanisms: LongStr(mechanisms.as_bytes()),
        locales: LongStr::from("en_US"),
    };
    let out = conn.out();
    out.reserve(properties.len() + START_BYTES);
    start.encode_frame(0, out);
}

fn server_properties(options: &SessionOptions) -> FieldTable {
    let capabilities = CAPABILITIES
        .into_iter()
        .fold(FieldTable::new(), |table, name| table.with(name, true));
    FieldTable::new()
        .with("capabilities", capabilities)
        .with("cluster_name", &*options.cluster_name)
        .with("copyright", "The Warren authors")
        .with(
            "information",
            "Warren, a RabbitMQ-compatible message broker",
        )
        .with("platform", format!("Warren {}", options.version))
        .with("product", "RabbitMQ")
        .with("version", RABBITMQ_VERSION)
}

/// The client may lower the server's offer, but may not choose "no limit" (0).
fn check_tuned(field: &str, min: u32, max: u32, chosen: u32) -> Result<(), Fault> {
    let text = if chosen == 0 || chosen > max {
        format!("negotiated {field} = {chosen} is higher than the maximum allowed value ({max})")
    } else if chosen < min {
        format!("negotiated {field} = {chosen} is lower than the minimum allowed value ({min})")
    } else {
        return Ok(());
    };
    Err(Fault::new(ReplyCode::NotAllowed, text).of((10, 30)))
}
