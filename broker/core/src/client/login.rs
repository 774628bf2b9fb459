//! Authenticates a client, and admits it to a vhost within the connection limits.
//!
//! Invariants:
//! - one deadline covers the whole handshake;
//! - the identity stays in this file, and only [`Admitted`] and [`Principal`] are kept afterwards.

use core::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::ids::Instant;
use warren_protocol::{FieldTable, ReplyCode};

use super::attempt::Attempt;
use super::lifecycle_events::announce_connection;
use super::{Cause, Client, Handler, Phase};
use crate::auth::external::{self, Decision, EXPIRED_TEXT, Inquiry, Question};
use crate::auth::identity::Identity;
use crate::auth::subject::Subject;
use crate::auth::{self, Login, LoginError, LoginKind, LoginRequest, LoginSource};
use crate::definitions::{ConnectionRow, Quota, RowStore};
use crate::dispatch::work::Item;
use crate::endpoint::context::StepContext;
use crate::endpoint::event::password_changed;
use crate::endpoint::external::ExternalAccess;
use crate::endpoint::permissions::{Exemptions, Principal};
use crate::endpoint::rejections::Rejection;
use crate::exception::Exception;
use crate::ids::Token;
use crate::operations::limits;
use crate::protocol::Protocol;
use crate::quotas::AppliedQuotas;
use crate::topology::Topology;

/// How long a connection that counts towards a limit waits until all nodes know of it. After that
/// it is admitted, so that an unreachable node does not block logins.
const COUNTED_MILLIS: u64 = 2_000;

/// The user that statistics and the audit log show for a session without a login.
const TRUSTED_USER: &str = "(link)";

/// The way in which a client identifies itself.
pub(crate) enum Proof {
    Password(Login),
    Certificate,
    /// The client logs in with the configured credentials for anonymous clients.
    Anonymous,
}

/// The facts of a handshake that statistics, events and permissions use.
#[derive(Debug, Default)]
pub(crate) struct Details {
    /// The negotiated version of the protocol, such as `3.1.1`.
    pub(crate) version: &'static str,
    pub(crate) mechanism: &'static str,
    /// The entries of a field table. They are kept encoded, which takes much less memory.
    pub(crate) client_properties: Bytes,
    /// The value of `{client_id}` in topic permissions.
    pub(crate) client_id: Option<Arc<str>>,
}

/// The login of an open connection.
pub(super) struct Admitted {
    pub(super) details: Details,
    /// The number of open channels that was last reported to the other nodes.
    reported_channels: Option<u32>,
}

/// The refusal to admit a client to a vhost.
#[derive(Debug)]
pub(crate) struct EntryError {
    pub(crate) reason: EntryRefusal,
    pub(crate) error: Exception,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EntryRefusal {
    NoVhost,
    NotAllowed,
    /// The vhost or the user has reached its connection limit.
    Limit,
}

impl EntryRefusal {
    fn with_text(self, text: String) -> EntryError {
        self.with(Exception::new(ReplyCode::NotAllowed, text))
    }

    fn with(self, error: Exception) -> EntryError {
        let reason = self;
        EntryError { reason, error }
    }
}

/// State that is needed only until the connection is open.
pub(crate) struct PendingLogin {
    pub(super) deadline: Instant,
    pub(super) stage: Stage,
    /// The time from which the rates of new connections let this one open.
    opens_at: Instant,
    /// Credentials that the driver must verify.
    pub(super) unchecked: Option<Box<LoginRequest>>,
    /// See [`LoginRequest::client`].
    client: Option<(String, Option<Arc<str>>)>,
    /// The vhost that a backend is being asked about, and the details of the handshake.
    entry: Option<(Arc<str>, Details)>,
    /// The identity of a client that needs no login.
    pub(super) trusted: Option<Identity>,
    /// The user name that the client sent.
    pub(super) claimed: String,
    pub(super) attempt: Attempt,
    /// The user name in the client's certificate.
    certified: Option<String>,
    is_foreign_origin: bool,
    /// The SASL mechanism of the login.
    mechanism: Option<&'static str>,
    /// The heartbeat interval, in a protocol whose timers start after the login.
    pub(super) heartbeat_seconds: u64,
}

#[derive(PartialEq, Eq)]
pub(super) enum Stage {
    Unauthenticated,
    /// The driver is verifying the credentials.
    Checking,
    Authenticated(Identity),
    /// The connection counts towards a limit, and is being reported to the other nodes. Or it
    /// waits for a rate of new connections.
    Counting(Token),
}

impl PendingLogin {
    pub(super) fn new(deadline: Instant) -> Self {
        Self {
            deadline,
            stage: Stage::Unauthenticated,
            opens_at: Instant::default(),
            unchecked: None,
            client: None,
            entry: None,
            trusted: None,
            claimed: String::new(),
            attempt: Attempt::default(),
            certified: None,
            is_foreign_origin: false,
            mechanism: None,
            heartbeat_seconds: 0,
        }
    }

