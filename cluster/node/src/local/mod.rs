//! The node's local store, which holds its identity and last known peer addresses, and locks the
//! data directory.
//!
//! This is the only user of sled, and no message passes through it. sled syncs with
//! `sync_file_range`, so its files may not survive a power failure. The identity and the start
//! counter are therefore also kept in a separate file ([`record`]), which takes precedence. A store
//! that cannot be opened is recreated. If that fails too, as on a full disk, the node runs without
//! it.

pub(crate) mod error;
pub(crate) mod lineage;
pub(crate) mod log;
pub mod newcomer;
pub(crate) mod quarantine;
mod record;
pub mod removal;

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Read;
use std::os::unix::fs::FileExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut};
use warren_cluster_core::ids::{NodeId, ReplicaId};
use warren_cluster_core::members::OLDEST_CLUSTER_VERSION;

use crate::local::error::Error;
use crate::tls::ClusterId;
use crate::util::files;
use record::Record;

const LOCK: &str = "lock";
const STORE: &str = "local";
const IDENTITY: &[u8] = b"identity";

const PEERS: &[u8] = b"peers";
const STARTS: &[u8] = b"starts";
/// The `OLDEST_CLUSTER_VERSION` of the last release that has opened the log and knows this key.
const OLDEST: &[u8] = b"oldest";

/// The version of the identity's encoding: version u8, cluster u128, node u64, log u64, shards u32,
/// lanes u16, replica u64. Versions 1 and 2 predate clustering and were never released.
const VERSION: u8 = 3;
const IDENTITY_BYTES: usize = 47;
/// The version of the peers' encoding.
const PEERS_VERSION: u8 = 1;

/// The number of starts that a directory without a record may have lost in a power failure. The
/// versions that created such directories did not sync the counter.
const STARTS_LOST_MAX: u64 = 1_000;
/// The prefix of the lanes' directories.
const LANE: &str = "lane-";
/// The name prefixes of Warren's own entries in a data directory.
const OWN_ENTRIES: [&str; 13] = [
    LOCK,
    STORE,
    record::FILE,
    LANE,
    "tls",
    "admin",
    "audit",
    "backups",
    "node.json",
    "astray",
    lineage::FILE,
    newcomer::FILE,
    quarantine::FILE,
];

/// One lane per node is enough for the number of cores that Warren targets.
pub(crate) const LANES: u16 = 1;

/// The id of the node that bootstraps a cluster.
const FIRST_NODE: NodeId = NodeId(1);

/// The size of sled's cache. The store has only a few small rows.
const CACHE_BYTES: u64 = 256 << 10;
/// The text of sled's error for a store that is still open.
const LOCKED: &str = "could not acquire lock";
/// How long to wait for such a store to close.
const STORE_LIMIT: Duration = Duration::from_secs(10);
const STORE_POLL: Duration = Duration::from_millis(5);

/// The identity of a data directory, which is fixed at its first start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    /// A random id that the cluster's first node has chosen.
    pub(crate) cluster: u128,
    /// The node's number in its cluster.
    pub(crate) node: NodeId,
    /// A random id that is unique to this directory's log.
    pub(crate) log: u64,
    pub(crate) shards: u32,
    pub(crate) lanes: u16,
    /// The replica of shard 0 that the node was given when it joined; `None` on the first node.
    pub(crate) replica: Option<ReplicaId>,
}

/// A node's membership of a cluster, as its data directory records it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The number of queue shards.
    pub shards: u32,
    /// The node's assigned replica of shard 0; `None` on the first node.
    pub replica: Option<ReplicaId>,
    /// The addresses of the other nodes.
    pub peers: Vec<(NodeId, Vec<String>)>,
}

/// Reads a data directory's membership. Returns `None` for an empty directory, and leaves it empty.
///
/// # Errors
/// If another process has locked the directory, or it cannot be read.
pub fn membership(dir: &Path) -> Result<Option<Membership>, Error> {
    if ![STORE, record::FILE].iter().any(|it| dir.join(it).exists()) {
        return Ok(None);
    }
    let _lock = take(dir)?;
    let store = open_store(dir)?;
    let Some(Record { identity, .. }) = read_record(dir, &store)? else {
        return Ok(None);
    };
    Ok(Some(Membership {
        cluster: ClusterId(identity.cluster),
        node: identity.node,
        shards: identity.shards,
        replica: identity.replica,
        peers: peers(&store),
    }))
}

