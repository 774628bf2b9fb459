//! Starts and stops real `warren` processes for the conformance tests, fault tests and
//! measurements. Every wait has a time limit, and a process is killed when its handle is dropped.

mod system;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};

pub use self::system::{POLL, free_port, memory_peak_bytes, signal, tail, until, wait};

/// The time that a process has to print an expected line.
pub const READY_LIMIT: Duration = Duration::from_secs(60);
/// The time that a process has to react to a signal.
pub const STOP_LIMIT: Duration = Duration::from_secs(30);
/// A node's listeners, as its flags and its ready line name them.
pub const LISTENERS: [&str; 4] = ["amqp", "http", "metrics", "cluster"];
/// Addresses for [`LISTENERS`] at which the system chooses the ports.
pub const ANY_PORTS: [&str; 4] = ["127.0.0.1:0"; 4];
/// The numbers of connection threads that the tests cover.
pub const THREAD_COUNTS: [usize; 4] = [1, 2, 4, 8];
const THREADS_VARIABLE: &str = "WARREN_IO_THREADS";
/// Begins the failure message of a test that would be ignored outside CI.
pub const REQUIRED_IN_CI: &str = "a prerequisite is missing, which is a failure with CI=true";

/// Whether a test that cannot run must fail instead of being ignored.
#[must_use]
pub fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true")
}

/// Sets the number of connection threads of the node that a command starts.
pub fn set_threads(command: &mut Command, threads: usize) {
    command.env(THREADS_VARIABLE, threads.to_string());
}

/// Gives consecutive nodes different [`THREAD_COUNTS`], so that one run of a suite covers all of
/// them on any machine. If `WARREN_IO_THREADS` is set, every node inherits that instead.
pub fn vary_threads(command: &mut Command, node_number: usize) {
    if std::env::var_os(THREADS_VARIABLE).is_none() {
        set_threads(command, THREAD_COUNTS[node_number % THREAD_COUNTS.len()]);
    }
}

/// Gives a new node the counters of ten years of heavy use. All nodes of its cluster need this, at
/// every start.
pub fn set_aged(command: &mut Command) {
    command.env("TEST_WARREN_AGED", "1");
}

/// Appends `start`, the data directory and the addresses of [`LISTENERS`] to a command.
pub fn add_start_arguments(command: &mut Command, data: &Path, addresses: [impl AsRef<str>; 4]) {
    command.args(["start", "--data-dir"]).arg(data);
    for (name, address) in LISTENERS.into_iter().zip(addresses) {
        command.arg(format!("--{name}-addr")).arg(address.as_ref());
    }
}

/// Finds a listener's address in a node's ready line.
pub fn address<'a>(ready_line: &'a str, listener: &str) -> Result<&'a str> {
    let mut words = ready_line.split_whitespace();
    let found = words.find_map(|word| word.strip_prefix(listener)?.strip_prefix('='));
    found.with_context(|| format!("the ready line has no {listener} address: {ready_line}"))
}

/// A process that a test started. It is killed when it is dropped.
#[derive(Debug)]
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }
}

impl Process {
    /// Sends SIGTERM, unless the process has already exited.
    pub fn terminate(&mut self) -> Result<()> {
        if self.0.try_wait()?.is_none() {
            signal(self.0.id(), libc::SIGTERM)?;
        }
        Ok(())
    }
}

/// A process that has not yet reported that it is ready.
pub struct Starting {
    pub process: Process,
    /// The lines of its standard output, each with the time since the start.
    lines: mpsc::Receiver<(String, Duration)>,
    log: PathBuf,
}

impl Starting {
    /// Starts a command, and appends its standard error to the file `log`.
    pub fn spawn(command: &mut Command, log: PathBuf) -> Result<Self> {
        let file = File::options().create(true).append(true).open(&log);
        let file = file.with_context(|| format!("cannot open {}", log.display()))?;
        Self::spawn_redirected(command.stderr(file), log)
    }

