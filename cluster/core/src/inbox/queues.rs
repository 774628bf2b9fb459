//! The inputs that wait for a lane, by priority.
//!
//! Invariants:
//! - A step first takes all *follow-ups*, which are the inputs that the driver derives from the
//!   last step's outputs. The queues of a changed row therefore exist before the lane handles any
//!   input that relies on that row.
//! - Control messages and disk completions never wait behind publishes, entries or deliveries
//!   (rule 13). Each of the two groups keeps its order and has its own budget per step.

use std::collections::VecDeque;

use super::Input;
use crate::ids::ShardId;
use crate::limits::Limits;
use crate::peer_message::TrafficClass;

/// The capacity that an empty group keeps.
const INPUTS_KEPT: usize = 1024;
/// The weight of a byte of acknowledgements, claims or deliveries, relative to a byte of a batch.
/// They cost more, because every few dozen bytes can concern a different queue.
const DENSE_WEIGHT: usize = 32;

/// The queues of inputs that wait for a lane's next steps.
#[derive(Debug)]
pub struct Inbox<I, T> {
    follow_ups: VecDeque<Input<I, T>>,
    /// The urgent inputs, and the ordinary ones.
    groups: [VecDeque<Input<I, T>>; 2],
    peer_bytes: [usize; TrafficClass::ALL.len()],
}

/// The number and weight of the inputs that a step may still take from each group.
pub(crate) struct StepBudget([(usize, usize); 2]);

impl StepBudget {
    pub(crate) fn new(limits: &Limits, takes_ordinary: bool) -> Self {
        let full = (limits.step_inputs, limits.step_input_bytes);
        Self([full, if takes_ordinary { full } else { (0, 0) }])
    }
}

impl<I, T> Input<I, T> {
    fn is_urgent(&self) -> bool {
        match self {
            Self::Received { class, .. } => *class == TrafficClass::Control,
            Self::Disk(_)
            | Self::Connected { .. }
            | Self::Disconnected { .. }
            | Self::LinkRetransmitting { .. } => true,
            // A measurement of the free space must stay in order with the disk completions that
            // change that space.
            Self::FreeDisk { .. } | Self::FreeDiskLimit { .. } => true,
            _ => false,
        }
    }

    fn weight(&self) -> usize {
        match self {
            Self::Propose { batch, .. } => batch.len(),
            Self::Transact { transaction, .. } => transaction.encoded_len(),
            Self::Received {
                class, envelope, ..
            } => match class {
                TrafficClass::Data => envelope.len(),
                TrafficClass::Control | TrafficClass::Effects => envelope.len() * DENSE_WEIGHT,
            },
            _ => 0,
        }
    }
}

impl<I, T> Inbox<I, T> {
    #[inline]
    pub fn push_back(&mut self, input: Input<I, T>) {
        if let Input::Received {
            class, envelope, ..
        } = &input
        {
            self.peer_bytes[*class as usize] += envelope.len();
        }
        self.groups[usize::from(!input.is_urgent())].push_back(input);
    }

    /// Adds the inputs that follow from the outputs of the last step.
    pub fn put_first(&mut self, mut follow_ups: VecDeque<Input<I, T>>) {
        follow_ups.append(&mut self.follow_ups);
        self.follow_ups = follow_ups;
    }

    /// Returns the first input of a series, and queues the rest as an ordinary input.
    pub(crate) fn advance_series(
        &mut self,
        mut series: VecDeque<(ShardId, I)>,
    ) -> Option<(ShardId, I)> {
        let first = series.pop_front();
        if !series.is_empty() {
            self.push_back(Input::Series(series));
        }
        first
    }

