//! Authentication and authorisation: SASL, password hashes and permissions.

use core::fmt;
use core::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use self::identity::Identity;
use crate::topology::{Topology, User};

pub mod access;
pub mod identity;
pub mod password;
pub mod sasl;

/// Why a login was refused: for the log alone. Clients are told no more than that it was.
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
    #[error("too many failed logins from this address; try again later")]
    Throttled,
    #[error("the node is busy checking other passwords; try again later")]
    Busy,
}

impl LoginError {
    /// Whether the same login may be a good one later: then it must not look like a refusal.
    #[must_use]
    pub fn is_for_now(self) -> bool {
        matches!(self, Self::Throttled | Self::Busy)
    }
}

/// What a client says who it is. `Debug` leaves the password out.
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

/// Checks the logins of a node's sessions.
pub trait Authenticator: fmt::Debug + Send + Sync {
    /// Says who this is if that takes no time. Else somebody else has to be asked, who may refuse.
    fn check_at_once(
        &self,
        topology: &Topology,
        login: &Login,
        from: SocketAddr,
    ) -> Option<Identity>;

    /// Hears what came of a login by a certificate, which takes no check.
    fn note_certified(&self, user: &str, from: SocketAddr, outcome: Result<(), LoginError>);

    /// Hears that somebody who has logged in is not let into a vhost.
    fn note_kept_out(&self, _user: &str, _from: SocketAddr, _vhost: &str, _why: &str) {}
}

/// Checks name and password, and that a user of `loopback_users` comes from this machine. Every
/// protocol and API logs in here.
///
/// # Errors
/// Why not; an unknown user takes as long as a wrong password.
pub fn log_in(
    topology: &Topology,
    login: &Login,
    loopback_users: &[String],
    from: IpAddr,
) -> Result<Identity, LoginError> {
    let Some(user) = topology.user(&login.user) else {
        password::check_nobody(&login.password);
        return Err(LoginError::UnknownUser);
    };
    password::check(&user.row, &login.password)?;
    admit(user, loopback_users, from)
}

/// Lets somebody in who has proved to be the user, if users of this name may come from there.
///
/// # Errors
/// They may not.
pub fn admit(
    user: &Arc<User>,
    loopback_users: &[String],
    from: IpAddr,
) -> Result<Identity, LoginError> {
    // A socket of IPv6 may say ::ffff:127.0.0.1.
    let is_loopback = from.to_canonical().is_loopback();
    if !is_loopback && loopback_users.iter().any(|name| **name == *user.name) {
        return Err(LoginError::NotLoopback);
    }
    Ok(Identity::User(Arc::clone(user)))
}
