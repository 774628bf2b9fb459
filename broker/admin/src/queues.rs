//! The gRPC service `Queues`, which purges and deletes queues, and lists and discards messages.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::ids::MessageId;
use warren_broker_core::operations::{Actor, Answer, Operation};
use warren_broker_core::shard::effect::WaitingMessage;

use super::access::who;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_server::Queues;
use warren_runtime::broker::Broker;
use warren_runtime::grpc_status;

/// Messages that one request can discard: the queue's leader goes through them in one turn.
const DISCARDED_MAX: usize = 1000;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
}

impl Service {
    /// Carries an operation on a queue out.
    async fn run(&self, vhost: &str, operation: Operation) -> Result<Answer, Status> {
        let actor = Actor {
            user: None,
            vhost: vhost.into(),
            session: None,
        };
        let answer = self.broker.run(operation, actor).await?;
        answer.map_err(|exception| grpc_status::of_exception(&exception))
    }

    /// The same where messages are deleted: gives how many, or `None` for a queue that is missing.
    async fn delete(&self, vhost: &str, operation: Operation) -> Result<Option<u64>, Status> {
        Ok(match self.run(vhost, operation).await? {
            Answer::QueuePurged { messages } | Answer::QueueDeleted { messages } => Some(messages),
            Answer::QueueMissing => None,
            Answer::QueueDeclared { .. } | Answer::Messages(_) | Answer::Done => Some(0),
        })
    }
}

#[tonic::async_trait]
impl Queues for Service {
    async fn purge_queue(
        &self,
        request: Request<proto::PurgeQueueRequest>,
    ) -> Result<Response<proto::PurgeQueueResponse>, Status> {
        let who = who(&request)?;
        let proto::PurgeQueueRequest { vhost, name } = request.into_inner();
        let queue = String::from_utf8_lossy(&name).into_owned();
        let name = name.to_vec();
        let purge = Operation::PurgeQueue { name };
        let messages = self.delete(&vhost, purge).await?.unwrap_or(0);
        tracing::info!(queue, vhost, messages, %who, "queue purged");
        Ok(Response::new(proto::PurgeQueueResponse { messages }))
    }

    async fn delete_queue(
        &self,
        request: Request<proto::DeleteQueueRequest>,
    ) -> Result<Response<proto::DeleteQueueResponse>, Status> {
        let who = who(&request)?;
        let proto::DeleteQueueRequest {
            vhost,
            name,
            if_empty,
            if_unused,
        } = request.into_inner();
        let queue = String::from_utf8_lossy(&name).into_owned();
        let delete = Operation::DeleteQueue {
            name: name.to_vec(),
            if_unused,
            if_empty,
        };
        let deleted = self.delete(&vhost, delete).await?;
        let (messages, was_missing) = (deleted.unwrap_or(0), deleted.is_none());
        tracing::info!(queue, vhost, messages, %who, "queue deleted");
        Ok(Response::new(proto::DeleteQueueResponse {
            messages,
            was_missing,
        }))
    }

    async fn list_messages(
        &self,
        request: Request<proto::ListMessagesRequest>,
    ) -> Result<Response<proto::ListMessagesResponse>, Status> {
        who(&request)?;
        let proto::ListMessagesRequest {
            vhost,
            name,
            from,
            limit,
        } = request.into_inner();
        let list = Operation::ListMessages {
            name: name.to_vec(),
            from: MessageId(from),
            limit,
            body_bytes: None,
        };
        let page = match self.run(&vhost, list).await? {
            Answer::Messages(page) => *page,
            _ => Default::default(),
        };
        Ok(Response::new(proto::ListMessagesResponse {
            messages: page.messages.into_iter().map(queued).collect(),
            next: page.next.map_or(0, |next| next.0),
        }))
    }

    async fn discard_messages(
        &self,
        request: Request<proto::DiscardMessagesRequest>,
    ) -> Result<Response<proto::DiscardMessagesResponse>, Status> {
        let who = who(&request)?;
        let proto::DiscardMessagesRequest { vhost, name, ids } = request.into_inner();
        if ids.len() > DISCARDED_MAX {
            let text = format!("cannot discard more than {DISCARDED_MAX} messages in one call");
            return Err(Status::invalid_argument(text));
        }
        let queue = String::from_utf8_lossy(&name).into_owned();
        let discard = Operation::DiscardMessages {
            name: name.to_vec(),
            messages: ids.into_iter().map(MessageId).collect(),
        };
        let messages = self.delete(&vhost, discard).await?.unwrap_or(0);
        tracing::info!(queue, vhost, messages, %who, "messages discarded");
        Ok(Response::new(proto::DiscardMessagesResponse { messages }))
    }
}

fn queued(message: WaitingMessage) -> proto::QueuedMessage {
    let (exchange, routing_key) = message.names.unzip();
    proto::QueuedMessage {
        id: message.id.0,
        due_ms: message.due.map(|due| due.0),
        bytes: message.size,
        exchange,
        routing_key,
    }
}
