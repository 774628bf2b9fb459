//! Limits the requests to one provider, and reports whether it works.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use warren_config::auth::Tls;

/// Builds a TLS client from the files that a backend's options name.
pub type TlsLoader = fn(&Tls) -> Result<rustls::ClientConfig, String>;

/// The minimum time between two warnings about one provider.
const WARNING_PERIOD: Duration = Duration::from_secs(30);
/// A working provider is probed only if no request has shown its state for this long.
const IDLE_AFTER: Duration = Duration::from_secs(10);

pub(crate) struct Provider {
    name: String,
    pub(crate) timeout: Duration,
    permits: Semaphore,
    state: Mutex<State>,
    up: Gauge,
    requests: Counter,
    failures: Counter,
}

#[derive(Default)]
struct State {
    checked_at: Option<Instant>,
    failure: Option<String>,
    /// The result of the last check of the settings. Successful requests do not replace it,
    /// because they may not depend on the wrong setting.
    setup: Option<Result<(), String>>,
    warned_at: Option<Instant>,
    is_hanging: bool,
}

impl State {
    fn problem(&self) -> Option<&str> {
        match (&self.failure, &self.setup) {
            (Some(cause), _) | (_, Some(Err(cause))) => Some(cause.as_str()),
            _ => self
                .checked_at
                .is_none()
                .then_some("it has not responded yet"),
        }
    }
}

/// No code panics while it holds one of this crate's locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Provider {
    pub(crate) fn new(name: String, timeout: Duration, requests_max: usize) -> Self {
        describe_gauge!(
            "warren_auth_provider_up",
            "1 if the last request to the provider and the check of its settings succeeded"
        );
        describe_counter!(
            "warren_auth_provider_requests_total",
            "Requests to an authentication provider"
        );
        describe_counter!(
            "warren_auth_provider_failures_total",
            "Requests to an authentication provider that failed or timed out"
        );
        Self {
            up: gauge!("warren_auth_provider_up", "provider" => name.clone()),
            requests: counter!("warren_auth_provider_requests_total", "provider" => name.clone()),
            failures: counter!("warren_auth_provider_failures_total", "provider" => name.clone()),
            name,
            timeout,
            permits: Semaphore::new(requests_max),
            state: Mutex::default(),
        }
    }

    /// Runs a request within the limits. A refusal by the provider must be an `Ok`.
    pub(crate) async fn request<T>(
        &self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let began = Instant::now();
        let limited = timeout(self.timeout, async {
            let _permit = self.permits.acquire().await;
            work.await
        });
        let result = limited.await.unwrap_or_else(|_| Err(self.timed_out()));
        self.record(result.as_ref().err(), began);
        result
    }

    fn timed_out(&self) -> String {
        format!("no response within {} ms", self.timeout.as_millis())
    }

    fn record(&self, failure: Option<&String>, began: Instant) {
        let (mut state, now) = (lock(&self.state), Instant::now());
        self.requests.increment(1);
        self.failures.increment(failure.is_some().into());
        (state.checked_at, state.failure) = (Some(now), failure.cloned());
        state.is_hanging = failure.is_some() && now >= began + self.timeout / 2;
        self.report(&mut state, now);
    }

    pub(crate) fn record_setup(&self, result: Result<(), String>) {
        let mut state = lock(&self.state);
        state.setup = Some(result);
        self.report(&mut state, Instant::now());
    }

    /// Makes the next probe run even if the provider is busy.
    pub(crate) fn request_probe(&self) {
        lock(&self.state).setup.take_if(|it| it.is_ok());
    }

    fn report(&self, state: &mut State, now: Instant) {
        self.up.set(u8::from(state.problem().is_none()));
        if let Some(cause) = state.problem()
            && state.warned_at.is_none_or(|at| now >= at + WARNING_PERIOD)
        {
            tracing::warn!(
                provider = self.name,
                cause,
                "authentication provider is unavailable"
            );
            state.warned_at = Some(now);
        }
    }

    /// Whether the last request has failed slowly. A quick failure does not count, because it
    /// delays no other backend and may concern only one user.
    pub(crate) fn is_hanging(&self) -> bool {
        lock(&self.state).is_hanging
    }

    /// Runs a probe if the provider is idle, or if its settings are not known to work. The outer
    /// error is an outage, and the inner one a wrong setting.
    pub(crate) async fn probe(
        &self,
        probe: impl Future<Output = Result<Result<(), String>, String>>,
    ) {
        if self.needs_probe()
            && let Ok(setup) = self.request(probe).await
        {
            self.record_setup(setup);
        }
    }

    fn needs_probe(&self) -> bool {
        let state = lock(&self.state);
        state.setup != Some(Ok(())) || state.checked_at.is_none_or(|at| at.elapsed() >= IDLE_AFTER)
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let state = lock(&self.state);
        Some(format!("{}: {}", self.name, state.problem()?))
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn provider_hangs_from_a_timeout_until_its_next_response() {
        let mut provider = Provider::new("test".to_owned(), Duration::ZERO, 1);
        assert!(provider.request::<()>(pending()).await.is_err());
        assert!(provider.is_hanging());
        provider.timeout = Duration::from_secs(3600);
        assert!(
            provider
                .request::<()>(ready(Err(String::new())))
                .await
                .is_err()
        );
        assert!(!provider.is_hanging());
    }
}
