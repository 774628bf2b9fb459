//! `CONNECT`: negotiates the version and the heartbeats, and logs the client in.

use warren_cluster_core::ids::Instant;
use warren_protocol::FieldTable;
use warren_protocol::stomp::{self, Head, HeadWriter, Version};

use super::StompSession;
use super::error::{Error, VERSIONS, shown};
use crate::auth::sasl::Mechanism;
use crate::auth::{Login, LoginError, is_token, shown_name};
use crate::client::{Details, EntryError, EntryRefusal, Lifecycle as _, Proof, RABBITMQ_VERSION};
use crate::endpoint::context::StepContext;

/// The shortest heartbeat interval that the server agrees to, as in RabbitMQ.
const INTERVAL_MILLIS_MIN: i64 = 1000;
/// A client may be silent for this many heartbeat intervals.
pub(super) const SILENT_INTERVALS: u64 = 3;

/// State that is needed only until the connection is open.
pub(super) struct Connecting {
    /// The client as a refusal names it.
    claimed: String,
    vhost: String,
    mechanism: Mechanism,
    /// The credentials as they were sent, while their unescaped form is being checked.
    literal: Option<Login>,
    /// The heartbeat intervals of the server and of the client. `None` if the client has sent no
    /// `CONNECT`, and so expects no reply.
    intervals: Option<(u64, u64)>,
}

