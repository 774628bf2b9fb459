//! `manifest.json`, which lists a backup's files and their checksums, including its own.

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use warren_broker_core::shard::backup::SHARED_BODIES_SINCE;

use super::encryption::Key;

/// The cluster version from which all nodes can read a signed manifest.
pub(super) const SIGNATURES_SINCE: u32 = 4;
pub(super) const MANIFEST: &str = "manifest.json";
/// A backup with only unencrypted definitions keeps format 1, which all versions can read.
const FORMAT_PLAIN: u32 = 1;
/// It may have messages, and be encrypted without a signature.
const FORMAT_UNSIGNED: u32 = 2;
/// It is encrypted and signed.
const FORMAT_SIGNED: u32 = 3;
/// It has messages, which may share their bodies. It is signed if it is encrypted.
const FORMAT: u32 = 4;
const DEFINITIONS: &str = "definitions.json";
const DEFINITIONS_ENCRYPTED: &str = "definitions.json.enc";
pub(super) const BYTES_LIMIT: u64 = 1 << 20;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) format: u32,
    /// The cluster's id.
    pub(super) cluster: String,
    pub(super) cluster_name: String,
    pub(super) node: String,
    /// The version of Warren that wrote it.
    pub(super) version: String,
    pub(super) created: String,
    pub(super) created_ms: u64,
    pub(super) objects: u64,
    /// The export's notes about values that a definitions file cannot express.
    pub(super) notes: Vec<String>,
    pub(super) files: Vec<FileSum>,
    /// The id of the key that the backup is encrypted with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) messages: Option<Messages>,
    /// Authenticates the backup's name and all other values except the checksum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) signature: Option<String>,
    /// The SHA-256 of the manifest with an empty checksum.
    pub(super) checksum: String,
}

/// The totals of a backup's messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Messages {
    /// Identifies the backup in the shards' logs.
    pub(super) snapshot: u64,
    pub count: u64,
    pub queues: u64,
    /// Messages that no replica could read, or whose stream was deleted during the backup.
    pub omitted: u64,
    /// The size of the packs that the backup needs. It shares them with other backups.
    pub bytes: u64,
    /// The size of the packs that the backup has added.
    pub added_bytes: u64,
}

impl Messages {
    /// Says that the backup is incomplete, if it is.
    pub(super) fn fault(self) -> Option<String> {
        let count = self.omitted;
        let cause = "were corrupt, or in a stream that was deleted meanwhile";
        (count > 0).then(|| format!("the backup lacks {count} messages that {cause}"))
    }
}

/// A file of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct FileSum {
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

/// Computes a [`FileSum`] from the parts of a file.
pub(super) struct Hasher {
    bytes: u64,
    digest: Context,
}

impl Hasher {
    pub(super) fn new() -> Self {
        Self {
            bytes: 0,
            digest: Context::new(&SHA256),
        }
    }

    pub(super) fn update(&mut self, part: &[u8]) {
        self.bytes += part.len() as u64;
        self.digest.update(part);
    }

    pub(super) fn finish(self, name: &str) -> FileSum {
        let digest = self.digest.finish();
        let sha256 = String::from_iter(digest.as_ref().iter().map(|byte| format!("{byte:02x}")));
        FileSum {
            name: name.to_owned(),
            bytes: self.bytes,
            sha256,
        }
    }
}

impl FileSum {
    pub(super) fn of(name: &str, contents: &[u8]) -> Self {
        let mut hasher = Hasher::new();
        hasher.update(contents);
        hasher.finish(name)
    }

    /// Compares the contents of a file with its length and checksum.
    pub(super) fn check(&self, contents: &[u8]) -> Result<(), String> {
        self.compare(&Self::of(&self.name, contents))
    }

    pub(super) fn compare(&self, found: &Self) -> Result<(), String> {
        let name = &self.name;
        let bytes = found.bytes;
        if bytes < self.bytes {
            let missing = self.bytes - bytes;
            let all = self.bytes;
            return Err(format!(
                "{name} is truncated: {missing} of {all} bytes are missing"
            ));
        }
        if bytes > self.bytes {
            let more = bytes - self.bytes;
            return Err(format!(
                "{name} is {more} bytes longer than the manifest states"
            ));
        }
        if found.sha256 != self.sha256 {
            return Err(format!(
                "{name} is corrupt or was modified: checksum mismatch"
            ));
        }
        Ok(())
    }
}

