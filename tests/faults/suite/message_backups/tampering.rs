//! Tests that changes to an encrypted backup are noticed, although they need no key.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::runtime::Runtime;

use super::{KEY, back_up, drain, fill, node};
use crate::Context;
use crate::admin::{done, ends_with, json};
use crate::folder::Folder;

/// Changes the text of a manifest, and computes its checksum again.
fn edit_manifest(backup: &Path, edit: impl Fn(&str) -> String) -> Result<()> {
    let path = backup.join("manifest.json");
    let text = fs::read_to_string(&path)?;
    let manifest: Value = serde_json::from_str(&text)?;
    let checksum = manifest["checksum"].as_str().context("no checksum")?;
    let compact = String::from_iter(text.lines().map(|it| it.trim().replacen("\": ", "\":", 1)));
    let edited = edit(&compact);
    ensure!(edited != compact, "the edit changes nothing in {compact}");
    let new = format!("{:x}", Sha256::digest(edited.replace(checksum, "")));
    Ok(fs::write(path, edited.replace(checksum, &new))?)
}

/// Removes the text from `start` up to and including the next `end`.
fn without(text: &str, start: &str, end: &str) -> String {
    let parts = text.split_once(start);
    let parts = parts.and_then(|(before, rest)| Some([before, rest.split_once(end)?.1]));
    parts.map_or_else(|| text.to_owned(), |it| it.concat())
}

fn without_catalog(manifest: &str) -> String {
    without(manifest, r#"{"name":"shard-"#, "},")
}

pub(crate) fn replaced_edited_or_renamed_encrypted_backup_is_refused(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("tampered-backups")?;
    let mut node = node(context, "backup-tampered", &backups)?;
    let running = node.start()?;
    fill(runtime, &node, "q", 0..8)?;
    let (plain, _) = back_up(&node)?;
    running.stop()?;
    node.set("WARREN_BACKUP_ENCRYPTION_KEY", KEY);
    let running = node.start()?;
    let (name, _) = back_up(&node)?;
    ensure!(drain(runtime, &node, "q")?.len() == 8);

    ensure!(
        done(&node, &["backup", "list"])?
            .matches("not encrypted")
            .count()
            == 1
    );
    for verb in ["verify", "restore"] {
        let refused = ends_with(&node, &["backup", verb, &plain], 1)?;
        ensure!(refused.contains("--allow-unencrypted"), "{refused}");
        let allowed = ends_with(&node, &["backup", verb, &plain, "--allow-unencrypted"], 0)?;
        ensure!(allowed.contains("is not encrypted"), "{allowed}");
    }
    ensure!(drain(runtime, &node, "q")?.len() == 8);

    let refuses = |name: &str, cause: &str| {
        let faults = ends_with(&node, &["backup", "verify", name], 3)?;
        let refused = ends_with(&node, &["backup", "restore", name], 1)?;
        ensure!(
            faults.contains(cause) && refused.contains(cause),
            "{faults} {refused}"
        );
        Ok(())
    };
    let backup = backups.path().join(&name);
    let original = fs::read(backup.join("manifest.json"))?;
    edit_manifest(&backup, without_catalog)?;
    refuses(&name, "signature mismatch")?;
    edit_manifest(&backup, |it| {
        without(it, r#""signature":""#, "\",").replace(r#""format":4"#, r#""format":2"#)
    })?;
    refuses(&name, "cannot be decrypted")?;
    fs::write(backup.join("manifest.json"), original)?;
    let renamed = "warren-other-20010909T014640.000Z";
    fs::rename(&backup, backups.path().join(renamed))?;
    refuses(renamed, "signature mismatch")?;
    fs::rename(backups.path().join(renamed), &backup)?;
    done(&node, &["backup", "restore", &name])?;
    ensure!(drain(runtime, &node, "q")?.into_iter().eq(0..8));
    running.stop()
}

/// Release 45fa73ee has written the fixture with [`KEY`]. It has eight messages in the queue `q`.
pub(crate) fn encrypted_backup_of_version_0_3_is_restored_with_a_warning(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("released-backups")?;
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/45fa73ee-backup.tar.gz");
    let mut tar = Command::new("tar");
    let tar = tar.arg("-xzf").arg(fixture).current_dir(backups.path());
    ensure!(tar.status()?.success(), "cannot unpack the fixture");
    let mut node = node(context, "backup-released", &backups)?;
    node.set("WARREN_BACKUP_ENCRYPTION_KEY", KEY);
    let running = node.start()?;
    let listed = json(&node, &["backup", "list"])?["backups"][0].clone();
    ensure!(listed["warning"] == "not signed", "{listed}");
    let name = listed["name"].as_str().context("no name")?;
    for verb in ["verify", "restore"] {
        let report = ends_with(&node, &["backup", verb, name], 0)?;
        ensure!(report.contains("unsigned manifest"), "{report}");
    }
    ensure!(drain(runtime, &node, "q")?.into_iter().eq(0..8));
    edit_manifest(&backups.path().join(name), without_catalog)?;
    for verb in ["verify", "restore"] {
        let faults = ends_with(&node, &["backup", verb, name], 3)?;
        ensure!(faults.contains("counts 8 messages"), "{faults}");
    }
    running.stop()
}
