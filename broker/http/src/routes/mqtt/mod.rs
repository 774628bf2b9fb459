//! Routes that manage MQTT clients, retained messages, bans and traces.
//!
//! Invariant: a call for clients or retained messages runs with the caller's permissions. Bans and
//! traces affect other users, so they are only for administrators.

mod shown;

use warren_api::admin_v1 as proto;
use warren_broker_core::auth::identity::Privilege;
use warren_runtime::devices::Devices;
use warren_runtime::messages::Caller;

use self::shown::{
    MqttBan, MqttBanPage, MqttClient, MqttClientPage, MqttTrace, MqttTraceList, MqttTracePage,
    RetainedDeleted, RetainedMessage, RetainedPage,
};
use super::messages::{caller, large_permit};
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::Described;
use crate::error::Error;
use crate::fields::Fields;
use crate::route::Needs::{Administrator, Management};
use crate::route::Route;
use crate::route::Schema::{self, Boolean, Choice, Integer, Object, Optional, Text};

const BAN_TYPES: [&str; 4] = ["client-id", "client-id-pattern", "user", "address"];
const NEW_BAN: Schema = Object(
    "NewMqttBan",
    &[
        ("type", Choice(&BAN_TYPES)),
        ("value", Text),
        ("reason", Optional(&Text)),
        ("seconds", Optional(&Integer)),
    ],
);
const NEW_TRACE: Schema = Object(
    "NewMqttTrace",
    &[("client_id", Text), ("seconds", Optional(&Integer))],
);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/mqtt/{vhost}/clients", Management,
            "Lists MQTT clients and offline sessions; repeat with after = next", clients)
            .query(&[("client_id", Text), ("topic", Text), ("connected", Boolean)])
            .query(&[("after", Text), ("limit", Integer)]).gives(&MqttClientPage::SCHEMA),
        Route::get("/api/mqtt/{vhost}/clients/{client}", Management,
            "Returns an MQTT client or its offline session", client).gives(&MqttClient::SCHEMA),
        Route::delete("/api/mqtt/{vhost}/clients/{client}", Management,
            "Ends an MQTT session, and deletes its subscriptions and messages", end_session),
        Route::delete("/api/mqtt/{vhost}/clients/{client}/connection", Management,
            "Disconnects an MQTT client, and keeps its persistent session", disconnect),
        Route::get("/api/mqtt/{vhost}/retained", Management,
            "Lists retained messages; repeat with after = next", list_retained)
            .query(&[("filter", Text), ("after", Text), ("limit", Integer)])
            .gives(&RetainedPage::SCHEMA),
        Route::delete("/api/mqtt/{vhost}/retained", Management,
            "Deletes the retained messages that match filter; repeat with after = next",
            delete_retained)
            .query(&[("filter", Text), ("after", Text)]).gives(&RetainedDeleted::SCHEMA),
        Route::get("/api/mqtt/{vhost}/retained/{topic}", Management,
            "Returns the retained message of a topic", retained).gives(&RetainedMessage::SCHEMA),
        Route::get("/api/mqtt/{vhost}/bans", Administrator,
            "Lists the bans of MQTT clients; repeat with after = next", bans)
            .query(&[("after", Text)]).gives(&MqttBanPage::SCHEMA),
        Route::post("/api/mqtt/{vhost}/bans", Administrator,
            "Disconnects the matching MQTT clients, and refuses them for a time", ban)
            .takes(&NEW_BAN).gives(&MqttBan::SCHEMA),
        Route::delete("/api/mqtt/{vhost}/bans/{type}/{value}", Administrator,
            "Lifts a ban", lift_ban),
        Route::get("/api/mqtt/{vhost}/traces", Administrator,
            "Lists the packet traces of MQTT clients", traces).gives(&MqttTraceList::SCHEMA),
        Route::post("/api/mqtt/{vhost}/traces", Administrator,
            "Starts to record the packets of an MQTT client", start_trace)
            .takes(&NEW_TRACE).gives(&MqttTrace::SCHEMA),
        Route::get("/api/mqtt/{vhost}/traces/{client}", Administrator,
            "Returns the packets of a trace; repeat with the response's cursor", read_trace)
            .query(&[("cursor", Text)]).gives(&MqttTracePage::SCHEMA),
        Route::delete("/api/mqtt/{vhost}/traces/{client}", Administrator,
            "Stops a trace, and deletes its packets", delete_trace),
    ]
}

fn as_user(call: &Call) -> Result<Devices, Error> {
    Ok(Devices::open(&call.broker, caller(call)?)?)
}

/// An administrator needs no permissions in the vhost.
fn as_administrator(call: &Call) -> Result<Devices, Error> {
    let caller = Caller {
        user: None,
        vhost: call.vhost()?.name().clone(),
        address: call.caller.address,
    };
    Ok(Devices::open(&call.broker, caller)?)
}

fn option(call: &Call, name: &str) -> String {
    call.option(name).unwrap_or_default().to_owned()
}

