//! Keys and certificates on disk: `DATA/tls` for the node, `DATA/admin` for its administrators.
//!
//! Invariants:
//! - Files are written atomically and are readable only by their owner ([`files`]).
//! - `node.pem` is written last and marks the node as a cluster member. Until then the node keeps
//!   the key of its join request.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use warren_cluster_core::ids::{NodeId, Time};
use warren_cluster_core::rows::Version;

use super::authority::Validity;
use super::verify::{explain_tls, node_signed_by};
use super::{Authority, ClusterId, Error, Fingerprint, Key, Name, NameFault, SignRequest, name_of};
use crate::files;

/// Bytes that a certificate or a key on disk can have; ours have about one thousand.
const FILE_BYTES_LIMIT: u64 = 64 << 10;
/// The key of a proposed CA is staged as `next-ca-VERSION-FINGERPRINT.key`. `VERSION` is that of
/// the row that the rotation replaces. Earlier releases used `next-ca.key`.
const STAGED: &str = "next-ca";

/// What to do about a file of `DATA/tls` that cannot be used.
const NODE_REMEDY: &str = "restore the file from a backup, or start the node without it: the node \
                           then recreates the file or prints further instructions";
/// And about one of an administrator's.
const ADMIN_REMEDY: &str = "delete its directory; a node recreates its own certificate at the next \
                            start, and `warren admin add` creates a personal one";
/// And about a copy of the authority's certificate.
const COPY_REMEDY: &str = "replace the file with the output of `warren cluster authority`";

/// What makes a node a member of its cluster.
#[derive(Debug)]
pub struct NodeKeys {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub authority: CertificateDer<'static>,
    pub certificate: CertificateDer<'static>,
    pub key: Key,
}

impl NodeKeys {
    /// From a node's certificate, which says whose it is.
    ///
    /// # Errors
    /// When it is not a node's, or not for this key.
    pub fn new(
        authority: CertificateDer<'static>,
        certificate: CertificateDer<'static>,
        key: Key,
    ) -> Result<Self, Error> {
        let Name::Node { node, cluster } = name_of(&certificate)? else {
            return Err(NameFault::NotANode.into());
        };
        if !key.is_of(&certificate) {
            return Err(Error::Certificate {
                action: "use the node's certificate",
                cause: "it does not match the node's key".to_owned(),
            });
        }
        Ok(Self {
            cluster,
            node,
            authority,
            certificate,
            key,
        })
    }

    /// Whether the authority signed the certificate for a node of `cluster`, and it counts now.
    pub(crate) fn check(&self, cluster: ClusterId) -> Result<(), String> {
        node_signed_by(&self.authority, cluster, &self.certificate)
            .map(drop)
            .map_err(|error| explain_tls(&error))
    }

    /// Until when the certificate counts.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn valid_until(&self) -> Result<Time, Error> {
        Validity::of(&self.certificate).map(|it| it.until)
    }
}

/// What lets a client in as an administrator.
#[derive(Debug)]
pub struct AdminKeys {
    pub cluster: ClusterId,
    pub authority: CertificateDer<'static>,
    pub certificate: CertificateDer<'static>,
    pub key: Key,
}

/// The files of one data folder.
#[derive(Clone, Debug)]
pub struct Files {
    tls: PathBuf,
    admin: PathBuf,
}

impl Files {
    /// Of the data folder `data`; nothing is made yet.
    #[must_use]
    pub fn new(data: &Path) -> Self {
        Self {
            tls: data.join("tls"),
            admin: data.join("admin"),
        }
    }

    /// The node's membership; none in a folder that has not joined a cluster.
    ///
    /// # Errors
    /// When a file is missing beside the others, or is not what it should be.
    pub fn node(&self) -> Result<Option<NodeKeys>, Error> {
        let path = self.tls.join("node.pem");
        let Some(certificate) = read_certificate(&path, NODE_REMEDY)? else {
            return Ok(None);
        };
        let authority = needed(read_certificate, &self.tls.join("ca.pem"), NODE_REMEDY)?;
        let key = needed(read_key, &self.tls.join("node.key"), NODE_REMEDY)?;
        let keys =
            NodeKeys::new(authority, certificate, key).map_err(|error| in_file(&path, error));
        keys.map(Some)
    }

