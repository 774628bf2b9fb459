//! Reports the vhosts whose publishers wait for an unfinished import (decision 0009).

use super::assess::{Assessor, Suspicion};
use super::finding::Object;
use super::kinds::Kind;

pub(super) fn assess(assessor: &mut Assessor<'_>) {
    let topology = assessor.facts.topology;
    for vhost in topology.importing_vhosts() {
        if let Some(since_ms) = assessor.confirm(Suspicion::Import(vhost.version())) {
            let cause = "An import or a restore is still running, or was interrupted. Publishes \
                         wait, because their bindings may be missing.";
            let object = Object {
                node: None,
                vhost: Some(vhost.name().to_string()),
                name: Some(b"import".to_vec()),
            };
            let finding = assessor.add(Kind::ImportUnfinished, object, cause.to_owned());
            finding.since_ms = since_ms;
        }
    }
}
