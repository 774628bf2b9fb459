//! The gRPC service `Queues`, which purges and deletes queues, lists, searches and discards
//! messages, lists groups, and manages super streams and the offsets and publishing ids of streams.

use std::net::SocketAddr;
use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::exception::Exception;
use warren_broker_core::ids::MessageId;
use warren_broker_core::interchange::table_from_json;
use warren_broker_core::operations::super_streams::{self, SuperStream};
use warren_broker_core::operations::{Actor, Answer, Operation, pauses};
use warren_broker_core::shard::effect::WaitingMessage;
use warren_broker_core::shard::group_report::GroupStatus;
use warren_broker_core::shard::stream::{OFFSETS_MAX, StreamAnswer, StreamRequest};
use warren_broker_core::topology::Topology;

use super::access::who;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::queues_server::Queues;
use warren_runtime::audit::{self, Event};
use warren_runtime::broker::publishing_ids::ImportError;
use warren_runtime::broker::{Broker, events};
use warren_runtime::browse::{self, Browser};
use warren_runtime::groups::blocked_by;
use warren_runtime::grpc_status;
use warren_runtime::messages::{Caller, properties};
use warren_runtime::search::{Criteria, Search};

/// The maximum number of messages that one request discards. The queue's leader handles them in one
/// step.
const DISCARDED_MAX: usize = 1000;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
}

impl Service {
    /// Runs an operation on a queue, without permission checks.
    async fn run(&self, vhost: &str, operation: Operation) -> Result<Answer, Status> {
        let actor = Actor {
            user: None,
            vhost: vhost.into(),
            session: None,
        };
        let answer = self.broker.run(operation, actor).await?;
        answer.map_err(|exception| grpc_status::of_exception(&exception))
    }

    fn browser(&self, vhost: &str, name: &[u8], address: SocketAddr) -> Result<Browser, Status> {
        let topology = Arc::clone(&self.broker.topology());
        let queue = topology.vhost(vhost).and_then(|it| it.queue(name));
        let missing = || Status::not_found(Exception::no_such("queue", name, vhost).text);
        let queue = queue.cloned().ok_or_else(missing)?;
        Ok(Browser {
            broker: Arc::clone(&self.broker),
            caller: Caller {
                user: None,
                vhost: Arc::clone(&queue.vhost),
                address,
            },
            reads_as_operator: true,
            queue,
        })
    }

    async fn request_from_stream(
        &self,
        vhost: &str,
        name: &[u8],
        request: StreamRequest,
    ) -> Result<StreamAnswer, Status> {
        let name = name.to_vec();
        Ok(
            match self
                .run(vhost, Operation::StreamRequest { name, request })
                .await?
            {
                Answer::Stream(answer) => *answer,
                _ => StreamAnswer::Gone,
            },
        )
    }

