//! Records why a connection has ended before it was open.
//!
//! Invariants:
//! - a connection counts at most once, with its first error;
//! - a client that only connects and leaves does not count, and neither does a forced close.

use bytes::Bytes;

use super::login::Stage;
use super::{Client, EntryError, EntryRefusal};
use crate::auth::LoginError;
use crate::endpoint::rejections::{Applicant, Rejected, Rejection};

const TIMEOUT_TEXT: &str = "the connection ended before its login was checked";

#[derive(Default)]
pub(super) struct Attempt {
    error: Option<Rejected>,
    client_properties: Bytes,
    /// The node closes the connection for a shutdown, for maintenance or for an operator.
    is_forced: bool,
}

impl<P> Client<P> {
    /// Records the properties in which a client may have named itself.
    pub(crate) fn note_properties(&mut self, properties: &Bytes) {
        if let Some(pending) = self.pending_login() {
            pending.attempt.client_properties = properties.clone();
        }
    }

    /// Records an error of the handshake. It has no effect on an open connection.
    pub(crate) fn note_refusal(&mut self, reason: Rejection, detail: &str) {
        if let Some(pending) = self.pending_login() {
            let error = &mut pending.attempt.error;
            error.get_or_insert_with(|| Rejected::new(reason, 1, detail));
        }
    }

    pub(super) fn note_login_error(&mut self, error: LoginError) {
        // Throttling follows from wrong credentials, so it is no fault of the node.
        let reason = match error.is_temporary() && error != LoginError::Throttled {
            true => Rejection::Unavailable,
            false => Rejection::Credentials,
        };
        // Monitoring users read this text, and must not learn which users exist.
        let detail = match error {
            LoginError::UnknownUser
            | LoginError::WrongPassword
            | LoginError::NoPassword
            | LoginError::BlankPassword
            | LoginError::Refused => "the credentials were not accepted".to_owned(),
            _ => error.to_string(),
        };
        self.note_refusal(reason, &detail);
    }

    pub(super) fn note_entry_error(&mut self, refusal: &EntryError) {
        let reason = match refusal.reason {
            EntryRefusal::NoVhost | EntryRefusal::NotAllowed => Rejection::Vhost,
            EntryRefusal::Limit => Rejection::Limit,
        };
        self.note_refusal(reason, &refusal.error.text);
    }

    pub(super) fn note_forced_close(&mut self) {
        if let Some(pending) = self.pending_login() {
            pending.attempt.is_forced = true;
        }
    }

    /// Counts the connection if it ends during its handshake because of an error or a wait.
    pub(super) fn end_attempt(&mut self) {
        let Some(pending) = self.pending_login().filter(|it| !it.attempt.is_forced) else {
            return;
        };
        let attempt = std::mem::take(&mut pending.attempt);
        let has_waited = pending.is_waiting() && !matches!(pending.stage, Stage::Counting(_));
        let timeout = has_waited.then(|| Rejected::new(Rejection::LoginTimeout, 1, TIMEOUT_TEXT));
        let Some(error) = attempt.error.or(timeout) else {
            return;
        };
        let applicant = Applicant {
            user: std::mem::take(&mut pending.claimed),
            client_properties: attempt.client_properties,
        };
        let counters = self.endpoint.counters();
        counters.applicant = Some(Box::new(applicant));
        counters.rejected.push(error);
    }
}
