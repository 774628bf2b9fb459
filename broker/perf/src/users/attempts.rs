//! Chooses the URI and the delay of a client's next connection attempt.

use std::time::Duration;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The connection history of one client.
pub(super) struct Attempts {
    client: usize,
    uris: usize,
    failures: usize,
    has_connected: bool,
}

impl Attempts {
    /// `lost` is the number of connections that the client has already lost.
    pub(super) const fn new(client: u32, uris: usize, lost: usize) -> Self {
        Self {
            client: client as usize,
            uris,
            failures: lost,
            has_connected: lost > 0,
        }
    }

    /// The position in `--uri` of the current attempt's broker.
    pub(super) fn uri_index(&self) -> usize {
        uri_index(self.client, self.failures, self.uris)
    }

    /// Records a successful attempt. Returns whether it is a reconnect.
    pub(super) const fn connected(&mut self) -> bool {
        std::mem::replace(&mut self.has_connected, true)
    }

    /// Moves to the next URI, and returns the delay before the next attempt. A new client tries the
    /// other URIs immediately, so that a stopped broker does not add to the measured latency.
    pub(super) const fn failed(&mut self) -> Duration {
        self.failures += 1;
        if self.has_connected || self.failures >= self.uris {
            RECONNECT_DELAY
        } else {
            Duration::ZERO
        }
    }
}

/// Spreads the clients of a failed broker evenly over the others, and then tries each in turn.
fn uri_index(client: usize, failures: usize, uris: usize) -> usize {
    let spread = if failures == 0 {
        0
    } else {
        client / uris % (uris - 1).max(1)
    };
    (client + spread + failures) % uris
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_of_a_failed_broker_spread_evenly_and_try_every_broker() {
        assert_eq!([1, 4, 7, 10].map(|client| uri_index(client, 0, 3)), [1; 4]);
        assert_eq!(
            [1, 4, 7, 10].map(|client| uri_index(client, 1, 3)),
            [2, 0, 2, 0]
        );
        assert_eq!(
            [1, 2, 3].map(|failures| uri_index(4, failures, 3)),
            [0, 1, 2]
        );
        assert_eq!(uri_index(4, 1, 1), 0);
    }

    #[test]
    fn first_connection_after_a_refusal_is_not_a_reconnect() {
        let mut attempts = Attempts::new(0, 2, 0);
        attempts.failed();
        assert_eq!(attempts.uri_index(), 1);
        assert!(!attempts.connected());
        attempts.failed();
        assert!(attempts.connected());
        assert!(Attempts::new(0, 2, 1).connected());
    }

    #[test]
    fn client_waits_only_after_a_lost_connection_or_a_full_round() {
        let mut attempts = Attempts::new(0, 2, 0);
        assert_eq!(attempts.failed(), Duration::ZERO);
        assert_eq!(attempts.failed(), RECONNECT_DELAY);
        let mut attempts = Attempts::new(0, 2, 0);
        attempts.connected();
        assert_eq!(attempts.failed(), RECONNECT_DELAY);
    }
}