    /// Whether the login is being verified or counted. The client's input waits meanwhile.
    pub(super) fn is_waiting(&self) -> bool {
        self.entry.is_some() || matches!(self.stage, Stage::Checking | Stage::Counting(_))
    }

    /// Whether the client has logged in, and so may be told why its connection is closed.
    pub(super) fn is_authenticated(&self) -> bool {
        matches!(self.stage, Stage::Authenticated(_) | Stage::Counting(_))
    }
}

impl<P> Client<P> {
    /// Records the user name in the client's verified certificate.
    pub fn certify(&mut self, user: String) {
        if let Some(pending) = self.pending_login() {
            pending.certified = Some(user);
        }
    }

    /// Records that the connection is a WebSocket. A page of a foreign origin cannot log in as one
    /// of the `loopback_users`, although its browser may connect over loopback.
    pub fn use_websocket(&mut self, is_foreign_origin: bool) {
        self.is_websocket = true;
        if let Some(pending) = self.pending_login() {
            pending.is_foreign_origin = is_foreign_origin;
        }
    }

    /// Records the vhost and the identifier that a client has sent together with its credentials.
    pub(crate) fn introduce(&mut self, vhost: &str, client_id: &Arc<str>) {
        self.introduce_vhost(vhost, Some(Arc::clone(client_id)));
    }

    /// Like [`Self::introduce`], also for a protocol without client identifiers.
    pub(crate) fn introduce_vhost(&mut self, vhost: &str, client_id: Option<Arc<str>>) {
        if let Some(pending) = self.pending_login() {
            pending.client = Some((vhost.to_owned(), client_id));
        }
    }

    /// Records the client's SASL mechanism, which otherwise follows from its [`Proof`].
    pub(crate) fn note_mechanism(&mut self, mechanism: &'static str) {
        if let Some(pending) = self.pending_login() {
            pending.mechanism = Some(mechanism);
        }
    }

    /// Records the heartbeat interval for `connection.created`, which precedes the timers' start.
    pub(crate) fn note_heartbeat(&mut self, seconds: u64) {
        if let Some(pending) = self.pending_login() {
            pending.heartbeat_seconds = seconds;
        }
    }

    /// Whether the client has presented a certificate that names a user.
    pub(crate) fn has_certificate(&self) -> bool {
        matches!(&self.phase, Phase::Handshake(it) if it.certified.is_some())
    }

    pub(super) fn pending_login(&mut self) -> Option<&mut PendingLogin> {
        match &mut self.phase {
            Phase::Handshake(pending) => Some(pending),
            _ => None,
        }
    }

    pub(super) fn login_source(&self) -> LoginSource {
        let peer = self.endpoint.peer;
        LoginSource {
            protocol: self.protocol,
            address: SocketAddr::new(peer.address, peer.port),
        }
    }

