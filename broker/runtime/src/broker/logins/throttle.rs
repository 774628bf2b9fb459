//! Throttles failed logins: a rate limit with backoff for passwords that are not known to be
//! correct.
//!
//! Invariants:
//! - Each combination of user name and network has its own wait queue.
//! - Many failures for one name, or from one network, delay its other logins but refuse none.
//! - A known password from a network where its user has logged in before is never throttled.
//! - Repeating a password does not count as another guess, so a client with an outdated password
//!   can retry indefinitely.
//! - A password that was refused without a check does not wait behind new ones when it is retried,
//!   because real clients have one password and attackers try many.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use warren_broker_core::auth::LoginError;

use super::expiring_map::ExpiringMap;

/// The number of different passwords that are checked without a pause.
const FREE: u32 = 3;
/// The pause before the next password. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A login that would wait longer is refused, because clients give a handshake ten seconds.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// An attempt is forgotten after one to two times this period.
const REMEMBERED: Duration = Duration::from_secs(600);
/// `TURNS_MAX` turns are remembered per name and network, for up to twice `PAIRS_MAX` such pairs.
const TURNS_MAX: usize = 8;
const PAIRS_MAX: usize = 8192;
/// Up to twice this many passwords are remembered.
const PASSWORDS_MAX: usize = 32_768;

/// The number of failures for one name or network that cause no delay, the delay per further
/// failure, and the maximum delay. The maximum plus [`WAIT_MAX`] fits into a handshake.
const SPREAD_FREE: u32 = 10;
const DELAY_STEP: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_millis(1500);
/// How long the network of a successful login is remembered. Up to twice `FAMILIAR_MAX` are.
const FAMILIAR_FOR: Duration = Duration::from_secs(30 * 86_400);
const FAMILIAR_MAX: usize = 65_536;

/// The hashes of a login's user name and network.
#[derive(Clone, Copy)]
pub(super) struct Source {
    pub(super) name: u64,
    pub(super) network: u64,
}

/// Identifies a user name and a network.
type Pair = (u64, u64);
/// Identifies an attempted password, until the user's password changes.
pub(super) type Fingerprint = [u8; 16];

pub(super) struct LoginThrottle {
    tries: ExpiringMap<Pair, Tries>,
    /// The error of each wrong password. `None` if it was refused without a check.
    passwords: ExpiringMap<Fingerprint, Option<LoginError>>,
    /// The failures per name and per network.
    spread: ExpiringMap<u64, FailureCount>,
    /// The names and networks of successful logins, with the time at which each was last logged.
    familiar: ExpiringMap<Pair, Instant>,
}

/// The number of failures, and the last failed password.
struct FailureCount {
    count: u32,
    last: Fingerprint,
    at: Instant,
}

#[derive(Default)]
struct Tries {
    /// The latest turns.
    turns: VecDeque<(Fingerprint, Instant)>,
    /// One queue for new passwords, and one for repeated ones.
    lines: [WaitQueue; 2],
}

#[derive(Default)]
struct WaitQueue {
    last: Option<Instant>,
    count: u32,
}

impl Default for LoginThrottle {
    fn default() -> Self {
        Self {
            tries: ExpiringMap::new(REMEMBERED, PAIRS_MAX),
            passwords: ExpiringMap::new(REMEMBERED, PASSWORDS_MAX),
            spread: ExpiringMap::new(REMEMBERED, 2 * PAIRS_MAX),
            familiar: ExpiringMap::new(FAMILIAR_FOR, FAMILIAR_MAX),
        }
    }
}

impl Source {
    fn pair(self) -> Pair {
        (self.name, self.network)
    }
}

impl LoginThrottle {
    /// Whether this name has an attempt from this network, or if either has many failures.
    pub(super) fn has_some(&mut self, source: Source, now: Instant) -> bool {
        self.tries.get(&source.pair(), now).is_some() || !self.delay(source, now).is_zero()
    }

    /// Whether even a known correct password must wait. An immediate response would tell an
    /// attacker that a guess is right, without the wait for a refusal.
    pub(super) fn is_suspect(&mut self, source: Source, now: Instant) -> bool {
        self.familiar.get(&source.pair(), now).is_none() && self.has_some(source, now)
    }

