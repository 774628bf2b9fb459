//! The input of a route handler: the caller and the request's path, query and body.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, Method, StatusCode};
use warren_broker_core::auth::access::{Access, Resource};
use warren_broker_core::auth::identity::{Identity, Privilege};
use warren_broker_core::auth::need::Need;
use warren_broker_core::auth::subject::Subject;
use warren_broker_core::definitions::Pattern;
use warren_broker_core::definitions::limits::TEXT_BYTES_MAX;
use warren_broker_core::interchange::NAME_BYTES_MAX;
use warren_broker_core::operations::{Actor, Answer, Operation, Refusal};
use warren_broker_core::topology::{Topology, User, Vhost};
use warren_cluster_core::ids::Time;
use warren_cluster_core::rows::Transaction;

use super::body::Received;
use super::browser::Digest;
use super::error::Error;
use super::fields::Fields;
use super::route::{Route, parameter};
use warren_runtime::broker::Broker;

/// The name of the default exchange in paths.
const DEFAULT_EXCHANGE: &[u8] = b"amq.default";
/// The time in which a caller's regular expression must have matched all names.
const FILTER_TIME_MAX: Duration = Duration::from_secs(2);
const NAMES_PER_TIME_CHECK: usize = 16;

/// The client that sent a request.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    /// `None` if the route needs no credentials.
    pub(super) identity: Option<Identity>,
    pub(super) address: SocketAddr,
    /// The session by which the caller is logged in, unless it sent a password.
    pub(super) session: Option<Digest>,
}

/// An authorised request with its complete body.
pub(crate) struct Call {
    pub(super) broker: Arc<Broker>,
    pub(super) caller: Caller,
    pub(super) route: &'static Route,
    /// The percent-decoded segments of the path.
    pub(super) segments: Vec<Vec<u8>>,
    pub(super) query: Vec<(String, String)>,
    pub(super) headers: HeaderMap,
    pub(super) is_tls: bool,
    pub(super) body: Received,
}

impl Caller {
    pub(super) fn anonymous(address: SocketAddr) -> Self {
        Self {
            identity: None,
            session: None,
            address,
        }
    }

    /// The user's name. Without a login it is empty, which is not a valid user name.
    pub(super) fn name(&self) -> &str {
        let user = self.identity.as_ref().and_then(Identity::user);
        user.map_or("", |name| name)
    }

    /// Whether the caller is the user with this name and realm.
    pub(super) fn is(&self, name: &str, realm: Option<&str>) -> bool {
        self.name() == name && self.realm() == realm
    }

    pub(super) fn realm(&self) -> Option<&str> {
        self.identity.as_ref()?.realm().map(|it| &**it)
    }

    /// Whether the internal user of the caller's name belongs to the caller.
    pub(super) fn has_account(&self) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|it| it.account().is_some())
    }

    pub(super) fn may_enter(&self, topology: &Topology, vhost: &str) -> bool {
        let identity = self.identity.as_ref();
        identity.is_some_and(|it| it.may_enter(topology, vhost))
    }

    pub(super) fn may(&self, right: Privilege) -> bool {
        self.identity.as_ref().is_some_and(|it| it.may(right))
    }

    /// Whether the caller may list the objects in the vhost.
    pub(super) fn may_see(&self, topology: &Topology, vhost: &str) -> bool {
        let identity = self.identity.as_ref();
        identity.is_some_and(|it| it.may_see(topology, vhost))
    }
}

/// Used in logs, and in errors that name the owner of a running job.
impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user '{}' from {}", self.name(), self.address)
    }
}

impl Call {
    /// The segment of the path that the route calls `{name}`, if it has one.
    pub(super) fn segment(&self, name: &str) -> Option<&[u8]> {
        let mut segments = self.route.path.split('/').zip(&self.segments);
        let found = segments.find(|(segment, _)| parameter(segment) == Some(name));
        found.map(|(_, given)| given.as_slice())
    }

