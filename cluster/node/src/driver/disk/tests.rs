//! Tests the disk operations on real files.

use super::*;
use crate::testing::TempDir;
use warren_cluster_core::ids::{SegmentId, ShardId};
use warren_cluster_core::log::disk::Token;

const SEGMENT: FileName = FileName::Segment(SegmentId(7));

struct Bench {
    _dir: TempDir,
    files: Arc<Files>,
    disk: Disk,
    done: Receiver<Completion>,
}

fn bench(name: &str) -> Bench {
    let dir = TempDir::new(name);
    let files = Arc::new(Files::open(&dir.path().join("lane")).expect("opens"));
    let (sender, done) = unbounded();
    let complete: Complete = Arc::new(move |completion| {
        let _ = sender.send(completion);
    });
    let disk = Disk::start(&files, Clock::start(), &complete).expect("threads");
    Bench {
        _dir: dir,
        files,
        disk,
        done,
    }
}

impl Bench {
    fn run(&self, op: Op) -> Result<Data, DiskError> {
        let token = op.token();
        let threads = self.disk.queue(&mut vec![op]);
        threads.iter().flatten().for_each(Thread::unpark);
        let completion = self.done.recv().expect("answered");
        assert_eq!(completion.token, token);
        completion.result
    }
}

#[test]
fn synced_write_reads_back() {
    let bench = bench("disk");
    let create = Op::Create {
        file: SEGMENT,
        zeroed: (2 << 20) + 5,
        token: Token(1),
    };
    assert!(matches!(bench.run(create), Ok(Data::Done)));
    let expected = Bytes::from_iter((0..3000_u32).flat_map(u32::to_le_bytes));
    let write = Op::Write {
        file: SEGMENT,
        offset: 4096,
        contents: Contents::Encoded(expected.clone()),
        sync: true,
        uncached: true,
        token: Token(2),
    };
    assert!(matches!(bench.run(write), Ok(Data::Done)));
    assert_eq!(bench.disk.gauges.syncs.load(Ordering::Relaxed), 1);
    let read = Op::Read {
        file: SEGMENT,
        offset: 4096,
        len: 12_000,
        token: Token(3),
    };
    let Ok(Data::Bytes(bytes)) = bench.run(read) else {
        panic!("reads");
    };
    assert_eq!(bytes, expected);
    let list = (&*bench.files).list().expect("lists");
    assert_eq!(list, [(SEGMENT, (2 << 20) + 5)]);
    let tail = (&*bench.files).read(SEGMENT, (2 << 20) + 1, 100);
    assert_eq!(tail.expect("reads").len(), 4);
}

#[test]
fn large_write_reads_back_in_parallel_parts_up_to_the_end_of_the_file() {
    let (bench, file) = (bench("parts"), FileName::Segment(SegmentId::compacted(1)));
    let expected = Bytes::from_iter((0..900_001_u32).flat_map(u32::to_le_bytes));
    bench.files.create(file, 0).expect("creates");
    let write = Op::Write {
        file,
        offset: 0,
        contents: Contents::Encoded(expected.clone()),
        sync: true,
        uncached: false,
        token: Token(0),
    };
    assert!(bench.run(write).is_ok());
    let range = |token: u64| (token as usize * 97_003, 1 + token as usize * 40_009);
    let reads = (0..37).map(|token| Op::Read {
        file,
        offset: range(token).0 as u64,
        len: range(token).1 as u32,
        token: Token(token),
    });
    let threads = bench.disk.queue(&mut reads.collect());
    threads.iter().flatten().for_each(Thread::unpark);
    for Completion { token, result } in bench.done.iter().take(37) {
        let (start, len) = range(token.0);
        let wanted = &expected[start..expected.len().min(start + len)];
        assert!(
            matches!(result, Ok(Data::Bytes(it)) if it == wanted),
            "{token:?}"
        );
    }
}

