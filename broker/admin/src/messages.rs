//! The gRPC service `Messages`, with which operators publish, get, move and copy messages.

use std::sync::Arc;

use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::access::{Administrator, who};
use super::definitions::{Answers, next};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::messages_server::{Messages, MessagesServer};
use warren_api::admin_v1::{get_messages_request, get_messages_response, move_messages_request};
use warren_broker_core::exception::Exception;
use warren_cluster::task::spawn;
use warren_runtime::audit::{self, Event};
use warren_runtime::broker::Broker;
use warren_runtime::browse::Browser;
use warren_runtime::messages::properties;
use warren_runtime::messages::{
    self, AckMode, Caller, FetchedMessage, Getter, Message, Target, Transfer,
};
use warren_runtime::search::{Criteria, StreamCopy};

pub(super) struct Service {
    broker: Arc<Broker>,
}

/// The service accepts requests with a message body of up to `max_message_size`.
pub(super) fn server(broker: &Arc<Broker>) -> MessagesServer<Service> {
    let limit = super::limit_with_body(broker);
    let broker = Arc::clone(broker);
    MessagesServer::new(Service { broker }).max_decoding_message_size(limit)
}

#[tonic::async_trait]
impl Messages for Service {
    async fn publish(
        &self,
        request: Request<proto::PublishRequest>,
    ) -> Result<Response<proto::PublishResponse>, Status> {
        let who = who(&request)?;
        let proto::PublishRequest { vhost, message } = request.into_inner();
        let message = from_proto(message.unwrap_or_default())?;
        let exchange = String::from_utf8_lossy(&message.exchange).into_owned();
        audit::describe(message.event(&vhost));
        let routed = messages::publish(&self.broker, &caller(&who, &vhost), message).await?;
        tracing::info!(exchange, vhost, routed, %who, "message published");
        Ok(Response::new(proto::PublishResponse { routed }))
    }

    type GetMessagesStream = Answers<proto::GetMessagesResponse>;

