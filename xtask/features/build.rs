//! Cargo applies the manifest's `[build-dependencies]` only if the package has a build script.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