/// The addresses of the other nodes, unless this release has already opened the directory's log.
pub(crate) fn peers_before_upgrade(dir: &Path) -> Result<Vec<(NodeId, Vec<String>)>, Error> {
    if !dir.join(STORE).exists() {
        return Ok(Vec::new());
    }
    let _lock = take(dir)?;
    let store = open_store(dir)?;
    let oldest = store.get(OLDEST);
    Ok(
        match oldest.is_some_and(|it| it == OLDEST_CLUSTER_VERSION.to_le_bytes()) {
            true => Vec::new(),
            false => peers(&store),
        },
    )
}

/// Durably records a membership in an empty directory. Repeating the call is harmless.
///
/// # Errors
/// If the directory belongs to another node, or cannot be written.
pub fn adopt(dir: &Path, membership: &Membership) -> Result<(), Error> {
    make(dir)?;
    let _lock = take(dir)?;
    let store = open_store(dir)?;
    if let Some(Record { identity, .. }) = read_record(dir, &store)? {
        let (cluster, node) = (ClusterId(identity.cluster), identity.node);
        if (cluster, node) == (membership.cluster, membership.node) {
            return Ok(());
        }
        return Err(Error::Foreign {
            dir: dir.to_owned(),
            cause: format!("it contains the data of node {node} of cluster {cluster}"),
        });
    }
    let identity = Identity {
        cluster: membership.cluster.0,
        node: membership.node,
        log: random()?,
        shards: membership.shards,
        lanes: LANES,
        replica: membership.replica,
    };
    // The peers are written first, because a node with an identity does not request them again.
    put(dir, &store, &[(PEERS, &encode_peers(&membership.peers))]);
    let record = Record {
        identity,
        starts: 0,
        has_log: false,
    };
    write_record(dir, &store, record)
}

/// An open data directory, which is locked until this is dropped.
#[derive(Debug)]
pub(crate) struct Local {
    _lock: File,
    pub(crate) dir: PathBuf,
    store: IdentityStore,
    pub(crate) identity: Identity,
    /// Increases with every start.
    pub(crate) incarnation: u64,
    pub(crate) is_first_start: bool,
}

impl Local {
    #[cfg(test)]
    pub(crate) fn open(dir: &Path, shards: u32, lanes: u16) -> Result<Self, Error> {
        Self::open_after(0, dir, shards, lanes)
    }

    /// Opens or creates the data directory, and locks it. A new one counts as having had `starts`.
    pub(crate) fn open_after(
        starts: u64,
        dir: &Path,
        shards: u32,
        lanes: u16,
    ) -> Result<Self, Error> {
        make(dir)?;
        let lock = take(dir)?;
        quarantine::check(dir)?;
        let store = open_store(dir)?;
        if let Err(error) = &store.0 {
            tracing::warn!(
                %error,
                "cannot open the local store; running without it until the next start"
            );
        }
        let before = match read_record(dir, &store)? {
            Some(record) => record,
            None => Record {
                starts,
                ..founder(shards, lanes)?
            },
        };
        check(dir, before.identity, lanes)?;
        if !log::exists(dir)? {
            if before.has_log {
                let dir = log::dir(dir);
                return Err(Error::LogMissing { dir });
            }
            log::create(dir)?;
        }
        let has_log = true;
        let record = count_start(dir, &store, Record { has_log, ..before })?;
        Ok(Self {
            _lock: lock,
            dir: dir.to_owned(),
            store,
            identity: record.identity,
            incarnation: record.starts,
            is_first_start: before.starts == starts,
        })
    }

    /// Allocates a new incarnation without a restart, by counting it as a start.
    pub(crate) fn next_incarnation(&self) -> Result<u64, Error> {
        let (identity, starts) = (self.identity, self.incarnation);
        let before = record::read(&self.dir)?;
        let has_log = true;
        let before = before.unwrap_or(Record {
            identity,
            starts,
            has_log,
        });
        Ok(count_start(&self.dir, &self.store, before)?.starts)
    }

