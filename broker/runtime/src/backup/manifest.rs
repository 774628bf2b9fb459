//! `manifest.json`, which lists a backup's files and their checksums, including its own.

use bytes::Bytes;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::encryption::Key;

pub(super) const MANIFEST: &str = "manifest.json";
/// A backup with only unencrypted definitions keeps format 1, which all versions can read.
const FORMAT_PLAIN: u32 = 1;
/// It may have messages, and be encrypted without a signature. Releases before 0.5.0 wrote it.
#[cfg(test)]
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
    pub(super) fn set_format(&mut self, key: Option<&Key>, has_messages: bool) {
        self.key = key.map(|it| it.id.clone());
        self.format = match key {
            _ if has_messages => FORMAT,
            Some(_) => FORMAT_SIGNED,
            None => FORMAT_PLAIN,
        };
    }

    /// The manifest of an empty backup with one file, signed or in the format of version 0.3.0.
    #[cfg(test)]
    pub(super) fn example(key: Option<&Key>, is_signed: bool, file: &str) -> Self {
        let mut manifest = Self::default();
        manifest.files.push(FileSum::of(file, b""));
        manifest.set_format(key, false);
        if !is_signed {
            manifest.format = FORMAT_UNSIGNED;
        }
        manifest.complete("backup", key);
        manifest
    }

    /// Adds the signature and the checksum, after the last file.
    pub(super) fn complete(&mut self, backup: &str, key: Option<&Key>) {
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
    pub(super) fn may_build_on(&self, earlier: &Self) -> bool {
        self.key == earlier.key && self.is_signed() == earlier.is_signed()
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

    #[test]
    fn unsigned_manifest_cannot_list_a_file_under_the_label_of_a_signed_backup() {
        let key = Key::new("key");
        let signed = Manifest::example(Some(&key), true, "shard-1.catalog");
        let label = signed.label("backup", "shard-1.catalog");
        let forged = Manifest::example(Some(&key), false, &label);
        assert_eq!(forged.label("other", &label), label);
        assert!(Manifest::decode(&signed.encode()).is_ok());
        assert!(Manifest::decode(&forged.encode()).is_err());
    }

    #[test]
    fn backup_with_messages_has_the_newest_format_and_builds_on_an_older_one() {
        for key in [None, Some(&Key::new("key"))] {
            let [old, new] = [false, true].map(|has_messages| {
                let mut manifest = Manifest::default();
                manifest.set_format(key, has_messages);
                manifest.complete("backup", key);
                Manifest::decode(&manifest.encode()).expect("reads back")
            });
            // Version 0.4 refuses every format above 3.
            assert!(old.format <= 3);
            assert!(new.format > 3);
            assert_eq!(new.is_signed(), key.is_some());
            assert!(key.is_none_or(|it| new.check_signature("backup", it).is_ok()));
            assert!(new.may_build_on(&old));
        }
    }

    #[test]
    fn backup_builds_only_on_one_with_the_same_key_and_signing() {
        let (key, other) = (Key::new("key"), Key::new("other"));
        let all = [
            Manifest::example(None, true, "file"),
            Manifest::example(Some(&key), false, "file"),
            Manifest::example(Some(&key), true, "file"),
            Manifest::example(Some(&other), true, "file"),
        ];
        for backup in &all {
            assert!(all.iter().filter(|it| backup.may_build_on(it)).eq([backup]));
        }
        assert!(all[0].may_build_on(&Manifest::example(None, false, "file")));
    }
}
