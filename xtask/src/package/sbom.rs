//! Writes the software bill of materials (SBOM) in the CycloneDX format. It lists the crates that
//! are linked into the binary, and the npm packages in the web console's bundle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use xtask_call::Call;

const CONSOLE_LOCK: &str = "broker/console/web/package-lock.json";

#[derive(Default)]
struct Component {
    name: String,
    version: String,
    license: String,
    /// The package URLs of the direct dependencies.
    dependencies: BTreeSet<String>,
}

/// The SBOM of the source tree at `root` for a Rust target. `musl` is that library's version.
pub(super) fn generate(root: &Path, target: &str, musl: Option<&str>) -> Result<Value> {
    // Unlike `cargo metadata`, `cargo tree` resolves features as a build of this package does.
    let tree = Call::cargo("tree")
        .args(["--locked", "--package", "warren", "--color", "never"])
        .args(["--edges", "normal,no-proc-macro", "--target", target])
        .args(["--prefix", "depth", "--format", " {l}|{p}"])
        .output()?;
    let lock = fs::read_to_string(root.join(CONSOLE_LOCK)).context(CONSOLE_LOCK)?;
    document(
        &tree,
        &serde_json::from_str(&lock).context(CONSOLE_LOCK)?,
        musl,
    )
}

fn document(tree: &str, npm_lock: &Value, musl: Option<&str>) -> Result<Value> {
    let (root, mut components) = crates(tree)?;
    let musl = musl.map(|version| c_library("musl", version, "MIT"));
    // The crate's version ends with that of the C library in it, which has another licence.
    let wrapper = components
        .values()
        .find(|it| it.name == "tikv-jemalloc-sys");
    let jemalloc = wrapper.and_then(|it| it.version.split(['+', '-']).nth(1));
    let jemalloc = jemalloc.map(|version| c_library("jemalloc", version, "BSD-2-Clause"));
    for (url, component) in npm_packages(npm_lock).chain(musl).chain(jemalloc) {
        let product = components.entry(root.clone()).or_default();
        product.dependencies.insert(url.clone());
        components.insert(url, component);
    }
    let describe = |url: &String, kind| {
        let component = &components[url];
        json!({
            "type": kind, "bom-ref": url, "purl": url,
            "name": component.name, "version": component.version,
            "licenses": [{"expression": component.license}],
        })
    };
    let libraries = components.keys().filter(|url| **url != root);
    let graph = components.iter();
    let graph = graph.map(|(url, it)| json!({"ref": url, "dependsOn": it.dependencies}));
    Ok(json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"component": describe(&root, "application")},
        "components": Vec::from_iter(libraries.map(|url| describe(url, "library"))),
        "dependencies": Vec::from_iter(graph),
    }))
}

fn c_library(name: &str, version: &str, license: &str) -> (String, Component) {
    let component = Component {
        name: name.to_owned(),
        version: version.to_owned(),
        license: license.to_owned(),
        dependencies: BTreeSet::new(),
    };
    (format!("pkg:generic/{name}@{version}"), component)
}

/// Reads lines of the form `DEPTH LICENSE|NAME vVERSION ..`. Returns the root's package URL too.
fn crates(tree: &str) -> Result<(String, BTreeMap<String, Component>)> {
    let mut components = BTreeMap::<String, Component>::new();
    let mut ancestors: Vec<String> = Vec::new();
    for line in tree.lines() {
        let parse = || {
            let (depth, rest) = line.split_once(' ')?;
            let (license, package) = rest.split_once('|')?;
            let (name, rest) = package.split_once(" v")?;
            Some((depth.parse().ok()?, license, name, rest.split(' ').next()?))
        };
        let (depth, license, name, version) =
            parse().with_context(|| format!("cannot parse this line of `cargo tree`: {line}"))?;
        let url = format!("pkg:cargo/{name}@{}", version.replace('+', "%2B"));
        ancestors.truncate(depth);
        if let Some(parent) = ancestors.last().and_then(|it| components.get_mut(it)) {
            parent.dependencies.insert(url.clone());
        }
        components.entry(url.clone()).or_insert_with(|| Component {
            name: name.to_owned(),
            version: version.to_owned(),
            // Old manifests separate alternatives with a slash, which is not valid SPDX.
            license: Vec::from_iter(license.split('/').map(str::trim)).join(" OR "),
            dependencies: BTreeSet::new(),
        });
        ancestors.push(url);
    }
    let root = ancestors.into_iter().next();
    Ok((root.context("`cargo tree` printed nothing")?, components))
}

/// The packages of a `package-lock.json`, without the development tools.
fn npm_packages(lock: &Value) -> impl Iterator<Item = (String, Component)> {
    let packages = lock["packages"].as_object().into_iter().flatten();
    let shipped = packages.filter(|(_, package)| package["dev"] != true);
    shipped.filter_map(|(path, package)| {
        let (_, name) = path.rsplit_once("node_modules/")?;
        let version = package["version"].as_str()?;
        let component = Component {
            name: name.to_owned(),
            version: version.to_owned(),
            license: package["license"].as_str().unwrap_or_default().to_owned(),
            dependencies: BTreeSet::new(),
        };
        let url = format!("pkg:npm/{}@{version}", name.replace('@', "%40"));
        Some((url, component))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sbom_lists_the_c_library_in_the_jemalloc_crate() {
        let tree = "0 Apache-2.0|warren v1.0.0\n1 MIT|tikv-jemalloc-sys v0.8.0+5.4.0-1-g27ab\n";
        let sbom = document(tree, &json!({}), None).unwrap();
        assert_eq!(sbom["components"][1]["purl"], "pkg:generic/jemalloc@5.4.0");
    }

    #[test]
    fn sbom_lists_each_shipped_package_once_with_its_dependencies() {
        let tree = "0 Apache-2.0|warren v1.0.0 (/src/node)\n1 MIT / Apache-2.0|a v2.0.0+x\n\
                    2 MIT|b v3.0.0\n1 MIT|b v3.0.0 (*)\n";
        let lock = json!({"packages": {
            "": {"name": "console"},
            "node_modules/@s/ui": {"version": "4.0.0", "license": "ISC"},
            "node_modules/linter": {"version": "5.0.0", "dev": true},
        }});
        let sbom = document(tree, &lock, Some("1.2")).unwrap();
        let urls = json!([
            "pkg:cargo/a@2.0.0%2Bx",
            "pkg:cargo/b@3.0.0",
            "pkg:generic/musl@1.2",
            "pkg:npm/%40s/ui@4.0.0"
        ]);
        let components = sbom["components"].as_array().unwrap();
        let listed = Value::from_iter(components.iter().map(|it| it["purl"].clone()));
        assert_eq!(listed, urls);
        let license = &components[0]["licenses"][0]["expression"];
        assert_eq!(license, "MIT OR Apache-2.0");
        assert_eq!(sbom["dependencies"][0]["dependsOn"], json!([urls[1]]));
        assert_eq!(sbom["dependencies"][2]["dependsOn"], urls);
        assert!(!sbom.to_string().contains("/src/"), "no local paths");
        assert!(document("warning: x", &lock, None).is_err());
    }
}
