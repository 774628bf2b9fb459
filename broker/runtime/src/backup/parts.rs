//! Divides a large definitions file into parts that can be imported one after another.
//!
//! Invariants:
//! - The queues of an MQTT session share a part with their bindings (rule 23).
//! - Temporary files are unlinked before they are written, so even a crash frees their space.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufWriter, Read as _, Seek as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use warren_broker_core::auth::identity::ADMINISTRATOR;
use warren_broker_core::definitions::mqtt::{SHARED_PREFIX, addressed_client};
use warren_broker_core::interchange::Definitions;
use warren_broker_core::topology::Topology;

use super::manifest::Manifest;
use super::scan::{LargeFile, Object, PartWriter, parse_part, unreadable};
use super::{Backups, Error, Info, Selection};
use crate::broker::alarms::disk_free;
use crate::broker::random;
use crate::import::{LaterParts, LoadPart};
use crate::storage::OBJECT_BYTES_MAX;

/// Limits the open files, which are about twice as many.
const PARTS_MAX: u64 = 128;
/// A part has about an eighth of the size of the largest file that is parsed at once.
const PARTS_PER_FILE: u64 = 8;

/// In the order of the import.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    First,
    Queues(u32),
    /// The bindings of shared subscriptions' queues, which depend on the members in all parts.
    Groups,
    /// Users follow the queues, so that a new user cannot connect before its session is complete.
    Users(u32),
}

/// The vhosts and names of shared subscriptions.
type Groups = BTreeSet<(String, String)>;

impl Backups {
    /// The definitions file of a backup, if it must be read in parts.
    pub(super) fn large_file(
        &self,
        name: &str,
        manifest: &Manifest,
    ) -> Result<Option<LargeFile>, Error> {
        let sum = manifest.sum_of(manifest.definitions()).ok();
        let sum = sum.filter(|it| it.bytes > self.whole_bytes_max && manifest.key.is_none());
        let Some((sum, root)) = sum.zip(self.store().directory()) else {
            return Ok(None);
        };
        // This refuses an unencrypted backup that the caller does not trust.
        self.key_of(name, manifest)?;
        let part_bytes = (self.whole_bytes_max / PARTS_PER_FILE).max(1);
        Ok(Some(LargeFile {
            backup: name.to_owned(),
            path: root.join(name).join(&sum.name),
            parts: sum.bytes.div_ceil(part_bytes).min(PARTS_MAX) as u32,
            sum,
        }))
    }

    /// `None` leaves the backup to the ordinary reader, which also reports an unusable manifest.
    pub(super) async fn find_large(&self, name: &str) -> Result<Option<(Info, LargeFile)>, Error> {
        if self.store().is_bucket() {
            return Ok(None);
        }
        let Ok(Ok(manifest)) = self.existing_manifest(name).await else {
            return Ok(None);
        };
        let file = self.large_file(name, &manifest)?;
        Ok(file.map(|it| (self.describe(name.to_owned(), &Ok(manifest)), it)))
    }
}

impl LargeFile {
    fn part_of(&self, object: &Object<'_>) -> Part {
        let fields = &object.fields;
        let number = |seed: u32, name: &[u8]| crc32c::crc32c_append(seed, name) % self.parts;
        match (object.section, object.queue().map(str::as_bytes)) {
            ("bindings", Some(queue)) if queue.starts_with(SHARED_PREFIX) => Part::Groups,
            (_, Some(queue)) => {
                let name = addressed_client(queue).map_or(queue, |it| it.0);
                Part::Queues(number(crc32c::crc32c(fields.vhost.as_bytes()), name))
            }
            // Administrators come first, because a plan refuses to demote the last one.
            ("users", _) if !fields.tags.iter().any(|it| it == ADMINISTRATOR) => {
                Part::Users(number(0, fields.name.as_bytes()))
            }
            ("permissions" | "topic_permissions", _) => {
                Part::Users(number(0, fields.user.as_bytes()))
            }
            _ => Part::First,
        }
    }