    /// A path segment that may contain any bytes, such as a queue name.
    pub(super) fn bytes(&self, name: &str) -> &[u8] {
        self.segment(name).unwrap_or_default()
    }

    /// A path segment that must be UTF-8, such as a user or vhost name.
    pub(super) fn text(&self, name: &str) -> Result<&str, Error> {
        let text = str::from_utf8(self.bytes(name));
        text.map_err(|_| Error::bad_request(format!("the {name} in the path is not UTF-8")))
    }

    /// A segment that names an exchange.
    pub(super) fn exchange_name(&self, name: &str) -> &[u8] {
        match self.bytes(name) {
            DEFAULT_EXCHANGE => b"",
            name => name,
        }
    }

    /// The path's `{vhost}`, or a 404 with RabbitMQ's text for this HTTP method.
    pub(super) fn vhost(&self) -> Result<Arc<Vhost>, Error> {
        let vhost = self.broker.topology().vhost(self.text("vhost")?).cloned();
        vhost.ok_or_else(|| match self.route.method {
            Method::PUT | Method::POST => Error::missing("vhost_not_found"),
            _ => Error::not_found(),
        })
    }

    /// The path's `{user}`, or 404.
    pub(super) fn user(&self) -> Result<Arc<User>, Error> {
        let user = self.broker.topology().user(self.text("user")?).cloned();
        user.ok_or_else(Error::not_found)
    }

    /// A snapshot of the current topology, which the handler may keep while it responds.
    pub(super) fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.broker.topology())
    }

    /// The vhosts that a list covers: the path's `{vhost}`, or else all that the caller may see.
    pub(super) fn vhosts(&self) -> Result<Vec<Arc<Vhost>>, Error> {
        if self.segment("vhost").is_some() {
            return Ok(vec![self.vhost()?]);
        }
        let topology = self.broker.topology();
        let is_seen = |vhost: &&Arc<Vhost>| self.caller.may_see(&topology, vhost.name());
        Ok(topology.vhosts().filter(is_seen).cloned().collect())
    }

    /// The value of a query parameter.
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        let found = self.query.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Whether a query parameter is `true`. Any other value counts as `false`.
    pub(super) fn flag(&self, name: &str) -> bool {
        self.option(name) == Some("true")
    }

    /// An option of the query. `expected` describes the valid values in the error.
    pub(super) fn parsed<T: FromStr>(
        &self,
        name: &str,
        expected: &str,
    ) -> Result<Option<T>, Error> {
        let parsed = self.option(name).map(str::parse).transpose();
        parsed.map_err(|_| Error::bad_request(format!("{name} must be {expected}")))
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, Error> {
        self.parsed(name, "a non-negative integer")
    }

    pub(super) fn now(&self) -> Time {
        self.broker.lane().now().wall
    }

    /// The body as a JSON object.
    pub(super) async fn fields(&self) -> Result<Fields, Error> {
        Fields::parse(self.body.bytes.clone()).await
    }

    /// The holder of the caller's permissions in the path's `{vhost}`.
    pub(super) fn subject(&self) -> Result<Subject, Error> {
        let subject = self.caller.identity.as_ref().and_then(Identity::subject);
        let may_enter = self
            .caller
            .may_enter(&self.topology(), self.vhost()?.name());
        // A backend may allow every queue, and rely on its check of the vhost.
        let is_remote = |it: &Subject| it.external().is_some_and(|it| it.authorizer().is_some());
        let subject = subject.filter(|it| may_enter || !is_remote(it));
        subject.ok_or_else(|| Error::not_authorised("Access refused."))
    }

    /// Checks a permission of the caller in the path's `{vhost}`.
    pub(super) async fn require_access(
        &self,
        access: Access,
        resource: Resource<'_>,
    ) -> Result<(), Error> {
        let (user, vhost) = (self.subject()?, self.vhost()?);
        let need = Need::Resource(access, resource);
        let checked = self.broker.check_permission(&user, vhost.name(), need);
        Ok(checked.await?)
    }

    /// Runs an operation in the path's `{vhost}`, with the caller's permissions.
    pub(super) async fn run(&self, operation: Operation) -> Result<Answer, Error> {
        let actor = Actor {
            user: Some(self.subject()?),
            vhost: Arc::clone(self.vhost()?.name()),
            session: None,
        };
        if let count @ 1.. = operation.declarations()
            && let Err(text) = self.broker.await_declarations(&actor, count).await
        {
            return Err(Error::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too_many_requests",
                text,
            ));
        }
        self.changed(self.broker.run(operation, actor).await?)
    }

    /// Commits the transaction that `plan` derives from the current topology.
    pub(super) async fn change(
        &self,
        plan: impl Fn(&Topology) -> Result<Transaction, Refusal> + Send + Sync,
    ) -> Result<(), Error> {
        self.changed(self.broker.change(plan).await)
    }

    /// [`Self::change`] for a plan that compiles regular expressions.
    pub(super) async fn change_patterns(
        &self,
        plan: impl Fn(&Topology) -> Result<Transaction, Refusal> + Send + Sync,
    ) -> Result<(), Error> {
        self.changed(self.broker.change_patterns(plan).await)
    }

    /// Commits the deletions that `left` returns until there are none, without a time limit.
    pub(super) async fn delete(
        &self,
        left: impl Fn(&Topology) -> Vec<Transaction> + Send + Sync,
    ) -> Result<(), Error> {
        self.changed(self.broker.delete(left).await)
    }

    fn changed<T>(&self, outcome: Result<T, impl Into<Error>>) -> Result<T, Error> {
        outcome.inspect(|_| self.log()).map_err(Into::into)
    }

    fn log(&self) {
        let path = self.segments.join(&b'/');
        let (method, path) = (&self.route.method, String::from_utf8_lossy(&path));
        tracing::info!(%method, ?path, who = %self.caller, "change made through the HTTP API");
    }
}

