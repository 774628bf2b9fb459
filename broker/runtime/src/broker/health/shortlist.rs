//! Keeps the largest symptoms of each kind and vhost, and counts the others.
//!
//! Invariant: neither another vhost's symptoms nor muted ones can displace all symptoms of a vhost.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::finding::LISTED_PER_KIND;
use super::kinds::Kind;
use super::mutes::Mutes;
use super::report::{Omitted, Symptom, Symptoms};

/// The vhosts share this many places per kind. Each vhost gets at least one.
const PLACES_PER_KIND: usize = 200;

pub(super) struct Shortlist<'a> {
    mutes: &'a Mutes,
    /// By kind, whether they are muted, and vhost.
    groups: BTreeMap<(Kind, bool), BTreeMap<Arc<str>, Group>>,
}

#[derive(Default)]
struct Group {
    /// In descending order of their counts.
    largest: Vec<Symptom>,
    offered: usize,
}

impl<'a> Shortlist<'a> {
    pub(super) fn new(mutes: &'a Mutes) -> Self {
        Self {
            mutes,
            groups: BTreeMap::new(),
        }
    }

    /// Returns the symptom if it gets a place, so that the caller can add its time and detail.
    pub(super) fn offer(
        &mut self,
        kind: Kind,
        (vhost, name): (&Arc<str>, &[u8]),
        count: u64,
    ) -> Option<&mut Symptom> {
        let is_muted = self.mutes.find(kind, Some(&**vhost), Some(name)).is_some();
        let groups = self.groups.entry((kind, is_muted)).or_default();
        let group = groups.entry(Arc::clone(vhost)).or_default();
        group.offered += 1;
        let at = group.largest.partition_point(|it| it.count >= count);
        if at == LISTED_PER_KIND {
            return None;
        }
        group.largest.truncate(LISTED_PER_KIND - 1);
        let symptom = Symptom {
            kind,
            vhost: vhost.to_string(),
            name: name.to_vec(),
            count,
            since_ms: 0,
            detail: String::new(),
        };
        group.largest.insert(at, symptom);
        group.largest.get_mut(at)
    }

    pub(super) fn finish(self) -> Symptoms {
        let mut symptoms = Symptoms::default();
        for ((kind, is_muted), groups) in self.groups {
            let places = (PLACES_PER_KIND / groups.len()).max(1);
            for (vhost, mut group) in groups {
                group.largest.truncate(places);
                let count = (group.offered - group.largest.len()) as u64;
                if count > 0 && !is_muted {
                    let vhost = Some(vhost.to_string());
                    symptoms.omitted.push(Omitted { kind, vhost, count });
                }
                symptoms.listed.append(&mut group.largest);
            }
        }
        symptoms
    }
}
