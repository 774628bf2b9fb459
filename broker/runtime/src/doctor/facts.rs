//! What a node reports about its host and its settings. It contains no secrets.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use warren_broker_core::auth::password;
use warren_config::Config;

use crate::broker::Broker;
use crate::broker::backup_state::Status;
use crate::broker::events::now_millis;
use crate::lock::lock;
use crate::ports::Service;

/// A field that the host's operating system does not provide is `None`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Facts {
    pub(super) version: String,
    pub(super) is_production_build: bool,
    pub(super) now_ms: u64,
    /// Equal for nodes on the same machine.
    pub(super) machine: Option<String>,
    pub(super) zone: String,
    pub(super) file_system: Option<String>,
    pub(super) disk_free: u64,
    pub(super) syncs_log: bool,
    pub(super) open_files_limit: u64,
    pub(super) connections: u64,
    pub(super) memory: u64,
    pub(super) memory_watermark: u64,
    /// The addresses of listeners without TLS that other machines can reach.
    pub(super) plain_amqp: Vec<String>,
    pub(super) plain_http: Vec<String>,
    /// The earliest expiry of a listener's certificate, in seconds since 1970.
    pub(super) certificate_expiry: Option<i64>,
    pub(super) allows_any_origin: bool,
    pub(super) is_root: bool,
    pub(super) can_gain_privileges: bool,
    /// Keys and secret files that every account of the host can read.
    pub(super) public_secrets: Vec<String>,
    pub(super) has_wrong_default_pass: bool,
    pub(super) has_token_on_data_disk: bool,
    pub(super) has_daily_backups: bool,
    pub(super) has_daily_message_backups: bool,
    pub(super) has_backups_on_node: bool,
    pub(super) has_plain_s3_endpoint: bool,
    pub(super) backups: Status,
    pub(super) auth_problems: Vec<String>,
    pub(super) auth_risks: Vec<String>,
}

impl Facts {
    /// Blocks on the file system and on a password hash.
    pub(super) fn of(broker: &Broker) -> Self {
        let config = broker.config();
        let ports = broker.ports();
        let plain = |is_wanted: fn(Service) -> bool| {
            let ports = ports.iter().filter(|it| is_wanted(it.service));
            let plain = ports.filter(|it| it.tls.is_none()).map(|it| it.address);
            let public = plain.filter(|it| !it.ip().to_canonical().is_loopback());
            public.map(|it| it.to_string()).collect()
        };
        let certificates = ports.iter().filter_map(|it| it.tls.as_ref());
        let expiries = certificates.filter_map(|it| Some(it.loaded().expiry()?.timestamp()));
        let is_on_data_disk = |path: &Path| device(path) == device(&config.data_dir);
        let token_file = config.bootstrap_token_file.as_deref();
        let boot_id = || read("/proc/sys/kernel/random/boot_id");
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_production_build: cfg!(all(target_os = "linux", not(debug_assertions))),
            machine: config.kubernetes.node_name.clone().or_else(boot_id),
            zone: config.zone.clone(),
            file_system: file_system(&config.data_dir),
            disk_free: broker.disk_free(),
            syncs_log: config.storage.log_sync,
            open_files_limit: warren_platform::descriptor_limit(),
            connections: broker.sessions().count() as u64,
            memory: broker.memory_share(1, 0) as u64,
            memory_watermark: broker.limits().memory,
            plain_amqp: plain(Service::is_messaging),
            plain_http: plain(|it| it == Service::Http),
            certificate_expiry: expiries.min(),
            allows_any_origin: config.cors.origins.iter().any(|it| it == "*"),
            is_root: warren_platform::user_id() == 0,
            can_gain_privileges: read("/proc/self/status")
                .is_some_and(|it| it.contains("NoNewPrivs:\t0")),
            public_secrets: public_secrets(config),
            has_wrong_default_pass: has_wrong_default_pass(broker),
            has_token_on_data_disk: token_file.is_some_and(is_on_data_disk),
            has_daily_backups: config.backup.time.is_some(),
            has_daily_message_backups: config.backup.time.is_some() && config.backup.messages,
            has_backups_on_node: has_backups_on_node(config),
            has_plain_s3_endpoint: has_plain_s3_endpoint(config),
            backups: lock(&broker.backups.status).clone(),
            auth_problems: broker.backends().map(|it| it.outages()).unwrap_or_default(),
            auth_risks: [
                config.auth.risks(),
                broker.backends().map(|it| it.risks()).unwrap_or_default(),
            ]
            .concat(),
            now_ms: now_millis(),
        }
    }
}