    /// Starts a command whose standard error the caller has redirected. Errors still quote `log`.
    pub fn spawn_redirected(command: &mut Command, log: PathBuf) -> Result<Self> {
        let began = Instant::now();
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let program = command.get_program().display();
        let mut process = Process(child.with_context(|| format!("cannot start {program}"))?);
        let stdout = process.0.stdout.take().expect("stdout is piped");
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                // Reading continues without a receiver, so that the pipe stays open and empty.
                let _ = sender.send((line, began.elapsed()));
            }
        });
        Ok(Self {
            process,
            lines,
            log,
        })
    }

    /// Waits for a line that begins with `word`. Returns the new output up to and including that
    /// line, and the time from the start to that line.
    pub fn output_until(&self, word: &str) -> Result<(Vec<String>, Duration)> {
        let (deadline, mut output) = (Instant::now() + READY_LIMIT, Vec::new());
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let (line, after) = self.lines.recv_timeout(left).map_err(|error| {
                let reason = match error {
                    RecvTimeoutError::Timeout => format!("no {word} line within {READY_LIMIT:?}"),
                    RecvTimeoutError::Disconnected => format!("it ended without a {word} line"),
                };
                anyhow!("{reason}; the log ends: {}", tail(&self.log))
            })?;
            let is_last = line.split(' ').next() == Some(word);
            output.push(line);
            if is_last {
                return Ok((output, after));
            }
        }
    }

    /// Like [`Self::output_until`], but returns only the line that begins with `word`.
    pub fn line(&self, word: &str) -> Result<(String, Duration)> {
        let (mut output, after) = self.output_until(word)?;
        Ok((output.pop().unwrap_or_default(), after))
    }

    /// Waits until the node is ready. `data` is its data directory.
    pub fn wait(self, data: &Path) -> Result<Running> {
        let (ready_line, ready_after) = self.line("ready")?;
        let node: serde_json::Value = serde_json::from_slice(&fs::read(data.join("node.json"))?)?;
        let pid = node["pid"].as_u64().context("node.json has no pid")?;
        Ok(Running {
            process: self.process,
            pid: u32::try_from(pid)?,
            ready_line,
            ready_after,
            log: self.log,
        })
    }

    /// Sends SIGKILL. This does not reach a node that runs under another program.
    pub fn kill(mut self) -> Result<()> {
        self.process.0.kill()?;
        self.process.0.wait()?;
        Ok(())
    }
}

/// A node that has reported that it is ready.
pub struct Running {
    process: Process,
    /// The id of `warren` itself, also if it runs under another program.
    pub pid: u32,
    pub ready_line: String,
    /// The time from the start to the ready line.
    pub ready_after: Duration,
    log: PathBuf,
}

impl Running {
    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(mut self) -> Result<()> {
        signal(self.pid, libc::SIGKILL)?;
        wait(&mut self.process.0, STOP_LIMIT)?;
        Ok(())
    }

    /// Waits until a SIGSTOP has taken effect, because threads can continue for milliseconds on a
    /// busy machine.
    pub fn signal(&self, number: libc::c_int) -> Result<()> {
        signal(self.pid, number)?;
        until("the process to pause", STOP_LIMIT, || {
            // A thread may end while they are listed.
            Ok(number != libc::SIGSTOP || system::is_paused(self.pid).unwrap_or(false))
        })
    }

    /// Waits for the end of the process.
    pub fn wait(mut self) -> Result<ExitStatus> {
        wait(&mut self.process.0, STOP_LIMIT)
            .with_context(|| format!("the log ends: {}", tail(&self.log)))
    }

    /// Sends SIGTERM. The process must exit with 0.
    pub fn stop(self) -> Result<()> {
        self.signal(libc::SIGTERM)?;
        let log = self.log.clone();
        let status = self.wait()?;
        ensure!(status.success(), "it ended with {status}: {}", tail(&log));
        Ok(())
    }

    /// Fails if the process has exited.
    pub fn must_run(&mut self) -> Result<()> {
        match self.process.0.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("the node ended with {status}: {}", tail(&self.log)),
        }
    }

    pub fn memory_peak_bytes(&self) -> Result<u64> {
        memory_peak_bytes(self.pid)
    }
}