impl Default for Manifest {
    fn default() -> Self {
        Self {
            format: FORMAT_PLAIN,
            cluster: String::new(),
            cluster_name: String::new(),
            node: String::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            created: String::new(),
            created_ms: 0,
            objects: 0,
            notes: Vec::new(),
            files: Vec::new(),
            key: None,
            messages: None,
            signature: None,
            checksum: String::new(),
        }
    }
}

impl Manifest {
    /// Must precede the first file, because the format decides how files are labelled.
    pub(super) fn set_key(&mut self, key: Option<&Key>, cluster_version: u32) {
        self.key = key.map(|it| it.id.clone());
        self.format = match key {
            Some(_) if cluster_version >= SIGNATURES_SINCE => FORMAT_SIGNED,
            Some(_) => FORMAT_UNSIGNED,
            None => FORMAT_PLAIN,
        };
    }

    /// Lets the messages share their bodies if all nodes can read the result. Must follow
    /// [`Self::set_key`], with the same cluster version.
    pub(super) fn allow_shared_bodies(&mut self, cluster_version: u32) {
        if cluster_version >= SHARED_BODIES_SINCE {
            self.format = FORMAT;
        }
    }

    pub(super) fn shares_bodies(&self) -> bool {
        self.format >= FORMAT
    }

    /// Adds the signature and the checksum, after the last file.
    pub(super) fn complete(&mut self, backup: &str, key: Option<&Key>) {
        if self.messages.is_some() {
            self.format = self.format.max(FORMAT_UNSIGNED);
        }
        let key = key.filter(|_| self.is_signed());
        self.signature = key.map(|it| it.sign(&self.signed_bytes(backup)));
        self.checksum = self.sum();
    }

    /// Whether its format requires a signature.
    pub(super) fn is_signed(&self) -> bool {
        self.format >= FORMAT_SIGNED && self.key.is_some()
    }

    /// Whether this backup may refer to the blocks of an `earlier` one. A signed backup does not
    /// build on an unsigned one, because it would vouch for catalogs that may have been replaced.
    /// A backup in an older format does not build on blocks that its readers may not understand.
    pub(super) fn may_build_on(&self, earlier: &Self) -> bool {
        self.key == earlier.key
            && self.is_signed() == earlier.is_signed()
            && (self.shares_bodies() || !earlier.shares_bodies())
    }

    pub(super) fn check_signature(&self, backup: &str, key: &Key) -> Result<(), String> {
        let signature = self.signature.as_deref().unwrap_or_default();
        match key.has_signed(&self.signed_bytes(backup), signature) {
            true => Ok(()),
            false => Err(format!(
                "{MANIFEST} was modified, or the backup was renamed: signature mismatch"
            )),
        }
    }

    /// The label under which a file is encrypted. In a signed backup it includes the backup's name.
    /// The files therefore cannot be decrypted if the signature is removed and the format lowered.
    pub(super) fn label(&self, backup: &str, file: &str) -> String {
        match self.is_signed() {
            true => format!("{backup}/{file}"),
            false => file.to_owned(),
        }
    }

    /// Compares the number of messages that the catalogs list with the manifest's total.
    pub(super) fn fault_of_total(&self, listed: u64) -> Option<String> {
        let total = self.messages.map_or(0, |it| it.count);
        (listed != total).then(|| {
            format!("{MANIFEST} counts {total} messages, but its readable catalogs list {listed}")
        })
    }

    /// The contents of the file.
    pub(super) fn encode(&self) -> Bytes {
        let text = serde_json::to_string_pretty(self).expect("its values are text and numbers");
        (text + "\n").into()
    }

