//! Creates, deletes and describes streams and super streams.

use warren_protocol::stream::{Code, ServerFrame};
use warren_protocol::{FieldTable, FieldValue};

use super::respond::{Request, Stop, code_of, pass, require};
use super::{CHANNEL, StreamSession};
use crate::auth::access::{Access, Resource};
use crate::client::{Need, Started};
use crate::definitions::{ExchangeKind, RowStore};
use crate::endpoint::context::StepContext;
use crate::endpoint::short;
use crate::exception::Exception;
use crate::operations::super_streams::{self, Partition, SuperStream, stream_declaration};
use crate::operations::{Answer, Operation};

/// The arguments that are numbers in AMQP. This protocol sends all values as strings.
const NUMBERS: [&str; 4] = [
    "max-length-bytes",
    "stream-max-segment-size-bytes",
    "stream-filter-size-bytes",
    "initial-cluster-size",
];
const ARGUMENTS_MAX: usize = 32;
/// It bounds a response, which repeats the replicas for each stream.
const LISTED_NODES_MAX: usize = 16;
/// The leader of a stream that does not exist or is unavailable.
const NO_BROKER: u16 = u16::MAX;

/// A request that changes definitions. Reading pauses until it has its response.
pub(super) struct Change {
    request: Request,
    /// The operations that have not started, the last one first.
    remaining: Vec<Operation>,
    success: Code,
    /// The super stream that is being created.
    created: Option<SuperStream>,
}

impl Change {
    fn new(request: Request, remaining: Vec<Operation>) -> Self {
        Self {
            request,
            remaining,
            success: Code::OK,
            created: None,
        }
    }
}

fn queue_arguments(arguments: &[(&str, &str)]) -> Result<FieldTable, Stop> {
    require(arguments.len() <= ARGUMENTS_MAX)?;
    let mut table = FieldTable::new();
    for &(name, text) in arguments {
        // The declaration refuses a number that stays a string.
        let number = text.parse::<i64>().ok().filter(|_| NUMBERS.contains(&name));
        let value = number.map_or_else(|| FieldValue::from(text), FieldValue::from);
        table.set(short(format!("x-{name}").as_bytes()), value);
    }
    Ok(table)
}

fn deletion(stream: &[u8]) -> Operation {
    Operation::DeleteQueue {
        name: stream.to_vec(),
        if_unused: false,
        if_empty: false,
    }
}

impl StreamSession {
    pub(super) fn create(
        &mut self,
        request: Request,
        stream: &str,
        arguments: &[(&str, &str)],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let declare = stream_declaration(stream.as_bytes(), queue_arguments(arguments)?)?;
        let mut change = Change::new(request, vec![Operation::DeclareQueue(declare)]);
        // The declaration still runs, because other arguments are a different error.
        if self.find_stream(stream, cx).is_some() {
            change.success = Code::STREAM_EXISTS;
        }
        self.begin_change(change, cx)
    }

    pub(super) fn delete(
        &mut self,
        request: Request,
        stream: &str,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        pass(self.client.may_start_request(&[], cx))?;
        if self.find_stream(stream, cx).is_none() {
            return self.report_missing(request, cx);
        }
        self.begin_change(Change::new(request, vec![deletion(stream.as_bytes())]), cx)
    }

    /// Refuses a deletion once no other node has the object either.
    fn report_missing(
        &mut self,
        request: Request,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let version = cx.env.topology.version(RowStore::Replicated);
        let mut change = Change::new(request, vec![Operation::AwaitRows(version)]);
        change.success = Code::NO_STREAM;
        self.begin_change(change, cx)
    }

    pub(super) fn create_super_stream(
        &mut self,
        request: Request,
        name: &str,
        streams: &[&str],
        keys: &[&str],
        arguments: &[(&str, &str)],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        require(streams.len() == keys.len())?;
        let partitions = streams.iter().zip(keys).map(|(&stream, &key)| Partition {
            stream: stream.into(),
            binding_key: key.into(),
        });
        let wanted = SuperStream {
            name: name.into(),
            partitions: partitions.collect(),
            arguments: queue_arguments(arguments)?,
        };
        let mut change = Change::new(request, vec![Operation::CreateSuperStream(wanted.clone())]);
        change.created = Some(wanted);
        self.begin_change(change, cx)
    }

