//! This crate has no code. Its manifest enables the features that dependencies have in a build of
//! the whole workspace, so that `cargo test -p PACKAGE` reuses that build.
