//! `load_definitions`: files that each start imports before it serves clients.
//!
//! Always holds: one that cannot be read stops the start before anything is written.

use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use tokio::sync::mpsc;
use warren_broker_core::interchange::plan::Action;
use warren_broker_core::interchange::{Definitions, parse};

use crate::admin::import::{ImportOptions, Step, import};
use crate::broker::Broker;
use crate::config::{Config, rabbitmq};

const OPTIONS: ImportOptions = ImportOptions {
    dry_run: false,
    prune: false,
    resets: false,
    strict: false,
};

pub(crate) struct Preload(Vec<(PathBuf, Definitions)>);

impl Preload {
    pub(crate) fn read(config: &Config) -> anyhow::Result<Self> {
        let Some(path) = &config.load_definitions else {
            return Ok(Self(Vec::new()));
        };
        let paths = rabbitmq::files(path, "json")?;
        // What Docker mounts in place of a file that is not there.
        let is_hollow = paths.is_empty() && path.extension().is_some_and(|it| it == "json");
        anyhow::ensure!(
            !is_hollow,
            "load_definitions: {} is an empty folder",
            path.display()
        );
        let files = paths.into_iter().map(|path| {
            let place = || format!("load_definitions: {}", path.display());
            let definitions =
                parse(&std::fs::read(&path).with_context(place)?, None).with_context(place)?;
            Ok((path, definitions))
        });
        files.collect::<anyhow::Result<_>>().map(Self)
    }

    /// Whether they say who the users are: then there is no default one.
    pub(super) fn has_users(&self) -> bool {
        self.0.iter().any(|(_, it)| {
            !it.users.is_empty()
                || it
                    .unread
                    .contains(&warren_broker_core::interchange::Section::Users)
        })
    }

    pub(super) async fn import(self, broker: &Arc<Broker>) -> anyhow::Result<()> {
        for (path, definitions) in self.0 {
            let (listener, steps) = mpsc::channel(1);
            let importing = async move {
                import(
                    ready(Ok(())),
                    broker,
                    Arc::new(definitions),
                    OPTIONS,
                    &listener,
                )
                .await
            };
            let (outcome, ()) = tokio::join!(importing, warn_of_omissions(steps));
            let file = path.display();
            let outcome = outcome.with_context(|| format!("load_definitions: {file}"))?;
            for note in outcome
                .blocked
                .iter()
                .map(|it| &it.cause)
                .chain(&outcome.notes)
            {
                tracing::warn!(%file, ?note, "load_definitions");
            }
            let (created, changed) = (outcome.created, outcome.changed);
            tracing::info!(%file, created, changed, "definitions loaded");
        }
        Ok(())
    }
}

async fn warn_of_omissions(mut steps: mpsc::Receiver<Step>) {
    while let Some(step) = steps.recv().await {
        let Step::Entries(entries) = step else {
            continue;
        };
        for entry in entries {
            if matches!(entry.action, Action::Conflict | Action::Unsupported) {
                let (name, vhost, cause) = (entry.name, entry.vhost.as_deref(), entry.cause);
                tracing::warn!(kind = ?entry.kind, name, vhost, cause, "not loaded");
            }
        }
    }
}
