//! The handshake, the renewal of tokens, and the client's close.

use bytes::Bytes;
use warren_cluster_core::ids::Instant;
use warren_protocol::stream::{ClientFrame as Frame, Code, ServerFrame, key};
use warren_protocol::{FieldTable, FieldValue};

use super::StreamSession;
use super::respond::{Request, Stop};
use crate::auth::sasl::Mechanism;
use crate::auth::{Login, LoginError, is_token};
use crate::client::{
    ClientSession as _, Details, Handler as _, Lifecycle as _, Proof, RABBITMQ_VERSION,
};
use crate::endpoint::context::StepContext;
use crate::endpoint::short;

/// A client may be silent for this many heartbeat intervals.
const SILENT_INTERVALS: u64 = 3;

/// The settings that the client and the server have agreed on.
#[derive(Default)]
pub(super) struct Handshake {
    properties: Bytes,
    /// It is set when the login begins. A failed login ends the connection.
    mechanism: Option<Mechanism>,
    heartbeat_seconds: u64,
    /// 0 is no limit.
    pub(super) frame_max: u32,
    pub(super) knows_deliver_v2: bool,
    pub(super) reads_sub_batches: bool,
}

pub(super) fn property<'a>(properties: &[(&str, &'a str)], name: &str) -> Option<&'a str> {
    properties.iter().find(|it| it.0 == name).map(|it| it.1)
}

/// The protocol does not negotiate compressions. The other known clients lack some of them, or
/// misread a chunk that has more than one sub-batch.
fn reads_sub_batches(properties: &[(&str, &str)]) -> bool {
    let value = |name: &str| property(properties, name);
    matches!(
        (value("product"), value("platform")),
        (Some("RabbitMQ Stream"), Some("Java" | "Golang")) | (Some("warren perf"), _)
    )
}

/// Encodes properties as the entries of a field table, for statistics and events.
pub(super) fn table_of(properties: &[(&str, &str)]) -> Vec<u8> {
    let fields = properties
        .iter()
        .map(|&(name, value)| (short(name.as_bytes()), FieldValue::from(value)));
    FieldTable(fields.collect()).to_bytes()
}

impl StreamSession {
    pub(super) fn handle_connection_frame(
        &mut self,
        request: Request,
        frame: Frame<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let is_open = self.client.is_open();
        let is_logged_in = self.handshake.mechanism.is_some();
        match frame {
            Frame::Heartbeat => {}
            Frame::PeerProperties { id, properties } if !is_logged_in => {
                self.exchange_properties(id, &properties);
            }
            Frame::SaslHandshake { id } => {
                let names = self.client.mechanisms().map(Mechanism::name).collect();
                let code = Code::OK;
                self.send(&ServerFrame::Mechanisms { id, code, names });
            }
            Frame::Authenticate {
                mechanism, data, ..
            } if is_open || !is_logged_in => {
                self.current = request;
                if let Err((code, reason)) = self.authenticate(mechanism, data, cx) {
                    self.refuse_connection(code, reason, cx);
                }
            }
            Frame::Tune {
                frame_max,
                heartbeat,
            }
            | Frame::Tuned {
                frame_max,
                heartbeat,
            } if is_logged_in && !is_open => {
                self.handshake.frame_max = frame_max;
                self.handshake.heartbeat_seconds = heartbeat.into();
            }
            Frame::Open { vhost, .. } if is_logged_in && !is_open => self.open(request, vhost, cx),
            Frame::CommandVersions { id, commands } if is_open => {
                self.exchange_versions(id, &commands);
            }
            Frame::Close { .. } if is_open => {
                self.current = request;
                self.begin_drain(cx);
            }
            Frame::Close { .. } => {
                self.respond(request, Code::OK);
                self.finish(cx);
            }
            _ => {
                let reason = format!("unexpected frame with key {:#06x}", request.key);
                return Err(Stop::Fatal(Code::UNKNOWN_FRAME, reason));
            }
        }
        self.check_unread_responses()
    }

    /// Flow control does not apply during the handshake, so repeated requests need their own limit.
    fn check_unread_responses(&self) -> Result<(), Stop> {
        if self.is_admitted() || self.client.has_room() {
            return Ok(());
        }
        let reason = "the client does not read the responses of its handshake";
        Err(Stop::Fatal(Code::PRECONDITION_FAILED, reason.to_owned()))
    }

