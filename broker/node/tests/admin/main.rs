//! Integration tests of the admin API against a whole node.

mod access;
mod admins;
mod audit;
mod backups;
mod cluster;
mod cluster_mismatch;
mod connection_statistics;
mod connection_threads;
mod console;
mod definition_files;
mod events;
mod http_client;
mod http_input;
mod limits;
mod matrix;
mod messages;
mod monitoring;
mod nodes;
mod policies;
mod protocols;
mod revoked;
mod transfers;
mod users;
mod vhosts;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use bytes::Bytes;
use tonic::codegen::tokio_stream;
use tonic::transport::Channel;
use tonic::{Request, Status};
use warren_broker_core::definitions::RowStore;
use warren_cluster::cluster::Cluster;
use warren_cluster::grpc::{ConnectError, connect};
use warren_cluster::tls::{Dial, Files, admin_client};
use warren_cluster_core::ids::Time;
use warren_cluster_core::rows::Version;

use warren_admin::routes;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::definitions_client::DefinitionsClient;
use warren_api::admin_v1::import_response::Part;
use warren_api::admin_v1::{export_response, import_request};
use warren_config::Config;
use warren_runtime::backup::Backups;
use warren_runtime::broker::Broker;
use warren_runtime::definitions;
use warren_runtime::metrics::Registry;

/// The timeout of every wait in a test.
const WITHIN: Duration = Duration::from_secs(20);
/// A definitions file that RabbitMQ exported.
const FIXTURE: &[u8] =
    include_bytes!("../../../model/src/interchange/testdata/rabbitmq-3.10-cluster.json");

/// A node in this process, with its own temporary directory.
struct Node {
    broker: Arc<Broker>,
    backups: Arc<Backups>,
    cluster: Arc<Cluster>,
    folder: PathBuf,
}

impl Node {
    async fn start(change: impl FnOnce(&mut Config)) -> Self {
        Self::with_backups(change, Backups::of).await
    }

    async fn with_backups(
        change: impl FnOnce(&mut Config),
        backups: fn(&Arc<Broker>) -> Backups,
    ) -> Self {
        let name = format!("warren-admin-{:x}", warren_runtime::broker::random());
        let folder = std::env::temp_dir().join(name);
        let any: SocketAddr = "127.0.0.1:0".parse().expect("an address");
        let mut config = Config {
            data_dir: folder.join("data"),
            cluster: any,
            shards: 4,
            ..Config::default()
        };
        config.storage.segment_bytes = 4 << 20;
        config.backup.time = None;
        change(&mut config);
        let listener = warren::node::cluster::prepare(&config, now(), 64).await;
        let listener = listener.expect("a port, and a place in the cluster");
        let ports = warren_runtime::ports::Port::configured(&config).expect("the usual ones");
        let broker = Arc::new(Broker::new(config, Registry::default(), ports));
        definitions::open(&broker).expect("opens");
        let backups = Arc::new(backups(&broker));
        let routes = routes(&broker, &backups).expect("serves");
        let cluster = warren::node::cluster::start(&broker, listener, any, any, routes).await;
        let cluster = cluster.expect("founds");
        let first = definitions::first_definitions(&broker).await;
        first.expect("stores");
        Self {
            broker,
            backups,
            cluster,
            folder,
        }
    }

    fn data(&self) -> &Path {
        &self.broker.config().data_dir
    }

    fn files(&self) -> Files {
        Files::new(self.data())
    }

    async fn channel(&self, dial: &Dial) -> Result<Channel, ConnectError> {
        connect(&[self.cluster.address().to_string()], dial, WITHIN).await
    }

    /// Connects with the administrator certificate that the node created.
    async fn admin(&self) -> Channel {
        let keys = self.files().admin().expect("reads").expect("is there");
        let dial = admin_client(&keys).expect("a client");
        self.channel(&dial).await.expect("connects")
    }

    async fn definitions(&self) -> DefinitionsClient<Channel> {
        DefinitionsClient::new(self.admin().await)
    }

    /// The version of the replicated definitions, which every write increases.
    fn version(&self) -> Version {
        self.broker.topology().version(RowStore::Replicated)
    }

    async fn stop(self) {
        // Stop the lane before the cluster, because its pending work may need the other nodes.
        let lane = self.broker.lane().clone();
        let stopped = tokio::task::spawn_blocking(move || lane.stop(WITHIN));
        assert!(stopped.await.expect("does not panic"));
        self.cluster.stop().await;
        self.remove().await;
    }

    async fn remove(self) {
        self.broker.audit().close().await;
        // A stopped lane still cleans up its log, and would end the process if its files were gone.
        let lane = self.broker.lane().clone();
        let ended = tokio::task::spawn_blocking(move || lane.end());
        ended.await.expect("does not panic");
        // Copies of audit records may still be in flight.
        let is_gone = async || std::fs::remove_dir_all(&self.folder).is_ok();
        nodes::eventually("the folder is removed", is_gone).await;
    }

    async fn export(&self, vhost: &str) -> Vec<u8> {
        let request = proto::ExportRequest {
            vhost: vhost.to_owned(),
            internal_exchanges: false,
        };
        let answer = self.definitions().await.export(request).await;
        let mut stream = answer.expect("answers").into_inner();
        let mut file = Vec::new();
        loop {
            let message = stream.message().await.expect("goes on").expect("ends well");
            match message.part.expect("is something") {
                export_response::Part::Chunk(piece) => file.extend_from_slice(&piece),
                export_response::Part::Done(_) => return file,
            }
        }
    }

    async fn import(&self, file: &[u8], options: proto::ImportOptions) -> Result<Imported, Status> {
        let request = tokio_stream::iter(import_messages(file, options));
        let answer = self.definitions().await.import(request).await?;
        imported(answer.into_inner()).await
    }
}

fn now() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    Time(since.expect("after 1970").as_millis() as u64)
}

/// The response to an import or a restore.
struct Imported {
    entries: Vec<proto::Entry>,
    progress: Vec<proto::Progress>,
    result: proto::ImportResult,
}

async fn imported(mut stream: tonic::Streaming<proto::ImportResponse>) -> Result<Imported, Status> {
    let (mut entries, mut progress) = (Vec::new(), Vec::new());
    loop {
        let message = stream.message().await?.expect("a result comes first");
        match message.part.expect("is something") {
            Part::Entries(some) => entries.extend(some.entries),
            Part::Progress(step) => progress.push(step),
            Part::Result(result) => {
                return Ok(Imported {
                    entries,
                    progress,
                    result,
                });
            }
        }
    }
}

fn import_messages(file: &[u8], options: proto::ImportOptions) -> Vec<proto::ImportRequest> {
    let chunk = |piece: &[u8]| import_request::Part::Chunk(Bytes::copy_from_slice(piece));
    let first = import_request::Part::Options(options);
    [first]
        .into_iter()
        .chain(file.chunks(1000).map(chunk))
        .map(|part| proto::ImportRequest { part: Some(part) })
        .collect()
}

/// A request with a user's credentials.
fn from_user<T>(message: T, user: &str, password: &str) -> Request<T> {
    let pair = format!("{user}:{password}");
    let encoded = base64::engine::general_purpose::STANDARD.encode(pair);
    let value = format!("Basic {encoded}").parse().expect("is ASCII");
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", value);
    request
}
