//! Chooses between the two versions of AMQP, which share a port, by the client's protocol header.

use std::sync::Arc;

use warren_cluster_core::ids::Instant;
use warren_protocol::preamble;

use super::Session;
use crate::auth::identity::Identity;
use crate::auth::{LoginRequest, LoginSource};
use crate::client::{Client, ClientSession, Outbox, SessionInfo};
use crate::discards::UnconfirmedBatch;
use crate::dispatch::work::Work;
use crate::endpoint::Env;
use crate::endpoint::counters::SessionCounters;
use crate::endpoint::event::Event;
use crate::ids::{QueueId, SessionId};
use crate::protocol::Protocol;
use crate::shard::input::Window;

/// Creates the session for AMQP 1.0, which then reads the protocol header itself.
pub type OpenAmqp10 = fn(Client) -> Box<dyn ClientSession>;

/// A connection to an AMQP port. It speaks 0-9-1 unless its header asks for 1.0.
pub struct AmqpSession(Version);

#[expect(
    clippy::large_enum_variant,
    reason = "most connections speak 0-9-1, and should not pay for a box"
)]
enum Version {
    V091(Session, Option<OpenAmqp10>),
    V10(Box<dyn ClientSession>),
}

impl AmqpSession {
    /// Without `open_amqp10`, the header of AMQP 1.0 is refused like any unknown header.
    #[must_use]
    pub fn new(client: Client, open_amqp10: Option<OpenAmqp10>) -> Self {
        Self(Version::V091(Session::new(client), open_amqp10))
    }
}

macro_rules! forward {
    ($this:ty: $(fn $name:ident($($argument:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {$(
        #[inline]
        fn $name(self: $this, $($argument: $kind),*) $(-> $result)? {
            match self {
                Self(Version::V091(session, _)) => session.$name($($argument),*),
                Self(Version::V10(session)) => session.$name($($argument),*),
            }
        }
    )*};
}

impl ClientSession for AmqpSession {
    fn handle_bytes(
        &mut self,
        now: Instant,
        env: &Env<'_>,
        input: &[u8],
        work: &mut Work,
    ) -> usize {
        if let Version::V091(session, Some(open)) = &mut self.0
            && session.wants_preamble()
            && preamble::is_amqp10(input)
        {
            self.0 = Version::V10(open(session.conn.hand_over(Protocol::Amqp10)));
        }
        match &mut self.0 {
            Version::V091(session, _) => session.handle_bytes(now, env, input, work),
            Version::V10(session) => session.handle_bytes(now, env, input, work),
        }
    }

    forward! { &mut Self:
        fn handle_event(now: Instant, env: &Env<'_>, event: Event, work: &mut Work);
        fn handle_timeout(now: Instant, env: &Env<'_>, work: &mut Work);
        fn handle_disconnect(now: Instant, env: &Env<'_>, work: &mut Work);
        fn pump(now: Instant, env: &Env<'_>, work: &mut Work);
        fn outbox() -> &mut Outbox;
        fn trust(identity: Identity);
        fn note_paused_read(now: Instant);
        fn defers_end_of_input() -> bool;
        fn overdraw_rates_from(at: Instant);
        fn probe_client(now: Instant);
        fn discard_input(input: &[u8]);
        fn take_login() -> Option<Box<LoginRequest>>;
        fn take_reply_consumers() -> Option<Vec<(u16, u64)>>;
        fn take_counters() -> SessionCounters;
    }

    forward! { &Self:
        fn id() -> SessionId;
        fn info() -> SessionInfo;
        fn source() -> (LoginSource, Option<&Arc<str>>);
        fn vhost_name() -> &Arc<str>;
        fn realm() -> Option<&Arc<str>>;
        fn heartbeats() -> (&'static [u8], &'static [u8]);
        fn timeout() -> Option<Instant>;
        fn has_timed_work() -> bool;
        fn wants_read() -> bool;
        fn waits_for_rate() -> bool;
        fn silence_millis_max() -> u64;
        fn unconfirmed_batches() -> Vec<UnconfirmedBatch>;
        fn is_end_awaited(env: &Env<'_>) -> bool;
        fn last_published_queue() -> QueueId;
        fn delivery_window() -> Window;
        fn is_alarmed() -> bool;
        fn is_admitted() -> bool;
        fn is_leaving() -> bool;
        fn is_finished() -> bool;
        fn is_over() -> bool;
    }
}
