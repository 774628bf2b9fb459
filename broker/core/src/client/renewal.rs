//! Ends a connection when its token expires, and lets the client renew the token before that.
//!
//! Invariant: a renewal never changes the user, and its scopes also apply to existing consumers.

use warren_cluster_core::ids::Instant;
use warren_protocol::ReplyCode;

use super::{Client, Handler, Lifecycle as _, events};
use crate::auth::external;
use crate::auth::identity::Identity;
use crate::auth::{Login, LoginError, LoginKind, LoginRequest};
use crate::endpoint::context::StepContext;
use crate::exception::Exception;

/// A token with a longer lifetime ends its connection after this time, which timers can represent.
const LIFETIME_MS_MAX: u64 = 10 * 365 * 24 * 3600 * 1000;
/// RabbitMQ's reply text.
const REFUSED_TEXT: &str = "New secret was refused by one of the backends";

impl<P> Client<P> {
    #[inline]
    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.endpoint.principal.external.as_ref()?.expires_at
    }

    pub(super) fn schedule_expiry(&mut self, now: Instant) {
        let clock = self.endpoint.options.clock;
        if let Some(access) = &mut self.endpoint.principal.external {
            let left = access.user.expires.map(|at| at.saturating_sub(clock()));
            access.expires_at = left.map(|it| now.plus_millis(it.min(LIFETIME_MS_MAX)));
        }
    }

    fn replace_login(
        &mut self,
        checked: Result<Identity, LoginError>,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let principal = &mut self.endpoint.principal;
        let vhost = &*principal.vhost;
        match (checked, principal.external.as_deref_mut()) {
            (Err(error), _) if error.is_temporary() => return Err(external::unavailable()),
            (Ok(Identity::External(new)), Some(access))
                if new == access.user
                    && new.has_same_backends(&access.user)
                    && (new.authorizer().is_some() || new.may_enter(cx.env.topology, vhost)) =>
            {
                access.set_user(&new, vhost);
            }
            _ => return Err(Exception::new(ReplyCode::NotAllowed, REFUSED_TEXT)),
        }
        self.schedule_expiry(cx.now);
        Ok(())
    }
}

/// Passes a new token to the driver. As in RabbitMQ, a login that does not expire accepts any
/// secret.
pub(super) fn begin(session: &mut impl Handler, secret: &[u8], cx: &mut StepContext<'_, '_>) {
    let client = session.client_mut();
    let access = client.endpoint.principal.external.as_deref_mut();
    let Some(access) = access.filter(|it| it.expires_at.is_some()) else {
        return session.renewed(Ok(()), cx);
    };
    access.is_renewing = true;
    let (user, password) = (access.user.name.to_string(), secret.to_vec());
    let request = LoginRequest::new(Login { user, password }, LoginKind::Token);
    access.unchecked = Some(Box::new(request));
}

/// Takes the driver's result for a new token.
pub(super) fn complete(
    session: &mut impl Handler,
    checked: Result<Identity, LoginError>,
    cx: &mut StepContext<'_, '_>,
) {
    let client = session.client_mut();
    let access = client.endpoint.principal.external.as_deref_mut();
    if !access.is_some_and(|it| std::mem::take(&mut it.is_renewing)) || !client.is_open() {
        return;
    }
    let result = client.replace_login(checked, cx);
    session.renewed(result, cx);
    events::recheck_permissions(session, cx);
    session.wake(cx);
}
