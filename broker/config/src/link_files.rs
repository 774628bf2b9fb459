//! Decides which certificate and key files the URI of a shovel or an upstream may name.
//!
//! A link logs in to another broker with these files, and any policymaker can define a link.
//!
//! Invariants:
//! - No such URI can name the cluster's keys in the data directory.
//! - Without `certificate_dirs`, it also cannot name any other file of the data directory, or the
//!   key of a listener. Links and hard links to these files do not change that.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use warren_broker_model::definitions::links::TlsFiles;
use warren_broker_model::interchange::{Definitions, Notes};

use super::{Config, text};

const SETTING: &str = "warren.amqp_client.certificate_dirs";
const FILE_BYTES_MAX: usize = 4 << 20;
/// The parts of the data directory that have the node's key, the CA's and an administrator's.
const CLUSTER_KEY_DIRS: [&str; 2] = ["tls", "admin"];
const OWN_DIR: &str = "/etc/warren/links";
/// Where RabbitMQ's packages, images and operator keep certificates.
const RABBITMQ_DIRS: [&str; 6] = [
    "/etc/rabbitmq",
    "/etc/rabbitmq-tls",
    "/etc/ssl",
    "/etc/pki",
    "/run/secrets",
    "/certs",
];

impl Config {
    /// The TLS options of a link: those of its URI, completed by `amqp_client.ssl_options`. This
    /// waits for the disk.
    ///
    /// # Errors
    /// The URI names a file that it may not use.
    pub fn link_tls(&self, uri: &TlsFiles) -> Result<TlsFiles, String> {
        if !uri.is_static {
            let ca = uri.cacertfile.iter().map(|it| (it, false));
            let identity = uri.certfile.iter().chain(&uri.keyfile).map(|it| (it, true));
            for (path, is_identity) in ca.chain(identity) {
                let checked = self.check_link_file(Path::new(path), is_identity);
                checked.map_err(|cause| format!("{path} {cause}"))?;
            }
        }
        let (uri, shared) = (uri.clone(), self.amqp_client.ssl_options.clone());
        // The shared key must not replace the key in a URI's combined file.
        let has_key = uri.certfile.as_ref().is_some_and(|path| {
            text::read(Path::new(path), FILE_BYTES_MAX).is_ok_and(|it| it.contains("PRIVATE KEY"))
        });
        Ok(TlsFiles {
            cacertfile: uri.cacertfile.or(shared.cacertfile),
            certfile: uri.certfile.or(shared.certfile),
            keyfile: uri.keyfile.or_else(|| shared.keyfile.filter(|_| !has_key)),
            password: uri.password.or(shared.password),
            server_name: uri.server_name.or(shared.server_name),
            verifies: uri.verifies.or(shared.verifies),
            is_static: uri.is_static,
        })
    }

    /// A note for each link of a definitions file that this node's settings keep from connecting.
    pub fn link_notes(&self, definitions: &Definitions) -> Notes {
        let mut notes = Notes::default();
        for (vhost, contents) in &definitions.contents {
            for ((component, name), row) in &contents.link_parameters {
                let uris = component.check(row).unwrap_or_default();
                let mut addresses = uris.iter().filter_map(|it| it.address.as_ref());
                let cause = addresses.find_map(|it| match self.amqp_client.allows(&it.host) {
                    true => self.link_tls(it.tls.as_ref()?).err(),
                    false => Some(format!(
                        "{} is not in warren.amqp_client.allowed_hosts",
                        it.host
                    )),
                });
                if let Some(cause) = cause {
                    let component = component.name();
                    notes.push(format!(
                        "{component} '{name}' in vhost '{vhost}' cannot connect: {cause}"
                    ));
                }
            }
        }
        notes
    }

