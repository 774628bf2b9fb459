//! Routes that mute problems. A policymaker can mute those of a vhost, and an administrator all.

use warren_broker_core::auth::identity::Privilege;
use warren_broker_core::definitions;
use warren_broker_core::operations::mutes;
use warren_broker_core::topology::Topology;
use warren_runtime::broker::health::MuteRequest;

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::described::{Described, described};
use crate::error::Error;
use crate::route::Needs::{Administrator, Management, Policymaker};
use crate::route::Route;
use crate::route::Schema::{self, Integer, Object, Optional, Text};

const NEW_MUTE: Schema = Object(
    "NewMute",
    &[
        ("kind", Text),
        ("name", Optional(&Text)),
        ("name_pattern", Optional(&Text)),
        ("reason", Optional(&Text)),
        ("seconds", Optional(&Integer)),
    ],
);

described! {
    pub(super) struct Mute {
        id: String,
        kind: String,
        vhost: Option<String>,
        name: Option<String>,
        name_pattern: Option<String>,
        reason: String,
        user: String,
        created_ms: u64,
        expires_ms: Option<u64>,
    }
}

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/mutes", Management, "The mutes of problems", list)
            .gives(&Vec::<Mute>::SCHEMA).without_leader(),
        Route::post("/api/mutes", Administrator,
            "Mutes a kind of problem in all vhosts, or on nodes", create)
            .takes(&NEW_MUTE).gives(&Mute::SCHEMA),
        Route::delete("/api/mutes/{id}", Administrator, "Deletes a mute", delete),
        Route::post("/api/vhosts/{vhost}/mutes", Policymaker,
            "Mutes a kind of problem in a vhost", create)
            .takes(&NEW_MUTE).gives(&Mute::SCHEMA),
        Route::delete("/api/vhosts/{vhost}/mutes/{id}", Policymaker,
            "Deletes a mute of a vhost", delete),
    ]
}

impl Mute {
    pub(super) fn of(mute: &definitions::Mute) -> Self {
        Self {
            id: mute.id(),
            kind: mute.kind.clone(),
            vhost: mute.vhost.clone(),
            name: mute.exact_name().map(str::to_owned),
            name_pattern: mute.name_pattern().map(str::to_owned),
            reason: mute.reason.clone(),
            user: mute.user.clone(),
            created_ms: mute.created_ms,
            expires_ms: mute.expires_ms,
        }
    }

    /// The author and the reason of a mute for all vhosts can name the objects of other tenants.
    pub(super) fn seen_by(mute: &definitions::Mute, monitors: bool) -> Self {
        let mut shown = Self::of(mute);
        if !monitors && mute.vhost.is_none() {
            shown.user.clear();
            shown.reason.clear();
        }
        shown
    }
}

async fn list(call: Call) -> Answer {
    let (topology, now_ms) = (call.topology(), call.now().0);
    let is_visible = |mute: &definitions::Mute| match &mute.vhost {
        Some(vhost) => call.caller.may_see(&topology, vhost),
        None => call.caller.may(Privilege::Monitoring),
    };
    let all = topology.mutes().map(|it| &**it.1);
    let shown = all.filter(|it| !it.has_expired(now_ms) && is_visible(it));
    answer::object(&call, &Vec::from_iter(shown.map(Mute::of)))
}

/// The path's vhost, if the route has one.
fn vhost_of(call: &Call) -> Result<Option<&str>, Error> {
    let vhost = call.segment("vhost").map(|_| call.text("vhost"));
    vhost.transpose()
}

async fn create(call: Call) -> Answer {
    let fields = call.fields().await?;
    if fields.get("vhost").is_some() {
        // Ignoring it would mute more than the caller wants.
        return Err(Error::bad_request(
            "the vhost belongs in the path: /api/vhosts/{vhost}/mutes",
        ));
    }
    let [kind] = fields.required_texts(["kind"])?;
    let seconds = fields.integer("seconds")?;
    let request = MuteRequest {
        kind,
        vhost: vhost_of(&call)?.map(str::to_owned),
        name: fields.text("name")?.map(str::to_owned),
        name_pattern: fields.text("name_pattern")?.map(str::to_owned),
        reason: fields.text("reason")?.unwrap_or_default().to_owned(),
        // The request refuses 0, and thereby a negative number.
        seconds: seconds.map(|it| u64::try_from(it).unwrap_or(0)),
    };
    let mute = request.into_mute(call.caller.name(), call.now().0)?;
    let change = |topology: &Topology| mutes::set(topology, &mute);
    call.change(change).await?;
    answer::object(&call, &Mute::of(&mute))
}

async fn delete(call: Call) -> Answer {
    let (id, vhost) = (call.text("id")?, vhost_of(&call)?);
    let change = |topology: &Topology| mutes::clear(topology, id, vhost);
    call.change(change).await?;
    answer::done()
}