    /// Makes this folder the first node of a new cluster, with its authority and administrator.
    ///
    /// # Errors
    /// When the folder is a member already, or a file cannot be written.
    pub fn found(&self, now: Time) -> Result<NodeKeys, Error> {
        self.found_as(ClusterId::draw()?, now)
    }

    /// [`Self::found`] of a cluster whose id is drawn already.
    ///
    /// # Errors
    /// As there.
    pub fn found_as(&self, cluster: ClusterId, now: Time) -> Result<NodeKeys, Error> {
        if self.node()?.is_some() {
            return Err(Error::File {
                path: self.tls.join("node.pem"),
                cause: "this data directory already belongs to a cluster".to_owned(),
            });
        }
        self.found_by(&Authority::generate(cluster, now)?, NodeId(1), now)
    }

    /// Makes this folder that of a node whose cluster has no other, and this authority.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub(crate) fn found_by(
        &self,
        authority: &Authority,
        node: NodeId,
        now: Time,
    ) -> Result<NodeKeys, Error> {
        let key = self.node_key()?;
        self.store_authority(authority)?;
        self.store_admin(&authority.issue_admin(now, Authority::ADMIN_LIFE_MS)?)?;
        // Last: until here the folder is none, and is founded anew when this did not get so far.
        self.sign_node(authority, node, key, now)
    }

    /// The node's keys, with a certificate that is signed here where it alone is missing. None
    /// where a key for that is.
    ///
    /// # Errors
    /// When a file is not what it should be, or cannot be written.
    pub(crate) fn sign_again(
        &self,
        cluster: ClusterId,
        node: NodeId,
        now: Time,
    ) -> Result<Option<NodeKeys>, Error> {
        if !self.tls.join("node.key").exists() {
            return Ok(None);
        }
        if let Some(keys) = self.node()? {
            // Its certificate is a former authority's where a rotation was cut short. What keeps
            // it from being renewed is told of once the node runs.
            return Ok(Some(self.renew(now).ok().flatten().unwrap_or(keys)));
        }
        let Some(authority) = self.authority(cluster)? else {
            return Ok(None);
        };
        let key = self.node_key()?;
        self.sign_node(&authority, node, key, now).map(Some)
    }

    /// Gives the node a certificate for this key.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub(crate) fn sign_node(
        &self,
        authority: &Authority,
        node: NodeId,
        key: Key,
        now: Time,
    ) -> Result<NodeKeys, Error> {
        let request = SignRequest::parse(&key.sign_request()?)?;
        let certificate = authority.sign_node(node, &request, now, Authority::NODE_LIFE_MS)?;
        let keys = NodeKeys::new(authority.certificate().clone(), certificate, key)?;
        self.store_node(&keys)?;
        Ok(keys)
    }

    /// Puts the authority's certificate back where it was lost.
    ///
    /// # Errors
    /// When it cannot be written.
    pub(crate) fn restore_authority(&self, authority: &CertificateDer<'_>) -> Result<(), Error> {
        let path = self.tls.join("ca.pem");
        if !is_lost(&path) {
            return Ok(());
        }
        write(&path, &pem(authority))
    }

    /// The same beside the administrator's certificate, if that is there.
    ///
    /// # Errors
    /// When the node's own copy cannot be read, or this one cannot be written.
    pub(crate) fn restore_authority_of_admin(&self) -> Result<(), Error> {
        let path = self.admin.join("ca.pem");
        if !self.admin.join("cert.pem").exists() || !is_lost(&path) {
            return Ok(());
        }
        let authority = needed(read_certificate, &self.tls.join("ca.pem"), NODE_REMEDY)?;
        write(&path, &pem(&authority))
    }

    /// Whether this folder has asked to be let into a cluster, and has no answer: its certificates
    /// are not there, and the key that it asked with is.
    #[must_use]
    pub fn is_cut_short(&self) -> bool {
        let has = |name| self.tls.join(name).exists();
        has("node.key") && !has("node.pem") && !has("ca.key")
    }

    /// The key to ask for a certificate with: the one that is there, else a new one.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn node_key(&self) -> Result<Key, Error> {
        let path = self.tls.join("node.key");
        if let Some(key) = read_key(&path, NODE_REMEDY)? {
            return Ok(key);
        }
        let key = Key::generate()?;
        write(&path, &key.to_pem())?;
        Ok(key)
    }

    /// Makes the folder a member.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn store_node(&self, keys: &NodeKeys) -> Result<(), Error> {
        let tls = &self.tls;
        write(&tls.join("node.key"), &keys.key.to_pem())?;
        write(&tls.join("ca.pem"), &pem(&keys.authority))?;
        write(&tls.join("node.pem"), &pem(&keys.certificate))
    }

    /// The cluster's authority, if this node holds its key.
    ///
    /// # Errors
    /// When a file is not what it should be.
    pub fn authority(&self, cluster: ClusterId) -> Result<Option<Authority>, Error> {
        let path = self.tls.join("ca.key");
        let Some(key) = read_key(&path, NODE_REMEDY)? else {
            return Ok(None);
        };
        let certificate = needed(read_certificate, &self.tls.join("ca.pem"), NODE_REMEDY)?;
        let authority = Authority::new(cluster, certificate, key);
        authority.map(Some).map_err(|error| in_file(&path, error))
    }

    /// Keeps the authority's key here.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn store_authority(&self, authority: &Authority) -> Result<(), Error> {
        write(&self.tls.join("ca.pem"), &pem(authority.certificate()))?;
        write(&self.tls.join("ca.key"), &authority.key_to_pem())?;
        if let Some((path, _)) = self.find_staged(authority.cluster(), authority.certificate()) {
            // If this fails, the file is only a second copy of `ca.key`.
            let _ = fs::remove_file(path);
        }
        Ok(())
    }

    /// Stores the key of a CA that is about to be proposed. Each attempt has its own file, because
    /// an earlier attempt that timed out may still commit.
    pub(crate) fn stage_authority(
        &self,
        authority: &Authority,
        replaces: Version,
    ) -> Result<(), Error> {
        let fingerprint = Fingerprint::of(authority.certificate());
        let name = format!("{STAGED}-{}-{fingerprint}.key", replaces.0);
        write(&self.tls.join(name), &authority.key_to_pem())
    }

    /// The CA with this certificate, if its key is staged.
    pub(crate) fn staged_authority(
        &self,
        cluster: ClusterId,
        certificate: &[u8],
    ) -> Option<Authority> {
        Some(self.find_staged(cluster, certificate)?.1)
    }

    /// Deletes the keys of rotations that can no longer commit, because the CA's row has reached
    /// the version `current`. The key of the current CA must already be in `ca.key`.
    pub(crate) fn discard_staged(&self, current: Version) {
        for name in self.staged_names() {
            let replaces = name.split('-').nth(2).and_then(|it| it.parse().ok());
            if replaces.is_some_and(|it| Version(it) < current) {
                // The next renewal check tries again.
                let _ = fs::remove_file(self.tls.join(name));
            }
        }
    }

    fn find_staged(&self, cluster: ClusterId, certificate: &[u8]) -> Option<(PathBuf, Authority)> {
        self.staged_names().find_map(|name| {
            let path = self.tls.join(name);
            let key = read_key(&path, NODE_REMEDY).ok()??;
            let authority = Authority::new(cluster, certificate.to_vec().into(), key).ok()?;
            Some((path, authority))
        })
    }

    fn staged_names(&self) -> impl Iterator<Item = String> {
        let entries = fs::read_dir(&self.tls).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| name.starts_with(STAGED) && name.ends_with(".key"))
    }

    /// Where this folder holds the authority's key: signs the node's certificate anew if that is
    /// due, and gives it with its keys.
    ///
    /// # Errors
    /// When a file is not what it should be.
    pub fn renew(&self, now: Time) -> Result<Option<NodeKeys>, Error> {
        let Some(keys) = self.node()? else {
            return Ok(None);
        };
        let Some(authority) = self.authority(keys.cluster)? else {
            return Ok(None);
        };
        let life_ms = Authority::NODE_LIFE_MS;
        if !is_due(&keys.certificate, &authority, now, life_ms)? {
            return Ok(None);
        }
        let request = SignRequest::parse(&keys.key.sign_request()?)?;
        let certificate = authority.sign_node(keys.node, &request, now, life_ms)?;
        let keys = NodeKeys::new(keys.authority, certificate, keys.key)?;
        if let Err(error) = self.store_node(&keys) {
            // On a full disk it is signed again and again, and counts all the same.
            tracing::error!(%error, "cannot save the node's new certificate; using it from memory");
        }
        Ok(Some(keys))
    }

    /// Signs the administrator's certificate anew if it is there, and due.
    ///
    /// # Errors
    /// When a file is not what it should be, or cannot be written.
    pub(crate) fn renew_admin(&self, authority: &Authority, now: Time) -> Result<(), Error> {
        let life_ms = Authority::ADMIN_LIFE_MS;
        match self.admin()? {
            Some(admin) if is_due(&admin.certificate, authority, now, life_ms)? => {
                // The key stays: it is what the cluster knows the administrator by.
                self.store_admin(&authority.issue_admin_for(admin.key, now, life_ms)?)
            }
            _ => Ok(()),
        }
    }

    /// The administrator's keys, if an older program made a certificate for them that lives on and
    /// on.
    ///
    /// # Errors
    /// When a file is not what it should be.
    pub(crate) fn old_admin(&self) -> Result<Option<AdminKeys>, Error> {
        let Some(admin) = self.admin()? else {
            return Ok(None);
        };
        let is_old = Validity::of(&admin.certificate)?.is_long(Authority::ADMIN_LIFE_MS);
        Ok(is_old.then_some(admin))
    }

    /// Whether there is no administrator's certificate, nor was one: a folder from which it was
    /// taken away stays empty.
    pub(crate) fn lacks_admin(&self) -> bool {
        // A folder that has a part of it was not finished: the certificate is written last.
        let parts = ["key.pem", "ca.pem"];
        let has_part = parts.iter().any(|part| self.admin.join(part).exists());
        let is_whole = self.admin.join("cert.pem").exists();
        !self.admin.exists() || (has_part && !is_whole)
    }

    /// Makes an administrator's certificate where there never was one. True when it was made.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub(crate) fn make_admin(&self, authority: &Authority, now: Time) -> Result<bool, Error> {
        if !self.lacks_admin() {
            return Ok(false);
        }
        let keys = authority.issue_admin(now, Authority::ADMIN_LIFE_MS)?;
        if self.admin.exists() {
            return self.store_admin(&keys).map(|()| true);
        }
        // Whole or not at all: an empty folder would stay so.
        let beside = Self {
            admin: self.admin.with_extension("new"),
            ..self.clone()
        };
        beside.store_admin(&keys)?;
        let renamed = fs::rename(&beside.admin, &self.admin)
            .and_then(|()| files::sync_folder(self.admin.parent().unwrap_or(&self.admin)));
        renamed.map_err(|source| Error::Io {
            action: "write",
            path: self.admin.clone(),
            source,
        })?;
        Ok(true)
    }

    /// The administrator's key and certificate, if they are there.
    ///
    /// # Errors
    /// When a file is not what it should be.
    pub fn admin(&self) -> Result<Option<AdminKeys>, Error> {
        let path = self.admin.join("cert.pem");
        let Some(certificate) = read_certificate(&path, ADMIN_REMEDY)? else {
            return Ok(None);
        };
        let authority = needed(read_certificate, &self.admin.join("ca.pem"), ADMIN_REMEDY)?;
        let key = needed(read_key, &self.admin.join("key.pem"), ADMIN_REMEDY)?;
        let name = name_of(&certificate).map_err(|fault| in_file(&path, fault.into()))?;
        let Name::Admin { cluster } = name else {
            let cause = "it is not an administrator's certificate".to_owned();
            return Err(Error::File { path, cause });
        };
        Ok(Some(AdminKeys {
            cluster,
            authority,
            certificate,
            key,
        }))
    }

    /// Writes what `warren` commands on this machine show.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn store_admin(&self, keys: &AdminKeys) -> Result<(), Error> {
        let admin = &self.admin;
        write(&admin.join("key.pem"), &keys.key.to_pem())?;
        write(&admin.join("ca.pem"), &pem(&keys.authority))?;
        write(&admin.join("cert.pem"), &pem(&keys.certificate))
    }
}

