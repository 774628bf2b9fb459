//! The order in which a queue's consumers get messages: the highest priority first, and round-robin
//! within a priority. Consumers are named by their slots.

use std::collections::VecDeque;

#[derive(Debug, Default)]
pub(super) enum Rotation {
    #[default]
    Empty,
    One {
        priority: i32,
        slot: u32,
    },
    /// Any number of consumers, once there have been two.
    Many(Box<Rings>),
}

/// One ring of slots per priority, highest first. An empty ring stays until a consumer is removed,
/// because consumers leave and rejoin with each message if their prefetch is small.
#[derive(Debug, Default)]
pub(super) struct Rings(Vec<(i32, VecDeque<u32>)>);

impl Rings {
    #[inline]
    fn first_mut(&mut self) -> Option<&mut VecDeque<u32>> {
        self.0
            .iter_mut()
            .map(|it| &mut it.1)
            .find(|it| !it.is_empty())
    }

    fn push(&mut self, priority: i32, slot: u32) {
        match self.0.binary_search_by(|ring| priority.cmp(&ring.0)) {
            Ok(at) => self.0[at].1.push_back(slot),
            Err(at) => self.0.insert(at, (priority, [slot].into())),
        }
    }
}

impl Rotation {
    /// The consumer whose turn it is.
    #[inline]
    pub(super) fn first(&self) -> Option<u32> {
        match self {
            Self::Empty => None,
            Self::One { slot, .. } => Some(*slot),
            Self::Many(rings) => rings.0.iter().find_map(|it| it.1.front().copied()),
        }
    }

    #[inline]
    pub(super) fn pop_first(&mut self) -> Option<u32> {
        match self {
            Self::Many(rings) => rings.first_mut()?.pop_front(),
            _ => std::mem::take(self).first(),
        }
    }

    /// Moves the first consumer behind the others of its priority.
    #[inline]
    pub(super) fn advance(&mut self) {
        if let Self::Many(rings) = self
            && let Some(ring) = rings.first_mut()
        {
            ring.rotate_left(1);
        }
    }

    /// Makes a consumer of the highest priority the first. Returns false for any other slot.
    pub(super) fn move_to_front(&mut self, slot: u32) -> bool {
        // The search starts at the back, because the consumer was served recently.
        if let Self::Many(rings) = self
            && let Some(ring) = rings.first_mut()
            && let Some(at) = ring.iter().rposition(|it| *it == slot)
        {
            ring.remove(at);
            ring.push_front(slot);
        }
        self.first() == Some(slot)
    }

    /// Adds a consumer behind the others of its priority.
    // Not inlined, because its caller runs for each settle and usually returns before this call.
    #[inline(never)]
    pub(super) fn push(&mut self, priority: i32, slot: u32) {
        match self {
            Self::Empty => *self = Self::One { priority, slot },
            Self::One {
                priority: first_priority,
                slot: first,
            } => {
                let mut rings = Box::<Rings>::default();
                rings.push(*first_priority, *first);
                rings.push(priority, slot);
                *self = Self::Many(rings);
            }
            Self::Many(rings) => rings.push(priority, slot),
        }
    }

    pub(super) fn remove(&mut self, priority: i32, slot: u32) {
        if let Self::Many(rings) = self {
            rings.0.retain_mut(|ring| {
                if ring.0 == priority {
                    ring.1.retain(|other| *other != slot);
                }
                !ring.1.is_empty()
            });
        } else if self.first() == Some(slot) {
            *self = Self::Empty;
        }
    }

    /// The priority and slot of each consumer, in the order of their turns.
    pub(super) fn iter(&self) -> impl Iterator<Item = (i32, u32)> {
        let (one, rings) = match self {
            Self::Empty => (None, &[][..]),
            Self::One { priority, slot } => (Some((*priority, *slot)), &[][..]),
            Self::Many(rings) => (None, &rings.0[..]),
        };
        let rings = rings.iter();
        rings
            .flat_map(|(priority, slots)| slots.iter().map(|slot| (*priority, *slot)))
            .chain(one)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rotation_behaves_like_a_list_that_is_sorted_by_priority(
            steps in prop::collection::vec((0..5u8, 0..5u32), 0..40),
        ) {
            let mut rotation = Rotation::default();
            let mut model = Vec::<(i32, u32)>::new();
            for (action, slot) in steps {
                let priority = slot as i32 % 2;
                match action {
                    0 if !model.is_empty() => {
                        prop_assert_eq!(rotation.pop_first(), Some(model.remove(0).1));
                    }
                    1 if !model.is_empty() => {
                        rotation.advance();
                        model.rotate_left(1);
                    }
                    3.. if !model.contains(&(priority, slot)) => {
                        rotation.push(priority, slot);
                        model.push((priority, slot));
                    }
                    _ => {
                        rotation.remove(priority, slot);
                        model.retain(|it| it.1 != slot);
                    }
                }
                model.sort_by_key(|it| -it.0);
                prop_assert_eq!(&Vec::from_iter(rotation.iter()), &model);
                prop_assert_eq!(rotation.first(), model.first().map(|it| it.1));
            }
        }
    }
}
