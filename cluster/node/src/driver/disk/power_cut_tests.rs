//! Runs the real log and its recovery on real files, with power cuts during writes.
//!
//! The simulator's disk does not use the log writer, which rewrites bytes that are already durable.

use std::fs;

use bytes::Bytes;
use warren_cluster_core::ids::{Index, Instant, ShardId, Term};
use warren_cluster_core::log::disk::Op;
use warren_cluster_core::log::{Item, Log, Options, Recovery};

use super::{Files, Gauges};
use crate::testing::TempDir;
use crate::util::clock::Clock;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// One size is not a multiple of a block.
const SEGMENT_BYTES: [u32; 3] = [32 << 10, 100_008, 3 << 20];

struct Run {
    seed: u64,
    random: u64,
    dir: TempDir,
    /// The payloads of all entries, of which the first `durable` must survive.
    entries: Vec<Bytes>,
    durable: usize,
    /// The number of writes of which some sectors have reached the disk, but not all.
    torn_writes: u32,
}

impl Run {
    fn below(&mut self, bound: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 33) as usize % bound
    }

    /// Recovers the log, which must be a prefix of the entries that includes all durable ones.
    fn recover(&mut self) -> (Files, Log) {
        let seed = self.seed;
        let files = Files::open(self.dir.path()).expect("opens");
        let options = Options {
            segment_bytes: SEGMENT_BYTES[seed as usize % SEGMENT_BYTES.len()],
            ..Options::new(1)
        };
        let mut found = Vec::new();
        let log = Recovery::open(options, &mut &files).and_then(|mut recovery| {
            while let Some(Item::Entry { payload, .. }) = recovery.next(&mut &files)? {
                found.push(payload);
            }
            Ok(recovery.finish())
        });
        let log = log.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(found.len() >= self.durable, "seed {seed}: lost entries");
        assert!(
            self.entries.starts_with(&found),
            "seed {seed}: wrong entries"
        );
        (self.durable, self.entries) = (found.len(), found);
        (files, log)
    }

    fn append(&mut self, log: &mut Log) {
        // The two largest sizes exceed the buffers of a direct and of a cached write.
        let bytes = match self.below(64) {
            0 => 2_200_000,
            1..4 => 300_000,
            4..32 => self.below(10_000),
            _ => 0,
        } + self.below(300);
        let pattern = Vec::from_iter((0..251).map(|_| self.below(256) as u8));
        let payload = Bytes::from(pattern.repeat(bytes / pattern.len() + 1)).slice(..bytes);
        let index = Index(self.entries.len() as u64 + 1);
        log.append_entry(ShardId(1), Term(1), index, 0, &payload);
        self.entries.push(payload);
    }

    fn write_until_power_cut(&mut self, files: &Files, mut log: Log) {
        let (clock, gauges) = (Clock::start(), Gauges::default());
        loop {
            let mut ops = Vec::new();
            log.submit(Instant(0), &mut ops);
            if ops.is_empty() {
                assert_eq!(log.pending_bytes(), 0, "seed {}", self.seed);
                self.durable = self.entries.len();
                (0..=self.below(3)).for_each(|_| self.append(&mut log));
            }
            for mut op in ops {
                let (path, mut before_cut) = (files.path(op.file()), None);
                if let Op::Write { file, uncached, .. } = &mut op {
                    *uncached = self.below(2) == 0;
                    match self.below(7) {
                        0 => before_cut = Some(fs::read(&path).expect("reads")),
                        1 => files.close(*file),
                        _ => {}
                    }
                }
                let completion = files.perform(op, &clock, &gauges);
                log.complete(completion).expect("succeeds");
                if let Some(before) = before_cut {
                    let torn = self.tear(&before, &fs::read(&path).expect("reads"));
                    return fs::write(path, torn).expect("writes");
                }
            }
        }
    }

    /// The file's contents if a random subset of a write's sectors reaches the disk.
    fn tear(&mut self, before: &[u8], after: &[u8]) -> Vec<u8> {
        assert_eq!(before.len(), after.len(), "no write extends its file");
        let percent = [10, 50, 90, 100][self.below(4)];
        let sectors = before.chunks(SECTOR_BYTES).zip(after.chunks(SECTOR_BYTES));
        let sectors = sectors.map(|(old, new)| if self.below(100) < percent { new } else { old });
        let torn = Vec::from_iter(sectors).concat();
        self.torn_writes += u32::from(torn != before && torn != after);
        torn
    }
}

#[test]
fn durable_entries_survive_power_cuts_that_keep_any_sectors_of_a_write() {
    let (mut torn_writes, mut durable) = (0, 0);
    for seed in 0..12 {
        let mut run = Run {
            seed,
            random: seed,
            dir: TempDir::new("power-cuts"),
            entries: Vec::new(),
            durable: 0,
            torn_writes: 0,
        };
        for _ in 0..8 {
            let (files, log) = run.recover();
            run.write_until_power_cut(&files, log);
        }
        run.recover();
        torn_writes += run.torn_writes;
        durable += run.durable;
    }
    assert!(
        torn_writes > 20 && durable > 500,
        "{torn_writes}, {durable}"
    );
}