    async fn get_messages(
        &self,
        request: Request<Streaming<proto::GetMessagesRequest>>,
    ) -> Result<Response<Self::GetMessagesStream>, Status> {
        let who = who(&request)?;
        let mut requests = request.into_inner();
        let first = next(&mut requests).await?.and_then(|it| it.part);
        let Some(get_messages_request::Part::Options(options)) = first else {
            return Err(Status::invalid_argument(
                "the first message of the stream must contain `options`",
            ));
        };
        if !(1..=Getter::COUNT_MAX).contains(&options.count) {
            let text = format!("the count must be from 1 to {}", Getter::COUNT_MAX);
            return Err(Status::invalid_argument(text));
        }
        who.confirm().await?;
        let (caller, queue) = (caller(&who, &options.vhost), options.queue.clone());
        let mut getter = Getter::open(&self.broker, &caller, queue, options.count).await?;
        getter.ignore_throttle();
        // The call has not succeeded yet. Its settlement or its failure gets a separate audit
        // record.
        audit::pass_over();
        let (sender, receiver) = mpsc::channel(1);
        let broker = Arc::clone(&self.broker);
        spawn(audit::inherit(async move {
            let got = get(&broker, getter, &options, &who, requests, &sender);
            let got = tokio::time::timeout(Getter::HOLD_MAX, got).await;
            let late = "the messages were not settled in time and are requeued";
            let last = got.unwrap_or_else(|_| Err(Status::deadline_exceeded(late)));
            if let Err(status) = &last {
                let event = Event::new("message", "get").vhost(&options.vhost);
                let event = event.name(String::from_utf8_lossy(&options.queue));
                broker.audit().record(event.failed(status.message()));
            }
            // This fails only if the caller has disconnected.
            let _ = sender.send(last).await;
        }));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    type MoveMessagesStream = Answers<proto::MoveMessagesResponse>;

    async fn move_messages(
        &self,
        request: Request<proto::MoveMessagesRequest>,
    ) -> Result<Response<Self::MoveMessagesStream>, Status> {
        let who = who(&request)?;
        let request = request.into_inner();
        let target = match request.target.clone() {
            Some(move_messages_request::Target::ToQueue(name)) => Target::Queue(name),
            Some(move_messages_request::Target::ToExchange(it)) => Target::Exchange {
                name: it.name,
                routing_key: it.routing_key,
            },
            None => {
                return Err(Status::invalid_argument(
                    "missing target: specify a queue or an exchange",
                ));
            }
        };
        let (caller, queue) = (caller(&who, &request.vhost), request.queue.clone());
        let count = request.count.unwrap_or(u64::MAX);
        let event = Event::new("message", "move").vhost(&request.vhost);
        let event = event.name(String::from_utf8_lossy(&queue));
        let event = event.with("target", target.to_string());
        audit::describe(event.clone());
        let mut transfer = Transfer::open(&self.broker, &caller, queue, target, count).await?;
        let (sender, receiver) = mpsc::channel(1);
        let broker = Arc::clone(&self.broker);
        spawn(audit::inherit(async move {
            let ended = move_all(&mut transfer, &who, &sender).await;
            let (queue, vhost) = (String::from_utf8_lossy(&request.queue), &request.vhost);
            tracing::info!(?queue, vhost, messages = transfer.moved(), %who, "messages moved");
            let event = event.with("messages", transfer.moved());
            broker.audit().record(match &ended {
                Ok(()) => event,
                Err(status) => event.failed(status.message()),
            });
            let last = progress(&transfer);
            drop(transfer);
            for response in std::iter::once(Ok(last)).chain(ended.err().map(Err)) {
                // This fails only if the caller has disconnected.
                let _ = sender.send(response).await;
            }
        }));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn copy_messages(
        &self,
        request: Request<proto::CopyMessagesRequest>,
    ) -> Result<Response<proto::CopyMessagesResponse>, Status> {
        use proto::copy_messages_request::Target::{ToExchange, ToQueue};
        let who = who(&request)?;
        let it = request.into_inner();
        let target = match it.target {
            Some(ToQueue(name)) => Target::Queue(name),
            Some(ToExchange(exchange)) => Target::Exchange {
                name: exchange.name,
                routing_key: exchange.routing_key,
            },
            None => {
                let text = "missing target: specify a queue or an exchange";
                return Err(Status::invalid_argument(text));
            }
        };
        let vhost = it.vhost.as_str();
        let name = &it.stream[..];
        let topology = Arc::clone(&self.broker.topology());
        let queue = topology.vhost(vhost).and_then(|found| found.queue(name));
        let missing = || Status::not_found(Exception::no_such("queue", name, vhost).text);
        let browser = Browser {
            broker: Arc::clone(&self.broker),
            caller: caller(&who, vhost),
            reads_as_operator: true,
            queue: queue.cloned().ok_or_else(missing)?,
        };
        let queue_id = browser.queue.id().0;
        if it.queue_id.is_some_and(|id| id != queue_id) {
            let text = "the stream was deleted and declared again";
            return Err(Status::failed_precondition(text));
        }
        let header = (it.header.as_deref(), it.header_value.as_deref());
        let criteria = Criteria::new(it.text.as_deref(), header, it.routing_key.as_deref());
        let copy = StreamCopy {
            criteria: criteria.map_err(Status::invalid_argument)?,
            target,
            since: it.since_ms,
            until: it.until_ms,
            from: it.from,
            before: it.before,
            count: it.count.unwrap_or(u64::MAX),
        };
        let copied = browser.copy_from_stream(copy).await?;
        Ok(Response::new(proto::CopyMessagesResponse {
            count: copied.count,
            next: copied.next,
            end: copied.end,
            removed: copied.removed,
            may_lack_start: copied.may_lack_start,
            failure: copied.failure,
            queue_id,
        }))
    }
}

fn caller(who: &Administrator, vhost: &str) -> Caller {
    Caller {
        user: None,
        vhost: vhost.into(),
        address: who.address(),
    }
}

/// Sends the messages, and settles them in the mode that the caller then sends. Returns the last
/// response.
async fn get(
    broker: &Broker,
    mut getter: Getter,
    options: &proto::GetOptions,
    who: &Administrator,
    mut requests: Streaming<proto::GetMessagesRequest>,
    sender: &mpsc::Sender<Result<proto::GetMessagesResponse, Status>>,
) -> Result<proto::GetMessagesResponse, Status> {
    use get_messages_response::Part;
    let response = |part| proto::GetMessagesResponse { part: Some(part) };
    let send = async |part| {
        let sent = sender.send(Ok(response(part))).await;
        sent.map_err(|_| Status::cancelled("the client has disconnected"))
    };
    while let Some(got) = getter.fetch_next().await? {
        who.check()?;
        send(Part::Message(to_proto(got, options.truncate))).await?;
    }
    send(Part::End(proto::EndOfMessages {})).await?;
    let mode = match requests.message().await?.and_then(|it| it.part) {
        Some(get_messages_request::Part::Settle(mode)) => proto::AckMode::try_from(mode).ok(),
        _ => None,
    };
    let mode = match mode.unwrap_or_default() {
        proto::AckMode::Requeue => AckMode::Requeue,
        proto::AckMode::Ack => AckMode::Ack,
        proto::AckMode::RejectAndRequeue => AckMode::RejectAndRequeue,
        proto::AckMode::Reject => AckMode::Reject,
        proto::AckMode::Unspecified => {
            return Err(Status::invalid_argument(
                "no ack mode was received, so the messages are requeued",
            ));
        }
    };
    who.confirm().await?;
    let messages = getter.got();
    getter.settle(mode).await?;
    let (queue, vhost) = (String::from_utf8_lossy(&options.queue), &options.vhost);
    if mode != AckMode::Requeue && messages > 0 {
        tracing::info!(?queue, vhost, messages, ?mode, %who, "messages fetched");
        let event = Event::new("message", "get").vhost(vhost).name(queue);
        broker.audit().record(
            event
                .with("messages", messages)
                .with("ackmode", mode.name()),
        );
    }
    Ok(response(Part::Settled(messages)))
}

/// Moves batches while the caller is connected and authorised. A batch is never interrupted,
/// because that would leave duplicates.
async fn move_all(
    transfer: &mut Transfer,
    who: &Administrator,
    sender: &mpsc::Sender<Result<proto::MoveMessagesResponse, Status>>,
) -> Result<(), Status> {
    while transfer.left() > 0 && !sender.is_closed() {
        who.check()?;
        transfer.step().await?;
        // A caller that reads slowly misses this progress report.
        let _ = sender.try_send(Ok(progress(transfer)));
    }
    Ok(())
}

fn progress(transfer: &Transfer) -> proto::MoveMessagesResponse {
    proto::MoveMessagesResponse {
        moved: transfer.moved(),
        total: transfer.total(),
    }
}

fn from_proto(message: proto::Message) -> Result<Message, Status> {
    let fields = match message.properties.as_str() {
        "" => serde_json::Map::new(),
        text => serde_json::from_str(text).map_err(|error| {
            Status::invalid_argument(format!("`properties` must be a JSON object: {error}"))
        })?,
    };
    if let Some(name) = properties::unknown(&fields) {
        return Err(Status::invalid_argument(format!(
            "unknown message property '{name}'"
        )));
    }
    let properties = properties::from_json(&fields);
    let properties = properties.map_err(|wrong| Status::invalid_argument(wrong.to_string()))?;
    Ok(Message {
        exchange: message.exchange,
        routing_key: message.routing_key,
        properties: properties.into(),
        body: message.body,
        ..Message::default()
    })
}

fn to_proto(got: FetchedMessage, truncate: Option<u64>) -> proto::GotMessage {
    let mut message = got.message;
    let body_bytes = message.body.len() as u64;
    message
        .body
        .truncate(truncate.unwrap_or(body_bytes).min(body_bytes) as usize);
    proto::GotMessage {
        message: Some(proto::Message {
            exchange: message.exchange,
            routing_key: message.routing_key,
            properties: serde_json::Value::from(properties::to_json(&message.properties))
                .to_string(),
            body: message.body,
        }),
        body_bytes,
        redelivered: got.redelivered,
        remaining: got.remaining.into(),
    }
}