/// Whether a certificate is at two thirds of its life, does not count yet, or is a former
/// authority's.
fn is_due(
    certificate: &CertificateDer<'_>,
    authority: &Authority,
    now: Time,
    life_ms: u64,
) -> Result<bool, Error> {
    Ok(Validity::of(certificate)?.is_due(now, life_ms) || !authority.has_signed(certificate))
}

/// Does something with the files of a folder where nobody waits for the disk.
///
/// # Errors
/// The cause, as text.
pub(crate) async fn on_disk<T: Send + 'static>(
    files: &Files,
    work: impl FnOnce(&Files) -> Result<T, Error> + Send + 'static,
) -> Result<T, String> {
    let files = files.clone();
    let done = tokio::task::spawn_blocking(move || work(&files)).await;
    let done = done.map_err(|error| error.to_string())?;
    done.map_err(|error| error.to_string())
}

/// Reads an authority's certificate in PEM form, from wherever it was copied to.
///
/// # Errors
/// When there is none.
pub fn read_authority(path: &Path) -> Result<CertificateDer<'static>, Error> {
    read_certificate(path, COPY_REMEDY)?.ok_or_else(|| Error::File {
        path: path.to_owned(),
        cause: "the file does not exist".to_owned(),
    })
}

fn in_file(path: &Path, error: Error) -> Error {
    match error {
        Error::Io { .. } | Error::File { .. } => error,
        Error::Certificate { .. } | Error::Name(_) => Error::File {
            path: path.to_owned(),
            cause: error.to_string(),
        },
    }
}