    /// The last known addresses of the other nodes.
    pub(crate) fn peers(&self) -> Vec<(NodeId, Vec<String>)> {
        peers(&self.store)
    }

    /// Stores the addresses of the other nodes for the next start.
    pub(crate) fn remember(&self, peers: &[(NodeId, Vec<String>)]) {
        put(&self.dir, &self.store, &[(PEERS, &encode_peers(peers))]);
    }
}

fn make(dir: &Path) -> Result<(), Error> {
    files::create_directory(dir).map_err(|source| Error::Io {
        action: "create data directory",
        path: dir.to_owned(),
        source,
    })
}

/// Locks the directory. If an older version has left it readable for other accounts, this also
/// removes their permissions.
fn take(dir: &Path) -> Result<File, Error> {
    let lock = lock(dir)?;
    let ours = |name: &OsStr| {
        let name = name.to_string_lossy();
        OWN_ENTRIES.iter().any(|ours| name.starts_with(ours))
    };
    if let Err(error) = files::restrict_permissions(dir, ours) {
        let dir = dir.display();
        tracing::warn!(
            %error,
            "cannot restrict the permissions of {dir}; other accounts may be able to read it"
        );
    }
    Ok(lock)
}

/// The sled database, or why it could not be opened. The record alone is enough for a start.
#[derive(Debug)]
struct IdentityStore(Result<sled::Db, Error>);

impl IdentityStore {
    fn get(&self, key: &[u8]) -> Option<sled::IVec> {
        self.0.as_ref().ok()?.get(key).ok().flatten()
    }
}

/// Reads the directory's identity and start counter. Returns `None` if it has no identity.
fn read_record(dir: &Path, store: &IdentityStore) -> Result<Option<Record>, Error> {
    let starts = store.get(STARTS);
    let starts = starts.and_then(|bytes| Some(u64::from_le_bytes(bytes[..].try_into().ok()?)));
    let starts = starts.unwrap_or(0);
    if let Some(record) = record::read(dir)? {
        // An older version, which ignores the record, may have started in the meantime.
        let starts = record.starts.max(starts);
        return Ok(Some(Record { starts, ..record }));
    }
    if let Some(identity) = stored(dir, store)? {
        return Ok(Some(Record {
            identity,
            starts: starts.saturating_add(STARTS_LOST_MAX),
            has_log: false,
        }));
    }
    if log::is_written(dir)? {
        return Err(Error::Foreign {
            dir: dir.to_owned(),
            cause: "it contains a log but no node identity, because its local store was lost"
                .to_owned(),
        });
    }
    Ok(None)
}

/// Counts a start. The counter is durable before any other node learns it.
fn count_start(dir: &Path, store: &IdentityStore, before: Record) -> Result<Record, Error> {
    let record = Record {
        starts: before.starts + 1,
        ..before
    };
    write_record(dir, store, record)?;
    Ok(record)
}

/// Writes the record, and copies it to the store for older versions.
fn write_record(dir: &Path, store: &IdentityStore, record: Record) -> Result<(), Error> {
    record::write(dir, &record)?;
    let identity = encode(record.identity);
    let starts = record.starts.to_le_bytes();
    let oldest = OLDEST_CLUSTER_VERSION.to_le_bytes();
    let mut rows = vec![(IDENTITY, &identity[..]), (STARTS, &starts[..])];
    rows.extend(record.has_log.then_some((OLDEST, &oldest[..])));
    put(dir, store, &rows);
    Ok(())
}

/// Writes rows to the store and syncs it. A failure is only logged, because nothing depends on the
/// store.
fn put(dir: &Path, store: &IdentityStore, rows: &[(&[u8], &[u8])]) {
    let Ok(store) = &store.0 else {
        return;
    };
    let put = || {
        for (key, value) in rows {
            store.insert(key, *value)?;
        }
        store.flush()?;
        let dir = dir.join(STORE);
        for entry in fs::read_dir(&dir)? {
            File::open(entry?.path())?.sync_all()?;
        }
        Ok::<(), sled::Error>(files::sync_directory(&dir)?)
    };
    if let Err(error) = put() {
        tracing::warn!(%error, "cannot write to the local store");
    }
}

