//! Runs `warren perf --check`, and fails if a message is lost, duplicated, reordered or rejected.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use warren_launcher::Process;
use xtask_call::Call;

/// Counts in the summary that must be zero.
const VIOLATIONS: [&str; 5] = ["lost", "duplicated", "reordered", "ghosts", "nacked"];

/// A running load. It is killed when dropped.
pub(super) struct CheckedLoad(Process);

impl CheckedLoad {
    /// `flags` begins with the name of the load. The CPU time of `pids` is measured.
    pub(super) fn start(binary: &Path, flags: &str, uris: &str, pids: &[u32]) -> Result<Self> {
        let call = Call::new(binary).args(arguments(flags, uris, pids));
        Ok(Self(Process(call.spawn()?)))
    }

    /// Starts a backlog that has `--moved-to`, and waits until it is published.
    pub(super) fn until_move(binary: &Path, flags: &str, uris: &str, pids: &[u32]) -> Result<Self> {
        let arguments = arguments(flags, uris, pids);
        println!("+ {} {} &", binary.display(), arguments.join(" "));
        let mut command = Command::new(binary);
        command.args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut load = Self(Process(command.spawn().context("cannot start the load")?));
        let stderr = load.child().stderr.take().context("stderr is piped")?;
        let lines = BufReader::new(stderr).lines().map_while(Result::ok);
        let mut lines = lines.inspect(|line| eprintln!("{line}"));
        let is_published = lines.any(|line| line == "phase move begins");
        ensure!(is_published, "the load ended before its backlog could move");
        thread::spawn(move || lines.for_each(drop));
        Ok(load)
    }

    const fn child(&mut self) -> &mut Child {
        &mut self.0.0
    }

    pub(super) fn must_run(&mut self) -> Result<()> {
        let status = self
            .child()
            .try_wait()
            .context("cannot wait for the load")?;
        ensure!(status.is_none(), "the load ended before the measurement");
        Ok(())
    }

    /// Ends a load that has `--until-stopped`, and returns its summary.
    pub(super) fn stop(mut self) -> Result<Value> {
        self.must_run()?;
        self.0.terminate()?;
        self.finish()
    }

    /// Waits for the end of the load, and returns its summary.
    pub(super) fn finish(mut self) -> Result<Value> {
        let stdout = self.child().stdout.take().context("stdout is piped")?;
        let output = std::io::read_to_string(stdout).context("cannot read the load's summary")?;
        let status = self.child().wait().context("cannot wait for the load")?;
        ensure!(status.success(), "the load ended with {status}: {output}");
        println!("# the load: {}", output.trim());
        checked(&output)
    }
}

fn arguments(flags: &str, uris: &str, pids: &[u32]) -> Vec<String> {
    let words = std::iter::once("perf").chain(flags.split_whitespace());
    let words = words.chain(["--check", "--patience", "120", "--json", "--uri", uris]);
    let pids = pids.iter().map(|pid| format!("--pid={pid}"));
    words.map(str::to_owned).chain(pids).collect()
}

fn checked(output: &str) -> Result<Value> {
    let summary: Value = serde_json::from_str(output).context("the load's summary is not JSON")?;
    let is_clean = summary["ok"] == true && VIOLATIONS.iter().all(|field| summary[field] == 0);
    ensure!(is_clean, "the load's check failed: {summary}");
    ensure!(
        summary["received"].as_u64() > Some(0),
        "the load received no message: {summary}"
    );
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_is_refused_with_a_violation_without_a_check_or_without_messages() {
        let clean = json!({
            "ok": true, "received": 5, "lost": 0, "duplicated": 0, "reordered": 0, "ghosts": 0,
            "nacked": 0,
        });
        assert_eq!(checked(&clean.to_string()).unwrap(), clean);
        let violations = VIOLATIONS.map(|field| (field, json!(1)));
        let others = [
            ("lost", Value::Null),
            ("received", json!(0)),
            ("ok", json!(false)),
        ];
        for (field, value) in violations.into_iter().chain(others) {
            let mut summary = clean.clone();
            summary[field] = value;
            assert!(checked(&summary.to_string()).is_err(), "{summary}");
        }
    }
}
