//! The management node, through which RabbitMQ's clients declare, bind, purge and delete.
//!
//! A client attaches two links with the same name to `/management`. It sends HTTP-like requests on
//! one, and receives the responses on the other.
//!
//! Invariant: the requests of a link run one at a time, in order.

mod request;
mod response;
pub(super) mod table;

use bytes::BytesMut;
use warren_cluster_core::ids::ShardId;
use warren_protocol::amqp10::{Sections, Writer, condition};
use warren_protocol::{FieldTable, ReplyCode};

use self::request::Request;
use self::response::{QueueInfo, Response, fingerprint};
use super::fault::{Fault, Stop};
use super::link::Link;
use super::publish::Destination;
use super::{Amqp10Session, address};
use crate::auth::access::{Access, Resource};
use crate::client::{Lifecycle as _, Need, Started};
use crate::definitions::{Bind, RowStore};
use crate::endpoint::channel_of;
use crate::endpoint::context::StepContext;
use crate::exception::Exception;
use crate::ids::Token;
use crate::operations::{Answer, Operation};
use crate::topology::Vhost;

pub(super) const REQUEST_BYTES_MAX: usize = 128 * 1024;

/// A request whose operation is running.
pub(super) struct Pending {
    token: Token,
    /// The encoded `message-id`.
    id: BytesMut,
    template: Template,
}

/// A request whose token is being verified. Reading pauses meanwhile, so there is at most one.
pub(super) struct Renewal {
    link: u16,
    /// The encoded `message-id`.
    id: BytesMut,
}

/// The parts of a response that depend on its request.
#[derive(Clone, Copy)]
struct Template {
    declared_status: u16,
    missing_status: u16,
    asks_durable: bool,
    /// Whether the request only reads a queue, for which RabbitMQ needs no permission.
    is_passive: bool,
}

enum Progress<'a> {
    Done(Response),
    Running(Token, Template),
    Renew(&'a [u8]),
}

impl Amqp10Session {
    fn pending(&mut self, link: u16) -> Option<&mut Option<Box<Pending>>> {
        match &mut self.links.get_mut(link)?.receiver()?.1.destination {
            Destination::Management(pending) => Some(pending),
            _ => None,
        }
    }

    /// The link that carries the responses to the requests of `link`.
    fn pair_of(&mut self, link: u16) -> Option<u16> {
        let state = &self.links.get_mut(link)?.state;
        let (name, session) = (state.name.clone(), self.sessions.get_mut(state.session)?);
        session.links().find(|number| {
            let other = self.links.get_mut(*number).and_then(Link::sender);
            other.is_some_and(|(it, _)| it.name == name && *it.address == *address::MANAGEMENT)
        })
    }

    pub(super) fn handle_request(
        &mut self,
        link: u16,
        sections: &Sections<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        if let Some(Some(earlier)) = self.pending(link) {
            self.awaited = Some(earlier.token);
            return Err(Stop::Wait);
        }
        if self.pair_of(link).is_none() {
            let text = "attach a receiver with the same name to /management before a request";
            return Err(Stop::link(condition::PRECONDITION_FAILED, text));
        }
        let properties = sections.properties();
        let [method, target] =
            [properties.subject, properties.to].map(|it| it.as_str().unwrap_or_default());
        let body = sections.value().unwrap_or_default();
        let progress = match Request::parse(method, target, body) {
            Ok(request) => self.start_request(link, request, cx)?,
            Err(text) => Progress::Done(Response::error(400, &text)),
        };
        if let Some(link) = self.links.get_mut(link) {
            link.state.use_credit(1);
        }
        let id = Writer::collect(|it| _ = it.value(properties.message_id));
        match (progress, self.pending(link)) {
            (Progress::Running(token, template), Some(pending)) => {
                *pending = Some(Box::new(Pending {
                    token,
                    id,
                    template,
                }));
            }
            (Progress::Running(..), None) => {}
            (Progress::Renew(token), _) => {
                self.renewal = Some(Box::new(Renewal { link, id }));
                self.renew(token, cx);
            }
            (Progress::Done(response), _) => self.respond(link, &id, &response, cx),
        }
        Ok(())
    }

    fn start_request<'a>(
        &mut self,
        link: u16,
        request: Request<'a>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Progress<'a>, Stop> {
        let queue = request.queue().unwrap_or_default();
        Stop::wait_unless(self.client.may_find_queue(queue, cx))?;
        let vhost = cx.vhost(&self.client.endpoint, b"")?;
        let asks_durable =
            matches!(&request, Request::Run(Operation::DeclareQueue(it)) if it.durable);
        let template = Template {
            declared_status: if vhost.queue(queue).is_some() {
                200
            } else {
                201
            },
            missing_status: if matches!(request, Request::Run(Operation::Bind(_))) {
                400
            } else {
                404
            },
            asks_durable,
            is_passive: matches!(&request, Request::Run(Operation::DeclareQueue(it)) if it.passive),
        };
        let operation = match request {
            Request::Run(Operation::DeclareQueue(it))
                if it.passive && self.client.endpoint.reply_consumer(&it.name, cx).is_some() =>
            {
                let template = Template {
                    declared_status: 200,
                    ..template
                };
                let response = self.describe_queue(template, &it.name, (0, 1), cx);
                return Ok(Progress::Done(response));
            }
            Request::Run(operation) => operation,
            Request::ListBindings(bind) => {
                return self.list_bindings(vhost, &bind, cx).map(Progress::Done);
            }
            Request::Unbind(bind, wanted) if wanted.is_empty() => Operation::Unbind(bind),
            Request::Unbind(bind, wanted) => {
                let found =
                    arguments_of(vhost, &bind).find(|it| fingerprint(it).as_bytes() == wanted);
                match found {
                    Some(arguments) => Operation::Unbind(Bind { arguments, ..bind }),
                    None => Operation::AwaitRows(cx.env.topology.version(RowStore::Replicated)),
                }
            }
            Request::RenewToken(token) => return Ok(Progress::Renew(token)),
        };
        Ok(match self.client.start(operation, link, cx) {
            Started::Done(result) => {
                let response = self.response_to(result, template, cx);
                Progress::Done(response.map_err(Stop::Session)?)
            }
            Started::Waiting(token) => Progress::Running(token, template),
        })
    }