fn unusable(path: &Path, why: &str, remedy: &str) -> Error {
    Error::File {
        path: path.to_owned(),
        cause: format!("{why}: {remedy}"),
    }
}

fn needed<T>(
    read: fn(&Path, &str) -> Result<Option<T>, Error>,
    path: &Path,
    remedy: &str,
) -> Result<T, Error> {
    read(path, remedy)?.ok_or_else(|| {
        unusable(
            path,
            "the file is missing, although related TLS files exist",
            remedy,
        )
    })
}

fn read_certificate(path: &Path, remedy: &str) -> Result<Option<CertificateDer<'static>>, Error> {
    let parsed = read(path)?.map(|text| CertificateDer::from_pem_slice(text.as_bytes()));
    let why = "the file contains no complete PEM certificate";
    parsed.transpose().map_err(|_| unusable(path, why, remedy))
}

fn read_key(path: &Path, remedy: &str) -> Result<Option<Key>, Error> {
    let parsed = read(path)?.map(|text| Key::from_pem(&text));
    let why = "the file contains no complete PEM private key";
    parsed.transpose().map_err(|_| unusable(path, why, remedy))
}

/// Whether a certificate is missing or damaged. One that the disk does not give is neither.
fn is_lost(path: &Path) -> bool {
    let read = read_certificate(path, NODE_REMEDY);
    matches!(read, Ok(None) | Err(Error::File { .. }))
}

