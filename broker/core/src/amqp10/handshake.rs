//! The protocol headers, SASL and `open`. As in RabbitMQ, a client cannot skip SASL.

use std::sync::Arc;

use warren_protocol::amqp10::frame::{self, AMQP_HEADER, Frame, SASL_HEADER};
use warren_protocol::amqp10::sasl::{self, Sasl};
use warren_protocol::amqp10::{Map, Open, Performative, Symbols, Writer, condition};

use super::Amqp10Session;
use super::fault::{Fault, Stop};
use super::management::table;
use crate::auth::sasl::Mechanism;
use crate::auth::{Login, LoginError};
use crate::client::{Details, EntryError, EntryRefusal, Lifecycle as _, Proof, RABBITMQ_VERSION};
use crate::endpoint::context::StepContext;
use crate::protocol::LOGIN_BYTES_MAX;

const CAPABILITIES: Symbols<'_> = Symbols::of(&["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"]);
/// Caps `frame_max`, because the memory budget does not cover an incomplete frame.
const FRAME_BYTES_MAX: u32 = 128 * 1024;
/// A client may be silent for this many times `heartbeat`. RabbitMQ tolerates two to three.
pub(super) const SILENT_PERIODS: u64 = 3;
/// The shortest interval between the server's heartbeats.
const HEARTBEAT_MILLIS_MIN: u64 = 50;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Expected {
    #[default]
    SaslHeader,
    Init,
    Response(Mechanism),
    AmqpHeader,
    Open,
}

#[derive(Default)]
pub(super) struct Handshake {
    expected: Expected,
    mechanism: &'static str,
    /// The client's idle timeout in milliseconds, or 0.
    idle_timeout: u32,
}

impl Amqp10Session {
    /// The largest frame that the server accepts on an open connection.
    pub(super) fn frame_max(&self) -> u32 {
        self.client.options.frame_max.min(FRAME_BYTES_MAX)
    }

    pub(super) fn channel_max(&self) -> u16 {
        self.client.options.session_max.saturating_sub(1)
    }

    fn mechanisms(&self) -> Vec<Mechanism> {
        let mut all = Vec::from_iter(self.client.mechanisms());
        if self.client.options.amqp10_adds_anonymous && !all.contains(&Mechanism::Anonymous) {
            all.push(Mechanism::Anonymous);
        }
        all
    }

    fn handshake(&mut self) -> &mut Handshake {
        self.handshake.get_or_insert_default()
    }

