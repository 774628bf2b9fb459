//! The authenticated identity of a client or API caller, and the access that its tags grant.

use std::fmt;
use std::sync::Arc;

use crate::topology::{Topology, User};

/// The tag of users who may do everything.
pub const ADMINISTRATOR: &str = "administrator";

/// What a login, or a certificate, says of somebody.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Identity {
    User(Arc<User>),
    /// Holds an administrator's certificate of the cluster.
    Operator,
}

/// What tags allow, each as RabbitMQ's management.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Right {
    /// Uses the HTTP API, and sees what its own rights reach.
    Management,
    /// Sees all vhosts, nodes and connections.
    Monitoring,
    /// Changes policies and parameters where it has permissions.
    Policies,
    /// Changes everything.
    Administration,
}

impl Identity {
    /// The user's name; `None` for whoever has shown a certificate.
    #[must_use]
    pub fn user(&self) -> Option<&Arc<str>> {
        match self {
            Self::User(user) => Some(&user.name),
            Self::Operator => None,
        }
    }

    /// Whether it is a user with this tag.
    #[must_use]
    pub fn has_tag(&self, tag: &str) -> bool {
        matches!(self, Self::User(user) if user.row.has_tag(tag))
    }

    #[must_use]
    pub fn may(&self, right: Right) -> bool {
        let tags: &[&str] = match right {
            Right::Management => &["management", "policymaker", "monitoring", ADMINISTRATOR],
            Right::Monitoring => &["monitoring", ADMINISTRATOR],
            Right::Policies => &["policymaker", ADMINISTRATOR],
            Right::Administration => &[ADMINISTRATOR],
        };
        matches!(self, Self::Operator) || tags.iter().any(|tag| self.has_tag(tag))
    }

    /// Whether it may know what there is in the vhost.
    #[must_use]
    pub fn may_see(&self, topology: &Topology, vhost: &str) -> bool {
        match self {
            Self::Operator => true,
            Self::User(user) => {
                self.may(Right::Monitoring) || topology.permission(&user.name, vhost).is_some()
            }
        }
    }
}

/// For logs, and for those who are told who is at work.
impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(user) => write!(f, "user '{}'", user.name),
            Self::Operator => write!(f, "the administrator's certificate"),
        }
    }
}
