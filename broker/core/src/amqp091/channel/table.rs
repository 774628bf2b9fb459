//! The channels of a connection, by number.

use super::Channel;

/// The state of a channel number.
pub(crate) enum ChannelSlot {
    Open(Box<Channel>),
    /// The server has sent channel.close, and ignores frames until close-ok.
    Closing {
        /// The channel had neither confirms nor a transaction, so later publishes are counted.
        counts_losses: bool,
    },
    /// The channel is closed. Frames that other threads of the client sent before they learned of
    /// that are ignored.
    Closed,
}

/// The channels in ascending order of their numbers. The last one used is found without a search.
#[derive(Default)]
pub(crate) struct ChannelTable {
    slots: Vec<(u16, ChannelSlot)>,
    last: usize,
}

impl ChannelTable {
    /// The number of channel numbers in use. Closed channels are forgotten first, if the total is
    /// `max` or more.
    pub(crate) fn taken(&mut self, max: usize) -> usize {
        if self.slots.len() >= max {
            self.slots
                .retain(|(_, slot)| !matches!(slot, ChannelSlot::Closed));
        }
        self.slots.len()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, number: u16) -> Option<&mut ChannelSlot> {
        if self
            .slots
            .get(self.last)
            .is_none_or(|(of, _)| *of != number)
        {
            self.last = self.position(number).ok()?;
        }
        Some(&mut self.slots[self.last].1)
    }

    /// The channel, if it is open.
    #[inline]
    pub(crate) fn open_mut(&mut self, number: u16) -> Option<&mut Channel> {
        match self.get_mut(number) {
            Some(ChannelSlot::Open(channel)) => Some(channel),
            Some(ChannelSlot::Closing { .. } | ChannelSlot::Closed) | None => None,
        }
    }

    /// The closing channels whose publishes are counted as discarded.
    pub(crate) fn counting_losses(&self) -> Vec<u16> {
        let numbers = self.slots.iter().filter_map(|(number, slot)| match slot {
            ChannelSlot::Closing { counts_losses } => counts_losses.then_some(*number),
            ChannelSlot::Open(_) | ChannelSlot::Closed => None,
        });
        numbers.collect()
    }

    /// Inserts or replaces the slot of a channel number.
    pub(crate) fn set(&mut self, number: u16, slot: ChannelSlot) {
        match self.position(number) {
            Ok(at) => self.slots[at].1 = slot,
            Err(at) => self.slots.insert(at, (number, slot)),
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Channel> {
        self.slots.iter().filter_map(|(_, slot)| match slot {
            ChannelSlot::Open(channel) => Some(&**channel),
            ChannelSlot::Closing { .. } | ChannelSlot::Closed => None,
        })
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Channel> {
        self.slots.iter_mut().filter_map(|(_, slot)| match slot {
            ChannelSlot::Open(channel) => Some(&mut **channel),
            ChannelSlot::Closing { .. } | ChannelSlot::Closed => None,
        })
    }

    #[inline]
    fn position(&self, number: u16) -> Result<usize, usize> {
        self.slots.binary_search_by_key(&number, |(of, _)| *of)
    }
}