fn read(path: &str) -> Option<String> {
    let bytes = std::fs::read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The real path of `path`, or of its nearest ancestor that exists.
fn existing(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|it| it.canonicalize().ok())
}

fn device(path: &Path) -> Option<u64> {
    Some(existing(path)?.metadata().ok()?.dev())
}

fn file_system(path: &Path) -> Option<String> {
    mounted_at(&read("/proc/self/mounts")?, &existing(path)?).map(str::to_owned)
}

/// The type of the file system that contains `path`. A later mount hides an earlier one.
fn mounted_at<'a>(mounts: &'a str, path: &Path) -> Option<&'a str> {
    let containing = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let point = fields.next()?.replace("\\040", " ");
        Some((point.len(), fields.next()?)).filter(|_| path.starts_with(&point))
    });
    containing.max_by_key(|it| it.0).map(|it| it.1)
}

pub(super) fn is_ephemeral(file_system: &str) -> bool {
    ["tmpfs", "ramfs", "overlay"].contains(&file_system)
}

/// Another persistent file system counts as off the node, because it may be a network volume.
fn has_backups_on_node(config: &Config) -> bool {
    let is_on_node = |folder: &PathBuf| {
        device(folder) == device(&config.data_dir)
            || file_system(folder).is_some_and(|it| is_ephemeral(&it))
    };
    config.backup.s3.location.is_none() && config.backup.folder.as_ref().is_none_or(is_on_node)
}

fn has_plain_s3_endpoint(config: &Config) -> bool {
    let mut variables = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"].into_iter();
    let variable = || variables.find_map(|it| std::env::var(it).ok().filter(|it| !it.is_empty()));
    let endpoint = config.backup.s3.endpoint.clone().or_else(variable);
    config.backup.s3.location.is_some() && endpoint.is_some_and(|it| it.starts_with("http:"))
}

fn public_secrets(config: &Config) -> Vec<String> {
    let own = ["tls/ca.key", "tls/node.key", "admin/key.pem"].map(|it| config.data_dir.join(it));
    let listeners = config.tls.all();
    let keys = listeners.map(|it| it.keyfile.as_ref().or(it.certfile.as_ref()));
    let tokens = [
        &config.join_token_file,
        &config.formation.secret_file,
        &config.bootstrap_token_file,
    ];
    let files = own.iter().chain(keys.into_iter().flatten());
    let files = files
        .chain(tokens.into_iter().flatten())
        .chain(config.sources.secret_files.values());
    let mut public = Vec::from_iter(files.filter(|it| is_public(it)));
    public.sort_unstable();
    public.dedup();
    public.iter().map(|it| it.display().to_string()).collect()
}

/// Whether other accounts can read the file, and can enter every directory above it.
fn is_public(file: &Path) -> bool {
    let allows = |path: &Path, bit: u32| path.metadata().is_ok_and(|it| it.mode() & bit != 0);
    file.canonicalize().is_ok_and(|file| {
        allows(&file, 0o004) && file.ancestors().skip(1).all(|it| allows(it, 0o001))
    })
}

fn has_wrong_default_pass(broker: &Broker) -> bool {
    let config = broker.config();
    let name = config.default_user.as_ref();
    let user = name.and_then(|name| broker.topology().user(name).cloned());
    user.zip(config.default_pass.as_ref())
        .is_some_and(|(user, it)| password::check(&user.row, it.as_bytes()).is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn innermost_and_latest_mount_gives_the_file_system() {
        let mounts = "overlay / overlay rw 0 0\n/dev/a /var/lib ext4 rw 0 0\n\
                      /dev/b /var/lib xfs rw 0 0\nh:/x /my\\040share nfs4 rw 0 0\n";
        for (path, expected) in [
            ("/var/lib/warren", "xfs"),
            ("/var/library", "overlay"),
            ("/my share/data", "nfs4"),
        ] {
            assert_eq!(mounted_at(mounts, Path::new(path)), Some(expected));
        }
    }
}
