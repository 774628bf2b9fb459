//! Serves one file over FUSE, with the delays of the [`Model`].
//!
//! The layouts are those of `linux/fuse.h`, version 7.31. A FUSE library would enable further
//! features of `libc` in the whole workspace, which is too much for six kinds of requests.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::{Model, SIZE_BYTES, lock};

/// Each request in flight occupies a thread.
const THREADS: usize = 24;
const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// The size of a request's header, and also of the arguments of a write.
const HEADER_BYTES: usize = 40;

const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
/// `FUSE_BIG_WRITES`, `FUSE_ASYNC_DIO` and `FUSE_MAX_PAGES`.
const CAPABILITIES: u32 = 1 << 5 | 1 << 15 | 1 << 22;
const DIRECT_IO: u32 = 1;
const EIO: i32 = 5;
/// The kernel then treats a sync or a flush as done, which suits a volume without a volatile cache.
const ENOSYS: i32 = 38;

/// Mounts a file with the contents of `blocks` over the file `path`. The threads end when it is
/// unmounted.
pub(super) fn serve(path: &Path, blocks: File, model: &Arc<Mutex<Model>>) -> Result<()> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = "fd=0,rootmode=100000,user_id=0,group_id=0";
    let mut mount = Command::new("mount");
    mount.args([
        "--internal-only",
        "--no-canonicalize",
        "-t",
        "fuse",
        "-o",
        options,
        "volume",
    ]);
    let status = mount.arg(path).stdin(device.try_clone()?).status()?;
    ensure!(status.success(), "`mount` ended with {status}");
    let shared = Arc::new((device, blocks));
    for _ in 0..THREADS {
        let (shared, model) = (Arc::clone(&shared), Arc::clone(model));
        thread::spawn(move || run(&shared.0, &shared.1, &model));
    }
    Ok(())
}

fn run(mut device: &File, blocks: &File, model: &Mutex<Model>) {
    let mut request = vec![0; REQUEST_BYTES_MAX as usize + 4096];
    loop {
        match device.read(&mut request) {
            Ok(_) => {}
            // The request was interrupted.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(_) => return,
        }
        let result = match u32::from_ne_bytes(field(&request, 4)) {
            FORGET | INTERRUPT => continue,
            opcode => respond(opcode, &request[HEADER_BYTES..], blocks, model),
        };
        let (error, body) = result.map_or_else(|error| (error, Vec::new()), |body| (0, body));
        let len = (16 + body.len() as u32).to_ne_bytes();
        let response = [&len[..], &(-error).to_ne_bytes(), &request[8..16], &body].concat();
        // This fails only if the kernel no longer waits for the response.
        let _ = device.write(&response);
    }
}

fn respond(
    opcode: u32,
    arguments: &[u8],
    blocks: &File,
    model: &Mutex<Model>,
) -> Result<Vec<u8>, i32> {
    let mut body = Vec::new();
    match opcode {
        INIT => {
            // The 16-bit fields are the limits for background requests, and the pages per request.
            body.extend([7, 31, 0, CAPABILITIES].map(u32::to_ne_bytes).concat());
            body.extend([64, 64].map(u16::to_ne_bytes).concat());
            body.extend([REQUEST_BYTES_MAX, 0].map(u32::to_ne_bytes).concat());
            body.extend(256_u16.to_ne_bytes());
            body.resize(64, 0);
        }
        GETATTR => {
            // The seconds of validity, the inode and the size, and later the mode and the links.
            body.extend(
                [86_400, 0, 1, SIZE_BYTES, 0, 0, 0, 0]
                    .map(u64::to_ne_bytes)
                    .concat(),
            );
            body.extend([0, 0, 0, 0o100_600, 1].map(u32::to_ne_bytes).concat());
            body.resize(104, 0);
        }
        OPEN => body.extend([0, 0, DIRECT_IO, 0].map(u32::to_ne_bytes).concat()),
        READ | WRITE => {
            let offset = u64::from_ne_bytes(field(arguments, 8));
            let len = u32::from_ne_bytes(field(arguments, 16));
            let done_at = lock(model).request(len.into(), opcode == WRITE, Instant::now());
            let transferred = if opcode == WRITE {
                body.extend([len, 0].map(u32::to_ne_bytes).concat());
                blocks.write_all_at(&arguments[HEADER_BYTES..][..len as usize], offset)
            } else {
                body.resize(len as usize, 0);
                blocks.read_exact_at(&mut body, offset)
            };
            transferred.map_err(|_| EIO)?;
            thread::sleep(done_at.saturating_duration_since(Instant::now()));
        }
        _ => return Err(ENOSYS),
    }
    Ok(body)
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    std::array::from_fn(|it| bytes[at + it])
}