#[test]
fn failed_creation_on_a_full_disk_removes_the_file() {
    let bench = bench("full");
    let path = bench.files.path(SEGMENT);
    std::os::unix::fs::symlink("/dev/full", &path).expect("links");
    let create = Op::Create {
        file: SEGMENT,
        zeroed: 100,
        token: Token(1),
    };
    assert!(matches!(bench.run(create), Err(DiskError::Full)));
    assert!(path.symlink_metadata().is_err());
}

#[test]
fn checkpoint_can_be_renamed_and_removal_is_idempotent() {
    let bench = bench("rename");
    let (shard, number) = (ShardId(3), 9);
    let part = FileName::CheckpointPart { shard, number };
    let whole = FileName::Checkpoint { shard, number };
    let write = Op::Write {
        file: part,
        offset: 0,
        contents: Contents::Encoded(Bytes::from_static(b"chunk")),
        sync: true,
        uncached: false,
        token: Token(1),
    };
    assert!(bench.run(write).is_ok());
    let rename = Op::Rename {
        from: part,
        to: whole,
        token: Token(2),
    };
    assert!(bench.run(rename).is_ok());
    assert_eq!((&*bench.files).list().expect("lists"), [(whole, 5)]);
    for token in [3, 4] {
        let remove = Op::Remove {
            file: whole,
            token: Token(token),
        };
        assert!(bench.run(remove).is_ok());
    }
    let read = Op::Read {
        file: whole,
        offset: 0,
        len: 1,
        token: Token(5),
    };
    assert!(matches!(bench.run(read), Err(DiskError::Io(_))));
}

#[test]
fn log_counts_as_lost_once_its_only_segment_is_removed() {
    let data = TempDir::new("begun");
    log::create(data.path()).expect("makes");
    assert!(log::exists(data.path()).expect("looks"));
    let files = Files::open(&log::dir(data.path())).expect("opens");
    files.create(SEGMENT, 100).expect("creates");
    assert!(log::exists(data.path()).expect("looks"));
    files.remove_file(SEGMENT).expect("removes");
    assert!(!log::exists(data.path()).expect("looks"), "it is lost");
}

/// The log must keep working when clients have used up all file descriptors.
#[test]
fn a_segment_is_open_before_it_is_written() {
    let bench = bench("open");
    let segment = |number| FileName::Segment(SegmentId(number));
    let create = |file, token| Op::Create {
        file,
        zeroed: 100,
        token: Token(token),
    };
    assert!(bench.run(create(segment(7), 1)).is_ok());
    assert!(bench.run(create(segment(3), 2)).is_ok());
    let rename = Op::Rename {
        from: segment(3),
        to: segment(8),
        token: Token(3),
    };
    assert!(bench.run(rename).is_ok());
    for number in 1..=2 * OPEN_FILES_MAX as u32 {
        let other = FileName::Segment(SegmentId::compacted(number));
        assert!(bench.run(create(other, 10)).is_ok());
    }
    assert_eq!(bench.files.opened().files.len(), OPEN_FILES_MAX);
    for number in [7, 8] {
        let file = segment(number);
        // After this, a write succeeds only if the file is still open.
        fs::remove_file(bench.files.path(file)).expect("it is there");
        let write = Op::Write {
            file,
            offset: 0,
            contents: Contents::Encoded(Bytes::from_static(b"record")),
            sync: true,
            uncached: true,
            token: Token(11),
        };
        assert!(bench.run(write).is_ok());
    }
}

#[test]
fn truncate_never_extends_a_file() {
    let bench = bench("truncate");
    let create = Op::Create {
        file: SEGMENT,
        zeroed: 100,
        token: Token(1),
    };
    assert!(bench.run(create).is_ok());
    (&*bench.files).truncate(SEGMENT, 40).expect("cuts");
    (&*bench.files).truncate(SEGMENT, 70).expect("leaves it");
    assert_eq!((&*bench.files).list().expect("lists"), [(SEGMENT, 40)]);
    assert!(bench.files.free_bytes().expect("asks") > 0);
}
