//! `manifest.json`, which lists a backup's files and their checksums, including its own.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub(super) const MANIFEST: &str = "manifest.json";
/// A backup with only unencrypted definitions keeps format 1, which all versions can read.
const FORMAT_PLAIN: u32 = 1;
const FORMAT: u32 = 2;
const DEFINITIONS: &str = "definitions.json";
const DEFINITIONS_ENCRYPTED: &str = "definitions.json.enc";
pub(super) const BYTES_LIMIT: u64 = 1 << 20;

/// What stands in the file.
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
    /// What definitions files cannot say.
    pub(super) notes: Vec<String>,
    pub(super) files: Vec<FileSum>,
    /// The id of the key that the backup is encrypted with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) messages: Option<Messages>,
    /// SHA-256 of this file's values, with nothing in this one.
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

impl FileSum {
    pub(super) fn of(name: &str, contents: &[u8]) -> Self {
        Self {
            name: name.to_owned(),
            bytes: contents.len() as u64,
            sha256: sha256(contents),
        }
    }

    /// Compares the contents of a file with its length and checksum.
    pub(super) fn check(&self, contents: &[u8]) -> Result<(), String> {
        let name = &self.name;
        let bytes = contents.len() as u64;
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
        if sha256(contents) != self.sha256 {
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
            checksum: String::new(),
        }
    }
}

impl Manifest {
    /// The contents of the file.
    pub(super) fn encode(mut self) -> Bytes {
        if self.key.is_some() || self.messages.is_some() {
            self.format = FORMAT;
        }
        self.checksum = self.sum();
        let text = serde_json::to_string_pretty(&self).expect("its values are text and numbers");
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
        Ok(manifest)
    }

    /// The name of the file with the definitions.
    pub(super) fn definitions(&self) -> &'static str {
        match self.key {
            Some(_) => DEFINITIONS_ENCRYPTED,
            None => DEFINITIONS,
        }
    }

    /// The length that a file had; 0 for one that is not known.
    pub(super) fn bytes_of(&self, name: &str) -> u64 {
        let file = self.files.iter().find(|file| file.name == name);
        file.map_or(0, |file| file.bytes)
    }

    pub(super) fn sum_of(&self, name: &str) -> Result<FileSum, String> {
        let file = self.files.iter().find(|file| file.name == name).cloned();
        file.ok_or_else(|| format!("{MANIFEST} does not list {name}"))
    }

    fn sum(&self) -> String {
        let bare = Self {
            checksum: String::new(),
            ..self.clone()
        };
        let text = serde_json::to_vec(&bare).expect("its values are text and numbers");
        sha256(&text)
    }
}

fn sha256(bytes: &[u8]) -> String {
    format!("{:x}", Sha256::digest(bytes))
}
