//! Authenticates admin API calls, by a registered administrator certificate, by the cluster secret,
//! or as a user with the `administrator` tag.
//!
//! Invariants:
//! - Every call is authenticated before it reaches a service, so revocations affect open
//!   connections.
//! - The caller is checked again when the request is complete, and before a long upload takes
//!   effect. Keeping a call open therefore does not preserve access.
//! - A node whose definitions may be stale could miss a revocation, so it serves only
//!   [`WITHOUT_LEADER`].
//! - A node certificate grants no administrative access.

mod review;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use tonic::{Code, Status};
use warren_broker_core::auth::Login;
use warren_broker_core::auth::external::ExternalUser;
use warren_broker_core::auth::identity::{ADMINISTRATOR, Identity, Privilege};
use warren_broker_core::topology::User;
use warren_cluster::administrators::title;
use warren_cluster::formation::AUTHORIZATION_SCHEME;
use warren_cluster::grpc::{Contact, Routes};
use warren_cluster::listener::Caller;
use warren_cluster::token::Secret;
use warren_cluster::{administration, warn_throttled};
use warren_cluster_core::members::AdminKey;

use self::review::{Review, Reviewed};
use super::open_calls;
use warren_runtime::audit::{Call, Event, Principal, Via};
use warren_runtime::basic_auth::{authorization, bearer_token, credentials};
use warren_runtime::broker::Broker;
use warren_runtime::broker::events::now_millis;
use warren_runtime::broker::logins::Protocol;
use warren_runtime::grpc_status::login_failure;

/// The path prefixes of the calls that work without a majority. An operator needs them to inspect
/// the cluster, export its definitions and recover it.
const WITHOUT_LEADER: [&str; 8] = [
    "/warren.admin.v1.Diagnostics/",
    "/warren.admin.v1.Cluster/ClusterStatus",
    "/warren.admin.v1.Cluster/ListShards",
    "/warren.admin.v1.Cluster/RecoverCluster",
    "/warren.admin.v1.Cluster/RecoverShard",
    "/warren.admin.v1.Cluster/WatchEvents",
    "/warren.admin.v1.Definitions/Export",
    "/grpc.",
];
/// The time in which a small request must arrive.
const REQUEST_TIME: Duration = Duration::from_secs(30);
/// Calls whose request is a stream, and therefore has no overall deadline.
const STREAMED_REQUESTS: [&str; 4] = [
    "/warren.admin.v1.Definitions/Diff",
    "/warren.admin.v1.Definitions/Import",
    "/warren.admin.v1.Messages/GetMessages",
    "/grpc.reflection.",
];
/// The name prefixes of the calls that change nothing.
const READ_ONLY_PREFIXES: [&str; 15] = [
    "ClusterStatus",
    "Describe",
    "Diff",
    "GetAuthority",
    "GetMqttClient",
    "GetOverview",
    "GetRetained",
    "List",
    "Predict",
    "Preview",
    "ReadMqttTrace",
    "Search",
    "Show",
    "Verify",
    "Watch",
];

/// The authenticated caller. Every request that reaches a service has it in its extensions.
#[derive(Clone)]
pub(crate) struct Administrator {
    /// A user, or the holder of a certificate.
    name: String,
    address: SocketAddr,
    proof: Proof,
    audited: Principal,
    /// The call does not need a definitions leader.
    without_leader: bool,
    broker: Arc<Broker>,
}

/// The verified credential of an administrator.
#[derive(Clone)]
enum Proof {
    Certificate(AdminKey),
    /// The secret cannot change while the node runs.
    ClusterSecret,
    /// The user as it was when its password was verified.
    User(Arc<User>),
    External(Arc<ExternalUser>, Arc<Review>),
}

impl Administrator {
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Checks that the credential is still valid, during a long call.
    ///
    /// # Errors
    /// If the certificate is no longer valid, the user's tag or password has changed, or its
    /// backend has refused a review.
    pub(super) fn check(&self) -> Result<(), Status> {
        match &self.proof {
            Proof::Certificate(key) => verify_certificate(&self.broker, *key).map(drop),
            Proof::ClusterSecret => Ok(()),
            Proof::External(user, review)
                if user.is_valid(&self.broker.topology(), now_millis()) =>
            {
                review.check()
            }
            Proof::External(..) => Err(Status::unauthenticated(
                "the token has expired, or the user has changed",
            )),
            Proof::User(at_login) => {
                let (topology, name) = (self.broker.topology(), &at_login.name);
                if let Some(user) = topology
                    .user(name)
                    .filter(|it| it.row.has_tag(ADMINISTRATOR))
                {
                    if user.row.password_hash == at_login.row.password_hash {
                        return Ok(());
                    }
                    let text = format!("the password of user '{name}' has changed");
                    return Err(Status::unauthenticated(text));
                }
                let text = format!("user '{name}' is no longer an administrator");
                Err(Status::permission_denied(text))
            }
        }
    }

