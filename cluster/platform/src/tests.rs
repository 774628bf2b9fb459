//! The same tests for this system's implementations and for the portable fallbacks.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

macro_rules! suite {
    ($name:ident, $system:path) => {
        mod $name {
            use $system as system;

            use super::*;

            #[tokio::test]
            async fn a_timer_never_fires_early() {
                let mut timer = system::Timer::new().unwrap();
                for nanoseconds in [0, 2_000_000, 1_000] {
                    let start = system::since_boot();
                    timer.wait(nanoseconds).await.unwrap();
                    assert!(system::since_boot() - start >= Duration::from_nanos(nanoseconds));
                }
            }

            #[test]
            fn a_file_can_be_written_back_and_counts_as_open() {
                let name = format!("warren-{}-{}", stringify!($name), std::process::id());
                let path = std::env::temp_dir().join(name);
                let mut file = File::create(&path).unwrap();
                fs::remove_file(path).unwrap();
                file.write_all(&[1; 4096]).unwrap();
                system::start_write_back(&file, 0, 4096).unwrap();
                system::write_back(&file, 0, 4096).unwrap();
                let _copies = [(); 50].map(|()| file.try_clone().unwrap());
                assert!(system::open_descriptors() > Some(50));
                assert!(crate::free_disk_bytes(&file).unwrap() > 0);
            }

            #[test]
            fn a_connection_with_a_timeout_carries_data_from_a_background_thread() {
                system::lower_priority();
                let listener = TcpListener::bind("127.0.0.1:0").unwrap();
                let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
                system::set_unacknowledged_timeout(&client, Duration::from_secs(9)).unwrap();
                client.write_all(b"x").unwrap();
                assert_eq!(listener.accept().unwrap().0.read(&mut [0; 9]).unwrap(), 1);
                assert!(!system::has_unsent_bytes(&client));
            }
        }
    };
}

suite!(native, crate);
suite!(fallback, crate::portable);

#[test]
fn resident_memory_includes_touched_pages_after_a_trim() {
    let touched = std::hint::black_box(vec![1_u8; 32 << 20]);
    crate::memory::trim(0);
    assert!(crate::memory::resident_bytes().unwrap() > touched.len() as u64);
}

#[test]
fn block_buffer_is_aligned_and_starts_with_zeros() {
    let mut buffer = crate::BlockBuffer::new().unwrap();
    assert!(buffer.as_ptr().addr().is_multiple_of(crate::BLOCK_BYTES));
    assert!(buffer.len().is_multiple_of(crate::BLOCK_BYTES));
    assert!(buffer.iter().all(|byte| *byte == 0));
    buffer.fill(1);
    assert_eq!(buffer.last(), Some(&1));
}

#[test]
fn ignored_signals_are_recognised() {
    // Rust's runtime ignores SIGPIPE.
    assert!(crate::ignores_signal(libc::SIGPIPE));
    assert!(!crate::ignores_signal(libc::SIGSEGV));
}

#[test]
fn read_appends_up_to_the_capacity_or_the_end_of_the_file() {
    let path = std::env::temp_dir().join(format!("warren-read-{}", std::process::id()));
    fs::write(&path, b"abcdef").unwrap();
    let file = File::open(&path).unwrap();
    fs::remove_file(path).unwrap();
    let mut buffer = Vec::with_capacity(5);
    let counts = [4, 6, 0].map(|at| crate::read_into_spare(&file, &mut buffer, at).unwrap());
    assert_eq!(counts, [2, 0, 3]);
    assert_eq!(buffer, b"efabc");
}