    /// The error completes a sentence that begins with the path.
    fn check_link_file(&self, path: &Path, is_identity: bool) -> Result<(), String> {
        match &self.amqp_client.certificate_dirs {
            Some(dirs) if is_below(path, dirs) => {}
            Some(_) => return Err(format!("is not in {SETTING}")),
            None => self.check_by_default(path, is_identity)?,
        }
        let cluster_keys = CLUSTER_KEY_DIRS.map(|it| self.data_dir.join(it));
        let files = cluster_keys.iter().flat_map(|it| it.read_dir()).flatten();
        if files.flatten().any(|it| is_same_file(path, &it.path())) {
            return Err("belongs to the cluster's own certificates, which no link may use".into());
        }
        // Opening a pipe would block a thread for ever.
        match path.metadata() {
            Ok(found) if !found.is_file() => Err("is not a regular file".to_owned()),
            _ => Ok(()),
        }
    }

    fn check_by_default(&self, path: &Path, is_identity: bool) -> Result<(), String> {
        let refused = |cause| {
            Err(format!(
                "{cause}; to allow it, list its directory in {SETTING}"
            ))
        };
        let shared = &self.amqp_client.ssl_options;
        let mut offered = shared.certfile.iter().chain(&shared.keyfile);
        if offered.any(|it| Path::new(it) == path) {
            return Ok(());
        }
        // A CA's certificate is public, so it may be anywhere else.
        let absolute = std::path::absolute(path).unwrap_or_default();
        if is_identity && !is_below(&absolute, &self.default_certificate_dirs()) {
            return refused("is not in a default directory for client certificates");
        }
        let real = path.canonicalize().unwrap_or(absolute);
        if self
            .data_dir
            .canonicalize()
            .is_ok_and(|it| real.starts_with(it))
        {
            return refused("is in the node's data directory");
        }
        let listeners = self.tls.all().into_iter();
        let mut keys = listeners.filter_map(|it| it.keyfile.as_ref().or(it.certfile.as_ref()));
        match is_identity && keys.any(|it| is_same_file(path, it)) {
            true => refused("has the key of one of this node's listeners"),
            false => Ok(()),
        }
    }

    fn default_certificate_dirs(&self) -> Vec<PathBuf> {
        let mut dirs = vec![PathBuf::from(OWN_DIR)];
        if !self.is_drop_in {
            return dirs;
        }
        let (client, server) = (&self.amqp_client.ssl_options, &self.tls.amqp);
        let of_client = [&client.cacertfile, &client.certfile].into_iter().flatten();
        let of_server = [&server.cacertfile, &server.certfile].into_iter().flatten();
        let files = of_server.chain(&self.amqp_client.configuration_files);
        let files = files.map(PathBuf::as_path).chain(of_client.map(Path::new));
        let parent = |file: &Path| Some(std::path::absolute(file).ok()?.parent()?.to_owned());
        // A file in the root directory must not open the whole machine.
        dirs.extend(files.filter_map(parent).filter(|it| it.parent().is_some()));
        dirs.extend(RABBITMQ_DIRS.map(PathBuf::from));
        dirs
    }
}

/// Compares the names only. A symbolic link in one of `dirs` is the operator's choice.
fn is_below(path: &Path, dirs: &[PathBuf]) -> bool {
    let is_plain = path.components().all(|it| it != Component::ParentDir);
    is_plain && dirs.iter().any(|it| path.starts_with(it))
}