fn peers(store: &IdentityStore) -> Vec<(NodeId, Vec<String>)> {
    let bytes = store.get(PEERS);
    // Unreadable addresses are ignored. That does little harm, because the other nodes also call
    // this node.
    bytes
        .and_then(|bytes| decode_peers(&bytes))
        .unwrap_or_default()
}

fn encode_peers(peers: &[(NodeId, Vec<String>)]) -> Vec<u8> {
    let mut out = vec![PEERS_VERSION];
    for (node, addresses) in peers {
        out.put_u64_le(node.0);
        let addresses = addresses.iter().take(usize::from(u8::MAX));
        let addresses: Vec<_> = addresses.filter_map(sized).collect();
        out.put_u8(u8::try_from(addresses.len()).expect("not more were taken"));
        for (length, address) in addresses {
            out.put_u8(length);
            out.put_slice(address.as_bytes());
        }
    }
    out
}

/// Pairs a text with its length. Addresses have at most 255 bytes.
fn sized(text: &String) -> Option<(u8, &String)> {
    Some((u8::try_from(text.len()).ok()?, text))
}

fn decode_peers(mut bytes: &[u8]) -> Option<Vec<(NodeId, Vec<String>)>> {
    if bytes.try_get_u8().ok()? != PEERS_VERSION {
        return None;
    }
    let mut peers = Vec::new();
    while !bytes.is_empty() {
        let node = NodeId(bytes.try_get_u64_le().ok()?);
        let mut addresses = Vec::new();
        for _ in 0..bytes.try_get_u8().ok()? {
            let length = usize::from(bytes.try_get_u8().ok()?);
            let (text, rest) = bytes.split_at_checked(length)?;
            addresses.push(std::str::from_utf8(text).ok()?.to_owned());
            bytes = rest;
        }
        peers.push((node, addresses));
    }
    Some(peers)
}

/// Takes the lock file. The error names the process that holds it.
fn lock(dir: &Path) -> Result<File, Error> {
    let path = dir.join(LOCK);
    let io = |action| {
        let path = path.clone();
        move |source| Error::Io {
            action,
            path,
            source,
        }
    };
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let mut file = options.open(&path).map_err(io("open"))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut text = String::new();
            let read = file.read_to_string(&mut text);
            let pid = read.ok().and_then(|_| text.trim().parse().ok());
            return Err(Error::Locked {
                dir: dir.to_owned(),
                pid,
            });
        }
        Err(TryLockError::Error(source)) => return Err(io("lock")(source)),
    }
    let pid = format!("{}\n", std::process::id());
    // The file is overwritten in place, because another process could take freed space on a full
    // disk.
    let written = file.write_all_at(pid.as_bytes(), 0);
    let written = written.and_then(|()| file.set_len(pid.len() as u64));
    written.map_err(io("write"))?;
    Ok(file)
}

/// Opens the store. The caller must hold the directory's lock. If the record exists, the store is
/// optional, and a corrupt one is recreated.
fn open_store(dir: &Path) -> Result<IdentityStore, Error> {
    let failed = |cause: String| Error::Store {
        dir: dir.to_owned(),
        cause,
    };
    let open = || match catch_unwind(AssertUnwindSafe(|| open_unlocked(dir))) {
        // An error of the system may be temporary, so the store does not count as corrupt.
        Ok(Err(sled::Error::Io(error))) if error.raw_os_error().is_some() => {
            Err((failed(error.to_string()), false))
        }
        Ok(opened) => opened.map_err(|error| {
            let text = error.to_string();
            let damaged = !text.contains(LOCKED);
            (failed(text), damaged)
        }),
        Err(_) => Err((failed("it cannot be read".to_owned()), true)),
    };
    let (error, damaged) = match open() {
        Ok(store) => return Ok(IdentityStore(Ok(store))),
        Err(failed) => failed,
    };
    if record::read(dir)?.is_none() {
        return Err(error);
    }
    if !damaged {
        return Ok(IdentityStore(Err(error)));
    }
    tracing::warn!(%error, "recreating the corrupt local store");
    let path = dir.join(STORE);
    let removed = fs::remove_dir_all(&path).map_err(|source| Error::Io {
        action: "remove",
        path,
        source,
    });
    let opened = removed.and_then(|()| open().map_err(|(error, _)| error));
    Ok(IdentityStore(opened))
}