    #[inline]
    pub(crate) fn pop(&mut self, budget: &mut StepBudget) -> Option<Input<I, T>> {
        if !self.follow_ups.is_empty() {
            return self.follow_ups.pop_front();
        }
        for (group, (inputs, weight)) in self.groups.iter_mut().zip(&mut budget.0) {
            let Some(input) = group.front().filter(|_| *inputs > 0 && *weight > 0) else {
                continue;
            };
            *inputs -= 1;
            *weight = weight.saturating_sub(input.weight());
            if let Input::Received {
                class, envelope, ..
            } = input
            {
                self.peer_bytes[*class as usize] -= envelope.len();
            }
            return group.pop_front();
        }
        for group in self.groups.iter_mut().filter(|it| it.is_empty()) {
            group.shrink_to(INPUTS_KEPT);
        }
        None
    }

    /// The size of the waiting envelopes of one class.
    #[must_use]
    pub fn peer_bytes(&self, class: TrafficClass) -> usize {
        self.peer_bytes[class as usize]
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.follow_ups.len() + self.groups[0].len() + self.groups[1].len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

impl<I, T> Default for Inbox<I, T> {
    fn default() -> Self {
        Self {
            follow_ups: VecDeque::new(),
            groups: Default::default(),
            peer_bytes: Default::default(),
        }
    }
}

impl<I, T> Extend<Input<I, T>> for Inbox<I, T> {
    fn extend<A: IntoIterator<Item = Input<I, T>>>(&mut self, inputs: A) {
        inputs.into_iter().for_each(|input| self.push_back(input));
    }
}

impl<I, T> FromIterator<Input<I, T>> for Inbox<I, T> {
    fn from_iter<A: IntoIterator<Item = Input<I, T>>>(inputs: A) -> Self {
        let mut inbox = Self::default();
        inbox.extend(inputs);
        inbox
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Instant, NodeId};

    const STEP_INPUTS: usize = 8;

    fn received(class: TrafficClass) -> Input<(), ()> {
        Input::Received {
            from: NodeId(2),
            class,
            envelope: vec![0; 10].into(),
            at: Instant(0),
        }
    }

    fn step(inbox: &mut Inbox<(), ()>) -> Vec<Input<(), ()>> {
        let limits = Limits {
            step_inputs: STEP_INPUTS,
            ..Limits::default()
        };
        let mut budget = StepBudget::new(&limits, true);
        std::iter::from_fn(|| inbox.pop(&mut budget)).collect()
    }

    #[test]
    fn control_message_overtakes_a_backlog_of_entries() {
        let entries = (0..3 * STEP_INPUTS).map(|_| received(TrafficClass::Data));
        let mut inbox: Inbox<(), ()> = entries.collect();
        inbox.push_back(received(TrafficClass::Control));
        assert!(step(&mut inbox)[0].is_urgent());
        assert_eq!(inbox.peer_bytes(TrafficClass::Control), 0);
        assert_eq!(inbox.peer_bytes(TrafficClass::Data), 20 * STEP_INPUTS);
    }

    /// Batches that waited for new rows are released in the same step, so their queues must exist
    /// by then.
    #[test]
    fn one_step_takes_any_number_of_follow_ups_before_other_inputs() {
        let mut inbox = Inbox::from_iter([received(TrafficClass::Control)]);
        inbox.put_first((0..3 * STEP_INPUTS).map(|_| Input::Tick).collect());
        let position = step(&mut inbox).iter().position(Input::is_urgent);
        assert_eq!(position, Some(3 * STEP_INPUTS));
    }

    #[test]
    fn series_among_the_follow_ups_keeps_to_the_budget_of_each_step() {
        let limits = Limits {
            step_inputs: STEP_INPUTS,
            ..Limits::default()
        };
        let mut inbox = Inbox::<usize, ()>::default();
        let series = (0..3 * STEP_INPUTS).map(|it| (ShardId(1), it));
        inbox.put_first([Input::Series(series.clone().collect())].into());
        let mut taken = Vec::new();
        for total in [STEP_INPUTS + 1, 2 * STEP_INPUTS + 1, 3 * STEP_INPUTS] {
            let mut budget = StepBudget::new(&limits, true);
            while let Some(Input::Series(rest)) = inbox.pop(&mut budget) {
                taken.extend(inbox.advance_series(rest));
            }
            assert_eq!(taken.len(), total);
        }
        assert!(inbox.is_empty() && series.eq(taken));
    }
}
