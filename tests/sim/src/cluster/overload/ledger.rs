//! Records the broadcasts of an overload run, and checks each user's deliveries against them.

/// A set of broadcasts, with one bit for each.
pub(super) type Broadcasts = u64;

#[derive(Clone, Copy, Default)]
struct User {
    received: Broadcasts,
    /// Broadcasts that were published before the user's current queue was bound.
    exempt: Broadcasts,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The body of each broadcast, and the connection that published it.
    published: Vec<(Vec<u8>, u64)>,
    pub(super) confirmed: Broadcasts,
    users: Vec<User>,
    pub(super) delivered: u64,
    pub(super) redelivered: u64,
    pub(super) violations: Vec<(&'static str, String)>,
}

impl Ledger {
    pub(super) fn new(users: usize) -> Self {
        Self {
            users: vec![User::default(); users],
            ..Self::default()
        }
    }

    pub(super) fn published(&self) -> usize {
        self.published.len()
    }

    /// Returns the number and the body of a new broadcast.
    pub(super) fn publish(&mut self, connection: u64, bytes: usize) -> (usize, &[u8]) {
        let number = self.published.len();
        assert!(
            number + 1 < Broadcasts::BITS as usize,
            "too many broadcasts"
        );
        self.published.push((vec![number as u8; bytes], connection));
        (number, &self.published[number].0)
    }

    /// The user has a new queue, which need not contain the earlier broadcasts.
    pub(super) fn replace_queue(&mut self, user: usize) {
        self.users[user] = User {
            received: 0,
            exempt: (1 << self.published.len()) - 1,
        };
    }

    /// `may_be_late` is set for a message that an earlier consumer of the queue may have held.
    pub(super) fn deliver(
        &mut self,
        user: usize,
        body: &[u8],
        redelivered: bool,
        may_be_late: bool,
    ) {
        self.delivered += 1;
        self.redelivered += u64::from(redelivered);
        let number = usize::from(body[0]);
        let Some((_, publisher)) = self.published.get(number).filter(|it| it.0 == body) else {
            let text = format!("user {user} received a body that was not published");
            return self.violations.push(("no-ghosts", text));
        };
        let received = self.users[user].received;
        self.users[user].received |= 1 << number;
        let has = |number: usize| received & (1 << number) != 0;
        let mut later = number + 1..self.published.len();
        if has(number) {
            if !redelivered {
                let text = format!("user {user} received broadcast {number} again, unmarked");
                self.violations.push(("marked", text));
            }
        } else if !may_be_late
            && let Some(later) = later.find(|it| has(*it) && self.published[*it].1 == *publisher)
        {
            let text = format!("user {user} received broadcast {number} after {later}");
            self.violations.push(("fifo", text));
        }
    }

    /// The first user that lacks a confirmed broadcast, and that broadcast's number.
    pub(super) fn first_missing(&self) -> Option<(usize, u32)> {
        self.users.iter().enumerate().find_map(|(number, user)| {
            let missing = self.confirmed & !user.received & !user.exempt;
            (missing != 0).then(|| (number, missing.trailing_zeros()))
        })
    }
}