    /// Parses and checks the contents of the file.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let manifest: Self = serde_json::from_slice(bytes)
            .map_err(|error| format!("{MANIFEST} cannot be read: {error}"))?;
        if !(FORMAT_PLAIN..=FORMAT).contains(&manifest.format) {
            let format = manifest.format;
            return Err(format!(
                "{MANIFEST} has format {format}, and this version of Warren reads up to {FORMAT}"
            ));
        }
        if manifest.sum() != manifest.checksum {
            return Err(format!(
                "{MANIFEST} is corrupt or was modified: checksum mismatch"
            ));
        }
        // A path would give a file of an unsigned backup the label of a signed backup's file.
        if manifest.files.iter().any(|it| it.name.contains('/')) {
            return Err(format!(
                "{MANIFEST} was modified: it lists a file outside its directory"
            ));
        }
        Ok(manifest)
    }

    /// The name of the file with the definitions.
    pub(super) fn definitions(&self) -> &'static str {
        match self.key {
            Some(_) => DEFINITIONS_ENCRYPTED,
            None => DEFINITIONS,
        }
    }

    /// The recorded length of a file. 0 if the manifest does not list it.
    pub(super) fn bytes_of(&self, name: &str) -> u64 {
        let file = self.files.iter().find(|file| file.name == name);
        file.map_or(0, |file| file.bytes)
    }

    pub(super) fn sum_of(&self, name: &str) -> Result<FileSum, String> {
        let file = self.files.iter().find(|file| file.name == name).cloned();
        file.ok_or_else(|| format!("{MANIFEST} does not list {name}"))
    }

    fn signed_bytes(&self, backup: &str) -> Vec<u8> {
        let bare = Self {
            signature: None,
            checksum: String::new(),
            ..self.clone()
        };
        serde_json::to_vec(&(backup, bare)).expect("its values are text and numbers")
    }

    fn sum(&self) -> String {
        let bare = Self {
            checksum: String::new(),
            ..self.clone()
        };
        let text = serde_json::to_vec(&bare).expect("its values are text and numbers");
        FileSum::of(MANIFEST, &text).sha256
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(key: Option<&Key>, cluster_version: u32, file: &str) -> Manifest {
        let mut manifest = Manifest::default();
        manifest.files.push(FileSum::of(file, b""));
        manifest.set_key(key, cluster_version);
        manifest.complete("backup", key);
        manifest
    }

    #[test]
    fn unsigned_manifest_cannot_list_a_file_under_the_label_of_a_signed_backup() {
        let key = Key::new("key");
        let signed = manifest(Some(&key), SIGNATURES_SINCE, "shard-1.catalog");
        let label = signed.label("backup", "shard-1.catalog");
        let forged = manifest(Some(&key), SIGNATURES_SINCE - 1, &label);
        assert_eq!(forged.label("other", &label), label);
        assert!(Manifest::decode(&signed.encode()).is_ok());
        assert!(Manifest::decode(&forged.encode()).is_err());
    }

    #[test]
    fn shared_bodies_raise_the_format_only_after_the_upgrade_and_keep_the_signature() {
        for key in [None, Some(&Key::new("key"))] {
            let [old, new] = [SHARED_BODIES_SINCE - 1, SHARED_BODIES_SINCE].map(|version| {
                let mut manifest = Manifest::default();
                manifest.set_key(key, version);
                manifest.allow_shared_bodies(version);
                manifest.complete("backup", key);
                Manifest::decode(&manifest.encode()).expect("reads back")
            });
            // Version 0.4 refuses every format above 3.
            assert!(old.format <= 3 && !old.shares_bodies());
            assert!(new.format > 3 && new.shares_bodies());
            assert_eq!(new.is_signed(), key.is_some());
            assert!(key.is_none_or(|it| new.check_signature("backup", it).is_ok()));
            assert!(new.may_build_on(&old) && !old.may_build_on(&new));
        }
    }

    #[test]
    fn backup_builds_only_on_one_with_the_same_key_and_signing() {
        let (key, other) = (Key::new("key"), Key::new("other"));
        let all = [
            manifest(None, SIGNATURES_SINCE, "file"),
            manifest(Some(&key), SIGNATURES_SINCE - 1, "file"),
            manifest(Some(&key), SIGNATURES_SINCE, "file"),
            manifest(Some(&other), SIGNATURES_SINCE, "file"),
        ];
        for backup in &all {
            assert!(all.iter().filter(|it| backup.may_build_on(it)).eq([backup]));
        }
        assert!(all[0].may_build_on(&manifest(None, SIGNATURES_SINCE - 1, "file")));
    }
}
