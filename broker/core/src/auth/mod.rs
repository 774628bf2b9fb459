//! Authentication and authorisation: SASL, password hashes and permissions.

use core::fmt;
use core::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use self::identity::Identity;
use crate::protocol::Protocol;
use crate::topology::{Topology, User};

pub mod access;
pub mod identity;
pub mod password;
pub mod sasl;

/// Why a login was refused. Only the log has the reason, and the client does not learn it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LoginError {
    #[error("no such user")]
    UnknownUser,
    #[error("wrong password")]
    WrongPassword,
    #[error("the user has no password")]
    NoPassword,
    #[error("the client presented no certificate that identifies a user")]
    NoCertificate,
    #[error("blank passwords are refused")]
    BlankPassword,
    #[error("the user can connect only over loopback (see loopback_users)")]
    NotLoopback,
    #[error("a web page of another origin cannot log in as this user (see loopback_users)")]
    ForeignOrigin,
    #[error("the client sent no credentials, and anonymous_login_user is none")]
    NoAnonymous,
    #[error("too many failed logins from this address; try again later")]
    Throttled,
    #[error("the node is busy checking other passwords; try again later")]
    Busy,
}

impl LoginError {
    /// Whether the same login may succeed later. Such an error must not look like wrong
    /// credentials.
    #[must_use]
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::Throttled | Self::Busy)
    }
}

/// A client's credentials. `Debug` omits the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    pub password: Vec<u8>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut login = f.debug_struct("Login");
        login.field("user", &self.user).finish_non_exhaustive()
    }
}

/// The connection on which a client logs in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoginSource {
    pub protocol: Protocol,
    pub address: SocketAddr,
}

/// Checks the logins of a node's sessions.
pub trait Authenticator: fmt::Debug + Send + Sync {
    /// Returns the identity if the login can be accepted without a slow check. Otherwise the driver
    /// must run the full check, which may refuse it.
    fn check_fast(&self, topology: &Topology, login: &Login, from: LoginSource)
    -> Option<Identity>;

    /// Records the outcome of a login that was decided without a password check.
    fn note_login(&self, user: &str, from: LoginSource, outcome: Result<(), LoginError>);

    /// Records that an authenticated user was denied access to a vhost.
    fn note_vhost_denied(&self, _user: &str, _from: LoginSource, _vhost: &str, _why: &str) {}
}

/// Checks the user and the password, and that a user in `loopback_users` connects over loopback.
/// All protocols and APIs log in through this function.
///
/// # Errors
/// The reason for the refusal. An unknown user takes as long as a wrong password.
pub fn log_in(
    topology: &Topology,
    login: &Login,
    loopback_users: &[String],
    from: IpAddr,
) -> Result<Identity, LoginError> {
    let Some(user) = topology.user(&login.user) else {
        password::check_dummy(&login.password);
        return Err(LoginError::UnknownUser);
    };
    password::check(&user.row, &login.password)?;
    admit(user, loopback_users, from)
}

/// Admits an authenticated user from this address.
///
/// # Errors
/// If the user may connect only over loopback.
pub fn admit(
    user: &Arc<User>,
    loopback_users: &[String],
    from: IpAddr,
) -> Result<Identity, LoginError> {
    // An IPv6 socket may report ::ffff:127.0.0.1.
    let is_loopback = from.to_canonical().is_loopback();
    if !is_loopback && loopback_users.iter().any(|name| **name == *user.name) {
        return Err(LoginError::NotLoopback);
    }
    Ok(Identity::User(Arc::clone(user)))
}