    /// Like [`Self::check`], but with current definitions. Call it before an older request takes
    /// effect.
    ///
    /// # Errors
    /// As for [`Self::check`], and if this node cannot get current definitions.
    pub(super) async fn confirm(&self) -> Result<(), Status> {
        fresh(&self.broker).await?;
        self.check()
    }
}

/// Names the caller in logs, and in errors about a job that is already running.
impl fmt::Display for Administrator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} from {}", self.name, self.address)
    }
}

/// The caller of a request that has now arrived completely.
///
/// # Errors
/// If the caller is no longer an administrator, or this node's definitions may be stale.
pub(super) fn who<T>(request: &tonic::Request<T>) -> Result<Administrator, Status> {
    let found = request.extensions().get::<Administrator>().cloned();
    let found = found
        .ok_or_else(|| Status::internal("internal error: the call bypassed authentication"))?;
    if !found.without_leader && found.broker.lane().is_behind() {
        return Err(stale());
    }
    found.check()?;
    Ok(found)
}

/// Waits until this node has all definitions, and with them all revocations.
async fn fresh(broker: &Broker) -> Result<(), Status> {
    let is_fresh = broker.await_fresh_definitions().await;
    is_fresh.then_some(()).ok_or_else(stale)
}

fn stale() -> Status {
    Status::unavailable(
        "cannot verify administrator access, because this node cannot reach the definitions \
         leader; use another node. `warren cluster status`, `warren cluster recover` and `warren \
         shard list` still work on this node",
    )
}

/// Restricts all routes to administrators.
pub(super) fn guarded(routes: Routes, broker: &Arc<Broker>) -> Routes {
    let layer = axum::middleware::from_fn_with_state(Arc::clone(broker), authenticate_call);
    Routes::from(routes.into_axum_router().layer(layer))
}

async fn authenticate_call(
    State(broker): State<Arc<Broker>>,
    mut request: Request,
    next: Next,
) -> Response {
    let contact = request.extensions().get::<Contact>().copied();
    let path = request.uri().path();
    match administrator(&broker, contact, request.headers(), path).await {
        Ok(administrator) => {
            let who = administrator.audited.clone();
            let call = Call::new(broker.audit(), who, None, path, only_reads(path));
            // A change must still report its result if it revokes its own caller's credential.
            let is_change = !only_reads(path);
            let ends_on_revocation = !is_change || path.ends_with("/Export");
            if !STREAMED_REQUESTS.iter().any(|it| path.starts_with(it)) {
                request = request.map(|body| open_calls::with_deadline(body, REQUEST_TIME));
            }
            request.extensions_mut().insert(administrator.clone());
            let response = call.run(next.run(request)).await;
            // A failed call has its status in the headers. A successful one has it in the trailers.
            let status = Status::from_header_map(response.headers());
            // Scripts take these errors of a repeated change for a success.
            let is_done = |it: &Status| matches!(it.code(), Code::NotFound | Code::AlreadyExists);
            if is_change
                && status.as_ref().is_some_and(is_done)
                && let Err(error) = broker.await_propagation().await
            {
                call.failed(&error);
                return Status::from(error).into_http();
            }
            match status {
                Some(status) if status.code() != Code::Ok => call.failed(status.message()),
                _ => call.succeeded(),
            }
            if !ends_on_revocation {
                return response;
            }
            response.map(|body| open_calls::while_authorised(body, move || administrator.check()))
        }
        Err(status) => status.into_http(),
    }
}

/// Whether the call is known to change nothing. All others are in the audit log.
fn only_reads(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    path.starts_with("/grpc.")
        || READ_ONLY_PREFIXES
            .iter()
            .any(|verb| method.starts_with(verb))
}

/// The credential of a call, not yet verified.
enum Credential {
    Certificate(AdminKey),
    Password(Login),
    Token(String),
    ClusterSecret(Secret),
}

fn credential(caller: Caller, headers: &HeaderMap) -> Result<Credential, &'static str> {
    let secret = authorization(headers).filter(|it| it.0 == AUTHORIZATION_SCHEME);
    let secret = secret.and_then(|it| Secret::from_base64(it.1));
    match (caller, credentials(headers), secret) {
        (Caller::Admin(key), ..) => Ok(Credential::Certificate(key)),
        (_, Some(login), _) => Ok(Credential::Password(login)),
        (_, _, Some(proof)) => Ok(Credential::ClusterSecret(proof)),
        _ if let Some(token) = bearer_token(headers) => Ok(Credential::Token(token.to_owned())),
        (Caller::Node(_), ..) => {
            Err("a node certificate cannot be used as an administrator certificate")
        }
        (Caller::Nobody, ..) => {
            Err("an administrator certificate or a user name and password is required")
        }
    }
}

