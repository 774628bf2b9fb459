//! Shared helpers for this crate's unit tests.

mod stub;

use bytes::Bytes;

use crate::consensus::Consensus;
use crate::ids::{BodyLocation, Incarnation, NodeId, ShardId, Term};
use crate::machine::{Bodies, Machine};
use crate::origin::{self, Origin};
use crate::replica::{Replica, State};
use crate::rows::Rows;

pub(crate) use stub::Stub;

/// An unlogged replica on node 1.
pub(crate) fn replica() -> Replica<Rows, u32> {
    replica_of(Rows::default())
}

pub(crate) fn replica_of<M: Machine>(machine: M) -> Replica<M, u32> {
    let origin = Origin::new(origin::Options {
        node: NodeId(1),
        incarnation: Incarnation(1),
        pending_bytes_limit: 1,
        resend_after_millis: 1,
        queues_large_entries: false,
    });
    let state = State::new(ShardId(1), machine);
    Replica::new(state, Consensus::unlogged(Term(1)), origin)
}

/// A message store for machines that never ask for a body.
pub(crate) struct NoBodies;

impl Bodies for NoBodies {
    fn get(&mut self, _place: BodyLocation, _len: u32) -> Option<Bytes> {
        None
    }

    fn want(&mut self, _key: u64, _id: u64, _place: BodyLocation, _len: u32) -> bool {
        true
    }

    fn retain(&mut self, _key: u64, _id: u64, _place: BodyLocation, _len: u32) {}

    fn release(&mut self, _place: BodyLocation, _len: u32) {}
}

/// Returns the bytes of a hexadecimal file in `testdata`, which this build must write and later
/// builds must read. `UPDATE_EXPECT=1` first replaces the file with `bytes`. Use that only for a
/// new format version.
pub(crate) fn fixture(name: &str, bytes: &[u8]) -> Vec<u8> {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    if option_env!("UPDATE_EXPECT").is_some() {
        let lines = bytes.chunks(32).map(|line| {
            let digits = line.iter().map(|byte| format!("{byte:02x}"));
            digits.collect::<String>() + "\n"
        });
        update(&path.join(name), &lines.collect::<String>());
    }
    recorded(name)
}

/// The bytes of a fixture that an earlier build wrote.
pub(crate) fn recorded(name: &str) -> Vec<u8> {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let text = std::fs::read_to_string(path.join(name)).expect("the fixture is in the tree");
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    let byte = |pair: &[u8]| {
        let pair = std::str::from_utf8(pair).expect("hexadecimal digits");
        u8::from_str_radix(pair, 16).expect("hexadecimal digits")
    };
    digits.chunks(2).map(byte).collect()
}

#[allow(clippy::disallowed_methods)] // the one place where a test writes into the tree
fn update(path: &std::path::Path, text: &str) {
    std::fs::write(path, text).expect("the tree can be written to");
}