    /// Handles one header or frame, and returns its size.
    pub(super) fn handle_handshake(
        &mut self,
        input: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<usize, Stop> {
        let expected = self.handshake().expected;
        if matches!(expected, Expected::SaslHeader | Expected::AmqpHeader) {
            self.handle_header(*input.first_chunk().ok_or(Stop::Wait)?)?;
            return Ok(SASL_HEADER.len());
        }
        let (frame, size) = frame::parse(input, LOGIN_BYTES_MAX as u32)?.ok_or(Stop::Wait)?;
        if expected != Expected::Open {
            self.handle_sasl(frame, cx)?;
        } else if !frame.body.is_empty() {
            let (Performative::Open(open), _) = Performative::parse(frame.body)? else {
                return Err(Stop::connection(
                    condition::ILLEGAL_STATE,
                    "expected an open frame",
                ));
            };
            self.handle_open(&open, cx)?;
        }
        Ok(size)
    }

    fn handle_header(&mut self, header: [u8; 8]) -> Result<(), Stop> {
        let (own, next) = match self.handshake().expected {
            Expected::SaslHeader => (SASL_HEADER, Expected::Init),
            _ => (AMQP_HEADER, Expected::Open),
        };
        self.client.out().extend_from_slice(own);
        if header != *own {
            let text = "unexpected protocol header; an AMQP 1.0 client must begin with SASL";
            return Err(Stop::connection(condition::NOT_ALLOWED, text));
        }
        self.handshake().expected = next;
        if next == Expected::Init {
            let names = Vec::from_iter(self.mechanisms().into_iter().map(Mechanism::name));
            let mechanisms = Symbols::of(&names);
            frame::encode_sasl(self.client.out(), &sasl::Mechanisms { mechanisms });
        }
        Ok(())
    }

    fn handle_sasl(&mut self, frame: Frame<'_>, cx: &mut StepContext<'_, '_>) -> Result<(), Stop> {
        let refused = |text| Stop::connection(condition::UNAUTHORIZED_ACCESS, text);
        let (mechanism, response) = match (self.handshake().expected, Sasl::parse(frame.body)?) {
            (Expected::Init, Sasl::Init(init)) => {
                let chosen = self
                    .mechanisms()
                    .into_iter()
                    .find(|it| it.name() == init.mechanism.0);
                let chosen = chosen.ok_or_else(|| refused("the SASL mechanism was not offered"))?;
                (chosen, init.initial_response)
            }
            (Expected::Response(chosen), Sasl::Response(it)) => (chosen, Some(it.response)),
            _ => return Err(refused("unexpected SASL frame")),
        };
        self.handshake().mechanism = mechanism.name();
        let proof = match (mechanism, response) {
            (Mechanism::External, _) => Proof::Certificate,
            (Mechanism::Anonymous, _) => Proof::Anonymous,
            (_, Some(response)) => {
                let credentials = mechanism.credentials(response)?;
                Proof::Password(Login {
                    user: String::from_utf8_lossy(credentials.user).into_owned(),
                    password: credentials.password.to_vec(),
                })
            }
            (_, None) => {
                self.handshake().expected = Expected::Response(mechanism);
                frame::encode_sasl(self.client.out(), &sasl::Challenge::default());
                return Ok(());
            }
        };
        self.log_in(proof, cx);
        Ok(())
    }

    pub(super) fn answer_login(
        &mut self,
        result: Result<(), LoginError>,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.write_sasl_outcome(match result {
            Ok(()) => sasl::code::OK,
            Err(error) if error.is_temporary() => sasl::code::SYS_TEMP,
            Err(_) => sasl::code::AUTH,
        });
        self.handshake().expected = Expected::AmqpHeader;
        if result.is_err() {
            self.finish(cx);
        }
    }

    fn write_sasl_outcome(&mut self, code: u8) {
        frame::encode_sasl(
            self.client.out(),
            &sasl::Outcome {
                code,
                additional_data: None,
            },
        );
    }

    fn handle_open(&mut self, open: &Open<'_>, cx: &mut StepContext<'_, '_>) -> Result<(), Stop> {
        let product = open.properties.and_then(|it| it.get("product")?.as_str());
        self.client.wire.is_own_client = product == Some("Warren");
        let frame_max = open.max_frame_size.unwrap_or(u32::MAX);
        if frame_max < frame::SIZE_MIN {
            let text = format!("max-frame-size ({frame_max}) is below {}", frame::SIZE_MIN);
            return Err(Stop::connection(condition::FRAME_SIZE_TOO_SMALL, text));
        }
        self.client.wire.frame_max = frame_max;
        self.handshake().idle_timeout = open.idle_time_out.unwrap_or(0);
        let properties = table::read_convertible(open.properties.unwrap_or_default());
        let details = Details {
            version: "1-0",
            mechanism: self.handshake().mechanism,
            client_properties: properties
                .with("container_id", open.container_id)
                .to_bytes()
                .into(),
            client_id: None,
        };
        let default = Arc::clone(&self.client.options.default_vhost);
        let vhost = open.hostname.and_then(|it| it.strip_prefix("vhost:"));
        self.enter(vhost.unwrap_or(&default), details, cx)
            .map_err(|it| Stop::Connection(refusal(it)))
    }

    pub(super) fn write_open(&mut self, cx: &StepContext<'_, '_>) {
        let options = Arc::clone(&self.client.options);
        let period = u32::from(options.heartbeat) * 1000;
        let interval = match self.handshake.take().map_or(0, |it| it.idle_timeout) {
            0 => 0,
            timeout => u64::from(timeout / 2).max(HEARTBEAT_MILLIS_MIN),
        };
        self.client
            .heartbeat
            .start(interval, u64::from(period) * SILENT_PERIODS, cx.now);
        let properties = Writer::collect(|writer| {
            writer.map(|map| {
                map.symbol("node").string(&*options.node_name);
                map.symbol("cluster_name").string(&*options.cluster_name);
                map.symbol("platform")
                    .string(format!("Warren {}", options.version));
                map.symbol("product").string("RabbitMQ");
                map.symbol("version").string(RABBITMQ_VERSION);
            });
        });
        let open = Open {
            container_id: &options.cluster_name,
            max_frame_size: Some(self.frame_max()),
            channel_max: Some(self.channel_max()),
            // RabbitMQ announces the same value.
            idle_time_out: Some(period / 2),
            offered_capabilities: CAPABILITIES,
            properties: Map::parse(&properties),
            ..Open::default()
        };
        frame::encode(self.client.out(), 0, &open);
    }

    /// Ends a failed handshake. Returns whether the client can read a `close` frame.
    ///
    /// That frame needs an `open` frame before it, which RabbitMQ's clients take for success. They
    /// would return a dead connection or reconnect forever, so they only see the socket close.
    pub(super) fn prepare_close(&mut self, cx: &StepContext<'_, '_>) -> bool {
        let is_own_client = self.client.wire.is_own_client;
        match self.handshake.as_ref().map(|it| it.expected) {
            Some(Expected::Open) if is_own_client => self.write_open(cx),
            Some(Expected::Init | Expected::Response(_)) => {
                self.write_sasl_outcome(sasl::code::AUTH);
            }
            Some(Expected::SaslHeader | Expected::AmqpHeader | Expected::Open) | None => {}
        }
        self.handshake.is_none()
    }
}

pub(super) fn refusal(EntryError { reason, error }: EntryError) -> Fault {
    let condition = match reason {
        EntryRefusal::NoVhost => condition::NOT_FOUND,
        EntryRefusal::NotAllowed => condition::UNAUTHORIZED_ACCESS,
        EntryRefusal::Limit => condition::RESOURCE_LIMIT_EXCEEDED,
    };
    Fault::new(condition, error.text)
}