impl StompSession {
    pub(super) fn connect(
        &mut self,
        head: &Head<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Error> {
        if self.client.is_open() {
            return Err(Error::new("Illegal command", "the client is already connected").fatal());
        }
        let mismatch = || {
            Error::new(
                "Version mismatch",
                format!("Supported versions are {VERSIONS}"),
            )
        };
        let accepted = head.get("accept-version").unwrap_or(b"1.0");
        self.version = Version::negotiate(accepted).ok_or_else(mismatch)?;
        let intervals = intervals(head.get("heart-beat").unwrap_or(b"0,0"))
            .ok_or_else(|| Error::invalid_header("heart-beat", "two numbers with a comma"))?;
        let text = |name| {
            let value = head.get(name).filter(|it| !it.is_empty())?;
            Some(String::from_utf8_lossy(value).into_owned())
        };
        // A token names its user itself.
        let has_token = head.get("passcode").is_some_and(is_token);
        let user = text("login").or_else(|| has_token.then(String::new));
        let login = user.map(|user| Login {
            user,
            password: head.get("passcode").unwrap_or_default().to_vec(),
        });
        // The specification has no escape sequences in `CONNECT`, but RabbitMQ decodes them.
        let is_ambiguous = head.command == "CONNECT";
        let vhost = text("host").map(|name| {
            let is_literal = !is_ambiguous || cx.env.topology.vhost(&name).is_some();
            let unescaped = unescape(name.as_bytes()).filter(|_| !is_literal);
            unescaped
                .and_then(|it| String::from_utf8(it).ok())
                .unwrap_or(name)
        });
        // A directory would count two readings of one wrong password as two failures.
        let unescaped = login.as_ref().filter(|_| is_ambiguous).and_then(|literal| {
            let is_internal = cx.env.topology.user(&literal.user).is_some();
            unescape_login(literal).filter(|it| is_internal || it.user != literal.user)
        });
        let logins = match unescaped {
            Some(unescaped) => (Some(unescaped), login),
            None => (login, None),
        };
        self.begin_login(logins, vhost, Some(intervals), cx);
        Ok(())
    }

    pub(super) fn connect_implicitly(&mut self, cx: &mut StepContext<'_, '_>) {
        self.begin_login((None, None), None, None, cx);
    }

    fn begin_login(
        &mut self,
        (login, literal): (Option<Login>, Option<Login>),
        vhost: Option<String>,
        intervals: Option<(u64, u64)>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let options = &self.options;
        let login = match options.forces_default_login {
            true => options.default_login.clone(),
            false => login,
        };
        let claimed = match &login {
            Some(login) => format!("user '{}'", shown(shown_name(&login.user).as_bytes())),
            None => "a client without a 'login' header".to_owned(),
        };
        let is_certified = options.certificate_login && self.client.has_certificate();
        let (proof, mechanism) = match (login, &options.default_login) {
            (Some(login), _) => (Proof::Password(login), Mechanism::Plain),
            (None, _) if is_certified => (Proof::Certificate, Mechanism::External),
            (None, Some(login)) => (Proof::Password(login.clone()), Mechanism::Anonymous),
            (None, None) => (Proof::Anonymous, Mechanism::Anonymous),
        };
        let vhost = vhost.unwrap_or_else(|| options.default_vhost.clone());
        self.client.introduce_vhost(&vhost, None);
        let (ours, theirs) = intervals.unwrap_or_default();
        self.client.note_heartbeat(ours.max(theirs) / 1000);
        self.connecting = Some(Box::new(Connecting {
            claimed,
            vhost,
            mechanism,
            literal: literal.filter(|_| !options.forces_default_login),
            intervals,
        }));
        self.log_in(proof, cx);
    }

    pub(super) fn enter_vhost(
        &mut self,
        login: Result<(), LoginError>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Error> {
        let Some(connecting) = &mut self.connecting else {
            return Ok(());
        };
        if login.is_err_and(|it| !it.is_temporary())
            && let Some(literal) = connecting.literal.take()
        {
            self.client.introduce_vhost(&connecting.vhost, None);
            self.log_in(Proof::Password(literal), cx);
            return Ok(());
        }
        let refused = |detail| Error::new("Bad CONNECT", detail);
        login.map_err(|error| match error.is_temporary() {
            true => Error::new("Server busy", error.to_string()),
            false => refused(format!("Access refused for {}", connecting.claimed)),
        })?;
        let properties = FieldTable::new().with("product", "STOMP client");
        let details = Details {
            version: self.version.name(),
            mechanism: connecting.mechanism.name(),
            client_properties: properties.to_bytes().into(),
            client_id: None,
        };
        let vhost = std::mem::take(&mut connecting.vhost);
        self.enter(&vhost, details, cx)
            .map_err(|refusal| entry_error(&vhost, refusal))
    }

    pub(super) fn answer_connect(&mut self, now: Instant) {
        let client = &mut self.client;
        self.name = client.endpoint.random.name("session-");
        let Some((ours, theirs)) = self.connecting.take().and_then(|it| it.intervals) else {
            return;
        };
        client.heartbeat.start(ours, theirs * SILENT_INTERVALS, now);
        let mut frame = HeadWriter::new(client.out(), "CONNECTED", Version::V1_0);
        if !self.options.hide_server_info {
            frame
                .name("server")
                .text("RabbitMQ/")
                .text(RABBITMQ_VERSION);
        }
        frame.name("session").text(&self.name);
        frame
            .name("heart-beat")
            .number(ours)
            .text(",")
            .number(theirs);
        frame.name("version").text(self.version.name()).body(&[]);
    }
}

pub(super) fn entry_error(vhost: &str, refusal: EntryError) -> Error {
    let detail = match refusal.reason {
        EntryRefusal::NoVhost | EntryRefusal::NotAllowed => {
            format!("Virtual host '{}' access denied", shown(vhost.as_bytes()))
        }
        EntryRefusal::Limit => refusal.error.text,
    };
    Error::new("Bad CONNECT", detail)
}

/// The meaning of a text if its client has escaped it. A name or a password has no line breaks.
fn unescape(text: &[u8]) -> Option<Vec<u8>> {
    let unescaped = stomp::unescape(text)?;
    let has_line_break = unescaped.contains(&b'\n') || unescaped.contains(&b'\r');
    (!has_line_break).then(|| unescaped.into_owned())
}

/// Returns `None` if the credentials can only be meant literally.
fn unescape_login(login: &Login) -> Option<Login> {
    let user = String::from_utf8(unescape(login.user.as_bytes())?).ok()?;
    let password = unescape(&login.password)?;
    (user != login.user || password != login.password).then_some(Login { user, password })
}

/// The intervals of the server and of the client, for the client's `heart-beat` header.
fn intervals(header: &[u8]) -> Option<(u64, u64)> {
    let (sends, expects) = str::from_utf8(header).ok()?.split_once(',')?;
    let agree = |text: &str| match stomp::number::<i64>(text.as_bytes())? {
        ..=0 => Some(0),
        millis => Some(
            millis
                .clamp(INTERVAL_MILLIS_MIN, u32::MAX.into())
                .unsigned_abs(),
        ),
    };
    Some((agree(expects)?, agree(sends)?))
}