fn is_same_file(left: &Path, right: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    id(left).is_some_and(|it| Some(it) == id(right))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A drop-in node whose configuration, certificates and data are in one temporary directory.
    struct Site(PathBuf, Config);

    impl Site {
        fn new(test: &str) -> Self {
            let name = format!("warren-link-files-{test}-{}", std::process::id());
            let root = std::env::temp_dir().join(name);
            fs::create_dir_all(root.join("etc/data/tls")).expect("creates");
            let files = "elsewhere.pem etc/client.pem etc/server.key etc/data/own.pem \
                         etc/data/tls/node.key";
            for file in files.split(' ') {
                fs::write(root.join(file), "").expect("writes");
            }
            let path = |name: &str| root.join("etc").join(name);
            std::os::unix::fs::symlink(path("data"), path("soft")).expect("links");
            fs::hard_link(path("server.key"), path("hard.key")).expect("links");
            let mut config = Config {
                is_drop_in: true,
                data_dir: path("data"),
                ..Config::default()
            };
            config.tls.http.keyfile = Some(path("server.key"));
            config.amqp_client.configuration_files = vec![path("rabbitmq.conf")];
            Self(root, config)
        }

        fn path(&self, name: &str) -> String {
            self.0.join(name).display().to_string()
        }

        /// Whether a URI may name the file as its CA, and as its key.
        fn allows(&self, name: &str) -> [bool; 2] {
            let (mut ca, mut key) = (TlsFiles::default(), TlsFiles::default());
            (ca.cacertfile, key.keyfile) = (Some(self.path(name)), Some(self.path(name)));
            [ca, key].map(|it| self.1.link_tls(&it).is_ok())
        }
    }

    impl Drop for Site {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    #[test]
    fn key_of_a_websocket_listener_is_refused() {
        let mut site = Site::new("websocket");
        site.1.tls.web_mqtt.keyfile = site.1.tls.http.keyfile.take();
        assert_eq!(site.allows("etc/server.key"), [true, false]);
    }

    #[test]
    fn default_allows_files_next_to_the_configuration_but_no_key_or_data_of_the_node() {
        let mut site = Site::new("default");
        for (name, expected) in [
            ("etc/client.pem", [true, true]),
            ("elsewhere.pem", [true, false]),
            ("etc/../elsewhere.pem", [true, false]),
            ("etc/server.key", [true, false]),
            ("etc/hard.key", [true, false]),
            ("etc/data/own.pem", [false, false]),
            ("etc/soft/own.pem", [false, false]),
            ("etc/data/tls/node.key", [false, false]),
            ("etc", [false, false]),
        ] {
            assert_eq!(site.allows(name), expected, "{name}");
        }
        site.1.is_drop_in = false;
        assert_eq!(site.allows("etc/client.pem"), [true, false]);
    }

    #[test]
    fn listed_directory_replaces_the_default_but_never_opens_the_clusters_keys() {
        let mut site = Site::new("listed");
        site.1.set(SETTING, &site.path("etc")).expect("is valid");
        for (name, expected) in [
            ("etc/server.key", true),
            ("etc/data/own.pem", true),
            ("etc/soft/tls/node.key", false),
            ("elsewhere.pem", false),
        ] {
            assert_eq!(site.allows(name), [expected; 2], "{name}");
        }
        site.1.set(SETTING, "none").expect("is valid");
        assert_eq!(site.allows("etc/client.pem"), [false; 2]);
    }

    #[test]
    fn options_of_a_uri_override_the_shared_ones() {
        let mut site = Site::new("shared");
        for (key, value) in [
            ("cacertfile", "ca"),
            ("keyfile", "key"),
            ("verify", "verify_none"),
        ] {
            let key = format!("amqp_client.ssl_options.{key}");
            site.1.set(&key, value).expect("is valid");
        }
        let uri = TlsFiles {
            certfile: Some(site.path("etc/client.pem")),
            verifies: Some(true),
            ..TlsFiles::default()
        };
        let used = site.1.link_tls(&uri).expect("is allowed");
        assert_eq!(
            (used.cacertfile.as_deref(), used.verifies),
            (Some("ca"), Some(true))
        );
        assert_eq!(used.keyfile.as_deref(), Some("key"));
        fs::write(site.path("etc/client.pem"), "BEGIN PRIVATE KEY").expect("writes");
        assert_eq!(site.1.link_tls(&uri).expect("is allowed").keyfile, None);
    }

    #[test]
    fn link_of_a_file_that_cannot_connect_causes_a_note_with_the_setting() {
        let file = br#"{"parameters": [{"vhost": "/", "component": "federation-upstream",
            "name": "up", "value": {"uri": ["amqp://a", "amqps://b?certfile=/home/ann.pem"]}}]}"#;
        let definitions = warren_broker_model::interchange::parse(file, None).expect("is valid");
        let notes = Config::default().link_notes(&definitions).lines();
        assert!(
            notes[0].contains("'up'") && notes[0].contains(SETTING),
            "{notes:?}"
        );
    }
}
