//! Runs named parts on two threads, and ends with the outcome of each part.
//!
//! Tests with real processes mostly wait. They run one part at a time in the foreground, while a
//! background thread uses the idle CPU time for later builds and for checks without timeouts.
//!
//! Invariant: each part and each build runs at most once.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::record::Record;
use super::steps::{NotPassed, Outcome, Results, Step, seconds};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Schedule {
    First,
    Foreground,
    Background,
}

/// Steps that are selected, recorded and resumed together. A part needs no other part.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) name: String,
    schedule: Schedule,
    /// Parts share the builds that have the same name.
    builds: Vec<Step>,
    pub(super) steps: Vec<Step>,
    /// Prefixes of the paths that `--since` compares. A part without any always runs.
    pub(super) paths: &'static [&'static str],
    /// The reason why this run omits the part.
    pub(super) skipped: Option<&'static str>,
    needs_internet: bool,
}

impl Part {
    /// A part that needs normal CPU priority, because it has timeouts.
    pub(super) fn foreground(name: &str, steps: impl Into<Vec<Step>>) -> Self {
        Self {
            name: name.to_owned(),
            schedule: Schedule::Foreground,
            builds: Vec::new(),
            steps: steps.into(),
            paths: &[],
            skipped: None,
            needs_internet: false,
        }
    }

    /// A part that may run at the lowest CPU priority.
    pub(super) fn background(name: &str, steps: impl Into<Vec<Step>>) -> Self {
        let schedule = Schedule::Background;
        Self {
            schedule,
            ..Self::foreground(name, steps)
        }
    }

    /// A quick part that should fail before any long build starts.
    pub(super) fn first(name: &str, steps: impl Into<Vec<Step>>) -> Self {
        let schedule = Schedule::First;
        Self {
            schedule,
            ..Self::foreground(name, steps)
        }
    }

    pub(super) fn needs(mut self, build: Step) -> Self {
        self.builds.push(build);
        self
    }

    /// If such a part cannot run, the summary says so, and the other parts decide the result.
    pub(super) fn needs_internet(mut self) -> Self {
        self.needs_internet = true;
        self
    }

    pub(super) fn covers(self, paths: &'static [&'static str]) -> Self {
        Self { paths, ..self }
    }
}

struct Job<'a> {
    part: &'a Part,
    is_started: AtomicBool,
    outcome: OnceLock<Outcome>,
}

pub(super) struct Runner<'a> {
    jobs: Vec<Job<'a>>,
    builds: BTreeMap<&'a str, OnceLock<Outcome>>,
    keep_going: bool,
    record: Option<&'a Record>,
    deadline: Option<Instant>,
}

impl<'a> Runner<'a> {
    pub(super) fn new(parts: &'a [Part], keep_going: bool, record: Option<&'a Record>) -> Self {
        let job = |part| Job {
            part,
            is_started: AtomicBool::new(false),
            outcome: OnceLock::new(),
        };
        let builds = parts.iter().flat_map(|part| &part.builds);
        Self {
            jobs: parts.iter().map(job).collect(),
            builds: builds.map(|step| (&*step.name, OnceLock::new())).collect(),
            keep_going,
            record,
            deadline: None,
        }
    }

    /// Starts only the parts that fit into `budget`, judged by the duration of their last pass.
    pub(super) fn within(mut self, budget: Option<Duration>) -> Self {
        self.deadline = budget.map(|budget| Instant::now() + budget);
        self
    }

    /// The first part always fits. Otherwise a part that is longer than the budget would never run.
    fn fits(&self, part: &Part) -> bool {
        let Some(deadline) = self.deadline else {
            return true;
        };
        let first = self.jobs.iter().find(|job| job.part.skipped.is_none());
        let pass = self.record.and_then(|record| record.last_pass(part));
        let expected = pass.map_or(Duration::ZERO, |pass| pass.duration);
        first.is_some_and(|job| job.part.name == part.name) || Instant::now() + expected < deadline
    }

