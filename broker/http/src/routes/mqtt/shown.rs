//! The JSON forms of the messages of the gRPC service `Mqtt`, which documents their fields.

use warren_api::admin_v1 as proto;
use warren_config::rabbitmq::payload::Encoding;

use super::BAN_TYPES;
use crate::described::{Described, Nullable, described};

described! {
    pub(super) struct MqttClientPage {
        clients: Vec<MqttClient>,
        next: Nullable<String>,
    }

    pub(super) struct MqttClient {
        vhost: String,
        client_id: String,
        connected: bool,
        imported: bool,
        expiry_seconds: Nullable<u32>,
        expires_ms: Nullable<u64>,
        connected_ms: Nullable<u64>,
        last_contact_ms: Nullable<u64>,
        node: Nullable<String>,
        connection: Nullable<MqttConnection>,
        queue: Nullable<String>,
        messages_ready: Nullable<u64>,
        messages_unacknowledged: Nullable<u64>,
        subscriptions: Vec<MqttSubscription>,
        subscription_count: u32,
        will: Nullable<MqttWill>,
    }

    struct MqttConnection {
        name: String,
        user: String,
        peer_host: String,
        peer_port: u32,
        protocol: String,
        tls: bool,
        keep_alive_seconds: u32,
        state: String,
    }

    struct MqttSubscription {
        filter: String,
        qos: u32,
        no_local: bool,
        retain_as_published: bool,
        identifier: Nullable<u32>,
    }

    struct MqttWill {
        delay_seconds: u32,
        due_ms: Nullable<u64>,
        content: Nullable<MqttContent>,
    }

    struct MqttContent {
        topic: String,
        qos: u32,
        retain: bool,
        payload: String,
        payload_encoding: &'static str = ["string", "base64"],
        payload_bytes: u64,
    }

    pub(super) struct RetainedPage {
        messages: Vec<RetainedMessage>,
        next: Nullable<String>,
        total: u64,
    }

    pub(super) struct RetainedMessage {
        vhost: String,
        topic: String,
        stored_bytes: u64,
        expires_ms: Nullable<u64>,
        content: Nullable<MqttContent>,
    }

    pub(super) struct RetainedDeleted {
        deleted: u64,
        next: Nullable<String>,
    }

    pub(super) struct MqttBanPage {
        bans: Vec<MqttBan>,
        next: Nullable<String>,
    }

    pub(super) struct MqttBan {
        vhost: String,
        r#type: String = BAN_TYPES,
        value: String,
        reason: String,
        user: String,
        created_ms: u64,
        expires_ms: u64,
    }

    pub(super) struct MqttTraceList {
        traces: Vec<MqttTrace>,
    }

    pub(super) struct MqttTrace {
        vhost: String,
        client_id: String,
        user: String,
        created_ms: u64,
        expires_ms: u64,
        running: bool,
    }

    pub(super) struct MqttTracePage {
        trace: MqttTrace,
        packets: Vec<MqttTracedPacket>,
        cursor: String,
        has_more: bool,
        dropped: u64,
        silent_nodes: Vec<String>,
    }

    struct MqttTracedPacket {
        time_ms: u64,
        node: String,
        peer: String,
        direction: String = ["in", "out", "note"],
        r#type: String,
        bytes: u64,
        details: String,
    }
}

/// Implements `From` for a type whose fields have the names of the message's fields. The fields
/// after the semicolon are lists.
macro_rules! converted {
    ($($from:ident => $to:ident { $($field:ident)* $(; $list:ident)? })*) => {$(
        impl From<proto::$from> for $to {
            fn from(message: proto::$from) -> Self {
                Self {
                    $($field: message.$field.into(),)*
                    $($list: message.$list.into_iter().map(Into::into).collect(),)?
                }
            }
        }
    )*};
}

converted! {
    MqttClient => MqttClient {
        vhost client_id connected imported expiry_seconds expires_ms connected_ms last_contact_ms
        node connection queue messages_ready messages_unacknowledged subscription_count will;
        subscriptions
    }
    MqttConnection => MqttConnection {
        name user peer_host peer_port protocol tls keep_alive_seconds state
    }
    MqttSubscription => MqttSubscription { filter qos no_local retain_as_published identifier }
    MqttWill => MqttWill { delay_seconds due_ms content }
    ListRetainedResponse => RetainedPage { next total; messages }
    RetainedMessage => RetainedMessage { vhost topic stored_bytes expires_ms content }
    DeleteRetainedResponse => RetainedDeleted { deleted next }
    ListMqttBansResponse => MqttBanPage { next; bans }
    MqttBan => MqttBan { vhost r#type value reason user created_ms expires_ms }
    MqttTrace => MqttTrace { vhost client_id user created_ms expires_ms running }
    MqttTracedPacket => MqttTracedPacket { time_ms node peer direction r#type bytes details }
}

impl MqttClientPage {
    pub(super) fn new(clients: Vec<MqttClient>, next: Option<String>) -> Self {
        let next = next.into();
        Self { clients, next }
    }
}

impl From<proto::MqttContent> for MqttContent {
    fn from(content: proto::MqttContent) -> Self {
        let (payload, payload_encoding) =
            Encoding::Auto.encode_start(&content.payload, content.payload_bytes);
        Self {
            topic: content.topic,
            qos: content.qos,
            retain: content.retain,
            payload,
            payload_encoding,
            payload_bytes: content.payload_bytes,
        }
    }
}

impl From<Vec<proto::MqttTrace>> for MqttTraceList {
    fn from(traces: Vec<proto::MqttTrace>) -> Self {
        let traces = traces.into_iter().map(Into::into).collect();
        Self { traces }
    }
}

impl From<proto::ReadMqttTraceResponse> for MqttTracePage {
    fn from(page: proto::ReadMqttTraceResponse) -> Self {
        Self {
            trace: page.trace.unwrap_or_default().into(),
            packets: page.packets.into_iter().map(Into::into).collect(),
            cursor: page.cursor,
            has_more: page.has_more,
            dropped: page.dropped,
            silent_nodes: page.silent_nodes,
        }
    }
}