    /// Checks the file and the size of each part, and parses the objects that `keeps` selects.
    pub(super) fn read(
        &self,
        keeps: &mut dyn FnMut(&Object<'_>) -> Result<bool, Error>,
    ) -> Result<Definitions, Error> {
        let mut sizes = BTreeMap::<Part, usize>::new();
        let mut kept = PartWriter::new(Vec::<u8>::new());
        self.scan(&mut |object| {
            let size = sizes.entry(self.part_of(object)).or_default();
            *size += object.json.len() + 1;
            if keeps(object)? {
                kept.push(object)
                    .map_err(|it| self.damaged(unreadable(it)))?;
            }
            if kept.out.len().max(*size) > OBJECT_BYTES_MAX {
                return Err(Error::Invalid(format!(
                    "{}: the {} that a restore must read together exceed {OBJECT_BYTES_MAX} bytes",
                    self.backup, object.section
                )));
            }
            Ok(())
        })?;
        parse_part(kept.out).map_err(|it| self.damaged(it))
    }

    /// The reason why the file cannot be restored, if there is one.
    pub(super) fn fault(&self) -> Option<String> {
        // Names with invalid UTF-8 can become equal, which only parsing them together detects.
        let read = self.read(&mut |it| Ok(it.fields.name.contains(char::REPLACEMENT_CHARACTER)));
        read.err().map(|error| match error {
            Error::Damaged { faults, .. } => faults.join("; "),
            other => other.to_string(),
        })
    }

    /// The first part, with the selected queue and its bindings if there is one.
    pub(super) fn first_part(&self, selection: &Selection) -> Result<Definitions, Error> {
        let wanted = selection.vhost.as_deref().zip(selection.queue.as_deref());
        self.read(&mut |it| {
            Ok(match it.queue() {
                Some(queue) => wanted == Some((it.fields.vhost.as_str(), queue)),
                None => self.part_of(it) == Part::First,
            })
        })
    }

    /// Returns the first part, and writes the later parts of one vhost or of all to `directory`.
    /// It leaves `spare` bytes free there, because the shards need the same disk.
    pub(super) fn split(
        &self,
        vhost: Option<&str>,
        present: &Topology,
        directory: &Path,
        spare: u64,
    ) -> Result<(Definitions, LaterParts), Error> {
        let failed = |cause: io::Error| Error::Temporary {
            directory: directory.display().to_string(),
            cause,
        };
        let mut room = disk_free(directory).map_err(failed)?.saturating_sub(spare);
        let full = || {
            failed(io::Error::other(
                "they would leave too little free disk space",
            ))
        };
        let mut writers = BTreeMap::<Part, PartWriter<BufWriter<File>>>::new();
        let mut later = LaterParts::default();
        let mut groups = Groups::new();
        let first = self.read(&mut |object| {
            let part = self.part_of(object);
            let fields = &object.fields;
            let applies = || object.queue().is_some() || present.user(&fields.user).is_some();
            if part == Part::First || vhost.is_some_and(|it| it != fields.vhost || !applies()) {
                return Ok(part == Part::First);
            }
            later.new_queues += usize::from(is_missing_queue(object, present));
            if fields.source.as_bytes().starts_with(SHARED_PREFIX) && part != Part::Groups {
                groups.insert((fields.vhost.clone(), fields.source.clone()));
            }
            room = room
                .checked_sub(object.json.len() as u64 + 1)
                .ok_or_else(full)?;
            let writer = match writers.entry(part) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(temporary(directory).map_err(failed)?),
            };
            writer.push(object).map_err(failed)?;
            Ok(false)
        })?;
        for (part, writer) in writers {
            let file = writer
                .out
                .into_inner()
                .map_err(|it| failed(it.into_error()))?;
            let groups = (part == Part::Groups).then(|| std::mem::take(&mut groups));
            later.parts.push(loader(file, groups.unwrap_or_default()));
        }
        Ok((first, later))
    }
}

pub(super) fn is_missing_queue(object: &Object<'_>, present: &Topology) -> bool {
    let name = object.fields.name.as_bytes();
    object.section == "queues"
        && present
            .vhost(&object.fields.vhost)
            .is_none_or(|it| it.queue(name).is_none())
}

fn temporary(directory: &Path) -> io::Result<PartWriter<BufWriter<File>>> {
    let path = directory.join(format!(".restore-{:x}", random()));
    let mut options = File::options();
    options.read(true).write(true).create_new(true).mode(0o600);
    let file = options.open(&path)?;
    fs::remove_file(path)?;
    Ok(PartWriter::new(BufWriter::new(file)))
}

/// As in a plan of the whole file, one of the `groups` stays unbound if all its members have left.
fn loader(mut file: File, groups: Groups) -> LoadPart {
    Box::new(move |present: &Topology| -> Result<Definitions, String> {
        let mut text = Vec::new();
        let read = file.rewind().and_then(|()| file.read_to_end(&mut text));
        read.map_err(|error| error.to_string())?;
        let mut part = parse_part(text)?;
        for (name, contents) in part.contents.iter_mut().filter(|_| !groups.is_empty()) {
            let vhost = present.vhost(name);
            contents.bindings.retain(|_, binding| {
                let group = &binding.destination;
                vhost.is_some_and(|it| it.is_source(group.as_bytes()))
                    || !groups.contains(&(name.clone(), group.clone()))
            });
        }
        Ok(part)
    })
}