    fn exchange_properties(&mut self, id: u32, properties: &[(&str, &str)]) {
        self.handshake.reads_sub_batches = reads_sub_batches(properties);
        self.handshake.properties = table_of(properties).into();
        self.client.note_properties(&self.handshake.properties);
        let options = &self.client.options;
        let platform = format!("Warren {}", options.version);
        let properties = vec![
            ("product", "RabbitMQ"),
            ("version", RABBITMQ_VERSION),
            ("platform", &*platform),
            ("cluster_name", &*options.cluster_name),
        ];
        let frame = ServerFrame::PeerProperties {
            id,
            code: Code::OK,
            properties,
        };
        frame.encode(self.client.outbox.tail());
    }

    fn exchange_versions(&mut self, id: u32, theirs: &[(u16, u16, u16)]) {
        self.handshake.knows_deliver_v2 = theirs.iter().any(|it| it.0 == key::DELIVER && it.2 >= 2);
        // Python's client finds a command by its position, so the list has every key.
        let keys = key::DECLARE_PUBLISHER..=key::DELETE_SUPER_STREAM;
        let highest = |it: u16| 1 + u16::from(matches!(it, key::PUBLISH | key::DELIVER));
        let commands = keys.map(|it| (it, 1, highest(it))).collect();
        let code = Code::OK;
        self.send(&ServerFrame::CommandVersions { id, code, commands });
    }

    /// Logs the client in, or renews the token of an open connection.
    fn authenticate(
        &mut self,
        name: &str,
        data: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), (Code, &'static str)> {
        if self.handshake.mechanism.is_some_and(|it| it.name() != name) {
            return Err((Code::MECHANISM_CHANGED, "the SASL mechanism cannot change"));
        }
        let offered = self.client.mechanisms().find(|it| it.name() == name);
        let mechanism = offered.ok_or((Code::UNSUPPORTED_MECHANISM, "unknown SASL mechanism"))?;
        let credentials = mechanism.credentials(data);
        let credentials = credentials.map_err(|_| (Code::SASL_ERROR, "malformed SASL response"))?;
        let user = String::from_utf8_lossy(credentials.user).into_owned();
        self.handshake.mechanism = Some(mechanism);
        if self.client.is_open() {
            // A token names its user itself, and the renewal compares that user.
            let names_user = !user.is_empty() && !is_token(credentials.password);
            if names_user && *user != *self.client.endpoint.principal.user {
                return Err((Code::USER_CHANGED, "the user cannot change"));
            }
            self.renew(credentials.password, cx);
            return Ok(());
        }
        let password = credentials.password.to_vec();
        let proof = match mechanism {
            Mechanism::Plain | Mechanism::AmqPlain => Proof::Password(Login { user, password }),
            Mechanism::External => Proof::Certificate,
            Mechanism::Anonymous => Proof::Anonymous,
        };
        self.client.note_mechanism(mechanism.name());
        self.log_in(proof, cx);
        Ok(())
    }

    pub(super) fn answer_login(
        &mut self,
        result: Result<(), LoginError>,
        cx: &mut StepContext<'_, '_>,
    ) {
        match result {
            Ok(()) => {
                self.respond(self.current, Code::OK);
                let tune = ServerFrame::Tune {
                    frame_max: self.options.frame_max,
                    heartbeat: self.options.heartbeat,
                };
                self.send(&tune);
            }
            // Clients do not retry after an authentication failure.
            Err(error) if error.is_temporary() => {
                self.refuse_connection(Code::INTERNAL_ERROR, &error.to_string(), cx);
            }
            Err(_) => self.refuse_connection(Code::AUTHENTICATION_FAILED, "login refused", cx),
        }
    }

    fn open(&mut self, request: Request, vhost: &str, cx: &mut StepContext<'_, '_>) {
        self.current = request;
        self.client.note_heartbeat(self.handshake.heartbeat_seconds);
        let details = Details {
            version: "1",
            mechanism: self.handshake.mechanism.map_or("", Mechanism::name),
            client_properties: std::mem::take(&mut self.handshake.properties),
            client_id: None,
        };
        if let Err(refusal) = self.enter(vhost, details, cx) {
            self.entry_refused(vhost, refusal, cx);
        }
    }

    pub(super) fn answer_open(&mut self, now: Instant) {
        let millis = self.handshake.heartbeat_seconds * 1000;
        self.client
            .heartbeat
            .start(millis, millis * SILENT_INTERVALS, now);
        // Go's client reconnects until these match the metadata, and cannot skip other properties.
        let port = self.options.port.to_string();
        let properties = vec![
            ("advertised_host", &*self.options.host),
            ("advertised_port", &*port),
        ];
        let frame = ServerFrame::Opened {
            id: self.current.id,
            code: Code::OK,
            properties,
        };
        frame.encode(self.client.out());
    }
}