fn read(path: &Path) -> Result<Option<String>, Error> {
    let io = |source| Error::Io {
        action: "read",
        path: path.to_owned(),
        source,
    };
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io(error)),
        Ok(metadata) if metadata.len() > FILE_BYTES_LIMIT => {
            return Err(Error::File {
                path: path.to_owned(),
                cause: format!(
                    "a file of {} bytes is too large for a key or certificate",
                    metadata.len()
                ),
            });
        }
        Ok(_) => {}
    }
    fs::read_to_string(path).map(Some).map_err(io)
}

fn write(path: &Path, text: &str) -> Result<(), Error> {
    let folder = path.parent().unwrap_or_else(|| Path::new("."));
    files::make_folder(folder)
        .and_then(|()| files::write(path, text.as_bytes()))
        .map_err(|source| Error::Io {
            action: "write",
            path: path.to_owned(),
            source,
        })
}

/// A certificate's PEM form.
#[must_use]
pub fn pem(certificate: &CertificateDer<'_>) -> String {
    use base64::Engine as _;
    let text = base64::engine::general_purpose::STANDARD.encode(certificate);
    let mut out = String::from("-----BEGIN CERTIFICATE-----\n");
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (line, after) = rest.split_at(rest.len().min(64));
        out.push_str(line);
        out.push('\n');
        rest = after;
    }
    out.push_str("-----END CERTIFICATE-----\n");
    out
}
