//! The gRPC service `Backup`. It calls [`Backups`] on threads that may block on file I/O.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::interchange::parse;

use super::access::who;
use super::convert;
use super::definitions::{Answers, imported, stopping};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::backup_server::Backup;
use warren_runtime::audit::{Event, describe};
use warren_runtime::backup::Backups;
use warren_runtime::broker::Broker;
use warren_runtime::exclusive_job::ExclusiveJob;
use warren_runtime::import::ImportOptions;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
    pub(super) backups: Arc<Backups>,
    /// Of all that reads definitions in.
    pub(super) imports: Arc<ExclusiveJob>,
}

#[tonic::async_trait]
impl Backup for Service {
    async fn create(
        &self,
        request: Request<proto::CreateRequest>,
    ) -> Result<Response<proto::CreateResponse>, Status> {
        let who = who(&request)?.to_string();
        describe(Event::new("backup", "create"));
        let held = self.backups.job().take("a backup", &who)?;
        let backups = Arc::clone(&self.backups);
        let made = tokio::task::spawn_blocking(move || {
            let _held = held;
            backups.create()
        });
        let made = made.await.map_err(stopping)??;
        describe(Event::new("backup", "create").name(&made.name));
        Ok(Response::new(proto::CreateResponse {
            backup: Some(convert::backup(made)),
        }))
    }

    async fn list(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListResponse>, Status> {
        who(&request)?;
        let backups = Arc::clone(&self.backups);
        let found = tokio::task::spawn_blocking(move || backups.list());
        let found = found.await.map_err(stopping)??;
        Ok(Response::new(proto::ListResponse {
            folder: self.backups.folder().display().to_string(),
            backups: found.into_iter().map(convert::backup).collect(),
        }))
    }

    async fn verify(
        &self,
        request: Request<proto::VerifyRequest>,
    ) -> Result<Response<proto::VerifyResponse>, Status> {
        let who = who(&request)?.to_string();
        let what = "a backup verification";
        let held = self.backups.job().take(what, &who)?;
        let backups = Arc::clone(&self.backups);
        let name = request.into_inner().name;
        let verified = tokio::task::spawn_blocking(move || {
            let _held = held;
            backups.verify(&name)
        });
        let (info, faults) = verified.await.map_err(stopping)??;
        Ok(Response::new(proto::VerifyResponse {
            backup: Some(convert::backup(info)),
            faults,
        }))
    }

    type RestoreStream = Answers<proto::ImportResponse>;

    async fn restore(
        &self,
        request: Request<proto::RestoreRequest>,
    ) -> Result<Response<Self::RestoreStream>, Status> {
        let who = who(&request)?;
        let held = self.imports.take("a restore", &who.to_string())?;
        let wanted = request.into_inner();
        let backups = Arc::clone(&self.backups);
        let name = wanted.name.clone();
        if !wanted.dry_run {
            describe(Event::new("backup", "restore").name(&name));
        }
        let read = tokio::task::spawn_blocking(move || {
            let file = backups.read(&name)?;
            parse(&file, None).map_err(|error| Status::data_loss(format!("{name}: {error}")))
        });
        let definitions = read.await.map_err(stopping)??;
        let (dry_run, prune) = (wanted.dry_run, wanted.prune);
        tracing::info!(backup = wanted.name, dry_run, prune, %who, "restore");
        let options = ImportOptions {
            dry_run,
            prune,
            resets: true,
            strict: false,
        };
        let broker = Arc::clone(&self.broker);
        Ok(Response::new(imported(
            who,
            broker,
            definitions,
            options,
            held,
        )))
    }
}