/// Copies a name or routing key, or fails if it is too long for AMQP.
pub(super) fn short(what: &str, name: &[u8]) -> Result<Vec<u8>, Error> {
    check_length(what, name).map(|()| name.to_vec())
}

/// Keeps the rows whose names match a caller's regular expression, which is prefixed with `flags`.
/// `what` names the expression in errors. This can take seconds, so it belongs in the background.
pub(super) fn retain_matching<R>(
    what: &str,
    (flags, expression): (&str, &str),
    rows: &mut Vec<R>,
    name: impl Fn(&R) -> &[u8],
) -> Result<(), Error> {
    if expression.len() > TEXT_BYTES_MAX {
        return Err(Error::bad_request(format!(
            "{what}: the regular expression is longer than {TEXT_BYTES_MAX} bytes"
        )));
    }
    let refuse = |cause: &dyn fmt::Display| Error::bad_request(format!("{what}: {cause}"));
    let pattern = Pattern::new(&format!("{flags}{expression}"));
    pattern.check_limits().map_err(|error| refuse(&error))?;
    let (began, mut seen, mut is_late) = (Instant::now(), 0, false);
    rows.retain(|row| {
        seen += 1;
        is_late |= seen % NAMES_PER_TIME_CHECK == 0 && began.elapsed() > FILTER_TIME_MAX;
        !is_late && pattern.matches(name(row))
    });
    match is_late {
        true => Err(refuse(
            &"the regular expression takes too long to match; simplify it",
        )),
        false => Ok(()),
    }
}

fn check_length(what: &str, name: &[u8]) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX {
        let bytes = name.len();
        return Err(Error::bad_request(format!(
            "{what} should be less than {NAME_BYTES_MAX} bytes, actually was {bytes}"
        )));
    }
    Ok(())
}