    /// Records a successful login. Returns false if one from this source was logged recently.
    pub(super) fn was_right(&mut self, source: Source, now: Instant) -> bool {
        match self.familiar.get(&source.pair(), now).copied() {
            Some(news) if now < news + REMEMBERED => return false,
            // Its turn was counted as a failure.
            None if self.tries.get(&source.pair(), now).is_some() => {
                for key in [source.name, source.network] {
                    if let Some(spread) = self.spread(key, now) {
                        spread.count = spread.count.saturating_sub(1);
                    }
                }
            }
            _ => {}
        }
        self.familiar.insert(source.pair(), now, now);
        true
    }

    fn spread(&mut self, key: u64, now: Instant) -> Option<&mut FailureCount> {
        self.spread
            .get(&key, now)
            .filter(|it| now < it.at + REMEMBERED)
    }

    pub(super) fn count(&mut self, source: Source, last: Fingerprint, at: Instant) {
        for key in [source.name, source.network] {
            // Many clients that reconnect with the same password count once.
            let count = self
                .spread(key, at)
                .map_or(1, |it| it.count.saturating_add((it.last != last).into()));
            self.spread
                .insert(key, FailureCount { count, last, at }, at);
        }
    }

    fn delay(&mut self, source: Source, now: Instant) -> Duration {
        let mut count = |key| self.spread(key, now).map_or(0, |it| it.count);
        let most = count(source.name).max(count(source.network));
        DELAY_MAX.min(DELAY_STEP * most.saturating_sub(SPREAD_FREE))
    }

    /// The time at which this password may be checked. It counts as a failure from now on, so that
    /// concurrent guesses gain nothing.
    ///
    /// # Errors
    /// If the password is known to be wrong, or would have to wait too long.
    pub(super) fn turn(
        &mut self,
        source: Source,
        password: Fingerprint,
        now: Instant,
    ) -> Result<Instant, LoginError> {
        let (at, is_new) = self.reserve(source, password, now)?;
        if is_new {
            self.count(source, password, now);
        }
        Ok(at)
    }

    /// Like [`Self::turn`], but delays no other name or network. Also returns whether the turn is
    /// new.
    pub(super) fn reserve(
        &mut self,
        source: Source,
        password: Fingerprint,
        now: Instant,
    ) -> Result<(Instant, bool), LoginError> {
        let is_retry = match self.passwords.get(&password, now) {
            Some(Some(error)) => return Err(*error),
            Some(None) => true,
            None => false,
        };
        let (pair, delay) = (source.pair(), self.delay(source, now));
        if self.tries.get(&pair, now).is_none() {
            self.tries.insert(pair, Tries::default(), now);
        }
        let Some(tries) = self.tries.get(&pair, now) else {
            return Ok((now, false));
        };
        if let Some((_, at)) = tries.turns.iter().find(|(known, _)| *known == password) {
            return Ok((*at, false));
        }
        let line = &mut tries.lines[usize::from(is_retry)];
        let at = line.next(now);
        if at > now + WAIT_MAX {
            self.passwords.insert(password, None, now);
            return Err(LoginError::Throttled);
        }
        line.last = Some(at);
        line.count += 1;
        if tries.turns.len() == TURNS_MAX {
            tries.turns.pop_front();
        }
        tries.turns.push_back((password, at + delay));
        Ok((at + delay, true))
    }

    pub(super) fn forget_turns(&mut self, source: Source) {
        self.tries.remove(&source.pair());
    }

    /// The error of this password, if it is known to be wrong.
    pub(super) fn known(&mut self, password: &Fingerprint, now: Instant) -> Option<LoginError> {
        *self.passwords.get(password, now)?
    }

    pub(super) fn was_wrong(&mut self, password: Fingerprint, error: LoginError, now: Instant) {
        self.passwords.insert(password, Some(error), now);
    }
}

