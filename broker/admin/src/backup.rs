//! The gRPC service `Backup`.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::access::who;
use super::convert;
use super::definitions::{Answers, imported};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::backup_server::Backup;
use warren_api::admin_v1::start_job_request::Job;
use warren_cluster_core::ids::NodeId;
use warren_runtime::audit::{Event, describe, pass_over};
use warren_runtime::backup::jobs::{self, RestoreOptions};
use warren_runtime::backup::{Backups, Selection, definitions_to_restore, links_to_restore, peers};
use warren_runtime::broker::Broker;
use warren_runtime::exclusive_job::ExclusiveJob;
use warren_runtime::import::ImportOptions;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
    pub(super) backups: Arc<Backups>,
    /// Shared with the `Definitions` service, so that only one import or restore runs at a time.
    pub(super) imports: Arc<ExclusiveJob>,
}

fn selection(wanted: Option<proto::BackupSelection>) -> Result<Selection, Status> {
    let wanted = wanted.unwrap_or_default();
    Ok(Selection::new(&wanted.vhost, &wanted.queue, &wanted.to)?)
}

fn job_request(wanted: Option<Job>) -> Result<jobs::Request, Status> {
    let missing = || Status::invalid_argument("missing required field `job`");
    Ok(match wanted.ok_or_else(missing)? {
        Job::Create(it) => jobs::Request::Create { full: it.full },
        Job::Verify(it) => jobs::Request::Verify {
            name: it.name,
            allow_unencrypted: it.allow_unencrypted,
        },
        Job::Restore(it) => jobs::Request::Restore {
            name: it.name,
            options: RestoreOptions {
                selection: selection(it.selection)?,
                dry_run: it.dry_run,
                assumes_definitions: it.assume_definitions,
                shift_time: it.shift_time,
                skip_corrupt: it.skip_corrupt,
                allow_duplicates: it.allow_duplicates,
                allow_unencrypted: it.allow_unencrypted,
            },
        },
    })
}

#[tonic::async_trait]
impl Backup for Service {
    async fn create(
        &self,
        request: Request<proto::CreateRequest>,
    ) -> Result<Response<proto::CreateResponse>, Status> {
        let who = who(&request)?.to_string();
        describe(Event::new("backup", "create"));
        let made = self.backups.create(&who).await?;
        describe(Event::new("backup", "create").name(&made.name));
        let me = (!self.backups.store().is_bucket()).then(|| self.broker.lane().node());
        Ok(Response::new(proto::CreateResponse {
            backup: Some(convert::backup(made, me.as_slice())),
        }))
    }

    async fn list(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListResponse>, Status> {
        who(&request)?;
        let catalog = peers::catalog(&self.backups).await?;
        let found = catalog.backups.into_iter();
        Ok(Response::new(proto::ListResponse {
            folder: self.backups.store().location(),
            backups: found
                .map(|(it, nodes)| convert::backup(it, &nodes))
                .collect(),
            missing_nodes: catalog.missing.keys().map(|it| it.0).collect(),
        }))
    }

    async fn verify(
        &self,
        request: Request<proto::VerifyRequest>,
    ) -> Result<Response<proto::VerifyResponse>, Status> {
        let who = who(&request)?.to_string();
        let wanted = request.into_inner();
        let backups = self.backups.allowing_unencrypted(wanted.allow_unencrypted);
        let (info, faults) = peers::verify(&backups, &wanted.name, &who).await?;
        Ok(Response::new(proto::VerifyResponse {
            notes: Vec::from_iter(info.warning.map(|it| it.describe(&info.name))),
            backup: Some(convert::backup(info, &[])),
            faults,
        }))
    }

    async fn start_job(
        &self,
        request: Request<proto::StartJobRequest>,
    ) -> Result<Response<proto::StartJobResponse>, Status> {
        let who = who(&request)?.to_string();
        let request = job_request(request.into_inner().job)?;
        request.audit_event().map_or_else(pass_over, describe);
        let job = Some(convert::job(
            peers::start(&self.backups, request, &who).await?,
        ));
        Ok(Response::new(proto::StartJobResponse { job }))
    }

    async fn list_jobs(
        &self,
        request: Request<proto::ListJobsRequest>,
    ) -> Result<Response<proto::ListJobsResponse>, Status> {
        who(&request)?;
        let jobs = match request.into_inner().node {
            Some(node) => peers::jobs_of(&self.backups, NodeId(node)).await?,
            None => peers::all_jobs(&self.backups).await,
        };
        let jobs = jobs.into_iter().map(convert::job).collect();
        Ok(Response::new(proto::ListJobsResponse { jobs }))
    }

    type RestoreStream = Answers<proto::ImportResponse>;

    async fn restore(
        &self,
        request: Request<proto::RestoreRequest>,
    ) -> Result<Response<Self::RestoreStream>, Status> {
        let who = who(&request)?;
        let held = self.imports.take("a restore", &who.to_string())?;
        let wanted = request.into_inner();
        let (name, selection) = (wanted.name, selection(wanted.selection)?);
        if !wanted.dry_run {
            describe(Event::new("backup", "restore").name(&name));
        }
        let (dry_run, prune) = (wanted.dry_run, wanted.prune);
        let options = ImportOptions {
            dry_run,
            prune,
            resets: true,
            strict: false,
            links: links_to_restore(wanted.without_links, wanted.links_only)?,
        };
        let backups = self.backups.allowing_unencrypted(wanted.allow_unencrypted);
        let definitions =
            definitions_to_restore(&backups, &name, &selection, options, wanted.resubscribe)
                .await?;
        tracing::info!(backup = name, dry_run, prune, %who, "restore");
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