async fn administrator(
    broker: &Arc<Broker>,
    contact: Option<Contact>,
    headers: &HeaderMap,
    path: &str,
) -> Result<Administrator, Status> {
    let without_leader = WITHOUT_LEADER.iter().any(|it| path.starts_with(it));
    let Some(Contact { caller, address }) = contact else {
        return Err(Status::unauthenticated(
            "cannot authenticate the call: its connection is unknown",
        ));
    };
    let refuse = |who: Principal, status: Status| {
        let login = Event::login().failed(status.message());
        broker.audit().record_login(who, login);
        status
    };
    let anonymous = |text| {
        let who = Principal::client(Via::Grpc, None, address);
        refuse(who, Status::unauthenticated(text))
    };
    let credential = credential(caller, headers).map_err(anonymous)?;
    if !without_leader {
        fresh(broker).await?;
    }
    let operator = || Principal::caller(Via::Grpc, &Identity::Operator, address);
    let (name, proof, audited) = match credential {
        Credential::Certificate(key) => {
            let who = operator().with_certificate(key, holder(broker, key));
            let name = verify_certificate(broker, key).map_err(|status| {
                // The node cannot verify the certificate yet, so this is not a failed login.
                if status.code() == Code::Unavailable {
                    return status;
                }
                warn_throttled!("admin API: authentication \
                                 failed", %address, why = status.message());
                refuse(who.clone(), status)
            })?;
            broker.audit().record_login(who.clone(), Event::login());
            (name, Proof::Certificate(key), who)
        }
        Credential::ClusterSecret(proof) => {
            if !warren_runtime::cluster::of(broker)?.accepts_secret(&proof) {
                return Err(anonymous("wrong cluster secret"));
            }
            broker.audit().record_login(operator(), Event::login());
            let name = "a holder of the cluster secret".to_owned();
            (name, Proof::ClusterSecret, operator())
        }
        Credential::Password(login) => {
            let checked = broker.identify(Protocol::Grpc, &login, address).await;
            let identity = checked.map_err(|it| login_failure(it, "wrong user or password"))?;
            require_administrator(broker, &identity, Reviewed::Password(login), address, path)?
        }
        Credential::Token(token) => {
            let checked = broker.identify_token(Protocol::Grpc, &token, address).await;
            let text = "the token was refused; `warren auth explain --api` shows why";
            let identity = checked.map_err(|it| login_failure(it, text))?;
            require_administrator(broker, &identity, Reviewed::Token(token), address, path)?
        }
    };
    Ok(Administrator {
        name,
        address,
        proof,
        audited,
        without_leader,
        broker: Arc::clone(broker),
    })
}

/// Returns the caller's name, its proof and its form in the audit log.
fn require_administrator(
    broker: &Arc<Broker>,
    identity: &Identity,
    login: Reviewed,
    address: SocketAddr,
    path: &str,
) -> Result<(String, Proof, Principal), Status> {
    let who = Principal::caller(Via::Grpc, identity, address);
    if !identity.may(Privilege::Administration) {
        warn_throttled!("admin API: access denied, because the user is not an \
                         administrator", %identity, %address);
        let text = format!("{identity} does not have the tag '{ADMINISTRATOR}'");
        Call::new(broker.audit(), who, None, path, false).denied(&text);
        return Err(Status::permission_denied(text));
    }
    let proof = match identity {
        Identity::User(user) => Proof::User(Arc::clone(user)),
        Identity::External(user) => {
            let review = Review::start(broker, login, address);
            Proof::External(Arc::clone(user), Arc::new(review))
        }
        Identity::Operator => return Err(Status::internal("a login yielded no user")),
    };
    Ok((identity.to_string(), proof, who))
}

/// The certificate's holder as `warren admin list` shows it, even if it is no longer valid.
fn holder(broker: &Broker, key: AdminKey) -> Option<String> {
    let directory = broker.cluster()?.directory();
    Some(title(&directory.admins.get(&key)?.value))
}

/// Verifies the certificate, and returns the name of its holder.
fn verify_certificate(broker: &Broker, key: AdminKey) -> Result<String, Status> {
    let cluster = broker.cluster();
    let cluster = cluster.ok_or_else(|| Status::unavailable("the node is starting"))?;
    cluster.administrator(key).map_err(|why| match why {
        administration::Refused::Unavailable(_) => Status::unavailable(why.to_string()),
        why => Status::unauthenticated(why.to_string()),
    })
}
