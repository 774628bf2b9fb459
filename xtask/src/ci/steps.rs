//! Runs steps in stages, stops at the first failure, and ends with a summary of results and times.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::run::Call;

/// A named command that can be repeated by hand.
#[derive(Debug)]
pub(super) struct Step {
    name: String,
    pub(super) call: Call,
}

impl Step {
    pub(super) fn new(name: &str, call: Call) -> Self {
        let name = name.to_owned();
        Self { name, call }
    }
}

pub(super) struct Runner(Results);

impl Runner {
    /// Runs the stages and prints the summary, even after a failure.
    pub(super) fn run(stages: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let (began, mut runner) = (Instant::now(), Self(Results::default()));
        let outcome = stages(&mut runner);
        runner.0.print();
        outcome?;
        let count = runner.0.times.len();
        println!("\nall {count} steps passed in {}", seconds(began.elapsed()));
        Ok(())
    }

    /// Runs two lists of steps concurrently. The background list has the lowest CPU priority, so
    /// it must not contain tests with timeouts.
    pub(super) fn stage(&mut self, foreground: &[Step], background: &[Step]) -> Result<()> {
        let (mut other, has_failed) = (Results::default(), AtomicBool::new(false));
        thread::scope(|scope| {
            scope.spawn(|| other.run(background, true, &has_failed));
            self.0.run(foreground, false, &has_failed);
        });
        self.0.lines.extend(other.lines);
        self.0.times.extend(other.times);
        if let Some(failure) = self.0.failure.take().or(other.failure) {
            bail!(failure);
        }
        Ok(())
    }
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

/// The test results and step times for the summary.
#[derive(Default)]
struct Results {
    running: String,
    lines: Vec<String>,
    times: Vec<(String, Duration)>,
    failure: Option<String>,
}

impl Results {
    /// Runs steps until one fails, here or elsewhere. The output of a background step is printed
    /// when the step ends.
    fn run(&mut self, steps: &[Step], background: bool, has_failed: &AtomicBool) {
        for Step { name, call } in steps {
            if has_failed.load(Ordering::Relaxed) {
                return;
            }
            // Suites that are run without cargo print no such line themselves.
            self.running = format!("Running {name}");
            let (began, mut kept) = (Instant::now(), String::new());
            let outcome = if background {
                let outcome = call.clone().niced().quiet().run_watched(|line| {
                    self.take(line);
                    kept.extend([line, "\n"]);
                });
                print!("\n== {name}\n+ {call}\n{kept}");
                outcome
            } else {
                println!("\n== {name}");
                call.run_watched(|line| self.take(line))
            };
            let suffix = if background { " (background)" } else { "" };
            self.times
                .push((format!("{name}{suffix}"), began.elapsed()));
            println!("== {name}: {}", seconds(began.elapsed()));
            if let Err(error) = outcome {
                has_failed.store(true, Ordering::Relaxed);
                self.failure = Some(format!("step `{name}`: {error:#}\nrepeat with: {call}"));
            }
        }
    }

    fn take(&mut self, line: &str) {
        let line = without_colours(line);
        let line = line.trim();
        if line.starts_with("Running ") || line.starts_with("Doc-tests ") {
            line.clone_into(&mut self.running);
        } else if line.starts_with("test result:") {
            if !self.running.is_empty() {
                self.lines.push(std::mem::take(&mut self.running));
            }
            self.lines.push(line.to_owned());
        }
    }

    fn print(&self) {
        println!("\n== results");
        self.lines.iter().for_each(|line| println!("{line}"));
        println!("\n== times");
        for (name, time) in &self.times {
            println!("{:>9}  {name}", seconds(*time));
        }
    }
}

/// `text` without the escape sequences that colour it.
fn without_colours(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut in_escape = false;
    for c in text.chars() {
        match c {
            '\u{1b}' => in_escape = true,
            'a'..='z' | 'A'..='Z' if in_escape => in_escape = false,
            _ if in_escape => {}
            _ => plain.push(c),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_kept_with_what_they_are_of() {
        let mut results = Results::default();
        let lines = [
            "\u{1b}[1m\u{1b}[32m     Running\u{1b}[0m unittests src/lib.rs (t/x)",
            "test a ... ok",
            "test result: ok. 1 passed; 0 failed",
            "   Doc-tests x",
            "test result: ok. 0 passed; 0 failed",
        ];
        lines.iter().for_each(|line| results.take(line));
        assert_eq!(
            results.lines,
            [
                "Running unittests src/lib.rs (t/x)",
                "test result: ok. 1 passed; 0 failed",
                "Doc-tests x",
                "test result: ok. 0 passed; 0 failed"
            ]
        );
    }

    #[test]
    fn a_failing_step_ends_the_run() {
        let step = |name, code: &str| Step::new(name, Call::new("sh").args(["-c", code]).quiet());
        let run = |first, background| {
            Runner::run(|runner| {
                runner.stage(&[step("one", first)], &[])?;
                runner.stage(&[step("two", "true")], &[step("three", background)])
            })
        };
        run("true", "true").unwrap();
        for (outcome, name) in [
            (run("false", "exit 7"), "one"),
            (run("true", "false"), "three"),
        ] {
            let error = outcome.unwrap_err().to_string();
            assert!(error.starts_with(&format!("step `{name}`")), "{error}");
        }
    }
}
