//! Checks before a start that the node will be able to write a file.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// Checks that `path` can be opened for writing, or created with `contents`. The file itself is
/// neither changed nor created, because it might get the wrong owner.
pub(super) fn check(path: &Path, contents: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    match path.ancestors().find(|it| it.exists()) {
        Some(directory) if directory != path => {
            let probe = directory.join(format!(".warren-check-{}", std::process::id()));
            let written = File::create_new(&probe)?.write_all(contents);
            let removed = fs::remove_file(probe);
            written.and(removed)
        }
        _ => File::options().append(true).open(&path).map(drop),
    }
}
