//! A model of a cloud volume: ext4 on a loop device whose backing file is served with delays.
//!
//! The model lies below the file system, so the page cache and the journal behave as they do on a
//! real volume. Reads and writes share one queue. It needs root.

mod fuse;

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use xtask_call::Call;

use crate::brokers::TempDir;

const SIZE_BYTES: u64 = 16 << 30;
/// A larger request counts as several operations, as it does on gp3.
const OPERATION_BYTES: u64 = 256 << 10;

#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct Speed {
    /// The volume's bandwidth in MB/s
    #[arg(long, default_value_t = 125, value_name = "MB")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) bandwidth: u32,
    /// The volume's operations per second
    #[arg(long, default_value_t = 3000, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) iops: u32,
    /// The time that each request takes in addition, in microseconds
    #[arg(long = "latency-us", default_value_t = 600, value_name = "US")]
    pub(crate) latency_micros: u32,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) written_bytes: u64,
    pub(crate) read_bytes: u64,
    pub(crate) operations: u64,
}

#[derive(Debug)]
struct Model {
    /// Without a speed, requests are only counted.
    speed: Option<Speed>,
    free_at: Instant,
    counts: Counts,
}

impl Model {
    /// Queues a request, and returns the time at which it completes.
    fn request(&mut self, bytes: u64, is_write: bool, now: Instant) -> Instant {
        let operations = bytes.div_ceil(OPERATION_BYTES);
        self.counts.operations += operations;
        match is_write {
            true => self.counts.written_bytes += bytes,
            false => self.counts.read_bytes += bytes,
        }
        let Some(speed) = self.speed else {
            return now;
        };
        let transfer = Duration::from_micros(bytes) / speed.bandwidth;
        self.free_at =
            self.free_at.max(now) + transfer.max(Duration::from_secs(operations) / speed.iops);
        self.free_at + Duration::from_micros(speed.latency_micros.into())
    }
}

fn lock(model: &Mutex<Model>) -> MutexGuard<'_, Model> {
    model.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A mounted volume. Drop it after the processes that use it have ended.
#[derive(Debug)]
pub(crate) struct Volume {
    pub(crate) path: PathBuf,
    model: Arc<Mutex<Model>>,
    /// The commands that undo the steps so far, the last step first.
    undo: Vec<Call>,
    directory: TempDir,
}

impl Volume {
    /// Creates an empty volume, which has no limits until [`Self::set_speed`].
    pub(crate) fn mount() -> Result<Self> {
        let directory = TempDir::new("volume")?;
        let model = Model {
            speed: None,
            free_at: Instant::now(),
            counts: Counts::default(),
        };
        let mut volume = Self {
            path: directory.0.join("mounted"),
            model: Arc::new(Mutex::new(model)),
            undo: Vec::new(),
            directory,
        };
        let attached = volume.attach();
        attached.context("cannot model a volume, which needs root, FUSE and loop devices")?;
        Ok(volume)
    }

    fn attach(&mut self) -> Result<()> {
        let image = self.directory.0.join("image");
        let blocks = File::create_new(self.directory.0.join("blocks"))?;
        blocks.set_len(SIZE_BYTES)?;
        File::create(&image)?;
        fuse::serve(&image, blocks, &self.model)?;
        let (image, path) = (image.to_string_lossy(), self.path.to_string_lossy());
        self.undo.push(Call::new("umount").args(["--lazy", &image]));
        let attach = Call::new("losetup").args(["--find", "--show", "--direct-io=on", &image]);
        let device = attach.output()?.trim().to_owned();
        self.undo
            .push(Call::new("losetup").args(["--detach", &device]));
        // Lazy initialisation would write in the background during a measurement.
        let features = "nodiscard,lazy_itable_init=0,lazy_journal_init=0";
        let format = ["-q", "-T", "largefile", "-E", features, &device];
        Call::new("mkfs.ext4").args(format).run()?;
        fs::create_dir(&self.path)?;
        Call::new("mount").args([&device, &*path]).run()?;
        self.undo.push(Call::new("umount").arg(path));
        Ok(())
    }

    pub(crate) fn set_speed(&self, speed: Option<Speed>) {
        lock(&self.model).speed = speed;
    }

    pub(crate) fn counts(&self) -> Counts {
        lock(&self.model).counts
    }

    /// Removes the volume's files from the page cache, as time or a large backlog would.
    pub(crate) fn evict(&self) -> Result<()> {
        let path = self.path.to_string_lossy();
        Call::new("sync").args(["--file-system", &path]).run()?;
        let evict = [
            "-exec",
            "dd",
            "if={}",
            "iflag=nocache",
            "count=0",
            "status=none",
            ";",
        ];
        let files = Call::new("find").args([&*path, "-ignore_readdir_race", "-type", "f"]);
        files.args(evict).run()
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.set_speed(None);
        for call in self.undo.iter().rev() {
            if let Err(error) = call.run() {
                eprintln!("measure: {error:#}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_queue_for_the_bandwidth_or_the_operations_and_overlap_their_latency() {
        let (now, counts) = (Instant::now(), Counts::default());
        let speed = Some(Speed {
            bandwidth: 100,
            iops: 1000,
            latency_micros: 500,
        });
        let mut model = Model {
            speed,
            free_at: now,
            counts,
        };
        let micros =
            [4096, 4096, 1_000_000].map(|it| (model.request(it, true, now) - now).as_micros());
        assert_eq!(micros, [1_500, 2_500, 12_500]);
        assert_eq!(model.counts.operations, 6);
    }
}
