//! The gRPC service `Definitions`, which exports, imports and compares RabbitMQ's JSON files.
//!
//! An uploaded file is held in memory, up to a size limit. Only one import, comparison or restore
//! runs at a time.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};
use tonic::codegen::tokio_stream::Stream;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use warren_broker_core::definitions::mqtt::is_group_exchange;
use warren_broker_core::interchange::diff::{Change, Difference, diff, give_types};
use warren_broker_core::interchange::{
    Definitions, ObjectKind, Origin, Scope, Section, SessionExpiries, parse,
};
use warren_broker_core::topology::{Exchange, Topology};
use warren_cluster::task::{spawn, spawn_blocking};

use super::access::{Administrator, who};
use super::convert;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::definitions_server::Definitions as Served;
use warren_api::admin_v1::{diff_request, export_response, import_request};
use warren_runtime::audit::{self, Event};
use warren_runtime::broker::Broker;
use warren_runtime::definitions::export;
use warren_runtime::exclusive_job::{ExclusiveJob, Held};
use warren_runtime::import::{ImportOptions, LaterParts, bytes_limit, import_parts};
use warren_runtime::session_expiries;

/// How long a client may take to send the next chunk of a file, or to read the next response.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of responses that are buffered for a slow client.
const WAITING_LIMIT: usize = 8;
/// The maximum number of concurrent exports.
const EXPORTS_LIMIT: usize = 4;
/// The maximum number of differences per response.
const DIFFERENCES_AT_A_TIME: usize = 500;

pub(super) struct Service {
    broker: Arc<Broker>,
    job: Arc<ExclusiveJob>,
    exports: Arc<Semaphore>,
}

/// The responses of a streaming call.
pub(super) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl Service {
    pub(super) fn new(broker: Arc<Broker>, job: Arc<ExclusiveJob>) -> Self {
        Self {
            broker,
            job,
            exports: Arc::new(Semaphore::new(EXPORTS_LIMIT)),
        }
    }
}

#[tonic::async_trait]
impl Served for Service {
    type ExportStream = Answers<proto::ExportResponse>;