    /// Starts a login. Returns its result, unless the driver has to verify it.
    pub(super) fn authenticate(
        &mut self,
        proof: Proof,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<Result<(), LoginError>> {
        let (pending, topology) = (self.pending_login()?, cx.env.topology);
        pending.mechanism.get_or_insert(match proof {
            Proof::Password(_) => "PLAIN",
            Proof::Certificate => "EXTERNAL",
            Proof::Anonymous => "ANONYMOUS",
        });
        let checked = match (pending.trusted.take(), proof) {
            (Some(identity), _) => {
                let user = identity.user().map_or(TRUSTED_USER, |it| &**it);
                user.clone_into(&mut pending.claimed);
                Ok(identity)
            }
            (None, Proof::Password(login)) => self.check_password(login, topology)?,
            (None, Proof::Certificate) => self.check_certificate(topology)?,
            (None, Proof::Anonymous) => match self.options.anonymous_login.clone() {
                Some(login) => self.check_password(login, topology)?,
                None => self.note_login("", Err(LoginError::NoAnonymous)),
            },
        };
        Some(self.complete_login(checked, cx))
    }

    /// Records the user that the client claims to be, unless its origin rules that user out. The
    /// password is not checked then, so that a foreign page cannot guess it.
    fn claim(&mut self, user: &str) -> Result<(), LoginError> {
        let is_foreign = self.pending_login().is_some_and(|pending| {
            auth::shown_name(user).clone_into(&mut pending.claimed);
            pending.is_foreign_origin
        });
        if is_foreign && self.options.loopback_users.iter().any(|it| it == user) {
            return Err(LoginError::ForeignOrigin);
        }
        Ok(())
    }

    fn check_password(
        &mut self,
        login: Login,
        topology: &Topology,
    ) -> Option<Result<Identity, LoginError>> {
        if let Err(error) = self.claim(&login.user) {
            return Some(self.note_login(&login.user, Err(error)));
        }
        let (options, from) = (&self.options, self.login_source());
        let Some(authenticator) = &options.authenticator else {
            let (loopback_users, address) = (&options.loopback_users, from.address.ip());
            return Some(auth::log_in(topology, &login, loopback_users, address));
        };
        let identity = authenticator.check_fast(topology, &login, from);
        if identity.is_none() {
            self.pass_to_driver(login, LoginKind::Password);
        }
        identity.map(Ok)
    }

    fn pass_to_driver(&mut self, login: Login, kind: LoginKind) {
        if let Some(pending) = self.pending_login() {
            let client = pending.client.take();
            pending.unchecked = Some(Box::new(LoginRequest {
                login,
                kind,
                client,
            }));
            pending.stage = Stage::Checking;
        }
    }

    fn check_certificate(&mut self, topology: &Topology) -> Option<Result<Identity, LoginError>> {
        let Some(name) = self.pending_login().and_then(|it| it.certified.take()) else {
            return Some(self.note_login("", Err(LoginError::NoCertificate)));
        };
        let claimed = self.claim(&name);
        if claimed.is_ok()
            && self
                .options
                .authenticator
                .as_ref()
                .is_some_and(|it| it.has_backends())
        {
            let (user, password) = (name, Vec::new());
            self.pass_to_driver(Login { user, password }, LoginKind::Certificate);
            return None;
        }
        let checked = claimed.and_then(|()| {
            let user = topology.user(&name).ok_or(LoginError::UnknownUser)?;
            let address = self.endpoint.peer.address;
            auth::admit(user, &self.options.loopback_users, address)
        });
        Some(self.note_login(&name, checked))
    }

    /// Reports a login that was decided without the authenticator.
    fn note_login(
        &self,
        user: &str,
        checked: Result<Identity, LoginError>,
    ) -> Result<Identity, LoginError> {
        if let Some(authenticator) = &self.options.authenticator {
            let outcome = checked.as_ref().map(drop).map_err(|why| *why);
            authenticator.note_login(user, self.login_source(), outcome);
        }
        checked
    }

    /// Records the result of a login. After a temporary failure, reading stays paused until the
    /// protocol closes the connection or the handshake times out.
    pub(super) fn complete_login(
        &mut self,
        checked: Result<Identity, LoginError>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), LoginError> {
        let Some(pending) = self.pending_login() else {
            return checked.map(drop);
        };
        let claimed = match &checked {
            Ok(Identity::External(user)) => user.name.to_string(),
            _ => std::mem::take(&mut pending.claimed),
        };
        pending.claimed.clone_from(&claimed);
        let mechanism = pending.mechanism.unwrap_or_default();
        let result = checked.map(|identity| pending.stage = Stage::Authenticated(identity));
        if let Err(error) = result {
            self.note_login_error(error);
        }
        let of_login = |client: &Self, headers: FieldTable| match client.protocol {
            Protocol::Amqp091 | Protocol::Amqp10 | Protocol::Stream => {
                let headers = headers.with("auth_mechanism", mechanism);
                headers.with("name", claimed)
            }
            _ => headers.with("name", claimed),
        };
        match result {
            Ok(()) => self.announce("user.authentication.success", cx, of_login),
            Err(error) if error.is_temporary() => {}
            Err(error) => self.announce("user.authentication.failure", cx, |it, headers| {
                of_login(it, headers).with("error", error.to_string())
            }),
        }
        result
    }

    fn admit(
        &mut self,
        identity: &Identity,
        (wanted, is_allowed): (&str, bool),
        details: Details,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), EntryError> {
        let topology = cx.env.topology;
        let is_trusted = *identity == Identity::Operator;
        let subject = identity
            .subject()
            .unwrap_or_else(|| Subject::Internal(TRUSTED_USER.into()));
        let user = Arc::clone(subject.name());
        let expires = identity.external().and_then(|it| it.expires);
        if expires.is_some_and(|at| at <= (self.endpoint.options.clock)()) {
            return Err(EntryRefusal::NotAllowed.with_text(EXPIRED_TEXT.to_owned()));
        }
        let (account, current) = (identity.account(), topology.user(&user));
        if let (Some(login), Some(now)) = (account, current)
            && now.row.password_hash != login.row.password_hash
        {
            let error = Exception::new(ReplyCode::ConnectionForced, password_changed(&user));
            return Err(EntryRefusal::NotAllowed.with(error));
        }
        let Some(vhost) = topology.vhost(wanted) else {
            let shown = warren_protocol::ShortStr::truncated(wanted);
            return Err(EntryRefusal::NoVhost.with_text(format!("vhost {shown} not found")));
        };
        limits::check_connection(topology, vhost, &subject)
            .map_err(|error| EntryRefusal::Limit.with(error))?;
        if !is_allowed || (account.is_some() && current.is_none()) {
            let text = format!("access to vhost '{wanted}' refused for user '{user}'");
            return Err(EntryRefusal::NotAllowed.with_text(text));
        }
        self.reserve_connection(vhost.name(), (!is_trusted).then_some(&subject), cx)?;
        self.is_counted = limits::counts(topology, wanted, subject.account());
        self.endpoint.open(Principal {
            user,
            external: identity
                .external()
                .map(|it| ExternalAccess::new(it, wanted)),
            vhost: vhost.name().clone(),
            client_id: details.client_id.clone(),
            definitions: topology.version(RowStore::Replicated),
            exemptions: Exemptions {
                is_internal: false,
                is_operator: is_trusted,
                is_move: is_trusted,
                is_transfer: false,
            },
        });
        self.endpoint.find_quotas(topology);
        self.login = Some(Box::new(Admitted {
            details,
            reported_channels: None,
        }));
        Ok(())
    }

    /// Charges the rates of new connections.
    fn reserve_connection(
        &mut self,
        vhost: &Arc<str>,
        user: Option<&Subject>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), EntryError> {
        let options = &self.endpoint.options;
        let defaults = &options.default_quotas;
        let at = AppliedQuotas::find(vhost, user, cx.env.topology, defaults, &*options.meters)
            .reserve(Quota::Connections, 1, cx.now)
            .map_err(|text| EntryRefusal::Limit.with_text(format!("connection refused: {text}")))?;
        if let Some(pending) = self.pending_login() {
            pending.opens_at = at;
        }
        Ok(())
    }

    /// Applies changed quotas to an open connection, and starts to count it if a limit applies to
    /// it now. The end of the step reports it to the other nodes.
    pub(super) fn count_if_limited(&mut self, topology: &Topology) {
        let principal = &self.endpoint.principal;
        if self.login.is_some() && !self.is_released {
            self.is_counted |= limits::counts(topology, &principal.vhost, principal.account());
            self.endpoint.find_quotas(topology);
        }
    }

    /// Reports the number of channels to the other nodes, for a connection that counts towards a
    /// limit.
    #[cold]
    pub(super) fn share_channel_count(
        &mut self,
        channels: u32,
        token: Option<Token>,
        cx: &mut StepContext<'_, '_>,
    ) {
        if let Some(login) = self.login.as_deref_mut()
            && login.reported_channels.replace(channels) != Some(channels)
        {
            let row = ConnectionRow {
                vhost: self.endpoint.principal.vhost.to_string(),
                user: self
                    .endpoint
                    .principal
                    .account()
                    .unwrap_or_default()
                    .to_owned(),
                channels,
            };
            limits::announce(self.endpoint.id, Some(&row), token, cx.work);
        }
    }
}

/// Admits the client to a vhost, after asking its backend if necessary.
pub(super) fn enter(
    session: &mut impl Handler,
    vhost: &str,
    details: Details,
    cx: &mut StepContext<'_, '_>,
) -> Result<(), EntryError> {
    let client = session.client_mut();
    client.note_properties(&details.client_properties);
    let authorizer = match client.pending_login().map(|it| &it.stage) {
        Some(Stage::Authenticated(Identity::External(user))) => user.authorizer().cloned(),
        _ => None,
    };
    let (Some(authorizer), Some(found)) = (authorizer, cx.env.topology.vhost(vhost)) else {
        return complete_entry(session, vhost, None, details, cx);
    };
    let question = Question {
        client_id: details.client_id.clone(),
        ..Question::new(found.name(), None)
    };
    if let decision @ Some(_) = authorizer.cached(&question) {
        return complete_entry(session, vhost, decision, details, cx);
    }
    if let Some(pending) = client.pending_login() {
        pending.entry = Some((Arc::clone(&question.vhost), details));
    }
    let token = client.endpoint.token(0);
    cx.work.items.push(Item::Authorize(Box::new(Inquiry {
        authorizer,
        question,
        token,
        is_review: false,
    })));
    Ok(())
}

/// Takes the backend's decision on the vhost.
pub(super) fn resume_entry(
    session: &mut impl Handler,
    decision: Option<Decision>,
    cx: &mut StepContext<'_, '_>,
) {
    let pending = session.client_mut().pending_login();
    let Some((vhost, details)) = pending.and_then(|it| it.entry.take()) else {
        return;
    };
    if decision.is_none() {
        let error = external::unavailable();
        session
            .client_mut()
            .note_refusal(Rejection::Unavailable, &error.text);
        session.fail(error, Cause::Other, cx);
    } else if let Err(refusal) = complete_entry(session, &vhost, decision, details, cx) {
        session.entry_refused(&vhost, refusal, cx);
    }
}

/// A refusal is reported to the authenticator as a failed login.
fn complete_entry(
    session: &mut impl Handler,
    vhost: &str,
    decision: Option<Decision>,
    details: Details,
    cx: &mut StepContext<'_, '_>,
) -> Result<(), EntryError> {
    let client = session.client_mut();
    let Some(Stage::Authenticated(identity)) = client.pending_login().map(|it| &it.stage) else {
        return Err(EntryRefusal::NotAllowed.with_text("the client has not logged in".to_owned()));
    };
    let identity = identity.clone();
    let is_allowed = decision.map_or_else(
        || identity.may_enter(cx.env.topology, vhost),
        |it| it.is_allowed,
    );
    if let Err(refusal) = client.admit(&identity, (vhost, is_allowed), details, cx) {
        if let Some(it) = identity.user().and(client.options.authenticator.as_ref()) {
            it.note_vhost_denied(&identity, client.login_source(), vhost, &refusal.error.text);
        }
        client.note_entry_error(&refusal);
        return Err(refusal);
    }
    client.schedule_expiry(cx.now);
    client.schedule_review(cx.now);
    announce_connection(session, cx);
    let client = session.client_mut();
    if !client.is_counted {
        open(session, cx);
        return Ok(());
    }
    // The reply waits until all nodes count this connection, because the client's next connection
    // may go to another node.
    let token = client.endpoint.token(0);
    if let Some(pending) = client.pending_login() {
        pending.stage = Stage::Counting(token);
        pending.deadline = cx.now.plus_millis(COUNTED_MILLIS);
    }
    client.share_channel_count(0, Some(token), cx);
    Ok(())
}

/// Completes the handshake, or sets its timer if the connection has to wait for a rate.
pub(super) fn open(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let client = session.client_mut();
    if let Phase::Handshake(pending) = &mut client.phase
        && pending.opens_at > cx.now
    {
        pending.stage = Stage::Counting(client.endpoint.token(0));
        pending.deadline = pending.opens_at;
        return;
    }
    client.phase = Phase::Open;
    session.entered(cx);
}