    /// Runs an operation that deletes messages. Returns their number, or `None` without a queue.
    async fn delete(&self, vhost: &str, operation: Operation) -> Result<Option<u64>, Status> {
        Ok(match self.run(vhost, operation).await? {
            Answer::QueuePurged { messages } | Answer::QueueDeleted { messages } => Some(messages),
            Answer::QueueMissing => None,
            Answer::QueueDeclared { .. }
            | Answer::Messages(_)
            | Answer::Stream(_)
            | Answer::Done => Some(0),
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

    async fn search_messages(
        &self,
        request: Request<proto::SearchMessagesRequest>,
    ) -> Result<Response<proto::SearchMessagesResponse>, Status> {
        let address = who(&request)?.address();
        let it = request.into_inner();
        let browser = self.browser(&it.vhost, &it.name, address)?;
        let queue_id = browser.queue.id().0;
        if it.queue_id.is_some_and(|id| id != queue_id) {
            let text = "the queue was deleted and declared again";
            return Err(Status::failed_precondition(text));
        }
        let header = (it.header.as_deref(), it.header_value.as_deref());
        let criteria = Criteria::new(it.text.as_deref(), header, it.routing_key.as_deref());
        let search = Search {
            criteria: criteria.map_err(Status::invalid_argument)?,
            from: it.from,
            newest: it.newest,
            limit: it.limit,
            body_bytes: it.body_bytes,
        };
        let found = browser.search(search).await;
        let found = found.map_err(|exception| grpc_status::of_exception(&exception))?;
        Ok(Response::new(proto::SearchMessagesResponse {
            messages: found.messages.iter().map(found_message).collect(),
            next: found.next,
            at_end: found.is_at_end,
            scanned: found.scanned,
            partly_scanned: found.partly_scanned,
            skipped: found.skipped,
            remaining: found.remaining,
            unacked: found.unacked,
            queue_id,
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
            were_moved: false,
        };
        let messages = self.delete(&vhost, discard).await?.unwrap_or(0);
        tracing::info!(queue, vhost, messages, %who, "messages discarded");
        Ok(Response::new(proto::DiscardMessagesResponse { messages }))
    }

    async fn list_groups(
        &self,
        request: Request<proto::ListGroupsRequest>,
    ) -> Result<Response<proto::ListGroupsResponse>, Status> {
        let address = who(&request)?.address();
        let proto::ListGroupsRequest { vhost, name, limit } = request.into_inner();
        let browser = self.browser(&vhost, &name, address)?;
        let found = browser.groups(limit.map(u64::from)).await;
        let found = found.map_err(|exception| grpc_status::of_exception(&exception))?;
        let shown = |group: &GroupStatus| proto::MessageGroup {
            key: group.key.clone(),
            ready: group.ready,
            in_progress: group.taken,
            message_id: group.message.0,
            failures: group.failures.into(),
            blocked_by: blocked_by(group).map(str::to_owned),
            consumer_tag: found.consumer(group).map(|it| it.tag.clone()),
            connection: found.consumer(group).map(|it| it.connection.clone()),
        };
        Ok(Response::new(proto::ListGroupsResponse {
            groups: found.report.groups,
            indexing: found.report.is_indexing,
            largest: found.report.largest.iter().map(shown).collect(),
            blocked: found.report.blocked.iter().map(shown).collect(),
        }))
    }

    async fn pause_queue(
        &self,
        request: Request<proto::PauseQueueRequest>,
    ) -> Result<Response<proto::PauseQueueResponse>, Status> {
        let (who, wanted) = (who(&request)?, request.into_inner());
        let request = pauses::Request {
            vhost: &wanted.vhost,
            queue: &wanted.name,
            seconds: wanted.seconds,
            reason: &wanted.reason,
            user: who.name(),
            now_ms: events::now_millis(),
        };
        let change = |topology: &Topology| pauses::pause(topology, request);
        self.broker.change(change).await?;
        Ok(Response::new(proto::PauseQueueResponse {}))
    }

    async fn resume_queue(
        &self,
        request: Request<proto::ResumeQueueRequest>,
    ) -> Result<Response<proto::ResumeQueueResponse>, Status> {
        who(&request)?;
        let proto::ResumeQueueRequest { vhost, name } = request.into_inner();
        let was_paused = {
            let topology = self.broker.topology();
            let queue = topology.vhost(&vhost).and_then(|it| it.queue(&name));
            queue.is_some_and(|it| {
                topology
                    .active_pause(it.id(), events::now_millis())
                    .is_some()
            })
        };
        let change = |topology: &Topology| pauses::resume(topology, &vhost, &name);
        self.broker.change(change).await?;
        Ok(Response::new(proto::ResumeQueueResponse { was_paused }))
    }

    async fn list_stream_offsets(
        &self,
        request: Request<proto::ListStreamOffsetsRequest>,
    ) -> Result<Response<proto::ListStreamOffsetsResponse>, Status> {
        who(&request)?;
        let proto::ListStreamOffsetsRequest { vhost, name } = request.into_inner();
        let answer = self
            .request_from_stream(&vhost, &name, StreamRequest::Describe)
            .await?;
        let StreamAnswer::Summary(summary) = answer else {
            return Err(Status::not_found("the stream was deleted"));
        };
        let consumers = summary.offsets.into_iter().map(|it| proto::StreamOffset {
            consumer: it.name,
            offset: it.offset,
            lag: it.lag,
        });
        Ok(Response::new(proto::ListStreamOffsetsResponse {
            first_offset: summary.first,
            next_offset: summary.next,
            consumers: consumers.collect(),
        }))
    }

    async fn set_stream_offset(
        &self,
        request: Request<proto::SetStreamOffsetRequest>,
    ) -> Result<Response<proto::SetStreamOffsetResponse>, Status> {
        who(&request)?;
        let proto::SetStreamOffsetRequest {
            vhost,
            name,
            consumer,
            offset,
        } = request.into_inner();
        let event = Event::new("queue", "set_offset")
            .vhost(&vhost)
            .name(String::from_utf8_lossy(&name).into_owned());
        audit::describe(
            event
                .with("consumer", String::from_utf8_lossy(&consumer).into_owned())
                .with("offset", offset),
        );
        let store = StreamRequest::Store {
            name: consumer,
            offset,
        };
        match self.request_from_stream(&vhost, &name, store).await? {
            StreamAnswer::Stored => Ok(Response::new(proto::SetStreamOffsetResponse {})),
            StreamAnswer::TooManyOffsets => Err(Status::resource_exhausted(format!(
                "the stream already stores the maximum of {OFFSETS_MAX} consumer offsets"
            ))),
            _ => Err(Status::not_found("the stream was deleted")),
        }
    }

    async fn import_publishing_ids(
        &self,
        request: Request<proto::ImportPublishingIdsRequest>,
    ) -> Result<Response<proto::ImportPublishingIdsResponse>, Status> {
        who(&request)?;
        let proto::ImportPublishingIdsRequest { vhost, name, ids } = request.into_inner();
        let event = Event::new("queue", "import_publishing_ids").vhost(&vhost);
        let event = event.name(String::from_utf8_lossy(&name).into_owned());
        audit::describe(event.with("producers", ids.len() as u64));
        let topology = Arc::clone(&self.broker.topology());
        let stream = topology.vhost(&vhost).and_then(|it| it.queue(&name));
        let stream = stream.filter(|it| it.row.kind == QueueKind::Stream);
        let missing = || Status::not_found(Exception::no_such("stream", &name, &vhost).text);
        let stream = stream.ok_or_else(missing)?;
        let ids = Vec::from_iter(ids.into_iter().map(|it| (it.producer.into(), it.id)));
        let imported = self.broker.import_publishing_ids(stream, &ids).await;
        let imported = imported.map_err(|error| {
            let text = error.to_string();
            match error {
                ImportError::InvalidName => Status::invalid_argument(text),
                ImportError::Unavailable => Status::unavailable(text),
                ImportError::Deleted => Status::not_found(text),
                ImportError::TooManyProducers => Status::resource_exhausted(text),
            }
        })?;
        Ok(Response::new(proto::ImportPublishingIdsResponse {
            imported,
        }))
    }

    async fn create_super_stream(
        &self,
        request: Request<proto::CreateSuperStreamRequest>,
    ) -> Result<Response<proto::CreateSuperStreamResponse>, Status> {
        let who = who(&request)?;
        let proto::CreateSuperStreamRequest {
            vhost,
            name,
            binding_keys,
            arguments,
        } = request.into_inner();
        let invalid = |cause: String| Status::invalid_argument(format!("arguments: {cause}"));
        let text = if arguments.is_empty() {
            "{}"
        } else {
            arguments.as_str()
        };
        let json: serde_json::Value =
            serde_json::from_str(text).map_err(|it| invalid(it.to_string()))?;
        let arguments = table_from_json(&json).map_err(invalid)?;
        let wanted = SuperStream::with_keys(&name, binding_keys, arguments);
        let wanted = wanted.map_err(|exception| grpc_status::of_exception(&exception))?;
        self.run(&vhost, Operation::CreateSuperStream(wanted))
            .await?;
        tracing::info!(exchange = name, vhost, %who, "super stream created");
        Ok(Response::new(proto::CreateSuperStreamResponse {}))
    }

    async fn delete_super_stream(
        &self,
        request: Request<proto::DeleteSuperStreamRequest>,
    ) -> Result<Response<proto::DeleteSuperStreamResponse>, Status> {
        let who = who(&request)?;
        let proto::DeleteSuperStreamRequest { vhost, name } = request.into_inner();
        let found = self.broker.topology().vhost(&vhost).cloned();
        let found = found.ok_or_else(|| Status::not_found(format!("no vhost '{vhost}'")))?;
        let deletions = super_streams::deletions(&found, name.as_bytes());
        for deletion in deletions.map_err(|exception| grpc_status::of_exception(&exception))? {
            self.run(&vhost, deletion).await?;
        }
        tracing::info!(exchange = name, vhost, %who, "super stream deleted");
        Ok(Response::new(proto::DeleteSuperStreamResponse {}))
    }
}

fn found_message(listed: &WaitingMessage) -> proto::FoundMessage {
    let message = browse::contents(listed).map(|it| proto::Message {
        properties: serde_json::Value::from(properties::to_json(&it.properties)).to_string(),
        exchange: it.exchange,
        routing_key: it.routing_key,
        body: it.body,
    });
    proto::FoundMessage {
        id: listed.id.0,
        message,
        body_bytes: listed.size,
        stored_ms: listed.stored.map(|it| it.0),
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