/// 0 selects the default.
fn limit(call: &Call) -> Result<u32, Error> {
    let limit = call.number("limit")?.unwrap_or(0);
    Ok(limit.try_into().unwrap_or(u32::MAX))
}

fn seconds(fields: &Fields) -> Result<Option<u64>, Error> {
    // A duration of 0 is refused, and thereby a negative one.
    let seconds = fields.integer("seconds")?;
    Ok(seconds.map(|it| u64::try_from(it).unwrap_or(0)))
}

/// Shows the connection only if `/api/connections` would show it to the caller.
fn show_client(call: &Call, mut client: proto::MqttClient) -> MqttClient {
    let monitors = call.caller.may(Privilege::Monitoring);
    let is_own = |it: &proto::MqttConnection| call.caller.is(&it.user, it.realm.as_deref());
    client.connection = client.connection.filter(|it| monitors || is_own(it));
    client.into()
}

async fn clients(call: Call) -> Answer {
    let request = proto::ListMqttClientsRequest {
        vhost: String::new(),
        client_id: option(&call, "client_id"),
        topic: option(&call, "topic"),
        connected: match call.option("connected") {
            Some("") => None,
            _ => call.parsed("connected", "true or false")?,
        },
        after: option(&call, "after"),
        limit: limit(&call)?,
    };
    let page = as_user(&call)?.list_clients(&request).await?;
    answer::blocking(move || {
        let clients = page.clients.into_iter().map(|it| show_client(&call, it));
        answer::object(&call, &MqttClientPage::new(clients.collect(), page.next))
    })
    .await?
}

async fn client(call: Call) -> Answer {
    let client = as_user(&call)?.client(call.text("client")?).await?;
    answer::blocking(move || answer::object(&call, &show_client(&call, client))).await?
}

async fn end_session(call: Call) -> Answer {
    as_user(&call)?.end_session(call.text("client")?).await?;
    answer::done()
}

async fn disconnect(call: Call) -> Answer {
    as_user(&call)?.disconnect(call.text("client")?).await?;
    answer::done()
}

async fn list_retained(call: Call) -> Answer {
    let request = proto::ListRetainedRequest {
        vhost: String::new(),
        filter: option(&call, "filter"),
        after: option(&call, "after"),
        limit: limit(&call)?,
    };
    let page = as_user(&call)?.list_retained(&request).await?;
    answer::blocking(move || answer::object(&call, &RetainedPage::from(page))).await?
}

async fn retained(call: Call) -> Answer {
    let devices = as_user(&call)?;
    let permit = large_permit(usize::MAX).await?;
    let message = devices.retained(call.text("topic")?).await?;
    let text = answer::blocking(move || serde_json::to_vec(&RetainedMessage::from(message)));
    Ok(answer::json_holding(text.await??, permit))
}

async fn delete_retained(call: Call) -> Answer {
    let request = proto::DeleteRetainedRequest {
        vhost: String::new(),
        filter: option(&call, "filter"),
        after: option(&call, "after"),
    };
    let deleted = as_user(&call)?.delete_retained(&request).await?;
    answer::object(&call, &RetainedDeleted::from(deleted))
}

async fn bans(call: Call) -> Answer {
    let page = as_administrator(&call)?.list_bans(&option(&call, "after"))?;
    answer::blocking(move || answer::object(&call, &MqttBanPage::from(page))).await?
}

async fn ban(call: Call) -> Answer {
    let (devices, fields) = (as_administrator(&call)?, call.fields().await?);
    let [r#type, value] = fields.required_texts(["type", "value"])?;
    let request = proto::CreateMqttBanRequest {
        vhost: String::new(),
        r#type,
        value,
        reason: fields.text("reason")?.unwrap_or_default().to_owned(),
        seconds: seconds(&fields)?,
    };
    let ban = devices.ban(&request, call.caller.name()).await?;
    answer::object(&call, &MqttBan::from(ban))
}

async fn lift_ban(call: Call) -> Answer {
    let (type_name, value) = (call.text("type")?, call.text("value")?);
    as_administrator(&call)?.lift_ban(type_name, value).await?;
    answer::done()
}

async fn traces(call: Call) -> Answer {
    let traces = as_administrator(&call)?.list_traces();
    answer::object(&call, &MqttTraceList::from(traces))
}

async fn start_trace(call: Call) -> Answer {
    let (devices, fields) = (as_administrator(&call)?, call.fields().await?);
    let [client_id] = fields.required_texts(["client_id"])?;
    let started = devices.start_trace(&client_id, seconds(&fields)?, call.caller.name());
    answer::object(&call, &MqttTrace::from(started.await?))
}

async fn read_trace(call: Call) -> Answer {
    let (devices, cursor) = (as_administrator(&call)?, option(&call, "cursor"));
    let page = devices.read_trace(call.text("client")?, &cursor).await?;
    answer::blocking(move || answer::object(&call, &MqttTracePage::from(page))).await?
}

async fn delete_trace(call: Call) -> Answer {
    let devices = as_administrator(&call)?;
    devices.delete_trace(call.text("client")?).await?;
    answer::done()
}
