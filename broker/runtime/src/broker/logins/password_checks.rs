//! Verifies expensive password hashes on background threads, a few at a time and in request order.
//!
//! Invariants:
//! - Concurrent logins with the same password share one check.
//! - A check continues if all its clients disconnect, so that their next attempt can use the
//!   result.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use warren_broker_core::auth::{LoginError, password};
use warren_broker_core::topology::User;

use super::Logins;
use super::throttle::Fingerprint;
use crate::lock::lock;

/// Passwords that may wait to be checked.
const WAITING_MAX: usize = 16_384;
/// Of so many parts of memory all checks at a time may have one.
const MEMORY_PARTS: u64 = 64;

/// What came of a check.
type Verdict = Result<(), LoginError>;

pub(super) struct Checks {
    /// Everybody who is refused has stood in this line: nobody learns from the time who exists.
    pub(super) line: Semaphore,
    under_way: Mutex<HashMap<Fingerprint, watch::Receiver<Option<Verdict>>>>,
}

impl Checks {
    /// `memory`: bytes that this process may use.
    pub(super) fn new(memory: u64) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            line: Semaphore::new(at_a_time(cores, memory)),
            under_way: Mutex::default(),
        }
    }

    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        lock(&self.under_way).len()
    }
}

/// The other half of the cores serves clients.
fn at_a_time(cores: usize, memory: u64) -> usize {
    let fit = memory / MEMORY_PARTS / password::COSTLY_BYTES;
    let fit = usize::try_from(fit).unwrap_or(usize::MAX);
    (cores / 2).min(fit).max(1)
}

impl Logins {
    /// Compares a password with the user's.
    pub(super) async fn check(
        self: &Arc<Self>,
        user: &Arc<User>,
        given: &[u8],
        password: Fingerprint,
    ) -> Verdict {
        let mut verdict = {
            let mut under_way = lock(&self.checks.under_way);
            match under_way.get(&password) {
                Some(verdict) => verdict.clone(),
                None if under_way.len() >= WAITING_MAX => return Err(LoginError::Busy),
                None => {
                    let (sender, verdict) = watch::channel(None);
                    under_way.insert(password, verdict.clone());
                    let (user, given) = (Arc::clone(user), given.to_vec());
                    let logins = Arc::clone(self);
                    tokio::spawn(async move {
                        let checked = logins.check_in_line(user, given, password).await;
                        lock(&logins.checks.under_way).remove(&password);
                        sender.send_replace(Some(checked));
                    });
                    verdict
                }
            }
        };
        let verdict = verdict.wait_for(Option::is_some).await;
        // The node may stop in the middle of it.
        verdict.map_or(Err(LoginError::Busy), |known| {
            known.unwrap_or(Err(LoginError::Busy))
        })
    }

    async fn check_in_line(
        &self,
        user: Arc<User>,
        given: Vec<u8>,
        password: Fingerprint,
    ) -> Verdict {
        let Ok(_turn) = self.checks.line.acquire().await else {
            return Err(LoginError::Busy);
        };
        // Others may have come to an end with it just before this one was asked for.
        if user.proof.is(&password) {
            return Ok(());
        }
        if let Some(error) = lock(&self.throttle).known(&password, Instant::now()) {
            return Err(error);
        }
        let row = Arc::clone(&user);
        let check = move || password::check(&row.row, &given);
        let checked = tokio::task::spawn_blocking(check).await;
        let checked = checked.map_err(|_| LoginError::Busy)?;
        self.learn(Some(&user), password, checked);
        checked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_little_memory_checks_few_at_a_time() {
        assert_eq!(at_a_time(64, 1 << 30), 1);
        assert_eq!(at_a_time(64, 16 << 30), 13);
        assert_eq!(at_a_time(8, 64 << 30), 4);
        assert_eq!(at_a_time(1, 64 << 30), 1);
    }
}