/// Opens sled. A store that this process has just closed stays locked until its last thread ends,
/// so this waits for the lock.
fn open_unlocked(dir: &Path) -> Result<sled::Db, sled::Error> {
    let deadline = Instant::now() + STORE_LIMIT;
    loop {
        let opened = sled::Config::new()
            .path(dir.join(STORE))
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .mode(sled::Mode::LowSpace)
            .open();
        match opened {
            Err(error) if error.to_string().contains(LOCKED) && Instant::now() < deadline => {
                // The lock is polled, because sled offers no notification when it is released.
                std::thread::sleep(STORE_POLL);
            }
            // sled mistakes a partial snapshot for corruption. A kill or a full disk can leave one.
            Err(_) if files::remove_all(&dir.join(STORE), "generating") => {}
            opened => return opened,
        }
    }
}

/// Reads the identity from the store, where versions without a record kept it.
fn stored(dir: &Path, store: &IdentityStore) -> Result<Option<Identity>, Error> {
    let Ok(store) = &store.0 else {
        return Ok(None);
    };
    let found = store.get(IDENTITY).map_err(|error| Error::Store {
        dir: dir.to_owned(),
        cause: error.to_string(),
    })?;
    let identity = found.map(|bytes| decode(&bytes).ok_or_else(|| unknown(dir)));
    identity.transpose()
}

fn unknown(dir: &Path) -> Error {
    Error::Foreign {
        dir: dir.to_owned(),
        cause: "this version of Warren cannot read its node identity".to_owned(),
    }
}

/// Creates the identity of the first node of a new cluster.
fn founder(shards: u32, lanes: u16) -> Result<Record, Error> {
    let identity = Identity {
        cluster: u128::from(random()?) << 64 | u128::from(random()?),
        node: FIRST_NODE,
        log: random()?,
        shards,
        lanes,
        replica: None,
    };
    Ok(Record {
        identity,
        starts: 0,
        has_log: false,
    })
}

fn check(dir: &Path, identity: Identity, lanes: u16) -> Result<(), Error> {
    if identity.lanes != lanes {
        return Err(Error::Foreign {
            dir: dir.to_owned(),
            cause: format!("it was created with {} lanes, not {lanes}", identity.lanes),
        });
    }
    Ok(())
}

/// A random number other than 0.
pub(crate) fn random() -> Result<u64, Error> {
    let path = PathBuf::from("/dev/urandom");
    let mut bytes = [0; 8];
    let read = File::open(&path).and_then(|mut file| file.read_exact(&mut bytes));
    read.map_err(|source| Error::Io {
        action: "read random bytes from",
        path,
        source,
    })?;
    Ok(u64::from_le_bytes(bytes).max(1))
}

fn encode(identity: Identity) -> [u8; IDENTITY_BYTES] {
    let mut out = [0; IDENTITY_BYTES];
    out[0] = VERSION;
    out[1..17].copy_from_slice(&identity.cluster.to_le_bytes());
    out[17..25].copy_from_slice(&identity.node.0.to_le_bytes());
    out[25..33].copy_from_slice(&identity.log.to_le_bytes());
    out[33..37].copy_from_slice(&identity.shards.to_le_bytes());
    out[37..39].copy_from_slice(&identity.lanes.to_le_bytes());
    let replica = identity.replica.unwrap_or_default();
    out[39..].copy_from_slice(&replica.0.to_le_bytes());
    out
}

fn decode(bytes: &[u8]) -> Option<Identity> {
    let bytes: &[u8; IDENTITY_BYTES] = bytes.try_into().ok()?;
    if bytes[0] != VERSION {
        return None;
    }
    let replica = ReplicaId(u64::from_le_bytes(bytes[39..].try_into().ok()?));
    Some(Identity {
        cluster: u128::from_le_bytes(bytes[1..17].try_into().ok()?),
        node: NodeId(u64::from_le_bytes(bytes[17..25].try_into().ok()?)),
        log: u64::from_le_bytes(bytes[25..33].try_into().ok()?),
        shards: u32::from_le_bytes(bytes[33..37].try_into().ok()?),
        lanes: u16::from_le_bytes(bytes[37..39].try_into().ok()?),
        replica: (replica != ReplicaId::default()).then_some(replica),
    })
}

#[cfg(test)]
mod tests;