    /// The exchange is deleted last, so that the request can be repeated after a failure.
    pub(super) fn delete_super_stream(
        &mut self,
        request: Request,
        name: &str,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        require((1..=255).contains(&name.len()) && !name.starts_with("amq."))?;
        // As in RabbitMQ, the permissions are those for creating the super stream.
        let needs = [Access::Configure, Access::Read]
            .map(|it| Need::Resource(it, Resource::Exchange(name.as_bytes())));
        pass(self.client.may_start_request(&needs, cx))?;
        let mut allowed = needs
            .into_iter()
            .try_for_each(|it| self.client.check(it, cx));
        let mut operations = vec![Operation::DeleteExchange {
            name: name.into(),
            if_unused: false,
        }];
        let partitions = match self.partitions(name, cx) {
            Err(error) if code_of(&error) == Code::NO_STREAM => {
                return self.report_missing(request, cx);
            }
            partitions => partitions?,
        };
        for Partition { stream, .. } in partitions {
            for access in [Access::Configure, Access::Write] {
                let need = Need::Resource(access, Resource::Queue(&stream));
                allowed = allowed.and_then(|()| self.client.recheck(need, cx));
            }
            operations.push(deletion(&stream));
        }
        if let Err(error) = allowed {
            self.client.audit_denial(&operations[0], error, cx);
            return Err(Stop::Refused(Code::ACCESS_REFUSED));
        }
        self.begin_change(Change::new(request, operations), cx)
    }

    fn begin_change(&mut self, change: Change, cx: &mut StepContext<'_, '_>) -> Result<(), Stop> {
        pass(self.client.may_start_request(&[], cx))?;
        self.change = Some(Box::new(change));
        self.continue_change(Ok(Answer::Done), cx);
        Ok(())
    }

    /// Takes the result of an operation, and starts the next one.
    pub(super) fn continue_change(
        &mut self,
        mut result: Result<Answer, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some(mut change) = self.change.take() else {
            return;
        };
        while result.is_ok()
            && let Some(operation) = change.remaining.pop()
        {
            let Started::Done(next) = self.client.start(operation, CHANNEL, cx) else {
                self.change = Some(change);
                return;
            };
            result = next;
        }
        let vhost = cx.env.topology.vhost(self.client.endpoint.vhost_name());
        let exists = change
            .created
            .as_ref()
            .zip(vhost)
            .is_some_and(|(it, vhost)| it.conflicts(vhost));
        let code = match result.map_err(|error| code_of(&error)) {
            Ok(_) => change.success,
            Err(Code::PRECONDITION_FAILED) if exists => Code::STREAM_EXISTS,
            Err(code) => code,
        };
        if self.client.is_open() {
            self.respond(change.request, code);
        }
    }

    /// Names this node's advertised address as the leader of every stream, and as its replicas.
    pub(super) fn metadata(
        &mut self,
        id: u32,
        names: &[&str],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        pass(self.client.may_start_request(&[], cx))?;
        // An address resolver makes (3 + replicas)² attempts to reach the node that is named.
        let nodes = cx.env.shards.nodes().clamp(1, LISTED_NODES_MAX) as u16;
        let streams = names.iter().map(|&name| match self.find_stream(name, cx) {
            Some(it) if cx.env.shards.is_available(it.shard) => {
                (name, Code::OK, 0, (1..nodes).collect())
            }
            Some(_) => (name, Code::STREAM_UNAVAILABLE, NO_BROKER, Vec::new()),
            None => (name, Code::NO_STREAM, NO_BROKER, Vec::new()),
        });
        let streams = streams.collect();
        let broker = |number| (number, &*self.options.host, u32::from(self.options.port));
        ServerFrame::Metadata {
            id,
            brokers: (0..nodes).map(broker).collect(),
            streams,
        }
        .encode(self.client.out());
        Ok(())
    }

    pub(super) fn partitions(
        &self,
        name: &str,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<Partition>, Exception> {
        let vhost = cx.vhost(&self.client.endpoint, name.as_bytes())?;
        super_streams::partitions(vhost, name.as_bytes())
    }

    /// Answers `Partitions`, or with a routing key `Route`.
    pub(super) fn list_partitions(
        &mut self,
        id: u32,
        name: &str,
        routing_key: Option<&str>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        pass(self.client.may_start_request(&[], cx))?;
        let mut partitions = self.partitions(name, cx)?;
        if let Some(key) = routing_key {
            let vhost = cx.vhost(&self.client.endpoint, name.as_bytes())?;
            require(vhost.require_exchange(name.as_bytes())?.row.kind == ExchangeKind::Direct)?;
            partitions.retain(|it| *it.binding_key == *key.as_bytes());
        }
        let names = partitions.iter().map(|it| str::from_utf8(&it.stream).ok());
        let streams: Option<Vec<&str>> = names.collect();
        let streams = streams.ok_or(Stop::Refused(Code::PRECONDITION_FAILED))?;
        let code = Code::OK;
        self.send(&match routing_key {
            Some(_) => ServerFrame::Route { id, code, streams },
            None => ServerFrame::Partitions { id, code, streams },
        });
        Ok(())
    }
}
