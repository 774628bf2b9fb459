//! Handles CONNECT: negotiates the terms, selects the vhost, logs in and writes CONNACK.

use std::sync::Arc;

use warren_cluster_core::ids::Instant;
use warren_protocol::FieldTable;
use warren_protocol::mqtt::{ConnAck, Connect, Packet, Properties, Property, Reason, Version};

use super::failure::Failure;
use super::ownership::PendingWill;
use super::{MqttSession, MqttTransport};
use crate::auth::{Login, LoginError, is_token};
use crate::client::{Details, EntryError, EntryRefusal, Lifecycle as _, Proof};
use crate::definitions::mqtt::{CLIENT_ID_BYTES_MAX, client_hash};
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::shard::mqtt::{Connected, INCOMING_MAX};
use crate::topology::Topology;

/// The state that is needed only until CONNACK.
#[derive(Default)]
pub(super) struct Handshake {
    pub(super) transport: MqttTransport,
    pub(super) clean_start: bool,
    pub(super) will: Option<PendingWill>,
    /// The session expiry interval that the client has asked for, in seconds.
    pub(super) requested_expiry: u32,
    /// The time by which the store must have answered. It is set once the client has logged in.
    pub(super) deadline: Option<Instant>,
    /// The token of the operation that declares the vhost's stores or fences the session's queue.
    pub(super) operation: Option<Token>,
    pub(super) has_fenced: bool,
    /// The store's response, until the session's subscriptions can be checked.
    pub(super) connected: Option<Connected>,
    vhost: String,
    mechanism: &'static str,
    keep_alive: u16,
    is_id_assigned: bool,
}

impl MqttSession {
    pub(super) fn handle_connect(
        &mut self,
        connect: &Connect<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        (self.terms.version, self.terms.is_bridge) = (connect.version, connect.is_bridge);
        let transport = std::mem::take(&mut self.handshake.get_or_insert_default().transport);
        let requested_expiry = self.negotiate(connect)?;
        self.terms.client_id = self.client_id(connect, &transport)?;
        self.terms.client_hash = client_hash(self.terms.client_id.as_bytes());
        let (credentials, topology) = (self.credentials(connect), cx.env.topology);
        let named = credentials.as_ref().ok().and_then(|it| it.0);
        let vhost = named.or_else(|| mapped_vhost(&transport, topology));
        let vhost = vhost.unwrap_or(&self.options.vhost).to_owned();
        // A banned client that keeps retrying must not cost a password check.
        if let Some(vhost) = topology.vhost(&vhost) {
            self.apply_rules(vhost)?;
        }
        let (_, proof) = credentials?;
        let will = connect
            .will
            .map(|will| self.convert_will(&will))
            .transpose()?;
        self.handshake = Some(Box::new(Handshake {
            clean_start: connect.clean_start,
            will,
            requested_expiry,
            vhost,
            mechanism: match proof {
                Proof::Password(_) => "PLAIN",
                Proof::Certificate => "EXTERNAL",
                Proof::Anonymous => "ANONYMOUS",
            },
            keep_alive: connect.keep_alive,
            is_id_assigned: connect.client_id.is_empty(),
            ..Handshake::default()
        }));
        if let Some(handshake) = &self.handshake {
            self.client
                .introduce(&handshake.vhost, &self.terms.client_id);
        }
        self.client.note_heartbeat(connect.keep_alive.into());
        self.log_in(proof, cx);
        Ok(())
    }

    /// Applies the client's limits, and returns the session expiry interval that it asks for.
    fn negotiate(&mut self, connect: &Connect<'_>) -> Result<u32, Failure> {
        let mut expiry = if self.is_v5() || connect.clean_start {
            0
        } else {
            u32::MAX
        };
        let (terms, mut is_enhanced) = (&mut self.terms, false);
        for property in connect.properties.iter() {
            match property {
                Property::SessionExpiry(seconds) => expiry = seconds,
                Property::ReceiveMaximum(max) => terms.in_flight_max = terms.in_flight_max.min(max),
                Property::MaximumPacketSize(max) => {
                    terms.packet_bytes_max = terms.packet_bytes_max.min(max as usize);
                }
                Property::TopicAliasMaximum(max) => {
                    terms.aliases_max = max.min(self.options.topic_aliases_max);
                }
                Property::AuthenticationMethod(_) => is_enhanced = true,
                _ => {}
            }
        }
        if is_enhanced {
            let text = "enhanced authentication is not supported; send a user name and a password";
            return Err(Failure::new(Reason::BAD_AUTHENTICATION_METHOD, text));
        }
        Ok(expiry)
    }

    fn client_id(
        &mut self,
        connect: &Connect<'_>,
        transport: &MqttTransport,
    ) -> Result<Arc<str>, Failure> {
        let id = connect.client_id;
        let fault = if transport
            .certified_client_id
            .as_ref()
            .is_some_and(|it| it != id)
        {
            "differs from the one in the client's certificate".to_owned()
        } else if id.len() > CLIENT_ID_BYTES_MAX {
            format!("is longer than {CLIENT_ID_BYTES_MAX} bytes")
        } else if id.contains(['\r', '\n']) {
            "contains a line break".to_owned()
        } else if !id.is_empty() {
            return Ok(id.into());
        } else if connect.clean_start || self.is_v5() {
            return Ok(self.client.endpoint.random.name("").into());
        } else {
            "must not be empty for a persistent session".to_owned()
        };
        Err(Failure::new(
            Reason::CLIENT_ID_INVALID,
            format!("the client identifier {fault}"),
        ))
    }

