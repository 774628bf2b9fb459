//! Ends the process if an essential thread or task panics, so that a supervisor can restart it. The
//! node would otherwise look healthy while it hangs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;

/// Exit code of a process that cannot go on.
const EXIT_FAILED: i32 = 3;

/// Ends the process: what is in memory must not be acted upon.
pub(crate) fn fail(cause: &str) -> ! {
    tracing::error!("fatal error, stopping the node: {cause}");
    std::process::exit(EXIT_FAILED);
}

/// Runs a task that others count on for as long as the node runs.
pub async fn vital(name: &'static str, task: impl Future<Output = ()>) {
    let mut task = pin!(task);
    std::future::poll_fn(|context| vital_call(name, || task.as_mut().poll(context))).await;
}

/// The same of a thread, or a part of one.
pub(crate) fn vital_call<R>(name: &str, call: impl FnOnce() -> R) -> R {
    // Nobody sees what the panic left behind.
    let called = catch_unwind(AssertUnwindSafe(call));
    called.unwrap_or_else(|_| fail(&format!("{name} has panicked")))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Set in the process that is to end.
    const INNER: &str = "WARREN_TEST_OF_VITAL";

    #[tokio::test]
    async fn a_panic_of_a_vital_task_ends_the_process() {
        if std::env::var_os(INNER).is_some() {
            let task = tokio::spawn(vital("a task", async { panic!("on purpose") }));
            let _ = task.await;
            return;
        }
        let own = std::env::current_exe().expect("the tests' program");
        let name = "fatal::tests::a_panic_of_a_vital_task_ends_the_process";
        let ended = Command::new(own)
            .args(["--exact", name])
            .env(INNER, "1")
            .output();
        let status = ended.expect("runs").status;
        assert_eq!(status.code(), Some(EXIT_FAILED));
    }
}