    /// Runs the parts and prints the summary, even after a failure.
    pub(super) fn run(&self) -> Result<()> {
        let began = Instant::now();
        let (mut results, mut background) = (Results::default(), Results::default());
        self.run_in_foreground(Schedule::First, &mut results);
        // Nothing can overlap with the first build, so it runs here and shows its progress.
        if let Some(job) = self.pending().next() {
            self.prepare(job, false, &mut results);
        }
        thread::scope(|scope| {
            if self.pending().count() > 1 {
                scope.spawn(|| self.run_in_background(&mut background));
            }
            // This order overlaps the most work, but a budget belongs to the stalest parts.
            if self.deadline.is_none() {
                self.run_in_foreground(Schedule::Foreground, &mut results);
            }
            for job in self.pending() {
                self.run_job(job, false, &mut results);
            }
        });
        results.extend(background);
        results.print();
        println!("\n== parts, after {}", seconds(began.elapsed()));
        let outcome = self.report();
        results.print_failures();
        outcome
    }

    /// The jobs that may still start. The iterator is lazy, so it sees the other thread's progress.
    fn pending(&self) -> impl Iterator<Item = &Job<'a>> {
        let has_failed =
            |job: &Job<'_>| matches!(job.outcome.get(), Some(Err(NotPassed::Failed(_))));
        self.jobs
            .iter()
            .take_while(move |_| self.keep_going || !self.jobs.iter().any(has_failed))
            .filter(|job| job.part.skipped.is_none() && !job.is_started.load(Ordering::Relaxed))
            .filter(|job| self.fits(job.part))
    }

    fn run_in_foreground(&self, schedule: Schedule, results: &mut Results) {
        for job in self.pending().filter(|job| job.part.schedule == schedule) {
            self.run_job(job, false, results);
        }
    }

    fn run_in_background(&self, results: &mut Results) {
        for job in self.pending() {
            if job.part.schedule == Schedule::Background {
                self.run_job(job, true, results);
            } else {
                self.prepare(job, true, results);
            }
        }
    }

    /// Runs a job's builds, or waits for the thread that runs them. A failed build fails the job.
    fn prepare(&self, job: &Job<'_>, background: bool, results: &mut Results) {
        let built = job.part.builds.iter().try_for_each(|step| {
            let build = &self.builds[&*step.name];
            build.get_or_init(|| results.run(step, background)).clone()
        });
        if built.is_err() {
            job.outcome
                .get_or_init(|| self.finish(job.part, built, Duration::ZERO));
        }
    }

    fn run_job(&self, job: &Job<'_>, background: bool, results: &mut Results) {
        if job.is_started.swap(true, Ordering::Relaxed) {
            return;
        }
        self.prepare(job, background, results);
        job.outcome.get_or_init(|| {
            let began = Instant::now();
            let mut steps = job.part.steps.iter();
            let outcome = steps.try_for_each(|step| results.run(step, background));
            self.finish(job.part, outcome, began.elapsed())
        });
    }

    fn finish(&self, part: &Part, outcome: Outcome, duration: Duration) -> Outcome {
        if let Err(NotPassed::Failed(error)) = &outcome {
            println!("== part `{}` FAILED in {error}", part.name);
        }
        let stored = self.record.map(|record| match outcome {
            Ok(()) => record.store_pass(part, duration),
            Err(_) => record.store_failure(part),
        });
        if let Some(Err(error)) = stored {
            println!("== part `{}` is not recorded: {error:#}", part.name);
        }
        outcome
    }

    fn report(&self) -> Result<()> {
        let mut failures = Vec::new();
        for Job { part, outcome, .. } in &self.jobs {
            let state = match (outcome.get(), part.skipped) {
                (Some(Ok(())), _) => "passed".to_owned(),
                (Some(Err(NotPassed::Failed(error))), _) => {
                    failures.push(format!("part `{}`, {error}", part.name));
                    "FAILED".to_owned()
                }
                (Some(Err(NotPassed::Unavailable(reason))), _) => {
                    if !part.needs_internet || self.jobs.len() == 1 {
                        failures.push(format!("part `{}` could not run: {reason}", part.name));
                    }
                    format!("COULD NOT RUN: {reason}")
                }
                (None, Some(reason)) => format!("skipped: {reason}"),
                (None, None) if self.deadline.is_some() => "not run: over the budget".to_owned(),
                (None, None) => "not run".to_owned(),
            };
            println!("{:<36} {state}", part.name);
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use xtask_call::Call;

    use super::*;

    fn step(script: &str) -> Step {
        Step::new(script, Call::new("sh").args(["-c", script]).quiet())
    }

    /// Whether each part passed, or `None` if it did not run.
    fn outcomes(parts: &[Part], keep_going: bool) -> Vec<Option<bool>> {
        let runner = Runner::new(parts, keep_going, None);
        let has_failed = runner.run().is_err();
        let outcomes = runner
            .jobs
            .iter()
            .map(|job| job.outcome.get().map(Result::is_ok));
        let outcomes: Vec<_> = outcomes.collect();
        assert_eq!(has_failed, outcomes.contains(&Some(false)));
        outcomes
    }

    #[test]
    fn failure_ends_the_run_unless_it_keeps_going() {
        let parts = [
            Part::first("a", [step("false"), step("true")]),
            Part::foreground("b", [step("true")]),
            Part::background("c", [step("false")]),
        ];
        assert_eq!(outcomes(&parts, false), [Some(false), None, None]);
        assert_eq!(outcomes(&parts, true), [false, true, false].map(Some));
    }

    #[test]
    fn part_that_could_not_run_does_not_pass_and_does_not_stop_the_others() {
        let parts = [
            Part::first("a", [step("exit 77")]),
            Part::first("b", [step("echo 'test result: ok. 10 ignored'")]),
            Part::first("c", [step("echo 'test result: ok. 0 ignored'")]),
        ];
        assert_eq!(outcomes(&parts, false), [false, false, true].map(Some));
    }

    #[test]
    fn filter_that_matches_no_test_fails_the_part() {
        let parts = ["0", "10"].map(|count| {
            let script = format!("echo 'test result: ok. {count} passed; 20 filtered out'");
            Part::first(count, [step(&script)])
        });
        assert_eq!(outcomes(&parts, true), [false, true].map(Some));
    }

    #[test]
    fn missing_internet_fails_only_a_run_without_other_parts() {
        let parts = [
            Part::first("a", [step("exit 77")]).needs_internet(),
            Part::first("b", [step("true")]),
            Part::first("c", [step("false")]).needs_internet(),
        ];
        let succeeds = |count| Runner::new(&parts[..count], false, None).run().is_ok();
        assert_eq!([1, 2, 3].map(succeeds), [false, true, false]);
    }

    #[test]
    fn budget_omits_a_long_part_unless_it_is_the_first() {
        let root = crate::ci::frozen::tests::repository("budget");
        let record = Record::of_working_tree(&root, root.join("target")).unwrap();
        let parts = ["a", "b", "c"].map(|name| Part::foreground(name, [step("true")]));
        for part in &parts[..2] {
            record.store_pass(part, Duration::from_hours(48)).unwrap();
        }
        let budget = Some(Duration::from_hours(24));
        let runner = Runner::new(&parts, true, Some(&record)).within(budget);
        runner.run().unwrap();
        let has_run = runner.jobs.iter().map(|job| job.outcome.get().is_some());
        assert_eq!(Vec::from_iter(has_run), [true, false, true]);
        std::fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn failed_build_fails_only_the_parts_that_need_it() {
        let parts = [
            Part::foreground("a", [step("true")]),
            Part::foreground("b", [step("true")]).needs(step("false")),
            Part::background("c", [step("true")]).needs(step("false")),
        ];
        assert_eq!(outcomes(&parts, true), [true, false, false].map(Some));
    }

    #[test]
    fn shared_build_runs_once_and_skipped_parts_do_not_run() {
        let path = std::env::temp_dir().join(format!("xtask-build-{}", std::process::id()));
        // A second `mkdir` would fail.
        let [build, check] = ["mkdir", "test -d"].map(|it| step(&format!("{it} {path:?}")));
        let mut parts = [
            Part::foreground("a", [step("false")]).needs(step("false")),
            Part::foreground("b", [check.clone()]).needs(build.clone()),
            Part::background("c", [check]).needs(build),
        ];
        parts[0].skipped = Some("passed earlier");
        assert_eq!(outcomes(&parts, false), [None, Some(true), Some(true)]);
        std::fs::remove_dir(path).unwrap();
    }
}
