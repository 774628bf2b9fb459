//! Routes for users and their passwords.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Serialize, Serializer};
use serde_json::json;
use warren_broker_core::auth::password;
use warren_broker_core::definitions::HashingAlgorithm;
use warren_broker_core::interchange::table_to_json;
use warren_broker_core::operations::users::{self, Secret};
use warren_broker_core::topology::{Topology, User};

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::Error;
use crate::fields::Fields;
use crate::guard;
use crate::list::{Row, list};
use crate::route::Needs::Administrator;
use crate::route::Schema::{Any, List, Map, Object, Optional, Text};
use crate::route::{Route, Schema};
use warren_runtime::audit::{self, Event};
use warren_runtime::broker::random_salt;

const USER: Schema = Object(
    "User",
    &[
        ("name", Text),
        ("password_hash", Text),
        ("hashing_algorithm", Text),
        ("tags", List(&Text)),
        ("limits", Map),
    ],
);
const SETTINGS: Schema = Object(
    "UserSettings",
    &[
        ("tags", Any),
        ("password", Optional(&Text)),
        ("password_hash", Optional(&Text)),
        ("hashing_algorithm", Optional(&Text)),
    ],
);
const NAMES: Schema = Object("UserNames", &[("users", List(&Text))]);
const HASH: Schema = Object("PasswordHash", &[("ok", Text)]);

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api/users", Administrator, "Lists all users", all).pages(&USER),
        Route::get("/api/users/without-permissions", Administrator,
            "Lists users that have no permissions in any vhost", without_permissions).lists(&USER),
        Route::post("/api/users/bulk-delete", Administrator, "Deletes several users", delete_many)
            .takes(&NAMES),
        Route::get("/api/users/{user}", Administrator, "Returns a user", one).gives(&USER),
        Route::put("/api/users/{user}", Administrator,
            "Creates or updates a user; omitting both password and hash clears the password", put)
            .takes(&SETTINGS),
        Route::put("/api/users/{user}/tags", Administrator,
            "Replaces a user's tags and keeps the password", set_tags)
            .takes(&Object("UserTags", &[("tags", List(&Text))])),
        Route::delete("/api/users/{user}", Administrator, "Deletes a user", delete),
        Route::get("/api/auth/hash_password/{password}", Administrator,
            "Returns a salted hash of the password", hash_password).gives(&HASH),
    ]
}

struct UserRow(Arc<User>);

impl Serialize for UserRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let User { name, row, .. } = &*self.0;
        let shown = json!({
            "name": &**name,
            "password_hash": password::to_base64(&row.password_hash),
            "hashing_algorithm": row.algorithm.name(),
            "tags": row.tags,
            "limits": table_to_json(&row.limits.to_table()),
        });
        shown.serialize(serializer)
    }
}

impl Row for UserRow {
    fn name(&self) -> &[u8] {
        self.0.name.as_bytes()
    }
}

/// Reading users is audited because the response contains password hashes.
fn read_event() -> Event {
    Event::new("user", "read")
}

async fn all(call: Call) -> Answer {
    audit::describe(read_event());
    let topology = call.topology();
    let rows = move || topology.users().cloned().map(UserRow).collect();
    list(&call, rows).await
}

async fn without_permissions(call: Call) -> Answer {
    audit::describe(read_event());
    let topology = call.topology();
    let rows = move || {
        let grants = topology.all_grants();
        let permitted = grants.filter(|(.., grants)| grants.permission().is_some());
        let permitted: BTreeSet<_> = permitted.map(|(user, ..)| user).collect();
        let others = topology.users().filter(|it| !permitted.contains(&it.name));
        others.cloned().map(UserRow).collect()
    };
    list(&call, rows).await
}

async fn one(call: Call) -> Answer {
    let user = call.user()?;
    audit::describe(read_event().name(&user.name));
    answer::object(&call, &UserRow(user))
}

async fn set_tags(call: Call) -> Answer {
    let (name, tags) = (call.text("user")?, call.fields().await?.tags("tags")?);
    let tags = tags.ok_or_else(|| Error::bad_request("tags_not_present"))?;
    call.change(|topology| users::set_tags(topology, name, &tags))
        .await?;
    answer::done()
}

async fn put(call: Call) -> Answer {
    let (name, fields) = (call.text("user")?, call.fields().await?);
    let tags = fields.tags("tags")?;
    let tags = tags.ok_or_else(|| Error::bad_request("tags_not_present"))?;
    let secret = secret(&call, &fields).await?;
    // The caller may have lost its rights while the password waited to be hashed.
    guard::confirm(&call).await?;
    let existed = call.user().is_ok();
    let change = |topology: &Topology| users::put(topology, name, &secret, &tags);
    call.change(change).await?;
    answer::stored(existed)
}

async fn secret(call: &Call, fields: &Fields) -> Result<Secret, Error> {
    match (fields.text("password")?, fields.text("password_hash")?) {
        (Some(_), Some(_)) => Err(Error::bad_request(
            "both_password_and_password_hash_are_provided",
        )),
        (None | Some(""), None) | (None, Some("")) => Ok(Secret::none()),
        (Some(password), None) => Ok(call.broker.hash_password(password.to_owned()).await?),
        (None, Some(hash)) => {
            let algorithm = fields.text("hashing_algorithm")?;
            let algorithm = algorithm.filter(|name| !name.is_empty());
            Ok(Secret::hashed(algorithm, hash)?)
        }
    }
}

async fn delete(call: Call) -> Answer {
    let user = call.user()?;
    let left = |topology: &Topology| users::delete(topology, &user.name);
    call.delete(left).await?;
    answer::done()
}

async fn delete_many(call: Call) -> Answer {
    let fields = call.fields().await?;
    fields.require(&["users"])?;
    for name in fields.texts("users")?.unwrap_or_default() {
        let left = |topology: &Topology| users::delete(topology, &name);
        call.delete(left).await?;
    }
    answer::done()
}

/// Always uses an algorithm that RabbitMQ supports, because such hashes are put into definitions
/// files.
async fn hash_password(call: Call) -> Answer {
    let algorithm = match call.topology().password_hashing() {
        HashingAlgorithm::Argon2id => HashingAlgorithm::default(),
        algorithm => algorithm,
    };
    let hash = password::hash_new(algorithm, random_salt(), call.bytes("password"));
    answer::object(&call, &json!({ "ok": password::to_base64(&hash) }))
}