    /// The vhost that the user name selects, if any, and the client's proof of identity.
    fn credentials<'a>(&self, connect: &Connect<'a>) -> Result<(Option<&'a str>, Proof), Failure> {
        let options = &self.options;
        match (connect.user, connect.password) {
            (Some(name), Some(password)) => {
                let (vhost, user) = match name.rsplit_once(':') {
                    Some((vhost, user)) if !options.ignore_colons_in_username => {
                        (Some(vhost), user)
                    }
                    _ => (None, name),
                };
                let (user, password) = (user.to_owned(), password.to_vec());
                Ok((vhost, Proof::Password(Login { user, password })))
            }
            (None, Some(token)) if is_token(token) => {
                let (user, password) = (String::new(), token.to_vec());
                Ok((None, Proof::Password(Login { user, password })))
            }
            (None, None) if options.certificate_login && self.client.has_certificate() => {
                Ok((None, Proof::Certificate))
            }
            (None, None) if options.allow_anonymous => Ok((None, Proof::Anonymous)),
            _ => {
                let text = "the login needs both a user name and a password";
                Err(Failure::new(Reason::BAD_CREDENTIALS, text))
            }
        }
    }

    pub(super) fn enter_vhost(
        &mut self,
        login: Result<(), LoginError>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Failure> {
        login.map_err(|error| match error.is_temporary() {
            true => Failure::unavailable(error.to_string()),
            false => Failure::new(Reason::BAD_CREDENTIALS, "the login was refused"),
        })?;
        let Some(handshake) = &mut self.handshake else {
            return Ok(());
        };
        let vhost = std::mem::take(&mut handshake.vhost);
        let client_id = &self.terms.client_id;
        let details = Details {
            version: match self.terms.version {
                Version::V31 => "3.1.0",
                Version::V311 => "3.1.1",
                Version::V5 => "5.0",
            },
            mechanism: handshake.mechanism,
            client_properties: FieldTable::new()
                .with("client_id", &**client_id)
                .to_bytes()
                .into(),
            client_id: Some(Arc::clone(client_id)),
        };
        self.enter(&vhost, details, cx).map_err(Failure::from)
    }

    /// Writes CONNACK, and starts the keep-alive timer.
    pub(super) fn accept(&mut self, session_present: bool, now: Instant) -> Result<(), Failure> {
        let (Some(handshake), options) = (&self.handshake, &self.options) else {
            return Ok(());
        };
        let mut list = vec![
            Property::ReceiveMaximum(INCOMING_MAX as u16),
            Property::MaximumPacketSize(options.packet_bytes_max),
            Property::TopicAliasMaximum(options.topic_aliases_max),
        ];
        if handshake.requested_expiry > options.session_expiry_seconds_max {
            list.push(Property::SessionExpiry(options.session_expiry_seconds_max));
        }
        if handshake.is_id_assigned {
            list.push(Property::AssignedClientId(&self.terms.client_id));
        }
        self.client
            .heartbeat
            .start(0, u64::from(handshake.keep_alive) * 1500, now);
        let (reason, mut buffer) = (Reason::SUCCESS, Vec::new());
        let properties = Properties::write(&list, &mut buffer);
        if !self.send_if_it_fits(&Packet::ConnAck(ConnAck {
            session_present,
            reason,
            properties,
        })) {
            let text = "CONNACK exceeds the client's maximum packet size";
            return Err(Failure::new(Reason::PACKET_TOO_LARGE, text));
        }
        self.handshake = None;
        Ok(())
    }
}

impl From<EntryError> for Failure {
    fn from(refusal: EntryError) -> Self {
        let reason = match refusal.reason {
            // RabbitMQ reports a missing vhost like this, because it is part of the user name.
            EntryRefusal::NoVhost => Reason::BAD_CREDENTIALS,
            EntryRefusal::NotAllowed => Reason::NOT_AUTHORIZED,
            EntryRefusal::Limit => Reason::QUOTA_EXCEEDED,
        };
        Self::new(reason, refusal.error.text)
    }
}

/// The vhost that a global parameter assigns to the client's certificate or to the server's port.
fn mapped_vhost<'a>(transport: &MqttTransport, topology: &'a Topology) -> Option<&'a str> {
    let look_up = |parameter: &str, key: &str| {
        let (_, row) = topology.global_parameter(parameter)?;
        row.value()?.as_table()?.get(key)?.as_str()
    };
    let user = transport.certified_user.as_ref();
    user.and_then(|user| look_up("mqtt_default_vhosts", user))
        .or_else(|| {
            look_up(
                "mqtt_port_to_vhost_mapping",
                &transport.local_port.to_string(),
            )
        })
}