    fn list_bindings(
        &mut self,
        vhost: &Vhost,
        bind: &Bind,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Response, Stop> {
        let need = Need::Resource(Access::Read, Resource::Exchange(&bind.source));
        Stop::wait_unless(self.client.may_start_request(&[need], cx))?;
        Ok(match self.client.check(need, cx) {
            Ok(()) => Response::bindings(bind, Vec::from_iter(arguments_of(vhost, bind)).iter()),
            Err(error) => Response::error(403, &error.text),
        })
    }

    pub(super) fn request_done(
        &mut self,
        token: Token,
        result: Result<Answer, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let link = channel_of(token);
        if let Some(pending) = self
            .pending(link)
            .and_then(|it| it.take_if(|it| it.token == token))
        {
            match self.response_to(result, pending.template, cx) {
                Ok(response) => self.respond(link, &pending.id, &response, cx),
                Err(fault) => {
                    if let Some(session) = self.links.get_mut(link).map(|it| it.state.session) {
                        self.end_session(session, Some(&fault), cx);
                    }
                }
            }
        }
    }

    /// A refused token closes the connection. During an outage the client can try again.
    pub(super) fn answer_renewal(
        &mut self,
        result: Result<(), Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some(renewal) = self.renewal.take() else {
            return;
        };
        let is_renewed = result.is_ok();
        let (response, refusal) = match result {
            Ok(()) => (Response::done(), None),
            Err(error) if error.code == ReplyCode::InternalError => {
                (Response::error(503, &error.text), None)
            }
            Err(error) => (Response::error(401, &error.text), Some(error.text)),
        };
        self.respond(renewal.link, &renewal.id, &response, cx);
        self.serve_due(cx);
        if is_renewed {
            self.recheck_targets(cx);
        }
        if let Some(text) = refusal {
            self.requeue_all(cx);
            self.close(&Fault::new(condition::UNAUTHORIZED_ACCESS, text), cx);
        }
    }

    fn respond(&mut self, link: u16, id: &[u8], response: &Response, cx: &mut StepContext<'_, '_>) {
        if let Some(pair) = self.pair_of(link) {
            self.send_from_memory(pair, response.encode(id), cx);
        }
    }

    /// A missing permission ends the session, because only then do RabbitMQ's clients raise their
    /// security exception. A reserved name has the same reply code, and gets the status 403.
    fn response_to(
        &self,
        result: Result<Answer, Exception>,
        template: Template,
        cx: &StepContext<'_, '_>,
    ) -> Result<Response, Fault> {
        let user = &self.client.endpoint.principal.user;
        let is_forbidden = |error: &Exception| {
            error.code == ReplyCode::AccessRefused
                && error.text.ends_with(&format!("refused for user '{user}'"))
        };
        Ok(match result {
            Err(error) if is_forbidden(&error) && !template.is_passive => return Err(error.into()),
            Ok(Answer::QueueDeclared {
                name,
                ready,
                consumers,
            }) => self.describe_queue(template, &name, (ready, consumers), cx),
            Ok(Answer::QueueDeleted { messages } | Answer::QueuePurged { messages }) => {
                Response::removed(messages)
            }
            Ok(Answer::QueueMissing) => Response::removed(0),
            Ok(Answer::Done | Answer::Messages(_) | Answer::Stream(_)) => Response::done(),
            Err(error) => {
                let status = match error.code {
                    ReplyCode::AccessRefused => 403,
                    ReplyCode::NotFound => template.missing_status,
                    ReplyCode::PreconditionFailed => 409,
                    ReplyCode::InternalError | ReplyCode::ResourceError => 503,
                    _ => 400,
                };
                Response::error(status, &error.text)
            }
        })
    }

    fn describe_queue(
        &self,
        template: Template,
        name: &[u8],
        (messages, consumers): (u64, u32),
        cx: &StepContext<'_, '_>,
    ) -> Response {
        let (endpoint, vhost) = (&self.client.endpoint, self.client.endpoint.vhost_name());
        let row = cx
            .env
            .topology
            .vhost(vhost)
            .and_then(|it| it.queue(name))
            .map(|it| &*it.row);
        let of_replies = || {
            Some(ShardId::queues_of(
                endpoint.reply_consumer(name, cx)?.session.node(),
            ))
        };
        let Some(shard) = row.map(|it| it.shard).or_else(of_replies) else {
            return Response::error(404, &endpoint.no_queue(name).text);
        };
        let replicas = cx.env.shards.node_names(shard);
        // The row of an exclusive queue is never durable, but RabbitMQ repeats the request's flag.
        let durable =
            row.is_some_and(|it| it.durable || it.is_exclusive() && template.asks_durable);
        Response::queue(
            template.declared_status,
            &QueueInfo {
                name,
                vhost,
                row,
                durable,
                messages,
                consumers,
                replicas,
            },
        )
    }
}

/// The arguments of each binding that has the source, destination and key of `bind`.
fn arguments_of(vhost: &Vhost, bind: &Bind) -> impl Iterator<Item = FieldTable> {
    let all = vhost.bindings_of_destination(bind.destination_kind, &bind.destination);
    all.filter(|it| *it.source == *bind.source && *it.routing_key == *bind.routing_key)
        .map(|it| it.arguments.clone())
}
