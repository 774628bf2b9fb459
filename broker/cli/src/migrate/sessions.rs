//! Imports the source's definitions without the MQTT sessions that have ended in this cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use anyhow::Result;
use serde_json::Value;
use warren_api::admin_v1 as proto;

use super::copies::{CopiedSession, Copies};
use super::local::Direction;
use super::queues::Key;
use super::subscriptions::{client_of, sessions_in_file};
use super::{Migration, file};
use crate::definitions;

/// The `x-expires` of each client's session in seconds.
fn expiries(file: &Value) -> BTreeMap<Key, Option<u64>> {
    let queues = file["queues"].as_array().into_iter().flatten();
    let expiries = queues.filter_map(|it| {
        let millis = it["arguments"]["x-expires"].as_u64();
        let client = client_of(&file::key(it, "name"))?;
        Some((client, millis.map(|it| it.div_ceil(1000))))
    });
    expiries.collect()
}

impl Migration {
    /// Imports the file, and remembers the sessions that it has copied.
    pub(super) async fn import_file(
        &self,
        mut file: Value,
        options: proto::ImportOptions,
        recreates_sessions: bool,
    ) -> Result<i32> {
        let is_dry_run = options.dry_run;
        let import = async |file: &Value| {
            let file = Box::new(std::io::Cursor::new(file.to_string()));
            definitions::import_from(&self.target, file, options).await
        };
        let expiries = expiries(&file);
        if expiries.is_empty() {
            return import(&file).await;
        }
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let (queues, mut copies) = (self.local.queues().await?, Copies::load(&self.local).await?);
        copies.follow_stores(&queues);
        let present = BTreeSet::from_iter(queues.keys().filter_map(client_of));
        drop(queues);
        // A shovel keeps the queue at the source from expiring.
        let shovels = self.local.shovels(Direction::In).await?;
        for client in shovels.keys().filter_map(client_of) {
            if let Some((copy, expiry)) = copies.get(&client).zip(expiries.get(&client)) {
                copies.insert(&client, CopiedSession::new(now, *expiry, copy.filters));
            }
        }
        let has_ended = |client: &Key| {
            !present.contains(client)
                && copies.get(client).is_some_and(|it| it.may_be_outdated(now))
        };
        let ended = expiries
            .keys()
            .filter(|it| !recreates_sessions && has_ended(it));
        let ended = BTreeSet::from_iter(ended);
        if let Some((vhost, client)) = ended.first() {
            file::remove_clients(&mut file, |it| {
                client_of(it).is_some_and(|it| ended.contains(&it))
            });
            self.say(&format!(
                "note: skipped {} MQTT sessions that have ended or expired in this cluster since \
                 they were copied, such as that of client '{client}' in vhost '{vhost}'; to copy \
                 them again, pass --recreate-sessions",
                ended.len()
            ));
        }
        let code = import(&file).await?;
        if is_dry_run {
            return Ok(code);
        }
        let mut sessions = sessions_in_file(&file);
        self.read_local_subscriptions(&mut sessions).await?;
        for (client, session) in &sessions {
            let is_new = !present.contains(client);
            let filters = match session.common_filters() {
                // The client has connected since the import, and has changed its session.
                None if is_new && code == 0 => Some(session.source_filters()),
                None if is_new => continue,
                None => copies.get(client).and_then(|it| it.filters),
                common => common,
            };
            let expiry = expiries.get(client).copied().flatten();
            copies.insert(client, CopiedSession::new(now, expiry, filters));
        }
        copies.forget_expired(now);
        copies.follow_stores(&self.local.queues().await?);
        copies.save(&self.local).await.map(|()| code)
    }
}
