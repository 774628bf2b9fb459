//! `cargo xtask auth`: tests the authentication backends against real servers, in `tests/auth/`.

use anyhow::Result;

use crate::ci::program_under_test;
use crate::python;
use crate::workspace::Workspace;

/// `arguments` are passed to pytest.
pub(crate) fn run(arguments: Vec<String>) -> Result<()> {
    let workspace = Workspace::load()?;
    let warren = program_under_test(&workspace)?;
    python::interpreter(&workspace, "auth")?
        .env("WARREN_BIN", warren.to_string_lossy())
        .args(["-m", "pytest", "-q", "-ra", "-p", "no:cacheprovider"])
        .arg(workspace.root.join("tests/auth").to_string_lossy())
        .args(arguments)
        .run()
}