impl WaitQueue {
    fn next(&self, now: Instant) -> Instant {
        let pause = match self.count.checked_sub(FREE) {
            None => Duration::ZERO,
            Some(more) => PAUSE_MAX.min(PAUSE_MIN * (1 << more.min(10))),
        };
        self.last.map_or(now, |last| now.max(last + pause))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(number: u128) -> Fingerprint {
        number.to_le_bytes()
    }

    /// The same user name, from the network with this number.
    fn from(network: u64) -> Source {
        Source {
            name: u64::MAX,
            network,
        }
    }

    #[test]
    fn failures_across_names_or_networks_are_delayed_but_not_refused() {
        let as_name = |name| Source {
            name,
            network: u64::MAX,
        };
        for source in [from, as_name] {
            let (mut throttle, now) = (LoginThrottle::default(), Instant::now());
            throttle.was_right(source(500), now);
            let waits = (0..100).map(|number| {
                let turn = throttle.turn(source(number), password(number.into()), now);
                (turn.expect("is checked") - now).as_millis()
            });
            let waits: Vec<u128> = waits.collect();
            assert_eq!([10, 11, 12, 99].map(|at| waits[at]), [0, 100, 200, 1500]);
            assert!(throttle.is_suspect(source(501), now));
            assert!(!throttle.is_suspect(source(500), now), "it has logged in");
            assert!(!throttle.is_suspect(
                Source {
                    name: 600,
                    network: 601
                },
                now
            ));
            assert!(!throttle.is_suspect(source(501), now + REMEMBERED));
        }
    }

    #[test]
    fn successful_logins_cause_no_delay_and_are_logged_only_occasionally() {
        let (mut throttle, now) = (LoginThrottle::default(), Instant::now());
        for network in 0..100 {
            assert_eq!(throttle.turn(from(network), password(7), now), Ok(now));
            assert!(throttle.was_right(from(network), now));
        }
        assert!(!throttle.was_right(from(1), now));
        assert!(throttle.was_right(from(1), now + REMEMBERED));
    }

    /// Tries these wrong passwords concurrently. Returns each one's wait in milliseconds.
    fn waits(
        throttle: &mut LoginThrottle,
        numbers: std::ops::Range<u128>,
        now: Instant,
    ) -> Vec<u64> {
        let mut waits = Vec::new();
        for password in numbers.map(password) {
            if let Ok(at) = throttle.turn(from(1), password, now) {
                waits.push(at.duration_since(now).as_millis() as u64);
                throttle.was_wrong(password, LoginError::WrongPassword, now);
            }
        }
        waits
    }

    #[test]
    fn concurrent_guesses_delay_only_each_other() {
        let (mut throttle, now) = (LoginThrottle::default(), Instant::now());
        let all = waits(&mut throttle, 0..1000, now);
        assert_eq!(all, [0, 0, 0, 250, 750, 1750, 3750, 7750]);
        assert_eq!(throttle.turn(from(2), password(2000), now), Ok(now));
        let later = now + Duration::from_secs(60);
        assert_eq!(waits(&mut throttle, 3000..4000, later), [0, 5000]);
        let next_day = now + Duration::from_secs(86_400);
        assert!(!throttle.has_some(from(1), next_day));
    }

    #[test]
    fn repeated_wrong_password_counts_once() {
        let (mut throttle, now) = (LoginThrottle::default(), Instant::now());
        assert_eq!(waits(&mut throttle, 7..8, now), [0]);
        for pair in 0..1000 {
            // The network makes no difference.
            let again = throttle.turn(from(pair), password(7), now);
            assert_eq!(again, Err(LoginError::WrongPassword));
        }
        assert_eq!(throttle.turn(from(1), password(8), now), Ok(now));
        assert!(throttle.has_some(from(1), now) && !throttle.has_some(from(2), now));
    }

    #[test]
    fn retried_password_does_not_wait_behind_new_guesses() {
        let (mut throttle, mut now) = (LoginThrottle::default(), Instant::now());
        let right = password(u128::MAX);
        waits(&mut throttle, 0..1000, now);
        let refused = throttle.turn(from(1), right, now);
        assert_eq!(refused, Err(LoginError::Throttled));
        now += Duration::from_secs(5);
        waits(&mut throttle, 1000..10_000, now);
        assert_eq!(throttle.turn(from(1), right, now), Ok(now));
    }
}