    async fn export(
        &self,
        request: Request<proto::ExportRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let who = who(&request)?;
        let wanted = request.into_inner();
        let Ok(place) = Arc::clone(&self.exports).try_acquire_owned() else {
            return Err(Status::resource_exhausted(
                "too many concurrent exports; try again later",
            ));
        };
        let vhost = (!wanted.vhost.is_empty()).then_some(wanted.vhost);
        if let Some(vhost) = &vhost
            && self.broker.topology().vhost(vhost).is_none()
        {
            return Err(Status::not_found(format!("no vhost '{vhost}'")));
        }
        tracing::info!(vhost, %who, "definitions exported");
        // An export is audited although it changes nothing, because it contains password hashes.
        audit::describe(
            vhost
                .iter()
                .fold(Event::new("definitions", "export"), Event::vhost),
        );
        let (sender, receiver) = mpsc::channel(WAITING_LIMIT);
        let broker = Arc::clone(&self.broker);
        let sessions = session_expiries::read(&broker, vhost.as_deref()).await;
        spawn_blocking(move || {
            let _place = place;
            let send = |part| {
                let part = Some(part);
                // Sending fails only if the client has disconnected.
                let _ = sender.blocking_send(Ok(proto::ExportResponse { part }));
            };
            let scope = vhost.as_deref().map_or(Scope::Cluster, Scope::Vhost);
            let emit = &mut |piece: &[u8]| {
                let piece = Bytes::copy_from_slice(piece);
                send(export_response::Part::Chunk(piece));
            };
            match export(&broker, scope, wanted.internal_exchanges, &sessions, emit) {
                Ok(mut exported) => {
                    if exported.own_hashes > 0 {
                        exported.notes.push(format!(
                            "if RabbitMQ imports this file, {} of its users will need a new \
                             password there (see password_hashing_module)",
                            exported.own_hashes
                        ));
                    }
                    send(export_response::Part::Done(proto::Exported {
                        objects: exported.objects,
                        notes: exported.notes,
                    }));
                }
                Err(error) => {
                    let _ = sender.blocking_send(Err(Status::not_found(error.to_string())));
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    type ImportStream = Answers<proto::ImportResponse>;

    async fn import(
        &self,
        request: Request<Streaming<proto::ImportRequest>>,
    ) -> Result<Response<Self::ImportStream>, Status> {
        let who = who(&request)?;
        let held = self.job.take("an import", &who.to_string())?;
        let mut stream = request.into_inner();
        let first = next(&mut stream).await?.and_then(|message| message.part);
        let Some(import_request::Part::Options(options)) = first else {
            return Err(Status::invalid_argument(
                "the first message of the stream must contain `options`",
            ));
        };
        let file = received(
            bytes_limit(&self.broker),
            &mut stream,
            |message| match message.part {
                Some(import_request::Part::Chunk(chunk)) => Some(chunk),
                Some(import_request::Part::Options(_)) | None => None,
            },
        )
        .await?;
        let mut definitions = parsed(file, options.vhost).await?;
        if options.strict {
            let checked = definitions.check();
            checked.map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        definitions.origin = options.keep_sessions_in_use.then_some(Origin::OldCluster);
        tracing::info!(
            objects = definitions.len(),
            dry_run = options.dry_run,
            prune = options.prune,
            strict = options.strict,
            %who,
            "definitions import started"
        );
        let options = ImportOptions {
            dry_run: options.dry_run,
            prune: options.prune,
            strict: options.strict,
            ..ImportOptions::default()
        };
        let broker = Arc::clone(&self.broker);
        Ok(Response::new(imported(
            who,
            broker,
            (definitions, LaterParts::default()),
            options,
            held,
        )))
    }

    type DiffStream = Answers<proto::DiffResponse>;

    async fn diff(
        &self,
        request: Request<Streaming<proto::DiffRequest>>,
    ) -> Result<Response<Self::DiffStream>, Status> {
        let who = who(&request)?;
        let held = self.job.take("a comparison", &who.to_string())?;
        let mut stream = request.into_inner();
        let first = next(&mut stream).await?.and_then(|message| message.part);
        let Some(diff_request::Part::Options(options)) = first else {
            return Err(Status::invalid_argument(
                "the first message of the stream must contain `options`",
            ));
        };
        let file = received(
            bytes_limit(&self.broker),
            &mut stream,
            |message| match message.part {
                Some(diff_request::Part::Chunk(chunk)) => Some(chunk),
                Some(diff_request::Part::Options(_)) | None => None,
            },
        )
        .await?;
        let definitions = parsed(file, options.vhost).await?;
        who.confirm().await?;
        let broker = Arc::clone(&self.broker);
        let compared = spawn_blocking(move || compare(&broker, definitions));
        let differences = compared.await.map_err(stopping)??;
        let (sender, receiver) = mpsc::channel(WAITING_LIMIT);
        spawn(async move {
            let _held = held;
            let mut differences = differences.into_iter().map(convert::difference);
            loop {
                let some: Vec<_> = differences.by_ref().take(DIFFERENCES_AT_A_TIME).collect();
                let is_last = some.len() < DIFFERENCES_AT_A_TIME;
                let message = Ok(proto::DiffResponse { differences: some });
                let sent = tokio::time::timeout(CHUNK_TIMEOUT, sender.send(message)).await;
                if is_last || !matches!(sent, Ok(Ok(()))) {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

/// Starts an import, and returns the stream of its progress reports, followed by its result.
pub(super) fn imported(
    who: Administrator,
    broker: Arc<Broker>,
    (first, later): (Definitions, LaterParts),
    options: ImportOptions,
    held: Held,
) -> Answers<proto::ImportResponse> {
    let (sender, receiver) = mpsc::channel(WAITING_LIMIT);
    let (listener, mut steps) = mpsc::channel(WAITING_LIMIT);
    let work = async move {
        let _held = held;
        let definitions = (Arc::new(first), later);
        let permit = Box::pin(who.confirm());
        let outcome = import_parts(permit, &broker, definitions, options, &listener).await;
        match &outcome {
            Ok(outcome) => tracing::info!(
                created = outcome.created,
                changed = outcome.changed,
                deleted = outcome.deleted,
                blocked = outcome.blocked.len(),
                "definitions import finished"
            ),
            Err(error) => tracing::warn!(%error, "definitions import failed"),
        }
        outcome
    };
    // The import writes its own audit record.
    audit::pass_over();
    let work = spawn(audit::inherit(work));
    spawn(async move {
        while let Some(step) = steps.recv().await {
            if sender.send(Ok(convert::step(step))).await.is_err() {
                // Dropping `steps` cancels the import, unless it has already reported its plan.
                return;
            }
        }
        let last = match work.await {
            Ok(Ok(outcome)) => Ok(convert::outcome(outcome, options.dry_run)),
            Ok(Err(error)) => Err(error.into()),
            Err(error) => Err(stopping(error)),
        };
        let _ = sender.send(last).await;
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// The status for a task that was cancelled or has panicked.
#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
pub(super) fn stopping(error: tokio::task::JoinError) -> Status {
    tracing::error!(%error, "admin API: call aborted");
    Status::unavailable(
        "the call was aborted by a shutdown or an internal error; see the node's log",
    )
}

pub(super) async fn next<T>(stream: &mut Streaming<T>) -> Result<Option<T>, Status> {
    let next = tokio::time::timeout(CHUNK_TIMEOUT, stream.message()).await;
    next.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(
            "timed out waiting for the next message of the request stream",
        ))
    })
}

/// Collects the chunks of an uploaded file, up to `limit` bytes.
async fn received<T>(
    limit: usize,
    stream: &mut Streaming<T>,
    chunk: impl Fn(T) -> Option<Bytes>,
) -> Result<Vec<u8>, Status> {
    let mut file = Vec::new();
    while let Some(message) = next(stream).await? {
        let Some(chunk) = chunk(message) else {
            return Err(Status::invalid_argument(
                "every message after `options` must contain a `chunk` of the file",
            ));
        };
        if file.len() + chunk.len() > limit {
            let text = format!("the file exceeds the limit of {limit} bytes");
            return Err(Status::invalid_argument(text));
        }
        file.extend_from_slice(&chunk);
    }
    Ok(file)
}

/// Parses a definitions file on a blocking thread. An empty `vhost` means that none was given.
pub(super) async fn parsed(file: Vec<u8>, vhost: String) -> Result<Definitions, Status> {
    let parsed = spawn_blocking(move || {
        let vhost = (!vhost.is_empty()).then_some(vhost);
        parse(&file, vhost.as_deref())
    });
    let parsed = parsed.await.map_err(stopping)?;
    parsed.map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Compares the file with the cluster's definitions. If the file lacks a whole section, that
/// section's objects are not reported as removed.
fn compare(broker: &Broker, mut file: Definitions) -> Result<Vec<Difference>, Status> {
    leave_out_unexported(&mut file, &broker.topology());
    give_types(&mut file, &broker.topology());
    let scope = file.vhost.as_deref().map_or(Scope::Cluster, Scope::Vhost);
    let mut contents = file.contents.values();
    let internal = contents.any(|contents| {
        contents
            .exchanges
            .iter()
            .any(|(name, it)| it.internal && !is_group_exchange(name.as_bytes(), it.auto_delete))
    });
    let mut text = Vec::new();
    let sessions = SessionExpiries::new();
    export(broker, scope, internal, &sessions, &mut |piece| {
        text.extend_from_slice(piece);
    })
    .map_err(|error| Status::not_found(error.to_string()))?;
    let ours = parse(&text, scope.vhost()).map_err(|error| Status::internal(error.to_string()))?;
    let says = |difference: &Difference| {
        difference.change != Change::Removed
            || section(difference.kind).is_none_or(|of| file.sections.contains(&of))
    };
    let mut differences = diff(&ours, &file);
    differences.retain(says);
    Ok(differences)
}

/// An export omits transient objects and predeclared exchanges. If such an object exists, it is
/// removed from the file too, so that it is not reported as a difference.
fn leave_out_unexported(file: &mut Definitions, topology: &Topology) {
    for (vhost, contents) in &mut file.contents {
        let Some(vhost) = topology.vhost(vhost) else {
            continue;
        };
        contents.exchanges.retain(|name, wanted| {
            let is_exported = |found: &Arc<Exchange>| {
                !found.is_predeclared() && (wanted.durable || found.row.durable)
            };
            vhost.exchange(name.as_bytes()).is_none_or(is_exported)
        });
        contents.queues.retain(|name, wanted| {
            let found = vhost.queue(name.as_bytes());
            wanted.durable || found.is_none_or(|found| found.row.durable)
        });
        let bindings = &mut contents.bindings;
        bindings.retain(|key, _| vhost.binding(key).is_none_or(|found| vhost.keeps(&found)));
    }
}

/// The section of a file that lists this kind of object. Vhost limits have no section of their own.
fn section(kind: ObjectKind) -> Option<Section> {
    match kind {
        ObjectKind::User | ObjectKind::UserLimit => Some(Section::Users),
        ObjectKind::Vhost => Some(Section::Vhosts),
        ObjectKind::Permission => Some(Section::Permissions),
        ObjectKind::TopicPermission => Some(Section::TopicPermissions),
        ObjectKind::GlobalParameter => Some(Section::GlobalParameters),
        ObjectKind::Policy => Some(Section::Policies),
        ObjectKind::Parameter | ObjectKind::OperatorPolicy => Some(Section::Parameters),
        ObjectKind::Exchange => Some(Section::Exchanges),
        ObjectKind::Queue => Some(Section::Queues),
        ObjectKind::Binding => Some(Section::Bindings),
        ObjectKind::VhostLimit => None,
    }
}
