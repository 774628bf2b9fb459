//! Bans specific paths, such as `std::fs`, in specific files. This is finer than the table of
//! package dependencies.
//!
//! Bans apply to code and `use` trees, never to strings or comments.

use super::Finding;
use super::source::Source;
use super::tokens::{self, Path};

/// Some paths that must not be used in some files.
struct Ban {
    /// The name for `// tidy: allow NAME: reason`. A ban without a name cannot be overridden.
    name: Option<&'static str>,
    words: &'static [Word],
    /// The files and directories (ending in `/`) that the ban applies to. Empty means all.
    within: &'static [&'static str],
    /// The files and directories that are exempt.
    except: &'static [&'static str],
    tests: Tests,
    why: &'static str,
}

/// A pattern that matches banned paths.
enum Word {
    /// These consecutive segments, anywhere in a path.
    Path(&'static str),
    /// A crate, as the first segment of an import or of a path with several segments.
    Crate(&'static str),
    /// A crate of which only these modules may be used.
    CrateBut(&'static str, &'static [&'static str]),
}

/// Whether a ban applies to test code.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tests {
    Exempt,
    Included,
    Only,
}

const CORES: &[&str] = &[
    "protocol/src/",
    "cluster/core/src/",
    "broker/model/src/",
    "broker/core/src/",
];
const STEPPED: &[&str] = &[
    "protocol/src/",
    "cluster/core/src/",
    "broker/model/src/",
    "broker/core/src/",
    "broker/link-engine/src/",
    "tests/sim/src/",
];

const BANS: &[Ban] = &[
    Ban {
        name: None,
        words: &[
            Word::Path("Instant::now"),
            Word::Path("std::time::Instant"),
            Word::Path("SystemTime"),
            Word::Path("std::net"),
            Word::Path("std::thread"),
            Word::Crate("rand"),
            Word::Crate("tokio"),
        ],
        within: STEPPED,
        except: &["tests/sim/src/main.rs"],
        tests: Tests::Included,
        why: "a core is pure, so pass time, randomness and input as arguments",
    },
    Ban {
        name: None,
        words: &[
            Word::Path("std::fs"),
            Word::Path("std::env"),
            Word::Path("std::process"),
            Word::Path("std::io::stdout"),
            Word::Path("std::io::stderr"),
            Word::Crate("tracing"),
        ],
        within: CORES,
        except: &[],
        tests: Tests::Exempt,
        why: "a core does no I/O, so return the effect as a value",
    },
    Ban {
        name: Some("hash-map"),
        words: &[
            Word::Path("collections::HashMap"),
            Word::Path("collections::HashSet"),
            Word::Path("collections::hash_map"),
            Word::Path("collections::hash_set"),
            Word::Path("RandomState"),
        ],
        within: CORES,
        except: &[],
        tests: Tests::Exempt,
        why: "its order differs between processes, so use a BTreeMap or an ordered table",
    },
    Ban {
        name: Some("hash-map"),
        words: &[
            Word::Path("collections::HashMap"),
            Word::Path("collections::HashSet"),
            Word::Path("RandomState"),
        ],
        within: &["tests/sim/src/"],
        except: &[],
        tests: Tests::Included,
        why: "its order differs between processes, so a seed would not replay",
    },
    Ban {
        name: None,
        words: &[Word::Crate("raft"), Word::Crate("raft_proto")],
        within: &[],
        except: &[
            "cluster/core/src/consensus.rs",
            "cluster/core/src/consensus/",
        ],
        tests: Tests::Included,
        why: "only cluster/core/src/consensus.rs and its submodules may use raft-rs",
    },
    Ban {
        name: None,
        words: &[Word::CrateBut(
            "warren_cluster_core",
            &[
                "age",
                "batch",
                "broken",
                "cases",
                "ids",
                "machine",
                "packed_set",
                "read",
                "rows",
                "send_buffer",
                "timing",
            ],
        )],
        within: &["broker/model/src/", "broker/core/src/"],
        except: &["broker/core/src/node/"],
        tests: Tests::Included,
        why: "broker/model and broker/core may use only age, batch, broken, cases, ids, machine, \
              packed_set, read, rows, send_buffer and timing",
    },
    Ban {
        name: None,
        words: &[Word::CrateBut(
            "warren_cluster_core",
            &["broken", "ids", "inbox", "rows"],
        )],
        within: &["broker/core/src/node/"],
        except: &[],
        tests: Tests::Included,
        why: "broker/core/src/node/ may use only broken and a lane's interface: ids, inbox, rows",
    },
    Ban {
        name: None,
        words: &[Word::Crate("serde"), Word::Crate("serde_json")],
        within: &["broker/model/src/", "broker/core/src/"],
        except: &["broker/model/src/interchange/"],
        tests: Tests::Included,
        why: "domain types have no serialization, so only interchange/ may use serde",
    },
    Ban {
        name: None,
        words: &[Word::Path("std::fs")],
        within: &["cluster/node/src/"],
        except: &[
            "cluster/node/src/driver/disk.rs",
            "cluster/node/src/driver/disk/",
            "cluster/node/src/util/files.rs",
            "cluster/node/src/local/",
            "cluster/node/src/tls/files.rs",
        ],
        tests: Tests::Exempt,
        why: "only disk.rs, files.rs, local/ and tls/files.rs may open files",
    },
    Ban {
        name: None,
        words: &[Word::Crate("sled")],
        within: &[],
        except: &["cluster/node/src/local/mod.rs"],
        tests: Tests::Included,
        why: "only cluster/node/src/local/mod.rs may use sled",
    },
    Ban {
        name: None,
        words: &[
            Word::Crate("prost"),
            Word::Crate("tonic"),
            Word::Crate("tonic_prost"),
        ],
        within: &["cluster/node/src/"],
        except: &[
            "cluster/node/src/rpc/",
            "cluster/node/src/net/grpc.rs",
            "cluster/node/src/membership/formation/discovery.rs",
            "cluster/node/src/join/",
            "cluster/node/src/proto/",
        ],
        tests: Tests::Included,
        why: "only rpc/, grpc.rs, discovery.rs, join/ and proto/ use gRPC",
    },
    Ban {
        name: None,
        words: &[Word::Crate("rcgen"), Word::Crate("x509_parser")],
        within: &[],
        except: &[
            "cluster/node/src/tls/",
            "broker/runtime/src/tls/x509.rs",
            // A signing key for tokens may be given as a certificate.
            "broker/backends/src/oauth2/key.rs",
            // These tests need certificates for mock servers.
            "broker/outbound/src/tests.rs",
            "tests/faults/suite/provisioning.rs",
        ],
        tests: Tests::Included,
        why: "only cluster/node/src/tls/ creates certificates; tls/x509.rs may also parse them",
    },
    Ban {
        name: None,
        words: &[Word::Path("TcpStream"), Word::Path("TcpSocket")],
        within: &["broker/"],
        except: &[
            "broker/perf/",
            "broker/net/src/",
            "broker/http/src/serve.rs",
            "broker/cli/src/health.rs",
            "broker/backends/src/ldap/pool.rs",
        ],
        tests: Tests::Exempt,
        why: "sockets are only in the net and perf crates, the HTTP server, the health probe and \
              the LDAP pool",
    },
    Ban {
        name: Some("sleep"),
        words: &[Word::Path("thread::sleep"), Word::Path("time::sleep")],
        within: &[],
        except: &[],
        tests: Tests::Only,
        why: "a test must wait for a condition, not for a fixed time",
    },
];

/// Names that an allowance may use.
pub(super) fn allowable() -> impl Iterator<Item = &'static str> {
    BANS.iter().filter_map(|ban| ban.name)
}

/// Checks one file against every ban.
pub(super) fn check(source: &Source, findings: &mut Vec<Finding>) {
    let paths = tokens::paths(&source.tokens);
    for ban in BANS.iter().filter(|ban| ban.applies_to(&source.path)) {
        for path in &paths {
            let Some(word) = ban.words.iter().find(|word| word.is_in(path)) else {
                continue;
            };
            let wanted = match ban.tests {
                Tests::Included => true,
                Tests::Exempt => !source.tests[path.line],
                Tests::Only => source.tests[path.line],
            };
            let allowed = |name| source.allows(name, path.line);
            if wanted && !ban.name.is_some_and(allowed) {
                let text = format!("`{}`: {}", word.shown(path), ban.why);
                findings.push(Finding::new(
                    source,
                    path.line,
                    ban.name.unwrap_or("words"),
                    text,
                ));
            }
        }
    }
}

impl Ban {
    fn applies_to(&self, path: &str) -> bool {
        let matches = |it: &&str| path == *it || (it.ends_with('/') && path.starts_with(it));
        let listed = |paths: &[&str]| paths.iter().any(matches);
        (self.within.is_empty() || listed(self.within)) && !listed(self.except)
    }
}

impl Word {
    fn is_in(&self, path: &Path) -> bool {
        let segments = &path.segments;
        let as_crate = segments.len() > 1 || path.imported;
        match self {
            Self::Path(word) => {
                let word: Vec<&str> = word.split("::").collect();
                segments.windows(word.len()).any(|window| window == word)
            }
            Self::Crate(name) => as_crate && segments[0] == *name,
            Self::CrateBut(name, modules) => {
                as_crate
                    && segments[0] == *name
                    && !segments
                        .get(1)
                        .is_some_and(|module| modules.contains(&module.as_str()))
            }
        }
    }

    fn shown(&self, path: &Path) -> String {
        match self {
            Self::Path(word) => (*word).to_owned(),
            Self::Crate(name) => (*name).to_owned(),
            Self::CrateBut(..) => path.segments.join("::"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rules that `code` in `path` breaks.
    fn broken(path: &str, code: &str) -> Vec<String> {
        let mut findings = Vec::new();
        check(&Source::new(path, code), &mut findings);
        findings.into_iter().map(|finding| finding.text).collect()
    }

    #[track_caller]
    fn bans(path: &str, code: &str, word: &str) {
        let found = broken(path, code);
        assert_eq!(found.len(), 1, "{path}: {code}: {found:?}");
        assert!(found[0].starts_with(&format!("`{word}`:")), "{found:?}");
    }

    #[track_caller]
    fn takes(path: &str, code: &str) {
        assert_eq!(broken(path, code), Vec::<String>::new(), "{path}: {code}");
    }

    #[test]
    fn impure_paths_are_banned_in_the_cores_and_the_simulator() {
        for core in CORES {
            let lib = format!("{core}lib.rs");
            bans(&lib, "let t = Instant::now();", "Instant::now");
            bans(
                &lib,
                "use std::time::{Duration, Instant};",
                "std::time::Instant",
            );
            bans(&lib, "use std::time::SystemTime;", "SystemTime");
            bans(&lib, "use std::{fs, fmt};", "std::fs");
            bans(&lib, "std::thread::spawn(f);", "std::thread");
            bans(&lib, "let a: std::net::IpAddr;", "std::net");
            bans(&lib, "rand::random()", "rand");
            bans(&lib, "use tokio::sync::mpsc;", "tokio");
            bans(&lib, "tracing::info!(x);", "tracing");
            bans(&lib, "std::env::var(x)", "std::env");
            bans(
                &lib,
                "use std::collections::{BTreeMap, HashMap};",
                "collections::HashMap",
            );
            bans(
                &lib,
                "use std::collections;\nx: collections::HashSet",
                "collections::HashSet",
            );
            takes(
                &lib,
                "use crate::ids::Instant; // std::fs\nlet s = \"tokio::x\"; self.rand",
            );
        }
        takes(
            "cluster/core/src/a.rs",
            "#[cfg(test)]\nmod tests {\n use std::fs;\n}",
        );
        bans("tests/sim/src/world.rs", "Instant::now()", "Instant::now");
        bans(
            "tests/sim/src/world.rs",
            "use std::collections::HashMap;",
            "collections::HashMap",
        );
        takes(
            "tests/sim/src/main.rs",
            "use std::time::Instant; Instant::now();",
        );
        takes(
            "broker/node/src/node/mod.rs",
            "Instant::now(); std::fs::read(x); HashMap::new()",
        );
    }

    #[test]
    fn a_hash_map_may_be_allowed_with_a_reason() {
        let code = "// tidy: allow hash-map: never walked\nuse std::collections::HashMap;";
        takes("broker/model/src/topology/direct.rs", code);
    }

    #[test]
    fn library_is_banned_outside_its_listed_files() {
        bans("cluster/core/src/lane.rs", "use raft::RawNode;", "raft");
        takes("cluster/core/src/consensus.rs", "use raft::RawNode;");
        takes("cluster/core/src/consensus/membership.rs", "raft::x()");
        takes("cluster/core/src/lane.rs", "let raft = self.raft; raft(x)");
        bans("cluster/node/src/driver/thread.rs", "sled::open(x)", "sled");
        takes(
            "cluster/node/src/local/mod.rs",
            "sled::open(x); std::fs::read(y)",
        );
        bans(
            "cluster/node/src/driver/thread.rs",
            "use std::fs::File;",
            "std::fs",
        );
        takes("cluster/node/src/driver/disk.rs", "use std::fs::File;");
        bans(
            "cluster/node/src/driver/handle.rs",
            "use tonic::Status;",
            "tonic",
        );
        takes("cluster/node/src/join/server.rs", "use tonic::Status;");
        bans("cluster/node/src/join/token.rs", "rcgen::x()", "rcgen");
        takes(
            "cluster/node/src/tls/files.rs",
            "std::fs::read(x); rcgen::x()",
        );
        bans(
            "broker/model/src/message.rs",
            "use serde::Serialize;",
            "serde",
        );
        takes(
            "broker/model/src/interchange/mod.rs",
            "use serde::Serialize;",
        );
        takes(
            "broker/model/src/interchange/parse.rs",
            "use serde::de::Visitor;",
        );
        bans(
            "broker/model/src/definitions/queue.rs",
            "serde_json::to_string(x)",
            "serde_json",
        );
    }

    #[test]
    fn socket_is_banned_outside_its_listed_files() {
        bans(
            "broker/node/src/node/mod.rs",
            "use tokio::net::TcpStream;",
            "TcpStream",
        );
        takes("broker/http/src/lib.rs", "TcpListener::bind(a)");
        takes("broker/net/src/connection.rs", "use tokio::net::TcpStream;");
        takes("broker/cli/src/health.rs", "use tokio::net::TcpStream;");
    }

    #[test]
    fn broker_core_may_use_only_the_listed_modules_of_cluster_core() {
        let path = "broker/core/src/shard/mod.rs";
        bans(
            path,
            "use warren_cluster_core::lane::Lane;",
            "warren_cluster_core::lane::Lane",
        );
        bans(
            path,
            "use warren_cluster_core::{ids, log};",
            "warren_cluster_core::log",
        );
        takes(
            path,
            "use warren_cluster_core::{batch, ids::{Seq, Term}, machine, rows};",
        );
        takes(
            "cluster/node/src/lib.rs",
            "use warren_cluster_core::lane::Lane;",
        );
    }

    #[test]
    fn sleep_is_banned_only_in_tests() {
        bans(
            "tests/faults/src/a.rs",
            "std::thread::sleep(d)",
            "thread::sleep",
        );
        bans(
            "x/src/a.rs",
            "#[test]\nfn f() { tokio::time::sleep(d) }",
            "time::sleep",
        );
        takes("x/src/a.rs", "std::thread::sleep(d)");
        takes(
            "tests/faults/src/a.rs",
            "thread::sleep(d) // tidy: allow sleep: polls a process",
        );
    }
}
